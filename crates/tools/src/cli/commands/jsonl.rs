//! Encodes and decodes records as JSON lines: `{"key":"k","value":"v"}`. Keys and values that are not valid UTF-8 are
//! encoded in the fields `key_base64` and `value_base64`. If a key expires, `ttl_ms` is the remaining time in
//! milliseconds.

use std::borrow::Cow;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::terminal::text::milliseconds;
use rushkv_protocol::limits;

/// Maximum length of a line in bytes. A line can contain a key and a value of maximum size, with every byte as a
/// six-character escape, and some other fields.
pub(super) const LINE_BYTES_MAX: usize = 6 * (limits::KEY_BYTES_MAX + limits::VALUE_BYTES_MAX) + 64 * 1024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DecodedLine<'a> {
    #[serde(borrow)]
    key: Option<Cow<'a, str>>,
    #[serde(borrow)]
    key_base64: Option<Cow<'a, str>>,
    #[serde(borrow)]
    value: Option<Cow<'a, str>>,
    #[serde(borrow)]
    value_base64: Option<Cow<'a, str>>,
    ttl_ms: Option<u64>,
}

#[derive(Serialize)]
struct EncodedLine<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
}

/// A key with its value and the time until it expires.
pub(in crate::cli) type Line = (Bytes, Bytes, Option<Duration>);

/// Decodes a line. The error does not contain the line number, which only the caller knows.
pub(in crate::cli) fn decode(line: &[u8]) -> Result<Line, String> {
    if line.contains(&0) || str::from_utf8(line).is_err() {
        return Err(format!("the line is {}", rushkv_protocol::input::NOT_TEXT));
    }
    if line.starts_with("\u{feff}".as_bytes()) {
        return Err(
            "the line starts with a byte order mark, as if files were joined; import each of them".into()
        );
    }
    // serde would take the items of an array for the fields.
    if line.trim_ascii_start().starts_with(b"[") {
        return Err(r#"the line is an array; expected a line such as {"key":"k","value":"v"}"#.into());
    }
    let decoded: DecodedLine<'_> = serde_json::from_slice(line).map_err(|error| {
        // serde_json adds "at line 1 column N", which would look like a position in the file.
        let text = error.to_string();
        let text = text.split(" at line ").next().unwrap_or(&text).to_string();
        // The text can repeat the name of a field, which may be as long as the line.
        format!(
            "{text:.200} (column {}); expected a line such as {}",
            error.column(),
            r#"{"key":"k","value":"v"}"#
        )
    })?;
    let key = field("key", decoded.key, decoded.key_base64)?;
    let value = field("value", decoded.value, decoded.value_base64)?;
    Ok((key, value, decoded.ttl_ms.map(Duration::from_millis)))
}

fn field(name: &str, text: Option<Cow<'_, str>>, base64: Option<Cow<'_, str>>) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_owned().into()),
        (None, Some(base64)) => match STANDARD.decode(base64.as_bytes()) {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) => Err(format!("{name}_base64: {error}")),
        },
        (None, None) => Err(format!("neither {name} nor {name}_base64 is set")),
        (Some(_), Some(_)) => Err(format!("both {name} and {name}_base64 are set")),
    }
}

/// Appends a record as one line, including the newline.
pub(in crate::cli) fn encode(key: &[u8], value: &[u8], ttl: Option<Duration>, out: &mut Vec<u8>) {
    let (key, key_base64) = text_or_base64(key);
    let (value, value_base64) = text_or_base64(value);
    let line = EncodedLine { key, key_base64, value, value_base64, ttl_ms: ttl.map(milliseconds) };
    serde_json::to_writer(&mut *out, &line)
        .expect("strings can always be serialized, and writing to a Vec can't fail");
    out.push(b'\n');
}

fn text_or_base64(bytes: &[u8]) -> (Option<&str>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_array_is_no_record() {
        decode(br#" ["k",null,"v",null,null]"#).unwrap_err();
    }

    #[test]
    fn lines_are_decoded() {
        let good: [(&str, &[u8], &[u8]); 5] = [
            (r#"{"key":"k","value":"v"}"#, b"k", b"v"),
            (r#" {"value":"","key":"k"} "#, b"k", b""),
            (r#"{"key":"\u00e9\n","value":"\""}"#, "é\n".as_bytes(), b"\""),
            (r#"{"key_base64":"/w==","value_base64":"AAE="}"#, b"\xff", b"\0\x01"),
            (r#"{"key":"k","value":"{\"a\":1}"}"#, b"k", br#"{"a":1}"#),
        ];
        for (line, key, value) in good {
            let (k, v, ttl) = decode(line.as_bytes()).unwrap();
            assert_eq!((&k[..], &v[..], ttl), (key, value, None), "{line}");
        }
        let (.., ttl) = decode(br#"{"key":"k","value":"v","ttl_ms":1500}"#).unwrap();
        assert_eq!(ttl, Some(Duration::from_millis(1500)));
        for (line, part) in [
            ("", "EOF"),
            ("{", "EOF"),
            ("[]", "is an array"),
            (r#"{"key":"k","value":"v","ttl":60}"#, "unknown field `ttl`"),
            (r#"{"key":"k"}"#, "neither value"),
            (r#"{"value":"v"}"#, "neither key"),
            (r#"{"key":"k","key_base64":"aw==","value":"v"}"#, "both key"),
            (r#"{"key":"k","value":1}"#, "invalid type"),
            (r#"{"key":"k","value":"v","ttl_ms":-1}"#, "invalid value"),
            (r#"{"key_base64":"!","value":"v"}"#, "key_base64"),
            (r#"{"key":"k","value":"v"} x"#, "trailing"),
        ] {
            let error = decode(line.as_bytes()).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
        }
    }

    #[test]
    fn the_largest_record_fits_into_a_line() {
        let mut line = Vec::new();
        let ttl = Some(Duration::MAX);
        encode(&vec![1; limits::KEY_BYTES_MAX], &vec![1; limits::VALUE_BYTES_MAX], ttl, &mut line);
        assert!(line.len() <= LINE_BYTES_MAX, "{}", line.len());
    }

    proptest! {
        #[test]
        fn records_survive_a_round_trip(key: Vec<u8>, value: Vec<u8>, ttl_ms: Option<u64>) {
            let (mut line, ttl) = (Vec::new(), ttl_ms.map(Duration::from_millis));
            encode(&key, &value, ttl, &mut line);
            prop_assert_eq!(line.iter().filter(|byte| **byte == b'\n').count(), 1);
            let (k, v, decoded_ttl) = decode(&line).unwrap();
            prop_assert_eq!((&k[..], &v[..], decoded_ttl), (&key[..], &value[..], ttl));
        }
    }
}
