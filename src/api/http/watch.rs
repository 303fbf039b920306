//! Sends a watch as server-sent events. Each response is one message, because clients discard an incomplete message: after a
//! broken connection, they have either all of its events and its position, or neither.

use axum::http::HeaderValue;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use prost_reflect::MessageDescriptor;
use serde_json::Value;

use super::reply::{self, Reply};
use super::request::HttpCall;
use super::{json, problem};
use crate::api::admission::response::Content;
use crate::api::entry::Api;
use crate::api::entry::watch::Responses;
use crate::api::{Backend, wire};
use crate::error::{Error, Result, to_status};
use crate::limits::WATCH_DEADLINE_MAX;
use crate::proto::v1::{WatchRequest, WatchResponse};

/// Starts a watch. An error before its first response has an HTTP status, and a later one is the last event.
pub(super) async fn start(api: Api<impl Backend>, mut call: HttpCall) -> Result<Reply> {
    // A client that reconnects repeats its URL, whose position is older.
    if let Some(id) = call.head.headers.get("last-event-id").filter(|id| !id.is_empty()) {
        let position = String::from_utf8_lossy(id.as_bytes()).into_owned();
        call.query.insert("position".to_string(), Value::String(position));
    }
    // In the message, an empty key means all keys. In a URL, it is more likely a variable that was not set.
    if call.query.get("key").is_some_and(|key| key == "") {
        return Err(wire::invalid("key is empty; to watch all keys, omit it"));
    }
    let watch = wire::watch(call.message(WatchRequest::default())?)?;
    let limit = call.clock.limit(WATCH_DEADLINE_MAX, WATCH_DEADLINE_MAX);
    let responses = api.execute(&call.origin, watch, limit).await.result?;
    let content = Content::Stream(events(responses, call.messages.output()), last_event);
    let mut reply = reply::new("text/event-stream", content);
    // nginx would hold the events back until its buffer is full.
    reply.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(reply)
}

fn events(mut responses: Responses, descriptor: MessageDescriptor) -> tonic::body::Body {
    let responses = stream::poll_fn(move |cx| responses.poll_recv(cx));
    let frames = responses.map(move |response| match *response {
        // The grant can end here, because the body of the HTTP response counts the event.
        Ok((response, _grant)) => Ok(Frame::data(event(&descriptor, response))),
        Err(error) => Err(to_status(&error)),
    });
    tonic::body::Body::new(StreamBody::new(frames))
}

/// Even a message with only a position has data, because some clients ignore the id of a message without any.
fn event(descriptor: &MessageDescriptor, mut response: WatchResponse) -> Bytes {
    let id = json::opaque(&std::mem::take(&mut response.position));
    let line = json::encode(descriptor, &response);
    // Unlike `format!`, this allocates no more than the length, which is what the response counts.
    Bytes::from(["data: ", line.as_str(), "id: ", id.as_str(), "\n\n"].concat())
}

fn last_event(error: &Error) -> Bytes {
    Bytes::from(format!("event: problem\ndata: {}\n", problem::encode(error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Reason;

    #[test]
    fn the_position_is_the_id_of_an_event() {
        let descriptor = json::messages("/rushkv.v1.Kv/Watch").output();
        let response = WatchResponse { position: Bytes::from_static(b"\xff"), ..Default::default() };
        assert_eq!(event(&descriptor, response), Bytes::from_static(b"data: {\"events\":[]}\nid: _w\n\n"));
    }

    #[test]
    fn an_error_is_one_event() {
        let bytes = last_event(&Error::new(Reason::ShuttingDown, "two\n\nlines"));
        let text = str::from_utf8(&bytes).unwrap();
        assert!(text.starts_with("event: problem\ndata: {") && text.ends_with("}\n\n"), "{text}");
        assert_eq!(text.matches('\n').count(), 3, "{text}");
    }
}
