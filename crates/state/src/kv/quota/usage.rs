//! Counts the bytes that a replica stores below some prefixes: once in a view, and from then on with each change.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use rushkv_raft::{Keyspace, KeyspaceView, StateError};
use rushkv_storage::Order;

use super::prefixes::matches;
use crate::kv::read::{live, record_range};
use crate::kv::{Assignment, Keys, Record};
use crate::placement;

/// Starts empty, and is emptied again whenever the replica gets other records or another range.
#[derive(Debug, Default)]
pub struct PrefixUsage(Mutex<Option<Sums>>);

#[derive(Debug)]
struct Sums {
    /// After a split, the replica still has records outside of it.
    range: Assignment,
    prefixes: Vec<String>,
    sums: Vec<Sum>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Sum {
    /// The bytes in the view, once it has been read.
    counted: Option<i64>,
    /// The growth since the view was opened.
    since: i64,
}

fn size(key: &[u8], record: Option<&Record>) -> i64 {
    record.map_or(0, |record| (key.len() + record.value.len()) as i64)
}

/// The prefixes that have no sum yet, and the view to find them in.
#[derive(Debug)]
pub struct Count {
    view: KeyspaceView,
    range: Assignment,
    prefixes: Vec<String>,
}

impl PrefixUsage {
    pub(in crate::kv) fn forget(&self) {
        *self.0.lock() = None;
    }

    pub(in crate::kv) fn replace(&self, key: &[u8], old: Option<&Record>, new: Option<&Record>) {
        let growth = size(key, new) - size(key, old);
        if growth != 0
            && let Some(Sums { range, prefixes, sums }) = &mut *self.0.lock()
        {
            let found = matches(prefixes, key).filter(|_| range.contains(placement::hash(key)));
            found.for_each(|at| sums[at].since += growth);
        }
    }

    /// Returns the range that was counted, and the bytes below each prefix if they are known.
    pub fn get(&self, wanted: &[String]) -> Option<(Assignment, Vec<Option<u64>>)> {
        let all = self.0.lock();
        let Sums { range, prefixes, sums } = all.as_ref()?;
        let bytes = |prefix| {
            let Sum { counted, since } = sums[prefixes.binary_search(prefix).ok()?];
            u64::try_from(counted? + since).ok()
        };
        Some((*range, wanted.iter().map(bytes).collect()))
    }

    /// Starts to follow exactly these prefixes, which are sorted. Call this between two applies, and only after the
    /// previous count has ended.
    pub fn begin(
        &self,
        prefixes: Vec<String>,
        range: Assignment,
        keyspace: &Keyspace,
    ) -> Result<Count, StateError> {
        let view = keyspace.long_view()?;
        let mut all = self.0.lock();
        let earlier =
            all.take().into_iter().flat_map(|earlier| earlier.prefixes.into_iter().zip(earlier.sums));
        let known: BTreeMap<String, Sum> = earlier.filter(|(_, sum)| sum.counted.is_some()).collect();
        let missing = prefixes.iter().filter(|prefix| !known.contains_key(*prefix)).cloned().collect();
        let sums = prefixes.iter().map(|prefix| known.get(prefix).copied().unwrap_or_default()).collect();
        *all = Some(Sums { range, prefixes, sums });
        Ok(Count { view, range, prefixes: missing })
    }

    /// Reads the records of a count, for as long as `continues` returns true. This blocks the thread.
    pub fn finish(
        &self,
        Count { view, range, prefixes }: Count,
        continues: impl Fn() -> bool,
    ) -> Result<(), StateError> {
        let mut counted = vec![0; prefixes.len()];
        // A long view can only be read forward, so nested prefixes are counted along with the outermost one.
        for outermost in prefixes.iter().filter(|prefix| matches(&prefixes, prefix.as_bytes()).count() == 1) {
            for pair in view.scan(record_range(&Keys::prefix(outermost.clone())), Order::Ascending) {
                if !continues() {
                    return Ok(());
                }
                let (record_key, stored) = pair?;
                let key = &record_key[1..];
                if range.contains(placement::hash(key)) {
                    let bytes = size(key, live(key, Some(stored))?.as_ref());
                    matches(&prefixes, key).for_each(|at| counted[at] += bytes);
                }
            }
        }
        if let Some(all) = &mut *self.0.lock() {
            let missing = all.sums.iter_mut().filter(|sum| sum.counted.is_none());
            missing.zip(counted).for_each(|(sum, bytes)| sum.counted = Some(bytes));
        }
        Ok(())
    }
}
