//! Starts linearizable reads on a leader, and stale reads. `read_index.rs` has the argument for the former.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Raft, ServerState};
use rushkv_base::types::ReplicaId;
use tokio::time::{Instant, timeout};

use super::condition::{Objection, Service};
use super::read_index::{Claim, Confirmer, Verdict};
use super::rounds::Starter;
use super::{Group, describe_leader};
use crate::log::storage::LogStore;
use crate::network::carrier::Carrier;
use crate::state::state_machine::StateMachine;
use crate::types::TypeConfig;
use crate::{Keyspace, Metrics};

/// How long reads wait for a new leader to apply the first entry of its term. This is longer than a batch takes to
/// apply, but shorter than the deadline of a call, because all queued reads have to wait.
const FIRST_APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("{}", describe_leader(.leader))]
    NotLeader { leader: Option<ReplicaId> },
    #[error("this replica is quarantined: {0}")]
    Damaged(String),
    #[error("no majority has confirmed that this replica is the leader")]
    NoQuorum,
    #[error("this replica is behind its leader")]
    Lagging,
    #[error("the deadline passed")]
    Deadline,
    #[error("the group has stopped: {0}")]
    Stopped(String),
}

impl Group {
    /// Starts a linearizable read on the leader. The returned keyspace contains every write that was acknowledged before this call.
    pub async fn read(&self, deadline: Instant) -> Result<Keyspace, ReadError> {
        if !self.may_lead() {
            let stopped = self.condition().stop_reason().map(|why| ReadError::Damaged(why.to_string()));
            return Err(stopped.unwrap_or(ReadError::NotLeader { leader: None }));
        }
        if self.leads_alone() {
            return Ok(self.keyspace.get());
        }
        self.confirmations.join(deadline).await?;
        Ok(self.keyspace.get())
    }

    /// Returns whether this replica is the leader and the only voter. In that case, no other replica has to confirm a
    /// read.
    fn leads_alone(&self) -> bool {
        self.claim().is_some_and(|claim| claim.is_alone(self.key.replica))
    }

    pub(super) fn claim(&self) -> Option<Claim> {
        Claim::of(&self.raft.metrics().borrow_watched(), &self.log_store)
    }

    /// Returns whether this replica is the leader as far as it knows, without asking others. If so, each later linearizable
    /// read sees what it has applied. A follower can be ahead of a leader that runs a release without cluster version 4.
    pub fn leads(&self) -> bool {
        self.leading_term().is_some()
    }

    /// Returns the term in which this replica [leads](Group::leads).
    pub fn leading_term(&self) -> Option<u64> {
        self.claim().map(|claim| claim.vote.leader_id.term)
    }

    /// Returns this replica's records without contacting other replicas. The records may be stale.
    pub fn stale(&self) -> Result<Keyspace, ReadError> {
        match self.condition().may_serve(Service::Stale) {
            Err(Objection::Stopped(why)) => Err(ReadError::Damaged(why.to_string())),
            _ => Ok(self.keyspace.get()),
        }
    }
}

/// Confirms this replica's leadership for waiting reads.
pub(super) async fn confirm_all(
    raft: Raft<TypeConfig, StateMachine>,
    mut rounds: Starter<()>,
    log: LogStore,
    carrier: Arc<dyn Carrier>,
    metrics: Metrics,
) {
    let mut confirmer = Confirmer::new(log.log().key(), carrier);
    while let Some(round) = rounds.start().await {
        let result = match leader_claim(&raft, &log).await {
            Ok(claim) => match confirmer.confirm(&claim).await {
                Verdict::Confirmed => Ok(()),
                Verdict::Superseded => Err(ReadError::NotLeader { leader: None }),
                Verdict::Unknown => Err(ReadError::NoQuorum),
            },
            Err(error) => Err(error),
        };
        if result == Err(ReadError::NoQuorum) {
            metrics.read_rounds_unconfirmed.inc();
        }
        round.end(result);
    }
}

/// Returns this replica's claim to be the leader, or an error if the replica is not the leader. If the leader is new,
/// waits until it has applied an entry of its term.
pub(super) async fn leader_claim(
    raft: &Raft<TypeConfig, StateMachine>,
    log: &LogStore,
) -> Result<Claim, ReadError> {
    let this = log.log().key().replica;
    let mut metrics = raft.metrics();
    let claim = async {
        loop {
            {
                let now = metrics.borrow_watched();
                if let Some(claim) = Claim::of(&now, log) {
                    return Ok(claim);
                }
                if let Err(fatal) = &now.running_state {
                    return Err(ReadError::Stopped(fatal.to_string()));
                }
                if now.state != ServerState::Leader {
                    let leader = now.current_leader.map(ReplicaId).filter(|leader| *leader != this);
                    return Err(ReadError::NotLeader { leader });
                }
            }
            if metrics.changed().await.is_err() {
                return Err(ReadError::Stopped("closed".into()));
            }
        }
    };
    timeout(FIRST_APPLY_TIMEOUT, claim).await.unwrap_or(Err(ReadError::NoQuorum))
}
