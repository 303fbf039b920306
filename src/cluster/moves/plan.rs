//! Decides how to get from the current replicas to those that group 0 wants. The functions have no side effects:
//! [`super::execute`] and [`super::open`] carry out the decisions.
//!
//! A group's leader calls [`decide`], which returns one step at a time. Each step is safe on its own: if the leader
//! fails after any of them, the next leader continues. [`replicas_to_open`] and [`replicas_to_close`] decide which
//! replicas a node opens and destroys.
//!
//! To move replicas, the leader first adds the new ones as learners and waits until they are complete. It then changes
//! the voters in one joint change, which turns the former voters into learners. Only then does it remove the replicas
//! that are no longer wanted. So there are never fewer copies than desired, and the group continues to serve requests
//! even if a change can't be completed. A replica that is down delays changes only if they would leave the group with
//! fewer copies or less tolerance for failures.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::impairment::level::Rank;
use crate::kv;
use crate::meta::{self, CreationState, Desired};
use crate::placement::RoutingTable;
use crate::replicas::Confirmed;
use crate::types::{LogId, NodeId, PartitionId, ReplicaId};

/// The state of a group, as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observed {
    /// The leader's own replica.
    pub here: ReplicaId,
    /// The voters. In a joint configuration, these are the voters in the newer set.
    pub voters: Vec<ReplicaId>,
    pub learners: Vec<ReplicaId>,
    /// Whether the configuration is joint: two sets of voters have to agree.
    pub joint: bool,
    /// Whether the newest membership in the log is committed.
    pub membership_committed: bool,
    /// Log index of the newest membership. If there is a newer one by the time a step is carried out, the step must
    /// fail.
    pub membership_index: u64,
    /// For each other replica, the last log index that it has acknowledged as durable in this leader's term. Replicas
    /// that have not responded recently are left out, so that they do not count as copies.
    pub matched: BTreeMap<ReplicaId, u64>,
    /// A replica that has all entries up to this index is complete. This is the leader's commit index when `matched`
    /// was read, or a slightly older one, so that a replica can become complete while writes continue.
    pub commit_index: u64,
    /// The members of this group according to group 0, sorted.
    pub reported_holders: Vec<ReplicaId>,
    /// The impairment of this node, and of those that have reported theirs recently.
    pub impairments: BTreeMap<NodeId, Rank>,
}

/// The next step for the leader of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveStep {
    /// There is nothing to do, or something else has to happen first.
    Nothing,
    /// Leave the joint configuration, and keep only its newer set of voters, which contains the leader.
    Flatten,
    /// Add this replica as a learner, without waiting for it to catch up.
    AddLearner(ReplicaId),
    /// Make these replicas the voters, in one joint change. All other voters become learners.
    ChangeVoters(Vec<ReplicaId>),
    /// Remove this learner from the group.
    RemoveLearner(ReplicaId),
    /// Transfer the leadership to this voter, which is complete. The voter may decline, so there has to be a pause
    /// before the next attempt.
    TransferLeader(ReplicaId),
    /// Report the group's voters and learners, in sorted order, to group 0 (command `ReportHolders`).
    Report { holders: Vec<ReplicaId>, index: u64 },
}

impl Observed {
    fn is_complete(&self, replica: ReplicaId) -> bool {
        replica == self.here
            || self.matched.get(&replica).is_some_and(|matched| *matched >= self.commit_index)
    }

    fn can_take_over(&self, replica: ReplicaId) -> bool {
        replica != self.here && self.voters.contains(&replica) && self.is_complete(replica)
    }

    /// Returns how many more voters can fail before the complete ones lose their majority, or `None` if they don't have
    /// one.
    fn tolerated_failures(&self, voters: &[ReplicaId]) -> Option<usize> {
        let complete = voters.iter().filter(|voter| self.is_complete(**voter)).count();
        complete.checked_sub(voters.len() / 2 + 1)
    }

    /// Returns whether these replicas can become the voters. All of them have to be complete. Lost replicas, and
    /// current voters that are down, are exempt as long as the group would tolerate at least as many failures as
    /// before.
    fn can_vote(&self, voters: &[ReplicaId], desired: &Desired) -> bool {
        if voters.iter().all(|voter| self.is_complete(*voter)) {
            return !voters.is_empty();
        }
        // A lost replica of a partition may have no data, so it must not take the vote of one that merely lags.
        let not_lost = |of: &[ReplicaId]| of.iter().filter(|voter| !desired.lost.contains(voter)).count();
        let may_add_lost = !desired.replaces_excluded || not_lost(voters) >= not_lost(&self.voters);
        let is_ready = |voter: &ReplicaId| {
            self.is_complete(*voter)
                || self.voters.contains(voter)
                || may_add_lost && desired.lost.contains(voter)
        };
        let tolerated = self.tolerated_failures(voters);
        voters.iter().all(is_ready)
            && tolerated.is_some()
            && tolerated >= self.tolerated_failures(&self.voters)
    }

    /// Returns whether a replica that is no longer wanted can be removed. Its copy may still be needed, so all wanted
    /// replicas have to be complete first. If `extra` is itself lost and incomplete, it does not have to wait for other
    /// lost replicas.
    fn can_remove(&self, extra: ReplicaId, desired: &Desired) -> bool {
        let wanted = desired.voters.iter().chain(&desired.learners).copied();
        let (complete, missing): (Vec<ReplicaId>, Vec<ReplicaId>) =
            wanted.partition(|replica| self.is_complete(*replica));
        let is_gone = !self.is_complete(extra) && desired.lost.contains(&extra);
        match desired.replaces_excluded {
            true => missing.iter().all(|one| is_gone && desired.lost.contains(one)),
            // The metadata group has a copy on every node. A node that is down must not keep others from leaving.
            false => complete.len() > missing.len(),
        }
    }
}

/// Returns the next step on the way from the observed members to the desired ones.
pub fn decide(desired: &Desired, observed: &Observed) -> MoveStep {
    // A node that is down has no rank, so it does not make the others look impaired.
    let rank = |replica: &ReplicaId| observed.impairments.get(&replica.node()).copied();
    let candidates: Vec<Rank> = desired.leaders.iter().filter_map(rank).collect();
    let is_impaired =
        |replica: &ReplicaId| rank(replica).is_some_and(|rank| rank.is_impaired_among(&candidates));
    let leaders: Vec<ReplicaId> = desired.leaders.iter().copied().filter(|it| !is_impaired(it)).collect();
    // This goes first, because an impaired leader may be unable to commit any other step.
    if is_impaired(&observed.here)
        && let Some(successor) = leaders.iter().find(|replica| observed.can_take_over(**replica))
    {
        return MoveStep::TransferLeader(*successor);
    }
    let preferred_leader = desired.preferred_leader.filter(|preferred| !is_impaired(preferred));
    step_towards(&Desired { leaders, preferred_leader, ..desired.clone() }, observed)
}

/// Like [`decide`], for desired leaders that are not impaired.
fn step_towards(desired: &Desired, observed: &Observed) -> MoveStep {
    if !observed.membership_committed {
        return MoveStep::Nothing;
    }
    let voters: BTreeSet<ReplicaId> = observed.voters.iter().copied().collect();
    if observed.joint {
        return flatten(desired, observed, &voters);
    }
    let members: BTreeSet<ReplicaId> = voters.iter().chain(&observed.learners).copied().collect();
    let here = observed.here;
    if desired.voters.is_empty() {
        return MoveStep::Nothing; // there is no replica to move to
    }
    if !voters.contains(&here) {
        // The leader was elected before the change that removed its vote was committed. Without a transfer, it would
        // remain the leader forever.
        return transfer_leadership(desired, observed, &voters);
    }
    let wanted = || desired.voters.iter().chain(&desired.learners).copied();
    let report = || {
        let holders = members.iter().copied().collect();
        MoveStep::Report { holders, index: observed.membership_index }
    };
    if let Some(missing) = wanted().find(|replica| !members.contains(replica)) {
        // A replica that was removed from the group can't be added again. Report the current members instead, so that
        // group 0 chooses a new replica.
        let was_excluded = desired.replaces_excluded && observed.reported_holders.contains(&missing);
        return if was_excluded { report() } else { MoveStep::AddLearner(missing) };
    }
    // Report all additions together. Until then, group 0 counts the new replicas as members anyway.
    if !members.iter().eq(&observed.reported_holders) {
        return report();
    }
    let is_in_the_way = |replica: &ReplicaId| {
        !desired.contains(*replica) && wanted().any(|wanted| wanted.node() == replica.node())
    };
    if let Some(older) = members.iter().copied().find(is_in_the_way)
        && let Some(step) = remove_older(older, desired, observed, &voters)
    {
        return step;
    }
    let has_voters = voters.iter().eq(&desired.voters.iter().copied().collect::<BTreeSet<_>>());
    let extras: Vec<ReplicaId> =
        members.iter().copied().filter(|replica| !desired.contains(*replica)).collect();
    let step = match has_voters {
        true => extras
            .iter()
            .copied()
            .find(|extra| observed.can_remove(*extra, desired))
            .map(MoveStep::RemoveLearner),
        false => Some(change_voters(desired, observed, &voters)).filter(|step| *step != MoveStep::Nothing),
    };
    if let Some(step) = step {
        return step;
    }
    let takes_over = |replica: &ReplicaId| observed.can_take_over(*replica);
    match desired.preferred_leader {
        Some(preferred) if has_voters && extras.is_empty() && takes_over(&preferred) => {
            MoveStep::TransferLeader(preferred)
        }
        // This replica must not lead, for example because its node is drained. Any other one that may lead is a better
        // choice. Don't wait until all replicas have moved, because this can take hours.
        _ if desired.voters.contains(&here) && !desired.leaders.contains(&here) => desired
            .leaders
            .iter()
            .copied()
            .find(takes_over)
            .map_or(MoveStep::Nothing, MoveStep::TransferLeader),
        _ => MoveStep::Nothing,
    }
}

/// Returns the desired members of a halted partition, in which replicas differ and no majority agrees. No replica is
/// added, because it would copy the leader's data, which may be wrong. No replica is removed either, because it could
/// help to find the correct data. The exceptions are replicas on leaving nodes, and replicas that are being replaced on
/// their nodes. These exceptions allow an operator to remove the wrong replicas.
pub fn desired_while_halted(
    desired: Desired,
    observed: &Observed,
    leaves: impl Fn(NodeId) -> bool,
) -> Desired {
    let is_replaced = |replica: ReplicaId| {
        let wanted = desired.voters.iter().chain(&desired.learners);
        wanted.clone().any(|wanted| wanted.node() == replica.node() && *wanted != replica)
    };
    let stays = |replica: &ReplicaId| {
        desired.contains(*replica) || !(leaves(replica.node()) || is_replaced(*replica))
    };
    let kept = |of: &[ReplicaId]| of.iter().copied().filter(stays).collect::<Vec<_>>();
    let (mut voters, mut learners) = (kept(&observed.voters), kept(&observed.learners));
    if voters.is_empty() && !learners.is_empty() {
        voters.push(learners.remove(0));
    }
    let preferred_leader = desired.preferred_leader.filter(|preferred| voters.contains(preferred));
    let leaders = desired.leaders.into_iter().filter(|leader| voters.contains(leader)).collect();
    Desired { voters, learners, preferred_leader, leaders, ..desired }
}

/// Completes a joint change that an earlier leader started. A leader that is not in the newer set of voters must not do
/// this, because the group could get stuck if it crashed while only its own log contained the entry that removes its
/// vote. The former leader could no longer be elected, and it could not vote for the other candidates either, because
/// its log would be longer than theirs.
fn flatten(desired: &Desired, observed: &Observed, newer: &BTreeSet<ReplicaId>) -> MoveStep {
    match newer.contains(&observed.here) {
        true => MoveStep::Flatten,
        false => transfer_leadership(desired, observed, newer),
    }
}

/// Transfers the leadership to a complete voter, if there is one.
fn transfer_leadership(desired: &Desired, observed: &Observed, voters: &BTreeSet<ReplicaId>) -> MoveStep {
    let preferred = desired.preferred_leader.filter(|replica| voters.contains(replica));
    let mut successors = preferred.into_iter().chain(voters.iter().copied());
    successors
        .find(|replica| observed.is_complete(*replica))
        .map_or(MoveStep::Nothing, MoveStep::TransferLeader)
}

/// Removes the older of two replicas on the same node. A node holds only one replica of a partition at a time, so the
/// newer one can't receive any data until the older one is gone.
fn remove_older(
    older: ReplicaId,
    desired: &Desired,
    observed: &Observed,
    voters: &BTreeSet<ReplicaId>,
) -> Option<MoveStep> {
    if !voters.contains(&older) {
        return Some(MoveStep::RemoveLearner(older));
    }
    let rest: Vec<ReplicaId> = voters.iter().copied().filter(|voter| *voter != older).collect();
    if !observed.can_vote(&rest, desired) {
        return None;
    }
    match older == observed.here {
        true => rest.into_iter().find(|voter| observed.is_complete(*voter)).map(MoveStep::TransferLeader),
        false => Some(MoveStep::ChangeVoters(rest)),
    }
}

/// Returns the next step for changing the voters. All desired voters must already be members of the group.
fn change_voters(desired: &Desired, observed: &Observed, voters: &BTreeSet<ReplicaId>) -> MoveStep {
    let here = observed.here;
    if !observed.can_vote(&desired.voters, desired) {
        // A single voter acknowledges writes with one copy, so a second one does not wait for a third.
        let second = desired.voters.iter().find(|voter| **voter != here && observed.is_complete(**voter));
        return match second {
            Some(second) if voters.len() == 1 => MoveStep::ChangeVoters(vec![here, *second]),
            _ => MoveStep::Nothing,
        };
    }
    if desired.voters.contains(&here) {
        return MoveStep::ChangeVoters(desired.voters.clone());
    }
    // A leader does not remove its own vote. It transfers the leadership to a voter that stays, and the new leader
    // continues.
    let mut successors = desired.preferred_leader.into_iter().chain(desired.voters.iter().copied());
    match successors.find(|replica| voters.contains(replica) && observed.is_complete(*replica)) {
        Some(successor) => MoveStep::TransferLeader(successor),
        // None of the current voters will stay, so first make the new ones voters in addition to the leader.
        None => MoveStep::ChangeVoters(desired.voters.iter().copied().chain([here]).collect()),
    }
}

/// Returns the range that the leader of a partition has to propose for a replica that only knows the range `known`.
/// Returns `None` if `known` is already the current range, or if the partition does not serve requests.
///
/// Only voters matter: other replicas can't become leaders, and receive the range with their first snapshot.
pub fn missing_range(
    state: &meta::State,
    routing: &RoutingTable,
    partition: PartitionId,
    known: Option<kv::Assignment>,
    is_voter: bool,
) -> Option<kv::Assignment> {
    let generation = state.partitions.get(&partition)?.generation;
    if !is_voter || known.is_some_and(|known| known.generation >= generation) {
        return None;
    }
    let is_switching = |split: &meta::Split| split.phase == meta::SplitPhase::Switching;
    // A new partition opens itself, once it has the last writes of its parent.
    if state.split_into(partition).is_some_and(|(_, split)| is_switching(&split))
        && !crate::runtime::injected!(ChildOpensEarly)
    {
        return None;
    }
    let route = routing.routes().iter().find(|route| route.partition == partition)?;
    let range = kv::Assignment {
        first: route.first,
        last: route.last,
        generation,
        revision_base: if crate::runtime::injected!(BaseNotRaised) { 0 } else { state.revision_base },
        etag_seed: state.etag_seed(),
        is_open: !state.backups.is_closed(),
        child: state.splits.get(&partition).copied().filter(is_switching).map(|split| split.child.0),
    };
    let is_allowed = state.allows(kv::Command::Assign(range).needed_version()).is_ok();
    is_allowed.then_some(range)
}

/// A replica that this node has to open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Open {
    pub partition: PartitionId,
    pub replica: ReplicaId,
    /// The initial voters, if this replica has to initialize its group. It does so only if its log is empty.
    pub initialize: Option<Vec<ReplicaId>>,
}

/// Returns the replicas that this node has to open. These are the replicas that a partition should have, those that may
/// still be members of its group, and, while the partition is being created, its initial replicas. Replicas that are
/// already open (`present`) or were destroyed (`destroyed`) are left out. Replicas are created only if this function
/// returns them, never because of a message.
pub fn replicas_to_open(
    state: &meta::State,
    me: NodeId,
    present: &BTreeSet<(PartitionId, ReplicaId)>,
    destroyed: &BTreeSet<(PartitionId, ReplicaId)>,
) -> Vec<Open> {
    let mut open = Vec::new();
    for (id, partition) in &state.partitions {
        let creating = partition.creation == CreationState::Creating;
        let initial: &[ReplicaId] = if creating { &partition.initial_replicas } else { &[] };
        let current = state.current_replicas(*id);
        let named: BTreeSet<ReplicaId> =
            current.iter().chain(&partition.holders.replicas).chain(initial).copied().collect();
        for replica in named.into_iter().filter(|replica| replica.node() == me) {
            if present.contains(&(*id, replica)) || destroyed.contains(&(*id, replica)) {
                continue;
            }
            let initializes = creating && partition.initial_voters().contains(&replica);
            let initialize = initializes.then(|| partition.initial_voters());
            open.push(Open { partition: *id, replica, initialize });
        }
    }
    open
}

/// Returns the replicas that group 0 wants on this node but that the node has already destroyed. Group 0 has to replace
/// them with new ones.
pub fn replicas_to_replace(
    state: &meta::State,
    me: NodeId,
    destroyed: &BTreeSet<(PartitionId, ReplicaId)>,
) -> Vec<(PartitionId, ReplicaId)> {
    let wanted = state.partitions.iter().flat_map(|(id, partition)| {
        partition.replicas.iter().filter(|replica| replica.node() == me).map(|replica| (*id, *replica))
    });
    wanted.filter(|wanted| destroyed.contains(wanted)).collect()
}

/// A replica on this node, and what is known about its membership in its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Present {
    pub partition: PartitionId,
    pub replica: ReplicaId,
    /// Voters and learners of the last membership that the replica knows to be committed, or `None` if it knows none.
    pub committed: Option<Vec<ReplicaId>>,
    /// Whether the replica is known to have been in a committed membership. If not, it may be new, and may still be
    /// applying entries from before it was added.
    pub was_member: bool,
    /// Log id of the newest membership in the replica's log, committed or not, if that membership contains the replica.
    pub named_by: Option<LogId>,
    /// The members of the group, as last reported by its leader.
    pub confirmed: Option<Confirmed>,
}

impl Present {
    /// Returns whether the replica's own log says that it was removed from the group.
    pub fn excludes_itself(&self) -> bool {
        let excludes = |members: &Vec<ReplicaId>| !members.is_empty() && !members.contains(&self.replica);
        self.was_member && self.committed.as_ref().is_some_and(excludes)
    }
}

/// Returns the replicas that this node has to destroy, leaving only deletion markers. Group 0 must no longer want such a
/// replica, and its group must have excluded it. The exclusion must be confirmed by the replica's own committed
/// membership, or by a leader that a quorum has confirmed. Both conditions are necessary: group 0 does not know what is
/// committed in the group, and the group may not have added a new replica yet. Group 0's state is ignored if it is
/// older than the replica.
pub fn replicas_to_close(state: &meta::State, present: &[Present]) -> Vec<(PartitionId, ReplicaId)> {
    (present.iter())
        .filter(|it| {
            let by_itself = it.excludes_itself();
            let by_leader = it.confirmed.as_ref().is_some_and(|word| word.excludes(it.replica, it.named_by));
            state.has_discarded(it.partition, it.replica) && (by_itself || by_leader)
        })
        .map(|it| (it.partition, it.replica))
        .collect()
}

#[cfg(test)]
mod tests;
