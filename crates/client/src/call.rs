//! Makes calls. Tries one endpoint after another until the deadline, and decides which failures are retried.
//!
//! Reads are always safe to retry. Here, writes are retried only if they definitely did not happen: either the server
//! reported this, or the request was never sent (see [`rpc::Gate`]). In all other cases, a failed write returns
//! [`Reason::OutcomeUnknown`], and [`crate::safe_retries`] decides whether to repeat it.

mod pipelined;

use std::any::Any;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use pipelined::Codec;
pub(super) use pipelined::{Pipelined, mismatched};
use rushkv_protocol::backoff::{Backoff, jittered};
use rushkv_protocol::error::{Error, Happened, Reason, Result, UNREACHED};
use rushkv_protocol::rpc;
pub(super) use rushkv_protocol::rpc::Kind;
use rushkv_protocol::rpc::{Failed, GatedChannel, Leader, Limit};
pub(super) use rushkv_protocol::safe_retries::may_retry;
use rushkv_protocol::safe_retries::{Progress, is_late_for_lock};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::connections::StreamSlot;
use super::endpoints::{Endpoint, Pool};
use super::{Inner, discovery, topology};

/// The first and the longest pause between rounds of attempts. Each pause is twice as long as the one before. The first
/// pauses are much shorter than an election, which takes about a second, but a few of them together outlast it.
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(800);

/// How long a request may wait on a busy connection, in addition to the connect timeout.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a request may wait to be sent if there are other endpoints. Even connecting across a continent takes only a
/// fraction of this time.
const SEND_TIMEOUT_WITH_ALTERNATIVES: Duration = Duration::from_secs(1);

/// The minimum time for each attempt of a read when the remaining time is divided among the endpoints. An endpoint that
/// does not respond within this time is skipped for a while.
const ATTEMPT_MIN: Duration = Duration::from_millis(500);

/// The maximum time for an attempt at a single key while other endpoints are left. A node that takes longer may hang.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

/// A response of any type.
type AnyResponse = Box<dyn Any + Send>;

/// A future that resolves to a type-erased response.
type AnyAnswer = BoxFuture<'static, Result<Response<AnyResponse>, Status>>;

/// Makes calls on behalf of a client.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) inner: &'a Arc<Inner>,
    /// The number of earlier attempts without a response, if the call is a write that is safe to repeat.
    unanswered: Option<usize>,
    /// If the call is a read that other nodes can serve, too, the hash whose replicas should get it.
    near: Option<u64>,
}

impl<'a> Caller<'a> {
    pub(super) fn new(inner: &'a Arc<Inner>) -> Caller<'a> {
        Caller { inner, unanswered: None, near: None }
    }

    /// Returns a caller for a linearizable read of keys, which goes to [one of the replicas](crate::load) of the hash `near`.
    pub(super) fn spreading(self, near: Option<u64>) -> Caller<'a> {
        Caller { near, ..self }
    }

    /// Returns a caller for a write with a request id, whose attempt can therefore end early.
    pub(super) fn repeating(self, progress: &Progress) -> Caller<'a> {
        Caller { unanswered: Some(progress.unanswered()), ..self }
    }

    /// Makes a call that any node can answer. Tries one endpoint after another until an attempt succeeds, an error is
    /// permanent, or the deadline is near. Also returns the name of the endpoint that responded.
    pub(super) async fn call<M, R, S, F>(
        self,
        kind: Kind,
        message: &M,
        deadline: Instant,
        send: S,
    ) -> Result<(R, String)>
    where
        M: Clone + Sync,
        R: Send + 'static,
        S: Fn(GatedChannel, Request<M>) -> F + Sync,
        F: Future<Output = Result<Response<R>, Status>> + Send + 'static,
    {
        let send = |channel, request: Request<()>| -> AnyAnswer {
            let answer = send(channel, request.map(|()| message.clone()));
            Box::pin(async move { Ok(answer.await?.map(|response| Box::new(response) as AnyResponse)) })
        };
        let (response, endpoint) = self.call_any(kind, deadline, &send).await?;
        let response = response.downcast::<R>().expect("`send` returns responses of this type");
        Ok((*response, endpoint))
    }

    /// Makes a call like [`Caller::call`]. The message types are erased, so that the compiler generates this code only
    /// once.
    async fn call_any(
        self,
        kind: Kind,
        deadline: Instant,
        send: &(dyn Fn(GatedChannel, Request<()>) -> AnyAnswer + Sync),
    ) -> Result<(AnyResponse, String)> {
        self.call_at(kind, &[], &(), deadline, send, None, |_| BatchStatus::Done).await
    }

    /// Makes a call for several keys, like [`Caller::call`].
    ///
    /// If the keys have the same leader, `hashes` contains their hashes, and the leader is tried first. Otherwise,
    /// `hashes` is empty. `inspect` returns the status of the operations in a response. If all operations failed but
    /// may succeed on another node, the response counts as a failed attempt.
    pub(super) async fn call_for_keys<M, R, S, F>(
        self,
        kind: Kind,
        hashes: &[u64],
        message: &M,
        deadline: Instant,
        send: S,
        inspect: impl Fn(&R) -> BatchStatus,
    ) -> Result<(R, String)>
    where
        M: Clone,
        S: Fn(GatedChannel, Request<M>) -> F,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        self.call_at(kind, hashes, message, deadline, send, None, inspect).await
    }

    /// Makes a call for one key, like [`Caller::call`], but tries the leader of the key's partition first. `hash` is
    /// the hash of the key.
    pub(super) async fn call_leader<M, S, F>(
        self,
        kind: Kind,
        hash: u64,
        message: &M,
        deadline: Instant,
        send: S,
    ) -> Result<M::Output>
    where
        M: Pipelined,
        S: Fn(GatedChannel, Request<M>) -> F,
        F: Future<Output = Result<Response<M::Output>, Status>>,
    {
        let codec = Codec { bytes: M::bytes, call: M::call, answer: M::answer };
        let codec = self.inner.settings.pipelined.then_some(codec);
        Ok(self.call_at(kind, &[hash], message, deadline, send, codec, |_| BatchStatus::Done).await?.0)
    }

    #[allow(clippy::too_many_arguments)] // all calls share this function
    async fn call_at<M, R, S, F>(
        self,
        kind: Kind,
        hashes: &[u64],
        message: &M,
        deadline: Instant,
        send: S,
        codec: Option<Codec<M, R>>,
        inspect: impl Fn(&R) -> BatchStatus,
    ) -> Result<(R, String)>
    where
        M: Clone,
        S: Fn(GatedChannel, Request<M>) -> F,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let Inner { pool, routes, .. } = &**self.inner;
        let mut rounds = Rounds::new(self.inner);
        loop {
            let leader = hashes.first().and_then(|hash| routes.leader_of(*hash));
            let near = self.near.filter(|_| rounds.last_error.is_none());
            let reader = near.and_then(|hash| routes.reader_of(hash));
            let endpoint = rounds.next(reader.or_else(|| leader.clone()), deadline).await?;
            let attempt_deadline = match kind {
                Kind::Write => deadline,
                Kind::Read if hashes.len() == 1 => {
                    limit_attempt(divide_deadline(deadline, rounds.untried()), deadline)
                }
                Kind::Read => divide_deadline(deadline, rounds.untried()),
            };
            let answer = {
                let _in_flight = endpoint.load.add();
                let attempt = pin!(async {
                    let left = || attempt_deadline.saturating_duration_since(Instant::now());
                    if let Some(call) = codec.and_then(|codec| codec.start(&endpoint, message, left()))
                        && let Some(answer) =
                            self.await_pipelined(kind, &endpoint, call, attempt_deadline).await
                    {
                        return answer;
                    }
                    self.attempt(kind, &endpoint, message, left(), attempt_deadline, &send).await
                });
                match if kind == Kind::Read { Some(rounds.unanswered) } else { self.unanswered } {
                    Some(unanswered) => {
                        self.unless_stranded(kind, &endpoint, leader.as_ref(), unanswered, attempt).await
                    }
                    None => attempt.await,
                }
            };
            let (answer, failures) = check_batch_status(kind, &endpoint, answer, &inspect);
            self.update_routes(hashes, &endpoint, &answer, &failures);
            if endpoint.cluster.is_none() && answer.is_ok() && !hashes.is_empty() {
                discovery::learn_cluster(self.inner, &endpoint);
            }
            let failed = match answer {
                Ok(response) => return Ok((response.into_inner(), endpoint.name.clone())),
                Err(failed) => failed,
            };
            let is_retried = may_retry(kind, &failed.error);
            // A node that can't reach the leader still responds, so the repetition of a write has to avoid it, too.
            if is_retried || may_succeed_elsewhere(&failed.error) {
                pool.switch_from(&endpoint);
            }
            if !is_retried
                || (kind == Kind::Write && is_late_for_lock(&failed.error, deadline - Instant::now()))
            {
                return Err(rounds.most_informative(failed));
            }
            rounds.record_failure(endpoint, failed);
        }
    }

    /// Waits for an attempt that is safe to repeat, until [it is stranded](Pool::wait_until_stranded).
    async fn unless_stranded<R>(
        self,
        kind: Kind,
        endpoint: &Arc<Endpoint>,
        leader: Option<&Arc<Endpoint>>,
        unanswered: usize,
        attempt: Pin<&mut impl Future<Output = Result<Response<R>, Failed>>>,
    ) -> Result<Response<R>, Failed> {
        let stranded = pin!(self.inner.pool.wait_until_stranded(endpoint, leader, unanswered));
        let started = Instant::now();
        if let Either::Left((answer, _)) = select(attempt, stranded).await {
            return answer;
        }
        let error = rpc::late(kind, Happened::Unknown);
        // Otherwise, the node has only waited for its leader.
        if endpoint.health.silence() >= ATTEMPT_MIN {
            endpoint.reconnect(started);
            endpoint.fail(&error);
        }
        Err(Failed::without_response(with_endpoint(endpoint, error), Happened::Unknown))
    }

    /// Updates the known leaders after an attempt. `failures` contains the error for each of the `hashes`, or `None` if
    /// the operation on that key succeeded. It is empty if all operations succeeded.
    fn update_routes<R>(
        self,
        hashes: &[u64],
        endpoint: &Arc<Endpoint>,
        answer: &Result<Response<R>, Failed>,
        failures: &[Option<Error>],
    ) {
        let Inner { pool, routes, .. } = &**self.inner;
        let Some(&first) = hashes.first() else { return };
        let (metadata, failure) = match answer {
            Ok(response) => (response.metadata(), failures.first().and_then(Option::as_ref)),
            Err(failed) => (&failed.metadata, Some(&failed.error)),
        };
        if answer.as_ref().err().is_none_or(|failed| failed.responded) {
            topology::follow(self.inner, endpoint);
        }
        let hint = Leader::read(metadata).filter(|_| pool.follows_hints);
        let has_hint = hint.is_some();
        if let Some(leader) = hint {
            if routes.apply_hint(first, &leader, pool) {
                self.inner.topology.prefer(endpoint);
            }
        } else if failure.is_none_or(is_from_leader) {
            routes.set_leader(first, endpoint);
        }
        match answer {
            Ok(_) => {
                for (hash, failure) in hashes.iter().zip(failures) {
                    if failure.as_ref().is_some_and(may_succeed_elsewhere) {
                        routes.remove_leader(*hash, endpoint);
                    }
                }
            }
            // A leader that has not responded is skipped, but stays in the table: other nodes still forward calls to it.
            Err(failed) if !has_hint && failed.responded && may_succeed_elsewhere(&failed.error) => {
                hashes.iter().for_each(|hash| routes.remove_leader(*hash, endpoint));
            }
            Err(_) => {}
        }
    }

    /// Opens a stream that may last long: a scan or a watch. It counts towards the limit of its connection until the slot is
    /// dropped.
    pub(super) async fn open_stream<M, R, F>(
        self,
        endpoint: &Arc<Endpoint>,
        message: &M,
        grpc_timeout: Duration,
        deadline: Instant,
        send: impl Fn(GatedChannel, Request<M>) -> F,
    ) -> Result<(R, StreamSlot), Failed>
    where
        M: Clone,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let slot = endpoint.stream_slot();
        let send = |_, request| send(GatedChannel::clone(&slot), request);
        let response = {
            let attempt = pin!(self.attempt(Kind::Read, endpoint, message, grpc_timeout, deadline, &send));
            self.unless_stranded(Kind::Read, endpoint, None, 0, attempt).await?
        };
        topology::follow(self.inner, endpoint);
        Ok((response.into_inner(), slot))
    }

    /// Makes one attempt at one endpoint. `grpc_timeout` is sent to the server.
    pub(super) async fn attempt<M, R, S, F>(
        self,
        kind: Kind,
        endpoint: &Arc<Endpoint>,
        message: &M,
        grpc_timeout: Duration,
        deadline: Instant,
        send: &S,
    ) -> Result<Response<R>, Failed>
    where
        M: Clone,
        S: Fn(GatedChannel, Request<M>) -> F,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let send_timeout = self.send_timeout();
        let mut request = Request::new(message.clone());
        endpoint.add_metadata(request.metadata_mut());
        let limit = Limit { grpc_timeout, send_timeout, deadline };
        let started = Instant::now();
        endpoint.health.note_request();
        let result = rpc::attempt(kind, endpoint.channel(), request, limit, send).await;
        update_health(endpoint, started, &result);
        result.map_err(|failed| Failed { error: with_endpoint(endpoint, failed.error), ..failed })
    }

    /// Returns how long a request may wait to be sent.
    fn send_timeout(self) -> Duration {
        let timeout = self.inner.settings.connect_timeout + QUEUE_TIMEOUT;
        if self.inner.pool.usable(&[]) > 1 { timeout.min(SEND_TIMEOUT_WITH_ALTERNATIVES) } else { timeout }
    }
}

/// Updates the health of an endpoint after an attempt.
fn update_health<R>(endpoint: &Arc<Endpoint>, started: Instant, result: &Result<Response<R>, Failed>) {
    match result {
        Err(failed) if is_unusable(&failed.error) => {
            endpoint.health.note_response();
            endpoint.fail(&failed.error);
        }
        Err(failed) if failed.responded => endpoint.mark_healthy(),
        Err(failed) if started.elapsed() >= ATTEMPT_MIN => {
            endpoint.reconnect(started);
            endpoint.fail(&failed.error);
        }
        Err(failed) if failed.error.reason == Reason::Unavailable => endpoint.fail(&failed.error),
        // A very short deadline can expire even though the server is healthy. Its silence will show that.
        Err(_) => {}
        Ok(_) => {
            endpoint.mark_healthy();
            endpoint.credential.note_success();
        }
    }
}

/// Chooses the endpoint for each attempt of a call. Each round starts with the leader and continues with all other
/// healthy endpoints. There is a pause between rounds.
pub(super) struct Rounds<'a> {
    inner: &'a Arc<Inner>,
    started: Instant,
    /// The endpoints that have been tried in this round.
    tried: Vec<Arc<Endpoint>>,
    /// Whether any server has responded.
    has_response: bool,
    /// The number of attempts that were sent, and got no response.
    unanswered: usize,
    last_error: Option<Error>,
    backoff: Backoff,
}

impl<'a> Rounds<'a> {
    pub(super) fn new(inner: &'a Arc<Inner>) -> Rounds<'a> {
        Rounds {
            inner,
            started: Instant::now(),
            tried: Vec::new(),
            has_response: false,
            unanswered: 0,
            last_error: None,
            backoff: backoff(),
        }
    }

    /// Returns the endpoint for the next attempt. Pauses before it starts a new round.
    ///
    /// # Errors
    ///
    /// Returns the last error if there is no time left.
    pub(super) async fn next(
        &mut self,
        leader: Option<Arc<Endpoint>>,
        deadline: Instant,
    ) -> Result<Arc<Endpoint>> {
        let pool: &Pool = &self.inner.pool;
        if !self.inner.discovery.is_done() && self.last_error.is_none() {
            // The future is boxed, because every call would otherwise need memory for it.
            Box::pin(discovery::discover(self.inner, deadline)).await?;
        }
        let leader = leader.filter(|one| !self.tried.contains(one) && one.should_try());
        if let Some(endpoint) = leader.or_else(|| pool.pick(&self.tried)) {
            return Ok(endpoint);
        }
        if self.last_error.is_none() {
            // All endpoints are unhealthy, but the call needs at least one attempt.
            return Ok(pool.fallback());
        }
        let pause = jittered(self.backoff.fail());
        let is_unreachable =
            !self.has_response && self.started.elapsed() + pause >= self.inner.settings.unreachable_after;
        let is_over = is_unreachable || Instant::now() + pause >= deadline;
        if let Some(error) = self.last_error.take_if(|_| is_over) {
            return Err(if self.has_response { error } else { error.with(UNREACHED, true) });
        }
        sleep(pause).await;
        self.tried.clear();
        // No endpoint has served the call, so the cluster may be gone, or have new addresses.
        match Box::pin(discovery::discover(self.inner, deadline)).await {
            Err(error) if error.reason == Reason::InvalidArgument => return Err(error),
            // If there is no time left, the next attempt fails with the previous error.
            Ok(()) | Err(_) => {}
        }
        Ok(pool.pick(&[]).unwrap_or_else(|| pool.fallback()))
    }

    /// Returns the number of healthy endpoints that have not failed in this round, including the one that is being tried.
    fn untried(&self) -> usize {
        self.inner.pool.usable(&self.tried)
    }

    pub(super) fn record_failure(&mut self, endpoint: Arc<Endpoint>, failed: Failed) {
        self.inner.retry_log.record(&failed.error);
        self.has_response |= failed.responded;
        self.unanswered += usize::from(failed.was_sent && !failed.responded);
        self.tried.push(endpoint);
        self.last_error = Some(self.most_informative(failed));
    }

    /// Returns the error that best explains why the call failed. If the last attempt ran out of time before it was
    /// sent, or after a node has responded, this is the error from the previous attempt.
    fn most_informative(&mut self, failed: Failed) -> Error {
        match self.last_error.take_if(|_| !failed.was_sent || self.has_response) {
            Some(earlier) if failed.error.reason == Reason::DeadlineExceeded => earlier,
            _ => failed.error,
        }
    }
}

/// Returns whether the error means that the server can't be used for a while, because it is stopping or belongs to a
/// different cluster.
fn is_unusable(error: &Error) -> bool {
    matches!(error.reason, Reason::ShuttingDown | Reason::WrongCluster)
}

/// Returns whether only the leader of the key's partition can return this error.
fn is_from_leader(error: &Error) -> bool {
    matches!(error.reason, Reason::PreconditionFailed | Reason::RequestForgotten)
}

/// Returns whether another node may be able to serve the call. This is not the case if the request is invalid, because
/// it fails on every node, or if the leader is overloaded, because other nodes would forward the call to the same
/// leader.
fn may_succeed_elsewhere(error: &Error) -> bool {
    matches!(
        error.reason,
        Reason::Unavailable
            | Reason::WrongCluster
            | Reason::Moved
            | Reason::ShuttingDown
            | Reason::ReplicaCorrupted
            | Reason::DeadlineExceeded
            | Reason::OutcomeUnknown
    )
}

/// The status of the operations in a response.
pub(super) enum BatchStatus {
    /// All operations succeeded, or the call is not a batch.
    Done,
    /// The error from each operation, in order, or `None` if the operation succeeded.
    Errors(Vec<Option<Error>>),
}

impl BatchStatus {
    pub(super) fn from_errors(errors: impl Iterator<Item = Option<Error>> + Clone) -> BatchStatus {
        match errors.clone().all(|error| error.is_none()) {
            true => BatchStatus::Done,
            false => BatchStatus::Errors(errors.collect()),
        }
    }
}

/// Returns the response and the errors from its operations. If all operations failed but may succeed on another node,
/// returns the first operation's error instead of the response.
fn check_batch_status<R>(
    kind: Kind,
    endpoint: &Endpoint,
    answer: Result<Response<R>, Failed>,
    inspect: impl Fn(&R) -> BatchStatus,
) -> (Result<Response<R>, Failed>, Vec<Option<Error>>) {
    let Ok(response) = answer else { return (answer, Vec::new()) };
    let BatchStatus::Errors(failures) = inspect(response.get_ref()) else {
        return (Ok(response), Vec::new());
    };
    let is_for_another_node = |failure: &Option<Error>| {
        failure.as_ref().is_some_and(|error| may_retry(kind, error) && may_succeed_elsewhere(error))
    };
    match failures.first().cloned().flatten() {
        Some(first) if failures.iter().all(is_for_another_node) => {
            let (metadata, _, _) = response.into_parts();
            let error = with_endpoint(endpoint, first);
            (Err(Failed { error, responded: true, was_sent: true, metadata }), failures)
        }
        _ => (Ok(response), failures),
    }
}

/// Returns the deadline of the next attempt if the remaining time is divided equally among `parts` attempts.
pub(super) fn divide_deadline(deadline: Instant, parts: usize) -> Instant {
    let now = Instant::now();
    let parts = u32::try_from(parts.max(1)).unwrap_or(u32::MAX);
    let part = deadline.saturating_duration_since(now) / parts;
    deadline.min(now + part.max(ATTEMPT_MIN))
}

/// Shortens the deadline of an attempt at a single key, unless it is the last one.
pub(super) fn limit_attempt(until: Instant, deadline: Instant) -> Instant {
    if until < deadline { until.min(Instant::now() + ATTEMPT_MAX) } else { until }
}

/// Adds the name of the endpoint to an error, and looks for a new token if the error asks for one.
pub(super) fn with_endpoint(endpoint: &Endpoint, mut error: Error) -> Error {
    error.message = format!("{}: {}", endpoint.name, error.message);
    endpoint.credential.review(error).with("endpoint", &endpoint.name)
}

/// Returns the backoff for the pauses between the attempts of a call.
pub(super) fn backoff() -> Backoff {
    Backoff::new(PAUSE_FIRST, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use rushkv_protocol::error;

    use super::*;

    #[test]
    fn only_writes_that_did_not_happen_are_retried() {
        for row in &error::TABLE {
            let error = Error::new(row.reason, "");
            if may_retry(Kind::Write, &error) {
                assert_eq!(row.happened, Happened::No, "{}", row.name);
            }
        }
        assert!(!may_retry(Kind::Write, &Error::new(Reason::OutcomeUnknown, "")));
        assert!(!may_retry(Kind::Write, &Error::new(Reason::PreconditionFailed, "")));
    }
}
