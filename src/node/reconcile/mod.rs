//! Makes replicas, leaders and key ranges match the state of the metadata group (group 0).

pub(crate) mod execute;
pub(super) mod leader_transfer;
pub(crate) mod plan;
pub(super) mod ranges;
pub(super) mod replicas;

use crate::error::Result;
use crate::node::Replicas;
use crate::node::Router;
use crate::raft::Group;
use crate::types::LogKey;
use crate::{kv, meta};
use futures_util::future::BoxFuture;
use std::sync::Arc;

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
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    hooks: Hooks,
    /// Held while the state of group 0 is applied to the replicas.
    pub(crate) state_lock: tokio::sync::Mutex<()>,
    removal_turns: kv::RemovalTurns,
}

impl Reconciler {
    pub(crate) fn new(replicas: Arc<Replicas>, router: Arc<Router>, hooks: Hooks) -> Arc<Reconciler> {
        Arc::new(Reconciler {
            replicas,
            router,
            hooks,
            state_lock: Default::default(),
            removal_turns: Default::default(),
        })
    }

    /// Starts the loops that open, move and destroy replicas. They end when this value is dropped.
    pub(crate) fn start(self: &Arc<Self>) {
        self.replicas.spawn(replicas::run(Arc::downgrade(self)));
        self.replicas.spawn(ranges::run(Arc::downgrade(self)));
        self.replicas.spawn(execute::run(Arc::downgrade(self)));
    }
}
