//! The fjall storage engine: a log-structured merge tree with its own journal.
//!
//! All records are in one keyspace of one database. RushKV's write-ahead log makes writes durable, so fjall's journal
//! is only fsynced by [`Engine::checkpoint`], and by fjall itself before it flushes a memtable.
//!
//! # Why recovery restores a prefix of the batches
//! [`Engine::recovers_prefix`] returns true because of how fjall 3.1.13 works with a single keyspace:
//! - `commit` in `batch/mod.rs` holds the journal writer's mutex while it assigns a sequence number to a batch, appends
//!   the batch to the journal and inserts it into the memtable. So the order of the batches in the journal is the order
//!   in which they took effect.
//! - In the journal, a batch consists of a Start with the number of items, the items, and an End with a checksum
//!   (`journal/batch_reader.rs`). Replay stops at the first batch without an End, and truncates the journal there.
//! - `inner_rotate_memtable` in `keyspace/mod.rs` takes the same mutex, so no batch is split between two memtables.
//!   `worker_pool.rs` fsyncs the journal before it flushes a memtable, and lsm-tree fsyncs a table and its directory
//!   before it writes a version that refers to the table. So the tables always contain all batches up to a certain
//!   sequence number, and `recover` in `db.rs` only replays newer batches.
//! - `rotate` in `journal/writer.rs` fsyncs a journal before it creates the next one.
//!
//! There are two exceptions, which the module [`journal`] handles:
//! - After a power loss, a page may be missing from the *middle* of a batch that was never fsynced, although the End of
//!   the batch is present.
//! - After a failed fsync, replay may read data from the page cache that never reached the disk.
//!
//! In addition, the module [`version`] verifies a checksum that fjall writes but does not check.

mod compaction;
pub(super) mod journal;
mod long_view;
pub(super) mod version;

use std::borrow::Cow;
use std::fmt;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fjall::{
    AbstractTree as _, CompressionType, Database, Error as FjallError, Guard, Keyspace,
    KeyspaceCreateOptions, LsmError, PersistMode, Readable as _, Slice, Snapshot, compaction::Leveled,
};
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::{
    ENGINE_KEY_BYTES_MAX, Engine, Error, KeyRange, Kind, Options, Order, Pair, Result, Sizes, Trigger, View,
    Write, check_keys, clamp_bounds, closed_error, corruption_marker, delete_by_batches, engine_dir,
    free_bytes, is_empty_range,
};
use journal::{DurableMark, JournalTail};
use long_view::LongView;

/// The name of the only keyspace.
const KEYSPACE: &str = "records";

/// Size at which fjall seals a memtable, to flush it to disk. fjall stores this value when it creates the keyspace, and
/// can't change it later. For smaller memtables, see [`Fjall::seal_full_memtable`].
const MEMTABLE_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Free space that the memtable must have for [`Engine::is_ready`] to return true. A reserve is necessary because
/// several threads may see the same free space and then all write.
const READY_BYTES: u64 = 2 * 1024 * 1024;

/// Number of sealed memtables at which writers wait for flushes. fjall itself blocks writers at 4 sealed memtables, but
/// does not check whether its flush thread is still alive while they wait. This module therefore blocks them earlier
/// and checks the thread itself.
const SEALED_MEMTABLES_MAX: usize = 3;

/// Number of tables in level 0 at which writers wait for compaction. This is lower than fjall's own limit of 20 for the
/// same reason as [`SEALED_MEMTABLES_MAX`].
const LEVEL0_TABLES_MAX: usize = 18;

/// Number of tables in level 0 at which fjall merges them into the next level. Each merge also rewrites that level, so
/// merging less often than fjall's default of 4 tables means fewer bytes written
/// (`docs/internals/write-amplification.md`). In exchange, reads have to check more tables. fjall stores this constant
/// and the next one when it creates the keyspace.
const LEVEL0_TABLES_MERGED: u8 = 8;

/// Size of merged tables. The level after level 0 holds [`LEVEL0_TABLES_MERGED`] of them. At this size, merging the two
/// levels needs about 384 MiB, the same as with fjall's defaults, which fits within the default `storage.disk_reserve`.
const TABLE_BYTES: u64 = 16 * 1024 * 1024;

/// Total size of the journals at which fjall flushes memtables early, so that it can delete the oldest journal. This
/// limit is only a safeguard. fjall seals a journal at the first memtable flush after the journal has reached 64 MB,
/// and deletes it once that memtable is on disk. So with one keyspace, there are rarely more than two journals.
const JOURNALS_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Approximate space that a write takes in a memtable, in addition to its key and value.
const MEMTABLE_ENTRY_BYTES: usize = 64;

/// Number of fjall's threads, regardless of the number of cores. fjall reserves the first one for flushes. If that
/// thread receives a request to merge, it puts the request back into the queue and receives it again, which takes a
/// whole core until another thread is idle (`worker_pool.rs`). With two threads, this happens during every merge.
const WORKERS: usize = 4;

/// Polling interval of threads that wait for fjall's flushes and merges.
const WAIT_STEP: Duration = Duration::from_millis(5);

pub(super) struct Fjall {
    dir: PathBuf,
    /// Size at which a memtable is sealed.
    memtable_bytes: u64,
    mark: DurableMark,
    /// Number of checkpoints that are fsyncing the journal or waiting for its lock.
    syncing: AtomicUsize,
    /// Approximate amount of memtable space that all batches have taken since the engine was opened.
    written_bytes: AtomicU64,
    /// This lock is held while a batch is committed. Lock order: `committing`, then `latest_snapshot`.
    committing: Mutex<()>,
    /// This lock is held while a full memtable is sealed.
    sealing: Mutex<()>,
    /// This lock is held during a compaction.
    compacting: Mutex<()>,
    /// A snapshot taken after the last complete batch, or `None` if the engine is closed. All reads use it instead of
    /// opening their own snapshots, because those may contain an incomplete batch: if a flush or merge finishes while a
    /// batch is being committed, new snapshots show the part of the batch that has been inserted so far
    /// (`upgrade_version` in `lsm-tree`).
    latest_snapshot: RwLock<Option<Arc<Snapshot>>>,
    /// Each open [`LongView`] has a clone of this reference.
    long_views: Arc<()>,
    /// The database handles, or `None` if the engine is closed.
    open: Arc<RwLock<Option<Open>>>,
}

#[derive(Clone)]
struct Open {
    database: Database,
    keyspace: Keyspace,
}

impl Fjall {
    pub(super) fn open(dir: &Path, options: &Options) -> Result<Fjall> {
        let open_database = || {
            Database::builder(dir)
                .cache_size(options.engine_cache_bytes)
                .manual_journal_persist(true)
                // Disable compression, so that the module `journal` can repair the journal without a decompressor. The
                // larger size does not matter, because journals are short-lived.
                .journal_compression(CompressionType::None)
                .max_journaling_size(JOURNALS_BYTES_MAX)
                .worker_threads(WORKERS)
                .open()
        };
        let opening = || format!("opening {}", dir.display());
        std::fs::create_dir_all(dir).map_err(|error| io_error(opening(), error))?;
        let mark = DurableMark::open(dir).map_err(|error| io_error(opening(), error))?;
        let corruption =
            version::find_corruption(dir).map_err(|error| io_error("reading the version files", error))?;
        if let Some(message) = corruption {
            return Err(Error::Corrupt { engine: Kind::Fjall, message });
        }
        // Do this before fjall reads the journal, because fjall treats everything that it recovers as durable.
        let rewritten = mark.read().and_then(|durable| journal::rewrite_undurable(dir, durable));
        let bytes = rewritten.map_err(|error| io_error("rewriting the end of the journal", error))?;
        if bytes > 0 {
            tracing::info!(bytes, "rewrote the end of the journal, which may not have been durable");
        }
        let database = match open_database() {
            Err(error @ FjallError::JournalRecovery(_)) => {
                repair_journal(dir, &mark, &convert(error, opening))?;
                open_database()
            }
            opened => opened,
        };
        let database = database.map_err(|error| convert(error, opening))?;
        let keyspace = database
            .keyspace(KEYSPACE, || {
                let merges = Leveled::default()
                    .with_l0_threshold(LEVEL0_TABLES_MERGED)
                    .with_table_target_size(TABLE_BYTES);
                KeyspaceCreateOptions::default()
                    .compaction_strategy(Arc::new(merges))
                    .max_memtable_size(MEMTABLE_BYTES_MAX)
                    .manual_journal_persist(true)
            })
            .map_err(|error| convert(error, || format!("opening the keyspace in {}", dir.display())))?;
        // All recovered batches are durable now, so update the mark. The mark must be fsynced, too. If recovery
        // discarded batches, new batches reuse their sequence numbers, and the old mark would wrongly declare them
        // durable.
        mark.write(database.visible_seqno())
            .and_then(|()| mark.sync())
            .map_err(|error| io_error("writing checkpoint.rushkv", error))?;
        Ok(Fjall {
            dir: dir.to_path_buf(),
            // There are up to `SEALED_MEMTABLES_MAX` sealed memtables, and the active one.
            memtable_bytes: (options.write_buffer_bytes / (SEALED_MEMTABLES_MAX as u64 + 1))
                .min(MEMTABLE_BYTES_MAX),
            mark,
            syncing: AtomicUsize::new(0),
            written_bytes: AtomicU64::new(0),
            committing: Mutex::default(),
            sealing: Mutex::default(),
            compacting: Mutex::default(),
            latest_snapshot: RwLock::new(Some(Arc::new(database.snapshot()))),
            long_views: Arc::default(),
            open: Arc::new(RwLock::new(Some(Open { database, keyspace }))),
        })
    }

    fn handles(&self) -> Result<Open> {
        handles(&self.open)
    }

    fn latest_snapshot(&self) -> Result<Arc<Snapshot>> {
        let latest_snapshot = self.latest_snapshot.read();
        latest_snapshot.clone().ok_or_else(|| closed_error(Kind::Fjall))
    }

    fn commit(
        &self,
        committing: &MutexGuard<'_, ()>,
        batch: fjall::OwnedWriteBatch,
        database: &Database,
    ) -> Result<()> {
        self.mark_if_poisoned(batch.commit(), "applying a batch")?;
        self.refresh_snapshot(committing, database);
        Ok(())
    }

    /// Seals the active memtable if it is full, so that fjall flushes it to disk.
    fn seal_full_memtable(&self, open: &Open) -> Result<()> {
        // In the common case, avoid looking up the active memtable. This size is an upper bound, because it includes
        // the sealed memtables.
        if open.database.write_buffer_size() < self.memtable_bytes {
            return Ok(());
        }
        // If the lock is taken, another thread is already sealing the memtable.
        let Some(_sealing) = self.sealing.try_lock() else { return Ok(()) };
        if open.keyspace.tree.active_memtable().size() >= self.memtable_bytes {
            self.mark_if_poisoned(open.keyspace.rotate_memtable(), "sealing a memtable")?;
        }
        Ok(())
    }

    /// Replaces the snapshot that reads use with a new one. The guard ensures that no batch is being committed at the
    /// same time.
    fn refresh_snapshot(&self, _committing: &MutexGuard<'_, ()>, database: &Database) {
        let mut latest_snapshot = self.latest_snapshot.write();
        if latest_snapshot.is_some() {
            *latest_snapshot = Some(Arc::new(database.snapshot()));
        }
    }

    /// Replaces the snapshot that reads use, so that the old snapshot of an idle engine does not keep obsolete data on
    /// disk. Does nothing while a batch is being committed, because the commit replaces the snapshot anyway. This runs
    /// at each checkpoint and whenever the sizes are read, which the node does regularly for its metrics.
    fn release_old_snapshot(&self, database: &Database) {
        if let Some(committing) = self.committing.try_lock() {
            self.refresh_snapshot(&committing, database);
        }
    }

    /// Returns whether tables are being merged, by fjall's threads or by [`Engine::compact`].
    fn is_merging(&self, database: &Database) -> bool {
        database.active_compactions() > 0 || self.compacting.is_locked()
    }

    /// Writes the corruption marker if an operation failed because fjall is poisoned by an earlier error. fjall does
    /// not report that error. It may have been corruption, because flushes and merges also read data.
    fn mark_if_poisoned<T>(&self, written: Result<T, FjallError>, operation: &'static str) -> Result<T> {
        let is_poisoned = matches!(written, Err(FjallError::Poisoned));
        let written = written.map_err(|error| convert(error, || operation.into()));
        if let Err(error) = &written
            && is_poisoned
        {
            corruption_marker::write(&self.dir, error);
        }
        written
    }
}

/// Repairs the journal after a failed replay by truncating it before a torn batch. Returns an error if that batch was
/// already durable, or if no torn batch was found.
fn repair_journal(dir: &Path, mark: &DurableMark, replay_error: &Error) -> Result<()> {
    let repaired = mark.read().and_then(|durable| journal::cut_torn_batch(dir, durable));
    match repaired.map_err(|error| io_error("repairing the journal", error))? {
        JournalTail::Cut { sequence_number, at } => {
            tracing::warn!(
                sequence_number,
                at,
                "journal truncated before a torn batch that was never checkpointed"
            );
            Ok(())
        }
        JournalTail::Corrupt { sequence_number, at } => Err(Error::Corrupt {
            engine: Kind::Fjall,
            message: format!(
                "batch {sequence_number}, at byte {at} of the last journal in {}, was durable and is now \
                 corrupted; the disk is probably faulty",
                dir.display()
            ),
        }),
        JournalTail::Intact => Err(Error::Corrupt { engine: Kind::Fjall, message: replay_error.to_string() }),
    }
}

fn handles(open: &RwLock<Option<Open>>) -> Result<Open> {
    open.read().clone().ok_or_else(|| closed_error(Kind::Fjall))
}

impl Open {
    /// Waits while flushes or compaction are too far behind.
    fn wait_for_room(&self) -> Result<(), FjallError> {
        while self.keyspace.sealed_memtable_count() >= SEALED_MEMTABLES_MAX
            || self.keyspace.l0_table_count() >= LEVEL0_TABLES_MAX
        {
            // This call writes at most one buffer to the file. Its only purpose is to return an error if a worker
            // thread has died.
            self.database.persist(PersistMode::Buffer)?;
            std::thread::sleep(WAIT_STEP);
        }
        Ok(())
    }
}

impl Engine for Fjall {
    fn kind(&self) -> Kind {
        Kind::Fjall
    }

    fn recovers_prefix(&self) -> bool {
        true
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        get(&*self.latest_snapshot()?, &self.handles()?.keyspace, key)
    }

    /// Returns false if a new batch might have to wait: for a running fsync of the journal, for the fsync that precedes
    /// the next memtable flush, for compaction, or for the lock on the list of tables.
    fn is_ready(&self) -> bool {
        // fjall holds the lock on the list of tables for several fsyncs at the end of each flush and merge: see
        // `docs/internals/disk-waits.md`. The first check rules out a flush, because a memtable counts towards the
        // write buffer until it has been flushed. Counting tables takes the lock, so that check comes last.
        let has_room = |open: &Open| {
            open.database.write_buffer_size() + READY_BYTES <= self.memtable_bytes
                && !self.is_merging(&open.database)
                && open.keyspace.l0_table_count() < LEVEL0_TABLES_MAX
        };
        self.syncing.load(Ordering::Acquire) == 0 && self.handles().is_ok_and(|open| has_room(&open))
    }

    fn write(&self, writes: &[Write]) -> Result<()> {
        check_keys(writes, Kind::Fjall)?;
        let open = self.handles()?;
        self.mark_if_poisoned(open.wait_for_room(), "waiting for a flush")?;
        let mut batch = fjall::OwnedWriteBatch::with_capacity(open.database.clone(), writes.len());
        let mut bytes = 0;
        for write in writes {
            bytes += MEMTABLE_ENTRY_BYTES + write.key().len();
            match write {
                Write::Put(key, value) => {
                    bytes += value.len();
                    batch.insert(&open.keyspace, encode_key(key).as_ref(), Slice::from(value.as_ref()));
                }
                Write::Delete(key) => batch.remove(&open.keyspace, encode_key(key).as_ref()),
            }
        }
        let committing = self.committing.lock();
        self.commit(&committing, batch, &open.database)?;
        drop(committing);
        self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.seal_full_memtable(&open)
    }

    fn view(&self) -> Result<Box<dyn View>> {
        Ok(Box::new(FjallView { open: self.open.clone(), snapshot: self.latest_snapshot()? }))
    }

    fn long_view_of(&self, _prefix: Bytes) -> Result<Box<dyn View>> {
        Ok(Box::new(LongView::open(self)?))
    }

    fn delete_range(&self, range: KeyRange) -> Result<()> {
        delete_by_batches(self, range)
    }

    fn checkpoint(&self) -> Result<()> {
        let open = self.handles()?;
        let visible = open.database.visible_seqno();
        self.syncing.fetch_add(1, Ordering::AcqRel);
        let synced = open.database.persist(PersistMode::SyncAll);
        self.syncing.fetch_sub(1, Ordering::AcqRel);
        self.mark_if_poisoned(synced, "syncing the journal")?;
        self.release_old_snapshot(&open.database);
        self.mark.write(visible).map_err(|error| io_error("writing checkpoint.rushkv", error))
    }

    fn compact(&self, live_bytes: u64, trigger: Trigger) -> Result<()> {
        // As long as a long view is open, the tables that it reads remain on disk alongside the merged ones. If there
        // may not be enough space for both, leave the compaction to a later call.
        let free = free_bytes(&self.dir).map_err(|error| io_error("reading the free space", error))?;
        let table_bytes = self.handles()?.keyspace.disk_space();
        if Arc::strong_count(&self.long_views) > 1 && table_bytes > free / 2 {
            tracing::info!(free, "compaction postponed: a snapshot or scrub is still reading the tables");
            return Ok(());
        }
        self.merge_all(live_bytes, trigger)
    }

    fn sizes(&self) -> Result<Sizes> {
        let open = self.handles()?;
        self.release_old_snapshot(&open.database);
        let disk_bytes = engine_dir::disk_bytes(&self.dir)
            .map_err(|error| io_error("measuring the engine's files", error))?;
        // This excludes flushed memtables, which fjall keeps until the next memtable is sealed and for as long as an
        // older view is open. `memtable_size_sum` in `lsm-tree` can't be used instead, because it counts a memtable
        // once for each tree version that refers to it.
        Ok(Sizes { disk_bytes, memory_bytes: open.database.cache_size() + open.database.write_buffer_size() })
    }

    fn close(&self) -> Result<()> {
        self.checkpoint()?;
        let open = {
            let mut guard = self.open.write();
            *self.latest_snapshot.write() = None;
            guard.take()
        };
        // Wait for a running compaction, which stops after its current step.
        let _compacted = self.compacting.lock();
        // Drop the last handles, which stops fjall's threads and releases its file lock.
        open.map(drop).ok_or_else(|| closed_error(Kind::Fjall))
    }
}

impl fmt::Debug for Fjall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fjall").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// A view of the engine. It does not hold a database handle, so that the engine can be closed while views are open.
struct FjallView {
    open: Arc<RwLock<Option<Open>>>,
    snapshot: Arc<Snapshot>,
}

impl View for FjallView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        get(&self.snapshot, &handles(&self.open)?.keyspace, key)
    }

    fn scan(&self, range: KeyRange, order: Order) -> Box<dyn Iterator<Item = Result<Pair>> + Send + '_> {
        let open = match handles(&self.open) {
            Ok(open) => open,
            Err(error) => return Box::new(std::iter::once(Err(error))),
        };
        match encode_range(range) {
            Some(range) => {
                decode_records(self.snapshot.range(&open.keyspace, range).map(Guard::into_inner), order)
            }
            None => Box::new(std::iter::empty()),
        }
    }
}

/// A range of keys as fjall stores them.
type EncodedRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Returns `None` if the range can't contain any keys.
fn encode_range(range: KeyRange) -> Option<EncodedRange> {
    let range = clamp_bounds(range);
    let encode = |bound: Bound<Bytes>| bound.map(|key| encode_key(&key).into_owned());
    (!is_empty_range(&range)).then(|| (encode(range.0), encode(range.1)))
}

/// Decodes the records of a range, which are in ascending order. The returned iterator ends after the first error.
fn decode_records(
    mut records: impl DoubleEndedIterator<Item = Result<(Slice, Slice), FjallError>> + Send + 'static,
    order: Order,
) -> Box<dyn Iterator<Item = Result<Pair>> + Send> {
    let mut failed = false;
    Box::new(std::iter::from_fn(move || {
        if failed {
            return None;
        }
        let record = match order {
            Order::Ascending => records.next(),
            Order::Descending => records.next_back(),
        }?;
        failed = record.is_err();
        let pair = record.map(|(key, value)| (decode_key(&key), to_bytes(value)));
        Some(pair.map_err(|error| convert(error, || "scanning".into())))
    }))
}

/// Reads a key. Returns `None` if the key is too long, because fjall would panic.
fn get(snapshot: &Snapshot, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>> {
    if key.len() > ENGINE_KEY_BYTES_MAX {
        return Ok(None);
    }
    let value = snapshot.get(keyspace, encode_key(key).as_ref());
    Ok(value.map_err(|error| convert(error, || "reading a key".into()))?.map(to_bytes))
}

/// Encodes a key. fjall does not accept empty keys, so a zero byte is prepended to the empty key and to all keys that
/// start with a zero byte. The encoded keys are distinct and have the same order as the original ones: "" < 00 < 00 00
/// < 01 becomes 00 < 00 00 < 00 00 00 < 01.
fn encode_key(key: &[u8]) -> Cow<'_, [u8]> {
    match key.first() {
        Some(first) if *first != 0 => key.into(),
        _ => [&[0], key].concat().into(),
    }
}

fn decode_key(encoded: &[u8]) -> Bytes {
    Bytes::copy_from_slice(encoded.strip_prefix(&[0]).unwrap_or(encoded))
}

fn to_bytes(slice: Slice) -> Bytes {
    Bytes::copy_from_slice(&slice)
}

fn io_error(operation: impl Into<String>, source: std::io::Error) -> Error {
    Error::Io { engine: Kind::Fjall, operation: operation.into(), source }
}

fn convert(error: FjallError, operation: impl FnOnce() -> String) -> Error {
    use std::io::ErrorKind;
    let corrupt = |message: String| Error::Corrupt { engine: Kind::Fjall, message };
    match error {
        // These errors mean that a file is truncated or malformed, not that the disk failed.
        FjallError::Io(source) | FjallError::Storage(LsmError::Io(source))
            if matches!(source.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData) =>
        {
            corrupt(format!("{}: {source}", operation()))
        }
        FjallError::Io(source) | FjallError::Storage(LsmError::Io(source)) => io_error(operation(), source),
        FjallError::Poisoned => io_error(
            operation(),
            std::io::Error::other(
                "an earlier write, fsync, flush or merge failed; see the first error in the log",
            ),
        ),
        FjallError::Locked => {
            Error::Refused(format!("fjall: {}: the files are in use by another process", operation()))
        }
        FjallError::InvalidVersion(Some(version)) => Error::Refused(format!(
            "fjall: {}: the files have format {version:?}; this program reads V3",
            operation()
        )),
        FjallError::Storage(error) => corrupt(format!("{}: {error}", operation())),
        FjallError::JournalRecovery(_)
        | FjallError::InvalidVersion(None)
        | FjallError::Decompress(_)
        | FjallError::InvalidTrailer
        | FjallError::InvalidTag(_)
        | FjallError::Unrecoverable => corrupt(format!("{}: {error}", operation())),
        // Treat unknown errors like I/O errors, because the engine's state is unknown in both cases.
        other => io_error(operation(), std::io::Error::other(other)),
    }
}

#[cfg(test)]
mod tests;
