//! A few short ranges that contain the keys of any number of watchers, so that one small request serves them all.

use bytes::Bytes;

use crate::kv::Keys;
use crate::limits::FEED_RANGES_MAX;

/// Longer bounds are shortened, which widens their ranges.
pub(super) const BOUND_BYTES_MAX: usize = 128;

/// Sorted and disjoint ranges.
#[derive(Debug, Default)]
pub(super) struct Cover(pub Vec<Keys>);

impl Cover {
    pub fn contains(&self, keys: &Keys) -> bool {
        let before = &self.0[..self.0.partition_point(|range| range.start <= keys.start)];
        before.last().is_some_and(|range| !ends_later(keys, range))
    }

    pub fn add(&mut self, keys: &Keys) {
        if self.contains(keys) {
            return;
        }
        let keys = shorten(keys);
        let index = self.0.partition_point(|range| range.start < keys.start);
        self.0.insert(index, keys);
        self.0.dedup_by(|next, range| {
            let overlaps = range.ends_after(&next.start);
            if overlaps && ends_later(next, range) {
                range.end = next.end.clone();
            }
            overlaps
        });
        if self.0.len() > FEED_RANGES_MAX {
            self.close_narrowest_gap();
        }
    }

    /// Merges two neighbors. A gap between similar bounds probably contains the fewest other keys.
    fn close_narrowest_gap(&mut self) {
        let ranges = &mut self.0;
        let common_bytes = |index: &usize| {
            let pairs = ranges[index - 1].end.iter().zip(&ranges[*index].start);
            pairs.take_while(|(one, other)| one == other).count()
        };
        if let Some(index) = (1..ranges.len()).max_by_key(common_bytes) {
            ranges[index - 1].end = ranges.remove(index).end;
        }
    }
}

/// Returns a range with short bounds that contains `keys`.
fn shorten(keys: &Keys) -> Keys {
    let cut = |bound: &Bytes| bound.slice(..bound.len().min(BOUND_BYTES_MAX));
    let end =
        if keys.end.len() > BOUND_BYTES_MAX { Keys::prefix(cut(&keys.end)).end } else { keys.end.clone() };
    Keys { start: cut(&keys.start), end }
}

fn ends_later(one: &Keys, other: &Keys) -> bool {
    other.upper().is_some_and(|end| one.ends_after(end))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;

    use super::*;

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(32))]

        #[test]
        fn a_cover_contains_all_that_was_added(
            added in vec((vec(250..=255u8, 2..6), 0..3u8), 1..200),
            padding in 0..2 * BOUND_BYTES_MAX,
        ) {
            let of = |(key, kind): (Vec<u8>, u8)| match kind {
                0 => Keys::prefix(key),
                1 => Keys::one([key, vec![255; padding]].concat()),
                _ => Keys::one(key),
            };
            let added: Vec<Keys> = added.into_iter().map(of).collect();
            let mut cover = Cover::default();
            added.iter().for_each(|keys| cover.add(keys));
            assert!(added.iter().all(|keys| cover.contains(keys)) && cover.0.len() <= FEED_RANGES_MAX);
            assert!(cover.0.is_sorted_by(|one, next| !one.ends_after(&next.start)));
        }
    }

    #[test]
    fn many_similar_watchers_do_not_cover_other_keys() {
        let mut cover = Cover::default();
        for number in 0..1000 {
            cover.add(&Keys::one(format!("{}/{number}", ["app", "user"][number % 2])));
        }
        assert!(!cover.contains(&Keys::one("session/1")));
    }
}
