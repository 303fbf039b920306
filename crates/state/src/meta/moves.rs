//! Partitions whose moves have not started yet, and the commands that pause, resume and cancel moves.
//!
//! After a change, some partitions have to copy data to new replicas. They keep their old replicas until the leader of
//! the metadata group starts their moves: see `cluster/healing/plan.rs`. `docs/decisions/moves.md` explains
//! the design.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::types::{Epoch, NodeId, PartitionId, ReplicaId};

use super::command::check_weight;
use super::partition::Partition;
use super::state::{MemberState, State};
use crate::placement::Placement;

/// An operator's command for the moves in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum MoveControl {
    /// Prevents all further moves until they are resumed, including those that replace lost replicas.
    Pause,
    Resume,
    /// Undoes the change that was made at this epoch, if its replicas are still moving. Without the epoch, a repeated
    /// command could undo a later change made by another operator.
    Cancel(Epoch),
    /// Redistributes the replicas according to the members' weights.
    Rebalance,
    /// Lets the split into this child continue after a [mismatch](super::SplitPhase::Mismatch).
    FinishSplit(PartitionId),
}

/// The state that [`MoveControl::Cancel`] restores. It is saved just before each change that moves replicas.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Undo {
    /// The epoch of the change.
    pub(super) epoch: Epoch,
    pub(super) replicas: u32,
    /// The members that were not leaving.
    pub(super) active: BTreeSet<NodeId>,
    pub(super) weights: BTreeMap<NodeId, u32>,
    pub(super) placement: Placement,
}

impl State {
    /// Returns the replicas that a partition should have now. Before the partition's move starts, these are its old
    /// replicas.
    pub fn current_replicas(&self, id: PartitionId) -> &[ReplicaId] {
        match (self.waiting.get(&id), self.partitions.get(&id)) {
            (Some(old), _) => old,
            (None, Some(partition)) => &partition.replicas,
            (None, None) => &[],
        }
    }

    /// Returns the weight of a member: the one set by an operator, or else the one in its configuration.
    pub fn weight_of(&self, number: NodeId) -> u32 {
        let configured = self.members.get(&number).map_or(1, |member| member.weight);
        self.weights.get(&number).copied().unwrap_or(configured)
    }

    /// Returns whether an operator has paused all moves.
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Returns the change that [`MoveControl::Cancel`] can undo, if there is one.
    pub fn last_change(&self) -> Option<Epoch> {
        self.undo.as_ref().map(|undo| undo.epoch)
    }

    /// Returns a digest of everything that a plan assumes about this state. The progress of moves does not affect it.
    /// Every release must compute the same digest, because [`Command::Planned`](super::Command::Planned) depends on it.
    pub fn basis(&self) -> u32 {
        let mut text = format!("{} {}", self.replicas, self.paused);
        for (number, member) in self.active() {
            let presence = self.presence(number) as u8;
            text += &format!(";{} {} {} {presence}", number.0, member.zone, self.weight_of(number));
        }
        for (id, partition) in &self.partitions {
            text += &format!(";{}", id.0);
            text.extend(partition.replicas.iter().map(|replica| format!(" {}", replica.node().0)));
        }
        crc32c::crc32c(text.as_bytes())
    }

    /// Sets the nodes that should hold each partition. A partition that has to copy data waits until
    /// [`State::start_waiting`] starts its move, unless its replicas are moving already.
    pub(super) fn move_to(&mut self, placement: &Placement) {
        let routes = self.routing().expect("the partitions of an existing cluster cover the hash space");
        for (id, partition) in &mut self.partitions {
            // A partition that is not serving yet has no route. It is placed on the same nodes as the partition that
            // still holds its keys, because these nodes have the records.
            let Some(nodes) = placement.get(&routes.partition_of(partition.first)) else { continue };
            let waiting = self.waiting.remove(id);
            let can_wait = waiting.is_some() || partition.is_settled();
            if let Some(old) = waiting {
                // The move has not started, so the new replicas were never in the group.
                partition.replicas = old;
            }
            let old = partition.replicas.clone();
            partition.place(nodes);
            if can_wait && !partition.is_held() {
                self.waiting.insert(*id, old);
            }
        }
        self.undo = None;
        self.forget_completed_moves();
        self.epoch.0 += 1;
    }

    /// Starts the moves of these partitions.
    pub(super) fn start_waiting(&mut self, ids: &[PartitionId]) -> Result<(), String> {
        self.check_not_paused()?;
        let count = self.waiting.len();
        self.waiting.retain(|id, _| !ids.contains(id));
        if self.waiting.len() < count {
            self.epoch.0 += 1;
        }
        Ok(())
    }

    /// Starts the move of a waiting partition if `lost` is one of its old replicas, because the partition needs its new
    /// replicas now. Returns whether the move has started.
    pub(super) fn stop_waiting_for(&mut self, id: PartitionId, lost: ReplicaId) -> bool {
        let is_old = self.waiting.get(&id).is_some_and(|old| old.contains(&lost));
        is_old && self.waiting.remove(&id).is_some()
    }

    pub(super) fn check_not_paused(&self) -> Result<(), String> {
        match self.is_paused() {
            true => Err("all moves are paused; to continue, use rushkvctl moves resume".into()),
            false => Ok(()),
        }
    }

    /// Makes a change that an operator can cancel as long as its replicas are still moving.
    pub(super) fn cancellable<T>(
        &mut self,
        change: impl FnOnce(&mut State) -> Result<T, String>,
    ) -> Result<T, String> {
        let mut undo = Undo {
            epoch: self.epoch,
            replicas: self.replicas,
            active: self.active().map(|(number, _)| number).collect(),
            weights: self.weights.clone(),
            placement: self.placement(),
        };
        let answer = change(self)?;
        if self.placement() != undo.placement {
            undo.epoch = self.epoch;
            self.undo = Some(undo);
            self.forget_completed_change();
        }
        Ok(answer)
    }

    /// Discards the state from before the last change once all replicas have moved. Otherwise, an operator could cancel
    /// a change that was made weeks ago, and remove a member that is needed now.
    pub(super) fn forget_completed_change(&mut self) {
        if self.undo.is_some() && self.partitions.values().all(Partition::is_settled) {
            self.undo = None;
        }
    }

    pub(super) fn control_moves(&mut self, control: MoveControl) -> Result<(), String> {
        match control {
            MoveControl::Pause | MoveControl::Resume => {
                let paused = control == MoveControl::Pause;
                if self.paused != paused {
                    self.paused = paused;
                    self.epoch.0 += 1;
                }
                Ok(())
            }
            MoveControl::Cancel(epoch) => {
                if self.last_change().is_some_and(|last| last != epoch) {
                    return Err("there has been another change since then; see rushkvctl moves".into());
                }
                self.cancel();
                Ok(())
            }
            MoveControl::FinishSplit(child) => self.finish_split(child),
            MoveControl::Rebalance => self.cancellable(|state| {
                state.rebalance();
                Ok(())
            }),
        }
    }

    /// Undoes the last change if it is still moving replicas. Repeated calls have no effect.
    fn cancel(&mut self) {
        let Some(undo) = self.undo.take() else { return };
        for (number, member) in &mut self.members {
            member.state = match undo.active.contains(number) {
                true => MemberState::Active,
                false => MemberState::Leaving,
            };
        }
        (self.replicas, self.weights) = (undo.replicas, undo.weights);
        self.move_to(&undo.placement);
    }

    /// Places all partitions after the removal of a member was cancelled. If nothing else has changed since the removal
    /// started, the previous placement is restored, so that replicas that have not moved yet stay where they are.
    pub(super) fn place_remaining_member(&mut self) {
        let active: BTreeSet<NodeId> = self.active().map(|(number, _)| number).collect();
        let is_previous = |undo: &Undo| {
            undo.active == active && undo.replicas == self.replicas && undo.weights == self.weights
        };
        match self.undo.as_ref().is_some_and(is_previous) {
            true => self.cancel(),
            false => self.place_partitions(),
        }
    }

    /// Computes a new placement. To keep this idempotent, a placement that only reorders the replicas is ignored.
    fn rebalance(&mut self) {
        let (before, after) = (self.placement(), self.balanced_placement());
        let is_same = |(id, nodes): (&PartitionId, &Vec<NodeId>)| {
            let old = &before[id];
            old.len() == nodes.len() && old.iter().all(|node| nodes.contains(node))
        };
        if !after.iter().all(is_same) {
            self.move_to(&after);
        }
    }

    /// Sets the weight of a member. From then on, the weight in its configuration has no effect.
    pub(super) fn set_weight(&mut self, number: NodeId, weight: u32) -> Result<(), String> {
        check_weight(weight)?;
        if !self.members.contains_key(&number) {
            return Err(format!("there is no member {number}"));
        }
        if self.weights.get(&number) != Some(&weight) {
            self.weights.insert(number, weight);
            self.place_partitions();
        }
        Ok(())
    }
}
