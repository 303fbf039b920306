//! The ranges of a tree that are known to hold only deleted keys, so that scans can jump over them.
//!
//! Deleted keys stay in a tree until a merge takes them to the last level, which can take hours. Without gaps, each look at
//! the head of a queue would step over all finished jobs. Gaps are only in memory: [scans](super::scan) find them, and puts
//! divide them.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

use bytes::Bytes;

use crate::Order;

/// Maximum memory for the gaps of a tree. With short keys, it is enough for about 1,500 queues.
const BYTES_MAX: usize = 256 * 1024;

/// The memory that a gap needs in addition to its two keys.
const GAP_BYTES: usize = 112;

/// No snapshot has such a high sequence number, so no scan uses a gap before it is confirmed.
const UNCONFIRMED: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// The gaps by their first key. They don't overlap.
    by_start: BTreeMap<Bytes, Gap>,
    bytes: usize,
}

#[derive(Debug, Clone)]
struct Gap {
    /// The first key after the gap.
    end: Bytes,
    /// Snapshots with a lower sequence number may see records in the gap.
    since: u64,
}

/// How far a scan can jump.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Jump {
    /// An ascending scan continues at this key, a descending one before it.
    pub to: Bytes,
    /// The number of adjacent gaps on the way.
    pub gaps: usize,
}

/// Returns the first key after `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl Gaps {
    /// Returns the jump for a scan of a snapshot that has reached `key`, if that is in a gap.
    pub fn jump(&self, key: &[u8], snapshot: u64, order: Order) -> Option<Jump> {
        let (start, gap) = self.containing(key).filter(|(_, gap)| gap.since <= snapshot)?;
        let mut to = if order == Order::Ascending { &gap.end } else { start };
        let mut gaps = 1;
        loop {
            let adjacent = match order {
                Order::Ascending => self.by_start.get(to).map(|gap| (&gap.end, gap.since)),
                Order::Descending => self.ending_at(to).map(|(start, gap)| (start, gap.since)),
            };
            match adjacent {
                Some((further, since)) if since <= snapshot => to = further,
                _ => return Some(Jump { to: to.clone(), gaps }),
            }
            gaps += 1;
        }
    }

    /// Takes a key out of its gap. Call this before any snapshot can see a put of the key.
    pub fn exclude(&mut self, key: &[u8]) {
        let Some((start, gap)) = self.containing(key) else { return };
        let start = start.clone();
        let gap = gap.clone();
        self.remove(&start);
        self.insert(start..Bytes::copy_from_slice(key), gap.since);
        self.insert(after(key)..gap.end, gap.since);
        self.limit_memory();
    }

    /// Adds unconfirmed gaps for the parts of `range` that have none yet. From now on, puts divide them like any other.
    pub fn claim(&mut self, range: &Range<Bytes>) {
        let mut from = range.start.clone();
        for (start, gap) in self.touching(range) {
            self.insert(from.clone()..start, UNCONFIRMED);
            from = from.max(gap.end);
        }
        self.insert(from..range.end.clone(), UNCONFIRMED);
    }

    /// Drops the gaps of a claim.
    pub fn abandon(&mut self, range: &Range<Bytes>) {
        for (start, _) in self.touching(range).into_iter().filter(|(_, gap)| gap.since == UNCONFIRMED) {
            self.remove(&start);
        }
    }

    /// Confirms a claim, after a snapshot that is newer than it has shown no record in `range`.
    ///
    /// Adjacent gaps become one, which has the higher sequence number. They stay apart while one of the `open` snapshots
    /// would lose the older gap that way.
    pub fn confirm(&mut self, range: &Range<Bytes>, snapshot: u64, open: &[u64]) {
        let mut joined: Vec<(Bytes, Gap)> = Vec::new();
        for (start, Gap { end, since }) in self.touching(range) {
            self.remove(&start);
            let since = if since == UNCONFIRMED { snapshot } else { since };
            let is_needed = |other: u64| {
                let only_older = other.min(since)..other.max(since);
                open.iter().any(|snapshot| only_older.contains(snapshot))
            };
            match joined.last_mut() {
                Some((_, last)) if last.end == start && !is_needed(last.since) => {
                    *last = Gap { end, since: since.max(last.since) };
                }
                _ => joined.push((start, Gap { end, since })),
            }
        }
        for (start, gap) in joined {
            self.insert(start..gap.end, gap.since);
        }
        self.limit_memory();
    }

    fn containing(&self, key: &[u8]) -> Option<(&Bytes, &Gap)> {
        let before = self.by_start.range::<[u8], _>((Unbounded, Included(key))).next_back();
        before.filter(|(_, gap)| key < &gap.end[..])
    }

    fn ending_at(&self, key: &[u8]) -> Option<(&Bytes, &Gap)> {
        let before = self.by_start.range::<[u8], _>((Unbounded, Excluded(key))).next_back();
        before.filter(|(_, gap)| gap.end == key)
    }

    /// Returns the gaps that overlap a range or are adjacent to it, in order.
    fn touching(&self, range: &Range<Bytes>) -> Vec<(Bytes, Gap)> {
        let candidates = self.by_start.range(..=range.end.clone()).rev();
        let found = candidates.take_while(|(_, gap)| gap.end >= range.start);
        let mut found: Vec<_> = found.map(|(start, gap)| (start.clone(), gap.clone())).collect();
        found.reverse();
        found
    }

    fn insert(&mut self, Range { start, end }: Range<Bytes>, since: u64) {
        if start < end {
            self.bytes += GAP_BYTES + start.len() + end.len();
            self.by_start.insert(start, Gap { end, since });
        }
    }

    fn remove(&mut self, start: &Bytes) {
        if let Some(gap) = self.by_start.remove(start) {
            self.bytes -= GAP_BYTES + start.len() + gap.end.len();
        }
    }

    /// Forgets the older half of the gaps if they need too much memory. The gap of a busy queue keeps growing, so it is
    /// among the newest.
    fn limit_memory(&mut self) {
        while self.bytes > BYTES_MAX {
            let mut by_age: Vec<_> =
                self.by_start.iter().map(|(start, gap)| (gap.since, start.clone())).collect();
            by_age.sort_unstable();
            for (_, start) in &by_age[..by_age.len().div_ceil(2)] {
                self.remove(start);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> Range<Bytes> {
        start.into()..end.into()
    }

    fn learn(gaps: &mut Gaps, range: Range<Bytes>, snapshot: u64, open: &[u64]) {
        gaps.claim(&range);
        gaps.confirm(&range, snapshot, open);
    }

    fn jump(to: &'static str, gaps: usize) -> Option<Jump> {
        Some(Jump { to: to.into(), gaps })
    }

    #[test]
    fn a_gap_applies_from_the_snapshot_that_has_confirmed_it() {
        let mut gaps = Gaps::default();
        gaps.claim(&range("b", "f"));
        assert_eq!(gaps.jump(b"c", 100, Order::Ascending), None);
        gaps.confirm(&range("b", "f"), 10, &[10]);
        assert_eq!(gaps.jump(b"b", 10, Order::Ascending), jump("f", 1));
        assert_eq!(gaps.jump(b"c", 11, Order::Descending), jump("b", 1));
        for (key, snapshot) in [(b"c", 9), (b"a", 10), (b"f", 10)] {
            assert_eq!(gaps.jump(key, snapshot, Order::Ascending), None);
        }
    }

    #[test]
    fn a_put_divides_a_gap_even_before_it_is_confirmed() {
        let mut gaps = Gaps::default();
        gaps.claim(&range("b", "f"));
        gaps.exclude(b"d");
        gaps.confirm(&range("b", "f"), 10, &[10]);
        assert_eq!(gaps.jump(b"b", 20, Order::Ascending), jump("d", 1));
        assert_eq!(gaps.jump(b"d", 20, Order::Ascending), None);
        assert_eq!(gaps.jump(b"e", 20, Order::Descending), jump("d\0", 1));
    }

    #[test]
    fn an_open_snapshot_keeps_its_gap_when_that_grows() {
        let mut gaps = Gaps::default();
        learn(&mut gaps, range("b", "d"), 10, &[10]);
        learn(&mut gaps, range("b", "f"), 20, &[15, 20]);
        assert_eq!(gaps.jump(b"b", 15, Order::Ascending), jump("d", 1));
        assert_eq!(gaps.jump(b"b", 20, Order::Ascending), jump("f", 2));
        assert_eq!(gaps.jump(b"e", 20, Order::Descending), jump("b", 2));
        learn(&mut gaps, range("a", "h"), 30, &[30]);
        assert_eq!(gaps.jump(b"b", 30, Order::Ascending), jump("h", 1));
    }

    #[test]
    fn an_abandoned_claim_leaves_only_the_earlier_gaps() {
        let mut gaps = Gaps::default();
        learn(&mut gaps, range("c", "d"), 10, &[10]);
        let bytes = gaps.bytes;
        gaps.claim(&range("a", "f"));
        gaps.abandon(&range("a", "f"));
        assert_eq!((gaps.jump(b"c", 10, Order::Ascending), gaps.bytes), (jump("d", 1), bytes));
    }

    #[test]
    fn the_oldest_gaps_are_forgotten() {
        let mut gaps = Gaps::default();
        let key = |number: u64| Bytes::from(format!("{number:08}"));
        for number in 0..10_000 {
            learn(&mut gaps, key(2 * number)..key(2 * number + 1), number, &[]);
            assert!(gaps.bytes <= BYTES_MAX);
        }
        assert_eq!(gaps.jump(&key(0), 10_000, Order::Ascending), None);
        assert!(gaps.jump(&key(19_998), 10_000, Order::Ascending).is_some());
    }
}
