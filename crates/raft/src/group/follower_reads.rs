//! Serves linearizable reads on a follower or a learner. It asks its leader for its *position*, which is the last entry that the
//! leader has applied, and reads once it has applied as much. All waiting reads share one request.
//!
//! Such a read sees a state that a read on the leader could have seen at some instant of the same call:
//!
//! 1. **It is not too old.** The request is sent after the read has arrived. The leader names its position only once a majority has
//!    confirmed it, as for a read of its own (`read_index.rs`). The position covers whatever the leader has acknowledged or shown,
//!    because it waits for an apply that is running.
//! 2. **It is not too new.** A leader lets its followers apply only what it has applied itself. What they have applied under earlier
//!    leaders precedes the first entry of its term, and it serves nothing before that. So each later read, on any replica,
//!    sees at least what this one has seen. Older releases lack this rule, so the caller has to wait for cluster version 4.
//!
//! The request contains the newest vote that its sender has granted, so it is also the sender's confirmation. Among three voters,
//! that is a majority, and the read needs one round trip, as on the leader.
//!
//! Time limits only decide when a read gives up, and goes to the leader instead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rushkv_base::runtime;
use rushkv_base::types::{LogId, ReplicaId};
use tokio::time::{Instant, timeout, timeout_at};

use super::condition::Vote as Trust;
use super::read_index::{ROUND_TIMEOUT, Verdict, verdict};
use super::rounds::{Rounds, Starter};
use super::{Group, ReadError};
use crate::log::storage::LogStore;
use crate::network::carrier::{Carrier, Class, Route};
use crate::network::message::{Append, decode_position_answer, encode_append, encode_position};
use crate::types::{Vote, raft_log_id};
use crate::{Keyspace, Metrics};

/// How long a read waits for this replica to reach a position. The entries are already on their way, or on its disk.
const CATCH_UP_MAX: Duration = Duration::from_millis(50);

/// After that, reads don't try for at least this long, so that a slow disk delays few of them.
const LAG_PAUSE: Duration = Duration::from_millis(500);

/// The last entry that a confirmed leader has applied.
#[derive(Debug, Clone, Copy)]
struct Position {
    leader: Vote,
    applied: LogId,
}

/// What the reads on a follower share.
#[derive(Debug)]
pub(super) struct Following {
    positions: Rounds<Position>,
    /// The highest index that a read has reported to the consensus core as committed.
    announced: AtomicU64,
    /// The last position that was not reached in time, and the end of the pause that this has caused.
    missed: Mutex<Option<(LogId, Instant)>>,
}

impl Following {
    pub fn start(log: LogStore, carrier: Arc<dyn Carrier>, metrics: &Metrics) -> Arc<Following> {
        let (positions, rounds) = Rounds::new(metrics.readers_per_round.clone());
        runtime::spawn(ask_for_all(rounds, log, carrier));
        Arc::new(Following { positions, announced: AtomicU64::new(0), missed: Mutex::default() })
    }
}

/// The side of the follower.
impl Group {
    /// Like [`Group::read`], on a replica that does not lead. After any error, the leader may still serve the read.
    pub async fn read_as_follower(&self, deadline: Instant) -> Result<Keyspace, ReadError> {
        self.check_fit_to_follow()?;
        let position = self.following.positions.join(deadline.min(Instant::now() + ROUND_TIMEOUT)).await?;
        // The request may have waited for the very handshake that has raised a doubt. If that doubt has already ended, this
        // replica has learned of any vote that it had forgotten.
        self.check_fit_to_follow()?;
        if verdict(&self.log, &position.leader) != Verdict::Confirmed {
            return Err(ReadError::NotLeader { leader: None });
        }
        if !self.progress.has_applied(position.applied) {
            self.catch_up(position, deadline).await?;
        }
        Ok(self.keyspace.get())
    }

    fn check_fit_to_follow(&self) -> Result<(), ReadError> {
        let condition = self.condition();
        if condition.may_vote() != Trust::Freely || !condition.is_intact() {
            return Err(ReadError::NotLeader { leader: None });
        }
        let mut missed = self.following.missed.lock();
        missed.take_if(|(entry, until)| self.progress.has_applied(*entry) && *until <= Instant::now());
        missed.map_or(Ok(()), |_| Err(ReadError::Lagging))
    }

    async fn catch_up(
        &self,
        Position { leader, applied }: Position,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        // Under load, the leader's own news of commits is late on purpose. Its answer says the same as a heartbeat.
        if self.following.announced.fetch_max(applied.index, Ordering::Relaxed) < applied.index {
            let leader_commit = Some(raft_log_id(applied));
            let heartbeat = Append { vote: leader, prev_log_id: None, entries: Vec::new(), leader_commit };
            let route = Route { group: self.key.group, from: replica_of(&leader), to: self.key.replica };
            drop(self.receive(route, Class::Control, encode_append(&heartbeat)));
        }
        let limit = Instant::now() + CATCH_UP_MAX;
        timeout_at(limit.min(deadline), self.progress.wait_for(applied)).await.map_err(|_| {
            if deadline < limit {
                return ReadError::Deadline;
            }
            *self.following.missed.lock() = Some((applied, Instant::now() + LAG_PAUSE));
            ReadError::Lagging
        })
    }
}

/// The side of the leader.
impl Group {
    /// Returns this replica's position, if it still leads with `vote`. That is the newest vote that `asker` has granted.
    pub(super) fn position(
        &self,
        asker: ReplicaId,
        vote: Vote,
    ) -> impl Future<Output = Option<LogId>> + use<> {
        let claim = self.claim().filter(|claim| claim.vote == vote && self.may_lead());
        let both = BTreeSet::from([self.key.replica.0, asker.0]);
        let confirmations = self.confirmations.clone();
        let progress = self.progress.clone();
        async move {
            let deadline = Instant::now() + ROUND_TIMEOUT;
            if !claim?.is_confirmed_by(&both) {
                confirmations.join(deadline).await.ok()?;
            }
            let applied = timeout_at(deadline, progress.settled()).await.ok()?;
            // With an entry of a later term, this replica was deposed in the meantime.
            applied.filter(|applied| applied.term == vote.leader_id.term)
        }
    }
}

fn replica_of(vote: &Vote) -> ReplicaId {
    ReplicaId(vote.leader_id.voted_for)
}

async fn ask_for_all(mut rounds: Starter<Position>, log: LogStore, carrier: Arc<dyn Carrier>) {
    while let Some(round) = rounds.start().await {
        round.end(ask(&log, &*carrier).await.ok_or(ReadError::NoQuorum));
    }
}

async fn ask(log: &LogStore, carrier: &dyn Carrier) -> Option<Position> {
    let key = log.log().key();
    let leader = log.vote().filter(|vote| vote.committed && replica_of(vote) != key.replica)?;
    let route = Route { group: key.group, from: key.replica, to: replica_of(&leader) };
    let answer = timeout(ROUND_TIMEOUT, carrier.send(route, Class::Control, encode_position(&leader)));
    let applied = decode_position_answer(answer.await.ok()?.ok()?, &leader).ok()??;
    Some(Position { leader, applied })
}
