//! Counts the moves and the disk space of each node, so that new moves do not overload it.

use std::collections::BTreeMap;

use super::{Leaders, Report, View};
use crate::types::NodeId;

/// Maximum number of concurrent moves per node. More of them would slow down its clients.
pub(super) const MOVES_PER_NODE_MAX: usize = 2;

/// The limit does not apply while a node's moves total no more than this size. Otherwise, it would take a minute to add
/// the first nodes to a new cluster.
const SMALL_MOVES_BYTES: u64 = 16 * 1024 * 1024;

/// The load of each node, including the moves that are about to start.
pub(super) struct Load {
    /// The number of replicas of each node.
    pub(super) held: BTreeMap<NodeId, u64>,
    /// For each node, the number and total size of the replicas that it is receiving, or sending as their leader.
    moves: BTreeMap<NodeId, (usize, u64)>,
    /// The size of the replicas that a node is receiving, or will receive.
    incoming_bytes: BTreeMap<NodeId, u64>,
}

impl Load {
    pub(super) fn new(view: &View<'_>, leaders: &Leaders<'_>) -> Load {
        let mut held: BTreeMap<NodeId, u64> = BTreeMap::new();
        for replica in view.state.partitions.values().flat_map(|partition| &partition.replicas) {
            *held.entry(replica.node()).or_default() += 1;
        }
        let mut load = Load { held, moves: BTreeMap::new(), incoming_bytes: BTreeMap::new() };
        for (id, (leader, copies)) in leaders {
            let mut targets = copies.copying.clone();
            // The group may not have added its new replicas yet.
            if !view.state.waiting.contains_key(id) {
                targets.extend(view.targets(*id));
            }
            // Nothing is sent to a node that is unreachable or already has a complete copy. The move may still take a
            // while, because the old replica stays until all others are complete.
            for to in targets.difference(&copies.complete).filter(|to| view.is_reachable(**to)) {
                match copies.is_halted && !copies.copying.contains(to) {
                    // Nothing is sent until an operator has fixed the partition. Other partitions can move in the
                    // meantime.
                    true => load.reserve_space(*to, copies.bytes),
                    false => load.add_transfer(*to, *leader, copies.bytes),
                }
            }
        }
        load
    }

    pub(super) fn add_transfer(&mut self, to: NodeId, leader: NodeId, bytes: u64) {
        self.add_split(to, bytes);
        self.count(leader, bytes);
    }

    /// A split needs as much of a node as a replica that it receives.
    pub(super) fn add_split(&mut self, node: NodeId, bytes: u64) {
        self.count(node, bytes);
        self.reserve_space(node, bytes);
    }

    /// Counts a split that is about to start. Its new partition is not in the state yet.
    pub(super) fn add_child(&mut self, node: NodeId, bytes: u64) {
        self.add_split(node, bytes);
        *self.held.entry(node).or_default() += 1;
    }

    pub(super) fn held_by(&self, node: NodeId) -> u64 {
        self.held.get(&node).copied().unwrap_or(0)
    }

    fn count(&mut self, node: NodeId, bytes: u64) {
        let (count, total) = self.moves.entry(node).or_default();
        *count += 1;
        *total = total.saturating_add(bytes);
    }

    fn reserve_space(&mut self, to: NodeId, bytes: u64) {
        *self.incoming_bytes.entry(to).or_default() += bytes;
    }

    pub(super) fn add(&mut self, from: NodeId, to: NodeId, leader: NodeId, bytes: u64) {
        self.add_transfer(to, leader, bytes);
        *self.held.entry(to).or_default() += 1;
        if let Some(held) = self.held.get_mut(&from) {
            *held = held.saturating_sub(1);
        }
    }

    /// Returns whether a node can take part in another move of this size.
    pub(super) fn is_free(&self, node: NodeId, bytes: u64) -> bool {
        let is_free = |(count, total): &(usize, u64)| {
            *count < MOVES_PER_NODE_MAX || total.saturating_add(bytes) <= SMALL_MOVES_BYTES
        };
        self.moves.get(&node).is_none_or(is_free)
    }

    /// Returns whether a node would still have twice its disk reserve after receiving a replica of this size.
    pub(super) fn has_space(&self, report: Option<&Report>, node: NodeId, bytes: u64) -> bool {
        let incoming = self.incoming_bytes.get(&node).copied().unwrap_or(0);
        report.is_some_and(|report| {
            let needed = report.disk_reserve_bytes.saturating_mul(2).saturating_add(incoming);
            report.disk_free_bytes >= needed.saturating_add(bytes)
        })
    }
}
