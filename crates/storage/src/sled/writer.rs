//! Passes the [buffer](super::buffer) to sled in a way that avoids its deadlock, and keeps the [note](super::note) up to date.
//!
//! sled writes with seven threads, and never starts more, because it miscounts them when all are busy. The same threads
//! truncate the file when segments at its end become free. A batch that needs a new segment waits for that truncation, and holds
//! a lock that each write needs when it ends. So if seven writes are queued before a truncation, all threads wait for ever.
//!
//! sled queues two writes for each batch, and one for each segment that the batch fills. Two rules keep them away from truncations:
//! 1. sled is flushed after each batch, so the writes of several batches never add up. The buffer makes that affordable.
//! 2. sled frees its segments before a batch starts. It can't free any more of them during the batch, however large that is.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use sled::Db;

use super::buffer::Buffer;
use super::note::{Checksum, Note};
use super::values::{Reference, Space, ValueFile};
use super::{Shared, convert, io_error, stored};
use crate::Result;

/// The tree with the note, as the value of the empty key.
const CHECKPOINT_TREE: &str = "checkpoint";

/// How often a batch checks whether reads still keep sled from freeing segments.
const READERS_WAIT_STEP: Duration = Duration::from_micros(200);

/// Each collection advances the epoch at most once, and runs only some of the work that is due.
const COLLECTIONS_PER_STEP: usize = 16;

/// A key and what sled stores for it, which is `None` if the key is deleted.
type Stored = (Bytes, Option<Bytes>);

/// The right to change the records.
#[derive(Default)]
pub(super) struct Writer {
    /// That of the records in sled, unless some were unreadable at the start.
    checksum: Option<Checksum>,
    /// The number of the last note.
    number: u64,
    pub space: Space,
    /// The large values that batches have replaced since the last checkpoint, and the size of their extents.
    replaced: Vec<Reference>,
    replaced_bytes: u64,
}

impl Writer {
    pub fn open(db: &Db, dir: &Path, values: &ValueFile) -> sled::Result<Writer> {
        // This tree has to be the second one: `pages.rs` knows the number of its leaf.
        let stored = db.open_tree(CHECKPOINT_TREE)?.get([])?;
        let note = stored.and_then(|bytes| Note::decode(&bytes)).unwrap_or_default();
        let length = ValueFile::length_in(dir)?;
        let (checksum, used) = match note.checksums {
            Some([before, after]) if before == after && length == 0 => (Some(after), Vec::new()),
            // A crash has left open whether the batch followed the note, or the references have to be found.
            _ => match survey(db) {
                Ok((checksum, used)) => (Some(checksum), used),
                // The replica that owns an unreadable record reports it, and the others can still run.
                Err(error) => {
                    tracing::warn!(%error, "can't read all records: no checksum is kept");
                    (None, std::iter::once(0..length).collect())
                }
            },
        };
        let space = Space::around(used, length);
        if length > 0 {
            // What this start has recovered has to be durable before the space of other values is released.
            File::open(dir.join("db"))?.sync_all()?;
            values.release(&space);
        }
        Ok(Writer { checksum, number: note.number, space, ..Writer::default() })
    }

    pub fn replaced_bytes(&self) -> u64 {
        self.replaced_bytes
    }

    pub fn take_replaced(&mut self) -> Vec<Reference> {
        self.replaced_bytes = 0;
        std::mem::take(&mut self.replaced)
    }

    /// Appends a note for a new checkpoint to sled's log, and returns its number.
    pub fn note_checkpoint(&mut self, db: &Db) -> sled::Result<u64> {
        self.write_note(db, self.checksum)?;
        Ok(self.number)
    }

    fn write_note(&mut self, db: &Db, next: Option<Checksum>) -> sled::Result<()> {
        // sled skips a write that changes nothing, and would then free its segments during the batch.
        self.number += 1;
        let note = Note { checksums: self.checksum.zip(next).map(Into::into), number: self.number };
        db.open_tree(CHECKPOINT_TREE)?.insert([], note.encode()).map(drop)
    }

    /// Applies the buffer as one batch, and flushes sled. After a failure, reads still find all writes.
    pub fn write_buffer(&mut self, shared: &Shared) -> Result<()> {
        shared.check_not_failed()?;
        let state = shared.state.read();
        let db = state.db()?.clone();
        if state.buffer.is_empty() {
            return Ok(());
        }
        let mut changes: Vec<Stored> =
            state.buffer.changes().map(|(key, value)| (key.clone(), value.clone())).collect();
        drop(state);
        let written = shared.values.store(&mut changes, &mut self.space);
        shared.record_failure(written.map_err(|error| io_error("writing the file values", error)))?;
        let next = self.checksum.map(|checksum| self.note_changes(checksum, &db, &changes));
        let next = shared.record_failure(next.transpose())?;
        let written = self.apply_and_flush(&db, shared, to_batch(changes), next);
        shared.record_failure(written.map_err(|error| convert(error, || "applying a batch".into())))
    }

    /// Remembers the large values that the changes replace. Returns the checksum that the records will have after them.
    fn note_changes(&mut self, mut checksum: Checksum, db: &Db, changes: &[Stored]) -> Result<Checksum> {
        for (key, value) in changes {
            if let Some(replaced) = stored(db, key)? {
                checksum.subtract(key, &replaced);
                if let Some(reference) = Reference::decode(&replaced) {
                    self.replaced_bytes += reference.extent().end - reference.extent().start;
                    self.replaced.push(reference);
                }
            }
            if let Some(value) = value {
                checksum.add(key, value);
            }
        }
        Ok(checksum)
    }

    fn apply_and_flush(
        &mut self,
        db: &Db,
        shared: &Shared,
        batch: sled::Batch,
        next: Option<Checksum>,
    ) -> sled::Result<()> {
        run_deferred_work();
        // The note has to be durable before the batch. At the end of this write, sled also frees the segments.
        self.write_note(db, next)?;
        db.flush()?;

        let mut state = shared.state.write();
        db.apply_batch(batch)?;
        state.buffer = Buffer::default();
        self.checksum = next;
        // Readers can continue during the flush.
        drop(state);
        db.flush()?;
        // sled's garbage, such as buffers of 512 KiB, would stay with this thread until it has much more. Many threads write in turn.
        crossbeam_epoch::pin().flush();
        Ok(())
    }
}

/// Reads all records. Returns their checksum, and the extents of the large values.
fn survey(db: &Db) -> sled::Result<(Checksum, Vec<Range<u64>>)> {
    let mut checksum = Checksum::default();
    let mut used = Vec::new();
    for pair in db.iter() {
        let (key, value) = pair?;
        checksum.add(&key, &value);
        used.extend(Reference::decode(&value).map(Reference::extent));
    }
    Ok((checksum, used))
}

fn to_batch(changes: Vec<Stored>) -> sled::Batch {
    let mut batch = sled::Batch::default();
    for (key, value) in changes {
        match value {
            Some(value) => batch.insert(key.as_ref(), value.as_ref()),
            None => batch.remove(key.as_ref()),
        }
    }
    batch
}

/// Lets sled find out which segments it can free. It defers that with crossbeam's epochs, until no thread can still read them.
/// Deferred work runs in order, so all of it has run once ours has.
///
/// This waits for as long as a read is stalled, because a batch that started earlier could deadlock. If the read never ends, the
/// hang detector ends the process.
pub(super) fn run_deferred_work() {
    let has_run = Arc::new(AtomicBool::new(false));
    let deferred = has_run.clone();
    crossbeam_epoch::pin().defer(move || deferred.store(true, Ordering::Release));
    loop {
        for _ in 0..COLLECTIONS_PER_STEP {
            crossbeam_epoch::pin().flush();
            if has_run.load(Ordering::Acquire) {
                return;
            }
        }
        std::thread::sleep(READERS_WAIT_STEP);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_note_is_written_even_if_its_checksums_are_unchanged_or_missing() {
        for checksum in [Some(Checksum::default()), None] {
            let dir = tempfile::tempdir().unwrap();
            let db = sled::Config::new().path(dir.path()).flush_every_ms(None).open().unwrap();
            let mut writer = Writer { checksum, ..Writer::default() };
            for _ in 0..3 {
                writer.write_note(&db, checksum).unwrap();
                let written_bytes = db.flush().unwrap();
                assert!(written_bytes > 0, "sled has skipped the note with {checksum:?}");
            }
        }
    }
}
