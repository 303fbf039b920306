//! Request bodies with limits on time and memory. For response bodies, see [`super::response`].

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep};
use tonic::Status;

use super::caller::Credential;
use super::fair_share::{Connection, Grant, QuotaExceeded};
use crate::error::{Error, Reason, to_status};
use crate::limits::CALL_DEADLINE_DEFAULT;

/// The resources that a call holds until it ends: a call slot, and the memory for its request.
#[derive(Debug)]
pub(in crate::service) struct CallGrants {
    call: Grant,
    bytes: Grant,
}

impl CallGrants {
    pub fn new(of: &Connection) -> CallGrants {
        CallGrants { call: of.calls.empty_grant(), bytes: of.requests.empty_grant() }
    }

    /// Creates the grants for a health check or a reflection call. Everyone may make health checks, and they matter
    /// most when the node is overloaded, so each connection has its own limits for them.
    pub fn for_probe(of: &Connection) -> CallGrants {
        CallGrants { call: of.probes.empty_grant(), bytes: of.probe_bytes.empty_grant() }
    }

    /// Reserves a call slot.
    pub fn admit(&self) -> Result<(), Error> {
        self.call.try_add(1).map_err(|QuotaExceeded { total, own, part, max }| {
            let message = format!(
                "{total} calls are in flight, {own} of them on this connection, whose share is currently {part}; \
                 the total limit is {max}"
            );
            Error::new(Reason::Overloaded, message)
        })
    }

    fn add(&self, bytes: usize) -> Result<(), Status> {
        add(&self.bytes, bytes)
    }
}

fn add(grant: &Grant, bytes: usize) -> Result<(), Status> {
    grant.try_add(bytes).map_err(|QuotaExceeded { total, own, part, max }| {
        let message = format!(
            "in-flight requests hold {total} bytes, {own} of them on this connection, whose share is currently {part}; \
             the total limit is {max}"
        );
        to_status(&Error::new(Reason::Overloaded, message))
    })
}

/// The body of a request. It fails if it does not arrive by the deadline, so that a client can't keep a call open by
/// sending slowly.
#[derive(Debug)]
pub(in crate::service) struct RequestBody<B = Incoming> {
    inner: B,
    bound: Bound,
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

/// Counts the bytes of a message that a stream has only partially received. Bytes that share an HTTP/2 frame with the
/// end of the previous message are not counted.
#[derive(Debug)]
pub(in crate::service) struct PartialMessage {
    bytes: Grant,
    /// Whether the timeout for the awaited message must be restarted.
    is_timeout_reset: AtomicBool,
}

impl PartialMessage {
    pub fn new(of: &Connection) -> PartialMessage {
        PartialMessage { bytes: of.requests.empty_grant(), is_timeout_reset: AtomicBool::new(false) }
    }

    /// Reports that a message was decoded. From then on, the service accounts for its bytes. Returns the number of
    /// bytes counted so far, including the bytes of other messages in the same frame.
    pub fn decoded(&self) -> usize {
        self.reset_timeout();
        self.bytes.release()
    }

    /// Restarts the timeout. The service calls this method when it has paused reading, because the client is not
    /// responsible for that delay.
    pub fn reset_timeout(&self) {
        self.is_timeout_reset.store(true, Ordering::Relaxed);
    }
}

impl<B> RequestBody<B> {
    pub fn new(inner: B, grants: Arc<CallGrants>, deadline: Instant) -> RequestBody<B> {
        RequestBody { inner, bound: Bound::Request(grants, deadline), credential: None, timeout: None }
    }

    /// Creates the body for a stream of messages. The service must call [`PartialMessage::decoded`] for each message.
    pub fn messages(inner: B, partial: Arc<PartialMessage>) -> RequestBody<B> {
        RequestBody { inner, bound: Bound::Messages(partial), credential: None, timeout: None }
    }

    /// Creates a body without limits. Use it for a stream whose service limits memory itself, by reading only as fast
    /// as it can process messages.
    pub fn unbounded(inner: B) -> RequestBody<B> {
        RequestBody { inner, bound: Bound::None, credential: None, timeout: None }
    }

    /// Makes the body fail once `credential` becomes invalid. Otherwise, a client could start a call, lose its rights,
    /// and still complete the request.
    pub fn with_credential(self, credential: Option<Credential>) -> RequestBody<B> {
        RequestBody { credential, ..self }
    }

    fn count(&self, bytes: usize) -> Result<(), Status> {
        match &self.bound {
            Bound::Request(grants, _) => grants.add(bytes),
            Bound::Messages(partial) => add(&partial.bytes, bytes),
            Bound::None => Ok(()),
        }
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
            Poll::Ready(Some(Ok(frame))) => {
                let bytes = frame.data_ref().map_or(0, Bytes::len);
                Poll::Ready(Some(self.count(bytes).map(|()| frame)))
            }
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

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::limits::REQUEST_BYTES_MAX;
    use crate::service::admission::fair_share::Pools;
    use crate::service::server::connection::Remote;
    use crate::service::server::grpc::Options;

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

    fn connection() -> Arc<Connection> {
        let held = prometheus::IntGauge::new("held", "Bytes of responses.").unwrap();
        Pools::new(&Options::default(), held).connection(Remote::Unknown, None)
    }

    #[tokio::test]
    async fn an_incomplete_request_fails_at_its_deadline() {
        let connection = connection();
        let held = Arc::new(CallGrants::new(&connection));
        let deadline = Instant::now() + std::time::Duration::from_millis(20);
        let mut body = RequestBody::new(OneChunk(Some(Bytes::from_static(b"half"))), held, deadline);
        assert_eq!(frame(&mut body).await.unwrap(), 4);
        assert_eq!(connection.requests.total(), 4);
        assert_eq!(frame(&mut body).await.unwrap_err().code(), Code::DeadlineExceeded);
        drop(body);
        assert_eq!(connection.requests.total(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_message_fails_and_decoded_messages_are_not_counted() {
        let connection = connection();
        let partial = Arc::new(PartialMessage::new(&connection));
        let mut body = RequestBody::messages(OneChunk(Some(Bytes::from_static(b"whole"))), partial.clone());
        assert_eq!(frame(&mut body).await.unwrap(), 5);
        assert_eq!(partial.decoded(), 5);
        let idle = tokio::time::timeout(10 * MESSAGE_TIMEOUT, frame(&mut body)).await;
        assert!(idle.is_err(), "no timeout applies between messages");
        assert_eq!(connection.requests.total(), 0);
        body.inner = OneChunk(Some(Bytes::from_static(b"half")));
        assert_eq!(frame(&mut body).await.unwrap(), 4);
        assert_eq!(connection.requests.total(), 4);
        assert_eq!(frame(&mut body).await.unwrap_err().code(), Code::DeadlineExceeded);
        drop((body, partial));
        assert_eq!(connection.requests.total(), 0);
    }

    #[tokio::test]
    async fn requests_over_the_memory_limit_are_refused_and_release_their_memory() {
        let connection = connection();
        let part = REQUEST_BYTES_MAX / 5;
        let others = connection.requests.reserve_unchecked(part - 3);
        let deadline = Instant::now() + std::time::Duration::from_secs(60);
        let body = |chunk: &'static [u8]| {
            let held = Arc::new(CallGrants::new(&connection));
            RequestBody::new(OneChunk(Some(Bytes::from_static(chunk))), held, deadline)
        };
        let mut fits = body(b"fits");
        assert_eq!(frame(&mut fits).await.unwrap(), 4);
        let status = frame(&mut body(b"x")).await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert_eq!(connection.requests.total(), part + 1);
        drop(fits);
        assert_eq!(frame(&mut body(b"x")).await.unwrap(), 1);
        drop(others);
        assert_eq!(connection.requests.total(), 0);
    }
}
