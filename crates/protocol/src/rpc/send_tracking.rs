//! Tracks whether a request was sent.
//!
//! A failed write definitely did not happen if the server can't have received it. Transport errors are too vague to
//! determine this: a refused connection, one that was closed while idle, and one that was closed during the response
//! can look the same. Therefore, the body of a request passes through a [`Gate`] on its way to the transport. As long
//! as nothing has passed, the server has not received the message. Once the gate is closed, nothing can pass, so a
//! cancelled request is never sent later.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

use crate::error::Happened;

const OPEN: u8 = 0;
const PASSED: u8 = 1;
const CLOSED: u8 = 2;

/// The gate of one attempt. Invariant: the state changes only once, from [`OPEN`] to [`PASSED`] or [`CLOSED`].
#[derive(Debug, Clone, Default)]
pub struct Gate(Arc<AtomicU8>);

impl Gate {
    /// Closes the gate. Returns `Unknown` if the request may already have been sent, and `No` otherwise.
    pub fn close(&self) -> Happened {
        match self.0.compare_exchange(OPEN, CLOSED, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) | Err(CLOSED) => Happened::No,
            Err(_) => Happened::Unknown,
        }
    }

    /// Returns whether the next frame of the request may be sent.
    fn pass(&self) -> bool {
        !matches!(self.0.compare_exchange(OPEN, PASSED, Ordering::AcqRel, Ordering::Acquire), Err(CLOSED))
    }
}

/// A channel that passes each request through the [`Gate`] in the request's extensions, if there is one.
#[derive(Debug, Clone)]
pub struct GatedChannel(pub Channel);

impl Service<http::Request<Body>> for GatedChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = <Channel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match request.extensions().get::<Gate>().cloned() {
            Some(gate) => self.0.call(request.map(|body| Body::new(GatedBody { body, gate }))),
            None => self.0.call(request),
        }
    }
}

struct GatedBody {
    body: Body,
    gate: Gate,
}

impl http_body::Body for GatedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(_))) = &polled
            && !self.gate.pass()
        {
            return Poll::Ready(Some(Err(Status::cancelled("cancelled before it was sent"))));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_passes_a_closed_gate() {
        let gate = Gate::default();
        assert_eq!(gate.close(), Happened::No);
        assert!(!gate.pass());
        assert_eq!(gate.close(), Happened::No, "nothing has passed");
    }

    #[test]
    fn a_request_that_has_passed_can_continue() {
        let gate = Gate::default();
        assert!(gate.pass());
        assert!(gate.pass(), "later frames follow the first");
        assert_eq!(gate.close(), Happened::Unknown);
        assert!(gate.pass());
    }
}
