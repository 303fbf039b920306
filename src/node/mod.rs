//! A cluster node: its Raft groups, request routing and background tasks. Services use it through [`Node`].
//!
//! Folders:
//! - `bootstrap`: creates a cluster with the peers, or joins an existing one
//! - `membership`: this node's own membership, whether it may serve, and the addresses of the other members
//! - `reconcile`: makes replicas, leaders and key ranges match the state of group 0
//! - `routing`: executes requests on local replicas, or forwards them to the leader
//! - `repair`: consistency checks, scrubs, and the replacement of corrupted replicas and engines
//! - `healing`: replaces the replicas of nodes that are away, and starts all moves
//! - `changes`: plans and makes all changes to the cluster, and describes the moves that follow
//! - `recovery`: implements `rushkv recover`, for clusters that have permanently lost a majority
//!
//! Files:
//! - Start and stop: `startup`, `options`, `identity` (the file `IDENTITY`)
//! - Memory: `memory` (divides it among caches and buffers)
//! - Interfaces: `api` (types for the services), `peer_rpc` (requests from other nodes)
//! - Users: `users` (publishes the tokens of all users, and changes users), `users_lag` (detects outdated users),
//!   `authorization` (checks calls again), `audit` (events for the audit log), `clock` (detects wrong system clocks)
//! - Upgrades: `cluster_version` (raises the cluster version)
//! - Settings of the whole cluster: `settings`
//! - Background tasks: `maintenance` (checkpoints and periodic checks), `compaction`, `reconnection`
//! - Disk: `disk_space` (rejects writes when disk space is low), `impairment` (moves leadership away from nodes with
//!   slow disks)
//! - Clients: `copy_rate` (copies replicas more slowly if clients would have to wait)
//! - Monitoring: `status` (cluster information), `problems` (health), `readiness` (for load balancers), `metrics`
//! - Tests: `fuzzing` (bootstrap decisions)

mod api;
mod audit;
mod authorization;
mod bootstrap;
mod changes;
mod clock;
mod cluster_version;
mod compaction;
mod copy_rate;
mod disk_space;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub(crate) mod healing;
mod identity;
mod impairment;
mod maintenance;
mod membership;
pub mod memory;
pub(crate) mod metrics;
mod options;
mod peer_rpc;
mod problems;
mod readiness;
pub(crate) mod reconcile;
mod reconnection;
pub mod recovery;
mod repair;
mod routing;
mod settings;
mod startup;
mod status;
mod users;
mod users_lag;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinHandle;

use crate::error::{Error, Reason, Result};
use crate::placement::RoutingTable;
use crate::storage::DataDir;
use crate::tls::Tls;
use crate::transport::Transport;
use crate::types::{Epoch, GroupId, NodeId, PartitionId};
use crate::{kv, meta, raft, wal};
pub use api::*;
pub use authorization::on_behalf_of;
use membership::local_member::LocalMember;
pub use options::{BootstrapOptions, Options, Security};
pub use routing::read_budget::within_budget;
pub use startup::{has_cluster, unix_ms};

/// Maximum number of concurrent calls. Each call holds a permit, so that a shutdown can wait until all calls have
/// finished.
const CALLS_MAX: u32 = 1 << 20;

/// An fsync that takes longer than this counts as a hang. The limit is high because disks that stall for half a minute
/// usually recover.
const FSYNC_STALL_MAX: std::time::Duration = std::time::Duration::from_secs(120);

/// How often a probe that is waiting for a response checks whether a slow disk is the cause.
const PROBE_INTERVAL: std::time::Duration = std::time::Duration::from_millis(250);

/// A shared handle to this node's replica of a partition.
type Replica = Arc<LocalReplica>;

/// The contents of a [`Replica`].
#[derive(Debug)]
struct LocalReplica {
    group: raft::Group,
    totals: Arc<kv::Totals>,
}

/// The cluster, as described by the latest state of group 0 that this node has applied.
#[derive(Debug)]
struct Cluster {
    state: Arc<meta::State>,
    routing: RoutingTable,
}

impl Cluster {
    /// Checks whether the cluster version allows a command. `needed` is the result of its `needed_version`.
    fn check_version(&self, needed: u32) -> Result<()> {
        self.state.allows(needed).map_err(|why| Error::new(Reason::ClusterRefused, why))
    }
}

/// A running node, shared behind an `Arc`.
#[derive(Debug)]
pub struct Node {
    options: Options,
    started_at_unix_ms: u64,
    /// A random id that identifies this process.
    process_id: String,
    data_dir: Arc<DataDir>,
    wal: wal::Wal,
    store: Arc<raft::Store>,
    raft_metrics: raft::Metrics,
    routing_metrics: routing::metrics::Metrics,
    /// One permit for each thread that may read keys, and for each that may read a page of a scan.
    key_readers: Arc<Semaphore>,
    page_readers: Arc<Semaphore>,
    forward_limit: routing::forward_limit::ForwardLimit,
    transport: Arc<Transport>,
    announcements: membership::addresses::Announcements,
    /// This node's membership in a cluster, or `None` if it is not a member yet.
    local_member: watch::Sender<Option<Arc<LocalMember>>>,
    /// The cluster, or `None` until it has been created.
    cluster: watch::Sender<Option<Arc<Cluster>>>,
    /// Disk ids of the nodes that responded to the last round of `Hello` requests, including this node. Peers that did
    /// not respond are listed by address.
    seen: watch::Sender<Vec<String>>,
    /// The cluster to join, if this node has dissolved its own.
    join_intent: Option<crate::proto::v1::JoinIntent>,
    /// Progress of dissolving this node's own cluster.
    dissolution: watch::Sender<bootstrap::standalone::Dissolution>,
    /// Held while the node accepts a bootstrap, and while a bootstrap initializes group 0.
    bootstrap_lock: tokio::sync::Mutex<()>,
    /// Held while the node applies the state of group 0 to its replicas.
    state_lock: tokio::sync::Mutex<()>,
    /// Whether the node has finished its start, and whether it is about to stop.
    has_started: AtomicBool,
    is_stopping: AtomicBool,
    /// The last failed attempt to raise the cluster version. Locked during each attempt.
    version_refusal: tokio::sync::Mutex<Option<cluster_version::Refusal>>,
    /// Describes what the node is waiting for before it can become a member of a cluster.
    waiting_for: watch::Sender<String>,
    replicas: RwLock<BTreeMap<PartitionId, Replica>>,
    /// Last known leaders of partitions without a replica on this node.
    hints: Mutex<HashMap<GroupId, NodeId>>,
    /// The tokens of all users, according to this node's copy of group 0.
    tokens: watch::Sender<Arc<meta::TokenIndex>>,
    audit_events: tokio::sync::mpsc::Sender<audit::Event>,
    disk: disk_space::Disk,
    problem_tracker: problems::Tracker,
    port_problems: OnceLock<Arc<dyn ProblemSource>>,
    obstacles: healing::Obstacles,
    impairment: impairment::Impairment,
    copy_rate: copy_rate::CopyRate,
    removal_turns: kv::RemovalTurns,
    /// Has one permit per concurrent call. Closed during a shutdown.
    calls: Arc<Semaphore>,
    failure: watch::Sender<Option<String>>,
    /// Why this node serves no clients, if it was removed or is fenced.
    exclusion: watch::Sender<Option<Problem>>,
    /// The contents of the file `FENCE`. Locked while the file is written.
    fence: tokio::sync::Mutex<crate::proto::v1::Fence>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    check_metrics: repair::consistency_check::Metrics,
    scrub_requests: repair::scrub::Asked,
    compaction_requested: Notify,
}

impl Node {
    /// Returns this node's name (`node_id`).
    pub fn name(&self) -> &str {
        &self.options.name
    }

    /// Returns the TLS configurations, or `None` if the node is open.
    pub fn tls(&self) -> Option<Arc<Tls>> {
        self.options.security.tls().cloned()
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
    fn fail(&self, reason: impl Into<String>) {
        self.failure.send_replace(Some(reason.into()));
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
        for (_, replica) in self.replicas() {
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

    fn local_member(&self) -> Option<Arc<LocalMember>> {
        self.local_member.borrow().clone()
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.borrow().clone()
    }

    /// Returns the cluster, or an error if this node does not belong to one yet.
    fn require_cluster(&self) -> Result<Arc<Cluster>> {
        self.cluster().ok_or_else(|| {
            Error::new(
                Reason::Unavailable,
                format!(
                    "node \"{}\" has no cluster yet: waiting for {}",
                    self.options.name,
                    self.waiting_for.borrow().as_str()
                ),
            )
        })
    }

    /// Returns all replicas on this node.
    fn replicas(&self) -> Vec<(PartitionId, Replica)> {
        let replicas = self.replicas.read();
        replicas.iter().map(|(id, replica)| (*id, replica.clone())).collect()
    }

    fn replica(&self, partition: PartitionId) -> Option<Replica> {
        self.replicas.read().get(&partition).cloned()
    }

    /// Runs a task until the node is stopped or dropped.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Box the future, because the compiler generates a separate copy of tokio's task code for each future type.
        let task: BoxFuture<'static, ()> = Box::pin(task);
        let task = tokio::spawn(task);
        let mut tasks = self.tasks.lock();
        // Drop the handles of finished tasks, such as those of removed replicas.
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }
}
