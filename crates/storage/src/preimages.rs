//! Snapshots for an engine that does not support them. While views are open, this module keeps the old values of keys
//! that are overwritten (preimages), up to a memory limit.
//!
//! Applied batches are numbered 1, 2, ... A view that is opened after batch `n` has the mark `n` and must not see later
//! batches. Before batch `m` changes a key, the key's old value is stored here under the number `m`. So a view with
//! mark `n` reads the preimage with the smallest number above `n` or, if there is none, the engine's current value. A
//! view only covers the keys with a certain prefix, so writes to other keys do not add to its cost.
//!
//! This module does no locking. The engine has to hold a lock while it changes both its own data and the preimages, so
//! that readers see either both changes or neither.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::KeyRange;

/// Approximate memory that a preimage needs in addition to its key and value: tree nodes and headers.
const OVERHEAD_BYTES: usize = 160;

/// The number of a batch, and the value that the key had before this batch; `None` if the key did not exist.
type Preimage = (u64, Option<Bytes>);

/// Identifies an open view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ViewId {
    /// The number of the last batch that was applied before the view was opened.
    mark: u64,
    /// Distinguishes views with the same mark.
    number: u64,
}

/// # Invariants
/// - The marks in `views` are at most `applied`.
/// - The preimages of a key are in ascending order of their numbers.
/// - `log` lists all preimages in ascending order of their numbers; `bytes` is the sum of their sizes.
/// - At least one open view needs the oldest preimage. Later preimages may no longer be needed; they are dropped when
///   the memory limit is exceeded.
#[derive(Debug)]
pub(super) struct Preimages {
    bytes_max: usize,
    /// The number of the last applied batch.
    applied: u64,
    /// The open views that have not expired, each with its key prefix.
    views: BTreeMap<ViewId, Bytes>,
    /// The number of views opened so far.
    opened: u64,
    keys: BTreeMap<Bytes, Vec<Preimage>>,
    log: VecDeque<(u64, Bytes, usize)>,
    bytes: usize,
}

impl Preimages {
    /// Creates an empty collection. If the preimages in it exceed about `bytes_max` bytes, the oldest views expire.
    pub(super) fn new(bytes_max: usize) -> Preimages {
        Preimages {
            bytes_max,
            applied: 0,
            views: BTreeMap::new(),
            opened: 0,
            keys: BTreeMap::new(),
            log: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Opens a view of the current values of all keys with `prefix`.
    pub(super) fn open_view(&mut self, prefix: Bytes) -> ViewId {
        self.opened += 1;
        let view = ViewId { mark: self.applied, number: self.opened };
        self.views.insert(view, prefix);
        view
    }

    pub(super) fn close_view(&mut self, view: ViewId) {
        if self.views.remove(&view).is_some() {
            self.drop_unneeded();
        }
    }

    pub(super) fn is_expired(&self, view: ViewId) -> bool {
        !self.views.contains_key(&view)
    }

    /// Returns whether the key's current value must be passed to [`record`](Self::record) before the next batch changes
    /// it. This is necessary if an open view covers the key and there is no preimage for this view yet.
    pub(super) fn needs_preimage(&self, key: &[u8]) -> bool {
        let Some((newest, _)) = self.views.iter().rfind(|(_, prefix)| key.starts_with(prefix)) else {
            return false;
        };
        let last = self.keys.get(key).and_then(|preimages| preimages.last());
        last.is_none_or(|(number, _)| *number <= newest.mark)
    }

    /// Starts the next batch. `values` contains the current values of the keys that the batch changes and for which
    /// [`needs_preimage`](Self::needs_preimage) returned true. Each key must occur only once.
    pub(super) fn record(&mut self, values: Vec<(Bytes, Option<Bytes>)>) {
        self.applied += 1;
        for (key, value) in values {
            let cost = 2 * key.len() + value.as_ref().map_or(0, Bytes::len) + OVERHEAD_BYTES;
            self.bytes += cost;
            self.log.push_back((self.applied, key.clone(), cost));
            self.keys.entry(key).or_default().push((self.applied, value));
        }
        // The views that needed these values may have been closed in the meantime.
        self.drop_unneeded();
        while self.bytes > self.bytes_max {
            let before = self.bytes;
            self.drop_all_unneeded();
            // If the cleanup freed little memory, every following batch would have to scan the whole log again. Expire
            // a view instead.
            let is_enough = self.bytes <= self.bytes_max && before - self.bytes >= self.bytes_max / 8;
            if is_enough {
                break;
            }
            let Some((number, key, _)) = self.log.front() else { break };
            if let Some(view) = self.oldest_reader(*number, key) {
                self.views.remove(&view);
            }
            self.drop_unneeded();
        }
    }

    /// Returns the value that `key` has in `view` if it may differ from the engine's current value. The inner `None`
    /// means that the key did not exist.
    pub(super) fn get(&self, key: &[u8], view: ViewId) -> Option<&Option<Bytes>> {
        self.keys.get(key).and_then(|preimages| after(preimages, view.mark))
    }

    /// Like [`get`](Self::get), but for all keys in `range`, which must not be empty.
    pub(super) fn range(
        &self,
        range: KeyRange,
        view: ViewId,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Option<Bytes>)> {
        self.keys.range(range).filter_map(move |(key, preimages)| Some((key, after(preimages, view.mark)?)))
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the oldest open view that needs the value that `key` had before batch `number`.
    fn oldest_reader(&self, number: u64, key: &Bytes) -> Option<ViewId> {
        let older = self.views.iter().take_while(|(view, _)| view.mark < number);
        older.filter(|(_, prefix)| key.starts_with(prefix)).map(|(view, _)| *view).next()
    }

    /// Drops all preimages that no view needs.
    fn drop_all_unneeded(&mut self) {
        for (number, key, cost) in std::mem::take(&mut self.log) {
            if self.oldest_reader(number, &key).is_some() {
                self.log.push_back((number, key, cost));
                continue;
            }
            self.bytes -= cost;
            if let Some(preimages) = self.keys.get_mut(&key) {
                preimages.retain(|(kept, _)| *kept != number);
                if preimages.is_empty() {
                    self.keys.remove(&key);
                }
            }
        }
    }

    /// Drops preimages, oldest first, and stops at the first one that a view still needs.
    fn drop_unneeded(&mut self) {
        while let Some((number, key, _)) = self.log.front()
            && self.oldest_reader(*number, key).is_none()
            && let Some((_, key, cost)) = self.log.pop_front()
        {
            self.bytes -= cost;
            if let Some(preimages) = self.keys.get_mut(&key) {
                // The log is ordered, so this is the key's oldest preimage.
                preimages.remove(0);
                if preimages.is_empty() {
                    self.keys.remove(&key);
                }
            }
        }
    }
}

fn after(preimages: &[Preimage], mark: u64) -> Option<&Option<Bytes>> {
    let first = preimages.partition_point(|(number, _)| *number <= mark);
    preimages.get(first).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &'static str) -> Option<Bytes> {
        Some(Bytes::from_static(text.as_bytes()))
    }

    fn overwrite(kept: &mut Preimages, key: &'static str, old: Option<Bytes>) {
        let values = if kept.needs_preimage(key.as_bytes()) { vec![(key.into(), old)] } else { Vec::new() };
        kept.record(values);
    }

    #[test]
    fn each_view_reads_the_values_of_its_own_time() {
        let mut kept = Preimages::new(1 << 20);
        let first = kept.open_view(Bytes::new());
        overwrite(&mut kept, "k", None);
        let second = kept.open_view(Bytes::new());
        overwrite(&mut kept, "k", value("1"));
        overwrite(&mut kept, "k", value("2"));
        let third = kept.open_view(Bytes::new());

        assert_eq!(kept.get(b"k", first), Some(&None));
        assert_eq!(kept.get(b"k", second), Some(&value("1")));
        assert_eq!(kept.get(b"k", third), None);
        assert_eq!(kept.log.len(), 2, "no view needs the value before the third overwrite");
    }

    #[test]
    fn nothing_is_kept_without_open_views() {
        let mut kept = Preimages::new(1 << 20);
        overwrite(&mut kept, "k", None);
        assert_eq!(kept.bytes(), 0);
        let (first, second) = (kept.open_view(Bytes::new()), kept.open_view(Bytes::new()));
        overwrite(&mut kept, "k", value("1"));
        kept.close_view(first);
        assert_eq!(kept.get(b"k", second), Some(&value("1")));
        kept.close_view(second);
        assert!(kept.bytes() == 0 && kept.keys.is_empty() && kept.log.is_empty());
    }

    #[test]
    fn only_the_oldest_views_expire_when_the_memory_limit_is_exceeded() {
        let mut kept = Preimages::new(3 * OVERHEAD_BYTES);
        let old = kept.open_view(Bytes::new());
        overwrite(&mut kept, "a", value("1"));
        overwrite(&mut kept, "b", value("1"));
        let new = kept.open_view(Bytes::new());
        assert!(!kept.is_expired(old));
        overwrite(&mut kept, "c", value("1"));
        assert!(kept.is_expired(old) && !kept.is_expired(new));
        assert_eq!(kept.get(b"c", new), Some(&value("1")));
        assert_eq!(kept.log.len(), 1, "values that only the expired view needed are dropped");
        kept.close_view(old);
        kept.close_view(new);
        assert_eq!(kept.bytes(), 0);
    }

    #[test]
    fn writes_to_other_keys_do_not_expire_a_view() {
        let mut kept = Preimages::new(8 * OVERHEAD_BYTES);
        let long = kept.open_view("a".into());
        overwrite(&mut kept, "b", value("1"));
        assert_eq!(kept.bytes(), 0);
        overwrite(&mut kept, "a1", value("1"));
        // Open many short-lived views. The preimages that are kept for them are newer than the one that the long-lived
        // view needs.
        for _ in 0..100 {
            let short = kept.open_view("b".into());
            overwrite(&mut kept, "b1", value("1"));
            overwrite(&mut kept, "b2", value("1"));
            assert!(!kept.is_expired(short));
            kept.close_view(short);
        }
        assert!(!kept.is_expired(long) && kept.bytes() <= 8 * OVERHEAD_BYTES);
        assert_eq!(kept.get(b"a1", long), Some(&value("1")));
        // Open a view whose own keys change so often that the memory limit is exceeded.
        let greedy = kept.open_view("b".into());
        for key in ["b1", "b2", "b3", "b4", "b5", "b6", "b7", "b8", "b9"] {
            overwrite(&mut kept, key, value("2"));
        }
        assert!(kept.is_expired(greedy) || kept.is_expired(long));
        assert!(kept.bytes() <= 8 * OVERHEAD_BYTES);
        kept.close_view(long);
        kept.close_view(greedy);
        assert!(kept.bytes() == 0 && kept.keys.is_empty() && kept.log.is_empty());
    }

    /// Covers the case in which a view is closed after a preimage was read for it, but before the batch is recorded.
    #[test]
    fn unneeded_preimages_do_not_accumulate() {
        let mut kept = Preimages::new(4 * OVERHEAD_BYTES);
        let gone = kept.open_view("a".into());
        let long = kept.open_view("b".into());
        assert!(kept.needs_preimage(b"a1"));
        kept.close_view(gone);
        kept.record(vec![("a1".into(), value("1"))]);
        for key in ["b1", "b2", "b3", "b4", "b5"] {
            overwrite(&mut kept, key, value("1"));
        }
        assert!(kept.bytes() <= 4 * OVERHEAD_BYTES && kept.is_expired(long));
    }
}
