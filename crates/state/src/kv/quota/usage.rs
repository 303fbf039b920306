//! Counts the bytes that a replica stores below some prefixes: once in a view, and from then on with each change.
//!
//! Nobody can read or delete an expired record, and its removal can take a minute. So a record only counts until the *horizon*,
//! which follows the partition time, has passed its expiry.

use std::collections::BTreeMap;
use std::ops::Range;

use parking_lot::Mutex;
use rushkv_raft::{Keyspace, KeyspaceView, StateError};
use rushkv_storage::Order;

use super::prefixes::matches;
use crate::kv::expiry::sizes_of_expiring;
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
    horizon: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct Sum {
    /// The bytes in the view, once it has been read.
    counted: Option<i64>,
    /// The growth since the view was opened.
    since: i64,
}

fn size(key: &[u8], record: Option<&Record>, horizon: u64) -> i64 {
    let counted = record.filter(|record| !record.has_expired(horizon));
    counted.map_or(0, |record| (key.len() + record.value.len()) as i64)
}

/// The prefixes that have no sum yet, and the view to find them in.
#[derive(Debug)]
pub struct Count {
    view: KeyspaceView,
    range: Assignment,
    prefixes: Vec<String>,
    horizon: u64,
}

/// The expiries that the horizon has just passed, and the view to find their records in.
#[derive(Debug)]
pub struct Passed {
    view: KeyspaceView,
    range: Assignment,
    prefixes: Vec<String>,
    expiries: Range<u64>,
}

impl PrefixUsage {
    pub(in crate::kv) fn forget(&self) {
        *self.0.lock() = None;
    }

    pub(in crate::kv) fn replace(&self, key: &[u8], old: Option<&Record>, new: Option<&Record>) {
        let shape = |record: &Record| (record.value.len(), record.expiry);
        if old.map(shape) != new.map(shape)
            && let Some(Sums { range, prefixes, sums, horizon }) = &mut *self.0.lock()
        {
            let growth = size(key, new, *horizon) - size(key, old, *horizon);
            let found = matches(prefixes, key).filter(|_| range.contains(placement::hash(key)));
            found.for_each(|at| sums[at].since += growth);
        }
    }

    /// Returns the range that was counted, and the bytes below each prefix if they are known.
    pub fn get(&self, wanted: &[String]) -> Option<(Assignment, Vec<Option<u64>>)> {
        let all = self.0.lock();
        let Sums { range, prefixes, sums, .. } = all.as_ref()?;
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
        let horizon = all.as_ref().map_or(0, |earlier| earlier.horizon);
        let earlier =
            all.take().into_iter().flat_map(|earlier| earlier.prefixes.into_iter().zip(earlier.sums));
        let known: BTreeMap<String, Sum> = earlier.filter(|(_, sum)| sum.counted.is_some()).collect();
        let missing = prefixes.iter().filter(|prefix| !known.contains_key(*prefix)).cloned().collect();
        let sums = prefixes.iter().map(|prefix| known.get(prefix).copied().unwrap_or_default()).collect();
        *all = Some(Sums { range, prefixes, sums, horizon });
        Ok(Count { view, range, prefixes: missing, horizon })
    }

    /// Reads the records of a count, for as long as `continues` returns true. This blocks the thread.
    pub fn finish(
        &self,
        Count { view, range, prefixes, horizon }: Count,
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
                    let bytes = size(key, live(key, Some(stored))?.as_ref(), horizon);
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

    /// Moves the horizon to the partition time `now`. Call this between two applies, while no count is in flight.
    pub fn pass(&self, now: u64, keyspace: &Keyspace) -> Result<Option<Passed>, StateError> {
        let mut all = self.0.lock();
        let Some(Sums { range, prefixes, horizon, .. }) = all.as_mut().filter(|all| all.horizon < now) else {
            return Ok(None);
        };
        let view = keyspace.view()?;
        let expiries = std::mem::replace(horizon, now)..now;
        Ok(Some(Passed { view, range: *range, prefixes: prefixes.clone(), expiries }))
    }

    /// Subtracts the records that the horizon has passed. This blocks the thread. After an error, all is counted again.
    pub fn subtract(&self, Passed { view, range, prefixes, expiries }: Passed) -> Result<(), StateError> {
        let mut expired = vec![0; prefixes.len()];
        for found in sizes_of_expiring(&view, expiries) {
            let (key, value_bytes) = found.inspect_err(|_| self.forget())?;
            let counted = matches(&prefixes, &key).filter(|_| range.contains(placement::hash(&key)));
            counted.for_each(|at| expired[at] += key.len() as i64 + value_bytes as i64);
        }
        if let Some(all) = &mut *self.0.lock() {
            all.sums.iter_mut().zip(expired).for_each(|(sum, bytes)| sum.since -= bytes);
        }
        Ok(())
    }
}
