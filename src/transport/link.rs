//! An outgoing link: the queue of messages for one peer and message class, and the callers that wait for responses.
//!
//! There is no task between a caller and the connection. A caller adds its message to the queue. Whenever the
//! connection has capacity, it takes the next frame of messages from the queue ([`Link::requests`]). Messages that have
//! queued up in the meantime are sent together, and no message ever waits for a timer.
//!
//! ```text
//! send -> [queue] -> requests (polled by HTTP/2 as its window allows) -> peer
//! caller <- [callers] <- complete <- task of the session <------------- peer
//! ```

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use rushkv_protocol::multiplexer::Multiplexer;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::handshake::{PROTOCOL_MIN, name};
use super::metrics::Outgoing;
use super::options::Options;
use crate::error::Happened;
use crate::limits::{PEER_FRAME_BYTES, PEER_FRAME_MESSAGES_MAX, PEER_MESSAGE_BYTES_MAX};
use crate::proto::v1;
use crate::raft::{CarrierError, Class, Route, needed_protocol};
use crate::types::{GroupId, NodeId, ReplicaId};

type SendResult = Result<Bytes, CarrierError>;

/// The messages for one peer and class. Only the connected session takes them from the queue. There are no calls in any phase
/// but [`Phase::First`] and [`Phase::Up`].
#[derive(Debug)]
pub(super) struct Link {
    pub peer: NodeId,
    pub class: Class,
    options: Options,
    metrics: Outgoing,
    state: Mutex<State>,
    /// Notified when there is a message to send but no connection.
    pub send_requested: Notify,
    /// Notified when [`Link::is_crowded`] becomes false.
    room: Notify,
    /// Notified when the peer connects to this node while the link is down. A new attempt to connect is then likely to
    /// succeed.
    pub peer_returned: Notify,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    calls: Multiplexer<v1::Message, oneshot::Sender<SendResult>>,
    queue_bytes: usize,
    /// Number of messages in this session that have been queued or sent but not answered, including messages whose
    /// callers no longer wait.
    unanswered: usize,
    /// When the current wait for a response started: at the last response or at the first unanswered message, whichever
    /// is later.
    progress: Instant,
}

#[derive(Debug)]
enum Phase {
    /// The first connection is being established. A limited number of messages may wait for it.
    First,
    /// The nodes have agreed on this version of the protocol.
    Up(u32),
    /// There is no connection, for the given reason.
    Down(String),
    /// The link is permanently closed, for the given reason.
    Closed(String),
}

impl Link {
    pub(super) fn new(peer: NodeId, class: Class, options: Options, metrics: Outgoing) -> Arc<Link> {
        metrics.connected.set(0);
        metrics.queued.set(0);
        Arc::new(Link {
            peer,
            class,
            options,
            metrics,
            state: Mutex::new(State {
                phase: Phase::Down("this node has no cluster yet".to_string()),
                calls: Multiplexer::default(),
                queue_bytes: 0,
                unanswered: 0,
                progress: Instant::now(),
            }),
            send_requested: Notify::new(),
            room: Notify::new(),
            peer_returned: Notify::new(),
        })
    }

    /// Sends a message: see [`crate::raft::Carrier::send`].
    pub(super) fn send(self: &Arc<Link>, route: Route, message: Bytes) -> BoxFuture<'static, SendResult> {
        let len = message.len();
        if len > PEER_MESSAGE_BYTES_MAX {
            let why = format!("the message is {len} bytes; the limit is {PEER_MESSAGE_BYTES_MAX}");
            return Box::pin(std::future::ready(Err(CarrierError::Refused(why))));
        }
        let mut state = self.state.lock();
        // The queue is emptied when a connection ends, so a message never waits for one with an older protocol.
        let protocol = if let Phase::Up(protocol) = state.phase { protocol } else { PROTOCOL_MIN };
        if needed_protocol(&message) > protocol {
            let why = format!("the message needs a newer protocol than version {protocol}");
            return Box::pin(std::future::ready(Err(self.unreachable(&why))));
        }
        if let Err(why) = self.check_capacity(&state, len) {
            let down = matches!(state.phase, Phase::Down(_));
            drop(state);
            self.metrics.unsent.inc();
            if down {
                self.send_requested.notify_one();
            }
            return Box::pin(std::future::ready(Err(self.unreachable(&why))));
        }
        let (sender, receiver) = oneshot::channel();
        let request = state.calls.push(|id| to_wire(id, route, message), sender);
        if state.unanswered == 0 {
            state.progress = Instant::now();
        }
        state.unanswered += 1;
        state.queue_bytes += len;
        self.metrics.queued.set(count(state.calls.queued()));
        let _wakeup = state.calls.wakeup();
        drop(state);
        Box::pin(Caller { link: self.clone(), request, receiver, answered: false })
    }

    /// Checks whether a message of `len` bytes may be queued, and returns the reason if not.
    fn check_capacity(&self, state: &State, len: usize) -> Result<(), String> {
        let messages_max = match &state.phase {
            Phase::Down(why) | Phase::Closed(why) => return Err(why.clone()),
            Phase::First => self.options.first_messages_max,
            Phase::Up(_) => self.options.queue_messages_max,
        };
        let bytes_max = self.options.queue_bytes_max(self.class);
        let (messages, bytes) = (state.calls.queued(), state.queue_bytes);
        if messages >= messages_max || (messages > 0 && bytes + len > bytes_max) {
            return Err(format!("the queue is full: {messages} messages, {bytes} bytes"));
        }
        if state.calls.callers() >= self.options.callers_max {
            return Err(format!("{} messages are unanswered, which is the limit", state.calls.callers()));
        }
        Ok(())
    }

    /// Returns whether more than half of the queue is in use. The other half leaves room for callers that check this at
    /// the same time.
    fn is_crowded(&self, state: &State) -> bool {
        state.queue_bytes > self.options.queue_bytes_max(self.class) / 2
    }

    /// Waits for room in the queue: see [`crate::raft::Carrier::wait_for_room`].
    pub(super) fn wait_for_room(self: &Arc<Link>) -> Option<BoxFuture<'static, ()>> {
        if !self.is_crowded(&self.state.lock()) {
            return None;
        }
        let link = self.clone();
        Some(Box::pin(async move {
            loop {
                // Create this future before the check, so that it receives all later notifications.
                let room = link.room.notified();
                if !link.is_crowded(&link.state.lock()) {
                    return;
                }
                room.await;
            }
        }))
    }

    fn unreachable(&self, why: &str) -> CarrierError {
        CarrierError::Unreachable(format!("{} ({}): {why}", self.peer, name(self.class)))
    }

    /// Starts an attempt to connect. If `first` is true, messages are queued until the attempt succeeds or fails.
    /// Returns the session number, which [`Link::requests`] and [`Link::up`] need.
    pub(super) fn begin(&self, first: bool) -> u64 {
        let mut state = self.state.lock();
        if first && matches!(state.phase, Phase::Down(_)) {
            state.phase = Phase::First;
        }
        state.calls.begin_session()
    }

    /// Marks the link as connected and starts to send the queued messages. Call this method when the handshake of
    /// `session` has succeeded.
    pub(super) fn up(&self, session: u64, protocol: u32) {
        let mut state = self.state.lock();
        if state.calls.session() != session || matches!(state.phase, Phase::Closed(_)) {
            return;
        }
        state.phase = Phase::Up(protocol);
        state.unanswered = state.calls.queued();
        state.progress = Instant::now();
        self.metrics.connected.set(1);
        self.metrics.connects.inc();
        let _wakeup = state.calls.wakeup();
        drop(state);
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.state.lock().phase, Phase::Up(_))
    }

    /// Marks the link as disconnected, and returns an error to all callers.
    pub(super) fn down(&self, why: &str) {
        self.end(Phase::Down(why.to_string()), why);
    }

    /// Closes the link permanently, because the peer was removed or this node is stopping.
    pub(super) fn close(&self, why: &str) {
        self.end(Phase::Closed(why.to_string()), why);
    }

    fn end(&self, phase: Phase, why: &str) {
        let mut state = self.state.lock();
        if matches!(state.phase, Phase::Closed(_)) {
            return;
        }
        state.phase = phase;
        state.queue_bytes = 0;
        state.unanswered = 0;
        self.metrics.unsent.inc_by(state.calls.queued() as u64);
        let calls = state.calls.end();
        let _wakeup = state.calls.wakeup();
        self.metrics.connected.set(0);
        self.metrics.queued.set(0);
        drop(state);
        self.room.notify_waiters();
        for (_, sent, caller) in calls {
            let error = match sent {
                Happened::No => self.unreachable(why),
                Happened::Unknown => {
                    CarrierError::Broken(format!("{} ({}): {why}", self.peer, name(self.class)))
                }
            };
            // Ignore a failed send, here and below: it means that the caller no longer waits.
            let _ = caller.send(Err(error));
        }
    }

    /// Passes responses to the callers that wait for them. Other responses are dropped.
    pub(super) fn complete(&self, session: u64, messages: Vec<v1::Message>) {
        let mut state = self.state.lock();
        if state.calls.session() != session {
            return;
        }
        state.unanswered = state.unanswered.saturating_sub(messages.len());
        state.progress = Instant::now();
        let callers: Vec<_> =
            messages.into_iter().filter_map(|m| Some((state.calls.remove(m.request)?, m))).collect();
        drop(state);
        for (caller, message) in callers {
            let answer = match message.refusal.is_empty() {
                true => Ok(message.body),
                false => Err(CarrierError::Refused(message.refusal)),
            };
            let _ = caller.send(answer);
        }
    }

    /// Handles an incoming connection from the peer. If the link is down, this triggers a new attempt to connect,
    /// because the peer is reachable again.
    pub(super) fn peer_connected(&self) {
        if matches!(self.state.lock().phase, Phase::Down(_)) {
            self.peer_returned.notify_one();
        }
    }

    /// Returns how long the link has been waiting for a response, if that exceeds the limit.
    pub(super) fn stalled(&self) -> Option<Duration> {
        let state = self.state.lock();
        let waited = state.progress.elapsed();
        (state.unanswered > 0 && waited > self.options.stall(self.class)).then_some(waited)
    }

    /// Returns the interval at which to call [`Link::stalled`].
    pub(super) fn stall_check(&self) -> Duration {
        (self.options.stall(self.class) / 4).clamp(Duration::from_millis(10), Duration::from_secs(1))
    }

    /// Returns the request stream of one session. It starts with the handshake, and ends with the session.
    pub(super) fn requests(
        self: Arc<Link>,
        session: u64,
        opening: v1::Handshake,
    ) -> impl Stream<Item = v1::Frame> {
        let opening = v1::Frame { handshake: Some(opening), ..v1::Frame::default() };
        stream::iter([opening]).chain(stream::poll_fn(move |cx| self.poll_frame(session, cx)))
    }

    /// Returns the next frame to send in `session`, or `None` if the session has ended.
    fn poll_frame(&self, session: u64, cx: &mut Context<'_>) -> Poll<Option<v1::Frame>> {
        let mut state = self.state.lock();
        if state.calls.session() != session {
            return Poll::Ready(None);
        }
        if !matches!(state.phase, Phase::Up(_)) || state.calls.queued() == 0 {
            state.calls.park(cx);
            return Poll::Pending;
        }
        let mut messages = Vec::with_capacity(state.calls.queued().min(PEER_FRAME_MESSAGES_MAX));
        let mut bytes = 0;
        let was_crowded = self.is_crowded(&state);
        // A message that does not fit starts the next frame, because both nodes need a buffer for the whole frame.
        while messages.len() < PEER_FRAME_MESSAGES_MAX
            && let Some(message) =
                state.calls.pop_if(|next| bytes == 0 || bytes + next.body.len() <= PEER_FRAME_BYTES)
        {
            bytes += message.body.len();
            messages.push(message);
        }
        state.queue_bytes -= bytes;
        let has_room_again = was_crowded && !self.is_crowded(&state);
        self.metrics.queued.set(count(state.calls.queued()));
        drop(state);
        if has_room_again {
            self.room.notify_waiters();
        }
        self.metrics.frames.inc();
        self.metrics.messages.inc_by(messages.len() as u64);
        self.metrics.bytes.inc_by(bytes as u64);
        Poll::Ready(Some(v1::Frame { messages, ..v1::Frame::default() }))
    }

    /// Returns the number of queued messages and the number of waiting callers.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.calls.queued(), state.calls.callers())
    }
}

/// Converts a message to its wire format, with an empty `refusal`.
pub(super) fn to_wire(request: u64, route: Route, body: Bytes) -> v1::Message {
    let Route { group: GroupId(group), from: ReplicaId(from), to: ReplicaId(to) } = route;
    v1::Message { request, group, from, to, body, refusal: String::new() }
}

/// Converts a count to a gauge value.
fn count(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// A future that resolves to the response. If the future is dropped, the response is ignored, but the message may still
/// be sent.
#[derive(Debug)]
struct Caller {
    link: Arc<Link>,
    request: u64,
    receiver: oneshot::Receiver<SendResult>,
    answered: bool,
}

impl Future for Caller {
    type Output = SendResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<SendResult> {
        Pin::new(&mut self.receiver).poll(cx).map(|answer| {
            self.answered = true;
            answer.unwrap_or_else(|_| Err(CarrierError::Broken("the transport was shut down".to_string())))
        })
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        if !self.answered {
            self.link.state.lock().calls.remove(self.request);
        }
    }
}
