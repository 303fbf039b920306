//! The receiving side of the transport: each incoming stream of requests has a stream of responses.
//!
//! Streams have no tasks of their own. When HTTP/2 has capacity, it polls a stream for responses, and only then are
//! requests read and processed. If a peer does not read its responses, its requests are not read either. This limits
//! the memory that a peer can occupy.

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _};
use parking_lot::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::Transport;
use super::handshake::{self, Accepted};
use super::link::to_wire;
use super::metrics::Incoming;
use super::news::News;
use super::options::Options;
use super::rate_limit::RateLimit;
use crate::error::excerpt;
use crate::limits::{PEER_FRAME_BYTES, PEER_FRAME_MESSAGES_MAX, PEER_MESSAGE_BYTES_MAX};
use crate::lineage::{Lineage, PeerRun};
use crate::proto::v1;
use crate::raft::{Class, Inbox, Route};
use crate::types::{GroupId, NodeId, ReplicaId};

/// Maximum length of a refusal's text in bytes. The text is only used in log messages.
const REFUSAL_BYTES_MAX: usize = 512;

/// An extension of the request, with the address that the connection comes from.
#[derive(Debug, Clone, Copy)]
pub struct RemoteIp(pub std::net::IpAddr);

/// The service `rushkv.v1.Transport`, for the node's gRPC port.
#[derive(Debug)]
pub struct Server {
    transport: Arc<Transport>,
    inbox: Arc<dyn Inbox>,
}

impl Server {
    pub(super) fn new(transport: Arc<Transport>, inbox: Arc<dyn Inbox>) -> Server {
        Server { transport, inbox }
    }
}

#[tonic::async_trait]
impl v1::transport_server::Transport for Server {
    type ExchangeStream = Answers;

    async fn exchange(&self, request: Request<Streaming<v1::Frame>>) -> Result<Response<Answers>, Status> {
        let transport = &self.transport;
        let refuse = |reason, status| {
            transport.metrics.refused(reason);
            Err(status)
        };
        if transport.is_stopping() {
            return Err(stopping());
        }
        let remote_ip = request.extensions().get::<RemoteIp>().copied();
        let mut requests = request.into_inner();
        let Ok(first) = tokio::time::timeout(transport.options.handshake_timeout, requests.message()).await
        else {
            return refuse("malformed", Status::deadline_exceeded("the handshake did not arrive in time"));
        };
        let Some(v1::Frame { handshake: Some(theirs), messages, users_revision, .. }) = first? else {
            return refuse("malformed", Status::invalid_argument("the first frame contains no handshake"));
        };
        if !messages.is_empty() {
            return refuse("malformed", Status::invalid_argument("the first frame contains messages"));
        }
        let Some(local) = transport.local() else {
            return refuse("no_cluster", Status::unavailable("this node has no cluster yet"));
        };
        let accepted = match handshake::check(&local, &theirs) {
            Ok(accepted) => accepted,
            Err(refusal) => {
                tracing::debug!(%refusal, "rejected a handshake");
                return refuse(refusal.reason, Status::failed_precondition(refusal.why));
            }
        };
        let Accepted { from, class, protocol } = accepted;
        let peer = transport.news.lineage.accept(from, &theirs.greeting).ok();
        let greeting = durable_greeting(&transport.news.lineage, from).await?;
        let incoming = Arc::new(IncomingStream {
            from,
            class,
            own: local.number,
            options: transport.options,
            metrics: transport.metrics.incoming(from, class),
            snapshot_rate: transport.incoming_rate.clone(),
            news: transport.news.clone(),
            peer,
            state: Mutex::new(State::Open(Box::new(Open {
                opening: Some(handshake::offer(&local, from, class, greeting)),
                requests: peer.map(|_| requests),
                pending: FuturesUnordered::new(),
                pending_bytes: 0,
                inbox: self.inbox.clone(),
                waker: None,
            }))),
        });
        if peer.is_none() {
            // The stream ends after the greeting, from which the peer learns whether it is outdated.
            transport.metrics.refused("outdated");
            return Ok(Response::new(Answers { incoming, transport: transport.clone() }));
        }
        transport.news.users_revision.report(users_revision);
        tracing::debug!(peer = %from, class = handshake::name(class), protocol, "accepted a connection");
        transport.incoming.replace(&incoming);
        // Check again, because the transport may have been stopped, or the identity of this node may have changed,
        // before the stream was added to the incoming streams.
        if transport.is_stopping() || transport.local().as_deref() != Some(&*local) {
            transport.incoming.remove(&incoming);
            return Err(stopping());
        }
        transport.peer_connected(from, remote_ip);
        Ok(Response::new(Answers { incoming, transport: transport.clone() }))
    }
}

/// The peer forgets the state that it has witnessed once a greeting covers it, so the doubt has to be durable by then.
async fn durable_greeting(lineage: &Arc<Lineage>, to: NodeId) -> Result<Bytes, Status> {
    let greeting = lineage.greeting(Some(to));
    if !lineage.is_saved() {
        let lineage = lineage.clone();
        let saved = tokio::task::spawn_blocking(move || lineage.save()).await.map_err(|_| stopping())?;
        saved.map_err(|error| Status::unavailable(error.to_string()))?;
    }
    Ok(greeting)
}

fn stopping() -> Status {
    Status::unavailable("this node is stopping")
}

/// The newest incoming stream for each node and class. Before a new stream delivers messages, it closes the previous
/// one, under the lock that also protects delivery. A message from an older connection therefore never arrives after a
/// message from a newer one.
#[derive(Debug, Default)]
pub(super) struct IncomingStreams(Mutex<HashMap<(NodeId, Class), Arc<IncomingStream>>>);

impl IncomingStreams {
    fn replace(&self, new: &Arc<IncomingStream>) {
        let old = self.0.lock().insert((new.from, new.class), new.clone());
        if let Some(old) = old {
            old.close(Status::aborted("replaced by a newer connection from the same node"));
        }
    }

    /// Closes a stream, and removes it if it is still the newest one.
    fn remove(&self, old: &Arc<IncomingStream>) {
        let mut all = self.0.lock();
        if all.get(&(old.from, old.class)).is_some_and(|newest| Arc::ptr_eq(newest, old)) {
            all.remove(&(old.from, old.class));
        }
        drop(all);
        old.close(stopping());
    }

    pub(super) fn clear(&self, why: &str) {
        let all = std::mem::take(&mut *self.0.lock());
        for incoming in all.into_values() {
            incoming.close(Status::unavailable(why));
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.lock().len()
    }
}

#[derive(Debug)]
pub(super) struct IncomingStream {
    from: NodeId,
    class: Class,
    own: NodeId,
    options: Options,
    metrics: Incoming,
    snapshot_rate: Arc<RateLimit>,
    news: Arc<News>,
    /// `None` if the peer was refused.
    peer: Option<PeerRun>,
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    Open(Box<Open>),
    /// Holds the final status until it has been sent to the peer.
    Closed(Option<Status>),
}

struct Open {
    opening: Option<v1::Handshake>,
    /// `None` after the peer has sent its last request.
    requests: Option<Streaming<v1::Frame>>,
    pending: FuturesUnordered<Pending>,
    pending_bytes: usize,
    inbox: Arc<dyn Inbox>,
    /// Waker of the task that polls for responses.
    waker: Option<Waker>,
}

impl fmt::Debug for Open {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Open")
            .field("pending", &self.pending.len())
            .field("pending_bytes", &self.pending_bytes)
            .finish_non_exhaustive()
    }
}

impl IncomingStream {
    /// Stops the delivery of messages, and cancels the requests that are being processed.
    fn close(&self, status: Status) {
        let mut state = self.state.lock();
        if let State::Open(_) = &*state {
            let old = std::mem::replace(&mut *state, State::Closed(Some(status)));
            drop(state);
            if let State::Open(open) = &old
                && let Some(waker) = &open.waker
            {
                waker.wake_by_ref();
            }
        }
    }

    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<Result<v1::Frame, Status>>> {
        let mut state = self.state.lock();
        let open = match &mut *state {
            State::Open(open) => open,
            State::Closed(status) => return Poll::Ready(status.take().map(Err)),
        };
        match ready!(self.poll_open(open, cx)) {
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame))),
            end => {
                let old = std::mem::replace(&mut *state, State::Closed(None));
                drop(state);
                drop(old);
                Poll::Ready(end)
            }
        }
    }

    fn frame(&self, handshake: Option<v1::Handshake>, messages: Vec<v1::Message>) -> v1::Frame {
        self.news.add_to(v1::Frame { handshake, messages, ..v1::Frame::default() }, self.class)
    }

    /// Reads requests as long as there is capacity, and collects the responses that are ready.
    fn poll_open(&self, open: &mut Open, cx: &mut Context<'_>) -> Poll<Option<Result<v1::Frame, Status>>> {
        if let Some(opening) = open.opening.take() {
            return Poll::Ready(Some(Ok(self.frame(Some(opening), Vec::new()))));
        }
        let mut answers = Vec::new();
        let mut bytes = 0;
        loop {
            while answers.len() < PEER_FRAME_MESSAGES_MAX && bytes < PEER_FRAME_BYTES {
                let Poll::Ready(Some((held, answer))) = open.pending.poll_next_unpin(cx) else { break };
                open.pending_bytes -= held;
                bytes += answer.body.len() + answer.refusal.len();
                answers.push(answer);
            }
            let full = answers.len() >= PEER_FRAME_MESSAGES_MAX || bytes >= PEER_FRAME_BYTES;
            let busy = open.pending.len() >= self.options.in_flight_messages_max
                || open.pending_bytes >= self.options.in_flight_bytes_max(self.class);
            let Some(requests) = open.requests.as_mut().filter(|_| !full && !busy) else { break };
            match requests.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(frame))) => {
                    if let Err(why) = self.deliver(open, frame) {
                        tracing::warn!(peer = %self.from, class = handshake::name(self.class), why,
                            "closing a connection: invalid frame");
                        return Poll::Ready(Some(Err(Status::invalid_argument(why))));
                    }
                }
                Poll::Ready(Some(Err(status))) => return Poll::Ready(Some(Err(status))),
                Poll::Ready(None) => open.requests = None,
                Poll::Pending => break,
            }
        }
        if !answers.is_empty() {
            return Poll::Ready(Some(Ok(self.frame(None, answers))));
        }
        if open.requests.is_none() && open.pending.is_empty() {
            return Poll::Ready(None);
        }
        match &mut open.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Passes the messages of a frame to the inbox in order. If one of them is invalid, none is delivered.
    fn deliver(&self, open: &mut Open, mut frame: v1::Frame) -> Result<(), String> {
        if frame.handshake.is_some() {
            return Err("a second handshake".to_string());
        }
        let count = frame.messages.len();
        if count == 0 || count > PEER_FRAME_MESSAGES_MAX {
            return Err(format!(
                "the frame has {count} messages; 1 to {PEER_FRAME_MESSAGES_MAX} are allowed"
            ));
        }
        for message in &frame.messages {
            let (from, to) = (ReplicaId(message.from), ReplicaId(message.to));
            if from.node() != self.from || to.node() != self.own {
                let (peer, own) = (self.from, self.own);
                return Err(format!(
                    "a message from {} to {} on the connection from {peer} to {own}",
                    from.node(),
                    to.node()
                ));
            }
            if message.body.len() > PEER_MESSAGE_BYTES_MAX || !message.refusal.is_empty() {
                return Err(format!(
                    "invalid request: {} bytes, refusal {:?}",
                    message.body.len(),
                    excerpt(&message.refusal)
                ));
            }
        }
        self.news.take_from(&mut frame, self.class, self.from, self.peer);
        self.metrics.frames.inc();
        self.metrics.messages.inc_by(count as u64);
        let mut bytes = 0;
        for message in frame.messages {
            let held = message.body.len();
            bytes += held;
            let route = Route {
                group: GroupId(message.group),
                from: ReplicaId(message.from),
                to: ReplicaId(message.to),
            };
            let mut answer = open.inbox.receive(route, self.class, message.body);
            if self.class == Class::Snapshot {
                answer = self.snapshot_rate.delay(held, answer);
            }
            open.pending.push(Pending { request: message.request, route, held, answer });
        }
        open.pending_bytes += bytes;
        self.metrics.bytes.inc_by(bytes as u64);
        Ok(())
    }
}

/// A request that is being processed. Resolves to the size of the request in bytes, and the response.
struct Pending {
    request: u64,
    route: Route,
    held: usize,
    answer: BoxFuture<'static, Result<Bytes, String>>,
}

impl Future for Pending {
    type Output = (usize, v1::Message);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<(usize, v1::Message)> {
        let answer = match ready!(self.answer.as_mut().poll(cx)) {
            Ok(body) if body.len() > PEER_MESSAGE_BYTES_MAX => {
                Err(format!("the response is {} bytes; the limit is {PEER_MESSAGE_BYTES_MAX}", body.len()))
            }
            other => other,
        };
        let (body, refusal) = match answer {
            Ok(body) => (body, String::new()),
            Err(why) if why.is_empty() => (Bytes::new(), "no reason given".to_string()),
            Err(why) => (Bytes::new(), shortened(why)),
        };
        let message = v1::Message { refusal, ..to_wire(self.request, self.route, body) };
        Poll::Ready((self.held, message))
    }
}

fn shortened(mut why: String) -> String {
    why.truncate(why.floor_char_boundary(REFUSAL_BYTES_MAX));
    why
}

/// The response stream of an incoming connection.
#[derive(Debug)]
pub struct Answers {
    incoming: Arc<IncomingStream>,
    transport: Arc<Transport>,
}

impl Stream for Answers {
    type Item = Result<v1::Frame, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.incoming.poll_frame(cx)
    }
}

impl Drop for Answers {
    fn drop(&mut self) {
        self.transport.incoming.remove(&self.incoming);
    }
}
