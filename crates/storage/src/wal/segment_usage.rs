//! Keeps track of which segments each log needs. The writer uses this to release old segments.
//!
//! The in-memory state of the logs is ahead of the disk, so it does not show which segments may be released.
//! [`SegmentUsage`] only reflects what has been written. A replay that starts at [`SegmentUsage::oldest`], or at any
//! earlier segment, restores the same logs.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use rushkv_base::types::LogKey;

/// Consecutive entries of one log in one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Run {
    segment: u64,
    first: u64,
    last: u64,
    /// Total size of the entries' records. If a part of the run has been removed, this is an estimate.
    bytes: u64,
}

/// The segments that contain the current records of a log.
///
/// Invariant: the runs are in ascending order of index and segment, and have no gaps.
#[derive(Debug, Default)]
struct LogUsage {
    vote: Option<u64>,
    purge: Option<u64>,
    runs: VecDeque<Run>,
    /// The segment under which the log is listed in [`SegmentUsage::by_oldest`].
    indexed_as: Option<u64>,
}

impl LogUsage {
    fn oldest(&self) -> Option<u64> {
        let entries = self.runs.front().map(|run| run.segment);
        [self.vote, self.purge, entries].into_iter().flatten().min()
    }
}

/// The cost of copying a log forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cost {
    /// Whether the entries must be copied as well, not only the vote and purge point.
    pub(super) entries: bool,
    pub(super) bytes: u64,
}

/// Approximate size of a copied vote and purge point.
const STATE_BYTES: u64 = 128;

#[derive(Debug, Default)]
pub(super) struct SegmentUsage {
    logs: HashMap<LogKey, LogUsage>,
    by_oldest: BTreeMap<u64, BTreeSet<LogKey>>,
    entry_bytes: u64,
}

impl SegmentUsage {
    /// Returns the oldest segment that any log needs.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.by_oldest.keys().next().copied()
    }

    /// Returns the logs whose oldest needed segment is `segment`.
    pub(super) fn logs_of(&self, segment: u64) -> impl Iterator<Item = LogKey> {
        self.by_oldest.get(&segment).into_iter().flatten().copied()
    }

    /// Returns the cost of copying a log forward so that it no longer needs `segment`, which must be the oldest one
    /// that it needs.
    pub(super) fn cost(&self, key: LogKey, segment: u64) -> Cost {
        let Some(log) = self.logs.get(&key) else { return Cost { entries: false, bytes: 0 } };
        let entries = log.runs.front().is_some_and(|run| run.segment <= segment);
        let live = log.runs.iter().map(|run| run.bytes).sum::<u64>();
        Cost { entries, bytes: STATE_BYTES + if entries { live } else { 0 } }
    }

    /// Returns the total size of all live records.
    pub(super) fn live_bytes(&self) -> u64 {
        self.entry_bytes + self.logs.len() as u64 * STATE_BYTES
    }

    /// Changes the usage of a log, and updates `by_oldest`.
    fn change<T>(&mut self, key: LogKey, change: impl FnOnce(&mut LogUsage, &mut u64) -> T) -> T {
        let log = self.logs.entry(key).or_default();
        let result = change(log, &mut self.entry_bytes);
        let (indexed_as, oldest) = (log.indexed_as, log.oldest());
        if indexed_as != oldest {
            log.indexed_as = oldest;
            if let Some(indexed_as) = indexed_as
                && let Some(keys) = self.by_oldest.get_mut(&indexed_as)
            {
                keys.remove(&key);
                if keys.is_empty() {
                    self.by_oldest.remove(&indexed_as);
                }
            }
            if let Some(oldest) = oldest {
                self.by_oldest.entry(oldest).or_default().insert(key);
            }
        }
        if oldest.is_none() {
            self.logs.remove(&key);
        }
        result
    }

    /// Records that the entries `first..=last` were written to `segment`.
    pub(super) fn append(&mut self, key: LogKey, segment: u64, first: u64, last: u64, bytes: u64) {
        self.change(key, |log, total| {
            *total += bytes;
            match log.runs.back_mut() {
                Some(run) => {
                    assert_eq!(run.last + 1, first, "entries must be consecutive");
                    assert!(run.segment <= segment, "later entries must be in later segments");
                    if run.segment == segment {
                        run.last = last;
                        run.bytes += bytes;
                        return;
                    }
                }
                None => assert!(first <= last, "a run must not be empty"),
            }
            log.runs.push_back(Run { segment, first, last, bytes });
        });
    }

    pub(super) fn vote(&mut self, key: LogKey, segment: u64) {
        self.change(key, |log, _| log.vote = Some(segment));
    }

    pub(super) fn truncate(&mut self, key: LogKey, from: u64) {
        self.change(key, |log, total| match from.checked_sub(1) {
            Some(last) => log.keep(0, last, total),
            None => log.keep(1, 0, total),
        });
    }

    pub(super) fn purge(&mut self, key: LogKey, segment: u64, upto: u64) {
        self.change(key, |log, total| {
            log.purge = Some(segment);
            log.keep(upto + 1, u64::MAX, total);
        });
    }

    pub(super) fn destroy(&mut self, key: LogKey) {
        self.change(key, |log, total| {
            log.keep(1, 0, total);
            log.vote = None;
            log.purge = None;
        });
    }

    /// Records that the log's vote and purge point, if they exist, were copied to `segment`. If `replaces` is set, all
    /// earlier records of the log are obsolete.
    pub(super) fn state(
        &mut self,
        key: LogKey,
        segment: u64,
        replaces: bool,
        vote: bool,
        purged: Option<u64>,
    ) {
        self.change(key, |log, total| {
            if replaces {
                log.keep(1, 0, total);
            }
            log.vote = vote.then_some(segment);
            log.purge = purged.map(|_| segment);
            if let Some(upto) = purged {
                log.keep(upto + 1, u64::MAX, total);
            }
        });
    }
}

impl LogUsage {
    /// Removes the entries outside `first..=last`.
    fn keep(&mut self, first: u64, last: u64, total: &mut u64) {
        let mut shrink = |run: &mut Run, kept: Option<(u64, u64)>| {
            let bytes = kept.map_or(0, |(first, last)| {
                let part = u128::from(run.bytes) * u128::from(last - first + 1);
                (part / u128::from(run.last - run.first + 1)) as u64
            });
            *total -= run.bytes - bytes;
            run.bytes = bytes;
            if let Some((first, last)) = kept {
                (run.first, run.last) = (first, last);
            }
        };
        while let Some(run) = self.runs.back_mut()
            && run.last > last
        {
            let kept = (run.first <= last).then_some((run.first, last));
            shrink(run, kept);
            if kept.is_some() {
                break;
            }
            self.runs.pop_back();
        }
        while let Some(run) = self.runs.front_mut()
            && run.first < first
        {
            let kept = (run.last >= first).then_some((first, run.last));
            shrink(run, kept);
            if kept.is_some() {
                break;
            }
            self.runs.pop_front();
        }
    }
}
