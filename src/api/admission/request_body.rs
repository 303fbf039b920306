//! Request bodies with limits on time and memory. For response bodies, see [`super::response`].

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::codegen::http::HeaderMap;

use super::caller::Credential;
use crate::access::{Method, Pool};
use crate::budget::fair_share::{Grant, Resource, Share};
use crate::error::{Error, Reason, to_status};
use crate::limits::{CALL_BYTES, CALL_DEADLINE_DEFAULT, DECODE_BYTES_MAX, STREAM_BYTES};

/// The memory that a header needs in addition to its name and value, in bytes.
const HEADER_BYTES: usize = 160;

/// The size of the prefix of a gRPC message: a flag, and the length of the message.
const PREFIX_BYTES: usize = 5;

/// The resources that a call holds until it ends: its place in the pool of its method, and its memory.
#[derive(Debug)]
pub(in crate::api) struct CallGrants {
    _place: Grant,
    pub bytes: Grant,
    /// For a forwarded call: the memory of its response, in the share of its user.
    pub response: OnceLock<Grant>,
    /// Why the call, or a part of it, has failed. The entry point sets this for the metrics.
    pub reason: OnceLock<Reason>,
}

impl CallGrants {
    /// Reserves the resources for a call with these request headers.
    ///
    /// # Errors
    /// Returns [`Reason::Overloaded`] if they exceed the share.
    pub fn new(method: &Method, share: &Arc<Share>, headers: &HeaderMap) -> Result<CallGrants, Error> {
        let _place = match method.pool {
            Pool::Calls | Pool::Probes => share.reserve(Resource::Calls, 1)?,
            Pool::Streams => share.reserve(Resource::Streams, STREAM_BYTES)?,
            Pool::Transport => {
                let [_place, bytes] = [Resource::Calls, Resource::Requests].map(|it| share.empty_grant(it));
                return Ok(CallGrants { _place, response: OnceLock::new(), reason: OnceLock::new(), bytes });
            }
        };
        Ok(CallGrants {
            _place,
            response: OnceLock::new(),
            reason: OnceLock::new(),
            bytes: share.reserve(Resource::Requests, CALL_BYTES + memory_of(headers))?,
        })
    }
}

fn memory_of(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_BYTES).sum()
}

/// Finds the prefixes of gRPC messages in a stream of bytes. A message is counted in full as soon as its prefix has
/// arrived, because tonic then allocates its buffer.
#[derive(Debug, Default)]
struct Framing {
    prefix: [u8; PREFIX_BYTES],
    /// The number of bytes in `prefix`.
    prefix_len: usize,
    /// The size of the last message, and how many of its bytes have not arrived yet.
    size: usize,
    missing: usize,
}

impl Framing {
    /// Returns the total size of the messages whose prefixes end in `data`.
    fn announced(&mut self, mut data: &[u8]) -> usize {
        let mut total = 0;
        loop {
            let skipped = self.missing.min(data.len());
            self.missing -= skipped;
            let Some((byte, rest)) = data[skipped..].split_first() else { return total };
            (self.prefix[self.prefix_len], data) = (*byte, rest);
            self.prefix_len = (self.prefix_len + 1) % PREFIX_BYTES;
            if self.prefix_len == 0 {
                let [_, length @ ..] = self.prefix;
                self.missing = u32::from_be_bytes(length) as usize;
                // tonic rejects a larger message without a buffer, and with a better error than the share would.
                self.size = if self.missing > DECODE_BYTES_MAX { 0 } else { PREFIX_BYTES + self.missing };
                total += self.size;
            }
        }
    }

    /// Returns the size of the message that has only partially arrived, or 0 if there is none.
    fn incomplete(&self) -> usize {
        if self.missing > 0 { self.size } else { 0 }
    }
}

/// The body of a request. It fails if it does not arrive by the deadline, so that a client can't keep a call open by
/// sending slowly.
#[derive(Debug)]
pub(in crate::api) struct RequestBody<B = Incoming> {
    inner: B,
    bound: Bound,
    framing: Framing,
    credential: Option<Credential>,
    /// Created when the body is first awaited, because most requests arrive immediately and don't need a timer.
    timeout: Option<Pin<Box<Sleep>>>,
}

/// The limits that apply to a body.
#[derive(Debug)]
enum Bound {
    /// A single request, which must arrive by the deadline.
    Request(Arc<CallGrants>, Instant),
    /// A stream of messages. Only partially received messages are counted here; the service accounts for decoded ones.
    Messages(Arc<PartialMessage>),
    /// A stream whose service applies its own limits.
    None,
}

/// How long a single message of a stream may take to arrive.
const MESSAGE_TIMEOUT: Duration = CALL_DEADLINE_DEFAULT;

/// Counts the messages of a stream that the service has not decoded yet.
#[derive(Debug)]
pub(in crate::api) struct PartialMessage {
    bytes: Grant,
    /// The part of `bytes` that belongs to a message that is still arriving.
    incomplete: AtomicUsize,
    /// Whether the timeout for the awaited message must be restarted.
    is_timeout_reset: AtomicBool,
}

impl PartialMessage {
    pub fn new(share: &Arc<Share>) -> PartialMessage {
        let bytes = share.empty_grant(Resource::Requests);
        PartialMessage { bytes, incomplete: AtomicUsize::new(0), is_timeout_reset: AtomicBool::new(false) }
    }

    /// Reports that a message was decoded. From then on, the service accounts for its bytes. Returns the number of
    /// bytes counted so far, including the bytes of other messages in the same frame.
    pub fn decoded(&self) -> usize {
        self.reset_timeout();
        self.bytes.shrink_to(self.incomplete.load(Ordering::Relaxed))
    }

    /// Restarts the timeout. The service calls this method when it has paused reading, because the client is not
    /// responsible for that delay.
    pub fn reset_timeout(&self) {
        self.is_timeout_reset.store(true, Ordering::Relaxed);
    }
}

impl<B> RequestBody<B> {
    pub fn new(inner: B, grants: Arc<CallGrants>, deadline: Instant) -> RequestBody<B> {
        RequestBody::with_bound(inner, Bound::Request(grants, deadline))
    }

    /// Creates the body for a stream of messages. The service must call [`PartialMessage::decoded`] for each message.
    pub fn messages(inner: B, partial: Arc<PartialMessage>) -> RequestBody<B> {
        RequestBody::with_bound(inner, Bound::Messages(partial))
    }

    /// Creates a body without limits. Use it for a stream whose service limits memory itself, by reading only as fast
    /// as it can process messages.
    pub fn unbounded(inner: B) -> RequestBody<B> {
        RequestBody::with_bound(inner, Bound::None)
    }

    fn with_bound(inner: B, bound: Bound) -> RequestBody<B> {
        RequestBody { inner, bound, framing: Framing::default(), credential: None, timeout: None }
    }

    /// Makes the body fail once `credential` becomes invalid. Otherwise, a client could start a call, lose its rights,
    /// and still complete the request.
    pub fn with_credential(self, credential: Option<Credential>) -> RequestBody<B> {
        RequestBody { credential, ..self }
    }

    fn count(&mut self, frame: &Frame<Bytes>) -> Result<(), Status> {
        let bytes = frame.data_ref().map_or(0, |data| self.framing.announced(data))
            + frame.trailers_ref().map_or(0, memory_of);
        let grant = match &self.bound {
            Bound::Request(grants, _) => &grants.bytes,
            Bound::Messages(partial) => {
                partial.incomplete.store(self.framing.incomplete(), Ordering::Relaxed);
                &partial.bytes
            }
            Bound::None => return Ok(()),
        };
        // The rest of a message that was accepted always fits.
        if bytes == 0 { Ok(()) } else { grant.try_add(bytes).map_err(|error| to_status(&error)) }
    }

    /// Returns the time by which the next bytes must arrive, if there is a limit.
    fn deadline(&self) -> Option<Instant> {
        match &self.bound {
            Bound::Request(_, deadline) => Some(*deadline),
            Bound::Messages(partial) => {
                (partial.bytes.amount() > 0).then(|| Instant::now() + MESSAGE_TIMEOUT)
            }
            Bound::None => None,
        }
    }
}

impl<B> Body for RequestBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Bound::Messages(partial) = &self.bound
            && partial.is_timeout_reset.swap(false, Ordering::Relaxed)
        {
            self.timeout = None;
        }
        let polled = Pin::new(&mut self.inner).poll_frame(cx);
        // Check at the end of the body and after errors, too: tonic handles a cancelled request like a complete one.
        if polled.is_ready()
            && let Some(credential) = &mut self.credential
            && let Err(error) = credential.check()
        {
            return Poll::Ready(Some(Err(to_status(&error))));
        }
        match polled {
            Poll::Ready(Some(Ok(frame))) => Poll::Ready(Some(self.count(&frame).map(|()| frame))),
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(Status::from_error(Box::new(error))))),
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending => {
                if self.timeout.is_none() {
                    self.timeout =
                        self.deadline().map(|deadline| Box::pin(tokio::time::sleep_until(deadline)));
                }
                let Some(timeout) = &mut self.timeout else { return Poll::Pending };
                timeout.as_mut().poll(cx).map(|()| {
                    let error = Error::new(
                        Reason::DeadlineExceeded,
                        "the deadline passed before the request arrived",
                    );
                    Some(Err(to_status(&error)))
                })
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A body that is read even while its service waits for the client to read responses. Otherwise, its frames would wait in
/// h2, where they are not counted.
pub(in crate::api) struct DrainedBody(mpsc::Receiver<Result<Frame<Bytes>, Status>>);

impl DrainedBody {
    /// Starts to read `body`. It ends early if the service lags far behind.
    pub fn new(mut body: tonic::body::Body) -> DrainedBody {
        let (frames, received) = mpsc::channel(256);
        tokio::spawn(async move {
            loop {
                let frame = tokio::select! {
                    frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)) => frame,
                    () = frames.closed() => return,
                };
                let Some(frame) = frame else { return };
                // A slice would keep the connection's whole buffer allocated.
                let copy = frame.map(|frame| frame.map_data(|data| Bytes::copy_from_slice(&data)));
                let is_last = copy.is_err();
                if frames.try_send(copy).is_err() || is_last {
                    return;
                }
            }
        });
        DrainedBody(received)
    }
}

impl Body for DrainedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_recv(cx)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::access::method;
    use crate::budget::fair_share::tests::pools;

    /// Yields one chunk, then stays pending forever.
    struct OneChunk(Option<Bytes>);

    impl Body for OneChunk {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            match self.0.take() {
                Some(chunk) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
                None => Poll::Pending,
            }
        }
    }

    async fn frame(body: &mut RequestBody<OneChunk>) -> Result<usize, Status> {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
        frame.expect("the body never ends").map(|frame| frame.data_ref().map_or(0, Bytes::len))
    }

    fn body(share: &Arc<Share>, chunk: &'static [u8], timeout: Duration) -> RequestBody<OneChunk> {
        let grants = CallGrants::new(method("/rushkv.v1.Kv/Put").unwrap(), share, &HeaderMap::new()).unwrap();
        RequestBody::new(
            OneChunk(Some(Bytes::from_static(chunk))),
            Arc::new(grants),
            Instant::now() + timeout,
        )
    }

    #[tokio::test]
    async fn an_incomplete_request_is_counted_in_full_and_fails_at_its_deadline() {
        let share = pools(1 << 20).share(None, None);
        let mut body = body(&share, b"\0\0\0\x01\0half", Duration::from_millis(20));
        assert_eq!(frame(&mut body).await.unwrap(), 9);
        assert_eq!(share.own(Resource::Requests), CALL_BYTES + PREFIX_BYTES + 256);
        assert_eq!(frame(&mut body).await.unwrap_err().code(), Code::DeadlineExceeded);
        drop(body);
        assert!(!share.is_in_use());
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_message_fails_and_decoded_messages_are_not_counted() {
        let share = pools(1 << 20).share(None, None);
        let partial = Arc::new(PartialMessage::new(&share));
        let chunk = |bytes| OneChunk(Some(Bytes::from_static(bytes)));
        let mut body = RequestBody::messages(chunk(b"\0\0\0\0\x05whole"), partial.clone());
        frame(&mut body).await.unwrap();
        assert_eq!(partial.decoded(), 10);
        let idle = tokio::time::timeout(10 * MESSAGE_TIMEOUT, frame(&mut body)).await;
        assert!(idle.is_err(), "no timeout applies between messages");
        assert!(!share.is_in_use());
        body.inner = chunk(b"\0\0\0\0\x05whole\0\0\0\0\x08half");
        frame(&mut body).await.unwrap();
        assert_eq!((partial.decoded(), share.own(Resource::Requests)), (10, 13));
        assert_eq!(frame(&mut body).await.unwrap_err().code(), Code::DeadlineExceeded);
        drop((body, partial));
        assert!(!share.is_in_use());
    }

    #[tokio::test]
    async fn a_request_over_the_memory_limit_is_refused_before_it_has_arrived() {
        let share = pools(1 << 20).share(None, None);
        let status = frame(&mut body(&share, b"\0\0\x10\0\0", MESSAGE_TIMEOUT)).await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(!share.is_in_use());
    }

    #[test]
    fn prefixes_are_found_wherever_frames_end() {
        let stream = b"\0\0\0\0\x02ab\0\0\0\0\0\0\0\0\0\x09cut";
        for size in 1..=stream.len() {
            let mut framing = Framing::default();
            let total: usize = stream.chunks(size).map(|frame| framing.announced(frame)).sum();
            assert_eq!((total, framing.incomplete()), (7 + 5 + 14, 14), "frames of {size} bytes");
        }
    }
}
