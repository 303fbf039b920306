//! How keys and values are stored in fjall.
//!
//! A delete stores the value [`DELETED`] instead of using fjall's own tombstones. Its iterators step over those silently,
//! however many there are, so a scan could neither count them, nor stop, nor [skip](super::gaps) them the next time. A merge
//! into the last level removes the key for good.

use std::borrow::Cow;

use bytes::Bytes;
use fjall::Slice;

use crate::{Error, Kind, Result};

/// The stored value of a deleted key. [`encode_value`] never returns it.
pub(super) const DELETED: &[u8] = &[];

/// The encoded empty value.
pub(super) const EMPTY: &[u8] = &[0];

/// No record is this large. The stored length of a blob has no checksum.
pub(super) const VALUE_BYTES_MAX: usize = 64 << 20;

/// From this size on, a value usually has an allocation of its own, as a blob or in a memtable.
const SHARED_BYTES_MIN: usize = 1024;

/// Encodes a key. fjall does not accept empty keys, so a zero byte is prepended to the empty key and to all keys that
/// start with a zero byte. The encoded keys are distinct and have the same order as the original ones: "" < 00 < 00 00
/// < 01 becomes 00 < 00 00 < 00 00 00 < 01.
pub(super) fn encode_key(key: &[u8]) -> Cow<'_, [u8]> {
    match key.first() {
        Some(first) if *first != 0 => key.into(),
        _ => [&[0], key].concat().into(),
    }
}

pub(super) fn decode_key(encoded: &[u8]) -> Bytes {
    Bytes::copy_from_slice(encoded.strip_prefix(&[0]).unwrap_or(encoded))
}

/// Encodes a value. One that has only zero bytes, or none at all, gets one more.
pub(super) fn encode_value(value: &[u8]) -> Cow<'_, [u8]> {
    if is_zero(value) { vec![0; value.len() + 1].into() } else { value.into() }
}

/// Returns `None` for a deleted key.
pub(super) fn decode_value(stored: &[u8]) -> Result<Option<Bytes>> {
    if stored.len() > VALUE_BYTES_MAX {
        let message = format!("a value claims to have {} bytes", stored.len());
        return Err(Error::Corrupt { engine: Kind::Fjall, message });
    }
    let value = if is_zero(stored) { stored.get(1..) } else { Some(stored) };
    Ok(value.map(Bytes::copy_from_slice))
}

/// Like [`decode_value`], but does not copy a large value. That can keep its whole block allocated, so it must not be cached.
pub(super) fn decode_shared_value(stored: Slice) -> Result<Option<Bytes>> {
    match (SHARED_BYTES_MIN..=VALUE_BYTES_MAX).contains(&stored.len()) && !is_zero(&stored) {
        true => Ok(Some(Bytes::from_owner(stored))),
        false => decode_value(&stored),
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_value_is_mistaken_for_a_delete() {
        for value in [&[][..], &[0], &[0, 0], &[1], &[0, 1], &[0; SHARED_BYTES_MIN], &[1; SHARED_BYTES_MIN]] {
            assert_eq!(decode_value(&encode_value(value)).unwrap().as_deref(), Some(value));
            let stored = Slice::from(&*encode_value(value));
            assert_eq!(decode_shared_value(stored).unwrap().as_deref(), Some(value));
        }
        assert_eq!(encode_value(&[]), EMPTY);
        assert_eq!(decode_value(DELETED).unwrap(), None);
    }
}
