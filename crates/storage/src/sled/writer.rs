//! Passes the [buffer](super::buffer) to sled in a way that avoids its deadlock, and keeps the [note](super::note) up to date.
//!
//! sled writes with seven threads, and never starts more, because it miscounts them when all are busy. The same threads
//! truncate the file when segments at its end become free. A batch that needs a new segment waits for that truncation, and holds
//! a lock that each write needs when it ends. So if seven writes are queued before a truncation, all threads wait for ever.
//!
//! sled queues two writes for each batch, and one for each segment that the batch fills. Two rules keep them away from truncations:
//! 1. sled is flushed after each batch, so the writes of several batches never add up. The buffer makes that affordable.
//! 2. sled frees its segments before a batch starts. It can't free any more of them during the batch, however large that is.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sled::Db;

use super::buffer::Buffer;
use super::note::{Checksum, Note};
use super::{Shared, convert, stored};
use crate::Result;

/// The tree with the note, as the value of the empty key.
const CHECKPOINT_TREE: &str = "checkpoint";

/// How often a batch checks whether reads still keep sled from freeing segments.
const READERS_WAIT_STEP: Duration = Duration::from_micros(200);

/// Each collection advances the epoch at most once, and runs only some of the work that is due.
const COLLECTIONS_PER_STEP: usize = 16;

/// The right to change the records.
pub(super) struct Writer {
    /// That of the records in sled, unless some were unreadable at the start.
    checksum: Option<Checksum>,
    /// The number of the last note.
    number: u64,
}

impl Writer {
    pub fn open(db: &Db) -> sled::Result<Writer> {
        // This tree has to be the second one: `pages.rs` knows the number of its leaf.
        let stored = db.open_tree(CHECKPOINT_TREE)?.get([])?;
        let note = stored.and_then(|bytes| Note::decode(&bytes)).unwrap_or_default();
        let checksum = match note.checksums {
            Some([before, after]) if before == after => Some(after),
            // A crash has left open whether the batch followed the note.
            // The replica that owns an unreadable record reports it, and the others can still run.
            _ => checksum_of(db)
                .inspect_err(|error| tracing::warn!(%error, "can't read all records: no checksum is kept"))
                .ok(),
        };
        Ok(Writer { checksum, number: note.number })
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
        let state = shared.read();
        let db = state.db()?.clone();
        if state.buffer.is_empty() {
            return Ok(());
        }
        let next = self.checksum.map(|checksum| checksum_after(checksum, &db, &state.buffer));
        drop(state);
        let next = shared.record_failure(next.transpose())?;
        let written = self.apply_and_flush(&db, shared, next);
        shared.record_failure(written.map_err(|error| convert(error, || "applying a batch".into())))
    }

    fn apply_and_flush(&mut self, db: &Db, shared: &Shared, next: Option<Checksum>) -> sled::Result<()> {
        let batch = to_batch(&shared.read().buffer);

        run_deferred_work();
        // The note has to be durable before the batch. At the end of this write, sled also frees the segments.
        self.write_note(db, next)?;
        db.flush()?;

        let mut state = shared.write();
        db.apply_batch(batch)?;
        state.buffer = Buffer::default();
        self.checksum = next;
        // Readers can continue during the flush.
        drop(state);
        db.flush().map(drop)
    }
}

fn checksum_of(db: &Db) -> sled::Result<Checksum> {
    let mut checksum = Checksum::default();
    for pair in db.iter() {
        let (key, value) = pair?;
        checksum.add(&key, &value);
    }
    Ok(checksum)
}

/// Returns the checksum that the records will have once the buffer is applied.
fn checksum_after(mut checksum: Checksum, db: &Db, buffer: &Buffer) -> Result<Checksum> {
    for (key, value) in buffer.changes() {
        if let Some(replaced) = stored(db, key)? {
            checksum.subtract(key, &replaced);
        }
        if let Some(value) = value {
            checksum.add(key, value);
        }
    }
    Ok(checksum)
}

fn to_batch(buffer: &Buffer) -> sled::Batch {
    let mut batch = sled::Batch::default();
    for (key, value) in buffer.changes() {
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
            let mut writer = Writer { checksum, number: 0 };
            for _ in 0..3 {
                writer.write_note(&db, checksum).unwrap();
                let written_bytes = db.flush().unwrap();
                assert!(written_bytes > 0, "sled has skipped the note with {checksum:?}");
            }
        }
    }
}
