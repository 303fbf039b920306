//! The administrative calls in protobuf's JSON mapping. Each request is converted to a gRPC call of the same service.

use axum::http::Request;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::Value;
use tonic::{Code, Status};

use super::json;
use super::reply::{self, Reply};
use super::request::Call;
use crate::access::{Lifetime, METHODS, Method, Right};
use crate::api::wire::invalid;
use crate::error::{Error, Happened, Reason, Result, excerpt, from_status};

/// Returns the administrative methods, with names such as `Cluster/Info`.
pub(super) fn methods() -> impl Iterator<Item = (&'static str, &'static Method)> {
    let is_served =
        |it: &&Method| it.lifetime == Lifetime::Unary && !matches!(it.right, Right::Keys | Right::Nodes);
    // The messages of backups are too large for JSON.
    METHODS
        .iter()
        .filter(is_served)
        .filter(|it| !it.path.starts_with("/rushkv.v1.Backup/"))
        .filter_map(|it| Some((it.path.strip_prefix("/rushkv.v1.")?, it)))
}

pub(super) async fn call(
    Call { body, query, method, messages, origin, clock, port, .. }: Call,
) -> Result<Reply> {
    if let Some(name) = query.keys().next() {
        return Err(invalid(format!(
            "{}: unknown parameter; send the fields as JSON in the body",
            excerpt(name)
        )));
    }
    let message = DynamicMessage::deserialize(messages.input(), Value::Object(json::parse(&body)?))
        .map_err(|error| invalid(format!("invalid {}: {:.200}", messages.input().name(), error.to_string())))?
        .encode_to_vec();
    // Each gRPC message starts with a flag for compression, and its length.
    let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let body = tonic::body::Body::new(Full::new(Bytes::from(framed)));
    let request =
        Request::post(method.path).extension(clock).extension(origin.clone()).body(body).map_err(internal)?;
    let (head, body) = port.shared.services.call(method, request, &origin).await.into_parts();
    let body = body.collect().await.map_err(internal)?;
    let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers));
    if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
        return Err(from_status(&status, Happened::Unknown));
    }
    let response = DynamicMessage::decode(messages.output(), body.to_bytes().get(5..).unwrap_or_default());
    let (mut out, options) = (Vec::new(), SerializeOptions::new().skip_default_fields(false));
    let serializer = &mut serde_json::Serializer::new(&mut out);
    response.map_err(internal)?.serialize_with_options(serializer, &options).map_err(internal)?;
    out.push(b'\n');
    Ok(reply::new("application/json", Bytes::from(out)))
}

fn internal(error: impl std::fmt::Display) -> Error {
    Error::new(Reason::Internal, format!("the call can't be converted: {error}"))
}
