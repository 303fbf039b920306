//! The state machine of a partition. It applies the commands in the partition's log to the partition's keyspace in the
//! storage engine.
//!
//! The keyspace contains these keys:
//!
//! - `r` followed by a key: the record of that key
//! - `t`: totals of all records; missing until the first write takes effect
//! - `s`: seals
//! - `h`: halts
//! - `m`: recent hashes
//! - `p`: assignments
//! - `i`: the position of the last import
//! - `c`: the partition time; missing until the first entry with a stamp
//! - `e` followed by an expiry and a key: the expiry index
//! - `x` and `y`: the intents and the decisions of [transactions](super::txn)

mod checks;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use rushkv_base::codec::encode;
use rushkv_base::runtime::injected;
use rushkv_protocol::txn::effect::Changed;
use rushkv_protocol::write::effect::{Effect, Moment};
use rushkv_raft::{ApplyBatch, Clock, Gate, Key, Keyspace, StateError};

use super::assignment::{Assignment, Assignments, moment};
use super::checksums::RecentHashes;
use super::codec::{
    Stored, decode_command, decode_stored, decode_value, encode_stored, is_refusal, needs_time,
    request_checksum,
};
use super::expiry::{Expired, Time, index_key, index_value};
use super::feed::{Recorder, Ring};
use super::read::{check_assigned, live, replaced_records, verify};
use super::seals::Seals;
use super::totals::{Bookkeeping, Summary};
use super::txn::apply::Keeper;
use super::txn::{Finished, Prepared, Released};
use super::{
    Command, Decided, Deletion, Import, Imported, Outcome, Record, Rejection, Response, Totals, Write,
};
use crate::placement;

pub(super) const RECORD: u8 = b'r';
pub(super) const TOTALS: &[u8] = b"t";
pub(super) const SEALS: &[u8] = b"s";
pub(super) const HALTS: &[u8] = b"h";
pub(super) const HASHES: &[u8] = b"m";
pub(super) const ASSIGNMENTS: &[u8] = b"p";
pub(super) const IMPORT: &[u8] = b"i";
pub(super) const TIME: &[u8] = b"c";
pub(super) const EXPIRIES: u8 = b'e';

/// Maximum number of tombstones to delete in one batch. This limit prevents a very large batch after a checkpoint.
const TOMBSTONES_PER_BATCH: usize = 1024;

/// More records in one entry, as in an import, would only displace others from the record cache.
const BULK_RECORDS_MIN: usize = 128;

/// The state machine of a partition.
#[derive(Debug)]
pub struct Machine {
    totals: Arc<Totals>,
    summary: Summary,
    changed: bool,
    /// See [`Bookkeeping::last_change`].
    last_change: u64,
    /// Whether totals are already stored or will be stored by the next `finish`.
    written: bool,
    /// Whether the stored totals and the stored records may reflect different log indexes.
    inconsistent: bool,
    assignments: Assignments,
    /// Whether the newest assignment still has to be published.
    reassigned: bool,
    seals: Seals,
    halts: Seals,
    recent_hashes: RecentHashes,
    imported: Imported,
    time: Time,
    /// The partition time that is stored, or that the next `finish` stores.
    stored_time: Time,
    /// Whether a delete leaves a tombstone until the next checkpoint. This is necessary for engines that, in a crash,
    /// may lose one write but keep a later one: see [`recovers_prefix`](rushkv_storage::Engine::recovers_prefix).
    keep_tombstones: bool,
    /// Keys and log indexes of the tombstones, oldest first.
    tombstones: VecDeque<(Bytes, u64)>,
    /// Highest log index that the engine's last checkpoint covers.
    checkpointed: u64,
    /// During a replay, the highest log index whose effects were already in the keyspace when the replay started.
    /// Otherwise 0.
    replay_until: u64,
    feed: Recorder,
    txns: Keeper,
}

impl Machine {
    /// Creates a state machine. `recovers_prefix` is the result of
    /// [`Engine::recovers_prefix`](rushkv_storage::Engine::recovers_prefix).
    pub fn new(recovers_prefix: bool) -> Machine {
        let totals = Arc::new(Totals::default());
        Machine {
            txns: Keeper::new(totals.pending.clone()),
            totals,
            summary: Summary::default(),
            changed: false,
            last_change: 0,
            written: false,
            inconsistent: false,
            assignments: Assignments::default(),
            reassigned: false,
            seals: Seals::default(),
            halts: Seals::default(),
            recent_hashes: RecentHashes::default(),
            imported: Imported::default(),
            time: Time::default(),
            stored_time: Time::default(),
            keep_tombstones: !recovers_prefix,
            tombstones: VecDeque::new(),
            checkpointed: 0,
            replay_until: 0,
            feed: Recorder::default(),
        }
    }

    /// Makes the state machine record its changes in `ring`.
    #[must_use]
    pub fn with_feed(self, ring: Arc<Ring>) -> Machine {
        Machine { feed: Recorder::new(ring), ..self }
    }

    pub fn totals(&self) -> Arc<Totals> {
        self.totals.clone()
    }

    fn publish_assignment(&self) {
        *self.totals.assignments.write() = Arc::new(self.assignments.clone());
    }

    fn moment(&self, index: u64, batch: &ApplyBatch<'_>) -> Moment {
        // The entry has no stamp if no record of the partition has an expiry.
        moment(self.assignments.at(index), index, batch.time().unwrap_or(0))
    }

    fn apply_decided(
        &mut self,
        index: u64,
        decided: Decided,
        batch: &mut ApplyBatch<'_>,
    ) -> Result<Response, StateError> {
        if decided.index != index {
            return Ok(Response::Misplaced);
        }
        if let Some(decision) = decided.decision {
            self.txns.decide(decision, batch);
            self.changed = true;
        }
        self.store_all(index, decided.records, self.moment(index, batch), batch)?;
        Ok(Response::Decided(decided.reply))
    }

    fn apply_prepared(
        &mut self,
        index: u64,
        prepared: Prepared,
        batch: &mut ApplyBatch<'_>,
    ) -> Result<Response, StateError> {
        if prepared.index != index {
            return Ok(Response::Misplaced);
        }
        self.txns.prepare(index, prepared.intent, batch);
        // The intent may commit elsewhere, so the partition must not be dissolved as empty.
        self.changed = true;
        self.written = true;
        Ok(Response::Done)
    }

    fn apply_finished(
        &mut self,
        index: u64,
        finished: Finished,
        batch: &mut ApplyBatch<'_>,
    ) -> Result<Response, StateError> {
        if finished.index != index {
            return Ok(Response::Misplaced);
        }
        for Released { intent, revision, stamp, records } in finished.intents {
            self.txns.release(intent, batch);
            self.changed = true;
            self.store_all(index, records, Moment { revision, now: stamp, ..Moment::default() }, batch)?;
        }
        Ok(Response::Done)
    }

    fn apply_import(
        &mut self,
        index: u64,
        import: Import,
        batch: &mut ApplyBatch<'_>,
    ) -> Result<Response, StateError> {
        if import.index != index {
            return Ok(Response::Misplaced);
        }
        self.imported = import.imported();
        batch.put(batch.key([IMPORT]), encode(&self.imported));
        self.advance_time(index, import.time);
        // For readers of the feed, these keys don't change.
        let feed = (!injected!(ImportsRecorded)).then(|| std::mem::take(&mut self.feed));
        self.store_all(index, import.records, self.moment(index, batch), batch)?;
        if let Some(feed) = feed {
            self.feed = feed;
        }
        Ok(Response::Done)
    }

    fn apply_deletion(
        &mut self,
        index: u64,
        Deletion { revision, keys }: Deletion,
        batch: &mut ApplyBatch<'_>,
    ) -> Result<Response, StateError> {
        if !self.serves_all(index, keys.iter()) {
            return Ok(Response::Moved);
        }
        let at = self.moment(index, batch);
        let mut deleted = 0;
        let record_keys: Vec<Key> = keys.iter().map(|key| batch.key([&[RECORD], key])).collect();
        let mut swept = batch.sweep(&record_keys)?.into_iter();
        for (key, record_key) in keys.into_iter().zip(record_keys) {
            let stored = swept.next().map_or_else(|| batch.get_once(&record_key), Ok)?;
            if index <= self.replay_until && has_taken_effect(index, &key, batch)? {
                continue;
            }
            let stored = live(&key, stored)?;
            if let Some(old) = stored.filter(|record| record.mod_revision <= revision) {
                deleted += u64::from(!old.has_expired(at.now));
                self.replace((index, at), (key, record_key), Some(old), None, batch);
            }
        }
        Ok(Response::Deleted(deleted))
    }

    fn serves_all<'k>(&self, index: u64, mut keys: impl Iterator<Item = &'k Bytes>) -> bool {
        self.assignments.at(index).is_some_and(|range| keys.all(|key| range.serves(placement::hash(key))))
    }

    fn advance_time(&mut self, index: u64, now: u64) {
        // During a replay, the stored time may be newer than this log entry.
        if index >= self.time.index {
            self.time = Time { index, now: now.max(self.time.now), ..self.time };
        }
    }

    fn assign(&mut self, index: u64, assignment: Assignment, batch: &mut ApplyBatch<'_>) {
        if self.assignments.assign(index, assignment) {
            batch.put(batch.key([ASSIGNMENTS]), self.assignments.encode());
            self.reassigned = true;
            self.totals.usage.forget();
            if assignment.child.is_some() {
                // The same batch may remove moved records, which no reader must find missing.
                self.publish_assignment();
            }
        }
    }

    /// Stores records that were evaluated at the moment `at`.
    fn store_all(
        &mut self,
        index: u64,
        records: Changed,
        at: Moment,
        batch: &mut ApplyBatch<'_>,
    ) -> Result<(), StateError> {
        let is_bulk = records.len() > BULK_RECORDS_MIN;
        let record_keys: Vec<Key> = records.keys().map(|key| batch.key([&[RECORD], key])).collect();
        let mut swept = if is_bulk { batch.sweep(&record_keys)? } else { Vec::new() }.into_iter();
        for ((key, new), record_key) in records.into_iter().zip(record_keys) {
            let old = match swept.next() {
                Some(old) => old,
                None if is_bulk => batch.get_once(&record_key)?,
                None => batch.get(&record_key)?,
            };
            if index > self.replay_until || !has_taken_effect(index, &key, batch)? {
                let old = live(&key, old)?;
                self.replace((index, at), (key, record_key), old, new, batch);
            }
        }
        self.written |= self.changed;
        Ok(())
    }

    fn apply_write(
        &mut self,
        index: u64,
        (position, write): (usize, Write),
        batch: &mut ApplyBatch<'_>,
    ) -> Result<Result<Outcome, Rejection>, StateError> {
        let key = write.key.clone();
        let record_key = batch.key([&[RECORD], &key]);
        let stored = live(&key, batch.get(&record_key)?)?;
        let at = self.moment(index, batch);
        Ok(write.apply(stored.as_ref(), at, position).map(|(outcome, effect)| {
            match effect {
                Effect::Store(record) => {
                    self.replace((index, at), (key, record_key), stored, Some(record), batch)
                }
                Effect::Remove => self.replace((index, at), (key, record_key), stored, None, batch),
                Effect::Nothing => {}
            }
            outcome
        }))
    }

    /// Replaces the stored record of a key, and updates the totals, the expiry index, the feed and the pins.
    fn replace(
        &mut self,
        (index, at): (u64, Moment),
        (key, record_key): (Bytes, Key),
        old: Option<Record>,
        new: Option<Record>,
        batch: &mut ApplyBatch<'_>,
    ) {
        let replaced = old.as_ref().map(|old| (old, self.summary.subtract(&key, old) as u64));
        self.feed.record(&key, replaced, new.as_ref(), self.assignments.revision(index), at);
        self.totals.usage.replace(&key, old.as_ref(), new.as_ref());
        self.totals.pending.pins.keep(&key, old.as_ref(), new.as_ref());
        if old.is_some() || new.is_some() {
            self.last_change = self.last_change.max(index);
        }
        if let Some(old) = &old {
            self.changed = true;
            if old.expiry != 0 {
                batch.delete(batch.key([&index_key(old.expiry, &key)]));
            }
        }
        if let Some(new) = new {
            self.summary.add(&key, &new);
            self.changed = true;
            index_expiry(&key, &new, batch);
            batch.put(record_key, encode_stored(&key, index, Some(&new)));
        } else if old.is_some() && self.keep_tombstones {
            batch.put(record_key, encode_stored(&key, index, None));
            self.tombstones.push_back((key, index));
        } else if old.is_some() {
            batch.delete(record_key);
        }
    }

    /// Removes the records in `expired`, except for those that have been written again since the leader created this
    /// list.
    fn remove_expired(
        &mut self,
        index: u64,
        expired: Vec<Expired>,
        batch: &mut ApplyBatch<'_>,
    ) -> Result<(), StateError> {
        let now = batch.time().unwrap_or(0);
        for Expired { key, expiry, revision } in expired {
            if !self
                .assignments
                .at(index)
                .is_some_and(|assignment| assignment.contains(placement::hash(&key)))
            {
                // The new partition of the key may still need this record.
                continue;
            }
            let record_key = batch.key([&[RECORD], &key]);
            let stored = live(&key, batch.get(&record_key)?)?;
            let is_due = |record: &Record| record.mod_revision == revision && record.has_expired(now);
            if stored.as_ref().is_some_and(is_due) {
                self.replace((index, self.moment(index, batch)), (key, record_key), stored, None, batch);
            } else if stored.is_none_or(|record| record.expiry != expiry) {
                // A crash can leave such an index entry behind if the engine loses one write but keeps a later one.
                batch.delete(batch.key([&index_key(expiry, &key)]));
            }
        }
        Ok(())
    }

    /// An injected bug: removes all records that have expired at the newest stamp. Replicas would do this at different
    /// times, so their records would differ.
    fn remove_locally(&mut self, batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
        let Time { index, now, .. } = self.time;
        let due =
            super::expiry::find_expired(batch.keyspace(), now, index_key(0, &[]), 1, &Default::default())?;
        batch.set_time(Some(now));
        self.remove_expired(index, due.expired, batch)?;
        rushkv_raft::Machine::finish(self, batch)
    }

    /// During a replay, returns whether each operation has taken effect already, according to the record of its key. These
    /// operations can be skipped, because no client is waiting for their outcomes. Outside of a replay, the list is empty.
    fn already_applied(
        &self,
        index: u64,
        ops: &[Write],
        batch: &mut ApplyBatch<'_>,
    ) -> Result<Vec<bool>, StateError> {
        if index > self.replay_until {
            return Ok(Vec::new());
        }
        ops.iter().map(|op| has_taken_effect(index, &op.key, batch)).collect()
    }

    fn store_totals(&mut self, batch: &mut ApplyBatch<'_>) {
        if std::mem::take(&mut self.changed) {
            let bookkeeping = Bookkeeping {
                tombstones: self.tombstones.len() as u64,
                last_change: self.last_change,
                txn_hash: self.txns.hash(),
            };
            batch.put(batch.key([TOTALS]), self.summary.encode(bookkeeping));
        }
    }

    fn drop_tombstones(&mut self, batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
        for _ in 0..TOMBSTONES_PER_BATCH {
            match self.tombstones.front() {
                Some((_, index)) if *index <= self.checkpointed => {}
                _ => return Ok(()),
            }
            let Some((key, index)) = self.tombstones.pop_front() else {
                return Ok(());
            };
            self.changed = true;
            let record_key = batch.key([&[RECORD], &key]);
            let Some(bytes) = batch.get(&record_key)? else {
                continue;
            };
            if decode_stored(&key, &bytes)? == (Stored { index, record: None }) {
                batch.delete(record_key);
            }
        }
        Ok(())
    }
}

impl rushkv_raft::Machine for Machine {
    fn load(&mut self, keyspace: &Keyspace, replay: bool) -> Result<u64, StateError> {
        (self.summary, self.replay_until) = (Summary::default(), 0);
        self.tombstones.clear();
        self.feed.pause();
        self.totals.usage.forget();
        self.totals.pending.pins.end_all();
        (self.changed, self.written) = (false, false);
        self.assignments = decode_value(keyspace.get(ASSIGNMENTS)?, Assignments::decode)?.unwrap_or_default();
        // Stale reads need it even if the rest is corrupted.
        self.publish_assignment();
        self.seals = decode_value(keyspace.get(SEALS)?, Seals::decode)?.unwrap_or_default();
        self.halts = decode_value(keyspace.get(HALTS)?, Seals::decode)?.unwrap_or_default();
        self.recent_hashes = decode_value(keyspace.get(HASHES)?, RecentHashes::decode)?.unwrap_or_default();
        self.imported = Imported::decode(keyspace.get(IMPORT)?)?;
        let mut bookkeeping = Bookkeeping::default();
        if let Some(totals) = decode_value(keyspace.get(TOTALS)?, Summary::decode)? {
            (self.summary, bookkeeping) = totals;
            self.written = true;
            check_assigned(&self.assignments, replay)?;
        }
        self.txns.load(keyspace)?;
        if !replay {
            bookkeeping.check_txn_hash(self.txns.hash())?;
        }
        self.time = decode_value(keyspace.get(TIME)?, Time::decode)?.unwrap_or_default();
        self.stored_time = self.time;
        self.last_change = bookkeeping.last_change;
        self.summary.expiring = self.time.expiring;
        // Count the records again if the engine may have lost some of them: sled silently omits records that it cannot
        // read.
        if replay || bookkeeping.tombstones > 0 || self.keep_tombstones {
            let newest = self.recount(keyspace, replay)?;
            self.last_change = self.last_change.max(newest);
            self.replay_until = if replay { newest.max(self.time.index) } else { 0 };
            // Totals are only stored if a write has ever taken effect.
            self.changed = self.written || newest > 0;
            self.written = self.changed;
        }
        self.inconsistent = replay && self.changed;
        self.published(0);
        Ok(self.replay_until)
    }

    fn verify(keyspace: &Keyspace) -> Result<(), StateError> {
        verify(&keyspace.long_view()?, |_| true)?;
        Ok(())
    }

    fn clock(&self) -> Option<Arc<Clock>> {
        Some(self.totals.clock.clone())
    }

    fn gate(&self) -> Option<Arc<dyn Gate>> {
        Some(self.totals.pending.clone())
    }

    fn needs_time(command: &[u8]) -> bool {
        needs_time(command)
    }

    fn is_refusal(reply: &[u8]) -> bool {
        is_refusal(reply)
    }

    fn checksum(&self, command: &[u8]) -> u32 {
        request_checksum(command)
    }

    fn resumed(&mut self, applied: u64) {
        let floor = self.assignments.revision(self.last_change.min(applied));
        self.feed.resume(floor, self.assignments.revision(applied));
    }

    fn elected(&mut self, index: u64) {
        self.feed.elected(self.assignments.revision(index));
    }

    fn keys_to_read(&self, command: &[u8]) -> Vec<Bytes> {
        if self.summary.large > 0 { Vec::new() } else { replaced_records(command) }
    }

    fn apply(&mut self, index: u64, command: Bytes, batch: &mut ApplyBatch<'_>) -> Result<Bytes, StateError> {
        // Once the replay is complete, a partition with writes must have an assignment; a missing one has been lost. In
        // a partition without writes, the replay can end at a stamp that precedes the first assignment, so a missing
        // assignment is not an error.
        let is_replayed = self.written && (1..index).contains(&self.replay_until);
        check_assigned(&self.assignments, !is_replayed)?;
        if let Some(now) = batch.time() {
            self.advance_time(index, now);
        }
        let ops = match decode_command(&command).map_err(StateError::Unsupported)? {
            command if self.seals.contains(index) && command.changes_data() => {
                return Ok(encode(&Response::Sealed));
            }
            command if self.halts.contains(index) && command.changes_data() => {
                return Ok(encode(&Response::Halted));
            }
            Command::RemoveExpired(expired) => {
                self.remove_expired(index, expired, batch)?;
                return Ok(encode(&Response::Done));
            }
            Command::Writes(ops) if self.serves_all(index, ops.iter().map(|op| &op.key)) => ops,
            Command::Writes(_) => return Ok(encode(&Response::Moved)),
            Command::Delete(deletion) => return Ok(encode(&self.apply_deletion(index, deletion, batch)?)),
            Command::Assign(assignment) => {
                self.assign(index, assignment, batch);
                return Ok(encode(&Response::Done));
            }
            Command::RaiseRevisions(least) => {
                if let Some(raised) = self.assignments.raised(index, least) {
                    self.assign(index, raised, batch);
                }
                return Ok(encode(&Response::Done));
            }
            Command::Lift(lift) => {
                // A replay starts at the checkpoint, and the feed at the last change.
                if self.assignments.lift(index, lift, self.checkpointed.min(self.last_change)) {
                    batch.put(batch.key([ASSIGNMENTS]), self.assignments.encode());
                    self.reassigned = true;
                }
                return Ok(encode(&Response::Done));
            }
            Command::Import(import) => return Ok(encode(&self.apply_import(index, import, batch)?)),
            Command::Seal => {
                self.seals.seal(index);
                batch.put(batch.key([SEALS]), self.seals.encode());
                return Ok(encode(&Response::WasWritten(self.written)));
            }
            Command::Unseal => {
                self.seals.unseal(index);
                batch.put(batch.key([SEALS]), self.seals.encode());
                return Ok(encode(&Response::Done));
            }
            Command::Decided(decided) => return Ok(encode(&self.apply_decided(index, decided, batch)?)),
            Command::Prepared(prepared) => return Ok(encode(&self.apply_prepared(index, *prepared, batch)?)),
            Command::Finished(finished) => return Ok(encode(&self.apply_finished(index, finished, batch)?)),
            Command::Forget(attempts) => {
                for attempt in attempts {
                    self.txns.forget(attempt, batch);
                    self.changed = true;
                }
                return Ok(encode(&Response::Done));
            }
            Command::ComputeHash => return Ok(self.check_index(index, batch)),
            Command::Verdict(verdict) => {
                self.apply_verdict(index, verdict, batch)?;
                return Ok(encode(&Response::Done));
            }
        };
        let skipped = self.already_applied(index, &ops, batch)?;
        let mut outcomes = Vec::with_capacity(ops.len());
        // The ETag of a write depends on its position, so the skipped ones have to count.
        for op in ops.into_iter().enumerate().filter(|(position, _)| skipped.get(*position) != Some(&true)) {
            outcomes.push(self.apply_write(index, op, batch)?);
        }
        self.written |= self.changed;
        Ok(encode(&Response::Outcomes(outcomes)))
    }

    fn finish(&mut self, batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
        self.drop_tombstones(batch)?;
        self.inconsistent = false;
        self.store_totals(batch);
        self.time.expiring = self.summary.expiring;
        if self.time != self.stored_time {
            batch.put(batch.key([TIME]), self.time.encode());
            self.stored_time = self.time;
        }
        Ok(())
    }

    fn published(&mut self, index: u64) {
        let moved =
            self.imported.clone().during(self.assignments.newest().map_or(0, |it| it.generation)).moved;
        self.totals.moved_bytes.store(moved.bytes, Ordering::Relaxed);
        self.totals.keys.store(self.summary.keys.saturating_sub(moved.keys), Ordering::Relaxed);
        self.totals.bytes.store(self.summary.bytes.saturating_sub(moved.bytes), Ordering::Relaxed);
        self.totals.large.store(self.summary.large, Ordering::Relaxed);
        self.totals.consistent.store(!self.inconsistent, Ordering::Relaxed);
        self.totals.written.store(self.written, Ordering::Relaxed);
        self.totals.expiring.store(self.summary.expiring, Ordering::Relaxed);
        // While the partition is halted or closed, clients can't renew their records, so its time must not advance.
        let is_halted = self.halts.is_open();
        let is_open =
            self.assignments.newest().is_some_and(|it| it.is_open) || injected!(ClockRunsWhileClosed);
        self.totals.clock.publish(self.time.now, self.summary.expiring > 0 && is_open && !is_halted);
        // The first write afterwards needs a stamp, so the clock must be running before writes are accepted again.
        self.totals.halted.store(is_halted, Ordering::Release);
        if self.reassigned {
            self.publish_assignment();
        }
        self.feed.publish(self.assignments.revision(index));
        self.txns.publish();
        if std::mem::take(&mut self.reassigned) {
            self.feed.wake_readers();
        }
    }

    fn checkpointed(&mut self, index: u64) {
        self.checkpointed = self.checkpointed.max(index);
    }

    fn drop_checkpointed(&mut self, batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
        if self.inconsistent {
            return Ok(());
        }
        if injected!(LocalRemoval) {
            return self.remove_locally(batch);
        }
        self.drop_tombstones(batch)?;
        self.store_totals(batch);
        Ok(())
    }
}

/// During a replay, returns whether the record of a key already contains the effect of the entry at `index`.
fn has_taken_effect(index: u64, key: &[u8], batch: &mut ApplyBatch<'_>) -> Result<bool, StateError> {
    let stored =
        batch.get(&batch.key([&[RECORD], key]))?.map(|bytes| decode_stored(key, &bytes)).transpose()?;
    let newer = stored.filter(|stored| stored.index >= index);
    // The engine may have lost the record's entry in the expiry index.
    if let Some(Stored { record: Some(record), .. }) = &newer {
        index_expiry(key, record, batch);
    }
    Ok(newer.is_some())
}

/// Adds a record to the expiry index if it has an expiry.
fn index_expiry(key: &[u8], record: &Record, batch: &mut ApplyBatch<'_>) {
    if record.expiry != 0 {
        batch.put(batch.key([&index_key(record.expiry, key)]), index_value(record));
    }
}
