//! The writes that have taken effect, but that sled has not received yet. [`writer`](super::writer) says why they wait.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{KeyRange, Order, Write};

/// The cost at which the buffer is full.
const COST_MAX: usize = 256 * 1024;

/// What a key costs in addition to its bytes. Reads wait while sled applies the buffer, so it takes only a few hundred keys.
const KEY_COST: usize = 512;

/// A key and its value, which is `None` if the key is deleted.
pub(super) type Change<'a> = (&'a Bytes, &'a Option<Bytes>);

/// The last write to each key. It consists of whole batches.
#[derive(Default)]
pub(super) struct Buffer {
    values: BTreeMap<Bytes, Option<Bytes>>,
    cost: usize,
}

impl Buffer {
    pub fn add(&mut self, writes: &[Write]) {
        for write in writes {
            let key = write.key();
            let value = match write {
                Write::Put(_, value) => Some(value.clone()),
                Write::Delete(_) => None,
            };
            self.cost += cost((key, &value));
            if let Some(replaced) = self.values.insert(key.clone(), value) {
                self.cost -= cost((key, &replaced));
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.cost >= COST_MAX
    }

    /// Returns `None` if the buffer has no write to this key.
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.values.get(key)
    }

    pub fn changes(&self) -> impl Iterator<Item = Change<'_>> {
        self.values.iter()
    }

    /// The range must not be empty.
    pub fn range(&self, range: KeyRange) -> impl DoubleEndedIterator<Item = Change<'_>> {
        self.values.range(range)
    }
}

fn cost((key, value): Change<'_>) -> usize {
    KEY_COST + key.len() + value.as_ref().map_or(0, Bytes::len)
}

/// Merges two iterators that are sorted in this order. If both have a key, `upper` hides `lower`.
pub(super) fn overlay<'a>(
    upper: impl Iterator<Item = Change<'a>>,
    lower: impl Iterator<Item = Change<'a>>,
    order: Order,
) -> impl Iterator<Item = Change<'a>> {
    let mut upper = upper.peekable();
    let mut lower = lower.peekable();
    std::iter::from_fn(move || {
        let (Some((upper_key, _)), Some((lower_key, _))) = (upper.peek(), lower.peek()) else {
            return upper.next().or_else(|| lower.next());
        };
        match (upper_key.cmp(lower_key), order) {
            (Ordering::Equal, _) => {
                lower.next();
                upper.next()
            }
            (Ordering::Less, Order::Ascending) | (Ordering::Greater, Order::Descending) => upper.next(),
            (Ordering::Greater, Order::Ascending) | (Ordering::Less, Order::Descending) => lower.next(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_write_to_a_key_fills_the_buffer() {
        let half = Bytes::from(vec![0; COST_MAX / 2]);
        let mut buffer = Buffer::default();
        for _ in 0..3 {
            buffer.add(&[Write::Put("a".into(), half.clone())]);
        }
        buffer.add(&[Write::Delete("a".into()), Write::Put("b".into(), half.clone())]);
        assert!(!buffer.is_full());
        buffer.add(&[Write::Put("a".into(), half)]);
        assert!(buffer.is_full());
    }
}
