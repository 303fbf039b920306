//! Converts the fields of a request to a message. Every field is either used or rejected, because a dropped
//! precondition would overwrite data (invariant 34).

use std::borrow::Cow;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE, URL_SAFE_NO_PAD};
use bytes::Bytes;
use prost::Message;
use prost_reflect::{
    DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _,
    Value as Field,
};
use rushkv_protocol::units;
use serde_json::{Map, Value};

use super::{OPAQUE, dynamic, fields, short_name};
use crate::api::wire::invalid;
use crate::error::{Error, Result, excerpt};

/// Sets the fields in `object` on `message`, which has this descriptor. Fields that are named in `refused` count as
/// unknown.
pub(in crate::api::http) fn decode<M: Message>(
    descriptor: &MessageDescriptor,
    object: Map<String, Value>,
    refused: &[&str],
    mut message: M,
) -> Result<M> {
    // Most gets and puts have no parameters, and don't need the conversions.
    if object.is_empty() {
        return Ok(message);
    }
    let decoded = decode_object(dynamic(descriptor, &message), object, refused, "")?;
    // A field that the client has set to 0 is not encoded, so it would keep its default.
    message.clear();
    message.merge(Bytes::from(decoded.encode_to_vec())).expect("the message has this descriptor");
    Ok(message)
}

/// Parses a duration such as `30m`. It can't be 0, which would mean "never" in a message. The error describes the problem.
pub(in crate::api::http) fn milliseconds(value: &Value) -> Result<u64, String> {
    let text = text_of(value);
    let why = match units::duration(&text).map(|duration| u64::try_from(duration.as_millis())) {
        Ok(Ok(millis)) if millis > 0 => return Ok(millis),
        Ok(_) => String::new(),
        Err(invalid) => format!(", which {}", excerpt(&invalid.message)),
    };
    Err(format!("expected a time of at least 1ms, such as 30s or 2h, but found '{}'{why}", excerpt(&text)))
}

/// How a client has written the name of a field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Spelling {
    /// As in the message: `key`.
    Plain,
    /// `key_base64` for `key`.
    Base64,
    /// `ttl` for `ttl_ms`. The value has a unit.
    Duration,
}

/// Returns the field that a client means by `name`.
fn find_field(allowed: &[FieldDescriptor], name: &str) -> Option<(FieldDescriptor, Spelling)> {
    for field in allowed {
        let spelling = if name == field.name() {
            Spelling::Plain
        } else if name.strip_suffix("_base64") == Some(field.name()) && field.kind() == Kind::Bytes {
            Spelling::Base64
        } else if field.name().strip_suffix("_ms") == Some(name) {
            Spelling::Duration
        } else {
            continue;
        };
        return Some((field.clone(), spelling));
    }
    None
}

/// `parent` is the path to the object, for errors: `then[0].put.`.
fn decode_object(
    mut message: DynamicMessage,
    object: Map<String, Value>,
    refused: &[&str],
    parent: &str,
) -> Result<DynamicMessage> {
    let descriptor = message.descriptor();
    let allowed: Vec<FieldDescriptor> =
        fields(&descriptor).filter(|field| !refused.contains(&field.name())).collect();
    // The fields that are set already, with the names that the client has used.
    let mut seen: Vec<(FieldDescriptor, String)> = Vec::new();
    for (name, value) in object {
        let path = format!("{parent}{}", excerpt(&name));
        let Some((field, spelling)) = find_field(&allowed, &name) else {
            return Err(unknown_field(&path, &allowed));
        };
        if let Some((_, other)) = seen.iter().find(|(earlier, _)| overwrites(&field, earlier)) {
            return Err(invalid(format!("{path} can't be combined with {other}; omit one")));
        }
        let value = decode_field(&field, spelling, value, &path)?;
        if message.try_set_field(&field, value).is_err() {
            return Err(invalid(format!("{path}: HTTP does not support it")));
        }
        seen.push((field, name));
    }
    Ok(message)
}

fn unknown_field(path: &str, allowed: &[FieldDescriptor]) -> Error {
    let names: Vec<&str> = allowed.iter().map(|field| field.name().trim_end_matches("_ms")).collect();
    let hint = match names.is_empty() {
        true => "this route has no other fields, and takes its precondition from If-Match".to_string(),
        false => format!("use one of: {}", names.join(", ")),
    };
    invalid(format!("{path}: unknown field; {hint}"))
}

/// Returns whether two fields are the same, or belong to the same `oneof`.
fn overwrites(field: &FieldDescriptor, earlier: &FieldDescriptor) -> bool {
    match field.containing_oneof() {
        Some(choice) => earlier.containing_oneof() == Some(choice),
        None => field.number() == earlier.number(),
    }
}

fn decode_field(field: &FieldDescriptor, spelling: Spelling, value: Value, path: &str) -> Result<Field> {
    if !field.is_list() {
        return decode_value(field, spelling, value, path);
    }
    let Value::Array(items) = value else {
        return Err(invalid(format!("{path}: expected a JSON array")));
    };
    let mut list = Vec::with_capacity(items.len());
    for (index, item) in items.into_iter().enumerate() {
        list.push(decode_value(field, spelling, item, &format!("{path}[{index}]"))?);
    }
    Ok(Field::List(list))
}

/// Decodes a field that is not a list, or one item of a list.
fn decode_value(field: &FieldDescriptor, spelling: Spelling, value: Value, path: &str) -> Result<Field> {
    match (field.kind(), value) {
        (Kind::Message(descriptor), Value::Object(mut object)) => {
            // An addition has the same default as in its own route, and not protobuf's 0.
            if descriptor.name() == "AddRequest" {
                object.entry("delta").or_insert(Value::from(1));
            }
            let message = decode_object(DynamicMessage::new(descriptor), object, &[], &format!("{path}."))?;
            Ok(Field::Message(message))
        }
        (_, value) if spelling == Spelling::Duration => {
            milliseconds(&value).map(Field::U64).map_err(|problem| invalid(format!("{path}: {problem}")))
        }
        (_, value) => decode_scalar(field, spelling, &value).map_err(|expected| {
            let found = text_of(&value);
            invalid(format!("{path}: expected {expected}, but found '{}'", excerpt(&found)))
        }),
    }
}

/// Numbers and booleans may be strings, as they are in a URL. The error says what was expected.
fn decode_scalar(field: &FieldDescriptor, spelling: Spelling, value: &Value) -> Result<Field, String> {
    let text = text_of(value);
    match field.kind() {
        Kind::Bytes | Kind::String if !value.is_string() => Err("a string".to_string()),
        Kind::String => Ok(Field::String(text.into_owned())),
        Kind::Bytes => decode_bytes(field, spelling, &text).map(|bytes| Field::Bytes(Bytes::from(bytes))),
        Kind::Bool => units::switch(&text).map(Field::Bool).map_err(|_| "true or false".into()),
        Kind::Uint32 => parse::<u32>(&text, "an unsigned 32-bit integer").map(Field::U32),
        Kind::Uint64 => parse::<u64>(&text, "an unsigned 64-bit integer").map(Field::U64),
        Kind::Sint64 => parse::<i64>(&text, "a 64-bit integer").map(Field::I64),
        Kind::Enum(descriptor) => decode_enum(&descriptor, &text),
        _ => Err("a JSON object".to_string()),
    }
}

fn decode_bytes(field: &FieldDescriptor, spelling: Spelling, text: &str) -> Result<Vec<u8>, String> {
    if spelling == Spelling::Base64 {
        return STANDARD.decode(text).or_else(|_| URL_SAFE.decode(text)).map_err(|_| "Base64".to_string());
    }
    if OPAQUE.contains(&field.name()) {
        return URL_SAFE_NO_PAD.decode(text).map_err(|_| "a value from an earlier response".to_string());
    }
    Ok(text.as_bytes().to_vec())
}

fn decode_enum(descriptor: &EnumDescriptor, text: &str) -> Result<Field, String> {
    for value in descriptor.values() {
        let number = value.number();
        if short_name(value) == text {
            return Ok(Field::EnumNumber(number));
        }
    }
    let names: Vec<String> = descriptor.values().map(short_name).collect();
    Err(names.join(" or "))
}

fn parse<T: FromStr>(text: &str, expected: &str) -> Result<T, String> {
    text.parse::<T>().map_err(|_| expected.to_string())
}

/// Returns a string without its quotes, and any other value as JSON.
fn text_of(value: &Value) -> Cow<'_, str> {
    match value.as_str() {
        Some(text) => Cow::Borrowed(text),
        None => Cow::Owned(value.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::http::json;
    use crate::proto::v1;

    fn request<M: Message>(method: &str, text: &str, defaults: M) -> Result<M> {
        let descriptor = json::messages(&format!("/rushkv.v1.Kv/{method}")).input();
        decode(&descriptor, json::parse(text.as_bytes())?, &[], defaults)
    }

    #[test]
    fn all_spellings_give_the_same_message() {
        let expected = v1::PutRequest { key: Bytes::from_static(b"???"), ttl_ms: 2000, ..Default::default() };
        for text in [
            r#"{"key":"???","ttl_ms":2000}"#,
            r#"{"key_base64":"Pz8/","ttl_ms":"2000"}"#,
            r#"{"key_base64":"Pz8_","ttl":"2s"}"#,
        ] {
            assert_eq!(request("Put", text, v1::PutRequest::default()).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn a_default_applies_unless_the_client_sets_the_field() {
        for (text, delta) in [("{}", 1), (r#"{"ttl":"1s"}"#, 1), (r#"{"delta":0}"#, 0)] {
            let defaults = v1::AddRequest { delta: 1, ..Default::default() };
            assert_eq!(request("Add", text, defaults).unwrap().delta, delta, "{text}");
        }
    }

    #[test]
    fn errors_name_the_path_of_the_field() {
        for (text, message) in [
            (r#"{"then":{}}"#, "then: expected a JSON array"),
            (r#"{"then":[{},7]}"#, "then[1]: expected a JSON object, but found '7'"),
            (
                r#"{"then":[{"get":{"kee":"k"}}]}"#,
                "then[0].get.kee: unknown field; use one of: key, consistency, snapshot",
            ),
            (
                r#"{"then":[{"get":{"key_base64":"!"}}]}"#,
                "then[0].get.key_base64: expected Base64, but found '!'",
            ),
            (
                r#"{"then":[{"get":{"key":"k","key_base64":"aw=="}}]}"#,
                "then[0].get.key_base64 can't be combined with key; omit one",
            ),
        ] {
            assert_eq!(request("Txn", text, v1::TxnRequest::default()).unwrap_err().message, message);
        }
    }
}
