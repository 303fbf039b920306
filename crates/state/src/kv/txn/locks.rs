//! The tags that the intents of a replica have locked, and how reads wait for them. A tag has either the exclusive locks of one
//! [convoy](super::convoy), which is usually a single lock, or any number of shared ones. Reads wait only for the former, but both stop the time of the tag.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rushkv_base::fair_limit::{Fraction, Holdings};
use rushkv_base::types::PartitionId;
use rushkv_protocol::error::{Error, LOCKED, Reason, Refusal, Result};
use rushkv_raft::{Keyspace, KeyspaceView, Needs};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::entries::locks_after;
use super::scheduler::give_up_at;
use super::snapshot::{Scope, Writer};
use super::{AttemptId, Lock};
use crate::kv::read::has_expiring_records;
use crate::kv::{Keys, StateError};
use crate::placement;

/// The size of a partition's intents, of which one user gets half. That is 1,024 small ones.
const INTENT_BYTES_MAX: usize = 32 * 1024 * 1024;
const INTENT_BYTES_MIN: usize = 16 * 1024;

/// With more old locks than this, [`Locks::blocked_keys`] names all keys.
const BLOCKED_SPANS_MAX: usize = 256;

/// Returns the error for a call that has given up on a lock. It has had no effect.
pub fn locked_error(message: String) -> Error {
    Error::new(Reason::Unavailable, message).with(LOCKED, true).because(Refusal::Locked)
}

pub fn is_locked_error(error: &Error) -> bool {
    error.refusal == Some(Refusal::Locked)
}

/// The lock that a call waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blocker {
    pub since: Instant,
    pub home: PartitionId,
}

impl Blocker {
    pub(super) fn describe(&self) -> String {
        format!(
            "a key is locked by a transaction that waits for partition {}; nothing was changed",
            self.home
        )
    }
}

/// What a read is about.
#[derive(Debug, Clone, Copy)]
pub enum Wanted<'a> {
    /// Keys whose tags have these hashes.
    Tags(&'a [u64]),
    Ranges(&'a [Keys]),
    Scope(&'a Scope),
    /// What the intents with these log indexes write.
    Intents(&'a [u64]),
}

/// The locks of one replica.
#[derive(Debug, Default)]
pub struct Locks {
    /// The number of intents. While there are none, calls read nothing else.
    count: AtomicUsize,
    /// The log index of the newest intent so far.
    newest: AtomicU64,
    /// The keyspace that contains the intents.
    keyspace: AtomicU32,
    table: Mutex<Table>,
    /// Wakes the task that asks about old intents.
    added: Notify,
    released: Notify,
    /// The number of reads that wait for a lock.
    readers: AtomicUsize,
    /// Wakes the proposer.
    pub(super) gate_changed: Notify,
}

/// Counts a read while it waits for a lock.
struct WaitingReader<'a>(&'a Locks);

impl<'a> WaitingReader<'a> {
    fn new(locks: &'a Locks) -> WaitingReader<'a> {
        locks.readers.fetch_add(1, Ordering::SeqCst);
        // The Finish may be lingering.
        locks.gate_changed.notify_one();
        WaitingReader(locks)
    }
}

impl Drop for WaitingReader<'_> {
    fn drop(&mut self) {
        self.0.readers.fetch_sub(1, Ordering::SeqCst);
    }
}

#[derive(Debug, Default)]
struct Table {
    by_index: BTreeMap<u64, Held>,
    /// Pairs of a tag and a log index.
    by_tag: BTreeSet<(u64, u64)>,
    shares: Holdings<u64>,
}

#[derive(Debug)]
struct Held {
    lock: Lock,
    since: Instant,
    bytes: usize,
}

impl Held {
    fn blocker(&self) -> Blocker {
        Blocker { since: self.since, home: self.lock.home }
    }

    fn writes(&self, tag: u64) -> bool {
        self.lock.tags.get(&tag).is_some_and(Option::is_some)
    }
}

impl Table {
    fn insert(&mut self, index: u64, lock: Lock, bytes: usize) {
        self.remove(index);
        let bytes = bytes.max(INTENT_BYTES_MIN);
        self.by_tag.extend(lock.tags.keys().map(|tag| (*tag, index)));
        self.shares.add(lock.user, bytes);
        self.by_index.insert(index, Held { lock, since: Instant::now(), bytes });
    }

    fn remove(&mut self, index: u64) {
        let Some(Held { lock, bytes, .. }) = self.by_index.remove(&index) else { return };
        self.shares.remove(&lock.user, bytes);
        for tag in lock.tags.into_keys() {
            self.by_tag.remove(&(tag, index));
        }
    }

    /// Returns the log indexes of the intents that lock a tag, oldest first.
    fn holders(&self, tag: u64) -> impl Iterator<Item = u64> {
        self.by_tag.range((tag, 0)..=(tag, u64::MAX)).map(|(_, index)| *index)
    }

    fn exclusive_holders(&self, tag: u64) -> impl Iterator<Item = u64> {
        self.holders(tag).take_while(move |index| self.by_index[index].writes(tag))
    }

    /// Returns the oldest holder that still counts for a procedure whose batch has `released` some intents. A shared lock always
    /// does: reads don't wait for it, and could find a key alive that the procedure has seen expired.
    fn holder(&self, tag: u64, released: &[u64]) -> Option<u64> {
        self.holders(tag).find(|index| !(released.contains(index) && self.by_index[index].writes(tag)))
    }

    /// Returns the intents that precede one in its convoy, nearest first.
    fn predecessors(&self, index: u64) -> impl Iterator<Item = u64> {
        let held = self.by_index.get(&index).filter(|held| held.lock.tags.len() == 1);
        let tag = held.and_then(|held| held.lock.tags.keys().copied().find(|tag| held.writes(*tag)));
        tag.into_iter()
            .flat_map(move |tag| self.by_tag.range((tag, 0)..(tag, index)).rev().map(|(_, index)| *index))
    }

    /// Returns the log indexes of the intents that may change something wanted.
    fn writers(&self, wanted: Wanted<'_>) -> Vec<u64> {
        let within = |is_wanted: &dyn Fn(&Keys) -> bool| {
            let writers = self.by_index.iter().filter(|(_, held)| held.lock.spans().any(is_wanted));
            writers.map(|(index, _)| *index).collect()
        };
        match wanted {
            Wanted::Tags(tags) => tags.iter().flat_map(|tag| self.exclusive_holders(*tag)).collect(),
            Wanted::Ranges(ranges) => within(&|span| ranges.iter().any(|keys| keys.overlaps(span))),
            Wanted::Scope(scope) => within(&|span| scope.overlaps(span)),
            Wanted::Intents(indexes) => indexes.to_vec(),
        }
    }

    fn oldest(&self, indexes: impl Iterator<Item = u64>) -> Option<Blocker> {
        indexes.filter_map(|index| self.by_index.get(&index)).map(Held::blocker).min()
    }
}

/// What the state machine calls.
impl Locks {
    pub(super) fn add(&self, index: u64, lock: Lock, bytes: usize) {
        let mut table = self.table.lock();
        table.insert(index, lock, bytes);
        // A reader loads these in the opposite order, so it can't miss the intent in both.
        self.count.store(table.by_index.len(), Ordering::SeqCst);
        self.newest.fetch_max(index, Ordering::SeqCst);
        self.added.notify_one();
    }

    pub(super) fn remove(&self, index: u64) {
        let mut table = self.table.lock();
        table.remove(index);
        self.count.store(table.by_index.len(), Ordering::SeqCst);
    }

    pub(super) fn wake_readers(&self) {
        self.released.notify_waiters();
    }

    /// Replaces all locks with those in `keyspace`. Each has the log index and the size of its intent.
    pub(super) fn replace(&self, keyspace: &Keyspace, locks: Vec<(u64, Lock, usize)>) {
        self.keyspace.store(keyspace.id().0, Ordering::SeqCst);
        *self.table.lock() = Table::default();
        self.count.store(0, Ordering::SeqCst);
        for (index, lock, bytes) in locks {
            self.add(index, lock, bytes);
        }
        self.wake_readers();
    }
}

impl Locks {
    pub fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// Returns the number of intents.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    /// Returns whether the locks are those of `keyspace`. Ask this after looking at them: a snapshot can replace them with those
    /// of a newer state.
    pub fn belong_to(&self, keyspace: &Keyspace) -> bool {
        self.keyspace.load(Ordering::SeqCst) == keyspace.id().0
    }

    /// Returns the oldest lock that is in the way, after the intents in `released` have been finished.
    pub fn blocker(&self, needs: &Needs, released: &[u64]) -> Option<Blocker> {
        let table = self.table.lock();
        match needs {
            Needs::Nothing | Needs::Release => None,
            Needs::Write(footprint) | Needs::Decide(footprint) | Needs::Lock(footprint) => {
                let writer = |tag: &u64| {
                    table.holder(*tag, released).filter(|index| table.by_index[index].writes(*tag))
                };
                let of_shared = footprint.shared.iter().filter_map(writer);
                let of_exclusive = footprint.exclusive.iter().filter_map(|tag| table.holder(*tag, released));
                table.oldest(of_shared.chain(of_exclusive))
            }
            Needs::Everything | Needs::Unknown => table.oldest(table.by_index.keys().copied()),
        }
    }

    /// Returns how many entries it takes to finish these intents, which is more than one in a convoy.
    pub fn entries_to_finish(&self, indexes: impl Iterator<Item = u64>) -> usize {
        let table = self.table.lock();
        1 + indexes.map(|index| table.predecessors(index).count()).max().unwrap_or(0)
    }

    /// Returns whether an intent has a predecessor that is not among those that are `released`.
    pub(super) fn is_behind(&self, index: u64, released: &[u64]) -> bool {
        self.table.lock().predecessors(index).next().is_some_and(|nearest| !released.contains(&nearest))
    }

    /// Returns whether a read would have to wait.
    pub fn has_writers(&self, wanted: Wanted<'_>) -> bool {
        !self.is_empty() && !self.table.lock().writers(wanted).is_empty()
    }

    /// Returns the intents that may change keys of a scope.
    pub(super) fn writers_in(&self, scope: &Scope) -> Vec<Writer> {
        let table = self.table.lock();
        let describe = |index| {
            let Lock { attempt, home, .. } = table.by_index[&index].lock;
            Writer { index, attempt, home }
        };
        table.writers(Wanted::Scope(scope)).into_iter().map(describe).collect()
    }

    pub(super) fn has_readers(&self) -> bool {
        self.readers.load(Ordering::SeqCst) > 0
    }

    /// Returns whether the user may add an intent.
    pub(super) fn has_room(&self, user: u64) -> bool {
        self.table.lock().shares.room(&user, Fraction::Half, INTENT_BYTES_MAX) > 0
    }

    /// Returns the intents that are at least this old, by their homes: the log index and the attempt of each.
    pub fn older_than(&self, age: Duration) -> BTreeMap<PartitionId, Vec<(u64, AttemptId)>> {
        let mut by_home: BTreeMap<PartitionId, Vec<_>> = BTreeMap::new();
        for (index, held) in &self.table.lock().by_index {
            if held.since.elapsed() >= age {
                by_home.entry(held.lock.home).or_default().push((*index, held.lock.attempt));
            }
        }
        by_home
    }

    /// Returns the keys that intents of at least this age may change, each with the home that they wait for.
    pub fn blocked_keys(&self, age: Duration) -> Vec<(Keys, PartitionId)> {
        if self.is_empty() {
            return Vec::new();
        }
        let table = self.table.lock();
        let old = table.by_index.values().take_while(|held| held.since.elapsed() >= age);
        let mut spans = old.flat_map(|held| held.lock.spans().map(|keys| (keys.clone(), held.lock.home)));
        let mut blocked = Vec::from_iter(spans.by_ref().take(BLOCKED_SPANS_MAX));
        blocked.extend(spans.next().map(|(_, home)| (Keys::default(), home)));
        blocked
    }

    /// Waits until there is an intent. Only one task may call this.
    pub async fn wait_for_intents(&self) {
        while self.is_empty() {
            self.added.notified().await;
        }
    }

    /// Returns the partition time for a key, given the one that was read just before.
    pub fn time_of(&self, key: &[u8], now: u64) -> u64 {
        if self.is_empty() {
            return now;
        }
        let table = self.table.lock();
        table
            .holder(placement::hash(key), &[])
            .map_or(now, |index| table.by_index[&index].lock.stamp.min(now))
    }

    /// Returns the times of all tags that are locked now.
    pub fn frozen(&self) -> Frozen {
        Frozen::of(self.table.lock().by_index.values().map(|held| &held.lock))
    }

    /// Like [`Locks::frozen`], for only some tags, and after the intents in `released` have been finished.
    pub fn frozen_among(&self, tags: &[u64], released: &[u64]) -> Frozen {
        if self.is_empty() {
            return Frozen::default();
        }
        let table = self.table.lock();
        let of_tag = |&tag: &u64| {
            let index = table.holder(tag, released)?;
            Some((tag, Standstill::of(&table.by_index[&index].lock, tag)))
        };
        Frozen(tags.iter().filter_map(of_tag).collect())
    }

    /// Waits for the intents that may change something wanted now. Later ones have not committed before the read began, so it can
    /// ignore their records, and never starves. Call this after the leadership was confirmed.
    ///
    /// # Errors
    /// Returns a [`locked_error`] if a lock is old, or if the deadline is near.
    pub async fn wait(&self, wanted: Wanted<'_>, deadline: Instant) -> Result<Waited> {
        let newest = self.newest.load(Ordering::SeqCst);
        if self.is_empty() {
            return Ok(Waited(newest));
        }
        let writers = self.table.lock().writers(wanted);
        let _reader = (!writers.is_empty()).then(|| WaitingReader::new(self));
        loop {
            let released = pin!(self.released.notified());
            let Some(blocker) = self.table.lock().oldest(writers.iter().copied()) else { break };
            if timeout_at(give_up_at(Some(blocker), deadline), released).await.is_err() {
                return Err(locked_error(blocker.describe()));
            }
        }
        // The other intents don't change the wanted records, but can keep them alive.
        let oldest_left = self.table.lock().by_index.keys().next().copied();
        Ok(Waited(oldest_left.map_or(newest, |oldest| newest.min(oldest.saturating_sub(1)))))
    }

    /// Returns the times of the tags that are locked in `view`, which was opened after a wait.
    pub fn frozen_in(&self, view: &KeyspaceView, Waited(index): Waited) -> Result<Frozen, StateError> {
        // The table may already lack some intents of the view.
        match self.newest.load(Ordering::SeqCst) == index || !has_expiring_records(view)? {
            true => Ok(Frozen::default()),
            false => Ok(Frozen::of(locks_after(view, index)?.iter())),
        }
    }
}

/// Proves that a read has waited for locks. All intents up to this log index were gone afterwards.
#[derive(Debug, Clone, Copy)]
pub struct Waited(u64);

/// Locked tags. Their time stands still at the stamp of their oldest lock.
#[derive(Debug, Clone, Default)]
pub struct Frozen(BTreeMap<u64, Standstill>);

#[derive(Debug, Clone, Copy)]
pub(super) struct Standstill {
    /// The revision that the next records of the tag will have, unless the lock is shared.
    pub revision: Option<u64>,
    pub stamp: u64,
}

impl Standstill {
    fn of(lock: &Lock, tag: u64) -> Standstill {
        let span = lock.tags.get(&tag).and_then(Option::as_ref);
        Standstill { revision: span.map(|_| lock.revision), stamp: lock.stamp }
    }
}

impl Frozen {
    /// Returns the memory that this needs, in bytes. The nodes of the tree are at least half full.
    pub(super) fn bytes(&self) -> usize {
        2 * self.0.len() * size_of::<(u64, Standstill)>()
    }

    /// `locks` must be in the order of the log.
    fn of<'a>(locks: impl Iterator<Item = &'a Lock>) -> Frozen {
        let mut tags = BTreeMap::new();
        for lock in locks {
            for &tag in lock.tags.keys() {
                tags.entry(tag).or_insert_with(|| Standstill::of(lock, tag));
            }
        }
        Frozen(tags)
    }

    pub(super) fn get(&self, tag: u64) -> Option<Standstill> {
        self.0.get(&tag).copied()
    }

    /// Returns the partition time for a key, given that of the partition.
    pub fn time_of(&self, key: &[u8], now: u64) -> u64 {
        if self.0.is_empty() {
            return now;
        }
        self.get(placement::hash(key)).map_or(now, |frozen| frozen.stamp.min(now))
    }

    /// Returns the earliest time of any key. An intent can still add records that expire after it.
    pub fn earliest(&self, now: u64) -> u64 {
        self.0.values().map(|frozen| frozen.stamp).fold(now, u64::min)
    }
}
