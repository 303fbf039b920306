//! Reads the records of a partition from the [salvaged](rushkv_storage::salvage) copy of an engine, and says which are lost.
//!
//! If the records add up to the totals, a corrupted block or blob held nothing that is still needed. If they don't,
//! something is lost, even if no corruption was found.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds as _;

use bytes::Bytes;
use rushkv_base::codec::Malformed;
use rushkv_protocol::txn::effect::Changed;
use rushkv_raft::{Keyspace, strip_range};
use rushkv_storage::{KeyRange, Loss, Order, prefix_range};

use super::assignment::Assignments;
use super::codec::{Stored, decode_stored, decode_value};
use super::expiry::Time;
use super::machine::{ASSIGNMENTS, RECORD, TIME, TOTALS};
use super::totals::{Summary, count};
use super::txn::entries::{self, AttemptId, Item};
use super::{Assignment, Record, StateError};

/// What is missing from a partition. The keys are those of clients.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// Keys whose values can't be read.
    pub keys: BTreeSet<Bytes>,
    /// Keys with a value that may have been replaced or deleted.
    pub outdated: BTreeSet<Bytes>,
    /// Ranges in which keys may be missing.
    pub ranges: Vec<KeyRange>,
    /// Why any other key may be missing or outdated.
    pub unknown: Vec<String>,
}

impl Losses {
    pub fn is_empty(&self) -> bool {
        *self == Losses::default()
    }
}

/// The transactions that are known to have committed, each with whether its conditions held.
pub type Commits = BTreeMap<AttemptId, bool>;

/// A partition in the copy.
#[derive(Debug)]
pub struct Partition {
    keyspace: Keyspace,
    losses: Losses,
    /// The partition's own keys that may be outdated. They count as lost: old totals would match old records.
    outdated_state: BTreeSet<Bytes>,
    /// The log index of the newest record before the log was applied.
    newest: u64,
    /// The writes of committed transactions that the partition has not stored yet.
    committed: Changed,
}

impl Partition {
    /// Removes the records with a wrong checksum, so that the log can be applied.
    pub fn open(keyspace: Keyspace, found: Vec<Loss>) -> Result<Partition, StateError> {
        let prefix = Bytes::from_static(&[RECORD]);
        let mut losses = Losses::default();
        let of_client = |key: Bytes| key.starts_with(&prefix).then(|| key.slice(1..));
        let mut outdated_state = BTreeSet::new();
        for loss in found {
            match loss {
                Loss::Outdated(key) if !key.starts_with(&prefix) => drop(outdated_state.insert(key)),
                Loss::Value(key) => losses.keys.extend(of_client(key)),
                Loss::Outdated(key) => losses.outdated.extend(of_client(key)),
                Loss::Range(range) => losses.ranges.extend(strip_range(&prefix, &range)),
                Loss::Unknown(why) => losses.unknown.push(why),
            }
        }
        let mut corrupted = Vec::new();
        let mut newest = 0;
        for pair in keyspace.long_view()?.scan(prefix_range(&prefix), Order::Ascending) {
            let (key, value) = pair?;
            match decode_stored(&key[1..], &value) {
                Ok(stored) => newest = stored.index.max(newest),
                Err(StateError::Malformed(_)) => corrupted.push(key),
                Err(error) => return Err(error),
            }
        }
        keyspace.discard(corrupted.iter())?;
        losses.keys.extend(corrupted.into_iter().filter_map(of_client));
        Ok(Partition { keyspace, losses, outdated_state, newest, committed: Changed::new() })
    }

    /// Returns whether no record was found.
    pub fn is_empty(&self) -> bool {
        self.newest == 0
    }

    /// Returns the newest assignment, unless it is lost.
    pub fn assignment(&self) -> Option<Assignment> {
        let newest = self.value(ASSIGNMENTS, Assignments::decode)?.newest().copied();
        // An unknown write may have opened it.
        newest.filter(|assignment| assignment.is_open || self.losses.unknown.is_empty())
    }

    /// Returns the number of keys according to the totals, unless they are lost.
    pub fn expected_keys(&self) -> Option<u64> {
        self.totals().map(|totals| totals.keys)
    }

    /// Adds the transactions that this partition has decided. Call this after the log has been applied.
    pub fn add_commits(&self, commits: &mut Commits) -> Result<(), StateError> {
        let read = entries::read_all(&self.keyspace.long_view()?, |entries::Stored { item, .. }| {
            if let Item::Decision(decision) = item {
                commits.insert(decision.attempt, decision.succeeded);
            }
        });
        match read {
            // Without its decision, the keys of a transaction count as lost.
            Ok(_) | Err(StateError::Malformed(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Compares the records with the totals. Call this after the log has been applied. `are_totals_original` is false if
    /// that has counted them again.
    pub fn settle(&mut self, are_totals_original: bool, commits: &Commits) -> Result<(), StateError> {
        let counted = count(&self.keyspace.long_view()?, |_| true)?.unwrap_or_default().summary;
        // A partition without writes has no totals, but an assignment.
        let totals = self
            .totals()
            .or_else(|| self.assignment().filter(|_| self.losses.is_empty()).map(|_| Summary::default()));
        let is_complete = totals.is_some_and(|totals| totals == Summary { expiring: 0, ..counted });
        if is_complete && are_totals_original {
            // An unknown write may have changed both the totals and the records.
            let unknown = std::mem::take(&mut self.losses.unknown);
            self.losses = Losses { unknown, ..Losses::default() };
        } else if !is_complete && self.losses.is_empty() {
            self.losses.unknown.push("the records don't add up to the totals of the partition".into());
        }
        // The records may then include originals that a split has not removed yet.
        if self.assignment().is_none() && self.losses.unknown.is_empty() {
            self.losses.unknown.push("it is unknown which keys belong to the partition".into());
        }
        self.add_unfinished(commits)
    }

    /// Takes the writes of the intents that have committed. The keys of the others count as lost, because their homes may be
    /// on other nodes.
    fn add_unfinished(&mut self, commits: &Commits) -> Result<(), StateError> {
        let mut intents = Vec::new();
        let read = entries::read_all(&self.keyspace.long_view()?, |entries::Stored { item, .. }| {
            if let Item::Intent { intent, .. } = item {
                intents.push(intent);
            }
        });
        let expected = self.value(TOTALS, Summary::decode).map(|(_, bookkeeping)| bookkeeping.txn_hash);
        match read {
            Ok(found) if expected.is_none_or(|expected| expected == found) => {}
            Ok(_) | Err(StateError::Malformed(_)) => {
                self.losses.unknown.push("an unfinished transaction can't be read".into());
            }
            Err(error) => return Err(error),
        }
        // If later writes may be missing, so may the end of an intent, and its records may be outdated.
        let is_current = self.losses.unknown.is_empty() && self.outdated_state.is_empty();
        for intent in intents {
            match commits.get(&intent.lock.attempt).filter(|_| is_current) {
                Some(true) => self.committed.extend(intent.then),
                Some(false) => self.committed.extend(intent.otherwise),
                None => self.losses.keys.extend(intent.then.into_keys().chain(intent.otherwise.into_keys())),
            }
        }
        Ok(())
    }

    /// Passes each record that has not expired to `visit`, with whether it may be outdated. Returns the losses.
    pub fn read<E: From<StateError>>(
        mut self,
        mut visit: impl FnMut(Bytes, Record, bool) -> Result<(), E>,
    ) -> Result<Losses, E> {
        let now = self.value(TIME, Time::decode).map(|time| time.now);
        let mut pass = |losses: &mut Losses, key: Bytes, record: Record, is_doubtful: bool| {
            // Without the time, a key may have expired.
            if is_doubtful || (record.expiry != 0 && now.is_none()) {
                losses.outdated.insert(key.clone());
            }
            let is_outdated = losses.outdated.contains(&key);
            record.at(now.unwrap_or(0)).map_or(Ok(()), |record| visit(key, record, is_outdated))
        };
        let view = self.keyspace.long_view().map_err(StateError::from)?;
        for pair in view.scan(prefix_range(&[RECORD]), Order::Ascending) {
            let (key, value) = pair.map_err(StateError::from)?;
            let key = key.slice(1..);
            if self.committed.contains_key(&key) {
                continue;
            }
            let Stored { index, record: Some(record) } = decode_stored(&key, &value)? else { continue };
            // The log may have changed a value that was lost.
            let is_guessed =
                index > self.newest && self.losses.ranges.iter().any(|range| range.contains(&key));
            let is_doubtful = self.losses.keys.remove(&key) || is_guessed;
            pass(&mut self.losses, key, record, is_doubtful)?;
        }
        for (key, record) in self.committed {
            // This write has replaced whatever was lost of the key.
            self.losses.keys.remove(&key);
            self.losses.outdated.remove(&key);
            if let Some(record) = record {
                pass(&mut self.losses, key, record, false)?;
            }
        }
        Ok(self.losses)
    }

    fn totals(&self) -> Option<Summary> {
        self.value(TOTALS, Summary::decode).map(|(totals, _)| totals)
    }

    fn value<T>(&self, key: &[u8], decode: fn(Bytes) -> Result<T, Malformed>) -> Option<T> {
        let stored = self.keyspace.get(key).ok().filter(|_| !self.outdated_state.contains(key))?;
        decode_value(stored, decode).ok()?
    }
}
