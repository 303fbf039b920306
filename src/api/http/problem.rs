//! Encodes errors as problem details (RFC 9457).

use axum::http::{HeaderValue, StatusCode, header};
use bytes::Bytes;
use serde_json::json;

use super::reply::{self, Reply};
use crate::error::{Error, Reason};

const CONTENT_TYPE: &str = "application/problem+json";

/// Returns one line of JSON, with its line feed.
pub(super) fn encode(error: &Error) -> String {
    let row = error.reason.row();
    let mut problem = json!({
        "title": row.meaning, "detail": error.message, "reason": row.name, "happened": row.happened.as_str(),
    });
    if !error.metadata.is_empty() {
        problem["metadata"] = json!(error.metadata);
    }
    format!("{problem}\n")
}

pub(super) fn respond(error: &Error) -> Reply {
    let mut response = reply::new(CONTENT_TYPE, Bytes::from(encode(error)));
    *response.status_mut() = error.reason.http_status();
    let (name, value) = match response.status() {
        StatusCode::UNAUTHORIZED => (header::WWW_AUTHENTICATE, "Bearer"),
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => (header::RETRY_AFTER, "1"),
        _ => return response,
    };
    response.headers_mut().insert(name, HeaderValue::from_static(value));
    response
}

/// Returns the whole HTTP/1.1 response for a client that has forgotten TLS.
pub(in crate::api) fn tls_required() -> String {
    let body = encode(&Error::new(
        Reason::InvalidArgument,
        "this node requires TLS; use https:// instead of http://",
    ));
    format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: {CONTENT_TYPE}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    )
}
