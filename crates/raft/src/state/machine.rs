//! The interface for replicated state machines. Commands, replies and records are raw bytes.

use std::cell::Cell;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use indexmap::IndexMap;
use parking_lot::{Mutex, MutexGuard};
use rushkv_base::codec::Malformed;
use rushkv_base::hint::START_NEWER;
use rushkv_storage::{self as storage, Batch, Order};

use super::keyspace::Keyspace;
use super::state_machine::blocking;
use crate::clock::Clock;
use crate::gate::Gate;

/// Why reading the state or applying a command failed. If the state machine rejects a command, that is not an error:
/// the reply contains the rejection.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error(transparent)]
    Storage(#[from] storage::Error),
    /// A record is malformed, which means that this replica's state is corrupted.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// A command or a record has an unknown version or kind, because a newer version wrote it. The replica is intact,
    /// so the process exits without quarantining it.
    #[error("{0}; {hint}", hint = START_NEWER)]
    Unsupported(Malformed),
}

impl StateError {
    /// Returns whether the error means that this replica's state is corrupted. After any other error, the process must
    /// exit.
    pub fn is_damage(&self) -> bool {
        matches!(self, StateError::Malformed(_) | StateError::Storage(storage::Error::Corrupt { .. }))
    }
}

/// A deterministic state machine. All replicas of a group apply the same commands at the same indexes. The reply and
/// every write must depend only on the command, its index, its [time](ApplyBatch::time), and the records of the command's
/// keys. So a state machine must not use a clock, random numbers, or the iteration order of an unordered map.
///
/// **Redo.** Some engines do not recover a prefix of their writes after an unclean stop (see
/// [`storage::Engine::recovers_prefix`]). The log is then applied again from the last checkpoint, to a state that may
/// already contain the effects of later entries. So a state machine must be able to tell from its records whether an
/// entry has already taken effect. If it has, the state machine must skip the entry.
pub trait Machine: Send + Sync + 'static {
    /// Loads the state from `keyspace`. This is called before the first command, and after each installation of a
    /// snapshot. If `replay` is set, the log will be applied again to a state that may already contain the effects of
    /// later entries. In that case, returns the index of the newest entry whose effects were found, or 0 if there are
    /// none.
    fn load(&mut self, keyspace: &Keyspace, replay: bool) -> Result<u64, StateError>;

    /// Verifies all records in `keyspace`. They were received in a snapshot and will replace this replica's current
    /// records. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns [`StateError::Malformed`] if the records could not have been written by the group's commands, and
    /// [`StateError::Unsupported`] if a newer version wrote them.
    fn verify(_keyspace: &Keyspace) -> Result<(), StateError>
    where
        Self: Sized,
    {
        Ok(())
    }

    /// Returns the clock that this state machine updates, if some of its commands depend on [`ApplyBatch::time`].
    fn clock(&self) -> Option<Arc<Clock>> {
        None
    }

    /// Returns the gate through which the leader's proposals have to pass, if this state machine has locks.
    fn gate(&self) -> Option<Arc<dyn Gate>> {
        None
    }

    /// Returns whether a command needs [`ApplyBatch::time`] even if the clock is not running. Other commands get a time only
    /// while the clock is running.
    fn needs_time(_command: &[u8]) -> bool
    where
        Self: Sized,
    {
        false
    }

    /// Returns whether the reply to a command means that it had no effect, and that the client can send it again.
    fn is_refusal(_reply: &[u8]) -> bool
    where
        Self: Sized,
    {
        false
    }

    /// Returns the checksum by which a repeated request is compared with this command. The result of a
    /// [`Procedure`](crate::Procedure) must have the checksum of the request that it stands for.
    fn checksum(&self, command: &[u8]) -> u32 {
        crate::requests::checksum(command)
    }

    /// Called after the replay at the start, and after each snapshot. Each entry after `applied` will be applied once, in
    /// order and in full.
    fn resumed(&mut self, _applied: u64) {}

    /// Called for the empty entry with which a leader begins its term.
    fn elected(&mut self, _index: u64) {}

    /// Returns keys of the keyspace that [`Machine::apply`] will probably read for this command, and whose values are small. If the
    /// disk is slow, they are read ahead, and together.
    fn keys_to_read(&self, _command: &[u8]) -> Vec<Bytes> {
        Vec::new()
    }

    /// Applies the committed command at `index` and returns the reply.
    fn apply(&mut self, index: u64, command: Bytes, batch: &mut ApplyBatch<'_>) -> Result<Bytes, StateError>;

    /// Called after the last command of a batch, before the batch is written.
    fn finish(&mut self, batch: &mut ApplyBatch<'_>) -> Result<(), StateError>;

    /// Called when the effects of all commands up to `index` have become visible to reads.
    fn published(&mut self, index: u64);

    /// Called when a checkpoint contains the effects of all commands up to `index`. The state machine no longer has to
    /// keep data for a replay of these commands, and can delete that data as part of the next batch.
    fn checkpointed(&mut self, index: u64);

    /// Deletes some of the data that a checkpoint has made obsolete, without waiting for the next batch of commands,
    /// which may never come. Writes nothing if no such data is left.
    fn drop_checkpointed(&mut self, _batch: &mut ApplyBatch<'_>) -> Result<(), StateError> {
        Ok(())
    }
}

/// A type-erased [`Machine`]. It gives all groups the same type, so openraft's code is compiled only once.
pub(crate) struct AnyMachine {
    pub machine: Box<dyn Machine>,
    pub verify: fn(&Keyspace) -> Result<(), StateError>,
    pub needs_time: fn(&[u8]) -> bool,
    pub is_refusal: fn(&[u8]) -> bool,
}

impl AnyMachine {
    pub fn new<M: Machine>(machine: M) -> AnyMachine {
        AnyMachine {
            machine: Box::new(machine),
            verify: M::verify,
            needs_time: M::needs_time,
            is_refusal: M::is_refusal,
        }
    }
}

/// Maximum number of writes that the store adds to each batch.
const STORE_WRITES_MAX: usize = 2;

/// [`ApplyBatch::sweep`] ends after it has read this much, which also limits the size of its result.
const SWEEP_BYTES_MAX: usize = 8 << 20;

/// The writes of one batch of commands. They are collected here, and written to the engine at the end. Reads see the
/// engine's state together with these writes.
#[derive(Debug)]
pub struct ApplyBatch<'a> {
    keyspace: &'a Keyspace,
    /// The writes, in the order in which each key was first written, so that batches are identical on every replica.
    writes: IndexMap<Bytes, Option<Bytes>>,
    /// Total size of the values that were written.
    written_bytes: usize,
    /// Number of reads that the cache could not answer.
    misses: Cell<usize>,
    time: Option<u64>,
    /// A lock that the batch takes once it has written this many bytes.
    limit: Option<(&'a Mutex<()>, usize)>,
    turn: Option<MutexGuard<'a, ()>>,
}

/// A key in the engine's format, including the prefix of its keyspace. It is encoded once and can then be used for several
/// operations.
#[derive(Debug)]
pub struct Key(Bytes);

impl<'a> ApplyBatch<'a> {
    pub(crate) fn new(keyspace: &'a Keyspace) -> ApplyBatch<'a> {
        ApplyBatch {
            keyspace,
            writes: IndexMap::new(),
            written_bytes: 0,
            misses: Cell::new(0),
            time: None,
            limit: None,
            turn: None,
        }
    }

    /// Makes the batch wait for `turns` before it writes more than `bytes`. Keep the batch until its writes are stored.
    pub(super) fn taking_turns_above(self, bytes: usize, turns: &'a Mutex<()>) -> ApplyBatch<'a> {
        ApplyBatch { limit: Some((turns, bytes)), ..self }
    }

    /// Returns the partition time of the entry that is being applied, in milliseconds. Returns `None` if the leader has
    /// not stamped the entry.
    pub fn time(&self) -> Option<u64> {
        self.time
    }

    pub fn set_time(&mut self, time: Option<u64>) {
        self.time = time;
    }

    /// Returns the keyspace without the writes of this batch.
    pub fn keyspace(&self) -> &'a Keyspace {
        self.keyspace
    }

    /// Returns the key for the concatenation of `parts`.
    pub fn key<const N: usize>(&self, parts: [&[u8]; N]) -> Key {
        Key(self.keyspace.key_of(parts))
    }

    /// Returns the current value of a key, including earlier writes in this batch.
    pub fn get(&self, key: &Key) -> storage::Result<Option<Bytes>> {
        match self.writes.get(&key.0) {
            Some(written) => Ok(written.clone()),
            None => self.read(&key.0, storage::Engine::get),
        }
    }

    /// Like [`ApplyBatch::get`], for one of many keys that are deleted or imported: see [`storage::Engine::get_once`].
    pub fn get_once(&self, key: &Key) -> storage::Result<Option<Bytes>> {
        match self.writes.get(&key.0) {
            Some(written) => Ok(written.clone()),
            None => self.read(&key.0, storage::Engine::get_once),
        }
    }

    /// Returns the current values of the first `keys`, from one scan. For neighbouring keys, that is several times as fast as a
    /// lookup for each. It ends early, maybe at once, where the keys don't ascend, or have too many others between them.
    pub fn sweep(&self, keys: &[Key]) -> storage::Result<Vec<Option<Bytes>>> {
        let Some(keys @ [Key(first), .., Key(last)]) = keys.chunk_by(|a, b| a.0 < b.0).next() else {
            return Ok(Vec::new());
        };
        blocking(|| {
            let view = self.keyspace.engine().view_of(self.keyspace.key(&[]))?;
            let range = (Bound::Included(first.clone()), Bound::Included(last.clone()));
            let mut entries = view.entries(range, Order::Ascending);
            let mut next = entries.next().transpose()?;
            let mut values = Vec::with_capacity(keys.len());
            let mut read_keys = 0;
            let mut read_bytes = 0;
            for Key(key) in keys {
                let mut stored = None;
                while let Some((found, value)) = next.take_if(|(found, _)| *found <= *key) {
                    read_keys += 1;
                    read_bytes += value.as_ref().map_or(0, Bytes::len);
                    if read_keys > 2 * keys.len() || read_bytes > SWEEP_BYTES_MAX {
                        return Ok(values);
                    }
                    stored = value.filter(|_| found == *key);
                    next = entries.next().transpose()?;
                }
                values.push(self.writes.get(key).cloned().unwrap_or(stored));
            }
            Ok(values)
        })
    }

    fn read(
        &self,
        key: &[u8],
        get: impl FnOnce(&(dyn storage::Engine + 'static), &[u8]) -> storage::Result<Option<Bytes>>,
    ) -> storage::Result<Option<Bytes>> {
        let engine = self.keyspace.engine();
        if let Some(found) = engine.cached(key) {
            return Ok(found);
        }
        self.misses.set(self.misses.get() + 1);
        if engine.reads_are_fast() { get(engine, key) } else { blocking(|| get(engine, key)) }
    }

    pub(super) fn misses(&self) -> usize {
        self.misses.get()
    }

    pub(super) fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    pub fn put(&mut self, key: Key, value: Bytes) {
        self.written_bytes += value.len();
        if let Some((turns, _)) = self.limit.take_if(|(_, bytes)| self.written_bytes > *bytes) {
            self.turn = Some(turns.try_lock().unwrap_or_else(|| blocking(|| turns.lock())));
        }
        self.writes.insert(key.0, Some(value));
    }

    pub fn delete(&mut self, key: Key) {
        self.writes.insert(key.0, None);
    }

    /// Removes the writes, and returns them.
    pub(crate) fn take_batch(&mut self) -> Batch {
        let mut batch = Batch::default();
        batch.writes.reserve(self.writes.len() + STORE_WRITES_MAX);
        for (key, value) in self.writes.drain(..) {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use rushkv_storage::{Kind, Options};

    use super::*;
    use crate::state::keyspace::KeyspaceId;

    #[test]
    fn reads_from_a_fast_disk_start_no_threads() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let engine = storage::open(Kind::Memory, "".as_ref(), &Options::default()).unwrap();
        let read = runtime.spawn(async {
            let keyspace = Keyspace::new(engine, KeyspaceId(1));
            let batch = ApplyBatch::new(&keyspace);
            // This task runs only once the worker is free, or has moved to another thread.
            let other = tokio::spawn(async {});
            for number in 0..20_000u32 {
                assert_eq!(batch.get(&batch.key([&number.to_le_bytes()[..]])).unwrap(), None);
            }
            (batch.misses(), other.is_finished())
        });
        assert_eq!(runtime.block_on(read).unwrap(), (20_000, false));
    }

    #[test]
    fn a_sweep_agrees_with_single_reads() {
        // The bits of a number say which of six keys are stored, put in the batch, deleted in it, or read.
        for (stored, read) in (0..64u8).flat_map(|stored| (0..64u8).map(move |read| (stored, read))) {
            let engine = storage::open(Kind::Memory, "".as_ref(), &Options::default()).unwrap();
            let keyspace = Keyspace::new(engine.clone(), KeyspaceId(1));
            let mut batch = ApplyBatch::new(&keyspace);
            let keys_of = |bits: u8| -> Vec<Key> {
                (0..6).filter(|key| bits >> key & 1 == 1).map(|key| Key(keyspace.key(&[key]))).collect()
            };
            for key in keys_of(stored) {
                let value = key.0.clone();
                batch.put(key, value);
            }
            engine.apply(batch.take_batch()).unwrap();
            keys_of(0b100).into_iter().for_each(|key| batch.put(key, "pending".into()));
            keys_of(0b1000).into_iter().for_each(|key| batch.delete(key));

            let mut keys = keys_of(read);
            let ascending = keys.len();
            keys.extend(keys_of(1));
            let swept = batch.sweep(&keys).unwrap();
            let single: Vec<_> = keys.iter().take(swept.len()).map(|key| batch.get(key).unwrap()).collect();
            assert_eq!(swept, single, "stored {stored:b}, read {read:b}");
            assert!(swept.len() == ascending || ascending < 3, "stored {stored:b}, read {read:b}");
        }
    }

    #[test]
    fn a_batch_holds_the_turn_from_its_limit_until_it_is_dropped() {
        let engine = storage::open(Kind::Memory, "".as_ref(), &Options::default()).unwrap();
        let (keyspace, turns) = (Keyspace::new(engine, KeyspaceId(1)), Mutex::new(()));
        let mut batch = ApplyBatch::new(&keyspace).taking_turns_above(4, &turns);
        for is_locked in [false, true, true] {
            batch.put(batch.key([b"k"]), "abc".into());
            assert_eq!(turns.is_locked(), is_locked);
        }
        drop(batch.take_batch());
        assert!(turns.is_locked());
        drop(batch);
        assert!(!turns.is_locked());
    }
}
