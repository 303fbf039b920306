//! This node's own membership: its identity in the cluster, and its replica of group 0.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::{Error, Reason, Result};
use crate::hint::START_OVER;
use crate::node::Node;
use crate::node::identity::Identity;
use crate::node::startup::{refused, unix_ms};
use crate::proto::v1::{Bootstrap, Member};
use crate::raft::{Carrier, Group};
use crate::types::{GroupId, LogKey, NodeId};
use crate::{meta, raft};

/// Pause between attempts to commit a command.
const PAUSE: std::time::Duration = std::time::Duration::from_millis(50);

/// This node as a member of its cluster.
#[derive(Debug)]
pub(in crate::node) struct LocalMember {
    pub identity: Identity,
    pub meta: Group,
    pub state: watch::Receiver<Arc<meta::State>>,
    /// The bootstrap that this node takes part in, or `None` once the cluster exists.
    pub bootstrap: Option<Bootstrap>,
}

impl LocalMember {
    pub fn number(&self) -> NodeId {
        self.identity.number
    }

    /// Returns whether a state of group 0 lists this member. After an admission or a recovery, it takes a while until
    /// the node has such a state.
    pub fn is_listed_in(&self, state: &meta::State) -> bool {
        state.cluster_id == self.identity.cluster_id && state.members.contains_key(&self.number())
    }
}

/// Where this node gets its log of group 0 from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) enum Group0Origin {
    /// This node creates a single-node cluster, and initializes group 0.
    Initialize,
    /// The log already exists on this node, or other members will send it.
    Existing,
}

impl Node {
    /// Opens this node's replica of group 0, as the member described by `identity`. Replaces the previous local member,
    /// if there is one.
    pub(in crate::node) async fn set_local_member(
        self: &Arc<Node>,
        identity: Identity,
        bootstrap: Option<Bootstrap>,
        origin: Group0Origin,
        known: &[Member],
    ) -> Result<Arc<LocalMember>> {
        if let Some(old) = self.local_member.send_replace(None) {
            old.meta.shutdown().await;
        }
        self.transport.set_local(&identity.cluster_id, identity.number);
        let replica = meta::group0_replica(identity.number);
        let key = LogKey { group: GroupId::META, replica };
        let (machine, state) = meta::Machine::new();
        let carrier: Arc<dyn Carrier> = self.transport.clone();
        let log = self.wal.log(key);
        let meta = Group::open(key, self.store.clone(), log, machine, &self.raft_metrics, carrier)
            .await
            .map_err(refused)?;
        if let Some(why) = meta.damage() {
            return Err(refused(format!("group 0 can't be read: {why}: {START_OVER}")));
        }
        if !meta.is_initialized().await.map_err(refused)? && origin == Group0Origin::Initialize {
            if state.borrow().has_cluster() || self.wal.keys().iter().any(|other| *other != key) {
                return Err(refused(format!(
                    "group 0's log is empty, but the directory has data of cluster {}: {START_OVER}",
                    identity.cluster_id
                )));
            }
            meta.initialize(&[replica]).await.map_err(refused)?;
        }
        meta.elect_if_alone().await;
        let current = state.borrow().clone();
        if current.has_cluster() && current.cluster_id != identity.cluster_id {
            return Err(refused(format!(
                "{}: IDENTITY belongs to cluster {}, group 0 to cluster {}: restore the whole directory from \
                 one copy",
                self.options.data_dir.display(),
                identity.cluster_id,
                current.cluster_id
            )));
        }
        let peers = known
            .iter()
            .map(|one| (NodeId(one.number), one.address.clone()))
            .filter(|(number, _)| *number != identity.number);
        self.transport.set_peers(peers.collect());
        let local_member = Arc::new(LocalMember { identity, meta, state, bootstrap });
        self.local_member.send_replace(Some(local_member.clone()));
        self.watch_group(&local_member.meta, |node, group| {
            node.local_member().is_some_and(|local_member| local_member.meta.is_same(group))
        });
        Ok(local_member)
    }

    /// Proposes an administrative command like [`Node::change`], and records it in the audit log. `action` describes the
    /// change.
    ///
    /// # Errors
    /// Returns [`Reason::PermissionDenied`] if group 0 no longer accepts the actor.
    pub(in crate::node) async fn change_audited(
        &self,
        actor: &meta::Actor,
        action: &str,
        command: meta::Command,
        deadline: Instant,
    ) -> Result<meta::Answer> {
        let entry = meta::AuditEntry::new(unix_ms(), actor.clone(), action);
        self.cluster_at_version(command.needed_version(), deadline).await?;
        let command = meta::Command::Audited { entry, command: Box::new(command) };
        self.change(&command, deadline).await
    }

    /// Proposes a command to the leader of group 0, and retries until there is a response. This is safe, because every
    /// command is idempotent.
    ///
    /// # Errors
    /// Returns [`Reason::OutcomeUnknown`] if the outcome of any attempt is unknown and no later attempt got a response.
    /// This applies even if the last attempt certainly failed, because the command from the earlier attempt may have
    /// been committed, or may still be.
    pub(in crate::node) async fn change(
        &self,
        command: &meta::Command,
        deadline: Instant,
    ) -> Result<meta::Answer> {
        if let Some(cluster) = self.cluster() {
            cluster.check_version(command.needed_version())?;
        }
        let bytes = meta::encode_command(command);
        let mut unknown = None;
        loop {
            let answer = self.propose_to(GroupId::META, bytes.clone(), deadline).await;
            match answer {
                Ok(answer) => {
                    return match meta::decode_answer(&answer) {
                        // The earlier attempt may have taken the rights of its own actor away.
                        Ok(meta::Answer::Denied) => Err(unknown.unwrap_or_else(|| {
                            let why = "the token was revoked or has expired, or its user is no longer an administrator";
                            Error::new(Reason::PermissionDenied, why)
                        })),
                        answer => answer.map_err(|why| Error::new(Reason::ClusterRefused, why)),
                    };
                }
                // Retry even if the outcome is unknown: a command that was already committed has no effect the second
                // time.
                Err(error) => {
                    let is_unknown = error.reason == Reason::OutcomeUnknown;
                    let again = is_unknown || crate::node::routing::router::is_worth_repeating(&error);
                    if is_unknown {
                        unknown = Some(error.clone());
                    }
                    if !again || Instant::now() + PAUSE >= deadline {
                        return Err(unknown.unwrap_or(error));
                    }
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Returns whether this node is the leader of group 0.
pub(in crate::node) fn leads(meta: &Group) -> bool {
    meta.status().role == raft::Role::Leader
}
