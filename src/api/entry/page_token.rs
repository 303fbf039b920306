//! Scan ranges, and the page tokens that resume a scan.
//!
//! Clients treat tokens as opaque. A token consists of a version (1 byte), a hash of the range, its direction and its
//! snapshot (8 bytes, little-endian), and the last key that was sent (the remaining bytes). The server rejects a token if it has
//! another version, belongs to another scan, or contains a key outside the range.

use bytes::{BufMut as _, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::codec::Writer as _;
use crate::error::{Result, invalid};
use crate::limits::KEY_BYTES_MAX;

const TOKEN_VERSION: u8 = 1;

/// The range of a scan: `start` is inclusive, `end` is exclusive, `None` means unbounded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::api) struct Range {
    pub start: Option<Bytes>,
    pub end: Option<Bytes>,
    pub reverse: bool,
    /// The id of the snapshot, or empty. A page without it would have newer records.
    pub snapshot: String,
}

impl Range {
    /// Returns whether the range can't contain any key.
    pub fn is_empty(&self) -> bool {
        match (&self.start, &self.end) {
            (Some(start), Some(end)) => start >= end,
            (None, Some(end)) => end.is_empty(),
            _ => false,
        }
    }

    fn contains(&self, key: &Bytes) -> bool {
        self.start.as_ref().is_none_or(|start| start <= key) && self.end.as_ref().is_none_or(|end| key < end)
    }

    /// Returns the part of the range that follows `last` in the direction of the scan.
    pub fn after(&self, last: &Bytes) -> Range {
        let mut rest = self.clone();
        if self.reverse {
            rest.end = Some(last.clone());
        } else {
            rest.start = Some(successor(last));
        }
        rest
    }

    /// Returns the page token that resumes the scan after `last`.
    pub fn token(&self, last: &Bytes) -> Bytes {
        let mut token = BytesMut::with_capacity(9 + last.len());
        token.put_u8(TOKEN_VERSION);
        token.put_u64_le(self.hash());
        token.put_slice(last);
        token.freeze()
    }

    /// Returns the part of the range that follows the key in `token`, which [`Range::token`] created.
    ///
    /// # Errors
    /// Returns an error if the token does not belong to this range.
    pub fn resume(&self, token: &Bytes) -> Result<Range> {
        let refuse = |why: &str| {
            invalid(format!(
                "page_token {why}; pass the token unchanged, with the range, direction and snapshot of its scan"
            ))
        };
        let Some((&version, rest)) = token.split_first() else { return Ok(self.clone()) };
        if version != TOKEN_VERSION {
            return refuse("has an unsupported version");
        }
        let Some((hash, last)) = rest.split_first_chunk::<8>() else { return refuse("is too short") };
        if u64::from_le_bytes(*hash) != self.hash() {
            return refuse("belongs to another scan");
        }
        let last = token.slice_ref(last);
        if last.is_empty() || last.len() > KEY_BYTES_MAX || !self.contains(&last) {
            return refuse("contains a key outside the range");
        }
        Ok(self.after(&last))
    }

    fn hash(&self) -> u64 {
        let mut fields = BytesMut::new();
        fields.put_u8(u8::from(self.reverse));
        for bound in [&self.start, &self.end] {
            fields.put_u8(u8::from(bound.is_some()));
            fields.write_bytes(bound.as_deref().unwrap_or_default());
        }
        fields.put_slice(self.snapshot.as_bytes());
        xxh3_64(&fields)
    }
}

/// Returns the smallest key that is greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rushkv_protocol::prefix_end;

    use super::*;
    use crate::error::Reason;

    fn range(start: &'static [u8], end: &'static [u8], reverse: bool) -> Range {
        let bound = |bytes: &'static [u8]| (!bytes.is_empty()).then(|| Bytes::from_static(bytes));
        Range { start: bound(start), end: bound(end), reverse, ..Range::default() }
    }

    #[test]
    fn foreign_tokens_are_refused() {
        let ours = range(b"b", b"m", false);
        let good = ours.token(&Bytes::from_static(b"c"));
        assert_eq!(ours.resume(&good).unwrap(), range(b"c\0", b"m", false));
        let backwards = range(b"b", b"m", true);
        assert_eq!(
            backwards.resume(&backwards.token(&Bytes::from_static(b"c"))).unwrap(),
            range(b"b", b"c", true)
        );

        let mut version = good.to_vec();
        version[0] = 2;
        let outside = ours.token(&Bytes::from_static(b"z"));
        let below = ours.token(&Bytes::from_static(b"a"));
        let empty = ours.token(&Bytes::new());
        for (name, token) in [
            ("other version", Bytes::from(version)),
            ("short", good.slice(..5)),
            ("one byte", good.slice(..1)),
            ("other range", range(b"b", b"n", false).token(&Bytes::from_static(b"c"))),
            ("other direction", backwards.token(&Bytes::from_static(b"c"))),
            (
                "of a snapshot",
                Range { snapshot: "1".into(), ..ours.clone() }.token(&Bytes::from_static(b"c")),
            ),
            ("after the end", outside),
            ("before the start", below),
            ("no key", empty),
            ("garbage", Bytes::from_static(b"garbage that is long enough")),
        ] {
            let error = ours.resume(&token).expect_err(name);
            assert_eq!(error.reason, Reason::InvalidArgument, "{name}");
            assert!(error.message.starts_with("page_token "), "{error}");
        }
    }

    #[test]
    fn tokens_distinguish_a_start_from_an_end() {
        let key = Bytes::from_static(b"k");
        assert_ne!(range(b"a", b"", false).token(&key), range(b"", b"a", false).token(&key));
    }

    proptest! {
        #[test]
        fn a_key_starts_with_the_prefix_if_and_only_if_it_is_in_the_prefix_range(
            prefix in prop::collection::vec(prop::sample::select(vec![0u8, 1, 0x7F, 0xFE, 0xFF]), 1..4),
            key in prop::collection::vec(prop::sample::select(vec![0u8, 1, 0x7F, 0xFE, 0xFF]), 0..6),
        ) {
            let range = Range { end: prefix_end(&prefix), start: Some(prefix.clone().into()), ..Range::default() };
            prop_assert_eq!(range.contains(&key.clone().into()), key.starts_with(&prefix));
        }

        #[test]
        fn resuming_continues_right_after_the_last_key(
            keys in prop::collection::btree_set(prop::collection::vec(any::<u8>(), 1..4), 1..20),
            at in any::<prop::sample::Index>(),
            reverse in any::<bool>(),
        ) {
            let keys: Vec<Bytes> = keys.into_iter().map(Bytes::from).collect();
            let whole = Range { reverse, ..Range::default() };
            let at = at.index(keys.len());
            let rest = whole.resume(&whole.token(&keys[at])).unwrap();
            for (index, key) in keys.iter().enumerate() {
                let beyond = if reverse { index < at } else { index > at };
                prop_assert_eq!(rest.contains(key), beyond);
            }
        }

        #[test]
        fn resuming_with_arbitrary_bytes_never_panics(token in prop::collection::vec(any::<u8>(), 0..40)) {
            let _ = range(b"b", b"m", false).resume(&token.into());
        }
    }
}
