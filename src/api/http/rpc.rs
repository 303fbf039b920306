//! The administrative calls in protobuf's JSON mapping. Each request is converted to a gRPC call of the same service, so
//! a new call needs no code here.

use axum::http::{Request, Response};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::Value;
use tonic::body::Body;
use tonic::{Code, Status};

use super::json;
use super::reply::{self, Reply};
use super::request::HttpCall;
use crate::access::{Lifetime, METHODS, Method, Right};
use crate::api::grpc::streaming::encode;
use crate::api::wire::invalid;
use crate::error::{Error, Happened, Reason, Result, excerpt, from_status};

/// Each gRPC message starts with a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;

/// Returns the administrative methods, with names such as `Cluster/Info`.
pub(crate) fn methods() -> Vec<(&'static str, &'static Method)> {
    let mut served = Vec::new();
    for method in METHODS.iter() {
        let Some(name) = method.path.strip_prefix("/rushkv.v1.") else { continue };
        // Keys have routes of their own, and nodes use gRPC.
        let is_administrative = !matches!(method.right, Right::Keys | Right::Nodes);
        // The messages of backups are too large for JSON.
        if is_administrative && method.lifetime == Lifetime::Unary && !name.starts_with("Backup/") {
            served.push((name, method));
        }
    }
    served
}

pub(super) async fn call(call: HttpCall) -> Result<Reply> {
    let HttpCall { body, parsing, query, method, messages, origin, clock, port, .. } = call;
    if let Some(name) = query.keys().next() {
        let name = excerpt(name);
        return Err(invalid(format!("{name}: unknown parameter; send the fields as JSON in the body")));
    }
    let message = from_json(&messages.input(), &body)?;
    drop(parsing);
    // The services expect the extensions that the server adds to a gRPC call.
    let request = Request::post(method.path)
        .extension(clock)
        .extension(origin.clone())
        .body(Body::new(Full::new(message)))
        .map_err(internal)?;
    let response = port.shared.services.call(method, request, &origin).await;
    let framed = read_response(response).await?;
    let line = to_json(messages.output(), framed.get(PREFIX_BYTES..).unwrap_or_default())?;
    Ok(reply::new("application/json", Bytes::from(line)))
}

/// Converts JSON to an encoded message with its prefix.
fn from_json(descriptor: &MessageDescriptor, body: &[u8]) -> Result<Bytes> {
    let object = Value::Object(json::parse(body)?);
    match DynamicMessage::deserialize(descriptor.clone(), object) {
        Ok(message) => Ok(encode(&[message])),
        Err(error) => {
            // The error may repeat any amount of input, so it is cut off (invariant 30).
            let problem = error.to_string();
            Err(invalid(format!("invalid {}: {problem:.200}", descriptor.name())))
        }
    }
}

/// Converts an encoded message to one line of JSON, with its line feed.
fn to_json(descriptor: MessageDescriptor, encoded: &[u8]) -> Result<Vec<u8>> {
    let message = DynamicMessage::decode(descriptor, encoded).map_err(internal)?;
    // Scripts should find a field even if it is 0 or empty, and under the name that it has everywhere else.
    let options = SerializeOptions::new().skip_default_fields(false).use_proto_field_name(true);
    let mut serializer = serde_json::Serializer::new(Vec::<u8>::new());
    message.serialize_with_options(&mut serializer, &options).map_err(internal)?;
    let mut line = serializer.into_inner();
    line.push(b'\n');
    Ok(line)
}

/// Returns the message of a gRPC response with its prefix, or the error in its status.
async fn read_response(response: Response<Body>) -> Result<Bytes> {
    let (head, body) = response.into_parts();
    let body = body.collect().await.map_err(internal)?;
    // A response without a message has its status in the headers.
    let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers));
    match status {
        Some(status) if status.code() != Code::Ok => Err(from_status(&status, Happened::Unknown)),
        _ => Ok(body.to_bytes()),
    }
}

fn internal(error: impl std::fmt::Display) -> Error {
    Error::new(Reason::Internal, format!("the call can't be converted: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_survives_the_conversion_to_a_message() {
        let descriptor = json::messages("/rushkv.v1.Cluster/Leave").input();
        let encoded = from_json(&descriptor, br#"{"node": "kv1"}"#).unwrap();
        assert_eq!(encoded, Bytes::from_static(b"\0\0\0\0\x05\x0a\x03kv1"));
        let line = to_json(descriptor, &encoded[PREFIX_BYTES..]).unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&line).unwrap()["node"], "kv1");
    }

    #[test]
    fn an_error_repeats_only_a_part_of_the_input() {
        let descriptor = json::messages("/rushkv.v1.Cluster/Leave").input();
        let body = format!(r#"{{"{}": 1}}"#, "x".repeat(1000));
        let error = from_json(&descriptor, body.as_bytes()).unwrap_err();
        assert!(error.message.starts_with("invalid LeaveRequest: ") && error.message.len() < 300, "{error}");
    }
}
