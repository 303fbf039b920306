//! Opens this node's replica of group 0, which makes it a member: at a restart, after a bootstrap, or after a join.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::bootstrap::intent::BOOTSTRAP;
use super::{Membership, random_id};
use crate::cluster::options::Options;
use crate::error::{Result, refused};
use crate::hint::START_OVER;
use crate::meta;
use crate::proto::v1::{Bootstrap, Member};
use crate::raft::Log;
use crate::storage::DataDir;
use crate::types::{GroupId, LogKey, NodeId};
use crate::view::identity::Identity;
use crate::view::local_member::LocalMember;

/// Where this node gets its log of group 0 from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Group0Origin {
    /// This node creates a single-node cluster, and initializes group 0.
    Initialize,
    /// The log already exists on this node, or other members will send it.
    Existing,
}

/// The node's number in a new single-node cluster.
const FIRST_NODE: NodeId = NodeId(1);

/// Writes this node's identity to an empty data directory when it creates a single-node cluster. The identity is
/// durable before anything else is written.
fn bootstrap_alone(data_dir: &DataDir, options: &Options) -> Result<Identity> {
    let identity = Identity {
        cluster_id: random_id()?,
        number: FIRST_NODE,
        name: options.name.clone(),
        disk_id: data_dir.disk_id().to_string(),
        bootstrapped_alone: true,
        former_cluster_ids: Vec::new(),
    };
    identity.write(data_dir.path()).map_err(refused)?;
    tracing::info!(cluster_id = identity.cluster_id, "creating a single-node cluster");
    Ok(identity)
}

impl Membership {
    /// Continues as the member or with the bootstrap that the data directory names. Without either, and without peers,
    /// creates a single-node cluster if the node needs no `cluster init`.
    pub(crate) async fn resume(
        self: &Arc<Self>,
        identity: Option<Identity>,
        bootstrap: Option<Bootstrap>,
    ) -> Result<()> {
        let has_peers = !self.options.peers.is_empty() || self.join_intent.is_some();
        match (identity, bootstrap) {
            (Some(identity), _) => {
                BOOTSTRAP.remove(self.data_dir.path()).map_err(refused)?;
                let origin = match identity.bootstrapped_alone {
                    true => Group0Origin::Initialize,
                    false => Group0Origin::Existing,
                };
                self.set_local_member(identity, None, origin, &[]).await?;
                // Check this before the node connects to other nodes as this member.
                self.ask_witnesses().await;
                self.reject_copies().await?;
                self.publish_isolation();
            }
            (None, Some(bootstrap)) => self.prepare_bootstrap(bootstrap).await?,
            (None, None) if self.options.needs_no_init() && !has_peers => {
                self.view.is_founder.store(true, Ordering::Relaxed);
                let identity = bootstrap_alone(&self.data_dir, &self.options)?;
                self.set_local_member(identity, None, Group0Origin::Initialize, &[]).await?;
            }
            (None, None) => {}
        }
        if let Some(me) = self.view.local_member() {
            me.meta.elect_if_alone().await;
            if me.state.borrow().version >= crate::version::VERSION_6 {
                me.meta.campaign_if_former_leader();
            }
        }
        Ok(())
    }

    /// Opens this node's replica of group 0, as the member described by `identity`. Replaces the previous local member,
    /// if there is one.
    pub(super) async fn set_local_member(
        self: &Arc<Membership>,
        identity: Identity,
        bootstrap: Option<Bootstrap>,
        origin: Group0Origin,
        known: &[Member],
    ) -> Result<Arc<LocalMember>> {
        if let Some(old) = self.view.local_member.send_replace(None) {
            old.meta.shutdown().await;
        }
        self.transport.set_local(&identity.cluster_id, identity.number);
        let replica = meta::group0_replica(identity.number);
        let key = LogKey { group: GroupId::META, replica };
        let (machine, state) = meta::Machine::new();
        let meta = self.replicas.open_group(key, machine).await?;
        let condition = meta.condition();
        if let Some(why) = condition.stop_reason().filter(|_| condition.log != Log::Contradicted) {
            return Err(refused(format!("group 0 can't be read: {why}: {START_OVER}")));
        }
        if origin == Group0Origin::Initialize
            && !condition.is_stopped()
            && !meta.is_initialized().await.map_err(refused)?
        {
            if state.borrow().has_cluster() || self.replicas.wal.keys().iter().any(|other| *other != key) {
                return Err(refused(format!(
                    "group 0's log is empty, but the directory has data of cluster {}: {START_OVER}",
                    identity.cluster_id
                )));
            }
            meta.initialize(&[replica]).await.map_err(refused)?;
        }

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
        self.view.local_member.send_replace(Some(local_member.clone()));
        self.replicas.watch_group(&local_member.meta);
        Ok(local_member)
    }
}
