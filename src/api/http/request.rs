//! Reads an admitted request to its end, and gives the handlers its key and its message.

use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method as Verb, Uri};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use prost_reflect::MethodDescriptor;
use serde_json::{Map, Value};

use super::port::Port;
use super::reply::{self, Reply};
use super::{body, json};
use crate::access::Method;
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::api::wire::invalid;
use crate::budget::work::{Kind, Permit};
use crate::error::{Error, Reason, Result, excerpt};
use crate::limits::check_size;
use crate::proto::v1::GetRequest;
use crate::request::Deadline;

/// The methods whose routes name one key in their URL.
pub const SINGLE_KEY_METHODS: [&str; 5] = ["Get", "Put", "Delete", "Add", "Touch"];

/// No route has more parameters.
const PARAMETERS_MAX: usize = 16;

/// A body up to this size is parsed without asking the work budget.
const CHEAP_JSON_BYTES_MAX: usize = 4 * 1024;

/// A request that has arrived completely.
pub(super) struct HttpCall {
    pub head: Parts,
    pub body: Bytes,
    /// The turn to parse a large body. Drop it as soon as that is done.
    pub parsing: Option<Permit>,
    /// The parameters of the URL, without `timeout`.
    pub query: Map<String, Value>,
    pub method: &'static Method,
    /// Describes the request and the response of `method`.
    pub messages: MethodDescriptor,
    pub origin: Origin,
    pub clock: Clock,
    pub port: Port,
}

/// What a route acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    /// The key in the URL. The headers hold its precondition.
    Key,
    /// Whatever the parameters and the body name.
    Message,
}

impl HttpCall {
    /// Waits for the body, at most until the client's deadline. Its memory counts towards the share of `origin`.
    pub async fn read(
        request: Request,
        method: &'static Method,
        messages: MethodDescriptor,
        origin: Origin,
        port: Port,
    ) -> Result<HttpCall> {
        let (head, incoming) = request.into_parts();
        // The URL is in memory twice: as it has arrived, and decoded.
        let url_bytes = head.uri.path_and_query().map_or(0, |url| url.as_str().len());
        origin.grants.bytes.try_add(2 * url_bytes)?;
        let mut query = parameters(head.uri.query().unwrap_or_default())?;
        let clock = start_clock(query.remove("timeout"))?;

        let limit = body::Limit::of(method, &head.method);
        let reading = body::read(incoming, head.version, limit, &origin.grants.bytes);
        let body = tokio::time::timeout_at(clock.unary().client, reading).await.map_err(|_| {
            Error::new(Reason::DeadlineExceeded, "the deadline passed before the request arrived")
        })??;
        // The body of a put is no JSON.
        let parsing = match head.method != Verb::PUT && body.len() > CHEAP_JSON_BYTES_MAX {
            true => Some(Box::pin(wait_to_parse(&body, &origin, &port, clock.unary().node)).await?),
            false => None,
        };
        // Without this check, a client could start a request, lose its rights, and still complete it.
        if let Some(mut credential) = origin.caller.credential(&port.stopping) {
            credential.check()?;
        }
        let call = HttpCall { head, body, parsing, query, method, messages, origin, clock, port };
        check_headers(&call.head.headers, call.subject())?;
        Ok(call)
    }

    /// Returns the key in the path, or else removes it from the parameters. axum's extractor would reject keys that are not
    /// UTF-8.
    pub fn take_key(&mut self) -> Result<Bytes> {
        if let Some(encoded) = encoded_key(&self.head.uri) {
            return Ok(percent_decode_str(encoded).collect());
        }
        let key: Map<String, Value> =
            ["key", "key_base64"].iter().filter_map(|name| self.query.remove_entry(*name)).collect();
        if key.is_empty() {
            return Err(invalid("the parameter key is missing; add ?key=KEY to the URL"));
        }
        match key.get("key") {
            Some(Value::String(text)) if key.len() == 1 => Ok(Bytes::copy_from_slice(text.as_bytes())),
            _ => Ok(json::decode(
                &json::messages("/rushkv.v1.Kv/Get").input(),
                key,
                &[],
                GetRequest::default(),
            )?
            .key),
        }
    }

    /// Returns the gRPC request: `defaults`, with the fields from the parameters and from the JSON in the body. This
    /// consumes both.
    pub fn message<M: prost::Message>(&mut self, defaults: M) -> Result<M> {
        let _parsing = self.parsing.take();
        let mut fields = std::mem::take(&mut self.query);
        let body = std::mem::take(&mut self.body);
        for (name, value) in json::parse(&body)? {
            insert_once(&mut fields, name, value)?;
        }
        // This is what a script sends whose call to open one has failed.
        if fields.get("snapshot").is_some_and(|id| id == "") {
            return Err(invalid("the id of the snapshot is empty; open one first, or omit it"));
        }
        let refused: &[&str] = match self.subject() {
            Subject::Key => &json::NOT_PARAMETERS,
            Subject::Message => &[],
        };
        json::decode(&self.messages.input(), fields, refused, defaults)
    }

    /// Returns the gRPC response as JSON.
    pub fn reply(&self, response: &impl prost::Message) -> Reply {
        reply::new("application/json", Bytes::from(json::encode(&self.messages.output(), response)))
    }

    fn subject(&self) -> Subject {
        match self.method.path.strip_prefix("/rushkv.v1.Kv/") {
            Some(name) if SINGLE_KEY_METHODS.contains(&name) => Subject::Key,
            _ => Subject::Message,
        }
    }
}

async fn wait_to_parse(body: &[u8], origin: &Origin, port: &Port, deadline: Deadline) -> Result<Permit> {
    let permit =
        port.shared.work.wait_for_turn(Kind::Parse, json::cost(body), &origin.call(deadline)).await?;
    // Parsing never waits. Without this pause, no two bodies would hold permits at the same time, so all of them would be
    // parsed one after another, before any other call.
    tokio::task::yield_now().await;
    Ok(permit)
}

/// The routes with a key in their path have the form `/v1/OPERATION/KEY`, and the other routes of `Kv` are shorter.
fn encoded_key(uri: &Uri) -> Option<&str> {
    uri.path().splitn(4, '/').nth(3)
}

/// Converts the parameters of a URL to the fields that they would be in JSON.
fn parameters(query: &str) -> Result<Map<String, Value>> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    check_size("the URL has", pairs.clone().count(), PARAMETERS_MAX, "parameters")?;
    let mut fields = Map::new();
    for pair in pairs {
        let (name, encoded) = pair.split_once('=').unwrap_or((pair, ""));
        let bytes: Vec<u8> = percent_decode_str(&encoded.replace('+', " ")).collect();
        let (suffix, text) = json::text_or_base64(&bytes);
        insert_once(&mut fields, format!("{name}{suffix}"), Value::String(text.into_owned()))?;
    }
    Ok(fields)
}

fn insert_once(fields: &mut Map<String, Value>, name: String, value: Value) -> Result<()> {
    if fields.contains_key(&name) {
        return Err(invalid(format!("{} is set twice; omit one", excerpt(&name))));
    }
    fields.insert(name, value);
    Ok(())
}

/// Starts the clock of a call with the parameter `timeout`.
fn start_clock(timeout: Option<Value>) -> Result<Clock> {
    let Some(timeout) = timeout else { return Ok(Clock::with_timeout_ms(0)) };
    let millis = json::milliseconds(&timeout).map_err(|problem| invalid(format!("timeout: {problem}")))?;
    Ok(Clock::with_timeout_ms(u32::try_from(millis).unwrap_or(u32::MAX)))
}

/// Rejects the headers that change the meaning of a request, but are not implemented. Ignoring one would write something
/// that the client did not intend. So would just omitting it, which is why each error says what to do instead.
fn check_headers(headers: &HeaderMap, subject: Subject) -> Result<()> {
    for (name, value) in headers {
        let hint = match name.as_str() {
            "transfer-encoding" if value.as_bytes().eq_ignore_ascii_case(b"chunked") => continue,
            "content-encoding" | "transfer-encoding" => "send the body uncompressed",
            "x-http-method-override" => "send the request with that method",
            "content-range" => "send the whole body in one request",
            "if-unmodified-since" => "use the ETag of the key as a precondition",
            "if-match" | "if-none-match" if subject != Subject::Key => {
                "only single keys have ETags; in JSON, give each write a precondition"
            }
            _ => continue,
        };
        return Err(invalid(format!("this route does not support this {name} header; {hint}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn the_key_is_the_rest_of_the_path() {
        for (uri, key) in [("/v1/kv/a//b%2F?ttl=1s", Some("a//b%2F")), ("/v1/kv?prefix=a/b", None)] {
            assert_eq!(encoded_key(&Uri::from_static(uri)), key, "{uri}");
        }
    }

    #[test]
    fn parameters_become_fields() {
        let fields = parameters("prefix=a+b%2B&&start=%ff&reverse").unwrap();
        let expected = serde_json::json!({"prefix": "a b+", "start_base64": "/w==", "reverse": ""});
        assert_eq!(Value::Object(fields), expected);
        assert_eq!(parameters("a=1&a=2").unwrap_err().reason, Reason::InvalidArgument);
        assert_eq!(parameters(&"a&".repeat(PARAMETERS_MAX + 1)).unwrap_err().reason, Reason::TooLarge);
    }

    #[test]
    fn headers_that_would_be_ignored_are_rejected() {
        for (name, value, subject, is_accepted) in [
            ("transfer-encoding", "Chunked", Subject::Key, true),
            ("transfer-encoding", "gzip, chunked", Subject::Key, false),
            ("content-range", "bytes 0-1/9", Subject::Key, false),
            ("if-match", "\"1-1\"", Subject::Key, true),
            ("if-match", "\"1-1\"", Subject::Message, false),
            ("accept", "*/*", Subject::Message, true),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            assert_eq!(check_headers(&headers, subject).is_ok(), is_accepted, "{name}: {value}");
        }
    }
}
