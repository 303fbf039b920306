//! The file `committed`, which records how much of each replica's log is known to be committed.
//!
//! The log does not show which of its entries are committed, and the engine's state becomes durable only every few
//! minutes. This file helps a node that starts while there is no leader: the node can apply its log up to the recorded
//! entry and serve stale reads.
//!
//! A record contains the last entry that the leader has reported as committed, even if this replica does not have that
//! entry yet. So a record never becomes invalid, and can be written as early as possible. If all nodes fail at the same
//! time and only one of them returns, that node still knows about the last acknowledged writes.
//!
//! Records are written without an fsync, so they survive a crash of the process, but not of the machine.
//! [`CommittedFile::sync`] is called regularly to limit how much a power failure can erase. Errors are only logged,
//! because only stale reads depend on this file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;
use rushkv_base::codec::Reader;
use rushkv_base::disk::InPlace;
use rushkv_base::types::{GroupId, LogId, LogKey, ReplicaId};

/// Size of a record. A record never crosses a sector boundary, so a power failure leaves either the old record or the
/// new one.
const RECORD_BYTES: usize = 32;

/// Number of bytes that are covered by a record's checksum, which is stored after them.
const CHECKED_BYTES: usize = RECORD_BYTES - 4;

#[derive(Debug, Default)]
pub(super) struct CommittedFile {
    file: InPlace,
    slots: Mutex<Slots>,
    is_dirty: AtomicBool,
    has_failed: AtomicBool,
}

#[derive(Debug, Default)]
struct Slots {
    by_replica: BTreeMap<LogKey, Slot>,
    free: BTreeSet<u64>,
    /// Number of the first slot that has never been used.
    next: u64,
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    number: u64,
    /// The last entry that was known to be committed at startup.
    committed: Option<LogId>,
}

impl CommittedFile {
    /// Reads the file, and deletes the records of replicas that are not in `present`.
    pub(super) fn new(file: InPlace, present: &BTreeSet<LogKey>) -> io::Result<CommittedFile> {
        let content = file.read()?;
        let mut slots = Slots::default();
        for (number, record) in (0..).zip(content.chunks(RECORD_BYTES)) {
            match decode(record).filter(|(key, _)| present.contains(key)) {
                Some((key, committed)) => {
                    slots.by_replica.insert(key, Slot { number, committed: Some(committed) });
                }
                None => {
                    // Erase the record, because a replica with the same id may return and use another slot.
                    if record.iter().any(|byte| *byte != 0) {
                        file.write_at(&[0; RECORD_BYTES], number * RECORD_BYTES as u64)?;
                    }
                    slots.free.insert(number);
                }
            }
            slots.next = number + 1;
        }
        Ok(CommittedFile { file, slots: Mutex::new(slots), ..CommittedFile::default() })
    }

    /// Returns a replica's record, and the last entry that was known to be committed at startup.
    pub(super) fn record(self: &Arc<Self>, key: LogKey) -> (CommitRecord, Option<LogId>) {
        let mut slots = self.slots.lock();
        let slot = match slots.by_replica.get(&key) {
            Some(slot) => *slot,
            None => {
                let number = slots.free.pop_first().unwrap_or(slots.next);
                slots.next = slots.next.max(number + 1);
                let slot = Slot { number, committed: None };
                slots.by_replica.insert(key, slot);
                slot
            }
        };
        let last = Arc::new(Mutex::new(slot.committed));
        (CommitRecord { file: self.clone(), key, slot: slot.number, last }, slot.committed)
    }

    pub(super) fn forget(&self, key: LogKey) {
        let removed = self.slots.lock().by_replica.remove(&key);
        if let Some(slot) = removed {
            self.write(slot.number, &[0; RECORD_BYTES]);
            self.slots.lock().free.insert(slot.number);
        }
    }

    /// Makes all records durable. Blocks on disk I/O.
    pub(super) fn sync(&self) {
        if self.is_dirty.swap(false, Ordering::Relaxed) {
            self.log_failure(self.file.sync());
        }
    }

    fn write(&self, slot: u64, record: &[u8; RECORD_BYTES]) {
        self.log_failure(self.file.write_at(record, slot * RECORD_BYTES as u64));
        self.is_dirty.store(true, Ordering::Relaxed);
    }

    fn log_failure(&self, result: io::Result<()>) {
        if let Err(error) = result
            && !self.has_failed.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(%error, "can't write the commit records; after a crash, stale reads may miss recent writes");
        }
    }
}

/// Stores the last entry that one replica knows to be committed in its group.
#[derive(Debug, Clone)]
pub(crate) struct CommitRecord {
    file: Arc<CommittedFile>,
    key: LogKey,
    slot: u64,
    last: Arc<Mutex<Option<LogId>>>,
}

impl CommitRecord {
    pub(crate) fn last(&self) -> Option<LogId> {
        *self.last.lock()
    }

    /// Records that all entries up to `committed` are committed, unless this is already known.
    pub(crate) fn advance(&self, committed: LogId) {
        // Hold the lock while writing, so that the newest record is written last.
        let mut last = self.last.lock();
        if *last < Some(committed) {
            *last = Some(committed);
            self.file.write(self.slot, &encode(self.key, committed));
        }
    }
}

fn encode(key: LogKey, committed: LogId) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    let mut out = &mut record[..];
    out.put_u32_le(key.group.0);
    out.put_u64_le(key.replica.0);
    out.put_u64_le(committed.term);
    out.put_u64_le(committed.index);
    let checksum = crc32c::crc32c(&record[..CHECKED_BYTES]);
    record[CHECKED_BYTES..].copy_from_slice(&checksum.to_le_bytes());
    record
}

fn decode(record: &[u8]) -> Option<(LogKey, LogId)> {
    let mut input = Reader::new("committed", Bytes::from(BytesMut::from(record)));
    let key = LogKey { group: GroupId(input.u32().ok()?), replica: ReplicaId(input.u64().ok()?) };
    let committed = LogId { term: input.u64().ok()?, index: input.u64().ok()? };
    (input.u32().ok()? == crc32c::crc32c(&record[..CHECKED_BYTES])).then_some((key, committed))
}

#[cfg(test)]
mod tests {
    use rushkv_base::disk::{Disk, Files as _};

    use super::*;

    fn key(replica: u64) -> LogKey {
        LogKey { group: GroupId(3), replica: ReplicaId(replica) }
    }

    fn id(index: u64) -> LogId {
        LogId { term: 7, index }
    }

    #[test]
    fn records_round_trip_and_corrupted_ones_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("committed");
        let open = |present: &[u64]| {
            let present = present.iter().map(|replica| key(*replica)).collect();
            Arc::new(CommittedFile::new(Disk.open_in_place(&path).unwrap(), &present).unwrap())
        };
        let file = open(&[]);
        for (replica, index) in [(1, 10), (2, 20), (3, 30)] {
            let (record, before) = file.record(key(replica));
            assert_eq!(before, None);
            record.advance(id(index + 1));
            record.advance(id(index));
        }
        file.forget(key(1));
        file.sync();
        let before = |file: &Arc<CommittedFile>, replica| file.record(key(replica)).1;
        let file = open(&[1, 2, 3]);
        assert_eq!([1, 2, 3].map(|replica| before(&file, replica)), [None, Some(id(21)), Some(id(31))]);
        let file = open(&[3]);
        assert_eq!(
            [2, 3].map(|replica| before(&file, replica)),
            [None, Some(id(31))],
            "replica 2 no longer exists"
        );
        file.record(key(4)).0.advance(id(40));
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 3 * RECORD_BYTES as u64, "free slots are reused");

        let written = std::fs::read(&path).unwrap();
        for bit in 2 * RECORD_BYTES * 8..3 * RECORD_BYTES * 8 {
            let mut damaged = written.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, &damaged).unwrap();
            assert_eq!(before(&open(&[3, 4]), 3), None, "bit {bit}");
        }
        std::fs::write(&path, &written[..written.len() - 9]).unwrap();
        assert_eq!(before(&open(&[3, 4]), 3), None);
    }
}
