//! A replica ID is never reused: it belongs to one disk, and a destroyed replica is never opened again.

use std::collections::BTreeMap;

use crate::types::{LogKey, NodeId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReplicaState {
    node: NodeId,
    is_destroyed: bool,
}

/// All replicas that ever existed.
#[derive(Debug, Default)]
pub struct ReplicaIds(BTreeMap<LogKey, ReplicaState>);

impl ReplicaIds {
    pub fn opened(&mut self, key: LogKey, node: NodeId) {
        let state = self.0.entry(key).or_insert(ReplicaState { node, is_destroyed: false });
        assert!(state.node == node, "replica ids: {key} moved from {} to {node}", state.node);
        assert!(!state.is_destroyed, "replica ids: {key} was opened again after it was destroyed");
    }

    /// An old copy of a node has replicas that were destroyed later.
    pub fn rolled_back(&mut self, node: NodeId) {
        self.0.values_mut().filter(|state| state.node == node).for_each(|state| state.is_destroyed = false);
    }

    pub fn destroyed(&mut self, key: LogKey) {
        if let Some(state) = self.0.get_mut(&key) {
            state.is_destroyed = true;
        }
    }
}
