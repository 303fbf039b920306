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
use prost::Message as _;
use rushkv_protocol::pipeline::{ForwardTerms, Service};
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::task::JoinHandle;
use tonic::{Code, Request, Status};

use super::kv;
use crate::api::Backend;
use crate::api::admission::gate::check_cluster;
use crate::api::admission::origin::Origin;
use crate::api::admission::request_body::PartialMessage;
use crate::api::deadline::Clock;
use crate::api::entry::{Api, Get, check_write};
use crate::api::listen::stopped;
use crate::api::wire;
use crate::budget::allowance::Allowance;
use crate::budget::current_user::forwarded_for;
use crate::budget::deadline::Deadlines;
use crate::budget::fair_share::{Grant, Resource, Share};
use crate::error::{Error, Happened, Reason, Result, to_status};
use crate::kv::txn::response_bytes;
use crate::kv::{Txn, Write};
use crate::limits::{
    CALL_BYTES, FORWARDED_CALLS_MAX, PIPELINE_CALLS_MAX, PIPELINE_MESSAGE_BYTES_MAX,
    PIPELINES_PER_CONNECTION_MAX, STREAM_BYTES, STREAM_WINDOW,
};
use crate::metrics;
use crate::proto::v1;
use crate::proto::v1::pipeline_request::Call;
use crate::proto::v1::pipeline_response::Outcome;
use crate::proto::v1::write_operation::Operation;
use crate::request::{Attempt, Routed};
use crate::transport::{CLUSTER, Leader};

/// Signals to a long-lived stream that the server is stopping. The dispatcher adds the signal to the request's
/// extensions.
#[derive(Debug, Clone)]
pub(in crate::api) struct ShutdownSignal(pub watch::Receiver<bool>);

type Response = v1::PipelineResponse;

/// The calls of a stream. Only those of other nodes have terms.
type Requests = BoxStream<'static, Result<(v1::PipelineRequest, ForwardTerms), Status>>;

/// The response stream of one pipeline.
#[derive(Debug)]
pub struct Pipeline {
    responses: mpsc::Receiver<Result<BufferedResponse, Status>>,
    unread: Arc<UnreadResponses>,
    task: JoinHandle<()>,
}

/// A response that the client has not read yet.
#[derive(Debug)]
struct BufferedResponse {
    response: Response,
    _grant: Grant,
}

/// Returns about the encoded size of a response with this record. The exact size would make a get 2 % slower.
fn record_bytes(record: &v1::Record) -> usize {
    const OTHER_FIELDS_BYTES: usize = 128;
    record.key.len() + record.value.len() + OTHER_FIELDS_BYTES
}

impl BufferedResponse {
    fn bytes(response: &Response) -> usize {
        size_of::<BufferedResponse>()
            + match &response.outcome {
                Some(Outcome::Txn(txn)) => response_bytes(txn),
                _ => response.encoded_len(),
            }
    }

    /// Buffers a response regardless of the memory limit. Use this function if the call can no longer be rejected.
    fn unchecked(response: Response, share: &Arc<Share>) -> BufferedResponse {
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

impl Pipeline {
    pub(in crate::api) fn new<N: Backend>(
        api: Api<N>,
        metrics: Arc<metrics::Grpc>,
        service: Service,
        request: Request<Requests>,
    ) -> Result<Pipeline> {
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
        let cluster_id = request.metadata().get(CLUSTER);
        let is_forwarded = matches!(service, Service::Peer);
        let calls_max = if is_forwarded { FORWARDED_CALLS_MAX } else { PIPELINE_CALLS_MAX };
        // The channel has room for the responses to all admitted calls and for the final `Closed` message. If a request
        // makes the stream fail, the error takes that request's slot.
        let (sender, responses) = mpsc::channel(calls_max + 1);
        let unread = Arc::new(UnreadResponses::default());
        let worker = Worker {
            api,
            metrics,
            buffers: share.empty_grant(Resource::Streams),
            backlog: None,
            read_bytes: connection.read_bytes.subscribe(),
            origin: Origin { is_forwarded, ..Origin::of(&request).clone() },
            _permit: permit,
            calls_max,
            cluster_id: cluster_id.map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned()),
            partial: request.extensions().get::<Arc<PartialMessage>>().cloned(),
            requests: request.into_inner(),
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

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Stream for Pipeline {
    type Item = Result<Response, Status>;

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
struct Worker<N> {
    api: Api<N>,
    metrics: Arc<metrics::Grpc>,
    origin: Origin,
    _permit: OwnedSemaphorePermit,
    /// Maximum number of calls that are in flight or whose responses are unread.
    calls_max: usize,
    /// The cluster that the calls are addressed to.
    cluster_id: Option<String>,
    /// Counts the bytes of a request that has only partially arrived.
    partial: Option<Arc<PartialMessage>>,
    requests: Requests,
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
    in_flight: FuturesUnordered<BoxFuture<'static, BufferedResponse>>,
    responses: mpsc::Sender<Result<BufferedResponse, Status>>,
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

impl<N: Backend> Worker<N> {
    async fn run(mut self) {
        let reason = poll_fn(|cx| self.poll_work(cx)).await;
        // Free the requests that will not be read.
        self.requests = stream::empty().boxed();
        while let Some(response) = self.in_flight.next().await {
            self.send(Ok(response));
        }
        if !matches!(reason, StopReason::Read) {
            // The ID of the last request shows the client which requests were not started.
            let response = Response { id: self.last_id, outcome: Some(Outcome::Closed(true)), leader: None };
            self.send(Ok(BufferedResponse::unchecked(response, &self.origin.share)));
        }
        if let StopReason::Failed(status) = reason {
            self.send(Err(status));
        }
    }

    fn send(&mut self, response: Result<BufferedResponse, Status>) {
        if let Ok(buffered) = &response {
            self.count_buffers(match &buffered.response.outcome {
                Some(Outcome::Get(v1::GetResponse { record: Some(record) })) => record_bytes(record),
                _ => buffered.response.encoded_len(),
            });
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
                Some(Ok((request, terms))) => self.start(request, terms),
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
        if self.origin.is_forwarded {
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
        match self.origin.is_forwarded {
            true => self.had_large && self.in_flight.is_empty(),
            // The responses to writes are never refused, so only the end of the stream can limit them.
            false => self.had_large || self.origin.share.part(Resource::Responses) == 0,
        }
    }

    fn has_room(&self) -> bool {
        self.in_flight.len() + self.unread.count.load(Ordering::Relaxed) < self.calls_max
    }

    fn start(&mut self, request: v1::PipelineRequest, terms: ForwardTerms) -> Result<(), Status> {
        let received = self.partial.as_ref().map_or(0, |partial| partial.decoded());
        if let Some(backlog) = &mut self.backlog {
            backlog.read_bytes_max += received + FRAME_BYTES;
        }
        let v1::PipelineRequest { id, timeout_ms, call } = request;
        let ForwardTerms { users_revision, user_hash, response_bytes_max } = terms;
        if id <= self.last_id {
            let message = format!("request id {id} follows {}; ids must increase", self.last_id);
            return Err(to_status(&Error::new(Reason::InvalidArgument, message)));
        }
        let before = std::mem::replace(&mut self.last_id, id);
        let call = call.map(Operation::try_from);
        let is_read = matches!(call, Some(Err(Call::Get(_))));
        let parsed = Op::of(id, call);
        let path = match &parsed {
            Ok(Op::Txn(_)) if self.origin.is_forwarded => "/rushkv.v1.Peer/RunTxn",
            Ok(Op::Txn(_)) => "/rushkv.v1.Kv/Txn",
            _ if self.origin.is_forwarded && is_read => "/rushkv.v1.Peer/ReadKeys",
            _ if self.origin.is_forwarded => "/rushkv.v1.Peer/Propose",
            _ if is_read => "/rushkv.v1.Kv/Get",
            Ok(Op::Write(write, _)) => write.action.properties().path,
            _ => "",
        };
        // Count the whole buffer that the request arrived in, because the request keeps it allocated.
        let bytes = parsed.as_ref().map_or(0, Op::bytes).max(received);
        self.count_buffers(bytes);
        let counted = self.metrics.call(path);
        let limit = Clock::with_timeout_ms(timeout_ms).unary();
        let admitted = self.admit(bytes).and_then(|grants| {
            // The user may have lost rights since the stream was opened.
            self.origin.caller.refresh()?;
            if self.is_stopping {
                return Err(Error::new(Reason::ShuttingDown, "the node is stopping"));
            }
            check_cluster(&*self.api.node, self.cluster_id.as_deref())?;
            if self.origin.is_forwarded {
                self.api.node.check_users_revision(users_revision)?;
            }
            let op = parsed?;
            // While there is no room, refuse reads and bad writes here, so that their errors count towards the limit.
            if let Err(no_room) = self.origin.share.check_room(Resource::Responses, 0) {
                let Op::Write(write, _) = &op else { return Err(no_room) };
                check_write(write, &self.origin.caller)?;
            }
            Ok((op, grants))
        });
        match admitted {
            Ok((op, grants)) => {
                let api = self.api.clone();
                let origin = Origin { allowance: Allowance(response_bytes_max), ..self.origin.clone() };
                let work = async move {
                    let _grants = grants;
                    op.execute(api, origin, limit, (id, counted)).await
                };
                let work = match self.origin.is_forwarded {
                    true => forwarded_for(user_hash, work).boxed(),
                    false => work.boxed(),
                };
                self.in_flight.push(work);
            }
            Err(error) => {
                let response = response(id, Err((error, Happened::No)), None, counted);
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

    /// Reserves a call slot, and memory for the request.
    fn admit(&self, bytes: usize) -> Result<(Grant, Grant)> {
        // The number of forwarded calls has a limit of its own, and each of them stands for another client.
        let task_bytes = if self.origin.is_forwarded { 0 } else { CALL_BYTES / 2 };
        let call = self.origin.share.reserve(Resource::Calls, 1)?;
        Ok((call, self.origin.share.reserve(Resource::Requests, bytes + task_bytes)?))
    }
}

/// A call of a pipeline.
enum Op {
    Txn((Txn, Option<Attempt>)),
    Write(Write, Option<Attempt>),
    Get(bytes::Bytes, crate::request::Consistency),
}

impl Op {
    fn of(id: u64, call: Option<Result<Operation, Call>>) -> Result<Op> {
        match call {
            Some(Ok(write)) => Write::from_wire(write).map(|(write, attempt)| Op::Write(write, attempt)),
            // Copy the key. A slice of the request would keep the whole buffer allocated until the response is read.
            Some(Err(Call::Get(get))) => {
                crate::limits::check_key(&get.key)?;
                Ok(Op::Get(bytes::Bytes::copy_from_slice(&get.key), wire::consistency(get.consistency)?))
            }
            Some(Err(Call::Txn(txn))) => Txn::from_wire(txn).map(Op::Txn),
            _ => Err(wire::invalid(format!("request {id} is not a put, delete, touch, add, get or txn"))),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Op::Write(write, _) => write.bytes(),
            Op::Get(key, _) => key.len(),
            Op::Txn((txn, _)) => txn.bytes(),
        }
    }

    async fn execute(
        self,
        api: Api<impl Backend>,
        origin: Origin,
        limit: Deadlines,
        (id, counted): (u64, metrics::Call),
    ) -> BufferedResponse {
        let share = &origin.share;
        match self {
            Op::Write(write, attempt) => {
                let action = write.action.clone();
                let Routed { result, leader } = api.execute(&origin, (write, attempt), limit).await;
                let outcome = result.map(|outcome| outcome.to_wire(&action).into());
                let outcome = outcome.map_err(|error| (error.clone(), error.happened()));
                BufferedResponse::unchecked(response(id, outcome, leader, counted), share)
            }
            Op::Txn(txn) => {
                // The future is boxed, because all other calls would otherwise need memory for it.
                let Routed { result, leader } = Box::pin(api.execute(&origin, txn, limit)).await;
                let outcome = result.map(Outcome::Txn).map_err(|error| (error.clone(), error.happened()));
                BufferedResponse::unchecked(response(id, outcome, leader, counted), share)
            }
            Op::Get(key, consistency) => {
                let Routed { result, leader } =
                    api.execute(&origin, Get(key.clone(), consistency), limit).await;
                let held = result.and_then(|found| {
                    let record = found.map(|found| found.to_wire(key));
                    let bytes = size_of::<BufferedResponse>() + record.as_ref().map_or(0, record_bytes);
                    Ok((Outcome::Get(v1::GetResponse { record }), share.reserve(Resource::Responses, bytes)?))
                });
                match held {
                    Ok((found, _grant)) => {
                        BufferedResponse { response: response(id, Ok(found), leader, counted), _grant }
                    }
                    Err(error) => {
                        let response = response(id, Err((error, Happened::No)), leader, counted);
                        BufferedResponse::unchecked(response, share)
                    }
                }
            }
        }
    }
}

fn response(
    id: u64,
    outcome: Result<Outcome, (Error, Happened)>,
    leader: Option<Leader>,
    mut counted: metrics::Call,
) -> Response {
    let outcome = match outcome {
        Ok(outcome) => {
            counted.answered(Code::Ok);
            outcome
        }
        Err((error, happened)) => {
            counted.answered(to_status(&error).code());
            Outcome::Error(kv::operation_error(error, happened))
        }
    };
    let leader = leader.map(|leader| v1::LeaderHint {
        address: leader.address,
        partition: leader.partition.0,
        epoch: leader.epoch.0,
        cluster_id: leader.cluster_id,
    });
    Response { id, outcome: Some(outcome), leader }
}
