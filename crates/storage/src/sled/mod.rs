//! The sled 0.34 storage engine: a log-structured B-link tree.
//!
//! This module makes up for six things that sled lacks:
//! - **Durability.** sled uses `sync_file_range` instead of fsync, and does not sync blob files at all, so its
//!   `flush()` does not make data durable. Worse, sled overwrites a segment as soon as it *believes* that the contents
//!   are safe elsewhere. In a test without the measures below (`tests/system/rust/power_loss_engine.rs`), 30000 batches were
//!   written and all files were fsynced. Then 3000 more batches were written, and the power was cut. All 30000 batches
//!   were lost. With large values, sled panicked when it opened the remaining files.
//!
//!   Therefore, this module sets the inode flag for synchronous writes (`chattr +S`) on the files, which makes every
//!   write as durable as sled believes it to be. If the file system does not support this flag, the engine refuses to
//!   open. Periodic flushes are disabled (`flush_every_ms(None)`), because each write then costs a sync.
//!   In addition, a checkpoint fsyncs every file and directory.
//! - **Snapshots.** While views are open, [`Preimages`] keeps the old values of the keys that the views cover.
//! - **Ordered recovery.** Segments may reach the disk in any order, so after a power loss, a batch may be missing
//!   although a later one exists. Therefore, `recovers_prefix` returns false, and the layer above replays its log. Each
//!   batch is still atomic, because a start rolls back a [failed one](failed_batch).
//! - **Backpressure.** sled deadlocks if too many of its writes are queued. So batches are collected in a [buffer], which the
//!   [writer] applies as one.
//! - **A bound on its cache**, if values are large. These are kept in [another file](values).
//! - **Detection of corruption.** sled takes a corrupted message for a torn write, and destroys the data after it. So the
//!   files are [checked](check) first, and a [salvage] reads them without sled.
//!
//! Opening the engine reads sled's whole log and needs memory in proportion to the amount of data. If the disk has
//! failed, sled panics when it is dropped. So if the last sync has failed, this module leaks the handle instead. The
//! process exits after such an error anyway.
//!
//! # Locks
//! The lock order is `checkpoint`, `writer`, then `state`.
//!
//! `writer` serialises batches and the opening of views. Before a batch is applied, the old values of its keys are read
//! while readers continue. The lock ensures that no other batch changes these values in the meantime. It costs nothing,
//! because sled applies only one batch at a time anyway.
//!
//! `state` is locked exclusively while a batch is applied. Each read and each chunk of a scan takes a shared lock, so
//! that the tree does not change while it is being read, and the space of a large value is not reused.

mod buffer;
pub(super) mod check;
mod compaction;
#[cfg(test)]
mod damage_tests;
mod failed_batch;
mod log;
mod note;
mod pages;
pub(super) mod salvage;
mod tree;
mod values;
mod view;
mod writer;

use std::collections::HashSet;
use std::fmt;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::os;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use sled::{Db, Error as SledError, IVec};

use super::durable_mark::DurableMark;
use super::preimages::{Preimages, ViewId};
use super::{
    Effort, Engine, Error, Kind, Obstacle, Options, Result, Sizes, View, Write, check_keys, closed_error,
    corruption_marker, engine_dir,
};
use buffer::Buffer;
pub(super) use failed_batch::FailedBatch;
use values::{Reference, Space, ValueFile};
use view::SledView;
use writer::Writer;

/// Number of attempts after which a read reports corruption.
///
/// A retry helps if the corrupted page is not the one that was requested. A read in sled also completes the page splits
/// and merges that it encounters. If this writes a page, sled moves another page out of a nearly free segment
/// (`PageCache::replace`). If that other page is corrupted, the read fails although the requested data is intact. A
/// retry succeeds, because the write is already done and sled does not try to move the corrupted page again.
const READ_ATTEMPTS_MAX: usize = 4;

/// How long to wait for sled's file lock when the engine is opened. sled's background threads may hold the lock for a
/// moment after the last handle was dropped.
const LOCK_WAIT: Duration = Duration::from_secs(2);

/// The engine makes a checkpoint of its own once replaced values take up this much of their file. Short log entries can replace large
/// values, so the node's checkpoints may be too rare.
const REPLACED_BYTES_MAX: u64 = 64 << 20;

pub(super) struct Sled {
    dir: PathBuf,
    cache_bytes: u64,
    shared: Arc<Shared>,
    checkpoint: Mutex<SyncedBlobs>,
    mark: DurableMark,
    /// Whether the log may have records after the number of the last checkpoint.
    has_new_records: AtomicBool,
}

/// Files in the `blobs` directory that do not have to be fsynced again. sled stores each value above about 128 KiB in
/// its own file, which it writes once and never changes. If there are many such files, fsyncing all of them at each
/// checkpoint would take seconds.
#[derive(Default)]
struct SyncedBlobs(HashSet<PathBuf>);

struct Shared {
    dir: PathBuf,
    /// The first error from a write or sync, if any. After an error, sled must not be used for writes: after some
    /// errors, such as a full disk during a large write, the next write would wait forever for a buffer that is never
    /// completed. The first error is kept so that every later call can report the original reason.
    failed: OnceLock<String>,
    values: ValueFile,
    writer: Mutex<Writer>,
    state: RwLock<State>,
}

struct State {
    /// The database handle, or `None` if the engine is closed.
    db: Option<Db>,
    buffer: Buffer,
    preimages: Preimages,
}

impl Sled {
    pub(super) fn open(dir: &Path, options: &Options) -> Result<Sled> {
        let config =
            sled::Config::new().path(dir).cache_capacity(options.engine_cache_bytes).flush_every_ms(None);
        make_synchronous(dir)?;
        remove_unfinished_snapshots(dir)
            .map_err(|error| io_error(format!("preparing {}", dir.display()), error))?;
        let deadline = Instant::now() + LOCK_WAIT;
        let db = loop {
            match config.open() {
                Err(SledError::Io(error)) if is_lock_held(&error) => {
                    if Instant::now() >= deadline {
                        return Err(Error::Refused(format!(
                            "sled: the files in {} are in use by another process",
                            dir.display()
                        )));
                    }
                    std::thread::sleep(Duration::from_millis(20));
                }
                other => {
                    break other.map_err(|error| convert(error, || format!("opening {}", dir.display())))?;
                }
            }
        };
        let values = ValueFile::open(dir, true)?;
        let writer = Writer::open(&db, dir, &values)
            .map_err(|error| convert(error, || format!("opening {}", dir.display())))?;
        let mark = DurableMark::open(dir).map_err(|error| io_error("opening checkpoint.rushkv", error))?;
        // If the old values that open views need exceed this limit, the oldest views expire.
        let preimages = Preimages::new(options.write_buffer_bytes as usize);
        let state = State { db: Some(db), buffer: Buffer::default(), preimages };
        Ok(Sled {
            dir: dir.to_path_buf(),
            cache_bytes: options.engine_cache_bytes,
            shared: Arc::new(Shared {
                dir: dir.to_path_buf(),
                failed: OnceLock::new(),
                values,
                writer: Mutex::new(writer),
                state: RwLock::new(state),
            }),
            checkpoint: Mutex::default(),
            mark,
            has_new_records: AtomicBool::new(true),
        })
    }

    /// Appends the number of a new checkpoint to sled's log, after all batches so far, and flushes it. Returns `None` if the last
    /// number already follows them. Also returns the values that these batches have replaced.
    fn flush_checkpoint(&self, db: &Db) -> Result<(Option<u64>, Vec<Reference>)> {
        let mut writer = self.shared.writer.lock();
        writer.write_buffer(&self.shared)?;
        let has_new_records = self.has_new_records.swap(false, Ordering::Relaxed);
        let numbered = has_new_records.then(|| writer.note_checkpoint(db)).transpose();
        // Keep the lock: if a batch failed before this flush, the flush could wait for ever for that batch's buffer.
        let flushed = numbered.and_then(|number| db.flush().map(|_| (number, writer.take_replaced())));
        self.shared.record_failure(flushed.map_err(|error| convert(error, || "checkpointing".into())))
    }
}

impl Shared {
    /// Returns an error if an earlier write or sync has failed.
    fn check_not_failed(&self) -> Result<()> {
        match self.failed.get() {
            None => Ok(()),
            Some(first) => {
                let why = format!("an earlier write or sync failed: {first}");
                Err(io_error("writing", std::io::Error::other(why)))
            }
        }
    }

    fn record_failure<T>(&self, written: Result<T>) -> Result<T> {
        if let Err(error @ (Error::Io { .. } | Error::Corrupt { .. })) = &written {
            self.failed.get_or_init(|| {
                if matches!(error, Error::Corrupt { .. }) {
                    corruption_marker::write(&self.dir, error);
                }
                error.to_string()
            });
        }
        written
    }
}

impl State {
    fn db(&self) -> Result<&Db> {
        self.db.as_ref().ok_or_else(|| closed_error(Kind::Sled))
    }

    fn get(&self, key: &[u8], values: &ValueFile) -> Result<Option<Bytes>> {
        let db = self.db()?;
        match self.buffer.get(key) {
            Some(value) => Ok(value.clone()),
            None => stored(db, key)?.map(|stored| values.resolve(key, &stored)).transpose(),
        }
    }

    fn value_bytes(&self, key: &[u8]) -> Result<usize> {
        let db = self.db()?;
        match self.buffer.get(key) {
            Some(value) => Ok(value.as_ref().map_or(0, Bytes::len)),
            None => Ok(stored(db, key)?.map_or(0, |stored| values::value_bytes(&stored))),
        }
    }

    fn check(&self, view: ViewId) -> Result<()> {
        if self.preimages.is_expired(view) {
            return Err(Error::ViewExpired { engine: Kind::Sled });
        }
        Ok(())
    }
}

impl Engine for Sled {
    fn kind(&self) -> Kind {
        Kind::Sled
    }

    fn recovers_prefix(&self) -> bool {
        false
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.shared.state.read().get(key, &self.shared.values)
    }

    fn value_bytes(&self, key: &[u8]) -> Result<usize> {
        self.shared.state.read().value_bytes(key)
    }

    fn write(&self, writes: &[Write]) -> Result<()> {
        check_keys(writes, Kind::Sled)?;
        let mut writer = self.shared.writer.lock();
        self.shared.check_not_failed()?;
        let mut kept = Vec::new();
        {
            let state = self.shared.state.read();
            for write in writes {
                if state.preimages.needs_preimage(write.key()) {
                    kept.push((write.key().clone(), state.get(write.key(), &self.shared.values)?));
                }
            }
        }
        self.has_new_records.store(true, Ordering::Relaxed);
        let mut state = self.shared.state.write();
        state.db()?;
        state.preimages.record(kept);
        state.buffer.add(writes);
        let is_full = state.buffer.is_full();
        drop(state);
        if is_full {
            writer.write_buffer(&self.shared)?;
        }
        let needs_checkpoint = writer.replaced_bytes() >= REPLACED_BYTES_MAX;
        drop(writer);
        if needs_checkpoint { self.checkpoint() } else { Ok(()) }
    }

    fn set_cluster_version(&self, version: u32) {
        self.shared.values.set_cluster_version(version);
    }

    fn cluster_version(&self) -> u32 {
        self.shared.values.cluster_version()
    }

    fn view(&self) -> Result<Box<dyn View>> {
        self.view_of(Bytes::new())
    }

    fn view_of(&self, prefix: Bytes) -> Result<Box<dyn View>> {
        let _writer = self.shared.writer.lock();
        let mut state = self.shared.state.write();
        state.db()?;
        let view_id = state.preimages.open_view(prefix);
        Ok(Box::new(SledView { shared: self.shared.clone(), view_id }))
    }

    fn checkpoint(&self) -> Result<()> {
        // Run only one checkpoint at a time. A second one needs its own flush, but can skip the blob files that the
        // first one has already fsynced.
        let mut synced = self.checkpoint.lock();
        let db = self.shared.state.read().db()?.clone();
        let (number, replaced) = self.flush_checkpoint(&db)?;
        self.shared.record_failure(
            synced.sync(&self.dir).map_err(|error| io_error("syncing the engine's files", error)),
        )?;
        if let Some(number) = number {
            self.mark.write(number).map_err(|error| io_error("writing checkpoint.rushkv", error))?;
        }
        let freed = Space::of(replaced.into_iter().map(Reference::extent));
        // Writers can go on while the blocks are released, because none of them can get this space yet.
        self.shared.values.release(&freed);
        self.shared.writer.lock().space.add(&freed);
        Ok(())
    }

    fn compact(&self, _live_bytes: u64, _effort: Effort) -> Result<Option<Obstacle>> {
        self.fill_segment()?;
        // This frees the space of the replaced values.
        self.checkpoint().map(|()| None)
    }

    /// Returns the size of sled's main file. This file contains the small records and hardly ever shrinks.
    fn reusable_file_bytes(&self) -> u64 {
        std::fs::metadata(self.dir.join("db")).map_or(0, |metadata| metadata.blocks() * 512)
    }

    fn sizes(&self) -> Result<Sizes> {
        let preimage_bytes = {
            let state = self.shared.state.read();
            state.db()?;
            state.preimages.bytes() as u64
        };
        let disk_bytes = engine_dir::disk_bytes(&self.dir)
            .map_err(|error| io_error("measuring the engine's files", error))?;
        // sled does not report the size of its cache, so estimate it: it can't be larger than the data.
        Ok(Sizes { disk_bytes, memory_bytes: disk_bytes.min(self.cache_bytes) + preimage_bytes })
    }

    fn close(&self) -> Result<()> {
        self.checkpoint()?;
        let mut writer = self.shared.writer.lock();
        // Another thread may have written since the checkpoint.
        writer.write_buffer(&self.shared)?;
        let db = self.shared.state.write().db.take().ok_or_else(|| closed_error(Kind::Sled))?;
        release(db, &self.dir, &self.shared)
    }
}

impl Drop for Sled {
    fn drop(&mut self) {
        // There is no caller to report errors to.
        let _ = self.shared.writer.lock().write_buffer(&self.shared);
        // This is the last database handle, because views only hold `shared`.
        if let Some(db) = self.shared.state.write().db.take() {
            let _ = release(db, &self.dir, &self.shared);
        }
    }
}

/// Returns the value that sled has for a key, regardless of the buffer.
fn stored(db: &Db, key: &[u8]) -> Result<Option<IVec>> {
    retry_read(|| db.get(key).map_err(|error| convert(error, || "reading a key".into())))
}

/// Sets the inode flag for synchronous writes on the directories and on the file that sled updates in place. New files
/// inherit the flag from their directory.
///
/// # Errors
/// [`Error::Refused`] if the file system does not support the flag. In-memory file systems are accepted without it,
/// because they lose all data in a power loss anyway.
fn make_synchronous(dir: &Path) -> Result<()> {
    let io = |error| io_error(format!("preparing {}", dir.display()), error);
    let blobs = dir.join("blobs");
    std::fs::create_dir_all(&blobs).map_err(io)?;
    let mark = |path: &Path| os::set_synchronous(&File::open(path)?, true);
    let is_inherited = || -> std::io::Result<bool> {
        let path = dir.join("probe");
        let is_synchronous = os::is_synchronous(&File::create(&path)?);
        std::fs::remove_file(&path)?;
        is_synchronous
    };
    let marked = mark(dir).and_then(|()| mark(&blobs)).and_then(|()| match mark(&dir.join("db")) {
        Err(error) if error.kind() == ErrorKind::NotFound => is_inherited(),
        marked => marked.and_then(|()| is_inherited()),
    });
    let why = match marked {
        Ok(true) => return Ok(()),
        Ok(false) => "new files do not inherit the flag".to_string(),
        Err(error) if error.kind() == ErrorKind::StorageFull => return Err(io(error)),
        Err(error) => error.to_string(),
    };
    if os::is_in_memory(dir).map_err(io)? {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "sled: the file system of {} does not support synchronous files (chattr +S: {why}); without them, a \
         power loss can destroy all of sled's data; set storage.engine = \"fjall\", or use ext4",
        dir.display()
    )))
}

/// Deletes unfinished snapshots of sled's page table. sled writes a snapshot when it opens. If that write is
/// interrupted, sled mistakes the unfinished file for the newest snapshot at the next start and reports corruption,
/// because its filter for unfinished files looks for an obsolete file name. Deleting the file loses no data, because
/// the log contains everything that the snapshot would have held.
fn remove_unfinished_snapshots(dir: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            std::fs::remove_file(path)?;
        }
    }
    File::open(dir)?.sync_all()
}

/// Drops the last database handle. If the disk has failed, leaks the handle instead, because dropping it could panic or
/// hang: when sled is dropped, it flushes its data and unwraps the result of the fsync.
fn release(db: Db, dir: &Path, shared: &Shared) -> Result<()> {
    let synced = shared.check_not_failed().and_then(|()| {
        db.flush().map_err(|error| convert(error, || "flushing".into()))?;
        let file = File::open(dir.join("db")).and_then(|file| file.sync_all());
        file.map_err(|error| io_error("syncing the engine's files", error))
    });
    match synced {
        Ok(()) => drop(db),
        Err(_) => std::mem::forget(db),
    }
    synced
}

impl SyncedBlobs {
    fn sync(&mut self, dir: &Path) -> std::io::Result<()> {
        let blobs = dir.join("blobs");
        let mut seen = HashSet::new();
        engine_dir::sync_tree(dir, &mut |path| {
            if path.parent() != Some(&blobs) {
                return false;
            }
            seen.insert(path.to_path_buf());
            self.0.contains(path)
        })?;
        self.0 = seen;
        Ok(())
    }
}

impl fmt::Debug for Sled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // sled's own `Debug` prints the whole tree.
        f.debug_struct("Sled").field("dir", &self.dir).finish_non_exhaustive()
    }
}

fn to_bytes(value: &IVec) -> Bytes {
    Bytes::copy_from_slice(value)
}

/// Returns true if the error means that sled's file lock is already held. sled only reports this in the error's text.
fn is_lock_held(error: &std::io::Error) -> bool {
    error.to_string().contains("could not acquire lock")
}

fn io_error(operation: impl Into<String>, source: std::io::Error) -> Error {
    Error::Io { engine: Kind::Sled, operation: operation.into(), source }
}

/// Retries a read that reports corruption, for up to [`READ_ATTEMPTS_MAX`] attempts in total. Logs each corruption
/// error, because the disk has returned bad data even if a retry succeeds.
fn retry_read<T>(mut read: impl FnMut() -> Result<T>) -> Result<T> {
    let mut result = read();
    for _ in 1..READ_ATTEMPTS_MAX {
        let Err(error @ Error::Corrupt { .. }) = &result else { break };
        tracing::warn!(%error, "read found a corrupted page, possibly not the requested one; retrying");
        result = read();
    }
    result
}

fn convert(error: SledError, operation: impl FnOnce() -> String) -> Error {
    let corrupt = |message: String| Error::Corrupt { engine: Kind::Sled, message };
    match error {
        // These errors mean that a file is truncated or malformed, not that the disk failed.
        SledError::Io(source)
            if matches!(source.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData) =>
        {
            corrupt(format!("{}: {source}", operation()))
        }
        SledError::Io(source) => io_error(operation(), source),
        SledError::Corruption { at, .. } => corrupt(format!("{}: checksum mismatch at {at:?}", operation())),
        // sled returns "Unsupported" for files that were written by another version or with other settings.
        SledError::Unsupported(message) => Error::Refused(format!("sled: {}: {message}", operation())),
        // sled's invariants are violated, so its state in memory can't be trusted.
        error @ (SledError::ReportableBug(_) | SledError::CollectionNotFound(_)) => {
            io_error(operation(), std::io::Error::other(error.to_string()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Batch;

    const OPTIONS: Options =
        Options { record_cache_bytes: 0, engine_cache_bytes: 1 << 20, write_buffer_bytes: 64 << 20 };

    #[test]
    fn corruption_is_reported_after_all_attempts_and_other_errors_immediately() {
        let reads_until = |ends_at: usize, error: fn() -> Error| {
            let mut reads = 0;
            let result = retry_read(|| {
                reads += 1;
                if reads < ends_at { Err(error()) } else { Ok(()) }
            });
            (reads, result.is_ok())
        };
        let corrupt = || Error::Corrupt { engine: Kind::Sled, message: "checksum mismatch".into() };
        assert_eq!(reads_until(1, corrupt), (1, true));
        assert_eq!(reads_until(READ_ATTEMPTS_MAX, corrupt), (READ_ATTEMPTS_MAX, true));
        assert_eq!(reads_until(READ_ATTEMPTS_MAX + 1, corrupt), (READ_ATTEMPTS_MAX, false));
        assert_eq!(reads_until(2, || Error::ViewExpired { engine: Kind::Sled }), (1, false));
    }

    #[test]
    fn after_a_failure_nothing_is_written_and_the_first_error_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let sled = Sled::open(dir.path(), &OPTIONS).unwrap();
        let full = std::io::Error::from(ErrorKind::StorageFull);
        let text = full.to_string();
        assert!(sled.shared.record_failure::<()>(Err(io_error("applying a batch", full))).is_err());
        assert!(
            sled.shared
                .record_failure::<()>(Err(io_error("flushing", std::io::Error::other("later"))))
                .is_err()
        );
        let mut batch = Batch::default();
        batch.put("k", "v");
        for refused in [sled.apply(batch), sled.checkpoint(), sled.close()] {
            let refused = refused.unwrap_err().to_string();
            assert!(refused.contains(&text) && !refused.contains("later"), "{refused}");
        }
    }

    #[test]
    fn compaction_deletes_the_files_of_deleted_large_values() {
        let dir = tempfile::tempdir().unwrap();
        let sled = Sled::open(dir.path(), &OPTIONS).unwrap();
        let keys = || (0..20).map(|n| format!("key {n}"));
        for key in keys() {
            let mut batch = Batch::default();
            batch.put(key, vec![7; 256 * 1024]);
            sled.apply(batch).unwrap();
        }
        let large = || sled.sizes().unwrap().disk_bytes - sled.reusable_file_bytes();
        assert!(large() > 20 * 256 * 1024);
        for key in keys() {
            let mut batch = Batch::default();
            batch.delete(key);
            sled.apply(batch).unwrap();
            // sled applies a batch in a random order, which decides whether it merges an empty page now or at the next read.
            sled.checkpoint().unwrap();
        }
        sled.compact(0, Effort::Thorough).unwrap();
        assert!(large() < 1024 * 1024, "{}", large());
        let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
        let view = sled.view().unwrap();
        assert_eq!(
            view.scan(all, crate::Order::Ascending).count(),
            0,
            "the records that filled the segment are not visible"
        );
    }
}
