//! Encodes the responses of watches and scans. tonic would keep a buffer of the size of the largest message for as long as the
//! stream is open, so one large value for 5,000 streams would occupy gigabytes.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http::{Extensions, HeaderMap};
use tonic::{Response, Status};

use crate::error::{Result, to_status};
use crate::limits::SCAN_MESSAGE_BYTES;
use crate::proto::v1::WatchResponse;
use crate::router::watcher::event_bytes;

/// What tonic gets instead of the messages.
pub(super) type Placeholder<T> = stream::Empty<Result<T, Status>>;

/// Returns a response with encoded messages, up to the first error. Its body is in its extensions.
pub(super) fn with_own_body<T>(
    messages: impl Stream<Item = Result<Bytes>> + Send + 'static,
) -> Response<Placeholder<T>> {
    let frames = stream::unfold(Some(messages.boxed()), |mut messages| async move {
        let status = match messages.as_mut()?.next().await {
            Some(Ok(encoded)) => return Some((Ok(Frame::data(encoded)), messages)),
            Some(Err(error)) => to_status(&error),
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        Some((status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)), None))
    });
    let mut response = Response::new(stream::empty());
    // Extensions have to be `Clone` and `Sync`.
    response.extensions_mut().insert(Arc::new(Mutex::new(Body::new(StreamBody::new(frames.fuse())))));
    response
}

/// Returns the body that has to replace tonic's, if the response is from [`with_own_body`].
pub(in crate::api) fn take_own_body(extensions: &mut Extensions) -> Option<Body> {
    extensions.remove::<Arc<Mutex<Body>>>().and_then(Arc::into_inner).map(Mutex::into_inner)
}

/// Encodes a response as one or more gRPC messages. Only the last one has the position.
pub(super) fn encode_watch(mut response: WatchResponse) -> Bytes {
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
    encode(&messages)
}

pub(in crate::api) fn encode(messages: &[impl Message]) -> Bytes {
    let mut out = Vec::with_capacity(messages.iter().map(|message| 5 + message.encoded_len()).sum());
    for message in messages {
        // Each message starts with a flag for compression, and its length.
        out.put_u8(0);
        out.put_u32(message.encoded_len() as u32);
        message.encode(&mut out).expect("a vector can grow");
    }
    out.into()
}
