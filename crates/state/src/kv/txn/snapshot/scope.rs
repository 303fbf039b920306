//! The keys of a snapshot. Tags would not do: a user who may read `guest/{shop/stock}` must not delay writes to `shop/stock`.

use std::io;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_base::limits::{TXN_ITEMS_MAX, bounded_list};
use rushkv_protocol::txn::Access;

use crate::kv::{Keys, Txn};
use crate::placement;

/// Each condition and each operation of a transaction can have a range of its own.
const RANGES_MAX: usize = 3 * TXN_ITEMS_MAX;

/// Sorted ranges that neither overlap nor touch. The default has no keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scope(Arc<[Keys]>);

impl Scope {
    pub fn new(mut ranges: Vec<Keys>) -> Scope {
        ranges.retain(|keys| keys.ends_after(&keys.start));
        ranges.sort_unstable_by(|one, other| one.start.cmp(&other.start));
        let mut merged: Vec<Keys> = Vec::with_capacity(ranges.len());
        for keys in ranges {
            match merged.last_mut() {
                Some(last) if last.upper().is_none_or(|end| &keys.start[..] <= end) => {
                    if last.upper().is_some_and(|end| keys.ends_after(end)) {
                        last.end = keys.end;
                    }
                }
                _ => merged.push(keys),
            }
        }
        Scope(merged.into())
    }

    pub fn everything() -> Scope {
        Scope::new(vec![Keys::default()])
    }

    /// Returns the keys that a transaction may read.
    pub fn of(txn: &Txn) -> Scope {
        let range = |access: Access<'_>| match access {
            Access::Scan(keys) => keys.clone(),
            Access::Read(_) | Access::Write(_) => Keys::one(access.key().clone()),
        };
        Scope::new(txn.accesses().map(range).collect())
    }

    /// Returns a copy that shares no memory. A bound can be a slice of a much larger request.
    #[must_use]
    pub fn detached(&self) -> Scope {
        let copy = |Keys { start, end }: &Keys| Keys {
            start: Bytes::copy_from_slice(start),
            end: Bytes::copy_from_slice(end),
        };
        Scope(self.0.iter().map(copy).collect())
    }

    pub fn ranges(&self) -> &[Keys] {
        &self.0
    }

    pub fn is_everything(&self) -> bool {
        self.0.first() == Some(&Keys::default())
    }

    /// Returns the hashes of all tags that the keys can have, or `None` if they can have any.
    pub fn tags(&self) -> Option<Vec<u64>> {
        self.0.iter().map(|keys| keys.tag().map(|_| placement::hash(&keys.start))).collect()
    }

    /// Returns the memory that the ranges need, in bytes.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|keys| size_of::<Keys>() + keys.start.len() + keys.end.len()).sum()
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.first_ending_after(key).is_some_and(|keys| keys.contains(key))
    }

    pub fn overlaps(&self, other: &Keys) -> bool {
        self.first_ending_after(&other.start).is_some_and(|keys| keys.overlaps(other))
    }

    /// Returns whether the scope has all keys of a range.
    pub fn covers(&self, other: &Keys) -> bool {
        self.first_ending_after(&other.start).is_some_and(|keys| {
            keys.start <= other.start && keys.upper().is_none_or(|end| !other.ends_after(end))
        })
    }

    fn first_ending_after(&self, key: &[u8]) -> Option<&Keys> {
        self.0.get(self.0.partition_point(|keys| !keys.ends_after(key)))
    }
}

impl BorshSerialize for Scope {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        self.ranges().serialize(writer)
    }
}

impl BorshDeserialize for Scope {
    /// Sorts the ranges again, because they come from another node.
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Scope> {
        bounded_list::<RANGES_MAX, _>(reader).map(Scope::new)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_range() -> impl Strategy<Value = Keys> {
        let bound = || (0..8u8).prop_map(|byte| Bytes::from_iter((byte > 0).then_some(byte)));
        (bound(), bound()).prop_map(|(start, end)| Keys { start, end })
    }

    proptest! {
        #[test]
        fn a_scope_has_exactly_the_keys_of_its_ranges(ranges in prop::collection::vec(any_range(), 0..5), other in any_range()) {
            let scope = Scope::new(ranges.clone());
            let keys = || (0..9u8).map(|byte| [byte]);
            for key in keys() {
                prop_assert_eq!(scope.contains(&key), ranges.iter().any(|range| range.contains(&key)));
            }
            prop_assert_eq!(scope.is_everything(), keys().all(|key| scope.contains(&key)));
            if other.ends_after(&other.start) {
                let inside = || keys().filter(|key| other.contains(key));
                prop_assert_eq!(scope.overlaps(&other), inside().any(|key| scope.contains(&key)));
                prop_assert_eq!(scope.covers(&other), inside().all(|key| scope.contains(&key)));
            }
        }
    }
}
