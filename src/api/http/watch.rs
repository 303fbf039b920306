//! Sends a watch as server-sent events. Each response is one message, because clients discard an incomplete message: after a
//! broken connection, they have either all of its events and its position, or neither.

use axum::http::HeaderValue;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use prost_reflect::MessageDescriptor;

use super::reply::{self, Reply};
use super::request::Call;
use super::{json, problem};
use crate::api::Backend;
use crate::api::admission::response::Content;
use crate::api::entry::Api;
use crate::api::wire;
use crate::error::{Error, Result, to_status};
use crate::limits::WATCH_DEADLINE_MAX;
use crate::proto::v1::WatchResponse;

pub(super) async fn start(api: Api<impl Backend>, mut call: Call) -> Result<Reply> {
    // A client that reconnects repeats its URL, whose position is older.
    if let Some(id) = call.head.headers.get("last-event-id").filter(|id| !id.is_empty()) {
        call.query.insert("position".into(), String::from_utf8_lossy(id.as_bytes()).into());
    }
    if call.query.get("key").is_some_and(|key| key == "") {
        return Err(wire::invalid("key is empty; to watch all keys, omit it"));
    }
    let watch = wire::watch(call.message(Default::default())?)?;
    let limit = call.clock.limit(WATCH_DEADLINE_MAX, WATCH_DEADLINE_MAX);
    let (mut responses, of) = (api.execute(&call.origin, watch, limit).await.result?, call.messages.output());
    let frames = stream::poll_fn(move |cx| responses.poll_recv(cx)).map(move |response| match *response {
        Ok((response, _grant)) => Ok(Frame::data(encode(&of, response))),
        Err(error) => Err(to_status(&error)),
    });
    let last_event = |error: &Error| format!("event: problem\ndata: {}\n", problem::encode(error)).into();
    let content = Content::Stream(tonic::body::Body::new(StreamBody::new(frames)), last_event);
    let mut reply = reply::new("text/event-stream", content);
    // nginx would hold the events back until its buffer is full.
    reply.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(reply)
}

/// Even a message with only a position has data, because some clients ignore the id of a message without any.
fn encode(of: &MessageDescriptor, mut response: WatchResponse) -> Bytes {
    let id = json::opaque(&std::mem::take(&mut response.position));
    ["data: ", &json::encode(of, &response), "id: ", &id, "\n\n"].concat().into()
}
