//! Builds responses. A handler returns a [`Reply`], and [`send`] turns it into a response whose memory is counted.

use axum::body::{Body, HttpBody as _};
use axum::http::{HeaderName, HeaderValue, Method as Verb, header};
use axum::response::Response;
use tokio::sync::watch;

use crate::api::admission::response::{CallState, Content, ResponseBody};

pub(super) type Reply = Response<Content>;

/// Returns a reply that browsers neither interpret, nor cache, nor give to other sites. Some proxies drop the ETag of a
/// response that they compress, unless they are told to leave it alone.
pub(super) fn new(content_type: &'static str, content: impl Into<Content>) -> Reply {
    let mut reply = Response::new(content.into());
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-store, no-transform"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (const { HeaderName::from_static("cross-origin-resource-policy") }, "same-origin"),
    ];
    reply.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    reply
}

/// Returns the response for hyper, which holds the resources in `state` until it ends. `stopping` is set for streams,
/// which have to end when the server stops.
pub(super) fn send(
    reply: Reply,
    verb: &Verb,
    state: CallState,
    stopping: Option<watch::Receiver<bool>>,
) -> Response {
    let response = ResponseBody::of_http(reply, verb, state, stopping).map(Body::new);
    with_length(response, verb)
}

/// Sets `Content-Length` unless the body is a stream. The response to `HEAD` has the length, but not the body.
fn with_length(mut response: Response, verb: &Verb) -> Response {
    let length = response.body().size_hint().exact();
    if let Some(length) = length {
        response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    if verb == Verb::HEAD {
        *response.body_mut() = Body::empty();
    }
    response
}

#[cfg(test)]
mod tests {
    use axum::body::HttpBody;

    use super::{Body, Response, Verb, header, with_length};

    #[test]
    fn a_response_to_head_has_only_the_length_of_its_body() {
        for (verb, sent) in [(Verb::GET, 5), (Verb::HEAD, 0)] {
            let response = with_length(Response::new(Body::from("value")), &verb);
            assert_eq!(response.headers()[header::CONTENT_LENGTH], "5", "{verb}");
            assert_eq!(HttpBody::size_hint(response.body()).exact(), Some(sent), "{verb}");
        }
    }
}
