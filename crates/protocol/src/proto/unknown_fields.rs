//! Rejects requests with fields that this version does not know. Protobuf would drop them, so a node would carry out the
//! write of a newer client without its new condition. Responses may have more fields, and so may the six original calls.

use std::any::TypeId;

use super::v1;
use crate::error::{Result, invalid};

/// The fields of a message: each number, with the schema of the field if it is a message, too.
struct Schema {
    name: &'static str,
    fields: &'static [(u32, Option<&'static Schema>)],
}

include!("schemas.rs");

/// Checks an encoded message of type `M`, if that is a request of a client.
pub(super) fn check<M: 'static>(message: &[u8]) -> Result<()> {
    match schema_of::<M>().and_then(|schema| find(schema, message)) {
        None => Ok(()),
        Some((name, number)) => invalid(format!(
            "{name} has the unknown field {number}; omit it, or upgrade the nodes to the version of the client"
        )),
    }
}

/// Returns the first unknown field, and the name of its message. A malformed message is left to the decoder. No schema
/// contains itself, which limits the recursion.
fn find(schema: &Schema, mut rest: &[u8]) -> Option<(&'static str, u32)> {
    while !rest.is_empty() {
        let key = varint(&mut rest)?;
        let number = u32::try_from(key >> 3).ok()?;
        // Most messages number their fields without gaps.
        let expected =
            schema.fields.get((number as usize).wrapping_sub(1)).filter(|(known, _)| *known == number);
        let Some((_, inner)) = expected.or_else(|| schema.fields.iter().find(|(known, _)| *known == number))
        else {
            return Some((schema.name, number));
        };
        // These are the wire types of protobuf. No field of ours is a group.
        let length = match key & 7 {
            0 => varint(&mut rest).map(|_| 0)?,
            1 => 8,
            2 => usize::try_from(varint(&mut rest)?).ok()?,
            5 => 4,
            _ => return None,
        };
        let content = rest.split_off(..length)?;
        if let Some(found) = inner.and_then(|inner| find(inner, content)) {
            return Some(found);
        }
    }
    None
}

/// The functions of prost are not inlined here, which would make each get 2 % slower.
#[inline]
fn varint(rest: &mut &[u8]) -> Option<u64> {
    if let [byte @ ..0x80, more @ ..] = *rest {
        *rest = more;
        return Some(u64::from(*byte));
    }
    let mut value = 0;
    for shift in 0..10 {
        let byte = *rest.split_off_first()?;
        value |= u64::from(byte & 0x7f) << (7 * shift);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_of_clients_must_be_known_at_each_depth() {
        // A key, a time to live of 0, and a precondition with the field 15.
        let put = b"\x0a\x01k\x20\x00\x1a\x02\x78\x01";
        assert_eq!(check::<v1::PutRequest>(&put[..5]), Ok(()));
        let pipelined = [b"\x08\x01\x1a\x09", &put[..]].concat();
        for error in [check::<v1::PutRequest>(put), check::<v1::PipelineRequest>(&pipelined)] {
            assert!(error.unwrap_err().message.starts_with("Precondition has the unknown field 15;"));
        }
        assert_eq!(check::<v1::PutResponse>(b"\x78\x01"), Ok(()));
        assert_eq!(check::<v1::HelloRequest>(b"\x78\x01"), Ok(()));
        assert_eq!(check::<super::super::original::PutRequest>(b"\x78\x01"), Ok(()));
    }
}
