//! The keys that a watch follows, that a transaction scans, or that a snapshot contains.

use std::fmt;

use bytes::Bytes;

use crate::error::{Result, excerpt, invalid};
use crate::limits::{KEY_BYTES_MAX, check_key, check_size};
use crate::partitioning::hash_tag;
use crate::prefix_end;
use crate::proto::v1;

/// One key, the keys with a prefix, or any other range. The default is all keys.
///
/// ```
/// # use rushkv_protocol::Keys;
/// assert!(Keys::prefix("app/").contains(b"app/color"));
/// assert!(!Keys::one("app/").contains(b"app/color"));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub struct Keys {
    /// The first key (inclusive).
    pub start: Bytes,
    /// The end of the range (exclusive). If empty, the range has no end.
    pub end: Bytes,
}

impl Keys {
    /// Returns the range that contains only this key.
    pub fn one(key: impl Into<Bytes>) -> Keys {
        let start: Bytes = key.into();
        Keys { end: [&start[..], &[0]].concat().into(), start }
    }

    /// Returns the keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Keys {
        let start = prefix.into();
        Keys { end: prefix_end(&start).unwrap_or_default(), start }
    }

    /// Returns whether the key is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.ends_after(key)
    }

    /// Returns the [tag](hash_tag) that all possible keys in the range have, if they have the same.
    pub fn tag(&self) -> Option<&[u8]> {
        let tag = hash_tag(&self.start);
        if self.end.split_last() == Some((&0, &self.start[..])) {
            return Some(tag);
        }
        let open = self.start.iter().position(|byte| *byte == b'{')?;
        // If the start is its own tag, it is shorter than this.
        let through_tag = self.start.get(..open + tag.len() + 2)?;
        (self.upper()? <= &prefix_end(through_tag)?[..]).then_some(tag)
    }
}

#[doc(hidden)]
impl Keys {
    pub fn upper(&self) -> Option<&[u8]> {
        (!self.end.is_empty()).then_some(&self.end)
    }

    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.upper().is_none_or(|end| key < end)
    }

    pub fn overlaps(&self, other: &Keys) -> bool {
        self.ends_after(&other.start) && other.ends_after(&self.start)
    }

    /// Converts the fields of a message. The result still has to be [checked](Keys::check).
    pub fn from_wire(prefix: Bytes, start: Bytes, end: Bytes) -> Result<Keys> {
        match prefix.is_empty() {
            true => Ok(Keys { start, end }),
            false if start.is_empty() && end.is_empty() => Ok(Keys::prefix(prefix)),
            false => invalid("set either a prefix, or start and end, but not both"),
        }
    }

    /// Like [`Keys::from_wire`], for a message that can also name one key.
    pub fn from_range(v1::KeyRange { key, prefix, start, end }: v1::KeyRange) -> Result<Keys> {
        match Keys::from_wire(prefix, start, end)? {
            range if key.is_empty() => Ok(range),
            range if range == Keys::default() => check_key(&key).map(|()| Keys::one(key)),
            _ => invalid("set either a key, or a prefix, or start and end"),
        }
    }

    pub fn to_range(&self) -> v1::KeyRange {
        v1::KeyRange { start: self.start.clone(), end: self.end.clone(), ..v1::KeyRange::default() }
    }

    /// Also refuses the range of all keys, which is what a script gets from a variable that is not set.
    pub fn check_deletable(&self) -> Result<()> {
        match *self == Keys::default() {
            true => {
                invalid("the prefix is empty, which would delete all keys; set a prefix, a start or an end")
            }
            false => self.check(),
        }
    }

    pub fn check(&self) -> Result<()> {
        check_size("the start of the range is", self.start.len(), KEY_BYTES_MAX, "bytes")?;
        // The end may be the successor of the longest key.
        check_size("the end of the range is", self.end.len(), KEY_BYTES_MAX + 1, "bytes")?;
        match self.ends_after(&self.start) {
            true => Ok(()),
            false => invalid(format!("{self} is empty; the end must be greater than the start")),
        }
    }
}

/// Shortens and quotes a key for an error.
pub fn quoted(key: &[u8]) -> String {
    format!("{:?}", excerpt(&String::from_utf8_lossy(key)))
}

impl fmt::Display for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self == Keys::prefix(self.start.clone()) {
            true => write!(f, "the prefix {}", quoted(&self.start)),
            false => write!(f, "the range from {} to {}", quoted(&self.start), quoted(&self.end)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_a_tag_only_if_all_its_keys_have_it() {
        let mut words = vec![Bytes::new()];
        for at in 0..156 {
            words.extend(b"\0a{}~".map(|byte| Bytes::from([&words[at][..], &[byte]].concat())));
        }
        for (start, end) in words.iter().flat_map(|start| words[..156].iter().map(move |end| (start, end))) {
            let keys = Keys { start: start.clone(), end: end.clone() };
            if let Some(tag) = keys.tag() {
                assert!(words.iter().all(|key| !keys.contains(key) || hash_tag(key) == tag), "{keys}");
            }
        }
        for keys in [Keys::one("a"), Keys::prefix("{a}"), Keys::prefix("x{a}/")] {
            assert_eq!(keys.tag(), Some(&b"a"[..]));
        }
    }
}
