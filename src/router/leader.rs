//! Finds the leader of a group: from this node's own replica, or from the answers of other nodes.

use super::{Router, Target};
use crate::error::{Error, Refusal, Result};
use crate::raft;
use crate::types::{GroupId, NodeId, PartitionId};

/// Returns the leader known to this node's replica of the group. If no leader is known, the flag says whether the
/// replica is a voter.
fn known_leader(group: &raft::Group, here: NodeId) -> (Option<NodeId>, bool) {
    match group.live_leader() {
        Some(leader) => (Some(leader.node()), true),
        None => (None, group.status().voters.iter().any(|voter| voter.node() == here)),
    }
}

impl Router {
    /// Returns the leader of a group, as far as this node knows.
    pub(super) fn leader_target(&self, group: GroupId) -> Result<Target> {
        let local_member = self.view.local_member().ok_or_else(|| self.view.no_leader(group))?;
        let number = local_member.number();
        let mut is_corrupted = false;
        let (known, votes) = match group {
            GroupId::META => known_leader(&local_member.meta, number),
            GroupId(of) => {
                let replica = self.replicas.replica(PartitionId(of - 1));
                is_corrupted = replica.as_ref().is_some_and(|replica| replica.group.damage().is_some());
                replica
                    .filter(|_| !is_corrupted)
                    .map_or((None, false), |replica| known_leader(&replica.group, number))
            }
        };
        if let Some(leader) = known {
            return Ok(match leader == number {
                true => Target::Local,
                false => Target::Remote(leader),
            });
        }
        if votes {
            return Err(self.view.no_leader(group));
        }
        // This node has no voter in the group, so it does not know the leader. Ask another node.
        let hint = self.hints.lock().get(&group).copied();
        match hint.or_else(|| self.next_replica_node(group, None)) {
            Some(node) => Ok(Target::Remote(node)),
            // No other node has a replica, so use the local one. Its error message says what is wrong with it.
            None if is_corrupted => Ok(Target::Local),
            None => Err(self.view.no_leader(group)),
        }
    }

    /// Updates the leader hint for a group after a node has refused a request.
    pub(super) fn update_leader_hint(&self, group: GroupId, asked: Option<Target>, error: &Error) {
        let Some(Target::Remote(asked)) = asked else { return };
        let hinted = match error.refusal {
            Some(Refusal::NotLeader { leader }) => Some(NodeId(leader)),
            _ => None,
        };
        let next =
            hinted.filter(|node| *node != asked).or_else(|| self.next_replica_node(group, Some(asked)));
        let mut hints = self.hints.lock();
        match next {
            Some(node) => hints.insert(group, node),
            None => hints.remove(&group),
        };
    }

    /// Returns the next node after `node` that holds a replica of the group, wrapping around at the end. Skips this
    /// node.
    fn next_replica_node(&self, group: GroupId, node: Option<NodeId>) -> Option<NodeId> {
        let others = self.other_holders(group)?;
        let after = node.and_then(|node| others.iter().position(|holder| *holder == node));
        let next = after.map_or(0, |at| at + 1);
        others.get(next).or(others.first()).copied()
    }

    /// Returns the other nodes that hold a replica of the group. Returns `None` if the group does not exist.
    pub(super) fn other_holders(&self, group: GroupId) -> Option<Vec<NodeId>> {
        let cluster = self.view.cluster()?;
        let me = self.view.local_member()?.number();
        let holders: Vec<NodeId> = match group {
            GroupId::META => cluster.state.members.keys().copied().collect(),
            GroupId(number) => {
                let partition = cluster.state.partitions.get(&PartitionId(number - 1))?;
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
}
