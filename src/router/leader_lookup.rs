//! Finds the leader of a group, from this node's own replica or from the answers of other nodes, and tells clients where it is.

use super::leaders::Leaders;
use crate::error::{Error, Reason, Refusal, Result};
use crate::placement;
use crate::request::Routed;
use crate::transport::Leader;
use crate::types::{GroupId, NodeId, PartitionId};

impl Leaders {
    /// Returns the leader of a group, as far as this node knows, or else a node that may know it.
    pub(super) fn leader_of(&self, group: GroupId) -> Result<NodeId> {
        if let Some(leader) = self.known_leader(group) {
            return Ok(leader);
        }
        let me = self.view.own_number().ok_or_else(|| self.view.no_leader(group))?;
        let own = self.replicas.with_group(group, |own| (own.condition().is_stopped(), own.status().voters));
        let (is_stopped, voters) = own.unwrap_or_default();
        // A voter learns of a leader as soon as there is one.
        if !is_stopped && voters.iter().any(|voter| voter.node() == me) {
            return Err(self.view.no_leader(group));
        }
        let hint = self.hints.lock().get(&group).copied();
        // If no other node has a replica, the error of the local one says what is wrong with it.
        let node = hint.or_else(|| self.next_holder(group, None)).or(is_stopped.then_some(me));
        node.ok_or_else(|| self.view.no_leader(group))
    }

    /// Returns the leader that this node's own replica of a group follows.
    pub(super) fn known_leader(&self, group: GroupId) -> Option<NodeId> {
        let leader = self
            .replicas
            .with_group(group, |own| own.live_leader().filter(|_| !own.condition().is_stopped()));
        Some(leader??.node())
    }

    /// Chooses the node to ask next, after `asked` has failed to serve a group.
    pub(super) fn ask_elsewhere(&self, group: GroupId, asked: NodeId, error: &Error) {
        let hinted = match error.refusal {
            Some(Refusal::NotLeader { leader }) => Some(NodeId(leader)),
            _ => None,
        };
        // A hint that names this node is outdated, and no error of another node would ever replace it.
        let is_other = |node: &NodeId| *node != asked && Some(*node) != self.view.own_number();
        let next = hinted.filter(is_other).or_else(|| self.next_holder(group, Some(asked)));
        let mut hints = self.hints.lock();
        match next {
            Some(node) => hints.insert(group, node),
            None => hints.remove(&group),
        };
    }

    /// Returns the other node after `node` that holds a replica of the group, wrapping around at the end.
    fn next_holder(&self, group: GroupId, node: Option<NodeId>) -> Option<NodeId> {
        let others = self.other_holders(group)?;
        let after = node.and_then(|node| others.iter().position(|holder| *holder == node));
        others.get(after.map_or(0, |at| at + 1)).or(others.first()).copied()
    }

    /// Returns the other nodes that hold a replica of the group. Returns `None` if the group does not exist.
    pub(super) fn other_holders(&self, group: GroupId) -> Option<Vec<NodeId>> {
        let cluster = self.view.cluster()?;
        let me = self.view.own_number()?;
        let holders: Vec<NodeId> = match group.partition() {
            None => cluster.state.members.keys().copied().collect(),
            Some(id) => {
                let partition = cluster.state.partitions.get(&id)?;
                // A replica that is being removed may still be the leader.
                partition
                    .replicas
                    .iter()
                    .chain(&partition.holders.replicas)
                    .map(|replica| replica.node())
                    .collect()
            }
        };
        let mut others: Vec<NodeId> = Vec::with_capacity(holders.len());
        for holder in holders {
            if holder != me && !others.contains(&holder) {
                others.push(holder);
            }
        }
        Some(others)
    }

    /// Returns the hint for the client of a call that has ended on `node`. That must be the leader of the key if the call has
    /// succeeded, or has failed for a reason that only the leader can determine.
    pub(super) fn leader_hint<T>(
        &self,
        key: &[u8],
        result: &Result<T>,
        node: Option<NodeId>,
    ) -> Option<Leader> {
        let is_done = match result {
            Ok(_) => true,
            Err(error) => matches!(error.reason, Reason::PreconditionFailed | Reason::RequestForgotten),
        };
        self.leader_at(|| placement::hash(key), node.filter(|_| is_done)?)
    }

    /// Adds a leader hint to the result of a call for a partition.
    pub(crate) fn with_leader<T>(&self, partition: PartitionId, result: Result<T>) -> Routed<T> {
        let first = self.view.cluster().and_then(|it| Some(it.state.partitions.get(&partition)?.first));
        let found = first.zip(self.leader_of(partition.group()).ok()).filter(|_| result.is_ok());
        Routed { leader: found.and_then(|(hash, node)| self.leader_at(|| hash, node)), result }
    }

    /// Returns `None` for this node, whose clients need no hint.
    fn leader_at(&self, hash: impl FnOnce() -> u64, node: NodeId) -> Option<Leader> {
        self.view.own_number().filter(|me| *me != node)?;
        let cluster = self.view.cluster()?;
        Some(Leader {
            cluster_id: cluster.state.cluster_id.clone(),
            epoch: cluster.state.epoch,
            partition: cluster.routing.partition_of(hash()),
            address: self.peers.address(node)?,
        })
    }
}
