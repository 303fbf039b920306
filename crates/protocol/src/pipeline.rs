//! Pipelines: many concurrent calls for single keys on one stream (`Kv.Pipeline`, or `Peer.Forward` between nodes).
//!
//! A separate HTTP/2 stream for each call costs the client and the server several times as much as the call itself.
//!
//! Each connection opens its pipeline in the background after the first few calls. Until the pipeline is open, each
//! call uses a stream of its own. The same applies if the server does not support pipelines, or if the pipeline is
//! full.
//!
//! If a pipeline ends, calls that are still in the queue were definitely not sent. The others may have been executed.
//! If the server reports the last request that it has read, the client knows that later ones were not executed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status, Streaming};

use crate::error::{Error, Happened, Reason, Result};
use crate::limits::PIPELINE_CALLS_MAX;
use crate::multiplexer::Multiplexer;
use crate::proto::v1;
use crate::proto::v1::pipeline_request::Call;
use crate::proto::v1::pipeline_response::Outcome;
use crate::rpc::{self, Failed, GatedChannel, Kind, kv_client};

/// The number of calls before a pipeline is opened. Command-line tools usually make fewer calls than this.
pub const CALLS_BEFORE_PIPELINE: u32 = 16;

/// The maximum total size in bytes of the calls in flight on a pipeline. Further calls use a stream of their own.
/// Cancelled calls count until their response arrives.
const BYTES_MAX: usize = 8 * 1024 * 1024;

/// The maximum size in bytes of a call on a pipeline. Larger calls would delay the ones behind them.
const CALL_BYTES_MAX: usize = 64 * 1024;

/// The pause before a new pipeline is opened if the server ended the previous one as planned: after a large message, or
/// because the server is stopping.
const PAUSE_AFTER_PLANNED_END: Duration = Duration::from_millis(100);
/// The pause if a pipeline has failed or could not be opened.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(2);
/// The pause if the server does not support pipelines.
const PAUSE_IF_UNSUPPORTED: Duration = Duration::from_secs(60);

/// The timeout for opening a pipeline.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the status of a pipeline after its last message.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The error for a call that received no response.
#[derive(Debug)]
pub struct CallError {
    /// Whether the server may have received the call.
    pub sent: Happened,
    /// Whether the server ended the pipeline as planned, without reading the call.
    pub is_unread: bool,
    pub cause: String,
}

type CallResult<S> = Result<<S as Service>::Response, CallError>;

/// The pipeline of one connection. After the pipeline is dropped, its stream ends as soon as no calls are in flight.
#[derive(Debug)]
pub struct Pipeline<S: Service = Kv> {
    shared: Arc<Shared<S>>,
    calls_max: usize,
}

/// The method that a pipeline calls, and its messages.
pub trait Service: std::fmt::Debug + Default + 'static {
    type Call;
    type Request: std::fmt::Debug + Default + Send;
    type Response: std::fmt::Debug + Send;

    fn request(id: u64, timeout_ms: u32, call: Self::Call) -> Self::Request;

    fn id(response: &Self::Response) -> u64;

    /// Returns whether this is the server's last message.
    fn is_last(response: &Self::Response) -> bool;

    fn open(
        channel: GatedChannel,
        requests: Request<Requests<Self>>,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Response>>, Status>> + Send;
}

/// `Kv.Pipeline`.
#[derive(Debug, Default)]
pub struct Kv;

impl Service for Kv {
    type Call = Call;
    type Request = v1::PipelineRequest;
    type Response = v1::PipelineResponse;

    fn request(id: u64, timeout_ms: u32, call: Call) -> Self::Request {
        v1::PipelineRequest { id, timeout_ms, call: Some(call) }
    }

    fn id(response: &Self::Response) -> u64 {
        response.id
    }

    fn is_last(response: &Self::Response) -> bool {
        matches!(response.outcome, Some(Outcome::Closed(_)))
    }

    async fn open(
        channel: GatedChannel,
        requests: Request<Requests<Kv>>,
    ) -> Result<Response<Streaming<Self::Response>>, Status> {
        kv_client(channel).pipeline(requests).await
    }
}

impl Default for Pipeline {
    fn default() -> Pipeline {
        Pipeline::new(PIPELINE_CALLS_MAX)
    }
}

#[derive(Debug, Default)]
struct Shared<S: Service>(Mutex<State<S>>);

#[derive(Debug, Default)]
struct State<S: Service> {
    phase: Phase,
    /// The number of calls before the first stream was opened.
    early_calls: u32,
    calls: Multiplexer<S::Request, CallInFlight<S>>,
    /// The total size of the calls in flight.
    bytes: usize,
    /// Whether the pipeline was dropped, so that there will be no new calls.
    closed: bool,
}

#[derive(Debug, Default, Clone, Copy)]
enum Phase {
    #[default]
    None,
    Opening,
    Open,
    /// No pipeline can be opened before this time.
    Unusable(Instant),
}

#[derive(Debug)]
struct CallInFlight<S: Service> {
    result: oneshot::Sender<CallResult<S>>,
    bytes: usize,
}

impl<S: Service> Shared<S> {
    fn lock(&self) -> MutexGuard<'_, State<S>> {
        self.0.lock()
    }

    /// Removes a call. If the pipeline is closed and this was the last call, the stream ends.
    fn remove(&self, id: u64) -> Option<CallInFlight<S>> {
        let mut state = self.lock();
        let call = state.calls.remove(id)?;
        state.bytes -= call.bytes;
        let _wakeup = (state.closed && state.calls.callers() == 0).then(|| state.calls.wakeup());
        drop(state);
        Some(call)
    }
}

impl<S: Service> Pipeline<S> {
    /// Creates a pipeline with room for `calls_max` calls in flight. The server must accept at least that many
    /// concurrent calls. Otherwise, some calls could remain unread, and their outcome would be unknown.
    pub fn new(calls_max: usize) -> Pipeline<S> {
        Pipeline { shared: Arc::default(), calls_max }
    }

    /// Sends a call of approximately `bytes` bytes. Returns `None` if no pipeline is open, if the pipeline is full, or
    /// if the call is too large. The call then needs a stream of its own.
    ///
    /// Opens a pipeline when necessary. `channel` returns its connection and the metadata for all calls. Must be called
    /// within a Tokio runtime.
    pub fn start(
        &self,
        call: impl FnOnce() -> S::Call,
        bytes: usize,
        timeout: Duration,
        channel: impl FnOnce() -> (GatedChannel, MetadataMap),
    ) -> Option<PendingCall<S>> {
        let mut state = self.shared.lock();
        match state.phase {
            Phase::Open => {}
            Phase::None if state.early_calls < CALLS_BEFORE_PIPELINE => {
                state.early_calls += 1;
                return None;
            }
            Phase::Unusable(until) if Instant::now() < until => return None,
            Phase::None | Phase::Unusable(_) => {
                state.phase = Phase::Opening;
                let session = Session {
                    shared: self.shared.clone(),
                    number: state.calls.begin_session(),
                    has_ended: false,
                };
                drop(state);
                let (channel, metadata) = channel();
                tokio::spawn(run(session, channel, metadata));
                return None;
            }
            Phase::Opening => return None,
        }
        if bytes > CALL_BYTES_MAX
            || state.calls.callers() >= self.calls_max
            || state.bytes + bytes > BYTES_MAX
        {
            return None;
        }
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
        let (sender, result) = oneshot::channel();
        let id =
            state.calls.push(|id| S::request(id, timeout_ms, call()), CallInFlight { result: sender, bytes });
        state.bytes += bytes;
        let _wakeup = state.calls.wakeup();
        drop(state);
        Some(PendingCall { shared: self.shared.clone(), id, result, is_complete: false })
    }
}

#[cfg(any(test, feature = "testing"))]
impl<S: Service> Pipeline<S> {
    pub fn is_open(&self) -> bool {
        matches!(self.shared.lock().phase, Phase::Open)
    }

    pub fn calls_in_flight(&self) -> usize {
        self.shared.lock().calls.callers()
    }
}

impl<S: Service> Drop for Pipeline<S> {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.closed = true;
        let _wakeup = state.calls.wakeup();
        drop(state);
    }
}

/// A call in flight. This is a future that resolves to the call's result. Dropping it cancels the call.
#[derive(Debug)]
pub struct PendingCall<S: Service = Kv> {
    shared: Arc<Shared<S>>,
    id: u64,
    result: oneshot::Receiver<CallResult<S>>,
    is_complete: bool,
}

impl<S: Service> PendingCall<S> {
    /// Waits for the response until the deadline. If the call could not be sent within `send_timeout`, it is withdrawn
    /// and fails earlier. Returns `None` if the server ended the pipeline before it read the call. In that case, the
    /// call needs a stream of its own.
    pub async fn response(
        mut self,
        kind: Kind,
        send_timeout: Duration,
        deadline: Instant,
    ) -> Option<Result<S::Response, Failed>> {
        let send_by = Instant::now() + send_timeout;
        let mut result = timeout_at(send_by.min(deadline), &mut self).await;
        if result.is_err() && send_by < deadline {
            if self.withdraw() {
                let message = format!("the request could not be sent within {send_timeout:?}");
                let error = Error::new(Reason::Unavailable, message);
                return Some(Err(Failed::without_response(error, Happened::No)));
            }
            result = timeout_at(deadline, &mut self).await;
        }
        match result {
            Ok(Ok(response)) => Some(Ok(response)),
            Ok(Err(CallError { is_unread: true, .. })) => None,
            Ok(Err(CallError { sent, cause, .. })) => {
                Some(Err(Failed::without_response(connection_error(kind, sent, &cause), sent)))
            }
            Err(_) => {
                let sent = self.cancel();
                Some(Err(Failed::without_response(rpc::late(kind, sent), sent)))
            }
        }
    }

    /// Cancels the call. Returns `Unknown` if the server may have received the call, and `No` otherwise.
    pub fn cancel(&mut self) -> Happened {
        match self.withdraw() {
            true => Happened::No,
            // The call counts as in flight until its response arrives.
            false => Happened::Unknown,
        }
    }

    /// Cancels the call if it has not been sent yet. Returns whether the call was cancelled.
    pub fn withdraw(&mut self) -> bool {
        let is_withdrawn = self.shared.lock().calls.withdraw(self.id);
        is_withdrawn && self.shared.remove(self.id).is_some()
    }
}

impl<S: Service> Future for PendingCall<S> {
    type Output = CallResult<S>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CallResult<S>> {
        Pin::new(&mut self.result).poll(cx).map(|result| {
            self.is_complete = true;
            result.unwrap_or_else(|_| {
                let cause = "the client was closed".to_string();
                Err(CallError { sent: Happened::Unknown, is_unread: false, cause })
            })
        })
    }
}

impl<S: Service> Drop for PendingCall<S> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.cancel();
        }
    }
}

/// The stream of requests that the HTTP/2 connection sends. The second field is the session number.
///
/// Requests are queued only after the server has opened its side of the stream. A server that does not support
/// pipelines never opens it, so it never receives writes whose outcome would then be unknown.
#[derive(Debug)]
pub struct Requests<S: Service>(Arc<Shared<S>>, u64);

impl<S: Service> Stream for Requests<S> {
    type Item = S::Request;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.0.lock();
        if state.calls.session() != self.1 {
            return Poll::Ready(None);
        }
        let next = state.calls.pop_if(|_| true);
        if next.is_some() || (state.closed && state.calls.callers() == 0) {
            return Poll::Ready(next);
        }
        state.calls.park(cx);
        Poll::Pending
    }
}

/// Opens a pipeline, and passes the responses to their callers until the pipeline ends.
async fn run<S: Service>(session: Session<S>, channel: GatedChannel, metadata: MetadataMap) {
    let shared = session.shared.clone();
    let request = Request::from_parts(metadata, Extensions::new(), Requests(shared.clone(), session.number));
    let opened = tokio::time::timeout(OPEN_TIMEOUT, S::open(channel, request)).await;
    let mut responses = match opened {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => {
            let pause =
                if status.code() == Code::Unimplemented { PAUSE_IF_UNSUPPORTED } else { PAUSE_AFTER_FAILURE };
            return session.fail(pause, status.message());
        }
        Err(_) => return session.fail(PAUSE_AFTER_FAILURE, "the pipeline could not be opened in time"),
    };
    shared.lock().phase = Phase::Open;
    let cause = loop {
        match responses.message().await {
            Ok(Some(response)) if S::is_last(&response) => {
                // This is the last message. An error status can follow.
                let last = tokio::time::timeout(STATUS_TIMEOUT, responses.message()).await;
                let error = last.ok().and_then(Result::err);
                return session.close(S::id(&response), error.as_ref().map(Status::message));
            }
            Ok(Some(response)) => {
                if let Some(call) = shared.remove(S::id(&response)) {
                    // Ignore a failed send: the caller has cancelled the call.
                    let _ = call.result.send(Ok(response));
                }
            }
            Ok(None) => break "the stream ended".to_string(),
            Err(status) => break status.message().to_string(),
        }
    };
    session.fail(PAUSE_AFTER_FAILURE, &cause);
}

/// Returns the error for a call whose pipeline ended before the response arrived.
fn connection_error(kind: Kind, sent: Happened, cause: &str) -> Error {
    match (kind, sent) {
        (Kind::Write, Happened::Unknown) => Error::new(
            Reason::OutcomeUnknown,
            format!(
                "the connection failed after the write was sent, so it may have happened or may still happen: {cause}"
            ),
        ),
        _ => Error::new(Reason::Unavailable, format!("the node can't be reached: {cause}")),
    }
}

/// One of the pipeline's streams. The stream also ends if the session is dropped, for example because the runtime
/// stops.
struct Session<S: Service> {
    shared: Arc<Shared<S>>,
    number: u64,
    has_ended: bool,
}

impl<S: Service> Session<S> {
    /// Ends the session after an error.
    fn fail(mut self, pause: Duration, cause: &str) {
        self.end(pause, None, cause);
    }

    /// Ends the session after the server's last message, which reports that the server has read all requests up to the
    /// id `read_up_to`. If there is no error, the end was planned.
    fn close(mut self, read_up_to: u64, error: Option<&str>) {
        let (pause, cause) = match error {
            Some(error) => (PAUSE_AFTER_FAILURE, error),
            None => (PAUSE_AFTER_PLANNED_END, "the node ended the stream"),
        };
        self.end(pause, Some((read_up_to, error.is_none())), cause);
    }

    /// Ends the session, and fails all calls in flight. `read` contains the id of the last request that the server has
    /// read, and whether the end was planned. It is `None` if the server has not reported this.
    fn end(&mut self, pause: Duration, read: Option<(u64, bool)>, cause: &str) {
        self.has_ended = true;
        let mut state = self.shared.lock();
        state.phase = Phase::Unusable(Instant::now() + pause);
        state.bytes = 0;
        let calls = state.calls.end();
        // This also ends the stream of requests.
        let _wakeup = state.calls.wakeup();
        drop(state);
        for (id, sent, CallInFlight { result, .. }) in calls {
            let unread = read.filter(|(up_to, _)| id > *up_to);
            let sent = if unread.is_some() { Happened::No } else { sent };
            let is_unread = unread.is_some_and(|(_, is_planned)| is_planned);
            // Ignore a failed send: the caller has cancelled the call.
            let _ = result.send(Err(CallError { sent, is_unread, cause: cause.to_string() }));
        }
    }
}

impl<S: Service> Drop for Session<S> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.end(Duration::ZERO, None, "the task of the pipeline ended");
        }
    }
}

#[cfg(test)]
mod tests;
