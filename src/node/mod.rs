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
pub(crate) mod disk_space;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub(crate) mod healing;
pub(crate) mod identity;
mod impairment;
pub(crate) mod maintenance;
pub(crate) mod membership;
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
pub(crate) mod replica_set;
pub(crate) mod routing;
mod settings;
mod startup;
mod status;
mod users;
mod users_lag;

use std::sync::Arc;

pub use crate::runtime::unix_ms;
use crate::storage::DataDir;
use crate::tls::Tls;
use crate::transport::Transport;
pub use api::*;
pub use audit::Audit;
pub use authorization::on_behalf_of;
pub use changes::Changes;
pub use compaction::Compaction;
pub use copy_rate::Throttle;
pub use healing::Healer;
pub use membership::Membership;
pub use options::{BootstrapOptions, Options, Security};
pub use reconcile::Reconciler;
pub use repair::Integrity;
pub use replica_set::Replicas;
use replica_set::{Cluster, LocalReplica, Replica};
pub use routing::grpc_peers::GrpcPeers;
pub use routing::read_budget::within_budget;
pub use routing::router::Router;
pub use settings::ClusterSettings;
pub use startup::has_cluster;
pub use status::ClusterStatus;
pub use users::UserDirectory;

/// A running node: its parts, which hold only the parts that they need.
#[derive(Debug)]
pub struct Node {
    pub replicas: Arc<Replicas>,
    pub router: Arc<Router>,
    pub grpc_peers: Arc<GrpcPeers>,
    pub reconciler: Arc<Reconciler>,
    pub membership: Arc<Membership>,
    pub status: Arc<ClusterStatus>,
    pub healer: Arc<Healer>,
    pub changes: Arc<Changes>,
    pub integrity: Arc<Integrity>,
    pub compaction: Arc<Compaction>,
    pub throttle: Arc<Throttle>,
    pub settings: Arc<ClusterSettings>,
    pub audit: Arc<Audit>,
    pub users: Arc<UserDirectory>,
    pub transport: Arc<Transport>,
    /// `None` if the node is open.
    pub tls: Option<Arc<Tls>>,
    data_dir: Arc<DataDir>,
}
