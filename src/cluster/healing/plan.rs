//! Decides when a member is away, where its replicas move, and when moves start. The functions have no side effects:
//! the leader of group 0 collects the reports of the members, and proposes the commands that [`decide`] returns.
//!
//! Every rule that keeps a cluster from healing itself too early is here, so that tests can check it without a cluster.

mod load;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::budget::memory::mib_for_replicas;
use crate::hint::START_OR_RECOVER;
use crate::meta::{Command, MemberState, Move, Presence, SplitCommand, SplitPhase, State};
use crate::placement::{Candidate, substitute};
use crate::types::{GroupId, NodeId, PartitionId, ReplicaId};
use load::Load;

/// If the target of a move is unreachable for this long, another node takes its place. A restart takes less time.
const TARGET_SILENCE_MAX: Duration = Duration::from_secs(30);

/// Maximum number of splits in the cluster at a time.
const SPLITS_MAX: usize = 32;

/// What a member reports to the leader of group 0.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// The members that this one is not connected to, and for how long.
    pub unreachable: BTreeMap<NodeId, Duration>,
    pub disk_free_bytes: u64,
    /// The setting `storage.disk_reserve`.
    pub disk_reserve_bytes: u64,
    /// The number of replicas that the member has memory for, or 0 if its release does not report that.
    pub replicas_max: u32,
    /// The partitions that the member leads with a majority.
    pub led: BTreeMap<PartitionId, Copies>,
    /// Whether the member would create a cluster of its own if it started on an empty disk.
    pub bootstraps_alone: bool,
}

impl Report {
    /// Returns why the member `name` should not get this many replicas, if they don't fit into its setting `memory`.
    pub fn lack_of_memory(&self, name: &str, replicas: u64) -> Option<String> {
        (1..replicas).contains(&u64::from(self.replicas_max)).then(|| {
            format!(
                "{name} has memory for {} replicas, not for {replicas}; set its memory to at least {}MiB, or add nodes",
                self.replicas_max,
                mib_for_replicas(replicas)
            )
        })
    }
}

/// The replicas of a partition, as seen by its leader.
#[derive(Debug, Clone, Default)]
pub struct Copies {
    /// The nodes that vote now, and new replicas that the group has not added yet.
    pub voters: BTreeSet<NodeId>,
    /// The nodes with a complete copy.
    pub complete: BTreeSet<NodeId>,
    /// The nodes that are receiving their first copy.
    pub copying: BTreeSet<NodeId>,
    pub bytes: u64,
    /// Whether the partition is halted. It then gets no new replicas.
    pub is_halted: bool,
}

/// The leader of each partition that has a majority, and the partition's replicas.
type Leaders<'a> = BTreeMap<PartitionId, (NodeId, &'a Copies)>;

/// The information that the leader of group 0 uses to make decisions.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub state: &'a State,
    /// The member that leads group 0.
    pub leader: NodeId,
    /// The time since its election.
    pub elected: Duration,
    /// How long a member must be unreachable before it counts as away. `None` means never.
    pub replace_after: Option<Duration>,
    /// The voters of group 0.
    pub voters: &'a [ReplicaId],
    /// The reports of all members that responded, including the leader.
    pub reports: &'a BTreeMap<NodeId, Report>,
}

/// What the leader of group 0 should do now.
#[derive(Debug, Default)]
pub struct Decision {
    pub commands: Vec<Command>,
    /// For each member whose replicas can't move, the reason, with a hint for the operator.
    pub obstacles: BTreeMap<NodeId, String>,
    /// For each partition whose move can't start, the reason.
    pub stuck: BTreeMap<PartitionId, String>,
}

/// Returns the next commands. All of them are safe: if the view is outdated, group 0 rejects them, or a later decision
/// corrects them.
pub fn decide(view: &View<'_>) -> Decision {
    let mut decision = Decision { commands: view.changes_of_presence(), ..Decision::default() };
    if !decision.commands.is_empty() {
        return decision;
    }
    view.confirm_losses(&mut decision);
    if let Some(voter) = view.next_voter() {
        let name = view.state.members.get(&voter).map_or("", |member| &member.name);
        let why = format!("waiting until {name} has a vote in the metadata group");
        decision.stuck.extend(view.state.waiting.keys().map(|id| (*id, why.clone())));
        let has_replicas = |number: &&NodeId| {
            view.state.presence(**number) == Presence::Lost && view.state.has_replicas(**number)
        };
        let lost = view.state.members.keys().filter(has_replicas);
        decision.obstacles.extend(lost.map(|number| (*number, why.clone())));
    } else if decision.commands.is_empty() {
        view.start_moves(&mut decision);
        view.start_splits(&mut decision);
    }
    decision
}

/// Returns the next moves, without any other commands.
pub fn next_moves(view: &View<'_>) -> Decision {
    let mut decision = Decision::default();
    view.start_moves(&mut decision);
    decision
}

impl View<'_> {
    fn is_reachable(&self, number: NodeId) -> bool {
        self.reports.contains_key(&number)
    }

    /// Returns how long the leader has been unable to reach a member, or `None` if it is connected to the member.
    fn silence(&self, number: NodeId) -> Option<Duration> {
        self.reports.get(&self.leader)?.unreachable.get(&number).copied()
    }

    fn active(&self) -> impl Iterator<Item = NodeId> {
        let members = self.state.members.iter().filter(|(_, member)| member.state == MemberState::Active);
        members.map(|(number, _)| *number)
    }

    /// Returns a member that is about to get a vote in group 0. Every node has a copy of group 0, so this takes only
    /// seconds. All other moves depend on group 0, so they wait for the new voter.
    fn next_voter(&self) -> Option<NodeId> {
        let desired = self.state.desired(GroupId::META).unwrap_or_default();
        let is_new = |voter: &&ReplicaId| !self.voters.contains(voter) && !desired.lost.contains(voter);
        let new: Vec<NodeId> = desired.voters.iter().filter(is_new).map(|voter| voter.node()).collect();
        // All votes move in one step, so none of them moves while one of these members is down.
        let can_move = new.iter().all(|number| self.is_reachable(*number));
        new.first().copied().filter(|_| can_move)
    }

    /// Returns the commands for members that have returned, or have been unreachable for too long.
    fn changes_of_presence(&self) -> Vec<Command> {
        let change = |number: NodeId| {
            let from = self.state.presence(number);
            let is_exempt = self.state.is_exempt_from_healing(number);
            let to = match from {
                Presence::Away | Presence::Lost if self.is_reachable(number) => Presence::Present,
                Presence::Present | Presence::Drained if !is_exempt && self.is_away(number) => Presence::Away,
                _ => return None,
            };
            Some(Command::SetPresence { number, from: Some(from), to })
        };
        self.state.members.keys().copied().filter_map(change).collect()
    }

    /// Returns whether the leader and a majority of the other members have been unable to reach this one for too long.
    /// Members that are away themselves are ignored.
    fn is_away(&self, number: NodeId) -> bool {
        let Some(limit) = self.replace_after else { return false };
        let counts = |member: &NodeId| {
            *member != number && !matches!(self.state.presence(*member), Presence::Away | Presence::Lost)
        };
        let misses =
            |report: &Report| report.unreachable.get(&number).is_some_and(|silence| *silence >= limit);
        let others = self.state.members.keys().filter(|member| counts(member)).count();
        let missing = self.reports.iter().filter(|(member, report)| counts(member) && misses(report)).count();
        let is_silent = self.silence(number).is_some_and(|silence| silence >= limit);
        self.elected >= limit && is_silent && missing * 2 > others
    }

    /// Changes members from away to lost, so that their replicas move. If many members are away, there is probably a
    /// common cause, and they will return. In that case, only an operator can replace them.
    fn confirm_losses(&self, decision: &mut Decision) {
        let away: Vec<NodeId> =
            self.active().filter(|number| self.state.presence(*number) == Presence::Away).collect();
        // A member counts as missing until all of its replicas have moved, even if it is leaving.
        let members = || self.state.members.keys().copied();
        let is_missing = |number: &NodeId| match self.state.presence(*number) {
            _ if self.state.is_exempt_from_healing(*number) => false,
            Presence::Present | Presence::Drained => self.silence(*number).is_some(),
            Presence::Away | Presence::Lost => true,
        };
        let missing: BTreeSet<NodeId> =
            members().filter(|number| is_missing(number) && self.state.has_replicas(*number)).collect();
        let mut zones: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        let is_replaced = |number: NodeId| self.state.is_gone(number) && !self.state.has_replicas(number);
        for number in members().filter(|number| !is_replaced(*number)) {
            zones.entry(&self.state.members[&number].zone).or_default().push(number);
        }
        // A single member that fails is no sign of a common cause. A second one is, even if it does not count as
        // missing because it is drained or has no replicas.
        let is_gone = |zone: &Vec<NodeId>| {
            zone.len() > 1
                && zone.iter().any(|number| missing.contains(number))
                && !zone.iter().any(|number| self.is_reachable(*number))
        };
        let missing_max = (members().count() / 5).max(1);
        let obstacle = match zones.iter().find(|(_, zone)| is_gone(zone)) {
            _ if self.replace_after.is_none() => "replace_after is off".to_string(),
            Some((zone, _)) => format!("the whole zone \"{zone}\" can't be reached"),
            None if missing.len() > missing_max => {
                format!("{} nodes can't be reached", missing.len())
            }
            None => {
                let lose =
                    |number| Command::SetPresence { number, from: Some(Presence::Away), to: Presence::Lost };
                decision.commands.extend(away.into_iter().map(lose));
                return;
            }
        };
        for number in away {
            let name = &self.state.members[&number].name;
            let hint = format!(
                "{obstacle}, so the replicas do not move; start {name}, or replace it now with rushkvctl node \
                 replace {name}"
            );
            let affected = self.state.partitions.iter().filter(|(_, partition)| partition.wants(number));
            decision.stuck.extend(affected.map(|(id, _)| (*id, hint.clone())));
            decision.obstacles.insert(number, hint);
        }
    }

    /// Starts to move the replicas of lost members, beginning with the partitions that have the fewest complete copies.
    /// Then starts the moves that the latest changes to the cluster require.
    fn start_moves(&self, decision: &mut Decision) {
        let leaders = self.leaders();
        let mut load = Load::new(self, &leaders);
        let needed = self.state.partitions.iter();
        let needed = needed.filter_map(|(id, _)| Some((*id, self.lost_node(*id, &leaders)?)));
        let mut needed: Vec<(PartitionId, NodeId)> = needed.collect();
        needed.sort_by_key(|(id, _)| complete_copies(&leaders, *id));
        for (id, from) in needed {
            match self.replace_node(id, from, &leaders, &mut load) {
                Ok(command) => decision.commands.extend(command),
                Err(why) => {
                    // If the target of a move has failed, report the obstacle for the member that originally had the
                    // replica.
                    let lost = self.state.moves.get(&id).map_or(from, |it| it.from);
                    // The first partition has the fewest copies, so its obstacle matters most.
                    decision.obstacles.entry(lost).or_insert_with(|| why.clone());
                    decision.stuck.insert(id, why);
                }
            }
        }
        self.start_waiting(&leaders, &mut load, decision);
    }

    fn leaders(&self) -> Leaders<'_> {
        let mut leaders = Leaders::new();
        for (number, report) in self.reports {
            leaders.extend(report.led.iter().map(|(id, copies)| (*id, (*number, copies))));
        }
        leaders
    }

    /// Starts splits with what moves leave of the nodes' capacity.
    fn start_splits(&self, decision: &mut Decision) {
        let (state, leaders) = (self.state, self.leaders());
        let mut load = Load::new(self, &leaders);
        let nodes = |id| state.current_replicas(id).iter().map(|replica| replica.node());
        for split in state.splits.values().filter(|split| split.phase == SplitPhase::Copying) {
            nodes(split.child).for_each(|node| load.add_split(node, split.bytes));
        }
        let mut room =
            if decision.commands.is_empty() { SPLITS_MAX.saturating_sub(state.splits.len()) } else { 0 };
        for parent in state.to_split().into_iter().map(|route| route.partition) {
            match self.bytes_to_split(parent, &leaders, &load) {
                Err(why) => drop(decision.stuck.entry(parent).or_insert(why)),
                Ok(bytes)
                    if room > 0
                        && state.partitions[&parent].is_settled()
                        && nodes(parent).all(|node| load.is_free(node, bytes)) =>
                {
                    room -= 1;
                    nodes(parent).for_each(|node| load.add_child(node, bytes));
                    let generation = state.partitions[&parent].generation;
                    decision.commands.push(Command::Split(SplitCommand::Begin { parent, generation, bytes }));
                }
                Ok(_) => {}
            }
        }
    }

    /// Returns how much a split of this partition would copy, or why it has to wait.
    fn bytes_to_split(&self, id: PartitionId, leaders: &Leaders<'_>, load: &Load) -> Result<u64, String> {
        if self.state.is_paused() {
            return Err(PAUSED.into());
        } else if self.state.backups.is_closed() {
            return Err("the cluster is being restored".into());
        }
        let (_, copies) = leaders.get(&id).ok_or_else(|| without_majority(id))?;
        let mut nodes = self.state.current_replicas(id).iter().map(|replica| replica.node());
        let refusal = |node: NodeId| {
            let lack_of_memory = || {
                let name = &self.state.members.get(&node)?.name;
                self.reports.get(&node)?.lack_of_memory(name, load.held_by(node) + 1)
            };
            lack_of_memory().or_else(|| self.refusal(node, copies.bytes / 2, load))
        };
        if let Some(why) = nodes.clone().find_map(refusal) {
            return Err(why);
        }
        let is_moving = !self.state.partitions[&id].is_settled() || !copies.copying.is_empty();
        match !copies.is_halted && nodes.all(|node| copies.complete.contains(&node)) {
            true => Ok(copies.bytes / 2),
            // Waiting for a move is no problem.
            false if is_moving => Err(String::new()),
            false => Err("a replica lags behind or differs; see rushkvctl cluster health".into()),
        }
    }

    /// Returns the command that moves the replica of a partition from one node to another, or `None` if all suitable
    /// nodes are busy.
    ///
    /// # Errors
    /// Returns the reason if the replica can't move.
    fn replace_node(
        &self,
        id: PartitionId,
        from: NodeId,
        leaders: &Leaders<'_>,
        load: &mut Load,
    ) -> Result<Option<Command>, String> {
        if self.state.is_paused() {
            return Err(PAUSED.into());
        }
        let (leader, copies) = leaders.get(&id).ok_or_else(|| without_majority(id))?;
        let partition = &self.state.partitions[&id];
        let candidates = self.state.candidates();
        let is_spare = |it: &&Candidate| {
            let is_present = self.state.presence(it.number) == Presence::Present;
            is_present && self.is_reachable(it.number) && !partition.wants(it.number)
        };
        let spare: Vec<&Candidate> = candidates.iter().filter(is_spare).collect();
        if spare.is_empty() {
            let other = candidates.iter().find(|it| !partition.wants(it.number) && it.number != from);
            return Err(match other.map(|it| (&it.name, self.state.presence(it.number))) {
                Some((name, Presence::Drained)) => format!(
                    "{name} could take over replicas, but is drained; use rushkvctl node undrain {name}, or add a node"
                ),
                Some((name, _)) => {
                    format!("{name} could take over replicas, but does not respond; start it, or add a node")
                }
                None => "every other node already has a replica; add a node, or start the missing one".into(),
            });
        }
        // A node outside the partition may still have a replica: it replaced the lost node earlier, and the lost node
        // then came back for a while but did not receive all the data.
        let has_replica =
            |it: &Candidate| partition.holders.replicas.iter().any(|replica| replica.node() == it.number);
        let has_space = |it: &&Candidate| {
            let bytes = if has_replica(it) { 0 } else { copies.bytes };
            load.has_space(self.reports.get(&it.number), it.number, bytes)
        };
        let mut suitable: Vec<&Candidate> = spare.into_iter().filter(has_space).collect();
        if suitable.is_empty() {
            return Err("the other nodes have too little disk space; add a node, or grow their disks".into());
        }
        suitable.retain(|node| survives(self.reports.get(&node.number), load.held_by(node.number) + 1));
        if suitable.is_empty() {
            return Err(
                "the other nodes have too little memory; add a node, or raise their setting memory".into()
            );
        }
        // Prefer a node whose replica is still in the group, because it already has data.
        if let Some(known) = suitable.iter().copied().find(|it| has_replica(it)) {
            suitable = vec![known];
        }
        let is_free =
            |it: &&Candidate| load.is_free(it.number, copies.bytes) && load.is_free(*leader, copies.bytes);
        let in_zone = |zone: &str| {
            let others = partition.replicas.iter().map(|replica| replica.node()).filter(|node| *node != from);
            others.filter(|node| self.state.members.get(node).is_some_and(|it| it.zone == zone)).count()
        };
        // Wait for a busy node in the best zone. Otherwise, the partition would stay in too few zones permanently.
        let fewest = suitable.iter().map(|it| in_zone(&it.zone)).min();
        suitable.retain(|it| Some(in_zone(&it.zone)) == fewest);
        let to = substitute(suitable.into_iter().filter(is_free), in_zone, &load.held);
        Ok(to.map(|to| {
            load.add(from, to, *leader, copies.bytes);
            Command::MoveReplica { partition: id, from, to }
        }))
    }

    /// Starts the moves of partitions that are waiting, beginning with those that have the fewest complete copies. If
    /// an old replica is on a lost member, the partition does not wait for a target that can't receive a replica, but
    /// gets another target.
    fn start_waiting(&self, leaders: &Leaders<'_>, load: &mut Load, decision: &mut Decision) {
        let mut started = Vec::new();
        // These partitions were just assigned a new target, which is checked again before the move starts.
        let replaced = |command: &Command| match command {
            Command::MoveReplica { partition, .. } => Some(*partition),
            _ => None,
        };
        let replaced: BTreeSet<PartitionId> = decision.commands.iter().filter_map(replaced).collect();
        let mut waiting: Vec<PartitionId> =
            self.state.waiting.keys().copied().filter(|id| !replaced.contains(id)).collect();
        waiting.sort_by_key(|id| complete_copies(leaders, *id));
        for id in waiting {
            let old = self.state.current_replicas(id).iter().map(|replica| replica.node());
            let lost: Vec<NodeId> = old.filter(|number| self.state.is_gone(*number)).collect();
            let mut block = |why: String| {
                decision.obstacles.extend(lost.iter().map(|number| (*number, why.clone())));
                decision.stuck.insert(id, why);
            };
            if self.state.is_paused() {
                block(PAUSED.into());
                continue;
            }
            let Some((leader, copies)) = leaders.get(&id) else {
                block(without_majority(id));
                continue;
            };
            let targets = self.targets(id);
            let refused = targets.iter().find_map(|to| Some((*to, self.refusal(*to, copies.bytes, load)?)));
            if let Some((to, why)) = refused {
                // Without a lost replica, the partition has all its copies, and can wait for this node.
                let another = match lost.is_empty() {
                    true => Err(String::new()),
                    false => self.replace_node(id, to, leaders, load),
                };
                match another {
                    Ok(command) => decision.commands.extend(command),
                    Err(_) => block(why),
                }
                continue;
            }
            if targets.iter().chain([leader]).all(|node| load.is_free(*node, copies.bytes)) {
                targets.iter().for_each(|to| load.add_transfer(*to, *leader, copies.bytes));
                started.push(id);
            }
        }
        if !started.is_empty() {
            decision.commands.push(Command::StartMoves(started));
        }
    }

    /// Returns the nodes that have to copy the data of a partition, because they are not in its group yet.
    fn targets(&self, id: PartitionId) -> Vec<NodeId> {
        let Some(partition) = self.state.partitions.get(&id) else { return Vec::new() };
        let held = &partition.holders.replicas;
        let new = partition.replicas.iter().filter(|replica| !held.contains(replica));
        new.map(|replica| replica.node()).collect()
    }

    /// Returns why a node can't receive a replica, or `None` if it can.
    fn refusal(&self, to: NodeId, bytes: u64, load: &Load) -> Option<String> {
        let name = self.state.members.get(&to).map_or("", |member| &member.name);
        let report = self.reports.get(&to);
        match report {
            None => Some(format!("{name} does not respond; start it")),
            Some(_) if !load.has_space(report, to, bytes) => {
                Some(format!("{name} has too little disk space; grow its disk, or add a node"))
            }
            Some(own) if !survives(report, load.held_by(to)) => own.lack_of_memory(name, load.held_by(to)),
            Some(_) => None,
        }
    }

    /// Returns a node whose replica of the partition has to move. A partition has only one move at a time. During a
    /// move, this returns only the move's target, and only if the target has failed or is too low on disk space.
    fn lost_node(&self, id: PartitionId, leaders: &Leaders<'_>) -> Option<NodeId> {
        if let Some(Move { to, .. }) = self.state.moves.get(&id) {
            let is_silent = self.silence(*to).is_some_and(|silence| silence >= TARGET_SILENCE_MAX);
            let is_low = |report: &Report| report.disk_free_bytes < report.disk_reserve_bytes;
            let is_complete = leaders.get(&id).is_none_or(|(_, copies)| copies.complete.contains(to));
            let is_full = !is_complete && self.reports.get(to).is_some_and(is_low);
            let has_failed = is_silent || is_full || self.state.presence(*to) == Presence::Lost;
            return has_failed.then_some(*to);
        }
        let mut nodes = self.state.partitions.get(&id)?.replicas.iter().map(|replica| replica.node());
        nodes.find(|node| self.state.presence(*node) == Presence::Lost)
    }
}

/// The reason why no replica moves while an operator has paused all moves.
pub const PAUSED: &str = "all moves are paused; to continue, use rushkvctl moves resume";

/// Returns whether a move may leave a node with this many replicas. A missing copy is worse than a node that exceeds its setting
/// `memory` by a third, so it may get twice its number. With more, the kernel could kill the nodes that are left.
fn survives(report: Option<&Report>, replicas: u64) -> bool {
    report.is_none_or(|report| report.replicas_max == 0 || replicas <= 2 * u64::from(report.replicas_max))
}

/// Returns the number of complete copies of a partition, or 0 if it has no majority.
fn complete_copies(leaders: &Leaders<'_>, id: PartitionId) -> usize {
    leaders.get(&id).map_or(0, |(_, copies)| copies.complete.len())
}

fn without_majority(id: PartitionId) -> String {
    format!("most replicas of partition {} do not respond; {START_OR_RECOVER}", id.0)
}

#[cfg(test)]
mod tests;
