//! Encodes errors as problem details (RFC 9457).

use axum::http::{HeaderValue, StatusCode, header};
use bytes::Bytes;
use serde_json::json;

use super::reply::{self, Reply};
use super::since;
use crate::api::wire::invalid;
use crate::error::Error;

const CONTENT_TYPE: &str = "application/problem+json";

/// Returns one line of JSON, with its line feed.
pub(super) fn encode(error: &Error) -> String {
    let row = error.reason.row();
    let mut problem = json!({
        "title": row.meaning,
        "detail": error.message,
        "reason": row.name,
        "happened": row.happened.as_str(),
    });
    if !error.metadata.is_empty() {
        problem["metadata"] = json!(error.metadata);
    }
    format!("{problem}\n")
}

/// Returns the reply for an error, with the headers that generic HTTP clients expect for its status.
pub(super) fn respond(error: &Error) -> Reply {
    let status = error.reason.http_status();
    let mut reply = reply::new(CONTENT_TYPE, Bytes::from(encode(error)));
    *reply.status_mut() = status;
    reply.headers_mut().extend(error.metadata.get(since::METADATA).and_then(|token| since::header(token)));
    match status {
        StatusCode::UNAUTHORIZED => {
            reply.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
            reply.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        _ => {}
    }
    reply
}

/// Returns the whole HTTP/1.1 response for a client that has forgotten TLS.
pub(in crate::api) fn tls_required() -> String {
    let body = encode(&invalid("this node requires TLS; use https:// instead of http://"));
    format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: {CONTENT_TYPE}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{Reason, TABLE};

    /// Some HTTP libraries repeat a request automatically if its response has this header.
    #[test]
    fn retry_after_is_only_sent_if_nothing_has_happened() {
        for row in TABLE.iter() {
            let reply = respond(&Error::new(row.reason, "test"));
            if reply.headers().contains_key(header::RETRY_AFTER) {
                assert_eq!(row.happened.as_str(), "no", "{}", row.name);
            }
        }
        let overloaded = respond(&Error::new(Reason::Overloaded, "test"));
        assert_eq!(overloaded.headers()[header::RETRY_AFTER], "1");
    }
}
