//! Conditional requests for single keys: the headers `If-Match`, `If-None-Match` and `ETag` (RFC 9110, section 13).

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use rushkv_protocol::Etag;

use super::reply::Reply;
use crate::api::wire::invalid;
use crate::error::Result;
use crate::kv::Precondition;

/// What the headers of a get say about the record that was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The client gets the value.
    Send,
    /// The client has this value already.
    NotModified,
    /// The client has asked for another value.
    PreconditionFailed,
}

/// Evaluates the headers of a get for a record with this ETag.
pub(super) fn check_read(headers: &HeaderMap, etag: Etag) -> Verdict {
    let required = listed(headers, header::IF_MATCH);
    if !required.is_empty() && !includes(&required, etag) {
        return Verdict::PreconditionFailed;
    }
    match includes(&listed(headers, header::IF_NONE_MATCH), etag) {
        true => Verdict::NotModified,
        false => Verdict::Send,
    }
}

/// Converts the headers of a write. Those that no [`Precondition`] can express are an error.
pub(super) fn precondition(headers: &HeaderMap) -> Result<Precondition> {
    let if_match = listed(headers, header::IF_MATCH);
    let if_none_match = listed(headers, header::IF_NONE_MATCH);
    match (if_match.as_slice(), if_none_match.as_slice()) {
        ([], []) => Ok(Precondition::None),
        ([], ["*"]) => Ok(Precondition::Absent),
        (["*"], []) => Ok(Precondition::Exists),
        ([etag], []) => match etag.parse() {
            Ok(etag) => Ok(Precondition::Etag(etag)),
            Err(error) => Err(invalid(format!("If-Match: {error}"))),
        },
        _ => Err(invalid("a write takes either If-Match with one ETag or *, or If-None-Match: *")),
    }
}

/// Sets the header `ETag`.
pub(super) fn set(reply: &mut Reply, etag: Etag) {
    let value = HeaderValue::try_from(format!("\"{etag}\"")).expect("an ETag is printable");
    reply.headers_mut().insert(header::ETAG, value);
}

/// Returns the ETags in all headers with this name. A header that is not text yields an empty
/// ETag, which matches nothing, so that it is not ignored.
fn listed(headers: &HeaderMap, name: HeaderName) -> Vec<&str> {
    let mut etags = Vec::new();
    for value in headers.get_all(name) {
        let list = value.to_str().unwrap_or_default();
        etags.extend(list.split(',').map(str::trim));
    }
    etags
}

fn includes(list: &[&str], etag: Etag) -> bool {
    list.iter().any(|text| *text == "*" || text.parse::<Etag>().is_ok_and(|parsed| parsed == etag))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ETAG: Etag = Etag::from_bits(0x4203);

    /// Each line has the form `name: value`.
    fn headers(lines: &'static str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for line in lines.lines() {
            let (name, value) = line.split_once(": ").unwrap();
            headers.append(name, HeaderValue::from_static(value));
        }
        headers
    }

    #[test]
    fn a_read_checks_if_match_first() {
        for (lines, expected) in [
            ("", Verdict::Send),
            ("if-match: *", Verdict::Send),
            ("if-match: \"junk\", \"0000000000004203\"", Verdict::Send),
            ("if-match: \"0000000000004202\"", Verdict::PreconditionFailed),
            ("if-none-match: \"0000000000004202\"", Verdict::Send),
            ("if-none-match: \"0000000000004202\"\nif-none-match: 0000000000004203", Verdict::NotModified),
            ("if-none-match: W/\"0000000000004203\"", Verdict::NotModified),
            ("if-match: junk\nif-none-match: *", Verdict::PreconditionFailed),
        ] {
            assert_eq!(check_read(&headers(lines), ETAG), expected, "{lines}");
        }
    }

    #[test]
    fn a_write_takes_one_condition() {
        for (lines, expected) in [
            ("", Some(Precondition::None)),
            ("if-none-match: *", Some(Precondition::Absent)),
            ("if-match: \"0000000000004203\"", Some(Precondition::Etag(ETAG))),
            ("if-match: ", None),
            ("if-match: *", Some(Precondition::Exists)),
            ("if-match: W/\"0000000000004203\"", Some(Precondition::Etag(ETAG))),
            ("if-match: \"0000000000004203\", \"0000000000004204\"", None),
            ("if-none-match: \"0000000000004203\"", None),
            ("if-match: \"0000000000004203\"\nif-none-match: *", None),
        ] {
            assert_eq!(precondition(&headers(lines)).ok(), expected, "{lines}");
        }
    }
}
