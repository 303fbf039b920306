//! Handles messages from the other replicas of the group.

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::condition::{Log, Vote};
use super::election::grants_pre_vote;
use super::read_index;
use super::read_index::Verdict;
use crate::Group;
use crate::doubt::survey;
use crate::network::carrier::{Class, Route};
use crate::network::message::{
    Request, SnapshotRequest, encode_append_answer, encode_confirm_answer, encode_position_answer,
    encode_report, encode_snapshot_answer, encode_transfer_answer, encode_vote_answer,
};
use crate::network::snapshot_receive::Part;
use crate::types::log_id;

/// Maximum total size of the appends that can wait for the consensus core and its fsync. Further appends are rejected,
/// and the leader sends them again. The limit is high enough for all appends that an old and a new leader can have in
/// flight at the same time.
pub(super) const APPEND_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Fixed cost that is added to the size of each append. It limits the number of waiting appends to 512, even if they
/// are small.
const APPEND_COST: usize = 64 * 1024;

/// Maximum number of heartbeats, votes and similar messages that can wait for the consensus core. Replicas send so few
/// of these messages that the limit is reached only if the core is stuck.
pub(super) const CONTROLS_MAX: usize = 64;

type ReceiveResult = Result<Bytes, String>;

impl Group {
    /// Handles a message from another replica of this group, without blocking. The returned future resolves to the
    /// response, or to the reason why there is no response. The consensus core receives the messages in the order of
    /// the calls, no matter when the futures are polled. Dropping a future does not cancel its message.
    ///
    /// A quarantined replica does not respond, so that it never counts towards a majority.
    pub fn receive(&self, route: Route, class: Class, message: Bytes) -> BoxFuture<'static, ReceiveResult> {
        self.admit(route, class, message).unwrap_or_else(|why| {
            self.metrics.refused.inc();
            Box::pin(std::future::ready(Err(why)))
        })
    }

    /// Refuses a request that this replica might have refused before it became doubtful (invariant 38).
    fn check_doubt(&self, request: &Request) -> Result<(), String> {
        let doubts = self.store.doubts();
        let leader = match request {
            Request::Vote(vote) => return doubts.check(self.key, |floor| floor.allows_vote(vote)),
            Request::PreVote(vote) => return doubts.check(self.key, |floor| floor.allows_pre_vote(vote)),
            Request::Append(append) => &append.vote,
            Request::TransferLeader(transfer) => transfer.from_leader(),
            Request::Confirm(vote) | Request::Snapshot(SnapshotRequest::Begin { vote, .. }) => vote,
            Request::Snapshot(_) | Request::Report | Request::Position(_) => return Ok(()),
        };
        // Once this replica has the floor's term, the core rejects a deposed leader, which then steps down.
        let own_term = || self.log_store.vote().map_or(0, |own| own.leader_id.term);
        doubts.check(self.key, |floor| leader.leader_id.term.max(own_term()) >= floor.term)
    }

    fn admit(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> Result<BoxFuture<'static, ReceiveResult>, String> {
        if route.group != self.key.group || route.to != self.key.replica {
            return Err(format!("message for {route}, but this is {}", self.key));
        }

        let bytes = message.len();
        let raft = self.raft.clone();
        let request = Request::decode(route.from, message).map_err(|error| error.to_string())?;
        let condition = self.condition();
        let vote = condition.may_vote();
        if vote == Vote::Never {
            return match request {
                Request::Report if condition.log == Log::Contradicted => {
                    Ok(Box::pin(std::future::ready(Ok(encode_report(&self.report_stopped())))))
                }
                _ => Err(format!(
                    "the replica is quarantined: {}",
                    condition.stop_reason().unwrap_or_default()
                )),
            };
        }
        self.check_history(&request)?;
        // A replica without a log learns from a candidate whom to ask for reports.
        let is_first_contact =
            matches!(request, Request::PreVote(_) | Request::Vote(_)) && self.log.last().is_none();
        if is_first_contact || matches!(request, Request::Append(_)) {
            self.last_contact.note(route.from);
        }
        if vote == Vote::AboveFloor {
            self.check_doubt(&request)?;
        }
        match request {
            Request::Report => {
                let permit = reserve(&self.controls, 1)?;
                let is_doubtful = vote == Vote::AboveFloor;
                Ok(enqueue(permit, async move {
                    let report = survey::report(&raft, is_doubtful).await.ok_or("the group has stopped")?;
                    Ok(encode_report(&report))
                }))
            }
            Request::Append(append) => {
                let permit = match class {
                    Class::Control => {
                        self.metrics.heartbeats_received.inc();
                        reserve(&self.controls, 1)?
                    }
                    Class::Append | Class::Snapshot | Class::Probe => {
                        self.metrics.appends_received.inc();
                        self.metrics.entries_received.inc_by(append.entries.len() as u64);
                        reserve(&self.appends, bytes + APPEND_COST)?
                    }
                };
                if let Some(committed) = &append.leader_commit {
                    self.committed.advance(log_id(committed));
                }
                Ok(enqueue(permit, async move {
                    let answer = raft.append_entries(append).await.map_err(|error| error.to_string())?;
                    Ok(encode_append_answer(&answer))
                }))
            }
            Request::Vote(vote) => {
                self.metrics.votes_received.inc();
                Ok(enqueue(reserve(&self.controls, 1)?, async move {
                    let answer = raft.vote(vote).await.map_err(|error| error.to_string())?;
                    Ok(encode_vote_answer(&answer))
                }))
            }
            Request::PreVote(vote) => {
                self.metrics.votes_received.inc();
                let silence = self.last_contact.ago(route.from).filter(|_| !is_first_contact);
                Ok(enqueue(reserve(&self.controls, 1)?, async move {
                    let mut answer = raft.pre_vote(vote.clone()).await.map_err(|error| error.to_string())?;
                    answer.vote_granted = grants_pre_vote(&vote, &answer, silence);
                    Ok(encode_vote_answer(&answer))
                }))
            }
            Request::TransferLeader(transfer) => Ok(enqueue(reserve(&self.controls, 1)?, async move {
                let answer = raft.handle_transfer_leader(transfer).await;
                Ok(encode_transfer_answer(&answer.map_err(|error| error.to_string())?))
            })),
            Request::Confirm(vote) => {
                // It is sufficient to check the log: a replica's vote is stored there before any other replica learns
                // of it, and therefore before a newer leader can exist.
                //
                // If this replica was quarantined in the meantime, it must not reject the leader. Its core has stopped,
                // so the leader would never learn of the newer vote, and all of the leader's reads would fail.
                let verdict = match (read_index::verdict(&self.log, &vote), self.condition().may_vote()) {
                    (Verdict::Superseded, Vote::Never) => Verdict::Unknown,
                    (verdict, _) => verdict,
                };
                Ok(Box::pin(std::future::ready(Ok(encode_confirm_answer(verdict)))))
            }
            Request::Position(vote) => {
                let position = self.position(route.from, vote);
                let answer = position.map(|applied| Ok(encode_position_answer(applied)));
                Ok(enqueue(reserve(&self.controls, 1)?, answer))
            }
            Request::Snapshot(request) => {
                let (answer, answered) = oneshot::channel();
                let part = Part { from: route.from, request, answer };
                self.snapshots.try_send(part).map_err(|error| match error {
                    mpsc::error::TrySendError::Full(_) => "too many pending snapshot messages".to_string(),
                    mpsc::error::TrySendError::Closed(_) => "the group has stopped".to_string(),
                })?;
                Ok(Box::pin(async move {
                    let answer = answered.await.map_err(|_| "the group has stopped".to_string())??;
                    Ok(encode_snapshot_answer(&answer))
                }))
            }
        }
    }
}

fn reserve(limit: &std::sync::Arc<Semaphore>, cost: usize) -> Result<OwnedSemaphorePermit, String> {
    // A cost that does not fit into a `u32` exceeds the limit anyway.
    let cost = u32::try_from(cost).unwrap_or(u32::MAX);
    limit.clone().try_acquire_many_owned(cost).map_err(|_| "too many pending messages".to_string())
}

/// Starts a call to the consensus core by polling it once. This puts the message into the core's queue immediately,
/// which preserves the order of the messages. The core's queue is much larger than the limits above. If it is full
/// anyway, the message is only delayed, which Raft tolerates.
fn enqueue(
    permit: OwnedSemaphorePermit,
    call: impl Future<Output = ReceiveResult> + Send + 'static,
) -> BoxFuture<'static, ReceiveResult> {
    let mut call = tokio::task::unconstrained(call).inspect(move |_| drop(permit)).boxed();
    match (&mut call).now_or_never() {
        Some(answer) => Box::pin(std::future::ready(answer)),
        None => call,
    }
}
