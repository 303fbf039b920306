//! What this node holds: its open replicas, the latest state of group 0, and its disk. Everything here is local, and never
//! calls another node. A call for a partition that this node does not lead fails, and the router tries elsewhere.

mod call_rate;
pub mod checkpoints;
pub mod clock;
mod copy_rate;
mod cut;
pub mod disk_space;
pub mod feed;
mod hold;
pub mod identity;
pub mod impairment;
mod import;
pub mod local_member;
pub mod memory;
pub mod problem;
pub mod read_budget;
pub mod reconnection;
pub mod requests;
mod scan;
pub mod scrub_requests;
mod txn;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use rushkv_protocol::rpc::HAS_HINT;
use tokio::sync::{Semaphore, watch};

use crate::error::{Error, Reason, Result, excerpt};
use crate::hint::START_OVER;
use crate::placement::{self, RoutingTable};
use crate::raft::{self, Carrier, Class, Inbox, Role, Route};
use crate::request::{Consistency, Deadline};
use crate::types::{Epoch, GroupId, LogId, LogKey, NodeId, PartitionId, ReplicaId};
use crate::{kv, meta, runtime, wal};
use copy_rate::CopyRate;
use disk_space::Disk;
use local_member::LocalMember;
use memory::Memory;
use problem::{Problem, kinds};
use scrub_requests::ScrubRequests;

/// An fsync that takes longer than this counts as a hang. The limit is high because disks that stall for half a minute
/// usually recover.
const FSYNC_STALL_MAX: Duration = Duration::from_secs(120);

/// How often a probe that is waiting for a response checks whether a slow disk is the cause.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// How long to wait for this node to apply a change to group 0 that another node has already applied. Followers usually
/// apply it after the next heartbeat.
pub(crate) const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) const RESTORING: &str = "the cluster is being restored from a backup, and serves no keys; if rushkvctl restore \
    was interrupted, run it again";

/// Keys in the metadata of errors, which tell the calling node why a member does not answer as one.
pub(crate) const NO_CLUSTER_YET: &str = "no_cluster_yet";
pub(crate) const IN_OTHER_CLUSTER: &str = "in_other_cluster";

/// Returns the error for a node that can't start, or can't do something now.
pub(crate) fn refused(message: impl std::fmt::Display) -> Error {
    Error::new(Reason::Unavailable, message.to_string())
}

/// A shared handle to this node's replica of a partition.
pub type Replica = Arc<LocalReplica>;

/// The contents of a [`Replica`].
#[derive(Debug)]
pub struct LocalReplica {
    pub group: raft::Group,
    pub totals: Arc<kv::Totals>,
    pub feed: Arc<kv::feed::Ring>,
    pub hold: hold::Hold,
    pub calls: call_rate::CallRate,
    /// Why the split that this replica drives does not continue. Empty if it does.
    pub split_problem: Mutex<String>,
}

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

/// The members of a group, as reported by its leader after a quorum has confirmed the leadership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Confirmed {
    /// Voters and learners.
    pub members: Vec<ReplicaId>,
    /// The leader's term.
    pub term: u64,
    /// Log index of this membership, which is the newest one in the leader's log.
    pub index: u64,
}

impl Confirmed {
    /// Returns whether a replica is certainly no member. `named_by` is the newest membership in its log that lists it.
    pub fn excludes(&self, replica: ReplicaId, named_by: Option<LogId>) -> bool {
        // The membership that contains the replica may be newer than the leader's report. This is impossible if the
        // membership is from an earlier term, because the leader's log has all entries from earlier terms that are or
        // will be committed.
        let is_newer =
            named_by.is_some_and(|named_by| named_by.term >= self.term && named_by.index > self.index);
        !is_newer && !self.members.is_empty() && !self.members.contains(&replica)
    }
}

/// What the Raft groups of a node share.
#[derive(Debug, Clone)]
pub struct Foundation {
    pub wal: wal::Wal,
    pub store: Arc<raft::Store>,
    pub metrics: raft::Metrics,
    pub carrier: Arc<dyn Carrier>,
}

/// The replicas of a node.
#[derive(Debug)]
pub struct Replicas {
    name: String,
    pub(crate) memory: Memory,
    pub(crate) feed_memory: Arc<kv::feed::FeedMemory>,
    pub(crate) wal: wal::Wal,
    pub(crate) store: Arc<raft::Store>,
    raft_metrics: raft::Metrics,
    carrier: Arc<dyn Carrier>,
    pub(crate) disk: Disk,
    /// This node's membership in a cluster, or `None` if it is not a member yet.
    pub(crate) local_member: watch::Sender<Option<Arc<LocalMember>>>,
    /// The cluster, or `None` until it has been created.
    pub(crate) cluster: watch::Sender<Option<Arc<Cluster>>>,
    /// Describes what the node is waiting for before it can become a member of a cluster.
    pub(crate) waiting_for: watch::Sender<String>,
    /// Why this node serves no clients, if it was removed or is fenced.
    pub(crate) exclusion: watch::Sender<Option<Problem>>,
    failure: watch::Sender<Option<String>>,
    open: RwLock<BTreeMap<PartitionId, Replica>>,
    /// One permit for each thread that may read keys, and for each that may read a page of a scan.
    key_readers: Arc<Semaphore>,
    page_readers: Arc<Semaphore>,
    pub(crate) copy_rate: CopyRate,
    pub(crate) scrub_requests: ScrubRequests,
    tasks: Mutex<Vec<runtime::Task<()>>>,
}

impl Replicas {
    /// Starts without a cluster, and without open replicas.
    pub fn new(name: String, memory: Memory, disk: Disk, foundation: Foundation) -> Arc<Replicas> {
        let Foundation { wal, store, metrics, carrier } = foundation;
        Arc::new(Replicas {
            name,
            key_readers: Arc::new(Semaphore::new(memory.key_readers_max)),
            page_readers: Arc::new(Semaphore::new(memory.page_readers_max)),
            feed_memory: kv::feed::FeedMemory::new(memory.feed_bytes),
            memory,
            wal,
            store,
            raft_metrics: metrics,
            carrier,
            disk,
            local_member: watch::Sender::new(None),
            cluster: watch::Sender::new(None),
            waiting_for: watch::Sender::new("the node to start".to_string()),
            exclusion: watch::Sender::new(None),
            failure: watch::Sender::new(None),
            open: RwLock::default(),
            copy_rate: CopyRate::default(),
            scrub_requests: ScrubRequests::default(),
            tasks: Mutex::default(),
        })
    }

    /// Opens a replica of a group. The caller has to make it known, and to [watch](Replicas::watch_group) it.
    pub(crate) async fn open_group(&self, key: LogKey, machine: impl raft::Machine) -> Result<raft::Group> {
        let (store, log) = (self.store.clone(), self.wal.log(key));
        let opened =
            raft::Group::open(key, store, log, machine, &self.raft_metrics, self.carrier.clone()).await;
        opened.map_err(|error| Error::new(Reason::Unavailable, error.to_string()))
    }

    /// Ends all tasks that [`Replicas::spawn`] has started.
    pub(crate) async fn stop_tasks(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.abort();
            // Ignore the result: an aborted task returns an error.
            let _ = task.await;
        }
    }

    /// Returns this node's name (`node_id`).
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Resolves when the process must exit, for example because of a disk error or a stopped group. Returns the reason.
    pub async fn failed(&self) -> String {
        let mut failure = self.failure.subscribe();
        let reason = match failure.wait_for(Option::is_some).await {
            Ok(failure) => failure.clone(),
            Err(_) => None,
        };
        match reason {
            Some(reason) => reason,
            // Unreachable, because the sender lives as long as `self`.
            None => std::future::pending().await,
        }
    }

    /// Makes the process exit. Call this if the node's state is unknown, or can't be repaired while the process is
    /// running.
    pub(crate) fn fail(&self, reason: impl Into<String>) {
        self.failure.send_replace(Some(reason.into()));
    }

    /// Returns why the process must exit, if it must.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Checks that every loop on the request path responds: the core of each Raft group, and the writer of the
    /// write-ahead log. The loops may not respond while the writer is waiting for an fsync. For up to two minutes, this
    /// counts as a slow disk and not as a hang.
    pub async fn probe(&self) -> Result<()> {
        let through = self.probe_loops();
        tokio::pin!(through);
        loop {
            if self.wal.writer_blocked_for().is_some_and(|stuck| stuck < FSYNC_STALL_MAX) {
                return Ok(());
            }
            if let Ok(passed) = tokio::time::timeout(PROBE_INTERVAL, &mut through).await {
                return passed;
            }
        }
    }

    async fn probe_loops(&self) -> Result<()> {
        let stopped = |error: &dyn std::fmt::Display| Error::new(Reason::Internal, error.to_string());
        if let Some(local_member) = self.local_member() {
            local_member.meta.probe().await.map_err(|error| stopped(&error))?;
        }
        for (_, replica) in self.all() {
            replica.group.probe().await.map_err(|error| stopped(&error))?;
        }
        self.wal.probe(FSYNC_STALL_MAX).await.map_err(|error| stopped(&error))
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

    pub(crate) fn local_member(&self) -> Option<Arc<LocalMember>> {
        self.local_member.borrow().clone()
    }

    pub(crate) fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.borrow().clone()
    }

    /// Returns the cluster, or an error if this node does not belong to one yet.
    pub(crate) fn require_cluster(&self) -> Result<Arc<Cluster>> {
        self.cluster().ok_or_else(|| {
            Error::new(
                Reason::Unavailable,
                format!(
                    "node \"{}\" has no cluster yet: waiting for {}",
                    self.name,
                    self.waiting_for.borrow().as_str()
                ),
            )
            .with(NO_CLUSTER_YET, true)
        })
    }

    /// Returns all replicas on this node.
    pub(crate) fn all(&self) -> Vec<(PartitionId, Replica)> {
        let replicas = self.open.read();
        replicas.iter().map(|(id, replica)| (*id, replica.clone())).collect()
    }

    pub(crate) fn replica(&self, partition: PartitionId) -> Option<Replica> {
        self.open.read().get(&partition).cloned()
    }

    /// Lets an open replica receive calls and messages.
    pub(crate) fn insert(self: &Arc<Self>, partition: PartitionId, replica: LocalReplica) {
        let group = replica.group.clone();
        self.open.write().insert(partition, Arc::new(replica));
        // Watch the group only now: if it stops, the process exits only if the node holds the replica.
        self.watch_group(&group, |replicas, group| {
            replicas.all().iter().any(|(_, held)| held.group.is_same(group))
        });
    }

    /// Takes a replica out of service. Returns `None` if the node holds another replica of the partition, or none.
    pub(crate) fn remove(&self, partition: PartitionId, replica: ReplicaId) -> Option<Replica> {
        let mut open = self.open.write();
        open.get(&partition).filter(|held| held.group.key().replica == replica)?;
        open.remove(&partition)
    }

    /// Runs a task until the node is stopped or dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Box the future, because the compiler generates a separate copy of tokio's task code for each future type.
        let task: BoxFuture<'static, ()> = Box::pin(task);
        let task = runtime::spawn(task);
        let mut tasks = self.tasks.lock();
        // Drop the handles of finished tasks, such as those of removed replicas.
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }

    pub(crate) fn no_leader(&self, group: GroupId) -> Error {
        let name = match group {
            GroupId::META => "group 0".to_string(),
            GroupId(number) => format!("partition {}", PartitionId(number - 1)),
        };
        Error::new(Reason::Unavailable, format!("node \"{}\" does not know the leader of {name}", self.name))
    }

    /// Returns the name of a member, or its number if there is no such member.
    pub(crate) fn member_name(&self, number: NodeId) -> String {
        let name = self.cluster().and_then(|cluster| Some(cluster.state.members.get(&number)?.name.clone()));
        name.unwrap_or_else(|| number.to_string())
    }

    /// Returns the hash of a key and the partition that holds it.
    pub fn locate(&self, key: &[u8]) -> Result<(u64, PartitionId)> {
        let hash = placement::hash(key);
        Ok((hash, self.require_cluster()?.routing.partition_of(hash)))
    }

    /// Returns whether this node belongs to the cluster with this id. Also returns true if the node has no cluster yet,
    /// because the call then fails with a more specific error.
    pub fn belongs_to_cluster(&self, id: &str) -> bool {
        self.local_member().is_none_or(|local_member| local_member.identity.cluster_id == id)
    }

    /// Returns the error for a call to a partition that does not hold all of `keys`.
    pub(crate) fn moved_error<'a>(
        &self,
        partition: PartitionId,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Error {
        if self.cluster().is_some_and(|cluster| cluster.state.backups.restore.is_some()) {
            return refused(RESTORING).with(HAS_HINT, true);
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

    pub(crate) fn cluster_id(&self) -> Result<String> {
        let local_member = self.local_member().ok_or_else(|| self.no_leader(GroupId::META))?;
        Ok(local_member.identity.cluster_id.clone())
    }

    pub(crate) fn check_cluster_id(&self, asked: &str) -> Result<()> {
        let local_member = self.local_member().ok_or_else(|| self.no_leader(GroupId::META))?;
        if local_member.identity.cluster_id == asked {
            return Ok(());
        }
        // This tells the other cluster why its member is missing.
        self.require_member().map_err(|error| error.with(IN_OTHER_CLUSTER, true))?;
        // The caller may pass this error on to a client, whose request is valid.
        Err(Error::new(
            Reason::Unavailable,
            format!(
                "the request is for cluster {}, but node \"{}\" belongs to cluster {}",
                excerpt(asked),
                self.name,
                local_member.identity.cluster_id
            ),
        )
        .with(IN_OTHER_CLUSTER, true))
    }

    /// Returns the members of a group that this node leads, after a majority has confirmed its leadership.
    pub async fn peer_membership(
        &self,
        cluster_id: &str,
        group: GroupId,
        deadline: Deadline,
    ) -> Result<Confirmed> {
        self.check_cluster_id(cluster_id)?;
        let partition = group.0.checked_sub(1).map(PartitionId).ok_or_else(|| self.no_leader(group))?;
        let replica = self.replica(partition).ok_or_else(|| self.no_leader(group))?;
        let before = replica.group.status();
        self.space(partition, &replica.group, Consistency::Linearizable, deadline).await?;
        // Check that the membership did not change while the leadership was being confirmed.
        let status = replica.group.status();
        let settled = status.role == Role::Leader && status.membership_committed && !status.joint;
        if !settled || (status.term, status.membership) != (before.term, before.membership) {
            return Err(self.no_leader(group));
        }
        let Some(membership) = status.membership else { return Err(self.no_leader(group)) };
        let members = status.voters.iter().chain(&status.learners).copied().collect();
        Ok(Confirmed { members, term: status.term, index: membership.index })
    }

    /// Returns why this node serves no clients, if it was removed or is fenced.
    pub(crate) fn exclusion(&self) -> Option<Problem> {
        self.exclusion.borrow().clone()
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.exclusion().is_some_and(|problem| problem.kind == kinds::NODE_REMOVED)
    }

    /// Fails if this node was removed or is fenced, so that clients ask another node.
    pub(crate) fn require_member(&self) -> Result<()> {
        let error = |problem: Problem| Error::new(Reason::Unavailable, problem.message).with(HAS_HINT, true);
        self.exclusion().map(error).map_or(Ok(()), Err)
    }

    /// Returns the id of the cluster whose clients this node serves.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`] if it serves none.
    pub fn served_cluster(&self) -> Result<String> {
        self.require_member()?;
        Ok(self.require_cluster()?.state.cluster_id.clone())
    }

    /// Resolves once this node was removed or is fenced.
    pub async fn excluded(&self) {
        // The sender is part of the node, so it outlives this call.
        let _ = self.exclusion.subscribe().wait_for(Option::is_some).await;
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

    pub(crate) fn member_number(&self, name: &str) -> Result<NodeId> {
        let cluster = self.require_cluster()?;
        let member = cluster.state.members.iter().find(|(_, member)| member.name == name);
        let not_found =
            || Error::new(Reason::NotFound, format!("the cluster has no node \"{}\"", excerpt(name)));
        member.map(|(number, _)| *number).ok_or_else(not_found)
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

    /// Requests a check of the whole replica after a record could not be read. Does nothing if the partition has too
    /// few replicas to replace this one, because the replica should then serve its other records for as long as
    /// possible.
    pub(crate) fn request_check(&self, partition: PartitionId) {
        let partition_state =
            self.cluster().and_then(|cluster| cluster.state.partitions.get(&partition).cloned());
        if partition_state.is_none_or(|state| !state.can_be_rebuilt()) {
            return;
        }
        if self.scrub_requests.check(partition) {
            tracing::warn!(%partition, "failed to read a record: checking the whole replica");
        }
    }

    /// Watches a group, and makes the process exit if the group stops unexpectedly. The process keeps running if only
    /// this replica of a partition is corrupted, or if the node no longer holds this instance of the group. `is_held`
    /// returns whether it still does.
    pub(crate) fn watch_group(
        self: &Arc<Replicas>,
        group: &raft::Group,
        is_held: fn(&Replicas, &raft::Group) -> bool,
    ) {
        let group = group.clone();
        let node = Arc::downgrade(self);
        self.spawn(async move {
            let why = group.stopped().await;
            let Some(node) = node.upgrade() else { return };
            match group.damage() {
                Some(_) if group.key().group != GroupId::META => {
                    // Shut the replica down: it may still be running, and if it is the leader, it must not keep the
                    // leadership, because it can't serve requests.
                    group.shutdown().await;
                    tracing::error!(why, "replica quarantined and stopped; other replicas continue");
                }
                // The replica was destroyed or replaced in the meantime.
                _ if !is_held(&node, &group) => {}
                // Nothing repairs group 0 at run time. With an outdated state, the node would move the replicas of the
                // partitions that it leads to the wrong nodes.
                Some(_) => node.fail(format!("{why}: {START_OVER}")),
                None => node.fail(why),
            }
        });
    }

    pub(crate) fn removed_message(&self) -> String {
        format!(
            "node \"{}\" was removed from its cluster: stop it, and use another node; to join again, start it with a \
             new data_dir (it is {} now) and list a member in its peers",
            self.name,
            self.disk.path().display()
        )
    }
}

impl Inbox for Replicas {
    fn receive(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, std::result::Result<Bytes, String>> {
        let GroupId(number) = route.group;
        if route.group == GroupId::META
            && let Some(local_member) = self.local_member()
        {
            return local_member.meta.receive(route, class, message);
        }
        if number > 0
            && let Some(replica) = self.replica(PartitionId(number - 1))
        {
            // Heartbeats and votes are not checked, because they need no disk space. Group 0 is exempt as well, because
            // it has to keep working and needs very little space.
            if class != Class::Control
                && let Err(why) = self.disk.check_received(message.len())
            {
                return Box::pin(std::future::ready(Err(why)));
            }
            return replica.group.receive(route, class, message);
        }
        let refusal = format!("node \"{}\" has no replica {}", self.name, route);
        Box::pin(std::future::ready(Err(refusal)))
    }
}
