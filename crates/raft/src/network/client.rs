//! Sends messages to the other replicas of a group. Implements openraft's network traits on top of a [`Carrier`].
//!
//! Appends are pipelined: several requests to a replica can be in flight at the same time, and their responses are
//! passed to the consensus core in order. openraft creates several clients for each replica. Each client runs in its
//! own task and uses one message class, so heartbeats never wait behind entries, and entries never wait behind a
//! snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Peekable, Stream, StreamExt as _};
use openraft::error::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use rushkv_base::codec::Malformed;
use rushkv_base::types::{LogKey, ReplicaId};
use rushkv_protocol::random::Random;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::carrier::{Carrier, CarrierError, Class, Route};
use super::message::{
    Append, decode_append_answer, decode_transfer_answer, decode_vote_answer, encode_append, encode_transfer,
    encode_vote_request,
};
use super::snapshot_send;
use super::snapshot_send::Outgoing;
use crate::doubt::floor::Floor;
use crate::state::snapshot::{RaftSnapshot, SnapshotData};
use crate::types::{RaftLogId, TypeConfig, Vote};
use crate::{Doubts, Metrics};

/// Maximum number of appends in flight to one replica. When the limit is reached, new entries have to wait and are then
/// sent together. A higher limit would only lead to smaller appends.
const IN_FLIGHT_MAX: usize = 32;

/// Maximum total size of the in-flight appends to one replica. Further appends wait until the total drops below this
/// limit. The value covers a few round trips on a fast network, and bounds the memory that a slow follower can tie up
/// on the leader.
const IN_FLIGHT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Timeout for the oldest append in flight. A follower responds only after its fsync, so the timeout is longer than a
/// temporary disk stall. Broken connections are reported much earlier by the carrier. After a timeout, the appends in
/// flight are simply sent again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum interval between commit index updates to a follower during continuous writes. The interval lets a follower
/// apply many entries together, which is much cheaper than applying them one by one. The delay affects only stale
/// reads.
const COMMIT_EVERY: Duration = Duration::from_millis(20);

/// Number of commit index updates that are sent without the delay of [`COMMIT_EVERY`] after a period with few writes.
/// So if there are few writes, every follower knows almost immediately which entries are committed. It can then serve
/// all acknowledged writes even if every other node fails.
const COMMIT_BURST: u32 = 50;

/// Delays between attempts to reach a replica, in milliseconds. They are short, so that a replica catches up soon after
/// it has become reachable again.
const BACKOFF_MS: [u64; 4] = [50, 100, 200, 400];

type Error = RPCError<TypeConfig>;
type AppendResult = openraft::raft::AppendResult<TypeConfig>;

/// The other replicas of a group.
#[derive(Debug)]
pub(crate) struct Peers {
    key: LogKey,
    carrier: Arc<dyn Carrier>,
    metrics: Metrics,
    outgoing: Outgoing,
    doubts: Arc<Doubts>,
    /// The last entry that each replica has acknowledged. All clients for a replica share this value, because any of
    /// them can detect that the replica has lost entries.
    acknowledged: BTreeMap<u64, Arc<Mutex<Acknowledged>>>,
}

impl Peers {
    pub(crate) fn new(
        key: LogKey,
        carrier: Arc<dyn Carrier>,
        metrics: Metrics,
        outgoing: Outgoing,
        doubts: Arc<Doubts>,
    ) -> Peers {
        Peers { key, carrier, metrics, outgoing, doubts, acknowledged: BTreeMap::new() }
    }

    fn peer(&mut self, target: u64, class: Class) -> Peer {
        Peer {
            route: Route { group: self.key.group, from: self.key.replica, to: ReplicaId(target) },
            class,
            carrier: self.carrier.clone(),
            metrics: self.metrics.clone(),
            outgoing: self.outgoing.clone(),
            doubts: self.doubts.clone(),
            acknowledged: self.acknowledged.entry(target).or_default().clone(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &()) -> Peer {
        self.peer(target, Class::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &()) -> Peer {
        self.peer(target, Class::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, _node: &()) -> Peer {
        self.peer(target, Class::Snapshot)
    }
}

/// A client for one other replica. It is used by a single task.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) route: Route,
    /// The message class of the appends that this client sends.
    class: Class,
    pub(crate) carrier: Arc<dyn Carrier>,
    pub(crate) metrics: Metrics,
    pub(crate) outgoing: Outgoing,
    doubts: Arc<Doubts>,
    acknowledged: Arc<Mutex<Acknowledged>>,
}

/// The last entry that a replica has reported to a leader as durable.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    /// The vote of the leader that received the acknowledgement. Entries that were acknowledged to an earlier leader
    /// may legitimately be missing.
    vote: Option<Vote>,
    last: Option<RaftLogId>,
}

impl Acknowledged {
    fn add(&mut self, vote: Vote, last: Option<RaftLogId>) {
        if self.vote != Some(vote) {
            *self = Acknowledged { vote: Some(vote), last: None };
        }
        self.last = self.last.max(last);
    }

    /// Checks whether the replica has acknowledged the entry `missing` to this leader. If so, the replica has lost
    /// entries, and the result is the last entry that the replica had acknowledged. Each loss is reported only once.
    fn lost(&mut self, vote: Vote, missing: RaftLogId) -> Option<RaftLogId> {
        let is_this_leader = self.vote == Some(vote);
        self.last.take_if(|last| is_this_leader && missing.index <= last.index)
    }
}

/// Why there is no valid response to a request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Carry(#[from] CarrierError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// Converts an error so that openraft waits for the backoff delay before the next attempt. An immediate retry would
/// probably fail for the same reason, such as a full queue or a closed connection.
pub(crate) fn unreachable(error: &CallError) -> Unreachable<TypeConfig> {
    Unreachable::from_string(error)
}

impl Peer {
    pub(crate) fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout { action, id: self.route.from.0, target: self.route.to.0, timeout }
    }

    /// Logs an error if a follower has lost an entry that it had acknowledged to this leader. The leader resends the
    /// missing entries. Until the follower has stored them, committed entries may be one copy short.
    fn report_loss(&self, vote: Vote, missing: RaftLogId) {
        let lost = self.acknowledged.lock().lost(vote, missing);
        if let Some(acknowledged) = lost {
            tracing::error!(
                route = %self.route,
                %acknowledged,
                %missing,
                "a replica has lost entries that it had made durable: its disk lost writes, or its data directory is \
                 an old copy; sending the entries again"
            );
        }
    }

    /// A candidate counts its own vote. So a doubtful one may ask for others only if it could grant its own request.
    fn check_doubt(&self, allows: impl FnOnce(Floor) -> bool) -> Result<(), Unreachable<TypeConfig>> {
        let key = LogKey { group: self.route.group, replica: self.route.from };
        self.doubts.check(key, allows).map_err(Unreachable::from_string)
    }

    /// Sends a control message and waits for the response.
    async fn call<T>(
        &self,
        action: RPCTypes,
        message: Bytes,
        within: Duration,
        decode: impl FnOnce(Bytes) -> Result<T, Malformed>,
    ) -> Result<T, Error> {
        match timeout(within, self.carrier.send(self.route, Class::Control, message)).await {
            Ok(Ok(answer)) => decode(answer).map_err(|error| unreachable(&error.into()).into()),
            Ok(Err(error)) => Err(unreachable(&error.into()).into()),
            Err(_) => Err(self.timeout(action, within).into()),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult, Error> {
        let mut answers = self.stream_append(Box::pin(stream::iter([request])), option).await?;
        answers.next().await.unwrap_or_else(|| Err(Unreachable::from_string("no response").into()))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult, Error>>, Error>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let response_timeout = match self.class {
            Class::Control => option.soft_ttl(),
            Class::Append | Class::Snapshot | Class::Probe => RESPONSE_TIMEOUT,
        };
        let pipeline = Pipeline {
            peer: self,
            input: Some(input.peekable()),
            in_flight: VecDeque::new(),
            bytes: 0,
            last_sent: None,
            deferred: None,
            sent_commit: SentCommit { commit: None, next: full_burst_start() },
            ready: VecDeque::new(),
            response_timeout,
            response_deadline: Instant::now(),
        };
        let answers = stream::unfold(Some(pipeline), |pipeline| async move {
            let mut pipeline = pipeline?;
            let answer = pipeline.next().await?;
            // End the stream after an error or a conflict, because the responses to later appends are useless.
            let continues = matches!(answer, Ok(Ok(_)));
            Some((answer, continues.then_some(pipeline)))
        });
        let answers: BoxStream<'s, Result<AppendResult, Error>> = Box::pin(answers);
        Box::pin(std::future::ready(Ok(answers)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        self.check_doubt(|floor| floor.allows_vote(&request))?;
        let message = encode_vote_request(&request, false);
        let response = self.call(RPCTypes::Vote, message, option.soft_ttl(), decode_vote_answer).await?;
        // The request may have waited for the very handshake that has raised a doubt.
        self.check_doubt(|floor| floor.allows_vote(&request))?;
        Ok(response)
    }

    /// Overrides openraft's default, which grants every pre-vote.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        self.check_doubt(|floor| floor.allows_pre_vote(&request))?;
        let message = encode_vote_request(&request, true);
        self.call(RPCTypes::Vote, message, option.soft_ttl(), decode_vote_answer).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = snapshot_send::send(self, vote, snapshot) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Error> {
        let message = encode_transfer(&request);
        let decode = |answer| decode_transfer_answer(answer, &request);
        self.call(RPCTypes::TransferLeader, message, option.soft_ttl(), decode).await
    }

    fn backoff(&self) -> Option<Backoff> {
        let Route { group, from, to } = self.route;
        let seed = mix(from.0 ^ mix(to.0 ^ mix(u64::from(group.0))));
        Some(Backoff::new((0..).map(move |attempt| backoff(seed, attempt))))
    }
}

/// Returns the delay before an attempt. The delay includes up to 20% jitter, derived from the group, the replicas and
/// the attempt, so that a node's groups do not all retry at the same time.
fn backoff(seed: u64, attempt: u64) -> Duration {
    let step = usize::try_from(attempt).unwrap_or(usize::MAX).min(BACKOFF_MS.len() - 1);
    let base = BACKOFF_MS[step];
    Duration::from_millis(base + mix(seed ^ attempt) % (base / 5 + 1))
}

/// Maps similar numbers to very different ones.
fn mix(number: u64) -> u64 {
    Random(number).next_u64()
}

/// An append that has not been answered yet.
struct InFlight {
    answer: BoxFuture<'static, Result<Bytes, CarrierError>>,
    vote: Vote,
    prev: Option<RaftLogId>,
    last: Option<RaftLogId>,
    bytes: usize,
    /// Number of openraft requests, including deferred ones, that this append's response completes. It is 0 for a
    /// commit index update that was split off from another request.
    request_count: usize,
}

/// A commit index update that will be sent later.
struct DeferredCommit {
    request: Append,
    /// Number of openraft requests that contained only a commit index and are not answered yet.
    count: usize,
    until: Instant,
}

/// The last commit index update that was sent.
struct SentCommit {
    commit: Option<RaftLogId>,
    /// The earliest time for the next update. This is in the past until the burst is used up.
    next: Instant,
}

/// Returns the value of [`SentCommit::next`] that allows a full burst.
fn full_burst_start() -> Instant {
    let now = Instant::now();
    now.checked_sub(COMMIT_EVERY * COMMIT_BURST).unwrap_or(now)
}

/// A stream of appends to one replica.
struct Pipeline<'s, S> {
    peer: &'s mut Peer,
    /// The requests from openraft. `None` once openraft has closed the stream.
    input: Option<S>,
    in_flight: VecDeque<InFlight>,
    /// Total number of bytes in flight.
    bytes: usize,
    /// The last entry of the last request that was sent. The outer `None` means that no request has been sent yet.
    last_sent: Option<Option<RaftLogId>>,
    deferred: Option<DeferredCommit>,
    sent_commit: SentCommit,
    /// Responses that are ready to be returned to openraft.
    ready: VecDeque<Result<AppendResult, Error>>,
    response_timeout: Duration,
    /// Deadline for the response to the oldest request in flight.
    response_deadline: Instant,
}

impl<S> Pipeline<'_, Peekable<S>>
where
    S: Stream<Item = Append> + Send + Unpin,
{
    /// Waits for the response to the oldest request, and sends more requests in the meantime. Returns `None` once the
    /// input has ended and all requests have been answered.
    async fn next(&mut self) -> Option<Result<AppendResult, Error>> {
        loop {
            if let Some(ready) = self.ready.pop_front() {
                return Some(ready);
            }
            let room = self.in_flight.len() < IN_FLIGHT_MAX && self.bytes < IN_FLIGHT_BYTES_MAX;
            let is_open = self.input.is_some();
            let Peer { carrier, route, class, .. } = &*self.peer;
            let more = async {
                match &mut self.input {
                    Some(input) => {
                        // Leave the request in the stream while waiting, because this future may be dropped. Poll the
                        // stream even without room, because an unfinished read of the log would delay purges.
                        let has_request = Pin::new(&mut *input).peek().await.is_some();
                        if has_request && !room {
                            std::future::pending::<()>().await;
                        }
                        if has_request && let Some(room) = carrier.wait_for_room(*route, *class) {
                            room.await;
                        }
                        input.next().await
                    }
                    None => None,
                }
            };
            let deferred_until = self.deferred.as_ref().map(|deferred| deferred.until);
            let ended = !is_open && deferred_until.is_none();
            let deferral = async {
                match deferred_until {
                    Some(until) => sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            let oldest = self.in_flight.front_mut().map(|oldest| &mut oldest.answer);
            let response_deadline = self.response_deadline;
            let answer = async {
                match oldest {
                    Some(answer) => timeout_at(response_deadline, answer).await.ok(),
                    None if ended => None,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                request = more, if is_open => match request {
                    Some(request) => self.take(request),
                    None => self.input = None,
                },
                () = deferral => self.send_deferred(),
                answer = answer => {
                    if self.in_flight.is_empty() {
                        return None;
                    }
                    self.answered(answer);
                }
            }
        }
    }

    /// Sends a request. If it is too early for the next commit index update, the new commit index is held back: a
    /// request without entries is deferred, and a request with entries is sent with the old commit index.
    fn take(&mut self, mut request: Append) {
        let now = Instant::now();
        let next_update = self.sent_commit.next;
        if self.peer.class != Class::Append || self.last_sent.is_none() {
            return self.send(request, 1);
        }
        if request.entries.is_empty() && self.last_sent == Some(request.prev_log_id) {
            let count = self.deferred.as_ref().map_or(0, |deferred| deferred.count) + 1;
            self.deferred = Some(DeferredCommit { request, count, until: next_update });
            return;
        }
        let deferred = self.deferred.take().map_or(0, |deferred| deferred.count);
        if now < next_update && request.leader_commit > self.sent_commit.commit {
            let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
            let (vote, leader_commit) = (request.vote, request.leader_commit);
            let update = Append { vote, prev_log_id: last, leader_commit, entries: Vec::new() };
            request.leader_commit = self.sent_commit.commit;
            self.deferred = Some(DeferredCommit { request: update, count: 0, until: next_update });
        }
        self.send(request, 1 + deferred);
    }

    fn send_deferred(&mut self) {
        if let Some(DeferredCommit { request, count, .. }) = self.deferred.take() {
            self.send(request, count);
        }
    }

    fn send(&mut self, request: Append, request_count: usize) {
        let metrics = &self.peer.metrics;
        match self.peer.class {
            Class::Control => metrics.heartbeats_sent.inc(),
            Class::Append | Class::Snapshot | Class::Probe => {
                metrics.appends_sent.inc();
                metrics.entries_sent.inc_by(request.entries.len() as u64);
            }
        }
        let (vote, prev) = (request.vote, request.prev_log_id);
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let message = encode_append(&request);
        let bytes = message.len();
        if self.in_flight.is_empty() {
            self.response_deadline = Instant::now() + self.response_timeout;
        }
        let answer = self.peer.carrier.send(self.peer.route, self.peer.class, message);
        self.bytes += bytes;
        self.last_sent = Some(last);
        if request.leader_commit > self.sent_commit.commit {
            let next = self.sent_commit.next.max(full_burst_start()) + COMMIT_EVERY;
            self.sent_commit = SentCommit { commit: request.leader_commit, next };
        }
        self.in_flight.push_back(InFlight { answer, vote, prev, last, bytes, request_count });
    }

    fn answered(&mut self, answer: Option<Result<Bytes, CarrierError>>) {
        let request = self.in_flight.pop_front().expect("a response requires a request in flight");
        self.bytes -= request.bytes;
        self.response_deadline = Instant::now() + self.response_timeout;
        let answer = match answer {
            Some(Ok(answer)) => decode_append_answer(answer, request.prev, request.last).map_err(Into::into),
            Some(Err(error)) => Err(CallError::from(error)),
            None => {
                let timeout = self.peer.timeout(RPCTypes::AppendEntries, self.response_timeout);
                return self.ready.push_back(Err(timeout.into()));
            }
        };
        match &answer {
            Ok(Ok(last)) => {
                self.peer.acknowledged.lock().add(request.vote, *last);
                self.ready.extend((1..request.request_count).map(|_| Ok(Ok(request.prev))));
                if request.request_count == 0 {
                    return;
                }
            }
            Ok(Err(AppendError::Conflict { log_id: at, .. })) => {
                self.peer.metrics.append_conflicts.inc();
                self.peer.report_loss(request.vote, *at);
            }
            Ok(Err(AppendError::HigherVote(_))) | Err(_) => {}
        }
        self.ready.push_back(answer.map_err(|error| unreachable(&error).into()));
    }
}

#[cfg(test)]
mod tests;
