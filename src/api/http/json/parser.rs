//! Parses the body of a request. Unlike a plain JSON parser, it limits the memory, and rejects repeated fields.

use serde_json::{Map, Value};

use crate::api::wire::invalid;
use crate::error::Result;
use crate::limits::{JSON_ITEMS_MAX, check_size};

/// The memory of an item, once as JSON and once as the field of a message.
const ITEM_BYTES: usize = 256;

/// Returns how much memory it takes to convert a body, in bytes. The time is roughly proportional.
pub(in crate::api::http) fn cost(body: &[u8]) -> usize {
    // Each string is copied to the parsed JSON, and from there to the message.
    count(body).items.min(JSON_ITEMS_MAX) * ITEM_BYTES + 2 * body.len()
}

/// Parses a JSON object. An empty body stands for an empty object.
pub(in crate::api::http) fn parse(body: &[u8]) -> Result<Map<String, Value>> {
    if body.is_empty() {
        return Ok(Map::new());
    }
    // Count first, because a parsed item needs up to a hundred times as much memory as its text.
    let counts = count(body);
    check_size("the JSON has", counts.items, JSON_ITEMS_MAX, "items")?;
    let value: Value =
        serde_json::from_slice(body).map_err(|error| invalid(format!("the body is not JSON: {error}")))?;
    // Of repeated fields, the parser keeps the last one, which could drop the conditions of a transaction.
    if count_members(&value) != counts.members {
        return Err(invalid("a JSON object has the same field twice; omit one"));
    }
    match value {
        Value::Object(fields) => Ok(fields),
        _ => Err(invalid("the body must be a JSON object")),
    }
}

/// What a JSON text contains, at all depths.
#[derive(Debug, Default, PartialEq, Eq)]
struct Counts {
    /// The elements of arrays and the fields of objects. An empty array or object counts as one.
    items: usize,
    /// The fields of objects.
    members: usize,
}

/// Where a byte is in a JSON text. Punctuation has no meaning within a string.
#[derive(Clone, Copy)]
enum Position {
    Structure,
    InString,
    AfterBackslash,
}

/// Counts punctuation, which needs no memory. The text does not have to be valid.
fn count(text: &[u8]) -> Counts {
    let mut counts = Counts::default();
    let mut position = Position::Structure;
    for &byte in text {
        match (position, byte) {
            (Position::Structure, b'{' | b'[' | b',') => counts.items += 1,
            (Position::Structure, b':') => counts.members += 1,
            (Position::Structure, b'"') | (Position::AfterBackslash, _) => position = Position::InString,
            (Position::InString, b'"') => position = Position::Structure,
            (Position::InString, b'\\') => position = Position::AfterBackslash,
            (Position::Structure | Position::InString, _) => {}
        }
    }
    counts
}

/// Counts the fields that the parser has kept. It limits the depth of `value`, and thus of the recursion.
fn count_members(value: &Value) -> usize {
    match value {
        Value::Object(fields) => fields.values().map(|field| 1 + count_members(field)).sum(),
        Value::Array(items) => items.iter().map(count_members).sum(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn punctuation_in_strings_is_not_counted() {
        for (text, items, members) in [
            (r#"{"a":[1,2,3]}"#, 4, 1),
            (r#"{"a":"{[,:"}"#, 1, 1),
            (r#"{"a":"\",:"}"#, 1, 1),
            (r#"{"a":"\\","b":1}"#, 2, 2),
        ] {
            assert_eq!(count(text.as_bytes()), Counts { items, members }, "{text}");
        }
    }

    #[test]
    fn only_objects_without_repeated_fields_are_accepted() {
        for (text, is_accepted) in [
            ("", true),
            (r#"{"a":{"b":1},"b":[{"a":1}]}"#, true),
            (r#"{"a":1,"a":1}"#, false),
            (r#"{"a":[{"b":1,"b":2}]}"#, false),
            ("[]", false),
            ("{", false),
        ] {
            assert_eq!(parse(text.as_bytes()).is_ok(), is_accepted, "{text}");
        }
    }
}
