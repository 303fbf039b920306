//! Reads the parts of an admitted request: its key, parameters, precondition and body.

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderName, Version, header};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use percent_encoding::percent_decode_str;
use prost_reflect::MethodDescriptor;
use rushkv_protocol::Precondition;
use serde_json::{Map, Value};

use super::json;
use super::port::Port;
use super::reply::{self, Reply};
use crate::access::{Method, Right};
use crate::api::admission::caller::Origin;
use crate::api::admission::fair_share::Grant;
use crate::api::deadline::Clock;
use crate::api::wire::invalid;
use crate::error::{Error, Reason, Result, excerpt};
use crate::limits::{ADMIN_JSON_BYTES_MAX, DECODE_BYTES_MAX, VALUE_BYTES_MAX, check_size};

/// No route has more parameters.
const PARAMETERS_MAX: usize = 16;

/// A request that has arrived completely.
pub(super) struct Call {
    pub head: Parts,
    pub body: Bytes,
    /// The parameters of the URL, without `timeout`.
    pub query: Map<String, Value>,
    pub method: &'static Method,
    pub messages: MethodDescriptor,
    pub origin: Origin,
    pub clock: Clock,
    pub port: Port,
}

impl Call {
    pub async fn read(
        request: Request,
        method: &'static Method,
        messages: MethodDescriptor,
        origin: Origin,
        port: Port,
    ) -> Result<Call> {
        let (head, body) = request.into_parts();
        // Once as it has arrived, and once decoded.
        origin.grants.bytes.try_add(2 * head.uri.path_and_query().map_or(0, |it| it.as_str().len()))?;
        let mut query = parameters(head.uri.query().unwrap_or_default())?;
        let timeout = query.remove("timeout").map_or(Ok(0), |it| json::milliseconds(&it));
        let timeout = timeout.map_err(|problem| invalid(format!("timeout: {problem}")))?;
        let clock = Clock::with_timeout_ms(timeout.try_into().unwrap_or(u32::MAX));
        let limit = match method.right {
            Right::Keys if head.method == "PUT" => ("the value is at least", VALUE_BYTES_MAX),
            Right::Keys => ("the body is at least", DECODE_BYTES_MAX),
            _ => ("the body is at least", ADMIN_JSON_BYTES_MAX),
        };
        let late = |_| Error::new(Reason::DeadlineExceeded, "the deadline passed before the request arrived");
        let body = read_body(body, head.version, limit, &origin.grants.bytes);
        let body = tokio::time::timeout_at(clock.unary().client, body).await.map_err(late)??;
        // Otherwise, a client could start a request, lose its rights, and still complete it.
        origin.caller.credential(&port.stopping).map_or(Ok(()), |mut it| it.check())?;
        let call = Call { head, body, query, method, messages, origin, clock, port };
        call.check_headers().map(|()| call)
    }

    /// Ignoring one of these headers would write something that the client did not intend, and so would just omitting it.
    fn check_headers(&self) -> Result<()> {
        let has_key = self.method.right == Right::Keys && self.encoded_key().is_some();
        for (name, value) in &self.head.headers {
            let hint = match name.as_str() {
                "transfer-encoding" if value.as_bytes().eq_ignore_ascii_case(b"chunked") => continue,
                "content-encoding" | "transfer-encoding" => "send the body uncompressed",
                "content-range" => "send the whole body in one request",
                "if-unmodified-since" => "use the ETag of the key as a precondition",
                "if-match" | "if-none-match" if !has_key => {
                    "only single keys have ETags; in JSON, give each write a precondition"
                }
                _ => continue,
            };
            return Err(invalid(format!("this route does not support this {name} header; {hint}")));
        }
        Ok(())
    }

    /// The routes of single keys have the form `/v1/OPERATION/KEY`, and the other routes of `Kv` are shorter.
    fn encoded_key(&self) -> Option<&str> {
        self.head.uri.path().splitn(4, '/').nth(3)
    }

    /// Returns the key in the path. axum's extractor would reject keys that are not UTF-8.
    pub fn key(&self) -> Bytes {
        percent_decode_str(self.encoded_key().unwrap_or_default()).collect()
    }

    /// Returns the gRPC request: `defaults`, with the fields from the parameters and from the JSON in the body.
    pub fn message<M: prost::Message>(&mut self, defaults: M) -> Result<M> {
        let (mut fields, body) = (std::mem::take(&mut self.query), std::mem::take(&mut self.body));
        json::parse(&body)?.into_iter().try_for_each(|field| insert(&mut fields, field))?;
        let elsewhere = if self.encoded_key().is_some() { &json::NOT_PARAMETERS[..] } else { &[] };
        json::decode(&self.messages.input(), fields, elsewhere, defaults)
    }

    /// Returns the gRPC response as JSON.
    pub fn reply(&self, response: &impl prost::Message) -> Reply {
        reply::new("application/json", Bytes::from(json::encode(&self.messages.output(), response)))
    }

    /// Returns the ETags in all headers with this name, without their quotes.
    pub fn etags(&self, name: HeaderName) -> Vec<&str> {
        let values = self.head.headers.get_all(name).into_iter().map(|it| it.to_str().unwrap_or_default());
        values.flat_map(|it| it.split(',')).map(|it| it.trim().trim_matches('"')).collect()
    }

    pub fn precondition(&self) -> Result<Precondition> {
        let precondition = match (&self.etags(header::IF_MATCH)[..], &self.etags(header::IF_NONE_MATCH)[..]) {
            ([], []) => Some(Precondition::None),
            ([], ["*"]) => Some(Precondition::Absent),
            ([etag], []) => etag.parse().ok().map(Precondition::Etag),
            _ => None,
        };
        precondition.ok_or_else(|| {
            invalid("a write takes either If-Match with one ETag of the key, such as \"42-3\", or If-None-Match: *")
        })
    }
}

fn insert(fields: &mut Map<String, Value>, (name, value): (String, Value)) -> Result<()> {
    if fields.contains_key(&name) {
        return Err(invalid(format!("{} is set twice; omit one", excerpt(&name))));
    }
    fields.insert(name, value);
    Ok(())
}

fn parameters(query: &str) -> Result<Map<String, Value>> {
    let (pairs, mut fields) = (query.split('&').filter(|pair| !pair.is_empty()), Map::new());
    check_size("the URL has", pairs.clone().count(), PARAMETERS_MAX, "parameters")?;
    for pair in pairs {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value: Vec<u8> = percent_decode_str(&value.replace('+', " ")).collect();
        let (suffix, value) = json::text_or_base64(&value);
        insert(&mut fields, (format!("{name}{suffix}"), value.into()))?;
    }
    Ok(fields)
}

/// Copies the body, because a slice would keep the buffer of the connection allocated.
async fn read_body(
    mut body: Body,
    version: Version,
    (subject, max): (&str, usize),
    memory: &Grant,
) -> Result<Bytes> {
    let make_room = |all: &mut Vec<u8>, more: usize| {
        let (needed, had) = (all.len().saturating_add(more), all.capacity());
        check_size(subject, needed, max, "bytes")?;
        if needed > had {
            let capacity = needed.max(2 * had).min(max);
            memory.try_add(capacity - had)?;
            all.reserve_exact(capacity - all.len());
        }
        Ok::<_, Error>(())
    };
    let (mut all, cut) = (Vec::new(), || invalid("the body is incomplete; send the request again"));
    make_room(&mut all, body.size_hint().lower().try_into().unwrap_or(usize::MAX))?;
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(|_| cut())?.into_data().unwrap_or_default();
        make_room(&mut all, data.len())?;
        all.extend_from_slice(&data);
    }
    // hyper reports a stream that was reset without an error code like one that has ended.
    if version == Version::HTTP_2 && !body.is_end_stream() { Err(cut()) } else { Ok(all.into()) }
}
