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
//! - *Abort*: a body returns its data in pieces of [`PIECE_BYTES`]. If a piece is not sent in time, [`abort_if_unread`]
//!   drops the stream, which resets it and frees the data queued for it. The trailers of a large response are held back
//!   until all of its data has been sent, because the stream's future ends after the trailers. The future of a small
//!   response may end while the response is still queued. If such a response is stuck, the whole connection is closed
//!   ([`Lingering`]).
//!
//! A read's result is not counted until it has been encoded, which happens as soon as the runtime polls the call.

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
use prometheus::{IntCounter, IntGauge};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use super::fair_share::{Connection, Grant, QuotaExceeded, Share};
use super::request_body::CallGrants;
use crate::error::{Error, Reason, Result, to_status};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::metrics;
use crate::service::server::listen::stopped;

/// The number of bytes that a body yields at a time, enough for four HTTP/2 frames. A client must read this much within
/// the idle limit, or the response is aborted.
const PIECE_BYTES: usize = 64 * 1024;

/// Counts and limits the memory that one connection's responses use.
#[derive(Debug, Clone)]
pub(in crate::service) struct ResponseMemory {
    held: IntGauge,
    share: Share,
}

/// Reserved response memory. It is released when the lease is dropped.
#[derive(Debug)]
pub(in crate::service) struct Lease {
    held: IntGauge,
    bytes: i64,
    _grant: Grant,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.held.sub(self.bytes);
    }
}

impl ResponseMemory {
    /// Creates the accounting for one connection. `held` is the gauge for the response memory of all connections.
    pub fn new(held: IntGauge, share: Share) -> ResponseMemory {
        ResponseMemory { held, share }
    }

    /// Checks that `bytes` could be reserved, without reserving them.
    ///
    /// # Errors
    /// Returns [`Reason::Overloaded`] if they don't fit.
    pub fn check_room(&self, bytes: usize) -> Result<()> {
        self.share.check_room(bytes).map_err(overloaded)
    }

    /// Reserves `bytes` regardless of the limit.
    pub fn reserve_unchecked(&self, bytes: usize) -> Lease {
        self.lease(self.share.reserve_unchecked(bytes), bytes)
    }

    /// Reserves `bytes` if they fit.
    ///
    /// # Errors
    /// Returns [`Reason::Overloaded`] if they don't fit.
    pub fn try_reserve(&self, bytes: usize) -> Result<Lease> {
        Ok(self.lease(self.share.reserve(bytes).map_err(overloaded)?, bytes))
    }

    fn lease(&self, grant: Grant, bytes: usize) -> Lease {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.held.add(bytes);
        Lease { held: self.held.clone(), bytes, _grant: grant }
    }
}

fn overloaded(QuotaExceeded { total, own, part, max }: QuotaExceeded) -> Error {
    let message = format!(
        "unread responses hold {total} bytes, {own} of them on this connection, whose share is currently {part}; \
         the total limit is {max}"
    );
    Error::new(Reason::Overloaded, message)
}

/// The limits that apply to the response to a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::service) struct Bound {
    /// The response memory that must be free before the call starts, in bytes. `None` if the call always starts.
    pub room: Option<usize>,
    /// Whether the finished response may be replaced by an error.
    pub refusable: bool,
}

/// Returns the limits for the method at `path`.
pub(in crate::service) fn bound(path: &str) -> Bound {
    match path {
        "/rushkv.RushKV/Put"
        | "/rushkv.RushKV/Delete"
        | "/rushkv.RushKV/Join"
        | "/rushkv.RushKV/Leave"
        | "/rushkv.v1.Kv/Put"
        | "/rushkv.v1.Kv/Delete"
        | "/rushkv.v1.Kv/Touch"
        | "/rushkv.v1.Kv/Add"
        // A pipeline also returns the responses to writes, which must not be refused. It refuses reads itself.
        | "/rushkv.v1.Kv/Pipeline"
        | "/rushkv.v1.Cluster/Join"
        | "/rushkv.v1.Cluster/Leave"
        | "/rushkv.v1.Maintenance/ApplyPlan"
        | "/rushkv.v1.Maintenance/ChangeSetting"
        | "/rushkv.v1.Maintenance/ControlMoves"
        | "/rushkv.v1.Maintenance/Drain"
        | "/rushkv.v1.Maintenance/ReplaceNode"
        | "/rushkv.v1.Users/AddUser"
        | "/rushkv.v1.Users/SetRules"
        | "/rushkv.v1.Users/RemoveUser"
        | "/rushkv.v1.Users/AddToken"
        | "/rushkv.v1.Users/RevokeToken"
        | "/rushkv.v1.Peer/Propose"
        | "/rushkv.v1.Peer/Prepare"
        | "/rushkv.v1.Peer/Admit"
        | "/rushkv.v1.Peer/Dissolve"
        | "/rushkv.v1.Transport/Exchange" => Bound { room: None, refusable: false },
        "/rushkv.v1.Kv/BatchWrite" => Bound { room: Some(MESSAGE_BYTES_MAX), refusable: false },
        // The response may be small, so start the call even if no memory is free. An oversized response is refused once
        // its size is known.
        "/rushkv.RushKV/Get" | "/rushkv.v1.Kv/Get" => Bound { room: Some(0), refusable: true },
        "/rushkv.v1.Kv/BatchGet"
        | "/rushkv.v1.Kv/Scan"
        | "/rushkv.v1.Peer/ReadKeys"
        | "/rushkv.v1.Peer/ReadRange" => Bound { room: Some(MESSAGE_BYTES_MAX), refusable: true },
        // Responses to health checks are small, and they matter most when the node is overloaded.
        path if path.starts_with("/grpc.health.") => Bound { room: None, refusable: false },
        _ => Bound { room: Some(0), refusable: true },
    }
}

/// Counts one connection's small responses that have not left the process. There are two age groups: responses created
/// since the last tick, and older ones.
#[derive(Debug, Default)]
pub(in crate::service) struct Lingering {
    now: AtomicUsize,
    counts: [AtomicUsize; 2],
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

/// A chunk of response data that is sent in pieces. It is dropped when all pieces have been sent.
struct Chunk {
    data: Bytes,
    counter: Counter,
    _lease: Lease,
}

impl Chunk {
    fn new(data: Bytes, lease: Lease, lingering: &Arc<Lingering>, unsent: &Arc<UnsentChunks>) -> Chunk {
        let counter = if data.len() > PIECE_BYTES {
            unsent.chunks.fetch_add(1, Ordering::AcqRel);
            Counter::UnsentChunks(unsent.clone())
        } else {
            let now = lingering.now.load(Ordering::Relaxed);
            lingering.counts[now].fetch_add(1, Ordering::Relaxed);
            Counter::Lingering(lingering.clone(), now)
        };
        Chunk { data, counter, _lease: lease }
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

/// Runs an HTTP/2 stream. Aborts it, and counts that in `aborted`, if the client reads nothing of the response for
/// `idle`.
pub(in crate::service) async fn abort_if_unread(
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

/// Events that end a response before the service has finished it.
pub(in crate::service) struct End {
    /// Set for streams without a natural end. Becomes true when the server stops.
    pub stopping: Option<watch::Receiver<bool>>,
    /// Resolves to an error when the caller has lost the right to receive the rest.
    pub revoked: Option<BoxFuture<'static, Error>>,
}

/// The body of a response. The trailers carry the status of the call; a response without a body carries it in the
/// headers.
pub(in crate::service) struct ResponseBody {
    inner: tonic::body::Body,
    call: metrics::Call,
    /// The call's resources, which are released when the response ends.
    _grants: Arc<CallGrants>,
    memory: ResponseMemory,
    refusable: bool,
    lingering: Arc<Lingering>,
    progress: Progress,
    /// The unsent rest of the current chunk.
    chunk: Bytes,
    unsent: Arc<UnsentChunks>,
    /// The trailers, which are held back until `unsent` is empty.
    trailers: Option<Frame<Bytes>>,
    /// Set for long-lived streams. Resolves when the server stops, which ends the response.
    stopped: Option<BoxFuture<'static, ()>>,
    revoked: Option<BoxFuture<'static, Error>>,
    ended: bool,
}

impl ResponseBody {
    /// Creates the body of a response. Must be called while the stream is being polled, because the progress is stored
    /// in a task-local variable.
    pub fn new(
        response: (&HeaderMap, tonic::body::Body),
        mut call: metrics::Call,
        grants: Arc<CallGrants>,
        memory: ResponseMemory,
        connection: &Connection,
        refusable: bool,
        end: End,
    ) -> ResponseBody {
        let (headers, inner) = response;
        if let Some(code) = code(headers) {
            call.answered(code);
        }
        ResponseBody {
            inner,
            call,
            _grants: grants,
            memory,
            refusable,
            lingering: connection.lingering.clone(),
            progress: PROGRESS.try_with(Clone::clone).unwrap_or_default(),
            chunk: Bytes::new(),
            unsent: Arc::default(),
            trailers: None,
            stopped: end.stopping.map(|stopping| stopped(stopping).boxed()),
            revoked: end.revoked,
            ended: false,
        }
    }

    fn piece(&mut self) -> Poll<Option<std::result::Result<Frame<Bytes>, Status>>> {
        self.progress.set_pending(true);
        let piece = self.chunk.split_to(self.chunk.len().min(PIECE_BYTES));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn trailers(&mut self, cx: &Context<'_>) -> Poll<Option<std::result::Result<Frame<Bytes>, Status>>> {
        self.unsent.body.register(cx.waker());
        if self.unsent.chunks.load(Ordering::Acquire) > 0 {
            self.progress.set_pending(true);
            return Poll::Pending;
        }
        self.progress.set_pending(false);
        let frame = self.trailers.take();
        // Record the status only when the trailers are sent. An aborted response never sends them, and its call counts
        // as cancelled.
        if let Some(code) = frame.as_ref().and_then(|frame| code(frame.trailers_ref()?)) {
            self.call.answered(code);
        }
        Poll::Ready(frame.map(Ok))
    }

    /// Ends the response with an error.
    fn fail(&mut self, error: &Error) -> Poll<Option<std::result::Result<Frame<Bytes>, Status>>> {
        self.ended = true;
        let status = to_status(error);
        self.call.answered(status.code());
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}

fn code(headers: &HeaderMap) -> Option<Code> {
    headers.get("grpc-status").map(|status| Code::from_bytes(status.as_bytes()))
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
        self.progress.set_pending(false);
        if !self.chunk.is_empty() {
            return self.piece();
        }
        if self.ended {
            return Poll::Ready(None);
        }
        // Check this before sending more data, which may have been read while the caller still had the right to receive
        // it.
        if let Some(revoked) = &mut self.revoked
            && let Poll::Ready(error) = revoked.as_mut().poll(cx)
        {
            return self.fail(&error);
        }
        match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                Ok(data) if data.is_empty() => Poll::Ready(Some(Ok(Frame::data(data)))),
                Ok(data) => {
                    let lease = if self.refusable {
                        self.memory.try_reserve(data.len())
                    } else {
                        Ok(self.memory.reserve_unchecked(data.len()))
                    };
                    match lease {
                        Ok(lease) => {
                            let chunk = Chunk::new(data, lease, &self.lingering, &self.unsent);
                            self.chunk = Bytes::from_owner(chunk);
                            self.piece()
                        }
                        Err(error) => self.fail(&error),
                    }
                }
                Err(frame) => {
                    self.trailers = Some(frame);
                    self.trailers(cx)
                }
            },
            Poll::Ready(Some(Err(status))) => {
                self.call.answered(status.code());
                Poll::Ready(Some(Err(status)))
            }
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending => {
                let Some(stopped) = &mut self.stopped else { return Poll::Pending };
                ready!(stopped.as_mut().poll(cx));
                self.fail(&Error::new(Reason::ShuttingDown, "the node is stopping"))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.chunk.is_empty() && self.trailers.is_none() && (self.ended || self.inner.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access;
    use crate::service::admission::fair_share::Pool;

    #[test]
    fn responses_to_writes_are_never_refused() {
        for (path, _) in access::METHODS {
            let call = path.rsplit('/').next().unwrap();
            let writes = [
                "Put",
                "Delete",
                "Touch",
                "Add",
                "BatchWrite",
                "Join",
                "Leave",
                "ApplyPlan",
                "ChangeSetting",
                "ControlMoves",
                "Drain",
                "ReplaceNode",
                "Propose",
                "Prepare",
                "Admit",
                "Dissolve",
                "Exchange",
                "Pipeline",
                "AddUser",
                "SetRules",
                "RemoveUser",
                "AddToken",
                "RevokeToken",
            ]
            .contains(&call);
            assert!(!writes || !bound(path).refusable, "{path}");
            assert!(writes || bound(path).refusable || path.starts_with("/grpc.health."), "{path}");
        }
    }

    #[test]
    fn response_memory_is_bounded_and_released() {
        let held = IntGauge::new("held", "Bytes of responses.").unwrap();
        let memory = ResponseMemory::new(held.clone(), Pool::new(20, 1).share());
        let six = memory.try_reserve(6).unwrap();
        memory.check_room(8).unwrap();
        assert_eq!(memory.check_room(9).unwrap_err().reason, Reason::Overloaded);
        assert_eq!(memory.try_reserve(9).unwrap_err().reason, Reason::Overloaded);
        let write = memory.reserve_unchecked(100);
        assert_eq!(held.get(), 106);
        drop((six, write));
        assert_eq!(held.get(), 0);
    }

    #[test]
    fn a_response_is_stuck_after_a_whole_interval() {
        let lingering = Arc::new(Lingering::default());
        let memory = ResponseMemory::new(
            IntGauge::new("held", "Bytes of responses.").unwrap(),
            Pool::new(10, 1).share(),
        );
        let chunk = || {
            let data = Bytes::from_static(b"small");
            Chunk::new(data, memory.reserve_unchecked(5), &lingering, &Arc::default())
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
