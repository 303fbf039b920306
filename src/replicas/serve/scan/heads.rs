//! Merges the records of several partitions in key order, in memory that does not grow with their number.
//!
//! A merge holds the next entry of each partition, its *head*. If the heads are large, the first few already fill a page. So the
//! others are dropped, and the merge ends before the first dropped one.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::mem::replace;

use bytes::Bytes;

use super::input::{Entries, Failure};
use crate::kv::{Entry, Record};
use crate::limits::SCAN_MESSAGE_BYTES;
use crate::types::PartitionId;

/// The total size above which heads are dropped.
pub(super) const BYTES_MAX: usize = 2 * KEPT_BYTES_MIN;

/// The heads that stay have at least this size, which is more than a page.
const KEPT_BYTES_MIN: usize = 2 * SCAN_MESSAGE_BYTES;

pub(super) struct Heads<'a> {
    heap: BinaryHeap<Head<'a>>,
    bytes: usize,
    is_reverse: bool,
    /// The first key that was dropped. All keys before it are still merged, and at least one of them has a record.
    pub end: Option<Bytes>,
}

impl<'a> Heads<'a> {
    pub fn new(is_reverse: bool) -> Heads<'a> {
        Heads { heap: BinaryHeap::new(), bytes: 0, is_reverse, end: None }
    }

    pub fn add(&mut self, partition: PartitionId, mut rest: Entries<'a>) -> Result<(), Failure> {
        let first = rest.next().transpose().map_err(|error| (partition, error))?;
        if let Some((key, record)) = first.filter(|(key, _)| is_before(key, &self.end, self.is_reverse)) {
            let head = Head { key, record, partition, rest, is_reverse: self.is_reverse };
            self.bytes += head.bytes();
            self.heap.push(head);
            self.drop_excess();
        }
        Ok(())
    }

    fn drop_excess(&mut self) {
        if self.bytes <= BYTES_MAX {
            return;
        }
        let mut all = std::mem::take(&mut self.heap);
        self.bytes = 0;
        while let Some(head) = all.pop() {
            if self.bytes >= KEPT_BYTES_MIN {
                self.end = Some(head.key);
                return;
            }
            self.bytes += head.bytes();
            self.heap.push(head);
        }
    }

    pub fn is_record_next(&self) -> bool {
        self.heap.peek().is_some_and(|head| head.record.is_some())
    }

    pub fn take_first(&mut self) -> Result<Option<Entry>, Failure> {
        let Some(mut head) = self.heap.peek_mut() else { return Ok(None) };
        self.bytes -= head.bytes();
        let next = head.rest.next().transpose().map_err(|error| (head.partition, error))?;
        let Some((key, record)) = next.filter(|(key, _)| is_before(key, &self.end, self.is_reverse)) else {
            let Head { key, record, .. } = PeekMut::pop(head);
            return Ok(Some((key, record)));
        };
        let taken = (replace(&mut head.key, key), replace(&mut head.record, record));
        self.bytes += head.bytes();
        drop(head);
        self.drop_excess();
        Ok(Some(taken))
    }
}

fn is_before(key: &Bytes, end: &Option<Bytes>, is_reverse: bool) -> bool {
    end.as_ref().is_none_or(|end| if is_reverse { key > end } else { key < end })
}

/// The greatest head is the next entry of the merge.
struct Head<'a> {
    key: Bytes,
    record: Option<Record>,
    partition: PartitionId,
    rest: Entries<'a>,
    is_reverse: bool,
}

impl Head<'_> {
    fn bytes(&self) -> usize {
        self.record.as_ref().map_or(0, |record| self.key.len() + record.value.len())
    }
}

impl Ord for Head<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_key = self.key.cmp(&other.key);
        if self.is_reverse { by_key } else { by_key.reverse() }
    }
}

impl PartialOrd for Head<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Head<'_> {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::Etag;
    use crate::limits::VALUE_BYTES_MAX;
    use crate::placement;

    const PARTITIONS: u32 = 64;

    #[test]
    fn a_merge_fills_a_page_and_skips_no_key_although_it_holds_few_large_values() {
        let largest = Bytes::from(vec![0; VALUE_BYTES_MAX]);
        let sizes: [&[usize]; 4] =
            [&[10], &[100_000], &[VALUE_BYTES_MAX], &[0, 10, VALUE_BYTES_MAX, 50_000, 3]];
        for (sizes, is_reverse) in sizes.into_iter().flat_map(|sizes| [(sizes, false), (sizes, true)]) {
            let record = |number: usize| {
                let value = largest.slice(..sizes[number % sizes.len()]);
                let etag = Etag::from_bits(0);
                let record =
                    Record { value, version: 1, create_revision: 1, mod_revision: 1, etag, expiry: 0 };
                (Bytes::from(format!("{number:04}")), Some(record))
            };
            let mut all: Vec<Entry> = (0..500).map(record).collect();
            if is_reverse {
                all.reverse();
            }
            let mut heads = Heads::new(is_reverse);
            for partition in 0..PARTITIONS {
                let is_own =
                    move |key: &Bytes| placement::hash(key) % u64::from(PARTITIONS) == u64::from(partition);
                let own = all.iter().filter(move |(key, _)| is_own(key)).cloned().map(Ok);
                heads.add(PartitionId(partition), Box::new(own)).unwrap();
                assert!(heads.heap.iter().map(Head::bytes).sum::<usize>() <= BYTES_MAX + 8);
            }
            let taken: Vec<_> = std::iter::from_fn(|| heads.take_first().unwrap()).collect();
            assert!(taken.iter().zip(&all).all(|((key, _), (expected, _))| key == expected), "{sizes:?}");
            assert_eq!(heads.end.is_some(), taken.len() < all.len());
            let bytes: usize =
                taken.iter().flat_map(|(_, record)| record).map(|record| record.value.len()).sum();
            assert!(heads.end.is_none() || bytes >= SCAN_MESSAGE_BYTES, "{sizes:?}");
        }
    }
}
