//! The status of a group as seen by one of its replicas, and notifications when it changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::{RaftMetrics, RaftServerMetrics};
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use rushkv_base::types::{LogId, ReplicaId};
use tokio::time::Instant;

use crate::Group;
use crate::types::{TypeConfig, log_id};

/// A leader counts as live if this replica has received a message from it within this time. If this replica is the
/// leader, a majority must have responded to it within this time. The value is longer than an election takes, so that
/// an election is not reported as a failure.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(2);

/// The current role of a replica in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Learner,
    Candidate,
}

/// The status of a group as seen by one of its replicas.
#[derive(Debug, Clone)]
pub struct Status {
    pub role: Role,
    /// The last known leader. This may be outdated, because a disconnected replica does not learn that its leader was
    /// replaced: see [`Status::live_leader`].
    pub leader: Option<ReplicaId>,
    /// Time since the last message from `leader`. `None` if this replica is the leader, or if no message from the
    /// leader has arrived yet.
    pub leader_silence: Option<Duration>,
    pub term: u64,
    pub last_index: u64,
    pub committed: Option<LogId>,
    pub applied: Option<LogId>,
    /// The last entry that was purged from the log.
    pub purged: Option<LogId>,
    /// Log id of the current membership, committed or not. To change the membership, pass this as the expected log id.
    pub membership: Option<LogId>,
    /// Whether two sets of voters are in effect, because a change is in progress or was interrupted.
    pub joint: bool,
    /// Whether the current membership is known to be committed.
    pub membership_committed: bool,
    /// Voters in ascending order. If the membership is joint, this contains the voters of both sets.
    pub voters: Vec<ReplicaId>,
    /// The voters after the current change, in ascending order: the newer set if the membership is joint, or all voters
    /// otherwise.
    pub next_voters: Vec<ReplicaId>,
    /// Learners in ascending order.
    pub learners: Vec<ReplicaId>,
    /// On the leader: for each other replica, the index of the last entry that is known to be durable there, or 0 if
    /// there is none.
    pub matched: Vec<(ReplicaId, u64)>,
    /// On the leader: for each other replica, the time since its last response. Replicas that have never responded are
    /// left out.
    pub answered: Vec<(ReplicaId, Duration)>,
    /// On the leader: the time since a majority last confirmed its leadership. `None` on other replicas, and on a
    /// leader before the first confirmation.
    pub quorum_acked: Option<Duration>,
    /// On a leader before the first confirmation: the time since it was first seen in this state.
    pub unconfirmed: Option<Duration>,
}

impl Status {
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica)
    }

    pub fn is_member(&self, replica: ReplicaId) -> bool {
        self.is_voter(replica) || self.learners.contains(&replica)
    }

    /// Returns the voters, and then the learners.
    pub fn members(&self) -> impl Iterator<Item = ReplicaId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Returns the index of the last committed entry, or 0 if there is none.
    pub fn commit_index(&self) -> u64 {
        self.committed.map_or(0, |id| id.index)
    }

    /// Returns the time since `replica` last responded to the leader, if it has.
    pub fn silence(&self, replica: ReplicaId) -> Option<Duration> {
        self.answered.iter().find(|(id, _)| *id == replica).map(|(_, ago)| *ago)
    }

    /// Returns the leader if its leadership was confirmed within [`LEADER_SILENCE_MAX`]: by a message from the leader
    /// or, if this replica is the leader, by responses from a majority.
    pub fn live_leader(&self) -> Option<ReplicaId> {
        self.leader
            .filter(|_| is_live(self.role, self.quorum_acked.or(self.unconfirmed), self.leader_silence))
    }

    /// Returns the index of the last entry that the leader knows to be durable on `replica`, or 0 if there is none.
    pub fn matched(&self, replica: ReplicaId) -> u64 {
        self.matched.iter().find(|(id, _)| *id == replica).map_or(0, |(_, index)| *index)
    }

    pub(crate) fn new(
        this: ReplicaId,
        metrics: &RaftMetrics<TypeConfig>,
        last_contact: &LastContact,
        election: &Election,
    ) -> Status {
        let membership = metrics.membership_config.membership();
        let sorted = |ids: &mut dyn Iterator<Item = u64>| {
            let mut ids: Vec<ReplicaId> = ids.map(ReplicaId).collect();
            ids.sort_unstable();
            ids.dedup();
            ids
        };
        let voters = sorted(&mut membership.voter_ids());
        let newest = membership.get_joint_config().last();
        let next_voters = sorted(&mut newest.into_iter().flatten().copied());
        let matched = metrics.replication.iter().flatten();
        let matched = matched.map(|(id, at)| (ReplicaId(*id), at.as_ref().map_or(0, |at| at.index)));
        let answered = metrics.heartbeat.iter().flatten();
        let answered = answered.filter_map(|(id, at)| Some((ReplicaId(*id), at.as_ref()?.elapsed())));
        let leader = metrics.current_leader.map(ReplicaId);
        Status {
            role: role(metrics.state),
            leader,
            leader_silence: leader_silence(this, leader, last_contact),
            term: metrics.current_term,
            last_index: metrics.last_log_index.unwrap_or(0),
            committed: metrics.local_committed.as_ref().map(log_id),
            applied: metrics.last_applied.as_ref().map(log_id),
            purged: metrics.purged.as_ref().map(log_id),
            membership: metrics.membership_config.log_id().as_ref().map(log_id),
            joint: membership.get_joint_config().len() > 1,
            membership_committed: metrics.membership_config == metrics.committed_membership_config,
            learners: sorted(&mut membership.non_write_voter_ids()),
            next_voters,
            matched: matched.filter(|(id, _)| *id != this).collect(),
            answered: answered.filter(|(id, _)| *id != this).collect(),
            quorum_acked: quorum_acked(this, metrics),
            unconfirmed: election.unconfirmed(this, metrics),
            voters,
        }
    }
}

/// `majority_silence` is the time since a majority has confirmed or elected this replica as its leader.
fn is_live(role: Role, majority_silence: Option<Duration>, leader_silence: Option<Duration>) -> bool {
    match role {
        Role::Leader => majority_silence.is_some_and(|ago| ago < LEADER_SILENCE_MAX),
        Role::Follower | Role::Learner | Role::Candidate => {
            leader_silence.is_some_and(|ago| ago < LEADER_SILENCE_MAX)
        }
    }
}

fn leader_silence(
    this: ReplicaId,
    leader: Option<ReplicaId>,
    last_contact: &LastContact,
) -> Option<Duration> {
    leader.filter(|leader| *leader != this).and_then(|leader| last_contact.ago(leader))
}

fn quorum_acked(this: ReplicaId, metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
    let leads = metrics.state == ServerState::Leader;
    let sets = metrics.membership_config.membership().get_joint_config();
    match metrics.last_quorum_acked {
        _ if leads && is_alone(this, sets) => Some(Duration::ZERO),
        acked => acked.filter(|_| leads).map(|at| at.elapsed()),
    }
}

/// Returns whether `this` is the only voter in each of these sets.
pub(super) fn is_alone(this: ReplicaId, sets: &[BTreeSet<u64>]) -> bool {
    !sets.is_empty() && sets.iter().all(|set| set.len() == 1 && set.contains(&this.0))
}

/// The last replica that sent entries or a heartbeat to this one, and the time at which the message arrived. Only
/// leaders send these messages. Clones share the value.
///
/// The time is recorded before the consensus core and the disk process the message, so that a slow local disk does not
/// make the leader look dead. A message from a deposed leader is recorded as well, but does not count, because its
/// sender is no longer the leader.
#[derive(Debug, Clone, Default)]
pub(crate) struct LastContact(Arc<Mutex<Option<(ReplicaId, Instant)>>>);

impl LastContact {
    pub fn note(&self, from: ReplicaId) {
        *self.0.lock() = Some((from, Instant::now()));
    }

    pub fn sender(&self) -> Option<ReplicaId> {
        self.0.lock().map(|(from, _)| from)
    }

    pub fn ago(&self, leader: ReplicaId) -> Option<Duration> {
        let last_contact = *self.0.lock();
        last_contact.filter(|(from, _)| *from == leader).map(|(_, at)| at.elapsed())
    }
}

/// The last term in which this replica was elected, and when that was first seen. openraft does not publish this time.
/// Without it, a leader that loses its majority before the first heartbeat would count as live for ever.
#[derive(Debug, Clone, Default)]
pub(crate) struct Election(Arc<Mutex<Option<(u64, Instant)>>>);

impl Election {
    /// Returns [`Status::unconfirmed`].
    fn unconfirmed(&self, this: ReplicaId, metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
        if metrics.state != ServerState::Leader || quorum_acked(this, metrics).is_some() {
            return None;
        }
        let mut election = self.0.lock();
        election.take_if(|(term, _)| *term != metrics.current_term);
        let (_, seen_at) = election.get_or_insert_with(|| (metrics.current_term, Instant::now()));
        Some(seen_at.elapsed())
    }
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        ServerState::Follower => Role::Follower,
        ServerState::Learner | ServerState::Shutdown => Role::Learner,
    }
}

/// Reports changes to a group's leader, to this replica's role and to the membership.
pub struct Changes {
    watch: openraft::alias::WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    /// The metrics that [`Group::status`] reads. The core publishes them shortly after the metrics in `watch`.
    all: openraft::alias::WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    /// The last state that was reported.
    reported: RaftServerMetrics<TypeConfig>,
}

impl std::fmt::Debug for Changes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}

impl Changes {
    /// Waits until something has changed since the last call (or since this watch was created) and [`Group::status`]
    /// shows the change. Returns `false` if the group has stopped. Several changes in quick succession may be reported
    /// as one. No change is missed if the future is dropped.
    pub async fn changed(&mut self) -> bool {
        while is_same(&self.reported, &self.watch.borrow_and_update()) {
            if self.watch.changed().await.is_err() {
                return false;
            }
        }
        loop {
            let now = self.watch.borrow_watched().clone();
            if is_shown(&now, &self.all.borrow_and_update()) {
                self.reported = now;
                return true;
            }
            if self.all.changed().await.is_err() {
                return false;
            }
        }
    }

    pub(crate) fn role(&self) -> Role {
        role(self.watch.borrow_watched().state)
    }
}

/// Ignores the time of the leader's last message, which changes with each append.
fn is_same(a: &RaftServerMetrics<TypeConfig>, b: &RaftServerMetrics<TypeConfig>) -> bool {
    a.state == b.state
        && a.vote == b.vote
        && a.current_leader == b.current_leader
        && a.membership_config == b.membership_config
        && a.committed_membership_config == b.committed_membership_config
}

fn is_shown(now: &RaftServerMetrics<TypeConfig>, all: &RaftMetrics<TypeConfig>) -> bool {
    all.state == now.state
        && all.vote == now.vote
        && all.current_leader == now.current_leader
        && all.membership_config == now.membership_config
        && all.committed_membership_config == now.committed_membership_config
}

impl Group {
    pub fn status(&self) -> Status {
        let metrics = self.raft.metrics();
        Status::new(self.key.replica, &metrics.borrow_watched(), &self.last_contact, &self.election)
    }

    /// Returns the same value as [`Status::live_leader`]. Every client call needs this value, so this function avoids
    /// the cost of creating a whole [`Status`].
    pub fn live_leader(&self) -> Option<ReplicaId> {
        let (this, metrics) = (self.key.replica, self.raft.metrics());
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.map(ReplicaId)?;
        let silence = leader_silence(this, Some(leader), &self.last_contact);
        let majority_silence =
            quorum_acked(this, &metrics).or_else(|| self.election.unconfirmed(this, &metrics));
        is_live(role(metrics.state), majority_silence, silence).then_some(leader)
    }

    /// Returns whether this replica has applied everything that was committed before the last message from its leader.
    pub fn has_caught_up(&self) -> bool {
        let status = self.status();
        // Each leader starts its term with an entry. Once it is applied, so are all committed entries of earlier terms.
        let applied = status.applied.filter(|applied| applied.term == status.term);
        status.live_leader().is_some() && applied.is_some() && applied >= self.committed.last()
    }

    /// Returns a watch for changes to the leader, the role and the membership. This is cheaper than watching the whole
    /// status, which changes with every entry.
    pub fn changes(&self) -> Changes {
        let watch = self.raft.server_metrics();
        let reported = watch.borrow_watched().clone();
        Changes { watch, all: self.raft.metrics(), reported }
    }
}
