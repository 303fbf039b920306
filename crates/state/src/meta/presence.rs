//! Tracks absent members and moves their replicas to other members.
//!
//! A move replaces one member of a partition's group with another, so the numbers of replicas and voters stay the same.
//! `cluster/healing/plan.rs` decides when a member counts as absent, and which moves start.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::types::{NodeId, PartitionId};

use super::partition::Partition;
use super::state::{MemberState, State};

/// Whether a member is available to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Presence {
    /// The member can receive replicas.
    Present,
    /// An operator has drained the member: it does not lead any group if other members can, and is not replaced while
    /// it is down. It keeps its replicas, and can receive others.
    Drained,
    /// The member has been unreachable for a while. It keeps its replicas, but does not receive others.
    Away,
    /// Like [`Away`](Presence::Away), but the member's votes and replicas move to other members.
    Lost,
}

impl fmt::Display for Presence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Presence::Present => "present",
            Presence::Drained => "drained",
            Presence::Away => "away",
            Presence::Lost => "lost",
        })
    }
}

/// A move of a replica from one member to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Move {
    pub from: NodeId,
    pub to: NodeId,
}

impl State {
    pub fn presence(&self, number: NodeId) -> Presence {
        self.absent.get(&number).copied().unwrap_or(Presence::Present)
    }

    /// Returns whether this member still has a replica, or should have one.
    pub fn has_replicas(&self, number: NodeId) -> bool {
        self.partitions.values().any(|partition| partition.refers_to(number))
    }

    pub(super) fn is_lost(&self, number: NodeId) -> bool {
        self.presence(number) == Presence::Lost
    }

    /// Returns whether the member is not expected to return. This includes one that is both leaving and away, because
    /// a leaving member is never marked as lost automatically, and one that a node with its name has replaced.
    pub fn is_gone(&self, number: NodeId) -> bool {
        self.is_lost(number)
            || self.removed.contains_key(&number)
            || (self.is_leaving(number) && self.presence(number) == Presence::Away)
    }

    /// Returns whether the member may be down for any time without counting as away. A drain does not have this effect
    /// on a leaving member, because its replicas move anyway.
    pub fn is_exempt_from_healing(&self, number: NodeId) -> bool {
        self.presence(number) == Presence::Drained && !self.is_leaving(number)
    }

    fn is_leaving(&self, number: NodeId) -> bool {
        self.members.get(&number).is_some_and(|member| member.state == MemberState::Leaving)
    }

    /// Returns whether the member can receive replicas.
    pub(super) fn is_candidate(&self, number: NodeId) -> bool {
        let is_active = self.members.get(&number).is_some_and(|member| member.state == MemberState::Active);
        is_active && matches!(self.presence(number), Presence::Present | Presence::Drained)
    }

    /// Changes the presence of a member. If `from` is set, the member must have this presence. A member that returns
    /// keeps the replicas that it still has, and receives others until it has its share.
    pub(super) fn set_presence(
        &mut self,
        number: NodeId,
        from: Option<Presence>,
        to: Presence,
    ) -> Result<(), String> {
        let member = self.members.get(&number).ok_or(format!("there is no member {number}"))?;
        let now = self.presence(number);
        if now == to {
            return Ok(());
        }
        if let Some(from) = from.filter(|from| *from != now) {
            return Err(format!("{} is {now}, not {from}", member.name));
        }
        if to == Presence::Drained && matches!(now, Presence::Away | Presence::Lost) {
            // A drained member receives replicas and is never replaced, so draining this one would treat it as if it
            // had returned.
            return Err(format!("{} is away, so it can't be drained; start it first", member.name));
        }
        if matches!(to, Presence::Away | Presence::Lost) {
            // The member may never return, so an earlier placement can't be restored any more.
            self.undo = None;
        }
        let was_candidate = self.is_candidate(number);
        match to {
            Presence::Present => self.absent.remove(&number),
            _ => self.absent.insert(number, to),
        };
        if was_candidate || !self.is_candidate(number) {
            self.epoch.0 += 1;
            return Ok(());
        }
        let moves = self.moves.iter().filter(|(_, it)| it.from == number);
        for (id, Move { to, .. }) in moves.map(|(id, it)| (*id, *it)).collect::<Vec<_>>() {
            self.replace_node(id, Move { from: to, to: number });
        }
        self.place_partitions();
        Ok(())
    }

    /// Starts to move a replica of a partition. If the partition is [waiting](State::waiting), only its planned
    /// replicas change, and it keeps waiting: its move may also involve members that can't receive replicas at the
    /// moment.
    pub(super) fn start_move(&mut self, id: PartitionId, it: Move) -> Result<(), String> {
        let Move { from, to } = it;
        let partition = self.partitions.get(&id).ok_or(format!("there is no partition {id}"))?;
        match (partition.wants(from), partition.wants(to)) {
            (false, true) => return Ok(()),
            (true, false) => {}
            _ => return Err(format!("the replica of partition {id} can't move from {from} to {to}")),
        }
        if !self.is_candidate(to) {
            return Err(format!("member {to} can't receive replicas"));
        }
        self.check_not_paused()?;
        let origin = match self.moves.get(&id) {
            // The target of an earlier move is replaced before that move is complete.
            Some(earlier) if earlier.to == from => earlier.from,
            _ => from,
        };
        self.replace_node(id, it);
        self.undo = None;
        self.moves.insert(id, Move { from: origin, to });
        self.forget_completed_moves();
        self.epoch.0 += 1;
        Ok(())
    }

    /// Replaces one node of a partition with another, which takes its place in the order of the replicas.
    fn replace_node(&mut self, id: PartitionId, Move { from, to }: Move) {
        let Some(partition) = self.partitions.get_mut(&id) else { return };
        let nodes = partition.replicas.iter().map(|replica| replica.node());
        let nodes: Vec<NodeId> = nodes.map(|node| if node == from { to } else { node }).collect();
        let waiting = self.waiting.remove(&id);
        if let Some(old) = &waiting {
            // The move has not started, so the new replicas were never in the group.
            partition.replicas.clone_from(old);
        }
        partition.place(&nodes);
        if let Some(old) = waiting.filter(|_| !partition.is_held()) {
            self.waiting.insert(id, old);
        }
    }

    /// Removes the moves whose old replica has left its group, and those that another placement has made obsolete. A
    /// partition stops waiting if one of its old replicas was replaced or removed, because it needs its new replicas
    /// now.
    pub(super) fn forget_completed_moves(&mut self) {
        let partitions = &self.partitions;
        self.moves.retain(|id, Move { from, to }| {
            let partition = partitions.get(id);
            partition.is_some_and(|it| it.wants(*to) && !it.wants(*from) && it.holders.contains_node(*from))
        });
        self.waiting.retain(|id, old| {
            let is_intact = |it: &Partition| old.iter().all(|one| it.newest_held(one.node()) == Some(*one));
            partitions.get(id).is_some_and(is_intact)
        });
    }
}
