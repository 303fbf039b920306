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
mod replica_set;
mod routing;
mod settings;
mod startup;
mod status;
mod users;
mod users_lag;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use tokio::sync::{Notify, watch};

pub use crate::runtime::unix_ms;
use crate::storage::DataDir;
use crate::tls::Tls;
use crate::transport::Transport;
use crate::{kv, meta};
pub use api::*;
pub use authorization::on_behalf_of;
pub use options::{BootstrapOptions, Options, Security};
pub use replica_set::Replicas;
use replica_set::{Cluster, LocalReplica, Replica};
pub use routing::grpc_peers::GrpcPeers;
pub use routing::read_budget::within_budget;
pub use routing::router::Router;
pub use startup::has_cluster;

/// A running node, shared behind an `Arc`.
#[derive(Debug)]
pub struct Node {
    pub replicas: Arc<Replicas>,
    pub router: Arc<Router>,
    pub grpc_peers: Arc<GrpcPeers>,
    options: Options,
    /// A random id that identifies this process.
    process_id: String,
    data_dir: Arc<DataDir>,
    transport: Arc<Transport>,
    announcements: membership::addresses::Announcements,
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
    /// The tokens of all users, according to this node's copy of group 0.
    tokens: watch::Sender<Arc<meta::TokenIndex>>,
    audit_events: tokio::sync::mpsc::Sender<audit::Event>,
    problem_tracker: problems::Tracker,
    port_problems: OnceLock<Arc<dyn ProblemSource>>,
    obstacles: healing::Obstacles,
    impairment: impairment::Impairment,
    removal_turns: kv::RemovalTurns,
    /// The contents of the file `FENCE`. Locked while the file is written.
    fence: tokio::sync::Mutex<crate::proto::v1::Fence>,
    check_metrics: repair::consistency_check::Metrics,
    compaction_requested: Notify,
}

impl Node {
    /// Returns the TLS configurations, or `None` if the node is open.
    pub fn tls(&self) -> Option<Arc<Tls>> {
        self.options.security.tls().cloned()
    }
}
