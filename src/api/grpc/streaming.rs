//! Encodes the responses of `Kv.Watch`. tonic would keep a buffer of the size of the largest message for as long as the
//! stream is open, so one large value for 5,000 watchers would occupy gigabytes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut as _, Bytes};
use hyper::body::{Body, Frame};
use prost::Message as _;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, Response};

use crate::api::entry::watch::Responses;
use crate::error::to_status;
use crate::limits::SCAN_MESSAGE_BYTES;
use crate::proto::v1::WatchResponse;
use crate::router::watcher::event_bytes;

/// The body of a watch. The service puts it into the extensions of its response.
#[derive(Debug)]
pub(super) struct WatchBody(pub Responses);

/// Replaces tonic's body if the response is that of a watch.
pub(in crate::api) fn use_own_body(response: &mut Response<tonic::body::Body>) {
    if let Some(body) = response.extensions_mut().remove::<Arc<WatchBody>>().and_then(Arc::into_inner) {
        *response.body_mut() = tonic::body::Body::new(body);
    }
}

impl Body for WatchBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(ready!(self.0.poll_recv(cx)).map(|response| match *response {
            Ok((response, _grant)) => Ok(Frame::data(encode(response))),
            Err(error) => {
                let mut trailers = HeaderMap::new();
                to_status(&error).add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            }
        }))
    }
}

/// Encodes a response as one or more gRPC messages. Only the last one has the position.
fn encode(mut response: WatchResponse) -> Bytes {
    let (mut messages, mut bytes) = (Vec::new(), 0);
    for event in std::mem::take(&mut response.events) {
        if bytes >= SCAN_MESSAGE_BYTES {
            let events = std::mem::take(&mut response.events);
            messages.push(WatchResponse { events, more: true, ..WatchResponse::default() });
            bytes = 0;
        }
        bytes += event_bytes(&event);
        response.events.push(event);
    }
    messages.push(response);
    let mut out = Vec::with_capacity(messages.iter().map(|message| 5 + message.encoded_len()).sum());
    for message in messages {
        // Each message starts with a flag for compression, and its length.
        out.put_u8(0);
        out.put_u32(message.encoded_len() as u32);
        message.encode(&mut out).expect("a vector can grow");
    }
    out.into()
}
