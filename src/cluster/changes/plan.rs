//! Plans a change to the cluster: which replicas it moves, how long this takes, and why it may be impossible.
//!
//! [`plan`] has no side effects. It applies the command to a copy of the state of group 0, so the plan shows what will
//! happen.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::change::Change;
use crate::cluster::healing::plan::{Copies, Decision, PAUSED, Report, View, next_moves};
use crate::hint::START_OR_RECOVER;
use crate::meta::{
    Command, Desired, Join, MemberState, MoveControl, Presence, Response, Setting, State, group0_voters,
};
use crate::proto::v1;
use crate::router::watcher::TAILS_MAX;
use crate::types::{GroupId, NodeId, PartitionId};

const MIB: u64 = 1024 * 1024;

const TWO_VOTERS: &str = "with two replicas, both vote: if either node stops, their group stops, too; use three nodes and \
                          three replicas to tolerate a failure";

/// What a plan is based on.
#[derive(Debug, Clone)]
pub struct Inputs<'a> {
    pub state: &'a State,
    /// The member that makes the plan.
    pub planner: NodeId,
    /// The members that vote in group 0 now. A new member is not among them until it has caught up.
    pub voters: Vec<NodeId>,
    /// The reports of all members that responded, including the planner.
    pub reports: &'a BTreeMap<NodeId, Report>,
    /// The node at the address in the change, and its report.
    pub joining: Option<(Join, Report)>,
    /// The rate at which a node copies replicas.
    pub bytes_per_second: u64,
}

/// The leader of each partition that has a majority, and the partition's replicas.
type Leaders<'a> = BTreeMap<PartitionId, (NodeId, &'a Copies)>;

/// A partition whose replicas move.
#[derive(Debug)]
struct Moved {
    id: PartitionId,
    from: Vec<NodeId>,
    to: Vec<NodeId>,
    /// The new nodes that have to copy the data. The others still have a replica.
    copies: Vec<NodeId>,
    /// The size of one replica.
    bytes: u64,
}

/// Returns the plan for a change.
pub fn plan(change: &Change, inputs: &Inputs<'_>) -> v1::Plan {
    let state = inputs.state;
    let mut after = state.clone();
    let mut reports = inputs.reports.clone();
    for copies in reports.values_mut().flat_map(|report| report.led.values_mut()) {
        // Copies in progress delay other moves, but don't prevent them, so treat them as complete.
        copies.complete.append(&mut copies.copying);
    }
    let mut obstacles: Vec<String> = Vec::new();
    match commands(change, inputs) {
        Ok(commands) => {
            for command in commands {
                match after.apply(command) {
                    Ok(Response::Number(number)) => {
                        reports.extend(inputs.joining.iter().map(|(_, report)| (number, report.clone())));
                    }
                    Ok(_) => {}
                    Err(why) => obstacles.push(why),
                }
            }
        }
        Err(why) => obstacles.push(why),
    }
    let mut leaders = Leaders::new();
    for (number, report) in inputs.reports {
        leaders.extend(report.led.iter().map(|(id, copies)| (*id, (*number, copies))));
    }
    if let Change::Replace(name, _) = change
        && let Ok(old) = number(state, name)
    {
        match replacement(old, inputs) {
            Replacement::Done => {}
            _ if inputs.reports.contains_key(&old) => obstacles.push(format!(
                "{name} is running; to move its replicas and remove it, use rushkvctl cluster leave {name}; to \
                 replace its disk, start it with an empty data directory first"
            )),
            Replacement::ByOthers => obstacles.extend(replace_lost(&mut after, &reports, inputs.planner)),
            Replacement::InPlace(_) => obstacles.extend(depends_on(old, state, &leaders)),
        }
    }
    let mut needed = moves(state, &after, &leaders);
    if let Change::Leave(name) = change {
        needed.extend(unfinished(state, name));
    }
    let (mut waits, lacks_space) = check(&needed, &after, &leaders, &reports);
    // A new member is useful even if its replicas have to wait. It may be the replacement of the node that they wait for.
    if !matches!(change, Change::Join(_)) {
        obstacles.append(&mut waits);
    }
    obstacles.extend(lacks_space);
    let mut lacks_memory = lack_of_memory(state, &after, &reports);
    // Lost replicas move even if their new nodes then exceed their memory somewhat.
    if !matches!(change, Change::Replace(..)) {
        obstacles.append(&mut lacks_memory);
    }
    let mut seen = BTreeSet::new();
    obstacles.retain(|why| seen.insert(why.clone()));
    // The change may allow lost replicas to move. The plan shows these moves, but they never prevent the change.
    if after.absent.iter().any(|(number, it)| *it == Presence::Lost && after.has_replicas(*number)) {
        replace_lost(&mut after, &reports, inputs.planner);
    }
    let moves = moves(state, &after, &leaders);
    let voters = &inputs.voters;
    if voters.iter().filter(|number| inputs.reports.contains_key(*number)).count() * 2 <= voters.len() {
        obstacles.push(format!("most voters of the metadata group do not respond; {START_OR_RECOVER}"));
    }
    // Ask the leaders instead of using the desired voters: the old replicas vote until the new ones are complete.
    let current = |id: PartitionId| -> Vec<NodeId> {
        let held = &state.partitions[&id].holders.replicas;
        let is_added = |node: &NodeId| held.iter().any(|replica| replica.node() == *node);
        let Some((_, copies)) = leaders.get(&id) else { return Vec::new() };
        copies.voters.iter().copied().filter(is_added).collect()
    };
    let has_copy = |id: PartitionId, node: NodeId| {
        leaders.get(&id).is_some_and(|(_, copies)| copies.complete.contains(&node))
    };
    let tolerated_before = tolerated(state, inputs.reports, current, has_copy);
    // The rest of the plan describes the time after all moves.
    after.waiting.clear();
    let voters_after: BTreeMap<GroupId, Vec<NodeId>> = after.voters().collect();
    let planned = |id: PartitionId| voters_after[&id.group()].clone();
    let tolerated_after = tolerated(&after, &reports, planned, |_, node| reports.contains_key(&node));
    let joining = inputs.joining.as_ref().map(|(join, _)| (&join.name, &join.zone, join.weight));
    let risk = risk(state, &after, (tolerated_before, tolerated_after));
    let splits = splits(state, &after, &leaders);
    let (split_waits, lacks_space) = check(&splits, &after, &leaders, &reports);
    waits.extend(split_waits.into_iter().chain(lacks_space));
    let mut warnings: Vec<String> =
        waits.iter().map(|why| format!("some replicas will wait: {why}")).collect();
    warnings.append(&mut lacks_memory);
    if after.partitions_wanted > state.partitions_wanted && after.partitions_wanted as usize > TAILS_MAX {
        warnings
            .push(format!("above {TAILS_MAX} partitions, a watch is refused unless its keys share a tag"));
    }
    warnings.extend(voters_after.values().any(|voters| voters.len() == 2).then(|| TWO_VOTERS.into()));
    warnings.extend(after.critical_zones().iter().map(|loss| format!("afterwards, {loss}")));
    let assumptions = format!("{} {change} {joining:?} {risk}", state.basis());
    v1::Plan {
        id: change.plan_id(crc32c::crc32c(assumptions.as_bytes())),
        total_bytes: moves.iter().chain(&splits).map(Moved::total_bytes).sum(),
        duration_ms: [&moves, &splits]
            .iter()
            .map(|all| seconds(all, &leaders, inputs.bytes_per_second).saturating_mul(1000))
            .sum(),
        moves: moves
            .iter()
            .map(|it| it.describe(&after))
            .chain(splits.iter().map(|it| v1::Move { is_split: true, ..it.describe(&after) }))
            .collect(),
        tolerated_before,
        // While voters are replaced, both the old and the new ones need a majority.
        tolerated_during: tolerated_before.min(tolerated_after),
        tolerated_after,
        obstacles,
        warnings,
        risk,
        bootstrapping_nodes: (after.members.iter().filter(|_| inputs.joining.is_some()))
            .filter(|(number, _)| reports.get(number).is_some_and(|report| report.bootstraps_alone))
            .map(|(_, member)| member.name.clone())
            .collect(),
    }
}

/// Returns the commands that are still needed for a change. There are none if it has been made already.
pub fn remaining_commands(change: &Change, inputs: &Inputs<'_>) -> Result<Vec<Command>, String> {
    let mut after = inputs.state.clone();
    let mut commands = commands(change, inputs)?;
    commands.retain(|command| {
        let before = after.epoch;
        after.apply(command.clone()).is_err() || after.epoch != before
    });
    Ok(commands)
}

/// Says how many failures the cluster would tolerate after a change, if these are fewer. While a node is down, the
/// cluster may tolerate none either way, so this also compares the numbers for the time when all members run.
fn risk(before: &State, after: &State, now: (u32, u32)) -> String {
    let at_best = |state: &State| {
        let active = state.members.values().filter(|member| member.state == MemberState::Active).count();
        state.replicas.min(u32::try_from(active).unwrap_or(u32::MAX)).saturating_sub(1) / 2
    };
    match [now, (at_best(before), at_best(after))].into_iter().find(|(before, after)| after < before) {
        Some((before, after)) => {
            format!("the cluster would tolerate the failure of {after} instead of {before} nodes")
        }
        // Two copies tolerate no more failures than one, but they survive the loss of a disk.
        None if after.replicas < before.replicas && before.members.len() > after.replicas as usize => {
            format!("the cluster would remove copies of each key, and keep only {}", after.replicas)
        }
        None if after.partitions_wanted > before.partitions_wanted => {
            format!(
                "splitting from {} to {} partitions can't be undone",
                before.partitions.len(),
                after.partitions_wanted
            )
        }
        None => String::new(),
    }
}

fn number(state: &State, name: &str) -> Result<NodeId, String> {
    let member = state.members.iter().find(|(_, member)| member.name == name);
    member.map(|(number, _)| *number).ok_or_else(|| format!("the cluster has no node \"{name}\""))
}

/// How `node replace` replaces a member.
enum Replacement<'a> {
    /// Its replicas move to other members, and it stays one.
    ByOthers,
    /// The node at the address has its name, and takes its place.
    InPlace(&'a Join),
    /// The running member at the address has already taken the place of an earlier one. Automation repeats commands.
    Done,
}

fn replacement<'a>(old: NodeId, inputs: &'a Inputs<'_>) -> Replacement<'a> {
    let member = &inputs.state.members[&old];
    let Some((join, _)) = inputs.joining.as_ref().filter(|(join, _)| join.name == member.name) else {
        return Replacement::ByOthers;
    };
    let has_predecessor = inputs.state.removed_member(&member.name).is_some();
    match join.disk_id == member.disk_id && has_predecessor && inputs.reports.contains_key(&old) {
        true => Replacement::Done,
        false => Replacement::InPlace(join),
    }
}

/// Returns why the disk of a member can't be given up: some partitions have no majority of complete copies without it.
/// [`plan`] checks the metadata group for each change.
fn depends_on(member: NodeId, state: &State, leaders: &Leaders<'_>) -> Option<String> {
    let has_majority = |id: &PartitionId| {
        let Some((_, copies)) = leaders.get(id) else { return false };
        let held = &state.partitions[id].holders.replicas;
        let voters = copies.voters.iter().filter(|node| held.iter().any(|replica| replica.node() == **node));
        let others = voters.clone().filter(|node| **node != member && copies.complete.contains(node));
        others.count() * 2 > voters.count()
    };
    let ids: Vec<String> =
        state.partitions.keys().filter(|id| !has_majority(id)).map(|id| id.0.to_string()).collect();
    let name = &state.members[&member].name;
    (!ids.is_empty()).then(|| {
        format!(
            "partition {} has no majority without the old disk of {name}; {START_OR_RECOVER}",
            ids.join(", ")
        )
    })
}

/// Returns the commands that make a change. If a leaving member joins, it stays.
fn commands(change: &Change, inputs: &Inputs<'_>) -> Result<Vec<Command>, String> {
    let state = inputs.state;
    let number = |name: &str| number(state, name);
    let join = inputs.joining.iter().map(|(join, _)| match state.number_of_disk(&join.disk_id) {
        Some(number) => Command::CancelLeave(number),
        None => Command::Join(join.clone()),
    });
    let command = match change {
        Change::Join(_) => return Ok(join.collect()),
        Change::Replace(name, _) => {
            let old = number(name)?;
            return match replacement(old, inputs) {
                Replacement::Done => Ok(Vec::new()),
                Replacement::InPlace(join) if join.disk_id == state.members[&old].disk_id => Err(format!(
                    "no new node responds at {}; start one there, with the name {name} and an empty data directory",
                    join.address
                )),
                Replacement::InPlace(join) => Ok(vec![Command::ReplaceMember(old, join.clone())]),
                Replacement::ByOthers => {
                    let lose = Command::SetPresence { number: old, from: None, to: Presence::Lost };
                    Ok([lose].into_iter().chain(join).collect())
                }
            };
        }
        // Automation repeats the command after the node has left.
        Change::Leave(name) => {
            Command::Leave(number(name).or_else(|why| state.removed_member(name).ok_or(why))?)
        }
        Change::Set(setting, to) => {
            let nodes = state.members.values().filter(|member| member.state == MemberState::Active).count();
            if *setting == Setting::Replicas && *to > u64::from(state.replicas).max(nodes as u64) {
                return Err(format!(
                    "{to} copies need {to} nodes, but the cluster has {nodes}; add nodes first"
                ));
            }
            Command::ChangeSetting { setting: *setting, from: state.setting(*setting), to: *to }
        }
        Change::SetWeight(name, weight) => Command::SetWeight { number: number(name)?, weight: *weight },
        Change::Rebalance => Command::ControlMoves(MoveControl::Rebalance),
    };
    Ok(vec![command])
}

/// Moves the replicas of lost members in `state`, as the leader of group 0 would. Returns the reasons why some replicas
/// can't move.
fn replace_lost(state: &mut State, reports: &BTreeMap<NodeId, Report>, planner: NodeId) -> Vec<String> {
    // Moves in progress delay the others, but don't prevent them, so assume that they are complete.
    let all = state.partitions.keys().copied().collect();
    if let Err(why) = finish(state, all) {
        return vec![why];
    }
    loop {
        let Decision { commands, obstacles, .. } = next_moves(&View {
            state,
            leader: planner,
            elected: Duration::ZERO,
            replace_after: None,
            voters: &[],
            reports,
        });
        if commands.is_empty() {
            let mut reasons: Vec<String> = obstacles.into_values().collect();
            reasons.dedup();
            return reasons;
        }
        for command in commands {
            let moved = match &command {
                Command::MoveReplica { partition, .. } => vec![*partition],
                Command::StartMoves(partitions) => partitions.clone(),
                _ => Vec::new(),
            };
            if let Err(why) = state.apply(command).and_then(|_| finish(state, moved)) {
                return vec![why];
            }
        }
    }
}

/// Completes the moves of these partitions, so that the next ones can start. Waiting partitions keep their replicas.
fn finish(state: &mut State, moved: Vec<PartitionId>) -> Result<(), String> {
    moved.into_iter().map(PartitionId::group).try_for_each(|group| {
        let Desired { voters, learners, .. } = state.desired(group).unwrap_or_default();
        let index = state.holders(group).map_or(0, |holders| holders.index + 1);
        state.apply(Command::ReportHolders { group, holders: [voters, learners].concat(), index }).map(drop)
    })
}

/// Returns the partitions whose nodes differ between the two states.
fn moves(before: &State, after: &State, leaders: &Leaders<'_>) -> Vec<Moved> {
    let old = before.placement();
    let difference = |some: &[NodeId], others: &[NodeId]| -> Vec<NodeId> {
        some.iter().copied().filter(|node| !others.contains(node)).collect()
    };
    let moved = |(id, nodes): (PartitionId, Vec<NodeId>)| {
        let (from, to) = (difference(&old[&id], &nodes), difference(&nodes, &old[&id]));
        let held = &before.partitions[&id].holders.replicas;
        let is_new = |node: &NodeId| held.iter().all(|replica| replica.node() != *node);
        let copies = to.iter().copied().filter(is_new).collect();
        let bytes = leaders.get(&id).map_or(0, |(_, copies)| copies.bytes);
        Moved { id, from, to, copies, bytes }
    };
    let moved = after.placement().into_iter().map(moved);
    moved.filter(|it| !(it.from.is_empty() && it.to.is_empty())).collect()
}

/// Returns what additional splits copy: half of each partition for each doubling.
fn splits(before: &State, after: &State, leaders: &Leaders<'_>) -> Vec<Moved> {
    let doublings = (after.partitions_wanted / before.partitions_wanted.max(1)).checked_ilog2().unwrap_or(0);
    let split = |(id, nodes): (PartitionId, Vec<NodeId>)| {
        let bytes = leaders.get(&id).map_or(0, |(_, copies)| copies.bytes) / 2 * u64::from(doublings);
        Moved { id, from: Vec::new(), to: nodes.clone(), copies: nodes, bytes }
    };
    before.placement().into_iter().filter(|_| doublings > 0).map(split).collect()
}

/// Returns the replicas that a member still has although it is leaving already, for example after a cancelled join.
fn unfinished(state: &State, name: &str) -> impl Iterator<Item = Moved> {
    let leaving = state.members.iter().find(|(_, it)| it.name == name && it.state == MemberState::Leaving);
    state.partitions.iter().filter_map(move |(id, partition)| {
        let (number, _) = leaving.filter(|(number, _)| partition.refers_to(**number))?;
        Some(Moved { id: *id, from: vec![*number], to: Vec::new(), copies: Vec::new(), bytes: 0 })
    })
}

/// Returns the reasons why replicas can't move as planned: those that end when a node starts or moves are resumed, and
/// the lack of disk space.
fn check(
    moves: &[Moved],
    after: &State,
    leaders: &Leaders<'_>,
    reports: &BTreeMap<NodeId, Report>,
) -> (Vec<String>, Vec<String>) {
    let (mut reasons, mut lacks_space) = (Vec::new(), Vec::new());
    let is_leaderless = |it: &&Moved| !leaders.contains_key(&it.id);
    let leaderless: Vec<String> = moves.iter().filter(is_leaderless).map(|it| it.id.0.to_string()).collect();
    if !leaderless.is_empty() {
        let ids = leaderless.join(", ");
        reasons.push(format!("most replicas of partition {ids} do not respond; {START_OR_RECOVER}"));
    }
    // How much data each node receives, and how much it can delete.
    let mut sizes: BTreeMap<NodeId, (u64, u64)> = BTreeMap::new();
    for it in moves {
        it.copies.iter().for_each(|node| sizes.entry(*node).or_default().0 += it.bytes);
        it.from.iter().for_each(|node| sizes.entry(*node).or_default().1 += it.bytes);
    }
    let targets: BTreeSet<&NodeId> = moves.iter().flat_map(|it| &it.copies).collect();
    for number in targets {
        let name = after.members.get(number).map_or("", |member| &member.name);
        let Some(report) = reports.get(number) else {
            reasons.push(does_not_respond(name));
            continue;
        };
        let (received, deleted) = sizes[number];
        // See `has_space` in `healing/plan/load.rs`.
        let needed = received.saturating_add(report.disk_reserve_bytes.saturating_mul(2));
        let missing = needed.saturating_sub(report.disk_free_bytes.saturating_add(deleted));
        if missing > 0 {
            lacks_space.push(format!(
                "{name} has too little disk space: it needs {} MiB more",
                missing.div_ceil(MIB)
            ));
        }
    }
    // An old replica stays until all others are complete. Lost replicas move regardless: see `can_remove` in
    // `moves/plan.rs`.
    // A leaving member that is down counts as lost once it is away.
    let is_leaving =
        |node: &NodeId| after.members.get(node).is_some_and(|it| it.state == MemberState::Leaving);
    let is_needed =
        |node: &NodeId| !after.is_gone(*node) && (!is_leaving(node) || reports.contains_key(node));
    let removing = moves.iter().filter(|it| it.from.iter().any(is_needed));
    let remaining = removing.flat_map(|it| &after.partitions[&it.id].replicas).map(|replica| replica.node());
    let silent: BTreeSet<NodeId> =
        remaining.filter(|node| is_needed(node) && !reports.contains_key(node)).collect();
    for member in silent.iter().filter_map(|number| after.members.get(number)) {
        reasons.push(does_not_respond(&member.name));
    }
    if after.is_paused() && moves.iter().any(|it| !it.copies.is_empty()) {
        reasons.push(PAUSED.into());
    }
    (reasons, lacks_space)
}

/// Returns a reason for each node to which a change adds replicas that it has no memory for.
fn lack_of_memory(before: &State, after: &State, reports: &BTreeMap<NodeId, Report>) -> Vec<String> {
    let before = final_replicas(before);
    let lack = |(number, replicas): (NodeId, u64)| {
        let report = reports.get(&number).filter(|_| before.get(&number) < Some(&replicas))?;
        report.lack_of_memory(&after.members.get(&number)?.name, replicas)
    };
    final_replicas(after).into_iter().filter_map(lack).collect()
}

/// Returns how many replicas each node will have after all moves and splits. A split leaves both halves on the same nodes.
fn final_replicas(state: &State) -> BTreeMap<NodeId, u64> {
    let placement = state.placement();
    let mut counts: BTreeMap<NodeId, u64> = BTreeMap::new();
    placement.values().flatten().for_each(|node| *counts.entry(*node).or_default() += 1);
    let partitions = (placement.len() as u64).max(1);
    let wanted = u64::from(state.partitions_wanted).max(partitions);
    counts.into_iter().map(|(node, count)| (node, (count * wanted).div_ceil(partitions))).collect()
}

fn does_not_respond(name: &str) -> String {
    format!("{name} does not respond; start it or, if it is lost, replace or remove it first")
}

/// Estimates how long the moves take. Each node copies one replica after another.
fn seconds(moves: &[Moved], leaders: &Leaders<'_>, bytes_per_second: u64) -> u64 {
    let mut copied: BTreeMap<NodeId, u64> = BTreeMap::new();
    for it in moves {
        it.copies.iter().for_each(|node| *copied.entry(*node).or_default() += it.bytes);
        if let Some((leader, _)) = leaders.get(&it.id) {
            *copied.entry(*leader).or_default() += it.total_bytes();
        }
    }
    copied.into_values().max().unwrap_or(0).div_ceil(bytes_per_second.max(1))
}

/// Returns how many more nodes can fail before a group loses its majority. `voters` returns the voters of a partition,
/// and `has_copy` returns whether a node has a complete copy of the partition.
fn tolerated(
    state: &State,
    reports: &BTreeMap<NodeId, Report>,
    voters: impl Fn(PartitionId) -> Vec<NodeId>,
    has_copy: impl Fn(PartitionId, NodeId) -> bool,
) -> u32 {
    let spare = |voters: usize, running: usize| running.saturating_sub(voters / 2 + 1);
    let group0 = group0_voters(state);
    let running = group0.iter().filter(|number| reports.contains_key(*number)).count();
    let partitions = state.partitions.keys().map(|id| {
        let voters = voters(*id);
        spare(voters.len(), voters.iter().filter(|voter| has_copy(*id, **voter)).count())
    });
    let least = partitions.fold(spare(group0.len(), running), usize::min);
    u32::try_from(least).unwrap_or(u32::MAX)
}

impl Moved {
    fn total_bytes(&self) -> u64 {
        self.bytes.saturating_mul(self.copies.len() as u64)
    }

    fn describe(&self, state: &State) -> v1::Move {
        let name = |number: &NodeId| state.name_of(*number);
        v1::Move {
            partition: self.id.0,
            from: self.from.iter().filter_map(name).collect(),
            to: self.to.iter().filter_map(name).collect(),
            state: v1::MoveState::Waiting.into(),
            total_bytes: self.total_bytes(),
            ..v1::Move::default()
        }
    }
}

#[cfg(test)]
mod tests;
