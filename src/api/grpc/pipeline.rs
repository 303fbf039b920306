//! `Kv.Pipeline` and `Peer.Forward`: many concurrent calls on one stream, each answered as soon as it finishes.
//!
//! Each stream has its own task, which runs the calls even if the client doesn't read the responses. A slow client
//! therefore can't block resources that its calls use elsewhere, such as permits or buffer space in a connection to
//! another node.
//!
//! The number and the total size of unread responses are limited. When the number reaches its limit, the stream stops
//! reading requests. When the size reaches its limit, reads are rejected. Each call counts towards the limits on
//! in-flight calls and request bytes, and in the metrics, like a call that is sent separately.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use futures_util::future::{BoxFuture, select};
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::task::AtomicWaker;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::task::JoinHandle;
use tonic::{Request, Status, Streaming};

use crate::api::admission::origin::Origin;
use crate::api::admission::request_body::PartialMessage;
use crate::api::listen::stopped;
use crate::budget::fair_share::{Grant, Resource, Share};
use crate::error::{Error, Reason, Result, to_status};
use crate::limits::{
    FORWARDED_CALLS_MAX, PIPELINE_CALLS_MAX, PIPELINE_MESSAGE_BYTES_MAX, PIPELINES_PER_CONNECTION_MAX,
    STREAM_BYTES, STREAM_WINDOW,
};

/// Signals to a long-lived stream that the server is stopping. The dispatcher adds the signal to the request's
/// extensions.
#[derive(Debug, Clone)]
pub(in crate::api) struct ShutdownSignal(pub watch::Receiver<bool>);

/// What the two pipelines do differently.
pub(super) trait Calls: Send + 'static {
    type Request: Send;
    type Response: Message;
    /// Whether the calls come from another node, where each of them stands for another client.
    const IS_FORWARDED: bool;

    fn id(request: &Self::Request) -> u64;

    /// Returns about the encoded size of a response.
    fn encoded_bytes(response: &Self::Response) -> usize {
        response.encoded_len()
    }

    /// Returns the last message of a stream.
    fn closed(id: u64) -> Self::Response;

    /// Starts a request that has arrived in a buffer of `received` bytes. It has to fail if `is_open` is an error.
    fn start(
        &self,
        request: Self::Request,
        received: usize,
        origin: &Origin,
        is_open: Result<()>,
    ) -> Started<Self::Response>;
}

pub(super) struct Started<R> {
    /// The size of the request.
    pub bytes: usize,
    /// The running call, or the response that rejects it.
    pub call: Result<BoxFuture<'static, BufferedResponse<R>>, R>,
}

/// The response stream of one pipeline.
#[derive(Debug)]
pub struct Pipeline<R> {
    responses: mpsc::Receiver<Result<BufferedResponse<R>, Status>>,
    unread: Arc<UnreadResponses>,
    task: JoinHandle<()>,
}

/// A response that the client has not read yet.
#[derive(Debug)]
pub(super) struct BufferedResponse<R> {
    pub response: R,
    pub _grant: Grant,
}

impl<R: Message> BufferedResponse<R> {
    pub fn bytes(response: &R) -> usize {
        size_of::<Self>() + response.encoded_len()
    }

    /// Buffers a response regardless of the memory limit. Use this function if the call can no longer be rejected.
    pub fn unchecked(response: R, share: &Arc<Share>) -> Self {
        let _grant = share.reserve_unchecked(Resource::Responses, BufferedResponse::bytes(&response));
        BufferedResponse { response, _grant }
    }
}

/// Counts the responses that the client has not read yet.
#[derive(Debug, Default)]
struct UnreadResponses {
    count: AtomicUsize,
    /// Wakes the worker when the count drops.
    task: AtomicWaker,
}

impl<R: Message + 'static> Pipeline<R> {
    pub(super) fn new<C: Calls<Response = R>>(
        calls: C,
        request: Request<Streaming<C::Request>>,
    ) -> Result<Pipeline<R>> {
        let Origin { connection, caller, share, .. } = Origin::of(&request).clone();
        let permit = connection.pipelines.clone().try_acquire_owned().map_err(|_| {
            let message = format!(
                "this connection already has {PIPELINES_PER_CONNECTION_MAX} pipelines, which is the limit"
            );
            Error::new(Reason::Overloaded, message)
        })?;
        let stopping = match request.extensions().get::<ShutdownSignal>() {
            Some(ShutdownSignal(stopping)) => stopped(stopping.clone()).boxed(),
            // Requests that are created by tests have no signal.
            None => std::future::pending().boxed(),
        };
        let stopping = select(stopping, caller.rejected()).map(drop).boxed();
        let calls_max = if C::IS_FORWARDED { FORWARDED_CALLS_MAX } else { PIPELINE_CALLS_MAX };
        // The channel has room for the responses to all admitted calls and for the final `Closed` message. If a request
        // makes the stream fail, the error takes that request's slot.
        let (sender, responses) = mpsc::channel(calls_max + 1);
        let unread = Arc::new(UnreadResponses::default());
        let worker = Worker {
            calls,
            buffers: share.empty_grant(Resource::Streams),
            backlog: None,
            read_bytes: connection.read_bytes.subscribe(),
            origin: Origin::of(&request).clone(),
            _permit: permit,
            calls_max,
            partial: request.extensions().get::<Arc<PartialMessage>>().cloned(),
            requests: request.into_inner().boxed(),
            stopping,
            is_stopping: false,
            last_id: 0,
            had_large: false,
            in_flight: FuturesUnordered::new(),
            responses: sender,
            unread: unread.clone(),
        };
        Ok(Pipeline { responses, unread, task: tokio::spawn(worker.run()) })
    }
}

impl<R> Drop for Pipeline<R> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<R> Stream for Pipeline<R> {
    type Item = Result<R, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = ready!(self.responses.poll_recv(cx));
        if next.is_some() {
            self.unread.count.fetch_sub(1, Ordering::Relaxed);
            self.unread.task.wake();
        }
        Poll::Ready(next.map(|buffered| buffered.map(|buffered| buffered.response)))
    }
}

/// Runs the calls of one stream.
struct Worker<C: Calls> {
    calls: C,
    origin: Origin,
    _permit: OwnedSemaphorePermit,
    /// Maximum number of calls that are in flight or whose responses are unread.
    calls_max: usize,
    /// Counts the bytes of a request that has only partially arrived.
    partial: Option<Arc<PartialMessage>>,
    requests: BoxStream<'static, Result<C::Request, Status>>,
    /// Resolves when the server stops, or when the caller's token is no longer accepted.
    stopping: BoxFuture<'static, ()>,
    is_stopping: bool,
    last_id: u64,
    /// The memory by which the stream's buffers have grown. They never shrink.
    buffers: Grant,
    /// Whether a message was too large for the stream to keep its buffers. The stream then ends, to free them.
    had_large: bool,
    /// Set from a pause until the worker has read all requests that have arrived.
    backlog: Option<Backlog>,
    /// The number of bytes that the server has read from the connection.
    read_bytes: watch::Receiver<usize>,
    in_flight: FuturesUnordered<BoxFuture<'static, BufferedResponse<C::Response>>>,
    responses: mpsc::Sender<Result<BufferedResponse<C::Response>, Status>>,
    unread: Arc<UnreadResponses>,
}

/// The requests that wait in h2. Each of their frames keeps the buffer that it arrived in, together with any other input,
/// so all input of the connection counts.
struct Backlog {
    /// The stream ends when the server has read more from the connection. Each started request raises this limit.
    read_bytes_max: usize,
    exceeded: BoxFuture<'static, ()>,
    _grant: Grant,
}

const BACKLOG_BYTES_MAX: usize = 2 * STREAM_WINDOW as usize;

/// The size of the header of an HTTP/2 frame.
const FRAME_BYTES: usize = 9;

/// Why the worker stopped reading requests.
enum StopReason {
    /// The client has sent its last request.
    Read,
    /// The server is stopping, or ends the stream to free its buffers.
    Closed,
    Failed(Status),
}

/// How many requests the worker starts before it yields to other tasks.
const REQUESTS_PER_POLL: usize = 64;

impl<C: Calls> Worker<C> {
    async fn run(mut self) {
        let reason = poll_fn(|cx| self.poll_work(cx)).await;
        // Free the requests that will not be read.
        self.requests = stream::empty().boxed();
        while let Some(response) = self.in_flight.next().await {
            self.send(Ok(response));
        }
        if !matches!(reason, StopReason::Read) {
            // The ID of the last request shows the client which requests were not started.
            let response = C::closed(self.last_id);
            self.send(Ok(BufferedResponse::unchecked(response, &self.origin.share)));
        }
        if let StopReason::Failed(status) = reason {
            self.send(Err(status));
        }
    }

    fn send(&mut self, response: Result<BufferedResponse<C::Response>, Status>) {
        if let Ok(buffered) = &response {
            self.count_buffers(C::encoded_bytes(&buffered.response));
        }
        self.unread.count.fetch_add(1, Ordering::Relaxed);
        // Ignore a failed send. The channel has room for every response, so a send only fails if the receiver has been
        // dropped. In that case, this task is about to be aborted anyway.
        let _ = self.responses.try_send(response);
    }

    /// Reads requests and runs their calls. Resolves when the worker must stop reading requests.
    fn poll_work(&mut self, cx: &mut Context<'_>) -> Poll<StopReason> {
        for _ in 0..REQUESTS_PER_POLL {
            while let Poll::Ready(Some(response)) = self.in_flight.poll_next_unpin(cx) {
                self.send(Ok(response));
            }
            self.is_stopping = self.is_stopping || self.stopping.poll_unpin(cx).is_ready();
            // While a stopping node finishes its in-flight calls, it keeps reading new calls and rejects them.
            // Otherwise, they would have to wait for the last in-flight call to finish.
            if self.must_free_buffers() || (self.is_stopping && self.in_flight.is_empty()) {
                return Poll::Ready(StopReason::Closed);
            }
            if !self.has_room() {
                self.unread.task.register(cx.waker());
                if !self.has_room() {
                    return self.pause(cx);
                }
            }
            let Poll::Ready(request) = self.requests.poll_next_unpin(cx) else {
                self.backlog = None;
                return Poll::Pending;
            };
            let started = match request {
                Some(Ok(request)) => self.start(request),
                Some(Err(status)) => Err(status),
                None => return Poll::Ready(StopReason::Read),
            };
            if let Err(status) = started {
                return Poll::Ready(StopReason::Failed(status));
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Stops reading until calls have finished, if there is memory for the requests that arrive in the meantime.
    fn pause(&mut self, cx: &mut Context<'_>) -> Poll<StopReason> {
        self.partial.iter().for_each(|partial| partial.reset_timeout());
        if C::IS_FORWARDED {
            return Poll::Pending;
        }
        let backlog = match &mut self.backlog {
            Some(backlog) => backlog,
            none => {
                let Ok(_grant) = self.origin.share.reserve(Resource::Streams, BACKLOG_BYTES_MAX) else {
                    return Poll::Ready(StopReason::Closed);
                };
                let read_bytes_max = *self.read_bytes.borrow() + BACKLOG_BYTES_MAX;
                none.insert(Backlog { read_bytes_max, exceeded: std::future::pending().boxed(), _grant })
            }
        };
        let (mut read_bytes, max) = (self.read_bytes.clone(), backlog.read_bytes_max);
        backlog.exceeded = async move { drop(read_bytes.wait_for(|bytes| *bytes > max).await) }.boxed();
        backlog.exceeded.poll_unpin(cx).map(|()| StopReason::Closed)
    }

    /// Records that the buffers for requests and responses have to hold a message of this size.
    fn count_buffers(&mut self, bytes: usize) {
        let growth = (2 * bytes).saturating_sub(STREAM_BYTES / 2 + self.buffers.amount());
        self.had_large |=
            bytes > PIPELINE_MESSAGE_BYTES_MAX || (growth > 0 && self.buffers.try_add(growth).is_err());
    }

    /// Returns whether to end the stream after a large message. A stream between nodes only ends while it is idle, because
    /// otherwise all forwarded calls would have to wait for the slowest one.
    fn must_free_buffers(&self) -> bool {
        match C::IS_FORWARDED {
            true => self.had_large && self.in_flight.is_empty(),
            // The responses to writes are never refused, so only the end of the stream can limit them.
            false => self.had_large || self.origin.share.part(Resource::Responses) == 0,
        }
    }

    fn has_room(&self) -> bool {
        self.in_flight.len() + self.unread.count.load(Ordering::Relaxed) < self.calls_max
    }

    fn start(&mut self, request: C::Request) -> Result<(), Status> {
        let received = self.partial.as_ref().map_or(0, |partial| partial.decoded());
        if let Some(backlog) = &mut self.backlog {
            backlog.read_bytes_max += received + FRAME_BYTES;
        }
        let id = C::id(&request);
        if id <= self.last_id {
            let message = format!("request id {id} follows {}; ids must increase", self.last_id);
            return Err(to_status(&Error::new(Reason::InvalidArgument, message)));
        }
        let before = std::mem::replace(&mut self.last_id, id);
        // The user may have lost rights since the stream was opened.
        let mut is_open = self.origin.caller.refresh();
        if self.is_stopping {
            is_open = is_open
                .and(Err(Error::new(Reason::ShuttingDown, "the node is stopping, or has a new secret")));
        }
        let Started { bytes, call } = self.calls.start(request, received, &self.origin, is_open);
        self.count_buffers(bytes);
        match call {
            Ok(call) => self.in_flight.push(call),
            Err(response) => {
                match self.origin.share.reserve(Resource::Responses, BufferedResponse::bytes(&response)) {
                    Ok(_grant) => self.send(Ok(BufferedResponse { response, _grant })),
                    Err(error) => {
                        self.last_id = before;
                        return Err(to_status(&error));
                    }
                }
            }
        }
        Ok(())
    }
}
