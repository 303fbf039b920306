//! Response bodies. Their memory is limited, and they are aborted if the client does not read them.
//!
//! The client controls when the bytes of a response leave this process. It can keep its flow-control window closed, or
//! stop reading its socket, and still answer pings. Therefore:
//!
//! - *Accounting*: each chunk is counted for as long as this module, hyper or h2 refers to it. The reference lasts
//!   until the chunk has been written to the socket, which may be later than the end of the body.
//! - *Refusal*: a read starts only if there is room for its response. If the finished response still does not fit, it
//!   is replaced by an error. The response to a write is never replaced, because the write has already taken place. A
//!   batch of writes may have a large response, so it is only started if there is enough room.
//! - *Headers*: the headers and trailers of a response are counted, too, but can't be refused, because a refusal has
//!   headers. If they alone exceed the connection's share, the connection is closed.
//! - *Abort*: a body returns its data in pieces of [`PIECE_BYTES`]. If a piece is not sent in time, [`abort_if_unread`]
//!   drops the stream, which resets it and frees the data queued for it. The trailers of a large response are held back
//!   until all of its data has been sent, because the stream's future ends after the trailers. The future of a small
//!   response may end while the response is still queued. If such a response is stuck, the whole connection is closed
//!   ([`Lingering`]). HTTP has no trailers, so there the last piece counts as a small response.
//!
//! The result of a get is not counted until it has been encoded, which happens as soon as the runtime polls the call.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use hyper::body::{Body, Frame, SizeHint};
use prometheus::IntCounter;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};
use tonic::codegen::http::{HeaderMap, HeaderValue, Method as Verb, Response, header};
use tonic::{Code, Status};

use super::connection_state::Connection;
use super::request_body::CallGrants;
use crate::access::{Effect, Lifetime, Method, Right, Size};
use crate::api::listen::stopped;
use crate::budget::fair_share::{Grant, Resource, Share};
use crate::error::{EXCERPT_BYTES_MAX, Error, Happened, Reason, Result, from_status, to_status};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::metrics;

/// The number of bytes that a body yields at a time, enough for four HTTP/2 frames. A client must read this much within
/// the idle limit, or the response is aborted.
const PIECE_BYTES: usize = 64 * 1024;

/// The memory that h2 needs to queue a chunk of data, in bytes.
const CHUNK_BYTES: usize = 512;

/// The memory that h2 needs to queue the headers and trailers of a response, without the text of an error, in bytes.
const HEADERS_BYTES: usize = 2048;

/// Unless its user is overdrawn, a connection may queue this many bytes of headers: enough for the responses that it
/// writes together.
const QUEUED_HEADERS_BYTES_MIN: usize = 160 * 1024;

/// Checks that there is enough response memory to start a call.
///
/// # Errors
/// Returns [`Reason::Overloaded`] if there is not.
pub(in crate::api) fn check_room(method: &Method, share: &Share) -> Result<()> {
    match (method.response, method.effect) {
        (Size::Large, _) => share.check_room(Resource::Responses, MESSAGE_BYTES_MAX),
        // An oversized response is refused once its size is known.
        (Size::Small, Effect::Read) => share.check_room(Resource::Responses, 0),
        (Size::Small, Effect::Write) => Ok(()),
    }
}

/// Counts one connection's small responses that have not left the process. There are two age groups: responses created
/// since the last tick, and older ones.
#[derive(Debug, Default)]
pub(in crate::api) struct Lingering {
    now: AtomicUsize,
    counts: [AtomicUsize; 2],
    /// The memory for the headers of all responses that have not left the process, in bytes.
    header_bytes: AtomicUsize,
}

impl Lingering {
    /// Waits until a response is stuck, and returns the number of stuck responses. A response is stuck if it has not
    /// been sent after `limit`; it may take up to twice as long to detect this.
    pub async fn wait_until_stuck(&self, limit: Duration) -> usize {
        let mut tick = tokio::time::interval_at(Instant::now() + limit, limit);
        // Delay missed ticks, because a burst of ticks would make every response look old.
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            if let Some(old) = self.tick() {
                return old;
            }
        }
    }

    /// Returns the number of responses that already existed at the last tick, or `None` if there are none.
    fn tick(&self) -> Option<usize> {
        let before = 1 - self.now.load(Ordering::Relaxed);
        let old = self.counts[before].load(Ordering::Relaxed);
        if old > 0 {
            return Some(old);
        }
        self.now.store(before, Ordering::Relaxed);
        None
    }
}

/// Counts the large chunks of one body that have not left the process.
#[derive(Debug, Default)]
struct UnsentChunks {
    chunks: AtomicUsize,
    body: AtomicWaker,
}

#[derive(Debug)]
enum Counter {
    Lingering(Arc<Lingering>, usize),
    UnsentChunks(Arc<UnsentChunks>),
}

/// The memory for the headers and trailers of a response.
#[derive(Debug)]
struct QueuedHeaders {
    grant: Grant,
    lingering: Arc<Lingering>,
}

impl QueuedHeaders {
    fn new(text_bytes: usize, share: &Arc<Share>, connection: &Connection) -> QueuedHeaders {
        let (bytes, lingering) = (HEADERS_BYTES + text_bytes, connection.lingering.clone());
        let queued = lingering.header_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let is_excessive = |allowed| queued > allowed && queued > share.part(Resource::Responses);
        if is_excessive(QUEUED_HEADERS_BYTES_MIN) || (is_excessive(4 * HEADERS_BYTES) && share.is_overdrawn())
        {
            connection.overflow.notify_one();
        }
        QueuedHeaders { grant: share.reserve_unchecked(Resource::Responses, bytes), lingering }
    }
}

impl Drop for QueuedHeaders {
    fn drop(&mut self) {
        self.lingering.header_bytes.fetch_sub(self.grant.amount(), Ordering::Relaxed);
    }
}

/// A chunk of response data that is sent in pieces, or the message of an error. It is dropped when it has been sent.
struct Chunk {
    data: Bytes,
    counter: Counter,
    _grant: Option<Grant>,
    /// Set for the first chunk of a response, and for an error.
    _headers: Option<QueuedHeaders>,
}

impl Counter {
    fn lingering(lingering: &Arc<Lingering>) -> Counter {
        let now = lingering.now.load(Ordering::Relaxed);
        lingering.counts[now].fetch_add(1, Ordering::Relaxed);
        Counter::Lingering(lingering.clone(), now)
    }

    fn unsent(unsent: &Arc<UnsentChunks>) -> Counter {
        unsent.chunks.fetch_add(1, Ordering::AcqRel);
        Counter::UnsentChunks(unsent.clone())
    }
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        match &self.counter {
            Counter::Lingering(lingering, age_group) => {
                lingering.counts[*age_group].fetch_sub(1, Ordering::Relaxed);
            }
            Counter::UnsentChunks(unsent) => {
                unsent.chunks.fetch_sub(1, Ordering::AcqRel);
                unsent.body.wake();
            }
        }
    }
}

/// The progress of a response body, which [`abort_if_unread`] observes. The number is odd while a piece is waiting to be
/// sent, and different for each piece.
#[derive(Debug, Clone, Default)]
struct Progress(Arc<AtomicUsize>);

impl Progress {
    fn set_pending(&self, is_pending: bool) {
        if is_pending != (self.0.load(Ordering::Relaxed) % 2 == 1) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn pending_piece(&self) -> Option<usize> {
        Some(self.0.load(Ordering::Relaxed)).filter(|number| number % 2 == 1)
    }
}

tokio::task_local! {
    /// The progress of the stream that is being polled.
    static PROGRESS: Progress;
}

fn set_pending(is_pending: bool) {
    let _ = PROGRESS.try_with(|progress| progress.set_pending(is_pending));
}

/// Runs an HTTP/2 stream or an HTTP/1.1 connection. Aborts it, and counts that in `aborted`, if the client reads nothing of
/// the response for `idle`.
pub(in crate::api) async fn abort_if_unread(
    stream: impl Future<Output = ()>,
    idle: Duration,
    aborted: IntCounter,
) {
    let progress = Progress::default();
    let mut stream = pin!(PROGRESS.scope(progress.clone(), stream));
    // The timer is only created when a piece has to wait, because most pieces are sent immediately.
    let mut timeout: Option<(usize, Pin<Box<Sleep>>)> = None;
    poll_fn(|cx| {
        if stream.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        let Some(piece) = progress.pending_piece() else {
            timeout = None;
            return Poll::Pending;
        };
        let (of, timeout) = timeout.get_or_insert_with(|| (piece, Box::pin(tokio::time::sleep(idle))));
        if *of != piece {
            *of = piece;
            timeout.as_mut().reset(Instant::now() + idle);
        }
        ready!(timeout.as_mut().poll(cx));
        aborted.inc();
        Poll::Ready(())
    })
    .await;
}

/// The call that a response belongs to.
pub(in crate::api) struct CallState {
    pub call: metrics::CallTimer,
    /// `None` if the call was rejected before it started.
    pub method: Option<&'static Method>,
    pub connection: Arc<Connection>,
    pub share: Arc<Share>,
    /// The call's resources, which are released when the response ends.
    pub _grants: Option<Arc<CallGrants>>,
    /// Resolves to an error when the caller has lost the right to receive the rest.
    pub revoked: Option<BoxFuture<'static, Error>>,
}

impl CallState {
    /// Returns the state of a request that holds no resources, such as a rejected one.
    pub fn without_method(
        call: metrics::CallTimer,
        share: Arc<Share>,
        connection: Arc<Connection>,
    ) -> CallState {
        CallState { call, method: None, connection, share, _grants: None, revoked: None }
    }
}

/// The body of a response of the HTTP API.
pub(in crate::api) enum Content {
    Complete(Bytes),
    /// The function encodes the error that ends the stream.
    Stream(tonic::body::Body, fn(&Error) -> Bytes),
}

impl From<Bytes> for Content {
    fn from(data: Bytes) -> Content {
        Content::Complete(data)
    }
}

/// The body of a response. In gRPC, the trailers carry the status of the call; a response without a body carries it in the
/// headers.
pub(in crate::api) struct ResponseBody {
    inner: tonic::body::Body,
    state: CallState,
    /// Whether the headers are counted. Until then, the memory of the call covers them.
    has_chunks: bool,
    /// Set for the streams of the HTTP API, which end with an event instead of trailers.
    last_event: Option<fn(&Error) -> Bytes>,
    /// The unsent rest of the current chunk.
    chunk: Bytes,
    unsent: Arc<UnsentChunks>,
    /// The trailers, which are held back until `unsent` is empty.
    trailers: Option<Frame<Bytes>>,
    /// Set for long-lived streams. Resolves when the server stops, which ends the response.
    stopped: Option<BoxFuture<'static, ()>>,
    ended: bool,
}

impl ResponseBody {
    /// `stopping` is set for streams without a natural end.
    fn new(
        inner: tonic::body::Body,
        state: CallState,
        stopping: Option<watch::Receiver<bool>>,
    ) -> ResponseBody {
        ResponseBody {
            inner,
            state,
            has_chunks: false,
            last_event: None,
            chunk: Bytes::new(),
            unsent: Arc::default(),
            trailers: None,
            stopped: stopping.map(|stopping| stopped(stopping).boxed()),
            ended: false,
        }
    }

    /// Wraps the body of a gRPC response.
    pub fn wrap(
        response: Response<tonic::body::Body>,
        state: CallState,
        stopping: Option<watch::Receiver<bool>>,
    ) -> Response<ResponseBody> {
        let (mut parts, inner) = response.into_parts();
        let mut body = ResponseBody::new(inner, state, stopping);
        body.record_status(&mut parts.headers);
        Response::from_parts(parts, body)
    }

    /// Wraps the body of a response of the HTTP API. Complete content is never refused.
    pub fn of_http(
        response: Response<Content>,
        verb: &Verb,
        state: CallState,
        stopping: Option<watch::Receiver<bool>>,
    ) -> Response<ResponseBody> {
        let (mut parts, content) = response.into_parts();
        let mut body = ResponseBody::new(tonic::body::Body::empty(), state, stopping);
        let has_no_data =
            verb == Verb::HEAD || matches!(&content, Content::Complete(data) if data.is_empty());
        if has_no_data && let Some(value) = parts.headers.get_mut(header::CONTENT_TYPE) {
            body.count_until_written(value, value.len(), 0);
        }
        match content {
            Content::Complete(data) => body.start_last_chunk(data),
            Content::Stream(inner, last_event) => (body.inner, body.last_event) = (inner, Some(last_event)),
        }
        Response::from_parts(parts, body)
    }

    /// Records the status in `headers`, if there is one. An error is counted until h2 has written it.
    fn record_status(&mut self, headers: &mut HeaderMap) {
        let CallState { call, method, connection, share, .. } = &mut self.state;
        let Some(status) = headers.get("grpc-status") else { return };
        let code = Code::from_bytes(status.as_bytes());
        call.answered(code);
        if code == Code::ResourceExhausted && method.is_some() {
            connection.slow_down(share);
        }
        let text_bytes = headers.values().map(HeaderValue::len).sum();
        let has_details = headers.contains_key("grpc-status-details-bin");
        let Some(message) = headers.get_mut("grpc-message") else { return };
        // The libraries that implement the standard services repeat any input in their errors.
        let is_cut = !has_details && method.is_some_and(|method| method.path.starts_with("/grpc."));
        let length = if is_cut { message.len().min(EXCERPT_BYTES_MAX) } else { message.len() };
        self.count_until_written(message, length, text_bytes);
    }

    /// Cuts `value` to `length` bytes, and counts its headers for as long as it exists.
    fn count_until_written(&self, value: &mut HeaderValue, length: usize, text_bytes: usize) {
        let CallState { connection, share, .. } = &self.state;
        let chunk = Chunk {
            data: Bytes::copy_from_slice(&value.as_bytes()[..length]),
            counter: Counter::lingering(&connection.lingering),
            _grant: None,
            _headers: Some(QueuedHeaders::new(text_bytes, share, connection)),
        };
        if let Ok(counted) = HeaderValue::from_maybe_shared(Bytes::from_owner(chunk)) {
            *value = counted;
            // Otherwise, HPACK would keep the value in its table after it has been written.
            value.set_sensitive(true);
        }
    }

    fn start_last_chunk(&mut self, data: Bytes) {
        let grant = self.state.share.reserve_unchecked(Resource::Responses, data.len() + CHUNK_BYTES);
        self.set_chunk(data, grant);
        self.ended = true;
    }

    /// Starts to send a chunk of data, if there is memory for it.
    fn start_chunk(&mut self, data: Bytes) -> Result<()> {
        let CallState { method, share, _grants: grants, .. } = &self.state;
        // A forwarded call has reserved its response until the body ends, which waits for large chunks.
        let is_reserved =
            data.len() > PIECE_BYTES && grants.as_ref().is_some_and(|grants| grants.response.get().is_some());
        let bytes = if is_reserved { CHUNK_BYTES } else { data.len() + CHUNK_BYTES };
        let grant = match method.map(|method| method.effect) {
            Some(Effect::Read) => share.reserve(Resource::Responses, bytes)?,
            Some(Effect::Write) | None => share.reserve_unchecked(Resource::Responses, bytes),
        };
        self.set_chunk(data, grant);
        Ok(())
    }

    fn set_chunk(&mut self, data: Bytes, grant: Grant) {
        let CallState { method, connection, share, .. } = &self.state;
        // A watch always has more to send, so it can be aborted without closing the connection.
        let is_watch = method.is_some_and(|it| (it.right, it.lifetime) == (Right::Keys, Lifetime::Endless));
        let counter = match data.len() > PIECE_BYTES || is_watch {
            true => Counter::unsent(&self.unsent),
            false => Counter::lingering(&connection.lingering),
        };
        let is_first = !std::mem::replace(&mut self.has_chunks, true);
        let _headers = is_first.then(|| QueuedHeaders::new(0, share, connection));
        self.chunk = Bytes::from_owner(Chunk { data, counter, _grant: Some(grant), _headers });
    }

    fn piece(&mut self) -> Poll<Option<std::result::Result<Frame<Bytes>, Status>>> {
        set_pending(true);
        let mut piece = self.chunk.split_to(self.chunk.len().min(PIECE_BYTES));
        if self.ended && self.chunk.is_empty() {
            // The body is not polled again, so it can't observe whether this piece is sent.
            set_pending(false);
            let counter = Counter::lingering(&self.state.connection.lingering);
            piece = Bytes::from_owner(Chunk { data: piece, counter, _grant: None, _headers: None });
        }
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn trailers(&mut self, cx: &Context<'_>) -> Poll<Option<std::result::Result<Frame<Bytes>, Status>>> {
        self.unsent.body.register(cx.waker());
        if self.unsent.chunks.load(Ordering::Acquire) > 0 {
            set_pending(true);
            return Poll::Pending;
        }
        set_pending(false);
        let mut frame = self.trailers.take();
        // Record the status only when the trailers are sent. An aborted response never sends them, and its call counts
        // as cancelled.
        if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
            self.record_status(trailers);
        }
        Poll::Ready(frame.map(Ok))
    }

    /// Ends the response with an error.
    fn fail(&mut self, error: &Error) -> Poll<Option<std::result::Result<Frame<Bytes>, Status>>> {
        if let Some(last_event) = self.last_event {
            self.state.call.answered(error.reason.row().grpc);
            self.start_last_chunk(last_event(error));
            return self.piece();
        }
        self.ended = true;
        let mut trailers = HeaderMap::new();
        let added = to_status(error).add_header(&mut trailers);
        self.record_status(&mut trailers);
        Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, Status>>> {
        if self.trailers.is_some() {
            return self.trailers(cx);
        }
        // A poll for the next piece means that the previous one was sent.
        set_pending(false);
        if !self.chunk.is_empty() {
            return self.piece();
        }
        if self.ended {
            return Poll::Ready(None);
        }
        // Check this before sending more data, which may have been read while the caller still had the right to receive
        // it.
        if let Some(revoked) = &mut self.state.revoked
            && let Poll::Ready(error) = revoked.as_mut().poll(cx)
        {
            return self.fail(&error);
        }
        match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                Ok(data) if data.is_empty() => Poll::Ready(Some(Ok(Frame::data(data)))),
                Ok(data) => match self.start_chunk(data) {
                    Ok(()) => self.piece(),
                    Err(error) => self.fail(&error),
                },
                Err(frame) => {
                    self.trailers = Some(frame);
                    self.trailers(cx)
                }
            },
            Poll::Ready(Some(Err(status))) if self.last_event.is_some() => {
                self.fail(&from_status(&status, Happened::No))
            }
            Poll::Ready(Some(Err(status))) => {
                self.state.call.answered(status.code());
                Poll::Ready(Some(Err(status)))
            }
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending => {
                let Some(stopped) = &mut self.stopped else { return Poll::Pending };
                ready!(stopped.as_mut().poll(cx));
                self.fail(&Error::new(Reason::ShuttingDown, "the node is stopping, or has a new secret"))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.chunk.is_empty() && self.trailers.is_none() && (self.ended || self.inner.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        if self.ended { SizeHint::with_exact(self.chunk.len() as u64) } else { self.inner.size_hint() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_stuck_after_a_whole_interval() {
        let lingering = Arc::new(Lingering::default());
        let chunk = || {
            let counter = Counter::lingering(&lingering);
            Chunk { data: Bytes::new(), counter, _grant: None, _headers: None }
        };
        // Responses that are sent in time are not stuck, even if there is a response at every tick.
        let mut last = chunk();
        for _ in 0..5 {
            assert_eq!(lingering.tick(), None);
            last = chunk();
        }
        let more = chunk();
        assert_eq!(lingering.tick(), None);
        assert_eq!(lingering.tick(), Some(2));
        drop((last, more));
        assert_eq!(lingering.tick(), None);
    }
}
