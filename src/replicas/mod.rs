//! The open replicas of this node. [`serve`] runs calls on them, and [`upkeep`] maintains them in the background. Nothing here
//! calls another node: a call for a partition that this node does not lead fails, and the router tries elsewhere.

mod call_rate;
mod copy_rate;
mod costs;
pub mod feed;
mod lift;
pub mod quotas;
mod saved_feed;
pub mod scrub_requests;
pub mod serve;
mod snapshot_file;
pub mod snapshots;
pub mod upkeep;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};

use crate::budget::disk_space::Disk;
use crate::budget::memory::Memory;
use crate::budget::work::WorkBudget;
use crate::error::{Error, Reason, Result, refused};
use crate::hint::START_OVER;
use crate::lineage::Lineage;
use crate::raft::{self, Carrier, Class, Disposal, Inbox, Log, Role, Route};
use crate::request::Deadline;
use crate::supervisor::Supervisor;
use crate::types::{GroupId, LogId, LogKey, PartitionId, ReplicaId};
use crate::view::ClusterView;
use crate::{kv, wal};
use copy_rate::CopyRate;
use scrub_requests::ScrubRequests;
pub(crate) use serve::Source;
pub(crate) use serve::txn::Commit;

/// An fsync that takes longer than this counts as a hang. The limit is high because disks that stall for half a minute
/// usually recover.
const FSYNC_STALL_MAX: Duration = Duration::from_secs(120);

/// How often a probe that is waiting for a response checks whether a slow disk is the cause.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// A shared handle to this node's replica of a partition.
pub type Replica = Arc<LocalReplica>;

/// The contents of a [`Replica`].
#[derive(Debug)]
pub struct LocalReplica {
    pub group: raft::Group,
    pub totals: Arc<kv::Totals>,
    /// The locks and the decisions of transactions.
    pub pending: Arc<kv::txn::Pending>,
    pub feed: Arc<kv::feed::Ring>,
    /// How long the last proposal has taken, without its wait for locks.
    commit_ms: AtomicU32,
    pub calls: call_rate::CallRate,
    /// Why the split that this replica drives does not continue. Empty if it does.
    pub split_problem: Mutex<String>,
    /// Why a read or a merge has failed, until a scrub finds the replica intact.
    pub read_failure: Mutex<Option<String>>,
    incoming: costs::IncomingValues,
    lifted: lift::Lifted,
}

impl LocalReplica {
    pub fn new(group: raft::Group, totals: Arc<kv::Totals>, feed: Arc<kv::feed::Ring>) -> LocalReplica {
        LocalReplica {
            group,
            pending: totals.pending.clone(),
            totals,
            feed,
            commit_ms: AtomicU32::new(0),
            calls: call_rate::CallRate::default(),
            split_problem: Mutex::default(),
            read_failure: Mutex::default(),
            incoming: costs::IncomingValues::default(),
            lifted: lift::Lifted::default(),
        }
    }

    /// Returns whether the partition is halted. A replica that has stopped would not learn that the halt has ended.
    pub(crate) fn knows_of_halt(&self) -> bool {
        self.totals.is_halted() && !self.group.condition().is_stopped()
    }
}

/// The members of a group, as reported by its leader after a quorum has confirmed the leadership.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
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
    pub lineage: Arc<Lineage>,
    pub metrics: raft::Metrics,
    pub carrier: Arc<dyn Carrier>,
}

/// The parts of a node that never call another node. The constructor of each higher part keeps those that it uses.
#[derive(Debug, Clone)]
pub struct Local {
    pub view: Arc<ClusterView>,
    pub supervisor: Arc<Supervisor>,
    pub replicas: Arc<Replicas>,
}

impl Local {
    /// Starts without a cluster, and without open replicas.
    pub fn new(name: String, memory: Memory, disk: Disk, foundation: Foundation) -> Local {
        let view = Arc::new(ClusterView::new(name));
        let supervisor = Arc::new(Supervisor::default());
        let replicas = Replicas::new(view.clone(), supervisor.clone(), memory, disk, foundation);
        Local { view, supervisor, replicas }
    }
}

/// The replicas of a node.
#[derive(Debug)]
pub struct Replicas {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) memory: Memory,
    pub(crate) feed_memory: Arc<kv::feed::FeedMemory>,
    pub(crate) wal: wal::Wal,
    pub(crate) store: Arc<raft::Store>,
    pub(crate) lineage: Arc<Lineage>,
    raft_metrics: raft::Metrics,
    pub(crate) carrier: Arc<dyn Carrier>,
    pub(crate) disk: Arc<Disk>,
    full_quotas: RwLock<Arc<kv::FullQuotas>>,
    open: RwLock<BTreeMap<PartitionId, Replica>>,
    pub work: Arc<WorkBudget>,
    /// For gets from a slow disk.
    readers: raft::Readers,
    /// Set if a transaction had to step over the tombstones that only a checkpoint removes.
    wants_checkpoint: AtomicBool,
    slow_pages: Arc<upkeep::old_values::SlowPages>,
    pub(crate) snapshots: snapshots::Snapshots,
    pub(crate) copy_rate: CopyRate,
    pub(crate) scrub_requests: ScrubRequests,
}

impl Replicas {
    fn new(
        view: Arc<ClusterView>,
        supervisor: Arc<Supervisor>,
        memory: Memory,
        disk: Disk,
        foundation: Foundation,
    ) -> Arc<Replicas> {
        let Foundation { wal, store, lineage, metrics, carrier } = foundation;
        let disk = Arc::new(disk);
        Arc::new(Replicas {
            view,
            supervisor,
            work: WorkBudget::new(memory.work_bytes),
            readers: raft::Readers::default(),
            wants_checkpoint: AtomicBool::new(false),
            slow_pages: Arc::default(),
            snapshots: snapshots::Snapshots::new(memory.snapshot_bytes, disk.clone()),
            feed_memory: kv::feed::FeedMemory::new(memory.feed_bytes),
            memory,
            wal,
            store,
            lineage,
            raft_metrics: metrics,
            carrier,
            disk,
            full_quotas: RwLock::default(),
            open: RwLock::default(),
            copy_rate: CopyRate::default(),
            scrub_requests: ScrubRequests::default(),
        })
    }

    /// Opens a replica of a group. The caller has to make it known, and to [watch](Replicas::watch_group) it.
    pub(crate) async fn open_group(&self, key: LogKey, machine: impl raft::Machine) -> Result<raft::Group> {
        let (store, log) = (self.store.clone(), self.wal.log(key));
        let opened =
            raft::Group::open(key, store, log, machine, &self.raft_metrics, self.carrier.clone()).await;
        opened.map_err(refused)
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
        for group in self.groups() {
            group.probe().await.map_err(|error| stopped(&error))?;
        }
        self.wal.probe(FSYNC_STALL_MAX).await.map_err(|error| stopped(&error))
    }

    /// Returns all replicas on this node.
    pub(crate) fn all(&self) -> Vec<(PartitionId, Replica)> {
        let replicas = self.open.read();
        replicas.iter().map(|(id, replica)| (*id, replica.clone())).collect()
    }

    /// Returns the open replicas of all groups, including that of group 0.
    pub(crate) fn groups(&self) -> Vec<raft::Group> {
        let meta = self.view.local_member().map(|member| member.meta.clone());
        meta.into_iter().chain(self.all().into_iter().map(|(_, replica)| replica.group.clone())).collect()
    }

    pub(crate) fn replica(&self, partition: PartitionId) -> Option<Replica> {
        self.open.read().get(&partition).cloned()
    }

    /// Calls `look` with this node's replica of a group, if it has one. That is much cheaper than a clone.
    pub(crate) fn with_group<T>(&self, id: GroupId, look: impl FnOnce(&raft::Group) -> T) -> Option<T> {
        match id.partition() {
            Some(partition) => Some(look(&self.replica(partition)?.group)),
            None => Some(look(&self.view.local_member()?.meta)),
        }
    }

    /// Returns what is to become of a replica.
    pub(crate) fn disposal(&self, replica: &Replica) -> Disposal {
        replica.group.condition().disposal(self.lineage.has_witnessed_loss())
    }

    /// Lets an open replica receive calls and messages.
    pub(crate) fn insert(self: &Arc<Self>, partition: PartitionId, replica: Replica) {
        let group = replica.group.clone();
        self.open.write().insert(partition, replica);
        // Watch the group only now: if it stops, the process exits only if the node holds the replica.
        self.watch_group(&group);
    }

    /// Takes a replica out of service. Returns `None` if the node holds another replica of the partition, or none.
    pub(crate) fn remove(&self, partition: PartitionId, replica: ReplicaId) -> Option<Replica> {
        let mut open = self.open.write();
        open.get(&partition).filter(|held| held.group.key().replica == replica)?;
        open.remove(&partition)
    }

    /// Returns the members of a group that this node leads, after a majority has confirmed its leadership.
    pub async fn confirmed_members(&self, group: GroupId, deadline: Deadline) -> Result<Confirmed> {
        let partition = group.partition().ok_or_else(|| self.view.no_leader(group))?;
        let replica = self.replica(partition).ok_or_else(|| self.view.no_leader(group))?;
        let before = replica.group.status();
        self.keyspace(partition, &replica.group, Source::Leader, deadline).await?;
        // Check that the membership did not change while the leadership was being confirmed.
        let status = replica.group.status();
        let settled = status.role == Role::Leader && status.membership_committed && !status.joint;
        if !settled || (status.term, status.membership) != (before.term, before.membership) {
            return Err(self.view.no_leader(group));
        }
        let Some(membership) = status.membership else { return Err(self.view.no_leader(group)) };
        let members = status.members().collect();
        Ok(Confirmed { members, term: status.term, index: membership.index })
    }

    /// Requests a check of the whole replica after a record could not be read. Does nothing if the partition has too
    /// few replicas to replace this one, because the replica should then serve its other records for as long as
    /// possible.
    pub(crate) fn request_check(&self, partition: PartitionId) {
        let partition_state =
            self.view.cluster().and_then(|cluster| cluster.state.partitions.get(&partition).cloned());
        if partition_state.is_none_or(|state| !state.can_be_rebuilt()) {
            return;
        }
        if self.scrub_requests.check(partition) {
            tracing::warn!(%partition, "failed to read a record: checking the whole replica");
        }
    }

    /// Watches a group, and makes the process exit if the group stops unexpectedly. The process keeps running if only
    /// this replica of a partition is corrupted, or if the node no longer holds this instance of the group.
    pub(crate) fn watch_group(self: &Arc<Replicas>, group: &raft::Group) {
        let group = group.clone();
        let node = Arc::downgrade(self);
        self.supervisor.spawn(async move {
            let why = group.stopped().await;
            let Some(node) = node.upgrade() else { return };
            let condition = group.condition();
            match condition.is_stopped() {
                true if condition.log == Log::Contradicted => {
                    group.shutdown().await;
                    tracing::error!(
                        why,
                        "replica stopped and kept: the cluster may have lost acknowledged writes"
                    );
                }
                true if group.key().group != GroupId::META => {
                    // Shut the replica down: it may still be running, and if it is the leader, it must not keep the
                    // leadership, because it can't serve requests.
                    group.shutdown().await;
                    tracing::error!(why, "replica quarantined and stopped; other replicas continue");
                }
                // The replica was destroyed or replaced in the meantime.
                _ if !node.is_in_service(&group) => {}
                // Nothing repairs group 0 at run time. With an outdated state, the node would move the replicas of the
                // partitions that it leads to the wrong nodes.
                true => node.supervisor.fail(format!("{why}: {START_OVER}")),
                false => node.supervisor.fail(why),
            }
        });
    }

    /// Returns whether this instance of a group is in service, as a partition's replica or as that of group 0.
    fn is_in_service(&self, group: &raft::Group) -> bool {
        self.with_group(group.key().group, |held| held.is_same(group)) == Some(true)
    }
}

impl Inbox for Replicas {
    fn receive(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, std::result::Result<Bytes, String>> {
        if class == Class::Probe {
            return Box::pin(std::future::ready(Ok(Bytes::new())));
        }
        let received = self.with_group(route.group, |group| {
            // Heartbeats and votes are not checked, because they need no disk space. Group 0 is exempt as well, because
            // it has to keep working and needs very little space.
            if class != Class::Control && route.group != GroupId::META {
                self.disk.check_received(message.len())?;
            }
            Ok(group.receive(route, class, message))
        });
        let missing = || Err(format!("node \"{}\" has no replica {route}", self.view.name()));
        received.unwrap_or_else(missing).unwrap_or_else(|why| Box::pin(std::future::ready(Err(why))))
    }
}
