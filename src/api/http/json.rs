//! Converts the messages of `Kv` to and from JSON, by their descriptors, so that a new field or operation needs no code
//! here. Unlike in protobuf's JSON mapping, bytes are text where possible, and integers are numbers.

use std::borrow::Cow;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE, URL_SAFE_NO_PAD};
use bytes::Bytes;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, EnumValueDescriptor, FieldDescriptor, Kind, MessageDescriptor,
    MethodDescriptor, ReflectMessage as _, Value as Field,
};
use rushkv_protocol::{Etag, units};
use serde::ser::{Serialize, SerializeMap as _, Serializer};
use serde_json::{Map, Value};

use crate::api::wire::invalid;
use crate::error::{Result, excerpt};
use crate::limits::{JSON_ITEMS_MAX, check_size};
use crate::proto::{DESCRIPTORS, v1};

/// The fields for safe retries, which every write has. Over HTTP, the node sets them.
const RETRY_FIELDS: [&str; 3] = ["request_id", "known_revision", "known_revisions"];

/// Other fields that only make sense in gRPC. These are full names, so that a field with the same name in another
/// message stays visible.
const GRPC_FIELDS: [&str; 3] = [
    // A gRPC status code.
    "rushkv.v1.OperationError.code",
    // An HTTP scan returns a single page.
    "rushkv.v1.ScanRequest.message_timeout_ms",
    // One event carries a whole response.
    "rushkv.v1.WatchResponse.more",
];

/// Bytes that clients only pass back. They are in URL-safe Base64.
pub const OPAQUE: [&str; 2] = ["page_token", "position"];

/// Fields that responses omit if they are 0, false or empty.
pub const OPTIONAL: [&str; 6] = ["ttl_ms", "page_token", "position", "results_lost", "reset", "synced"];

/// Fields that the routes of single keys take from the path, the body and the headers.
pub const NOT_PARAMETERS: [&str; 3] = ["key", "value", "precondition"];

/// Returns the descriptor of a gRPC method of RushKV.
pub fn messages(path: &str) -> MethodDescriptor {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the build has checked the descriptors"));
    let find = |(service, name)| POOL.get_service_by_name(service)?.methods().find(|it| it.name() == name);
    path[1..].split_once('/').and_then(find).expect("a test compares the methods with the descriptors")
}

/// Returns the fields of a message that exist in JSON.
pub fn fields(message: &MessageDescriptor) -> impl Iterator<Item = FieldDescriptor> {
    message.fields().filter(|field| !is_hidden(field))
}

fn is_hidden(field: &FieldDescriptor) -> bool {
    RETRY_FIELDS.contains(&field.name()) || GRPC_FIELDS.contains(&field.full_name())
}

/// Returns `stale` for `CONSISTENCY_STALE`.
pub fn short_name(value: EnumValueDescriptor) -> String {
    let words = value.parent_enum().name().matches(char::is_uppercase).count();
    value.name().splitn(words + 1, '_').last().unwrap_or_default().to_lowercase()
}

/// Returns the suffix for the name of a field, and its value. JSON would need six bytes for each control character.
pub(super) fn text_or_base64(bytes: &[u8]) -> (&'static str, Cow<'_, str>) {
    match str::from_utf8(bytes) {
        Ok(text) if bytes.iter().all(|byte| *byte >= b' ' || b"\t\n\r".contains(byte)) => ("", text.into()),
        _ => ("_base64", STANDARD.encode(bytes).into()),
    }
}

pub(super) fn opaque(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Parses a body, which may be empty.
pub(super) fn parse(body: &[u8]) -> Result<Map<String, Value>> {
    if body.is_empty() {
        return Ok(Map::new());
    }
    // Count first, because a parsed item needs up to a hundred times as much memory as its text.
    let (mut bytes, mut is_string, mut items, mut members) = (body.iter(), false, 0, 0);
    while let Some(byte) = bytes.next() {
        match (byte, is_string) {
            (b'"', _) => is_string = !is_string,
            (b'\\', true) => drop(bytes.next()),
            (b'{' | b'[' | b',', false) => items += 1,
            (b':', false) => members += 1,
            _ => {}
        }
    }
    check_size("the JSON has", items, JSON_ITEMS_MAX, "items")?;
    let value =
        serde_json::from_slice(body).map_err(|error| invalid(format!("the body is not JSON: {error}")))?;
    match value {
        // The parser keeps the last one, which could drop the conditions of a transaction.
        _ if count_members(&value) != members => {
            Err(invalid("a JSON object has the same field twice; omit one"))
        }
        Value::Object(fields) => Ok(fields),
        _ => Err(invalid("the body must be a JSON object")),
    }
}

fn count_members(value: &Value) -> usize {
    match value {
        Value::Object(fields) => fields.values().map(|it| 1 + count_members(it)).sum(),
        Value::Array(items) => items.iter().map(count_members).sum(),
        _ => 0,
    }
}

/// Sets fields of `message`, whose descriptor is `of`. Those in `elsewhere` are refused.
pub(super) fn decode<M: Message>(
    of: &MessageDescriptor,
    fields: Map<String, Value>,
    elsewhere: &[&str],
    mut message: M,
) -> Result<M> {
    if !fields.is_empty() {
        let decoded = decode_into(dynamic(of, &message), fields, elsewhere, "")?;
        message.clear();
        message.merge(Bytes::from(decoded.encode_to_vec())).expect("the message has this descriptor");
    }
    Ok(message)
}

fn dynamic(of: &MessageDescriptor, message: &impl Message) -> DynamicMessage {
    DynamicMessage::decode(of.clone(), Bytes::from(message.encode_to_vec()))
        .expect("the message has this descriptor")
}

/// How a client has written a field: `key`, `key_base64`, or `ttl` for `ttl_ms`.
#[derive(Clone, Copy, PartialEq)]
enum Spelling {
    Plain,
    Base64,
    Duration,
}

fn spelling(field: &FieldDescriptor, name: &str) -> Option<Spelling> {
    match (name.strip_prefix(field.name()), field.name().strip_prefix(name)) {
        (Some(""), _) => Some(Spelling::Plain),
        (Some("_base64"), _) if field.kind() == Kind::Bytes => Some(Spelling::Base64),
        (_, Some("_ms")) => Some(Spelling::Duration),
        _ => None,
    }
}

/// `path` leads to the object, for errors: `then[0].put.`.
fn decode_into(
    mut message: DynamicMessage,
    object: Map<String, Value>,
    elsewhere: &[&str],
    path: &str,
) -> Result<DynamicMessage> {
    let (of, mut seen) = (message.descriptor(), Vec::new());
    let allowed = || fields(&of).filter(|it| !elsewhere.contains(&it.name()));
    for (name, value) in object {
        let path = format!("{path}{}", excerpt(&name));
        let Some((spelling, field)) = allowed().find_map(|it| Some((spelling(&it, &name)?, it))) else {
            let known: Vec<_> = allowed().map(|it| it.name().trim_end_matches("_ms").to_string()).collect();
            let hint = if known.is_empty() {
                "this route has no fields, and takes its precondition from If-Match".into()
            } else {
                format!("use one of: {}", known.join(", "))
            };
            return Err(invalid(format!("{path}: unknown field; {hint}")));
        };
        let place = field.containing_oneof().ok_or(field.number());
        if let Some((_, other)) = seen.iter().find(|(taken, _)| *taken == place) {
            return Err(invalid(format!("{path} can't be combined with {other}; omit one")));
        }
        seen.push((place, name));
        let value = match (field.is_list(), value) {
            (false, value) => decode_value(&field, spelling, value, &path)?,
            (true, Value::Array(items)) => {
                let item = |(at, item)| decode_value(&field, spelling, item, &format!("{path}[{at}]"));
                Field::List(items.into_iter().enumerate().map(item).collect::<Result<_>>()?)
            }
            (true, _) => return Err(invalid(format!("{path}: expected a JSON array"))),
        };
        message
            .try_set_field(&field, value)
            .map_err(|_| invalid(format!("{path}: HTTP does not support it")))?;
    }
    Ok(message)
}

/// Numbers and booleans may be strings, as they are in a URL.
fn decode_value(field: &FieldDescriptor, spelling: Spelling, value: Value, path: &str) -> Result<Field> {
    let (kind, value) = match (field.kind(), value) {
        (Kind::Message(of), Value::Object(mut object)) => {
            // As in its own route, and not protobuf's 0.
            if of.name() == "AddRequest" {
                object.entry("delta").or_insert(1.into());
            }
            return decode_into(DynamicMessage::new(of), object, &[], &format!("{path}."))
                .map(Field::Message);
        }
        other => other,
    };
    let text = value.as_str().map_or_else(|| Cow::from(value.to_string()), Cow::from);
    let (bytes, choices) = (|it: Vec<u8>| Field::Bytes(it.into()), &mut String::new());
    let (decoded, expected) = match kind {
        _ if spelling == Spelling::Duration => {
            return milliseconds(&value)
                .map(Field::U64)
                .map_err(|problem| invalid(format!("{path}: {problem}")));
        }
        Kind::Bytes if !value.is_string() => (None, "a string"),
        Kind::Bytes if spelling == Spelling::Base64 => {
            (STANDARD.decode(&*text).or_else(|_| URL_SAFE.decode(&*text)).ok().map(bytes), "Base64")
        }
        Kind::Bytes if OPAQUE.contains(&field.name()) => {
            (URL_SAFE_NO_PAD.decode(&*text).ok().map(bytes), "a value from an earlier response")
        }
        Kind::Bytes => return Ok(bytes(text.as_bytes().to_vec())),
        Kind::Bool => (text.parse().ok().map(Field::Bool), "true or false"),
        Kind::Uint32 => (text.parse().ok().map(Field::U32), "an unsigned 32-bit integer"),
        Kind::Uint64 => (text.parse().ok().map(Field::U64), "an unsigned 64-bit integer"),
        Kind::Sint64 => (text.parse().ok().map(Field::I64), "a 64-bit integer"),
        Kind::Enum(of) => {
            *choices = of.values().map(short_name).collect::<Vec<_>>().join(" or ");
            (
                of.values()
                    .find(|it| short_name(it.clone()) == text)
                    .map(|it| Field::EnumNumber(it.number())),
                &**choices,
            )
        }
        Kind::Message(of) if of.name() == "Etag" => {
            let convert =
                |Etag { create_revision, version }| dynamic(&of, &v1::Etag { create_revision, version });
            (text.trim_matches('"').parse().ok().map(convert).map(Field::Message), "an ETag such as 42-3")
        }
        _ => (None, "a JSON object"),
    };
    decoded.ok_or_else(|| invalid(format!("{path}: expected {expected}, but found '{}'", excerpt(&text))))
}

/// Parses a duration such as `30m`. It can't be 0, which would mean "never" in a message.
pub(super) fn milliseconds(value: &Value) -> Result<u64, String> {
    let text = value.as_str().map_or_else(|| value.to_string(), String::from);
    let parsed =
        units::duration(&text).ok().and_then(|it| u64::try_from(it.as_millis()).ok()).filter(|it| *it > 0);
    parsed.ok_or_else(|| {
        format!("expected a time of at least 1ms, such as 30s or 2h, but found '{}'", excerpt(&text))
    })
}

/// Returns one line of JSON, with its line feed.
pub(super) fn encode(of: &MessageDescriptor, message: &impl Message) -> String {
    let message = Json(&Field::Message(dynamic(of, message)));
    let mut line = serde_json::to_string(&message).expect("all keys are strings") + "\n";
    line.shrink_to_fit();
    line
}

struct Json<'a>(&'a Field);

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Field::Message(message) => serialize_message(message, out),
            Field::List(items) => out.collect_seq(items.iter().map(Json)),
            Field::Map(entries) => {
                out.collect_map(entries.iter().filter_map(|it| Some((it.0.as_str()?, Json(it.1)))))
            }
            Field::Bool(it) => it.serialize(out),
            Field::I32(it) | Field::EnumNumber(it) => it.serialize(out),
            Field::I64(it) => it.serialize(out),
            Field::U32(it) => it.serialize(out),
            Field::U64(it) => it.serialize(out),
            Field::F32(it) => it.serialize(out),
            Field::F64(it) => it.serialize(out),
            Field::String(it) => it.serialize(out),
            Field::Bytes(it) => opaque(it).serialize(out),
        }
    }
}

fn serialize_message<S: Serializer>(message: &DynamicMessage, out: S) -> Result<S::Ok, S::Error> {
    let (of, mut object) = (message.descriptor(), out.serialize_map(None)?);
    for field in fields(&of) {
        let name = field.name();
        if (field.supports_presence() || OPTIONAL.contains(&name)) && !message.has_field(&field) {
            continue;
        }
        match (&*message.get_field(&field), field.kind()) {
            (Field::Bytes(bytes), _) if !OPAQUE.contains(&name) => {
                let (suffix, text) = text_or_base64(bytes);
                object.serialize_entry(&format_args!("{name}{suffix}"), &text)?;
            }
            (Field::EnumNumber(it), Kind::Enum(of)) => {
                object.serialize_entry(name, &of.get_value(*it).map(short_name))?
            }
            (value, _) => object.serialize_entry(name, &Json(value))?,
        }
    }
    let number = |name| message.get_field_by_name(name)?.as_u64().filter(|it| *it > 0);
    if let (Some(create_revision), Some(version)) = (number("create_revision"), number("version")) {
        object.serialize_entry("etag", &Etag { create_revision, version }.to_string())?;
    }
    object.end()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, a field would appear in JSON after it has been renamed.
    #[test]
    fn each_hidden_field_exists() {
        let method = messages("/rushkv.v1.Kv/Get");
        for full_name in GRPC_FIELDS {
            let (message, name) = full_name.rsplit_once('.').unwrap();
            let message = method.parent_pool().get_message_by_name(message).unwrap();
            assert!(message.get_field_by_name(name).is_some(), "{full_name}");
            assert!(fields(&message).all(|field| field.name() != name), "{full_name}");
        }
    }
}
