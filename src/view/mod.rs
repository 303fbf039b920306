//! What this node knows about its cluster: its own membership, the latest state of group 0, and whether it may serve
//! clients. The parts in `cluster` publish these here, and every part reads them. It knows nothing of partitions' replicas.

pub mod clock;
pub mod exclusions;
pub mod identity;
pub mod local_member;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use rushkv_protocol::rpc::HAS_HINT;
use tokio::sync::watch;

use crate::error::{Error, Reason, Result, excerpt, refused};
use crate::meta;
use crate::placement::{self, RoutingTable};
use crate::problem::Problem;
use crate::types::{Epoch, GroupId, NodeId, PartitionId};
use exclusions::Exclusions;
use local_member::LocalMember;

/// How long to wait for this node to apply a change to group 0 that another node has already applied. Followers usually
/// apply it after the next heartbeat.
pub(crate) const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns why a cluster serves no keys, if it is closed.
pub(crate) fn why_closed(state: &meta::State) -> Option<&'static str> {
    if state.backups.awaits_restore {
        return Some(
            "the cluster was created with cluster.await_restore, and serves no keys until rushkvctl restore has finished",
        );
    } else if state.backups.standby().is_some() {
        return Some("the cluster is a standby, and serves no keys until rushkvctl restore --promote");
    }
    state.backups.is_closed().then_some(
        "the cluster is being restored from a backup, and serves no keys; if rushkvctl restore was interrupted, run it \
         again",
    )
}

/// Keys in the metadata of errors, which tell the calling node why a member does not answer as one.
pub(crate) const NO_CLUSTER_YET: &str = "no_cluster_yet";
pub(crate) const IN_OTHER_CLUSTER: &str = "in_other_cluster";

/// The cluster, as described by the latest state of group 0 that this node has applied.
#[derive(Debug)]
pub struct Cluster {
    pub state: Arc<meta::State>,
    pub routing: RoutingTable,
}

impl Cluster {
    /// Checks whether the cluster version allows a command. `needed` is the result of its `needed_version`.
    pub fn check_version(&self, needed: u32) -> Result<()> {
        self.state.allows(needed).map_err(|why| Error::new(Reason::ClusterRefused, why))
    }
}

/// This node's view of its cluster. It may be outdated, because it is never confirmed with other nodes.
#[derive(Debug)]
pub struct ClusterView {
    name: String,
    /// This node's membership in a cluster, or `None` if it is not a member yet.
    pub(crate) local_member: watch::Sender<Option<Arc<LocalMember>>>,
    /// The cluster, or `None` until it has been created.
    pub(crate) cluster: watch::Sender<Option<Arc<Cluster>>>,
    /// Describes what the node is waiting for before it can become a member of a cluster.
    pub(crate) waiting_for: watch::Sender<String>,
    /// Whether all that is missing for a new cluster is `cluster init`.
    pub(crate) awaits_init: AtomicBool,
    /// Whether this process has taken part in creating the cluster, so that no earlier one can have used its revisions.
    pub(crate) is_founder: AtomicBool,
    pub(crate) exclusions: watch::Sender<Exclusions>,
    /// Set while one of this node's peers belongs to another cluster.
    pub(crate) foreign_peer: watch::Sender<Option<Problem>>,
}

impl ClusterView {
    /// Starts without a cluster.
    pub fn new(name: String) -> ClusterView {
        ClusterView {
            name,
            local_member: watch::Sender::new(None),
            cluster: watch::Sender::new(None),
            waiting_for: watch::Sender::new("the node to start".to_string()),
            awaits_init: AtomicBool::new(false),
            is_founder: AtomicBool::new(false),
            exclusions: watch::Sender::default(),
            foreign_peer: watch::Sender::new(None),
        }
    }

    /// Returns this node's name (`node_id`).
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn local_member(&self) -> Option<Arc<LocalMember>> {
        self.local_member.borrow().clone()
    }

    /// Returns the number of this node, once it is a member.
    pub(crate) fn own_number(&self) -> Option<NodeId> {
        self.local_member.borrow().as_ref().map(|member| member.number())
    }

    pub(crate) fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.borrow().clone()
    }

    /// Returns a cluster version that every member supports. It may have been raised since.
    pub(crate) fn cluster_version(&self) -> u32 {
        self.cluster.borrow().as_ref().map_or(meta::FIRST_VERSION, |cluster| cluster.state.version)
    }

    /// Returns the cluster, or an error if this node does not belong to one yet.
    pub(crate) fn require_cluster(&self) -> Result<Arc<Cluster>> {
        self.cluster().ok_or_else(|| {
            refused(format!(
                "node \"{}\" has no cluster yet: waiting for {}",
                self.name,
                self.waiting_for.borrow().as_str()
            ))
            .with(NO_CLUSTER_YET, true)
            .with(HAS_HINT, true)
        })
    }

    /// Returns the latest state of group 0 that this node has applied.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`] if this node does not belong to a cluster yet, or was removed.
    pub fn metadata(&self) -> Result<Arc<meta::State>> {
        self.require_member()?;
        self.require_cluster()?;
        let local_member = self.local_member().ok_or_else(|| self.no_leader(GroupId::META))?;
        let state = local_member.state.borrow().clone();
        Ok(state)
    }

    /// Resolves when the epoch of the routing table is greater than `seen`.
    pub async fn topology_changed(&self, seen: Epoch) {
        let mut cluster = self.cluster.subscribe();
        let newer = |cluster: &Option<Arc<Cluster>>| {
            cluster.as_ref().is_some_and(|cluster| cluster.state.epoch > seen)
        };
        if cluster.wait_for(newer).await.is_err() {
            // Never resolve: the node was dropped, and its services are shutting down.
            std::future::pending().await
        }
    }

    /// Waits until this node has applied a cluster version that another node may know already.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if the cluster does not reach this version.
    pub(crate) async fn wait_for_version(&self, needed: u32) -> Result<Arc<Cluster>> {
        let has_version = |cluster: &Option<Arc<Cluster>>| {
            cluster.as_ref().is_some_and(|cluster| cluster.check_version(needed).is_ok())
        };
        let mut clusters = self.cluster.subscribe();
        // If this takes too long, the check below returns the reason.
        let _ = tokio::time::timeout(APPLY_TIMEOUT, clusters.wait_for(has_version)).await;
        let cluster = self.require_cluster()?;
        cluster.check_version(needed)?;
        Ok(cluster)
    }

    pub(crate) fn cluster_id(&self) -> Result<String> {
        let local_member = self.local_member().ok_or_else(|| self.no_leader(GroupId::META))?;
        Ok(local_member.identity.cluster_id.clone())
    }

    /// Returns whether this node belongs to the cluster with this id. Also returns true if the node has no cluster yet,
    /// because the call then fails with a more specific error.
    pub fn belongs_to_cluster(&self, id: &str) -> bool {
        self.local_member().is_none_or(|local_member| local_member.identity.cluster_id == id)
    }

    pub(crate) fn check_cluster_id(&self, asked: &str) -> Result<()> {
        let local_member = self.local_member().ok_or_else(|| self.no_leader(GroupId::META))?;
        if local_member.identity.cluster_id == asked {
            return Ok(());
        }
        // This tells the other cluster why its member is missing.
        self.require_member().map_err(|error| error.with(IN_OTHER_CLUSTER, true))?;
        // The caller may pass this error on to a client, whose request is valid.
        Err(refused(format!(
            "the request is for cluster {}, but node \"{}\" belongs to cluster {}",
            excerpt(asked),
            self.name,
            local_member.identity.cluster_id
        ))
        .with(IN_OTHER_CLUSTER, true))
    }

    /// Returns the id of the cluster whose clients this node serves.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`] if it serves none.
    pub fn served_cluster(&self) -> Result<String> {
        self.require_member()?;
        Ok(self.require_cluster()?.state.cluster_id.clone())
    }

    /// Returns why this node serves no clients.
    pub(crate) fn exclusions(&self) -> Exclusions {
        self.exclusions.borrow().clone()
    }

    pub(crate) fn is_excluded(&self) -> bool {
        !self.exclusions.borrow().is_empty()
    }

    /// Fails if this node is excluded, so that clients ask another node.
    pub(crate) fn require_member(&self) -> Result<()> {
        let first = self.exclusions.borrow().problems().next();
        first.map_or(Ok(()), |problem| Err(refused(problem.message).with(HAS_HINT, true)))
    }

    /// Resolves once this node is excluded.
    pub async fn excluded(&self) {
        // The sender is part of the node, so it outlives this call.
        let _ = self.exclusions.subscribe().wait_for(|exclusions| !exclusions.is_empty()).await;
    }

    /// Returns the name of a member, or its number if there is no such member.
    pub(crate) fn member_name(&self, number: NodeId) -> String {
        let name = self.cluster().and_then(|cluster| cluster.state.name_of(number));
        name.unwrap_or_else(|| number.to_string())
    }

    pub(crate) fn member_number(&self, name: &str) -> Result<NodeId> {
        let cluster = self.require_cluster()?;
        let member = cluster.state.members.iter().find(|(_, member)| member.name == name);
        let not_found =
            || Error::new(Reason::NotFound, format!("the cluster has no node \"{}\"", excerpt(name)));
        member.map(|(number, _)| *number).ok_or_else(not_found)
    }

    /// Returns the hash of a key and the partition that holds it.
    pub fn locate(&self, key: &[u8]) -> Result<(u64, PartitionId)> {
        let hash = placement::hash(key);
        Ok((hash, self.require_cluster()?.routing.partition_of(hash)))
    }

    pub(crate) fn no_leader(&self, group: GroupId) -> Error {
        refused(format!("node \"{}\" does not know the leader of {}", self.name, group.name()))
    }

    /// Returns the error for a call to a partition that does not hold all of `keys`.
    pub(crate) fn moved_error<'a>(
        &self,
        partition: PartitionId,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Error {
        if let Some(why) = self.cluster().and_then(|cluster| why_closed(&cluster.state)) {
            return refused(why).with(HAS_HINT, true);
        }
        let mut holders = keys.filter_map(|key| self.locate(key).ok()).map(|(_, holder)| holder);
        match holders.find(|holder| *holder != partition) {
            Some(holder) => Error::new(
                Reason::Moved,
                format!("partition {partition} no longer holds the key, partition {holder} does; nothing was changed"),
            )
            .with("partition", holder.0),
            None => Error::new(
                Reason::Moved,
                format!("partition {partition} does not hold the key yet; nothing was changed"),
            ),
        }
    }
}
