//! The log of one group: its in-memory state, and the handle that the group uses to read and write it.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rushkv_base::types::{LogId, LogKey};

use super::format::{self, ENTRY_OVERHEAD_BYTES, RECORD_HEADER_BYTES, Record};
use super::queue::{Change, Source};
use super::segments::Segment;
use super::shared::Shared;
use super::{Done, Entry, Failed};

/// Maximum number of bytes that are read from disk at a time. Entries that are close to each other in a segment are
/// read together, with one system call instead of many.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// A log's entry list never shrinks its capacity below four times this number.
const SLOTS_MIN: usize = 1024;

/// The location of an entry's record.
#[derive(Debug, Clone)]
pub(super) enum Location {
    /// The entry belongs to the change with this number, which is either queued or being written. The payload is in
    /// memory.
    Queued(u64),
    /// The entry is durable on disk.
    Durable { segment: Arc<Segment>, offset: u64 },
}

#[derive(Debug)]
pub(super) struct Slot {
    pub(super) id: LogId,
    pub(super) payload_bytes: u32,
    /// `None` if the payload was evicted from memory, which only happens to durable entries.
    pub(super) payload: Option<Bytes>,
    pub(super) location: Location,
}

impl Slot {
    /// Returns the number of bytes that the payload uses in the cache.
    fn cached_bytes(&self) -> usize {
        self.payload.as_ref().map_or(0, Bytes::len)
    }
}

/// A log's state as its group sees it. It includes all changes whose calls have returned, whether they are durable or
/// not.
///
/// Invariants: entries have consecutive indexes; if there is a purge point, the first entry follows it; an entry whose
/// payload is not in memory is durable.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) vote: Option<Bytes>,
    pub(super) purged: Option<LogId>,
    slots: VecDeque<Slot>,
}

impl State {
    pub(super) fn is_blank(&self) -> bool {
        self.vote.is_none() && self.purged.is_none() && self.slots.is_empty()
    }

    pub(super) fn last(&self) -> Option<LogId> {
        self.slots.back().map(|slot| slot.id).or(self.purged)
    }

    pub(super) fn first_index(&self) -> Option<u64> {
        self.slots.front().map(|slot| slot.id.index)
    }

    pub(super) fn slots(&self) -> impl DoubleEndedIterator<Item = &Slot> {
        self.slots.iter()
    }

    pub(super) fn slot(&self, index: u64) -> Option<&Slot> {
        let at = index.checked_sub(self.first_index()?)?;
        self.slots.get(usize::try_from(at).ok()?)
    }

    pub(super) fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        let at = index.checked_sub(self.first_index()?)?;
        self.slots.get_mut(usize::try_from(at).ok()?)
    }

    /// Appends an entry. Does not check whether there is a gap after the purge point: during a replay, the record that
    /// moves the purge point may follow later.
    pub(super) fn push(&mut self, slot: Slot) {
        if let Some(last) = self.slots.back() {
            assert_eq!(slot.id.index, last.id.index + 1, "entries have consecutive indexes");
        }
        self.slots.push_back(slot);
    }

    /// Removes the entry at index `from` and all later ones. Like the other methods that remove entries, this returns
    /// the number of cached bytes freed.
    pub(super) fn truncate_from(&mut self, from: u64) -> usize {
        let mut freed = 0;
        while let Some(slot) = self.slots.pop_back_if(|slot| slot.id.index >= from) {
            freed += slot.cached_bytes();
        }
        freed
    }

    pub(super) fn purge(&mut self, upto: LogId) -> usize {
        let mut freed = 0;
        while let Some(slot) = self.slots.pop_front_if(|slot| slot.id.index <= upto.index) {
            freed += slot.cached_bytes();
        }
        if self.purged.is_none_or(|purged| purged.index < upto.index) {
            self.purged = Some(upto);
        }
        // Free memory if there were many more entries before, for example because a follower was lagging behind.
        let needed = 4 * self.slots.len().max(SLOTS_MIN);
        if self.slots.capacity() > 2 * needed {
            self.slots.shrink_to(needed);
        }
        freed
    }

    /// Sets the purge point to the one in a replayed record, even if this moves it back. The newest record always wins,
    /// because the segment usage only keeps track of that one.
    pub(super) fn set_purge_point(&mut self, upto: Option<LogId>) -> usize {
        self.purged = None;
        upto.map_or(0, |upto| self.purge(upto))
    }

    pub(super) fn clear(&mut self) -> usize {
        let freed = self.slots.iter().map(Slot::cached_bytes).sum();
        *self = State::default();
        freed
    }

    /// Returns an error if there is a gap between the purge point and the first entry.
    pub(super) fn check(&self) -> Result<(), String> {
        match (self.purged, self.first_index()) {
            (Some(purged), Some(first)) if first != purged.index + 1 => {
                Err(format!("it is purged up to {}, but its first entry is {first}", purged.index))
            }
            _ => Ok(()),
        }
    }
}

/// A log's state and its lock. The lock is held while a change is applied and queued, so that the changes to a log are
/// written in the same order in which they were applied in memory. Lock order: first the log, then the queue. Never
/// lock two logs at the same time.
pub(super) struct Cell {
    pub(super) key: LogKey,
    state: Mutex<State>,
}

impl fmt::Debug for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cell({})", self.key)
    }
}

impl Cell {
    pub(super) fn new(key: LogKey, state: State) -> Cell {
        Cell { key, state: Mutex::new(state) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// A handle for the log of one group. Clones refer to the same log.
///
/// Reads see a write as soon as its call has returned. The write is durable once its [`Done`] callback has been called
/// with `Ok`. Concurrent writes to a log may be applied in any order, so callers should await each call before they
/// make the next one. If a call's future is dropped before it completes, the call has no effect.
///
/// After [`Log::destroy`] the handle refers to a new, empty log.
///
/// # Panics
/// Writes that violate the log's invariants, such as an append that leaves a gap, panic, because they are bugs in the
/// caller and must not reach the disk.
#[derive(Clone)]
pub struct Log {
    shared: Arc<Shared>,
    cell: Arc<Cell>,
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Log({})", self.cell.key)
    }
}

impl Log {
    pub(super) fn new(shared: Arc<Shared>, cell: Arc<Cell>) -> Log {
        Log { shared, cell }
    }

    pub fn key(&self) -> LogKey {
        self.cell.key
    }

    /// Returns the last vote that was saved, as opaque bytes.
    pub fn vote(&self) -> Option<Bytes> {
        self.cell.lock().vote.clone()
    }

    /// Returns the id of the last purged entry, or of the last entry that an installed snapshot covers.
    pub fn purged(&self) -> Option<LogId> {
        self.cell.lock().purged
    }

    /// Returns the id of the last entry, or the purge point if there are no entries.
    pub fn last(&self) -> Option<LogId> {
        self.cell.lock().last()
    }

    /// Returns the index of the first entry, or `None` if there are no entries.
    pub fn first_index(&self) -> Option<u64> {
        self.cell.lock().first_index()
    }

    /// Returns the id of the entry at `index`. Also works if `index` is the purge point.
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        let state = self.cell.lock();
        state.slot(index).map(|slot| slot.id).or(state.purged.filter(|purged| purged.index == index))
    }

    /// Returns the index of the first entry in the longest tail of the log whose payloads fit into `bytes`. If the log
    /// is empty or not even its last entry fits, returns the index after the last entry. The cost is proportional to
    /// the length of the tail.
    pub fn tail_index(&self, bytes: u64) -> u64 {
        let state = self.cell.lock();
        let mut left = bytes;
        let mut first = state.last().map_or(0, |last| last.index + 1);
        for slot in state.slots().rev() {
            match left.checked_sub(u64::from(slot.payload_bytes)) {
                Some(rest) => left = rest,
                None => break,
            }
            first = slot.id.index;
        }
        first
    }

    /// Returns the entries from `from` up to, but not including, `to`. Stops at the first missing entry, and before the
    /// total size of the payloads exceeds `max_bytes`, but returns at least one entry if there is one. Blocks if
    /// entries have to be read from disk.
    ///
    /// # Errors
    /// An entry could not be read from disk. This is fatal: the log has failed.
    pub fn entries(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Entry>, Failed> {
        let wanted = self.select(from, to, max_bytes, |id, source| Some((id, source))).unwrap_or_default();
        read_entries(self.cell.key, wanted).inspect_err(|failed| self.shared.fail(failed.clone()))
    }

    /// Like [`Log::entries`], but never blocks. Returns `None` if an entry is not in memory.
    pub fn entries_cached(&self, from: u64, to: u64, max_bytes: usize) -> Option<Vec<Entry>> {
        self.select(from, to, max_bytes, |id, source| match source {
            Source::Memory(payload) => Some(Entry { id, payload }),
            Source::Disk { .. } => None,
        })
    }

    fn select<T>(
        &self,
        from: u64,
        to: u64,
        max_bytes: usize,
        mut take: impl FnMut(LogId, Source) -> Option<T>,
    ) -> Option<Vec<T>> {
        let state = self.cell.lock();
        let mut taken = Vec::new();
        let mut bytes = 0;
        for index in from..to {
            let Some(slot) = state.slot(index) else { break };
            bytes += slot.payload_bytes as usize;
            if bytes > max_bytes && !taken.is_empty() {
                break;
            }
            taken.push(take(slot.id, Source::of(slot))?);
        }
        Some(taken)
    }

    /// Appends `entries`, which must be consecutive and follow the last entry. Waits for room in the queue, but not for
    /// the disk. If `entries` is empty, this is the same as [`Log::barrier`].
    ///
    /// # Errors
    /// The log has failed or was closed. `done` has been called with the same error.
    pub async fn append(&self, entries: Vec<Entry>, done: Done) -> Result<(), Failed> {
        if entries.is_empty() {
            return self.barrier(done).await;
        }
        let bytes = entries.iter().map(|entry| ENTRY_OVERHEAD_BYTES + entry.payload.len()).sum();
        let shared = &self.shared;
        let apply = |state: &mut State, number| {
            let last = state.last();
            let first = last.map_or(entries[0].id.index, |last| last.index + 1);
            for (entry, index) in entries.iter().zip(first..) {
                assert_eq!(entry.id.index, index, "{}: an append must follow {last:?}", self.cell.key);
            }
            let mut cached = 0;
            for entry in &entries {
                cached += entry.payload.len();
                state.push(Slot {
                    id: entry.id,
                    payload_bytes: u32::try_from(entry.payload.len())
                        .expect("payloads are smaller than 4 GiB"),
                    payload: Some(entry.payload.clone()),
                    location: Location::Queued(number),
                });
            }
            shared.add_cached_bytes(cached);
            Change::Append(entries)
        };
        shared.submit(&self.cell, bytes, apply, done).await
    }

    /// Saves the vote, which replaces the previous one.
    pub async fn save_vote(&self, vote: Bytes, done: Done) -> Result<(), Failed> {
        let bytes = RECORD_HEADER_BYTES + vote.len();
        let apply = |state: &mut State, _| {
            state.vote = Some(vote.clone());
            Change::Vote(vote)
        };
        self.shared.submit(&self.cell, bytes, apply, done).await
    }

    /// Removes the entry at index `from` and all later ones. If `from` is 0, removes all entries.
    pub async fn truncate_from(&self, from: u64, done: Done) -> Result<(), Failed> {
        let apply = |state: &mut State, _| {
            self.shared.remove_cached_bytes(state.truncate_from(from));
            Change::Truncate(from)
        };
        self.shared.submit(&self.cell, RECORD_HEADER_BYTES + 8, apply, done).await
    }

    /// Removes the entries up to and including `upto`, and moves the purge point there. `upto` may be after the last
    /// entry; the log is then empty and continues after `upto`. The purge point never moves back.
    pub async fn purge(&self, upto: LogId, done: Done) -> Result<(), Failed> {
        let apply = |state: &mut State, _| {
            self.shared.remove_cached_bytes(state.purge(upto));
            // Write a record even if the purge point did not move, so that the newest purge record is always the valid
            // one.
            Change::Purge(state.purged.expect("it was just set"))
        };
        self.shared.submit(&self.cell, ENTRY_OVERHEAD_BYTES, apply, done).await
    }

    /// Removes the log, including its vote, purge point and entries. Once this is durable, the log never reappears.
    pub async fn destroy(&self, done: Done) -> Result<(), Failed> {
        let apply = |state: &mut State, _| {
            self.shared.remove_cached_bytes(state.clear());
            Change::Destroy
        };
        self.shared.submit(&self.cell, RECORD_HEADER_BYTES, apply, done).await
    }

    /// Writes nothing. `done` is called once all earlier writes to this log are durable.
    pub async fn barrier(&self, done: Done) -> Result<(), Failed> {
        self.shared.submit(&self.cell, RECORD_HEADER_BYTES, |_, _| Change::Barrier, done).await
    }
}

impl Source {
    pub(super) fn of(slot: &Slot) -> Source {
        match (&slot.payload, &slot.location) {
            (Some(payload), _) => Source::Memory(payload.clone()),
            (None, Location::Durable { segment, offset }) => Source::Disk {
                segment: segment.clone(),
                offset: *offset,
                payload_bytes: slot.payload_bytes as usize,
            },
            (None, Location::Queued(_)) => unreachable!("only durable entries are evicted"),
        }
    }
}

/// Reads the payloads that are not in memory from disk, and verifies them.
pub(super) fn read_entries(key: LogKey, wanted: Vec<(LogId, Source)>) -> Result<Vec<Entry>, Failed> {
    let mut entries: Vec<Entry> = Vec::with_capacity(wanted.len());
    let mut wanted = wanted.into_iter().peekable();
    while let Some((id, source)) = wanted.next() {
        let (segment, start, payload_bytes) = match source {
            Source::Memory(payload) => {
                entries.push(Entry { id, payload });
                continue;
            }
            Source::Disk { segment, offset, payload_bytes } => (segment, offset, payload_bytes),
        };
        // Read this record together with the ones that closely follow it.
        let mut records = vec![(id, start)];
        let mut end = start + (ENTRY_OVERHEAD_BYTES + payload_bytes) as u64;
        while let Some((id, Source::Disk { segment: next, offset, payload_bytes })) = wanted.peek() {
            let next_end = offset + (ENTRY_OVERHEAD_BYTES + payload_bytes) as u64;
            if !Arc::ptr_eq(next, &segment) || *offset < end || next_end - start > READ_BYTES_MAX as u64 {
                break;
            }
            records.push((*id, *offset));
            end = next_end;
            wanted.next();
        }
        let mut buffer = vec![0; (end - start) as usize];
        let broken = |id: LogId, offset: u64, problem: String| {
            Failed::new(format!(
                "log {key}: entry {id} can't be read back from segment {:016x} at offset {offset}: \
                 {problem}",
                segment.salt.segment
            ))
        };
        segment
            .file
            .read_at(&mut buffer, start)
            .map_err(|error| broken(records[0].0, start, error.to_string()))?;
        let buffer = Bytes::from(buffer);
        for (id, offset) in records {
            let record = buffer.slice((offset - start) as usize..);
            match format::read_record(segment.salt, offset, &record) {
                Ok((found, Record::Entry { id: found_id, payload }, _)) if found == key && found_id == id => {
                    entries.push(Entry { id, payload });
                }
                Ok(_) => return Err(broken(id, offset, "it contains another record".to_string())),
                Err(problem) => return Err(broken(id, offset, problem.to_string())),
            }
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_frees_the_memory_for_the_entries() {
        let mut state = State::default();
        for index in 1..=100_000 {
            let (id, location) = (LogId { term: 1, index }, Location::Queued(0));
            state.push(Slot { id, payload_bytes: 0, payload: Some(Bytes::new()), location });
        }
        state.purge(LogId { term: 1, index: 99_990 });
        assert_eq!(state.slots.len(), 10);
        assert!(state.slots.capacity() <= 8 * SLOTS_MIN, "{}", state.slots.capacity());
    }
}
