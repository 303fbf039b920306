//! Carries out the decisions of [`super::plan`]. In each group that this node leads, takes the next step towards the
//! members that group 0 wants. Destroys local replicas that their groups have excluded. If this node is the leader of
//! group 0, also removes members that no partition needs any more.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::Reconciler;
use super::leader_transfer::Transfers;
use super::plan::{MoveStep, Observed, Present, decide, desired_while_halted, replicas_to_close};
use crate::cluster::impairment::level::Rank;
use crate::dev_build;
use crate::meta::{self, MemberState};
use crate::peer;
use crate::raft::{Disposal, Group, MembershipError, Removed, Role, Status};
use crate::replicas::{Confirmed, Replica};
use crate::supervisor::{Ending, Pulse};
use crate::types::{GroupId, LogKey, NodeId, PartitionId, ReplicaId};
use crate::view::local_member::{LocalMember, leads};

/// How often to look for the next step of each group.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// Timeout for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica that has not responded for this long does not count as a copy of the data.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(3);

/// Interval between queries to find out whether a replica is still a member of its group, and the timeout for each
/// query.
const QUERY_INTERVAL: Duration = Duration::from_secs(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// State that is kept between rounds.
#[derive(Debug, Default)]
pub(crate) struct ReconcileState {
    /// Term and commit index, as of the last round, of each group that this node leads. A replica that has all entries
    /// up to that index counts as complete, even if there have been newer writes since.
    commits: HashMap<GroupId, (u64, u64)>,
    transfers: HashMap<GroupId, Transfers>,
    /// Local replicas that were part of a committed membership.
    were_members: BTreeSet<LogKey>,
    /// For each local replica that group 0 does not want on this node, the last time its leader was asked about it.
    asked: HashMap<LogKey, Instant>,
}

pub(crate) async fn run(reconciler: Arc<Reconciler>, pulse: Pulse) -> Ending {
    let mut memory = ReconcileState::default();
    loop {
        pulse.pause(dev_build::pause(CHECK_INTERVAL)).await;
        let (Some(local_member), Some(cluster)) = (reconciler.view.local_member(), reconciler.view.cluster())
        else {
            continue;
        };
        // A node that is out of its cluster deletes nothing.
        if reconciler.replicas.lineage.is_isolated() {
            continue;
        }
        let state = &cluster.state;
        let replicas = reconciler.replicas.all();

        let impairments = reconciler.router.peers.impairments().all(local_member.number());
        let ranks = (impairments.into_iter())
            .map(|(node, it)| (node, Rank { level: it.level, is_recovering: it.is_recovering }))
            .collect();

        let mut steps = Vec::new();
        if let Some(step) = memory.next_step(&local_member.meta, state, &ranks, false) {
            steps.push(step);
        }
        let groups: BTreeMap<GroupId, Replica> =
            replicas.iter().map(|(id, replica)| (id.group(), replica.clone())).collect();
        for replica in groups.values() {
            if let Some(step) = memory.next_step(&replica.group, state, &ranks, replica.totals.is_halted()) {
                steps.push(step);
            }
        }
        let taken = steps.into_iter().map(|(id, step, expect)| {
            let (reconciler, local_member, group) = (&reconciler, &local_member, groups.get(&id));
            async move {
                match group {
                    Some(replica) => reconciler.run_step(&replica.group, step, expect).await,
                    None => reconciler.run_step(&local_member.meta, step, expect).await,
                }
            }
        });
        join_all(taken).await;
        reconciler.close_excluded(&mut memory, &local_member, state).await;
        if leads(&local_member.meta) {
            for number in state.removable() {
                let removed = meta::Command::RemoveMember(number);
                if let Err(error) =
                    reconciler.router.metadata.change(&removed, Instant::now() + STEP_TIMEOUT).await
                {
                    tracing::debug!(%error, %number, "failed to remove a member, retrying");
                }
            }
        }
    }
}

impl ReconcileState {
    /// Returns the next step for this group, if this node leads it. `is_halted` means that the group's replicas differ
    /// and no majority agrees: see [`desired_while_halted`].
    pub(crate) fn next_step(
        &mut self,
        group: &Group,
        state: &meta::State,
        impairments: &BTreeMap<NodeId, Rank>,
        is_halted: bool,
    ) -> Option<(GroupId, MoveStep, crate::types::LogId)> {
        let id = group.key().group;
        let status = group.status();
        if status.role != Role::Leader {
            self.commits.remove(&id);
            return None;
        }
        let mut desired = state.desired(id)?;
        desired.keep_lost_voters(&status.next_voters);
        let expect = status.membership?;
        let commit = status.commit_index();
        let before = self.commits.insert(id, (status.term, commit));
        let now = Instant::now();
        let transfers = self.transfers.entry(id).or_insert_with(|| Transfers::new(now));
        if before.is_none_or(|(term, _)| term != status.term) {
            transfers.elected(now);
        }
        // At the start of a term, the leader does not know yet which entries the other replicas have.
        let (_, commit_index) = before.filter(|(term, _)| *term == status.term)?;
        let observed = observed(group.key().replica, &status, commit_index, state.holders(id)?, impairments);
        let leaves =
            |node| state.members.get(&node).is_none_or(|member| member.state == MemberState::Leaving);
        let desired = match is_halted {
            true => desired_while_halted(desired, &observed, leaves),
            false => desired,
        };
        match decide(&desired, &observed) {
            MoveStep::Nothing => None,
            MoveStep::TransferLeader(to) => {
                let ranks = impairments.get(&observed.here.node()).zip(impairments.get(&to.node()));
                let is_due = match ranks.is_some_and(|(own, other)| own.is_impaired_among(&[*other])) {
                    true => transfers.is_urgently_due(to, now),
                    false => transfers.is_due(to, now),
                };
                is_due.then_some((id, MoveStep::TransferLeader(to), expect))
            }
            step => Some((id, step, expect)),
        }
    }
}

impl ReconcileState {
    /// Returns whether it is time to ask the group's leader about this replica. If it is, also records the time of the
    /// query.
    pub(crate) fn is_due(&mut self, key: LogKey) -> bool {
        let is_due =
            self.asked.get(&key).is_none_or(|last| last.elapsed() >= dev_build::pause(QUERY_INTERVAL));
        if is_due {
            self.asked.insert(key, Instant::now());
        }
        is_due
    }

    /// Describes a local replica for [`replicas_to_close`].
    pub(crate) fn present(&mut self, partition: PartitionId, group: &Group) -> Present {
        let (key, status) = (group.key(), group.status());
        let committed = status.membership_committed && status.membership.is_some();
        let members: Vec<ReplicaId> = status.members().collect();
        let is_named = members.contains(&key.replica);
        if committed && is_named {
            self.were_members.insert(key);
        }
        Present {
            partition,
            replica: key.replica,
            committed: committed.then_some(members),
            was_member: self.were_members.contains(&key),
            named_by: status.membership.filter(|_| is_named),
            confirmed: None,
        }
    }
}

fn observed(
    here: ReplicaId,
    status: &Status,
    commit_index: u64,
    holders: &meta::Holders,
    impairments: &BTreeMap<NodeId, Rank>,
) -> Observed {
    let responsive: BTreeSet<ReplicaId> = status
        .answered
        .iter()
        .filter(|(_, ago)| *ago < RESPONSE_AGE_MAX)
        .map(|(replica, _)| *replica)
        .collect();
    let matched = status.matched.iter().filter(|(replica, _)| responsive.contains(replica));
    Observed {
        here,
        voters: status.next_voters.clone(),
        learners: status.learners.clone(),
        joint: status.joint,
        membership_committed: status.membership_committed,
        membership_index: status.membership.map_or(0, |membership| membership.index),
        matched: matched.copied().collect(),
        commit_index,
        reported_holders: holders.replicas.clone(),
        impairments: impairments.clone(),
    }
}

impl Reconciler {
    /// Carries out one step. If it fails, the next round plans again from the current state.
    async fn run_step(&self, group: &Group, step: MoveStep, expect: crate::types::LogId) {
        let id = group.key().group;
        let deadline = Instant::now() + STEP_TIMEOUT;
        let shown = format!("{step:?}");
        let done: Result<(), MembershipError> = match step {
            MoveStep::Nothing => Ok(()),
            MoveStep::Flatten => group.flatten(Removed::StayLearners, expect, deadline).await.map(drop),
            MoveStep::AddLearner(replica) => group.add_learner(replica, expect, deadline).await.map(drop),
            MoveStep::ChangeVoters(voters) => {
                group.change_voters(&voters, Removed::StayLearners, expect, deadline).await.map(drop)
            }
            MoveStep::RemoveLearner(replica) => group.remove(replica, expect, deadline).await.map(drop),
            MoveStep::TransferLeader(to) => group.transfer_leader(to, deadline).await.map(drop),
            MoveStep::Report { holders, index } => {
                let moved = meta::Command::ReportHolders { group: id, holders, index };
                if let Err(error) = self.router.metadata.change(&moved, deadline).await {
                    tracing::debug!(%error, group = %id, "failed to report a membership, retrying");
                }
                return;
            }
        };
        match done {
            Ok(()) => tracing::info!(group = %id, step = shown, "membership step completed"),
            Err(error) => {
                tracing::info!(group = %id, step = shown, %error, "membership step failed, retrying")
            }
        }
    }

    /// Destroys replicas that their groups have excluded. Their ids are never reused.
    async fn close_excluded(
        self: &Arc<Reconciler>,
        memory: &mut ReconcileState,
        local_member: &LocalMember,
        state: &meta::State,
    ) {
        let mut to_query = Vec::new();
        for (partition, replica) in self.replicas.all() {
            let key = replica.group.key();
            let is_discarded = state.has_discarded(partition, key.replica);
            // Ask the group's leader, because a group sends nothing to a replica that it has excluded.
            if is_discarded
                && !memory.present(partition, &replica.group).excludes_itself()
                && memory.is_due(key)
            {
                to_query.push(key);
            }
        }
        let asked =
            to_query.into_iter().map(|key| async move { Some((key, self.confirmed(key, state).await?)) });
        let reports: HashMap<LogKey, Confirmed> = join_all(asked).await.into_iter().flatten().collect();

        // The state may have changed during the queries, so decide based on the current one. Hold the lock until the
        // replica is destroyed. Otherwise the node would notice that the replica is missing, and open it again. Release
        // the lock after each replica, because destroying it can take a while, and other tasks are waiting for the
        // lock.
        let mut is_any = false;
        loop {
            let _lock = self.state_lock.lock().await;
            let state = local_member.state.borrow().clone();
            let present: Vec<Present> = (self.replicas.all().iter())
                .filter(|(_, replica)| self.replicas.disposal(replica) != Disposal::Preserve)
                .map(|(partition, replica)| Present {
                    confirmed: reports.get(&replica.group.key()).cloned(),
                    ..memory.present(*partition, &replica.group)
                })
                .collect();
            let Some((partition, replica)) = replicas_to_close(&state, &present).first().copied() else {
                break;
            };
            self.destroy_replica(partition, replica).await;
            is_any = true;
        }
        // A newer replica of the same partition can be opened now.
        if is_any && let Err(error) = super::open::catch_up(self).await {
            self.supervisor.fail(error.to_string());
        }
    }

    /// Asks the other nodes for the members of this replica's group. Returns the response of the group's leader.
    async fn confirmed(&self, key: LogKey, state: &meta::State) -> Option<Confirmed> {
        let partition = state.partitions.get(&key.group.partition()?)?;
        // A replica that is being removed may still be the leader.
        let holders = partition.replicas.iter().chain(&partition.holders.replicas);
        let nodes: BTreeSet<NodeId> = holders.map(|replica| replica.node()).collect();
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let others = nodes.into_iter().filter(|node| *node != key.replica.node());
        let asked =
            others.map(|node| self.router.peers.ask(node, peer::Membership { group: key.group }, deadline));
        // A stale leader may respond, too. The current leader has the highest term.
        join_all(asked).await.into_iter().flatten().max_by_key(|word| word.term)
    }

    async fn destroy_replica(&self, partition: PartitionId, replica: ReplicaId) {
        let Some(held) = self.replicas.remove(partition, replica) else { return };
        tracing::info!(%partition, %replica, "destroying a replica that its group has excluded");
        if let Err(error) = held.group.destroy().await {
            self.supervisor
                .fail(format!("failed to destroy replica {replica} of partition {partition}: {error}"));
        }
    }
}
