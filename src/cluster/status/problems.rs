//! Detects problems on this node, in the groups that it leads and in its cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::ClusterStatus;
use super::replicas::{Lack, is_dispensable, is_moving, unhealthy_replicas};
use super::tracker::Subject;
use crate::budget::fair_share::Pools;
use crate::hint::SAVE_LAST_COPY;
use crate::meta::{self, CreationState, Desired, MemberState, Presence};
use crate::problem::{Problem, kinds};
use crate::proto::v1;
use crate::raft::{Condition, Log, Records, Role, Status};
use crate::replicas::Replica;
use crate::runtime::unix_ms;
use crate::types::{GroupId, LogKey, NodeId, PartitionId};
use crate::view::local_member::leads;

/// An fsync that takes longer than this is reported as a problem. On a healthy disk, an fsync takes milliseconds.
const STALL_MIN: Duration = Duration::from_secs(5);

/// Adds a problem to the list. If another node has already reported the same problem, the two are merged.
pub(crate) fn merge(problems: &mut Vec<v1::Problem>, new: v1::Problem) {
    let same = |one: &&mut v1::Problem| (&one.reason, &one.message) == (&new.reason, &new.message);
    match problems.iter_mut().find(same) {
        Some(known) => {
            for node in new.nodes {
                if !known.nodes.contains(&node) {
                    known.nodes.push(node);
                }
            }
            known.since_unix_ms = known.since_unix_ms.min(new.since_unix_ms);
        }
        None => problems.push(new),
    }
}

/// Removes the partitions that a node has already reported as having no leader.
fn remove_reported(leaderless: &mut Vec<PartitionId>, problems: &[v1::Problem]) {
    let reports = problems.iter().filter(|problem| problem.reason == kinds::PARTITION_WITHOUT_LEADER.reason);
    let reported: BTreeSet<u32> = reports.flat_map(|report| &report.partitions).copied().collect();
    leaderless.retain(|id| !reported.contains(&id.0));
}

/// Returns the numbers and names of the members that are leaving the cluster.
fn leaving_members(state: &meta::State) -> impl Iterator<Item = (NodeId, &str)> {
    let leaving = state.members.iter().filter(|(_, member)| member.state == MemberState::Leaving);
    leaving.map(|(number, member)| (*number, member.name.as_str()))
}

/// Describes a replica that is contradicted, quarantined or suspect.
fn corruption(id: PartitionId, replica: &Replica) -> Option<Problem> {
    let Condition { records, log, is_last_copy } = replica.group.condition();
    let problem =
        |kind, what| Problem::new(kind, format!("the replica of partition {id} {what}")).in_partitions([id]);
    let (kind, what) = match records {
        _ if log == Log::Contradicted => {
            let what = "is stopped and kept: its leader contradicts writes that it has applied";
            return Some(problem(kinds::REPLICA_CONTRADICTED, what.to_string()));
        }
        Records::Intact => return None,
        Records::Quarantined(why) => (kinds::REPLICA_QUARANTINED, format!("is quarantined: {why}")),
        Records::Suspect(why) if is_last_copy => {
            (kinds::REPLICA_SUSPECT, format!("failed verification, and serves only stale reads: {why}"))
        }
        Records::Suspect(why) => {
            let what = "failed verification, and no majority confirms the correct data: while it leads, the partition \
                        serves only stale reads";
            (kinds::REPLICA_SUSPECT, format!("{what}: {why}"))
        }
    };
    Some(with_fix_for_last_copy(problem(kind, what), replica))
}

/// Describes a failed read, until a scrub has decided about its replica.
fn read_failure(id: PartitionId, replica: &Replica) -> Option<Problem> {
    let why = replica.read_failure.lock().clone().filter(|_| replica.group.condition().is_intact())?;
    let problem = Problem::new(kinds::READ_FAILED, format!("a part of partition {id} can't be read: {why}"));
    Some(with_fix_for_last_copy(problem, replica).in_partitions([id]))
}

/// The usual fixes need other replicas.
fn with_fix_for_last_copy(problem: Problem, replica: &Replica) -> Problem {
    if replica.group.is_last_copy() { problem.with_fix(SAVE_LAST_COPY) } else { problem }
}

/// A lock of this age has outlasted an election.
const BLOCKED_AFTER: std::time::Duration = std::time::Duration::from_secs(5);

/// Returns a problem for each home that keeps tags locked in a partition that this node leads.
fn blocked_transactions(id: PartitionId, replica: &Replica) -> Vec<Problem> {
    let mut by_home = replica.pending.locks.older_than(BLOCKED_AFTER);
    by_home.retain(|_, _| replica.group.leads());
    let problem = |home| {
        let message =
            format!("keys in partition {id} are locked by transactions that wait for partition {home}");
        Problem::new(kinds::TRANSACTION_BLOCKED, message).in_partitions([id, home])
    };
    by_home.into_keys().map(problem).collect()
}

impl ClusterStatus {
    /// Updates the list of current problems. Called once a second.
    pub(crate) fn update_problems(&self) {
        let immediate = |subject: Subject| (subject, Duration::ZERO);
        let own = self.problems().into_iter().chain(self.minor_problems());
        let own = own.map(|problem| Subject::Own(problem.kind.reason));
        let mut present: Vec<(Subject, Duration)> = own.map(immediate).collect();
        if let (Some(cluster), Some(local_member)) = (self.view.cluster(), self.view.local_member()) {
            let others = cluster.state.members.keys().filter(|number| **number != local_member.number());
            let unreachable = others.filter(|number| !self.router.peers.is_connected(**number));
            present.extend(unreachable.map(|number| immediate(Subject::Unreachable(*number))));
            let leaving = leaving_members(&cluster.state);
            present.extend(leaving.map(|(number, _)| immediate(Subject::Leaving(number))));
            let drained = cluster.state.absent.iter().filter(|(_, presence)| **presence == Presence::Drained);
            present.extend(drained.map(|(number, _)| immediate(Subject::Drained(*number))));
        }
        present
            .extend(self.impaired_members().into_iter().map(|(node, _)| immediate(Subject::Impaired(node))));
        let led = self.led_groups();
        if self.has_moving_replicas(&led) {
            present.push(immediate(Subject::Moving));
        }
        if self.view.cluster().is_some_and(|cluster| cluster.state.is_paused()) {
            present.push(immediate(Subject::Paused));
        }
        for (key, desired, status) in led {
            let unhealthy = unhealthy_replicas(key.replica, &desired, &status).into_iter();
            present.extend(unhealthy.map(|(node, lack)| (Subject::Missing(key.group, node), lack.delay())));
        }
        self.problem_tracker.update(present.into_iter());
    }

    /// Returns the groups that this node leads, with their desired members.
    fn led_groups(&self) -> Vec<(LogKey, Desired, Status)> {
        let Some(cluster) = self.view.cluster() else { return Vec::new() };
        let groups = self.replicas.groups().into_iter().map(|group| (group.key(), group.status()));
        let led = groups.filter(|(_, status)| status.role == Role::Leader);
        let with_desired = |(key, status): (LogKey, Status)| {
            let mut desired = cluster.state.desired(key.group)?;
            desired.keep_lost_voters(&status.next_voters);
            Some((key, desired, status))
        };
        led.filter_map(with_desired).collect()
    }

    /// Returns whether replicas are moving in any of these groups, which this node leads, or whether a partition is
    /// waiting to move.
    fn has_moving_replicas(&self, led: &[(LogKey, Desired, Status)]) -> bool {
        let is_waiting = self.view.cluster().is_some_and(|cluster| !cluster.state.waiting.is_empty());
        is_waiting
            || led.iter().any(|(key, desired, status)| {
                let partition = key.group.partition();
                let replica = partition.and_then(|id| self.replicas.replica(id));
                is_moving(desired, status, replica.is_some_and(|replica| replica.totals.is_halted()))
            })
    }

    /// Returns the replicas that are missing from a group, if this node leads it. Unlike [`unhealthy_replicas`], this
    /// ignores short lags, and gives each replica some time for its first response.
    pub(super) fn missing_replicas(
        &self,
        key: LogKey,
        desired: &Desired,
        status: &Status,
    ) -> Vec<(NodeId, Lack)> {
        let mut missing = unhealthy_replicas(key.replica, desired, status);
        missing.retain(|(node, _)| !is_dispensable(key.group, *node, desired, status));
        missing.retain(|(node, lack)| {
            lack.delay().is_zero() || self.problem_tracker.is_due(Subject::Missing(key.group, *node))
        });
        missing
    }

    /// Returns the partitions that this node leads and that lack a replica.
    pub(crate) fn degraded_partitions(&self) -> Vec<PartitionId> {
        let mut led = self.led_groups();
        led.retain(|(key, desired, status)| !self.missing_replicas(*key, desired, status).is_empty());
        led.iter().filter_map(|(key, ..)| key.group.partition()).collect()
    }

    /// Returns the problems on this node and in the groups that it leads, and the members that are leaving.
    pub(super) fn reported_problems(&self) -> Vec<v1::Problem> {
        let own = self.problems().into_iter().chain(self.minor_problems());
        let own = own.map(|problem| {
            let since = self.problem_tracker.since(Subject::Own(problem.kind.reason));
            problem.report(&[self.view.name()], since)
        });
        let mut problems: Vec<v1::Problem> = own.collect();
        let Some(cluster) = self.view.cluster().filter(|_| !self.view.is_excluded()) else {
            return problems;
        };
        for (number, name) in leaving_members(&cluster.state) {
            let message = format!("{name} is leaving: its replicas move to other nodes");
            let since = self.problem_tracker.since(Subject::Leaving(number));
            problems.push(Problem::new(kinds::REPLICAS_MOVING, message).report(&[name], since));
        }
        problems.extend(self.absent_members(&cluster.state));
        problems.extend(self.missing_voters());
        self.impairment_problems().into_iter().for_each(|problem| merge(&mut problems, problem));
        if cluster.state.is_paused() {
            let message = "all moves are paused, and failed nodes are not replaced";
            let since = self.problem_tracker.since(Subject::Paused);
            problems.push(Problem::new(kinds::MOVES_PAUSED, message).report(&[], since));
        }
        problems.extend(self.standby_report());
        let backups = cluster.state.backups.problems();
        problems.extend(backups.map(|problem| Problem::new(kinds::BACKUP_FAILING, problem).report(&[], 0)));
        let led = self.led_groups();
        if self.has_moving_replicas(&led) {
            let since = self.problem_tracker.since(Subject::Moving);
            problems.push(Problem::new(kinds::REPLICAS_MOVING, "replicas are moving").report(&[], since));
        }
        let mut groups: BTreeMap<(NodeId, &str), Vec<GroupId>> = BTreeMap::new();
        for (key, desired, status) in led {
            for (node, lack) in self.missing_replicas(key, &desired, &status) {
                groups.entry((node, lack.description())).or_default().push(key.group);
            }
        }
        for ((node, description), groups) in groups {
            let name = self.view.member_name(node);
            let why = format!("{name} {description}");
            let since =
                groups.iter().map(|group| self.problem_tracker.since(Subject::Missing(*group, node))).min();
            let since = since.unwrap_or_else(unix_ms);
            if groups.contains(&GroupId::META) {
                let message = format!("the metadata group lacks a replica: {why}");
                problems.push(Problem::new(kinds::GROUP0_DEGRADED, message).report(&[&name], since));
            }
            let partitions: Vec<PartitionId> = groups.iter().filter_map(|group| group.partition()).collect();
            let numbers: Vec<String> = partitions.iter().map(|id| id.0.to_string()).collect();
            let message = match &numbers[..] {
                [] => continue,
                [one] => format!("partition {one} lacks a replica: {why}"),
                many => format!("partitions {} lack a replica: {why}", many.join(", ")),
            };
            let problem = Problem::new(kinds::PARTITION_DEGRADED, message);
            problems.push(problem.in_partitions(partitions).report(&[&name], since));
        }
        problems
    }

    /// Returns a problem if partitions have no known leader and no node has reported them in `problems`. This happens
    /// if none of the nodes that hold their replicas responds.
    pub(super) fn unknown_leaders(
        &self,
        state: &meta::State,
        partitions: &[v1::Partition],
        problems: &[v1::Problem],
    ) -> Option<v1::Problem> {
        let unknown = partitions.iter().filter(|partition| partition.leader.is_empty());
        let mut unknown: Vec<PartitionId> = unknown.map(|partition| PartitionId(partition.id)).collect();
        remove_reported(&mut unknown, problems);
        // The leader may have been on the last node that became unreachable.
        let since = |id: &PartitionId| {
            let replicas = state.current_replicas(*id).iter();
            replicas.map(|replica| self.problem_tracker.since(Subject::Unreachable(replica.node()))).max()
        };
        let since_unix_ms = unknown.iter().filter_map(since).min()?;
        let ids: Vec<String> = unknown.iter().map(PartitionId::to_string).collect();
        let message = format!("no known leader for partition {}", ids.join(", "));
        Some(
            Problem::new(kinds::PARTITION_WITHOUT_LEADER, message)
                .in_partitions(unknown)
                .report(&[], since_unix_ms),
        )
    }

    /// Returns the problems that keep this node from serving all its partitions.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        if let Some(failure) = self.supervisor.failure() {
            problems.push(Problem::new(kinds::NODE_FAILED, failure.to_string()));
        }
        if self.router.leaders.is_closed() {
            problems.push(Problem::new(kinds::SHUTTING_DOWN, "the node is stopping"));
        }
        if self.view.is_excluded() {
            // All other problems are consequences of these.
            problems.extend(self.view.exclusions().problems());
            return problems;
        }
        let Some(local_member) = self.view.local_member() else {
            let message = format!("no cluster yet: waiting for {}", self.view.waiting_for.borrow().as_str());
            let awaits_init = self.view.awaits_init.load(Ordering::Relaxed);
            problems.push(Problem::new(
                if awaits_init { kinds::NODE_AWAITS_INIT } else { kinds::NO_CLUSTER },
                message,
            ));
            return problems;
        };
        if self.view.cluster().is_none() {
            let message = format!(
                "the cluster is being created: waiting for {}",
                self.view.waiting_for.borrow().as_str()
            );
            problems.push(Problem::new(kinds::NO_CLUSTER, message));
            return problems;
        }
        let tokens = self.tokens.borrow().clone();
        if let Some(why) = tokens.outdated.as_ref().or(tokens.cut_off.as_ref()) {
            problems.push(Problem::new(kinds::USERS_OUTDATED, why));
        }
        if local_member.meta.status().live_leader().is_none() {
            let message = "the metadata group (group 0) has no leader";
            problems.push(Problem::new(kinds::GROUP0_WITHOUT_LEADER, message));
        }
        for (id, replica) in self.replicas.all() {
            problems.extend(corruption(id, &replica));
            if replica.knows_of_halt() {
                let message = format!(
                    "the replicas of partition {id} differ, and no majority agrees: the partition serves \
                         only stale reads"
                );
                problems.push(Problem::new(kinds::PARTITION_HALTED, message).in_partitions([id]));
            }
        }
        let partitions = self.partitions_without_leader();
        if !partitions.is_empty() {
            let ids: Vec<String> = partitions.iter().map(PartitionId::to_string).collect();
            let message = format!("no leader for partition {}", ids.join(", "));
            problems.push(Problem::new(kinds::PARTITION_WITHOUT_LEADER, message).in_partitions(partitions));
        }
        if let Some(stuck) = self.replicas.wal.writer_blocked_for().filter(|stuck| *stuck > STALL_MIN) {
            let seconds = stuck.as_secs();
            problems.push(Problem::new(
                kinds::DISK_STALLED,
                format!("the disk has not completed an fsync for {seconds} s: writes are waiting"),
            ));
        }
        problems.extend(self.replicas.disk.problem());
        problems
    }

    /// Returns the problems that don't affect this node's start or its readiness.
    fn minor_problems(&self) -> Vec<Problem> {
        let is_affected = |replica: &Replica| replica.totals.is_expiry_index_corrupted();
        let replicas = self.replicas.all().into_iter().filter(|(_, replica)| is_affected(replica));
        let indexes = replicas.map(|(id, _)| {
            let message = format!(
                "the expired keys of partition {id} are hidden, but use disk space: their index can't be read"
            );
            Problem::new(kinds::EXPIRY_INDEX_CORRUPTED, message).in_partitions([id])
        });
        let of_port = self.port_problems.get().map(|port| port.shortages()).unwrap_or_default();
        let restore = self.view.cluster().and_then(|cluster| restore_problem(&cluster.state.backups));
        let of_cluster = restore.into_iter().chain(self.split_mismatches());
        let reads = self.replicas.all().into_iter().filter_map(|(id, replica)| read_failure(id, &replica));
        self.security
            .problem()
            .into_iter()
            .chain(self.view.foreign_peer.borrow().clone())
            .chain(of_cluster)
            .chain(self.doubtful_replicas())
            .chain(reads)
            .chain(indexes)
            .chain(
                self.replicas.all().into_iter().flat_map(|(id, replica)| blocked_transactions(id, &replica)),
            )
            .chain(of_port)
            .chain(self.supervisor.stalls().into_iter().map(|stall| Problem::new(kinds::JOB_STALLED, stall)))
            .collect()
    }

    /// Returns the splits that wait for an operator.
    fn split_mismatches(&self) -> Vec<Problem> {
        let Some(cluster) = self.view.cluster() else { return Vec::new() };
        let problem = |(&parent, split): (&PartitionId, &meta::Split)| {
            let message = split.mismatch(parent)?;
            let fix = format!(
                "follow docs/operations/corrupted-node.md, which ends with rushkvctl moves finish-split {}",
                split.child
            );
            Some(
                Problem::new(kinds::SPLIT_MISMATCH, message)
                    .with_fix(fix)
                    .in_partitions([parent, split.child]),
            )
        };
        cluster.state.splits.iter().filter_map(problem).collect()
    }

    /// Adds the problems of the gRPC port to those that this node reports. Only the first call has an effect.
    pub fn report_problems_of_port(&self, port: Arc<Pools>) {
        self.port_problems.get_or_init(|| port);
    }

    /// Returns the partitions that have a replica on this node, but no live leader that this node knows of. Ignores
    /// quarantined replicas, which receive no messages and are reported as a separate problem. Also ignores replicas that
    /// move away, because the leader stops sending to them before they are destroyed.
    pub(crate) fn partitions_without_leader(&self) -> Vec<PartitionId> {
        let cluster = self.view.cluster();
        let is_created = |id: &PartitionId| {
            let partition = cluster.as_ref().and_then(|cluster| cluster.state.partitions.get(id));
            partition.is_some_and(|partition| partition.creation == CreationState::Created)
        };
        let moves_away = |id: PartitionId, replica: &Replica| {
            let here = replica.group.key().replica;
            cluster.as_ref().is_some_and(|cluster| !cluster.state.current_replicas(id).contains(&here))
        };
        (self.replicas.all().into_iter())
            .filter(|(id, replica)| !replica.group.condition().is_stopped() && !moves_away(*id, replica))
            .filter(|(id, replica)| {
                let status = replica.group.status();
                // A new replica does not know the members of its group until the leader has added it.
                let is_new = status.membership.is_none() && is_created(id);
                // A partition that is being created accepts no writes until it knows its range.
                let is_led = status.live_leader().is_some()
                    && (is_created(id) || replica.totals.assignment().is_some());
                let is_filling = cluster
                    .as_ref()
                    .is_some_and(|it| it.state.partitions.get(id).is_none_or(|it| !it.is_serving));
                !is_new && !is_led && !is_filling
            })
            .map(|(id, _)| id)
            .collect()
    }

    /// Describes the members that are not present. Only the leader of group 0 knows why their replicas don't move.
    pub(super) fn absent_members(&self, state: &meta::State) -> Vec<v1::Problem> {
        if !self.view.local_member().is_some_and(|local_member| leads(&local_member.meta)) {
            return Vec::new();
        }
        let obstacles = self.obstacles.of_members();
        let problem = |(number, presence): (&NodeId, &Presence)| {
            let subject = match presence {
                Presence::Drained => Subject::Drained(*number),
                _ => Subject::Unreachable(*number),
            };
            let problem = super::absence::describe(state, *number, obstacles.get(number))?;
            Some(problem.report(&[&self.view.member_name(*number)], self.problem_tracker.since(subject)))
        };
        state.absent.iter().filter_map(problem).collect()
    }
}

fn restore_problem(backups: &crate::meta::Backups) -> Option<Problem> {
    if backups.awaits_restore {
        let message = "the cluster was created with cluster.await_restore, and serves no keys";
        return Some(Problem::new(kinds::CLUSTER_AWAITS_RESTORE, message));
    }
    let message = "the cluster is being restored from a backup, and serves no keys";
    (backups.is_closed() && backups.standby().is_none())
        .then(|| Problem::new(kinds::CLUSTER_RESTORING, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_that_a_node_has_reported_are_not_listed_again() {
        let problem = |reason: &str, partitions: &[u32]| v1::Problem {
            reason: reason.into(),
            partitions: partitions.to_vec(),
            ..v1::Problem::default()
        };
        let problems = [
            problem("PARTITION_WITHOUT_LEADER", &[1, 12]),
            problem("PARTITION_WITHOUT_LEADER", &[3]),
            problem("PARTITION_DEGRADED", &[2]),
        ];
        let mut leaderless = [1, 2, 3, 12].map(PartitionId).to_vec();
        remove_reported(&mut leaderless, &problems);
        assert_eq!(leaderless, [PartitionId(2)]);
    }

    #[test]
    fn a_problem_of_two_nodes_is_listed_once_with_the_earlier_time() {
        let problem = |node: &str, since| {
            Problem::new(kinds::GROUP0_WITHOUT_LEADER, "no leader").report(&[node], since)
        };
        let mut problems = Vec::new();
        merge(&mut problems, problem("a", 7));
        merge(&mut problems, problem("b", 5));
        merge(&mut problems, problem("b", 6));
        assert_eq!(problems, [v1::Problem { nodes: vec!["a".into(), "b".into()], ..problem("", 5) }]);
    }
}
