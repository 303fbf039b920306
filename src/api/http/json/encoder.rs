//! Converts a response to JSON.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, ReflectMessage as _, Value as Field};
use serde::ser::{Serialize, SerializeMap as _, Serializer};

use super::{OPAQUE, OPTIONAL, dynamic, fields, short_name};

/// Returns one line of JSON, with its line feed.
pub(in crate::api::http) fn encode(descriptor: &MessageDescriptor, message: &impl Message) -> String {
    let message = Field::Message(dynamic(descriptor, message));
    let mut line = serde_json::to_string(&Json(&message)).expect("all keys are strings");
    line.push('\n');
    // Only the length counts towards the memory for responses.
    line.shrink_to_fit();
    line
}

/// Returns the suffix for the name of a field, and its value. Text with control characters is sent as Base64, too,
/// because JSON would need six bytes for each of them.
pub(in crate::api::http) fn text_or_base64(bytes: &[u8]) -> (&'static str, Cow<'_, str>) {
    let is_plain = |byte: &u8| *byte >= b' ' || b"\t\n\r".contains(byte);
    match str::from_utf8(bytes) {
        Ok(text) if bytes.iter().all(is_plain) => ("", Cow::Borrowed(text)),
        _ => ("_base64", Cow::Owned(STANDARD.encode(bytes))),
    }
}

/// Encodes bytes that clients only pass back, so that they need no escaping in a URL or a header.
pub(in crate::api::http) fn opaque(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Serializes the value of a field.
struct Json<'a>(&'a Field);

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Field::Message(message) => serialize_message(message, out),
            Field::List(items) => out.collect_seq(items.iter().map(Json)),
            Field::Map(entries) => {
                out.collect_map(entries.iter().filter_map(|(key, value)| Some((key.as_str()?, Json(value)))))
            }
            Field::Bool(flag) => flag.serialize(out),
            Field::I32(number) | Field::EnumNumber(number) => number.serialize(out),
            Field::I64(number) => number.serialize(out),
            Field::U32(number) => number.serialize(out),
            Field::U64(number) => number.serialize(out),
            Field::F32(number) => number.serialize(out),
            Field::F64(number) => number.serialize(out),
            Field::String(text) => text.serialize(out),
            Field::Bytes(bytes) => opaque(bytes).serialize(out),
        }
    }
}

fn serialize_message<S: Serializer>(message: &DynamicMessage, out: S) -> Result<S::Ok, S::Error> {
    let descriptor = message.descriptor();
    let mut object = out.serialize_map(None)?;
    for field in fields(&descriptor) {
        let name = field.name();
        let is_optional = field.supports_presence() || OPTIONAL.contains(&name);
        if is_optional && !message.has_field(&field) {
            continue;
        }
        match (&*message.get_field(&field), field.kind()) {
            (Field::Bytes(bytes), _) if !OPAQUE.contains(&name) => {
                let (suffix, text) = text_or_base64(bytes);
                object.serialize_entry(&format_args!("{name}{suffix}"), &text)?;
            }
            (Field::EnumNumber(number), Kind::Enum(values)) => {
                object.serialize_entry(name, &values.get_value(*number).map(short_name))?;
            }
            (value, _) => object.serialize_entry(name, &Json(value))?,
        }
    }
    object.end()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::{Value, json};

    use super::*;
    use crate::api::http::json::messages;
    use crate::proto::v1;

    fn response(method: &str, message: &impl Message) -> Value {
        let line = encode(&messages(&format!("/rushkv.v1.Kv/{method}")).output(), message);
        assert_eq!(line.find('\n'), Some(line.len() - 1), "{line}");
        serde_json::from_str(&line).unwrap()
    }

    #[test]
    fn a_record_has_text_or_base64_and_an_etag() {
        let record = v1::Record {
            key: Bytes::from_static(b"a\nb"),
            value: Bytes::from_static(b"\0"),
            version: 3,
            create_revision: 42,
            mod_revision: 50,
            etag: "5f0c1d2e3a4b7000".into(),
            ttl_ms: 0,
        };
        let page = v1::ScanResponse { records: vec![record], page_token: Bytes::from_static(b"\xff") };
        let expected = json!({
            "records": [{
                "key": "a\nb", "value_base64": "AA==", "version": 3, "create_revision": 42, "mod_revision": 50,
                "etag": "5f0c1d2e3a4b7000",
            }],
            "page_token": "_w",
        });
        assert_eq!(response("Scan", &page), expected);
    }

    #[test]
    fn only_optional_and_hidden_fields_are_omitted() {
        assert_eq!(
            response("Delete", &v1::DeleteResponse::default()),
            json!({"existed": false, "revision": 0})
        );
        let watch = v1::WatchResponse { more: true, ..Default::default() };
        assert_eq!(response("Watch", &watch), json!({"events": []}));
    }
}
