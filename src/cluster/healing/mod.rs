//! Replaces the votes and replicas of nodes that are away, and starts the moves that changes to the cluster require.
//! Only the leader of group 0 does this. [`plan`] makes all decisions.
//!
//! `docs/decisions/moves.md` explains the design.

pub(crate) mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::cluster::settings::ClusterSettings;
use crate::cluster::status::ClusterStatus;
use crate::error::Reason;
use crate::meta::{self, Command, Presence, Setting};
use crate::peer;
use crate::problem::kinds;
use crate::proto::v1::{self, ReplicaRole};
use crate::replicas::{Local, Replicas};
use crate::router::Router;
use crate::supervisor::{Ending, Pulse};
use crate::types::{NodeId, PartitionId, ReplicaId};
use crate::view::ClusterView;
use crate::{dev_build, raft};
use plan::{Copies, Decision, Report, View, decide};

/// How often the leader of group 0 checks whether a member has returned.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often the leader of group 0 collects the reports of the members, unless replicas are moving.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for the reports of the members.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of partitions follows the members only once these have not changed for this long.
const GROWTH_DELAY: Duration = Duration::from_mins(1);

const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica that has responded within this time, and lacks at most this many entries, counts as a complete copy.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const LACKING_ENTRIES_MAX: u64 = 1000;

/// Collects the reports of the members, and proposes what [`plan`] decides.
#[derive(Debug)]
pub struct Healer {
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    settings: Arc<ClusterSettings>,
    status: Arc<ClusterStatus>,
}

impl Healer {
    pub(crate) fn new(
        local: &Local,
        router: Arc<Router>,
        settings: Arc<ClusterSettings>,
        status: Arc<ClusterStatus>,
    ) -> Arc<Healer> {
        Arc::new(Healer {
            view: local.view.clone(),
            replicas: local.replicas.clone(),
            router,
            settings,
            status,
        })
    }
}

pub(crate) async fn run(healer: Arc<Healer>, pulse: Pulse) -> Ending {
    // The term in which this node leads group 0, and when it noticed its election.
    let mut leads_since: Option<(u64, Instant)> = None;
    let mut next_report = Instant::now();
    let mut unchanged = (Vec::new(), Instant::now());
    loop {
        pulse.pause(dev_build::pause(CHECK_INTERVAL)).await;
        let Some(local_member) = healer.view.local_member() else { continue };
        let status = local_member.meta.status();
        if status.role != raft::Role::Leader {
            leads_since = None;
            healer.status.obstacles.clear();
            continue;
        }
        let (_, since) =
            leads_since.filter(|(term, _)| *term == status.term).unwrap_or((status.term, Instant::now()));
        leads_since = Some((status.term, since));
        let state = local_member.state.borrow().clone();
        if !state.has_cluster() {
            continue;
        }
        if unchanged.0 != state.candidates() {
            unchanged = (state.candidates(), Instant::now());
        } else if unchanged.1.elapsed() >= dev_build::pause(GROWTH_DELAY) {
            unchanged.1 = Instant::now();
            healer.grow(&state).await;
        }
        // Collect reports more often while replicas move. Otherwise, a joining node could wait up to five seconds for
        // each of its replicas.
        let is_moving = !state.is_paused()
            && (!state.waiting.is_empty() || !state.moves.is_empty() || state.is_splitting());
        if Instant::now() >= next_report || is_moving || healer.has_member_returned(&state) {
            let is_done = healer.heal(&state, local_member.number(), &status, since.elapsed()).await;
            next_report =
                Instant::now() + if is_done { dev_build::pause(REPORT_INTERVAL) } else { Duration::ZERO };
        }
    }
}

impl Healer {
    /// Raises the number of partitions if it is automatic, and the members or the data need more.
    async fn grow(&self, state: &meta::State) {
        // A join can still be cancelled while its replicas move, and a split can't.
        if state.setting(Setting::Partitions) != Some(0) || state.last_change().is_some() {
            return;
        }
        let bytes = self
            .reports(state)
            .await
            .values()
            .flat_map(|report| report.led.values())
            .map(|it| it.bytes)
            .sum();
        let partitions = state.partitions_needed(bytes);
        if partitions > state.partitions_wanted && !state.is_splitting() {
            let (by, grow) =
                (meta::Actor::node(self.view.name()), Command::Split(meta::SplitCommand::Grow(partitions)));
            let action = format!("split into {partitions} partitions");
            // If this fails, the next check tries again.
            let _ = self
                .router
                .metadata
                .change_audited(&by, &action, grow, Instant::now() + COMMAND_TIMEOUT)
                .await;
        }
    }

    /// Returns whether this node is connected to a member that counts as away.
    fn has_member_returned(&self, state: &meta::State) -> bool {
        let mut absent = state.absent.iter().filter(|(_, presence)| **presence != Presence::Drained);
        absent.any(|(number, _)| self.router.peers.is_connected(*number))
    }

    /// Takes the next steps to replace members that are away. Returns whether there was nothing to do. `me` is this
    /// node, and `elected` is the time since it became the leader of group 0.
    async fn heal(&self, state: &meta::State, me: NodeId, status: &raft::Status, elected: Duration) -> bool {
        self.settings.seed_settings(state).await;
        let is_settled = |number: &NodeId| match state.presence(*number) {
            Presence::Drained => {
                state.is_exempt_from_healing(*number) || self.router.peers.is_connected(*number)
            }
            Presence::Lost => !self.router.peers.is_connected(*number) && !state.has_replicas(*number),
            Presence::Present | Presence::Away => false,
        };
        // Usually, there is nothing to do, so don't ask the members for reports.
        let is_idle = state.moves.is_empty()
            && !state.is_splitting()
            && state.waiting.is_empty()
            && self.status.unreachable().keys().all(is_settled)
            && state.absent.keys().all(is_settled);
        if is_idle {
            self.status.obstacles.clear();
            return true;
        }
        let reports = self.reports(state).await;
        let replace_after = Duration::from_secs(self.settings.setting(Setting::ReplaceAfter));
        let Decision { commands, obstacles, stuck } = decide(&View {
            state,
            leader: me,
            elected,
            replace_after: Some(replace_after).filter(|time| !time.is_zero()),
            voters: &status.voters,
            reports: &reports,
        });
        self.status.obstacles.set(obstacles, stuck);
        let mut expected = state.clone();
        for command in &commands {
            let planned = Command::Planned { basis: expected.basis(), command: Box::new(command.clone()) };
            // If the copy rejects the command, so does group 0.
            let _ = expected.apply(command.clone());
            // If this fails, the next decision takes the current state into account.
            match self.router.metadata.change(&planned, Instant::now() + COMMAND_TIMEOUT).await {
                Ok(_) => self.log_change(command),
                Err(error) => {
                    tracing::debug!(%error, ?command, "failed to heal the cluster, retrying");
                    if error.reason != Reason::ClusterRefused {
                        break; // group 0 has no leader, and all other commands would wait for one
                    }
                }
            }
        }
        commands.is_empty()
    }

    fn log_change(&self, command: &Command) {
        match command {
            Command::SetPresence { number, to, .. } => {
                let node = self.view.member_name(*number);
                match to {
                    Presence::Present => tracing::info!(node, "node returned"),
                    Presence::Away => tracing::warn!(node, "node away: it receives no new replicas"),
                    Presence::Lost => tracing::warn!(node, "node lost: its replicas move to other nodes"),
                    Presence::Drained => {}
                }
            }
            Command::MoveReplica { partition, from, to } => {
                let (from, to) = (self.view.member_name(*from), self.view.member_name(*to));
                tracing::info!(%partition, from, to, "moving a replica");
            }
            Command::StartMoves(partitions) => {
                tracing::info!(count = partitions.len(), "moving partitions to their new replicas");
            }
            _ => {}
        }
    }

    /// Returns the reports of all members that respond in time, including this one.
    pub(crate) async fn reports(&self, state: &meta::State) -> BTreeMap<NodeId, Report> {
        let Some(me) = self.view.own_number() else {
            return BTreeMap::new();
        };
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let others = state.members.keys().filter(|number| **number != me);
        // Without a connection, a request would only wait for its deadline.
        let asked =
            others.filter(|number| self.router.peers.is_connected(**number)).map(|number| async move {
                let answer = self.router.peers.ask(*number, peer::Describe {}, deadline).await.ok()?;
                let halted =
                    answer.problems.iter().filter(|problem| problem.reason == kinds::PARTITION_HALTED.reason);
                let halted =
                    halted.flat_map(|problem| &problem.partitions).map(|id| PartitionId(*id)).collect();
                let silence = |(number, ms): (&u32, &u64)| (NodeId(*number), Duration::from_millis(*ms));
                let report = Report {
                    unreachable: answer.unreachable_ms.iter().map(silence).collect(),
                    disk_free_bytes: answer.node.as_ref().map_or(0, |node| node.disk_free_bytes),
                    disk_reserve_bytes: answer.disk_reserve_bytes,
                    replicas_max: answer.replicas_max,
                    led: copies(answer.partitions, &halted),
                    bootstraps_alone: answer.node.is_some_and(|node| node.bootstraps_alone),
                };
                Some((*number, report))
            });
        let mut reports: BTreeMap<NodeId, Report> = join_all(asked).await.into_iter().flatten().collect();
        let (node, led) = self.status.describe().unwrap_or_default();
        let halted = self.replicas.all().into_iter().filter(|(_, replica)| replica.totals.is_halted());
        let halted = halted.map(|(id, _)| id).collect();
        let own = Report {
            unreachable: self.status.unreachable(),
            disk_free_bytes: self.replicas.disk.free_bytes(),
            disk_reserve_bytes: self.replicas.disk.reserve_bytes,
            replicas_max: self.replicas.memory.replicas_max,
            led: copies(led, &halted),
            bootstraps_alone: node.bootstraps_alone,
        };
        reports.insert(me, own);
        reports
    }
}

/// Returns the state of the copies for each partition whose leader has a majority. Partitions in `halted` are marked as
/// halted.
fn copies(led: Vec<v1::Partition>, halted: &BTreeSet<PartitionId>) -> BTreeMap<PartitionId, Copies> {
    let with_majority = led.into_iter().filter(|partition| !partition.leader.is_empty());
    let copies = |partition: v1::Partition| {
        let is_complete = |replica: &&v1::Replica| {
            let lacks = partition.commit_index.saturating_sub(replica.match_index);
            let responds = replica.role() == ReplicaRole::Leader
                || replica.silent_ms.is_some_and(|ms| Duration::from_millis(ms) <= SILENCE_MAX);
            // If the log holds just a few large entries, even an empty replica is only a few entries behind, so also
            // check that the replica has received some data.
            responds && replica.match_index > 0 && lacks <= LACKING_ENTRIES_MAX
        };
        let (complete, others): (Vec<&v1::Replica>, Vec<&v1::Replica>) =
            partition.replicas.iter().partition(is_complete);
        let nodes = |replicas: Vec<&v1::Replica>| {
            replicas.iter().map(|replica| ReplicaId(replica.id).node()).collect()
        };
        let copying = others.into_iter().filter(|replica| replica.role() == ReplicaRole::Learner).collect();
        let voters =
            partition.replicas.iter().filter(|replica| replica.role() != ReplicaRole::Learner).collect();
        let id = PartitionId(partition.id);
        let copies = Copies {
            voters: nodes(voters),
            complete: nodes(complete),
            copying: nodes(copying),
            bytes: partition.data_bytes,
            is_halted: halted.contains(&id),
        };
        (id, copies)
    };
    with_majority.map(copies).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_replica_is_no_complete_copy_even_if_the_log_is_short() {
        let replica = |node: u32, role: ReplicaRole, match_index: u64| v1::Replica {
            id: ReplicaId::new(NodeId(node), 1).0,
            node: format!("node{node}"),
            role: role.into(),
            match_index,
            silent_ms: Some(0),
        };
        let partition = v1::Partition {
            id: 7,
            first_hash: 0,
            last_hash: u64::MAX,
            replicas: vec![
                replica(1, ReplicaRole::Leader, 500),
                replica(2, ReplicaRole::Follower, 490),
                replica(3, ReplicaRole::Learner, 0),
            ],
            leader: "node1".into(),
            term: 1,
            commit_index: 500,
            applied_index: 500,
            revision: 500,
            calls_per_second: 0,
            key_count: 500,
            data_bytes: 1 << 30,
            is_degraded: false,
            is_joint: false,
        };
        let led = copies(vec![partition], &BTreeSet::new());
        let copies = &led[&PartitionId(7)];
        assert_eq!(copies.complete, BTreeSet::from([1, 2].map(NodeId)));
        assert_eq!(copies.copying, BTreeSet::from([NodeId(3)]));
        assert!(copies.voters.contains(&NodeId(1)) && !copies.voters.contains(&NodeId(3)));
    }
}
