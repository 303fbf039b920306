//! Makes replicas, leaders and key ranges match the state of the metadata group (group 0). A move has no state of its
//! own: the leader of a group compares its members with the desired ones, and takes one safe step. The nodes open and destroy
//! their replicas in the same way, so any of them can crash at any time.

pub mod execute;
mod leader_transfer;
pub mod open;
mod plan;
pub mod ranges;
pub mod split;
pub mod throttle;

use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::error::Result;
use crate::raft::Group;
use crate::replicas::{Local, Replicas};
use crate::router::Router;
use crate::supervisor::Supervisor;
use crate::types::LogKey;
use crate::view::ClusterView;
use crate::{kv, meta};

/// The steps that differ between a real node and a simulated one.
pub(crate) struct Hooks {
    /// Called with each state of group 0, before the node acts on it.
    pub on_state: Box<dyn Fn(&meta::State) + Send + Sync>,
    /// Opens a replica with [`Replicas::open_group`]. The simulation wraps the state machine, to check its invariants.
    pub open: fn(&Replicas, LogKey, kv::Machine) -> BoxFuture<'_, Result<Group>>,
}

impl std::fmt::Debug for Hooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hooks")
    }
}

/// Makes the replicas of this node, and the groups that it leads, match the state of group 0.
#[derive(Debug)]
pub struct Reconciler {
    pub(super) view: Arc<ClusterView>,
    supervisor: Arc<Supervisor>,
    pub(super) replicas: Arc<Replicas>,
    router: Arc<Router>,
    hooks: Hooks,
    /// Held while the state of group 0 is applied to the replicas.
    pub(crate) state_lock: tokio::sync::Mutex<()>,
    removal_schedule: kv::RemovalSchedule,
}

impl Reconciler {
    pub(crate) fn new(local: &Local, router: Arc<Router>, hooks: Hooks) -> Arc<Reconciler> {
        Arc::new(Reconciler {
            view: local.view.clone(),
            supervisor: local.supervisor.clone(),
            replicas: local.replicas.clone(),
            router,
            hooks,
            state_lock: Default::default(),
            removal_schedule: Default::default(),
        })
    }
}
