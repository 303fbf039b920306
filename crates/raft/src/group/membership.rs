//! Membership changes and leadership transfers.
//!
//! Every change specifies the membership that it is based on, so that only one of two concurrent changes can succeed
//! (invariant 9). Changes are idempotent: if a requested change is already in effect, the call succeeds. Each call
//! returns by its deadline, but the change may still take effect later.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::errors::PreconditionFailed;
use openraft::raft::Precondition;
use rushkv_base::runtime;
use rushkv_base::types::{LogId, ReplicaId};
use tokio::time::{Instant, timeout_at};

use super::status::{Role, Status};
use crate::Group;
use crate::types::{TypeConfig, log_id, raft_log_id};

/// A follower counts as reachable if its last response is not older than this. The value covers several heartbeats.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(1);

/// Maximum number of committed entries that the target of a leadership transfer may lack. The group has no leader until
/// the target has caught up, so a voter that lags further behind can't take over in time.
const TRANSFER_LAG_MAX: u64 = 4096;

/// How long to wait for the result of a leadership transfer, including the election that follows if it fails. The group
/// accepts no writes in the meantime.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a transfer waits for in-flight proposals before it starts.
const QUIESCE_TIMEOUT: Duration = Duration::from_millis(200);

/// Why a membership change or a leadership transfer failed, or why its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// Another replica is the leader, or there is no leader. The requested membership is not in effect. However, the
    /// first step of the change, a joint membership, may have been committed. In that case, the next leader completes
    /// the change.
    #[error("this replica is not the leader")]
    NotLeader { leader: Option<ReplicaId> },
    /// Nothing was changed, because another change is not committed yet.
    #[error("another membership change is in progress")]
    InProgress,
    /// Nothing was changed, because the current membership is not the expected one.
    #[error("the current membership is not the expected one")]
    Changed { actual: Option<LogId> },
    /// Nothing was changed, because the request is invalid. A retry would fail, too.
    #[error("{0}")]
    Invalid(String),
    /// Nothing was changed, because a replica is unreachable or lags behind. A retry may succeed.
    #[error("{0}")]
    NotReady(String),
    /// The change may have taken effect, or may still take effect later. Check the membership, and retry if necessary.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
}

/// Determines what happens to voters that a change removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removed {
    /// Removed voters become learners and still receive entries.
    StayLearners,
    /// Removed voters leave the group.
    Leave,
}

type Changed = Result<LogId, MembershipError>;

impl Group {
    /// Adds a replica as a learner, without waiting until it has caught up. Returns the log id of the new membership.
    pub async fn add_learner(&self, replica: ReplicaId, expect: LogId, deadline: Instant) -> Changed {
        if let Some(done) = self.current_if(|status| status.is_member(replica))? {
            return Ok(done);
        }
        let add = ChangeMembers::AddNodes([(replica.0, ())].into());
        self.change(add, Removed::StayLearners, expect, deadline).await
    }

    /// Replaces the group's voters. New voters must already be learners. If an earlier change was interrupted halfway,
    /// it is completed first. Returns the log id of the new membership.
    pub async fn change_voters(
        &self,
        voters: &[ReplicaId],
        removed: Removed,
        expect: LogId,
        deadline: Instant,
    ) -> Changed {
        let wanted: BTreeSet<u64> = voters.iter().map(|voter| voter.0).collect();
        if wanted.is_empty() {
            return Err(MembershipError::Invalid("a group needs at least one voter".to_string()));
        }
        let expect = self.flatten(removed, expect, deadline).await?;
        if let Some(done) = self.current_if(|status| has_voters(status, &wanted))? {
            return Ok(done);
        }
        self.change(ChangeMembers::ReplaceAllVoters(wanted), removed, expect, deadline).await
    }

    /// Removes a voter or learner from the group. If the leader is removed, it hands over its leadership soon
    /// afterwards.
    pub async fn remove(&self, replica: ReplicaId, expect: LogId, deadline: Instant) -> Changed {
        let expect = self.flatten(Removed::StayLearners, expect, deadline).await?;
        if let Some(done) = self.current_if(|status| !status.is_member(replica))? {
            return Ok(done);
        }
        let only: BTreeSet<u64> = [replica.0].into();
        let change = match self.status().is_voter(replica) {
            true => ChangeMembers::RemoveVoters(only),
            false => ChangeMembers::RemoveNodes(only),
        };
        self.change(change, Removed::Leave, expect, deadline).await
    }

    fn status_as_leader(&self) -> Result<Status, MembershipError> {
        let status = self.status();
        match status.role {
            Role::Leader => Ok(status),
            _ => Err(MembershipError::NotLeader { leader: status.leader }),
        }
    }

    /// Returns the log id of the current membership if it is committed, not joint, and satisfies `holds`.
    fn current_if(&self, holds: impl FnOnce(&Status) -> bool) -> Result<Option<LogId>, MembershipError> {
        let status = self.status_as_leader()?;
        let settled = status.membership_committed && !status.joint && holds(&status);
        Ok(status.membership.filter(|_| settled))
    }

    /// Completes a membership change that was interrupted while the membership was joint. Returns the log id of the
    /// resulting membership.
    pub async fn flatten(&self, removed: Removed, expect: LogId, deadline: Instant) -> Changed {
        let status = self.status();
        if !status.joint || status.membership != Some(expect) {
            return Ok(expect);
        }
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new()), removed, expect, deadline).await
    }

    async fn change(
        &self,
        change: ChangeMembers<u64, ()>,
        removed: Removed,
        expect: LogId,
        deadline: Instant,
    ) -> Changed {
        if let Some(why) = self.condition().stop_reason() {
            return Err(MembershipError::Invalid(format!("this replica is quarantined: {why}")));
        }
        let raft = self.raft.clone();
        let condition =
            Precondition::LastMembershipLogId { last_membership_log_id: Some(raft_log_id(expect)) };
        // Run the change in a separate task. Otherwise, it would stop halfway and leave a joint membership behind if
        // the caller stopped waiting.
        let changing = runtime::spawn(async move {
            raft.change_membership_if(change, removed == Removed::StayLearners, [condition]).await
        });
        match timeout_at(deadline, changing).await {
            Ok(Ok(Ok(written))) => Ok(log_id(&written.log_id)),
            Ok(Ok(Err(error))) => Err(membership_error(error)),
            Ok(Err(error)) => Err(MembershipError::Unknown(error.to_string())),
            Err(_) => Err(MembershipError::Unknown("no response before the deadline".to_string())),
        }
    }

    /// Transfers leadership to `to`, which must be a reachable voter that has caught up. Returns whether `to` became
    /// the leader in time. If it does not take over, the other voters get until [`TRANSFER_TIMEOUT`] to elect one of
    /// them. After that, this replica is a candidate again (invariant 12).
    pub async fn transfer_leader(&self, to: ReplicaId, deadline: Instant) -> Result<bool, MembershipError> {
        let status = self.status_as_leader()?;
        if to == self.key.replica {
            return Ok(true);
        }
        check_target(&status, to).map_err(MembershipError::NotReady)?;
        // Let in-flight proposals finish first, because after the transfer this replica would take longer to learn that
        // they were committed. Don't wait for slow ones, though.
        let no_proposals =
            timeout_at(deadline.min(Instant::now() + QUIESCE_TIMEOUT), self.proposal_gate.write()).await;
        let status = self.status_as_leader()?;
        let mut changes = self.changes();
        let deadline = deadline.min(Instant::now() + TRANSFER_TIMEOUT);
        let _abstention = Abstention::begin(self);
        let started = self.raft.trigger().transfer_leader(to.0).await;
        started.map_err(|error| MembershipError::Unknown(error.to_string()))?;
        let next_leader = async {
            loop {
                let now = self.status();
                if now.term > status.term && now.leader.is_some() {
                    return now.leader;
                }
                if !changes.changed().await {
                    return None;
                }
            }
        };
        let next_leader = timeout_at(deadline, next_leader).await.ok().flatten();
        drop(no_proposals);
        Ok(next_leader == Some(to))
    }

    /// Transfers leadership to the voter whose log is the most complete. Returns the result of
    /// [`Group::transfer_leader`].
    pub async fn step_down(&self, deadline: Instant) -> Result<bool, MembershipError> {
        let status = self.status_as_leader()?;
        let voters = status.voters.iter().filter(|voter| **voter != self.key.replica);
        let best = voters
            .filter(|voter| check_target(&status, **voter).is_ok())
            .max_by_key(|voter| status.matched(**voter));
        match best {
            Some(best) => self.transfer_leader(*best, deadline).await,
            None => {
                Err(MembershipError::NotReady("no other voter is reachable and has caught up".to_string()))
            }
        }
    }
}

/// Keeps a replica from starting elections until it is dropped. A leader that can't deliver its last entries has the
/// longest log. It would win the election after each transfer, and still commit nothing.
struct Abstention<'a>(&'a Group);

impl Abstention<'_> {
    fn begin(group: &Group) -> Abstention<'_> {
        group.raft.runtime_config().elect(false);
        Abstention(group)
    }
}

impl Drop for Abstention<'_> {
    fn drop(&mut self) {
        self.0.raft.runtime_config().elect(self.0.may_lead());
    }
}

fn has_voters(status: &Status, wanted: &BTreeSet<u64>) -> bool {
    status.voters.iter().map(|voter| voter.0).eq(wanted.iter().copied())
}

/// Checks that `to` can take over leadership now. If it can't, the error contains the reason.
fn check_target(status: &Status, to: ReplicaId) -> Result<(), String> {
    if !status.is_voter(to) {
        return Err(format!("{to} is not a voter"));
    }
    if status.silence(to).is_none_or(|ago| ago > RESPONSE_AGE_MAX) {
        return Err(format!("{to} is unreachable"));
    }
    let lag = status.commit_index().saturating_sub(status.matched(to));
    if lag > TRANSFER_LAG_MAX {
        return Err(format!("{to} lags behind by {lag} entries"));
    }
    Ok(())
}

fn membership_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> MembershipError {
    let error = match error {
        RaftError::APIError(error) => error,
        RaftError::Fatal(fatal) => return MembershipError::Unknown(fatal.to_string()),
    };
    match error {
        // Only this error guarantees that nothing was appended. Entries that openraft reports as discarded may still be
        // committed.
        ClientWriteError::ForwardToLeader(forward) => {
            MembershipError::NotLeader { leader: forward.leader_id.map(ReplicaId) }
        }
        ClientWriteError::ChangeMembershipError(error) => match error {
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
                MembershipError::InProgress
            }
            other => MembershipError::Invalid(other.to_string()),
        },
        ClientWriteError::PreconditionFailed(PreconditionFailed::LastMembershipLogIdMismatch {
            actual,
            ..
        }) => MembershipError::Changed { actual: actual.as_ref().map(log_id) },
        ClientWriteError::LogEntryDiscarded(_) => MembershipError::Unknown("the leader has changed".into()),
        other => MembershipError::Unknown(other.to_string()),
    }
}
