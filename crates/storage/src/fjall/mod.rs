//! The fjall storage engine: a log-structured merge tree for each replica, and one journal for all of them.
//! `docs/decisions/storage-engines.md` explains the design.
//!
//! # Why recovery restores a prefix of the batches
//! [`Engine::recovers_prefix`] returns true because of how fjall 3.1.14 works:
//! - The order of the batches in the journal is the order in which they took effect (`commit` in `batch/mod.rs`).
//! - Replay stops at the first incomplete batch (`journal/batch_reader.rs`), and gives each tree what its tables lack.
//! - Tables only contain batches that are durable in the journal, because [`Db::seal`] fsyncs it first. fjall's own fsync
//!   does not cover a memtable that is sealed just before the flush starts.
//! - A journal is fsynced before the next one is created, and deleted once all trees have flushed its batches.
//!
//! There are two exceptions, which the module [`journal`] handles:
//! - After a power loss, a page may be missing from the *middle* of a batch that was never fsynced.
//! - After a failed fsync, replay may read data from the page cache that never reached the disk.
//!
//! fjall also takes some corruption for the result of a crash, so [`check`] reads the files before it does.
//!
//! # Merges
//! RushKV decides when to seal memtables, and what to merge ([`merge_plan`]). This needs parts of fjall that it does not
//! document, which only [`internals`] uses.

pub(super) mod check;
mod compaction;
mod encoding;
mod gaps;
mod internals;
pub(super) mod journal;
mod journal_starts;
mod keyspaces;
mod merge_filter;
mod merge_plan;
pub(super) mod salvage;
mod scan;
mod snapshots;
mod trees;
mod version;
mod view;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use fjall::{CompressionType, Database, Error as FjallError, LsmError, OwnedWriteBatch, PersistMode};
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::durable_mark::DurableMark;
use super::{
    Effort, Engine, Error, Kind, Obstacle, Options, Result, Sizes, View, Write, check_keys, closed_error,
    corruption_marker, engine_dir,
};
use encoding::{DELETED, EMPTY, encode_key, encode_value};
use internals::Lsm;
use journal::{JournalTail, WriteBack};
use merge_filter::MergeFilters;
use snapshots::Snapshots;
use trees::{EDGE_KEYS, LIST_KEY, Tree, Trees};
use view::{LongView, ShortView};

/// Free space that the memtables must have for [`Engine::is_ready`] to return true. A reserve is necessary because
/// several threads may see the same free space and then all write.
const READY_BYTES: u64 = 2 << 20;

/// Number of sealed memtables in a tree at which writers wait. At fjall's own limit, they would not notice a failed flush.
const SEALED_MEMTABLES_MAX: usize = 2;

/// From this many overlapping tables in level 0 on, writers are limited to [`DELAYED_BYTES_PER_S`], and to half as
/// much with each further table. They stop at the second number, before fjall's own limit of 20.
const BACKLOG_DELAYED: usize = 11;
const BACKLOG_MAX: usize = 18;
const DELAYED_BYTES_PER_S: u64 = 128 << 20;

/// Approximate space that a write takes in a memtable, in addition to its key and value.
const MEMTABLE_ENTRY_BYTES: usize = 64;

/// The journal is written back in pieces of this size. Many megabytes at once would hold up the fsyncs of the log.
const WRITE_BACK_BYTES: u64 = 1 << 20;

/// A piece of a received replica fits into one blob file, and its fsync hardly delays those of the log.
const LOAD_BYTES: u64 = 3 << 20;

/// How many sequence numbers a start skips. fjall does not recover those with which it has created and deleted keyspaces, and
/// it reuses their ids. So an old deletion could override a new keyspace.
const SEQUENCE_GAP: u64 = 1 << 16;

/// A slow scan flushes only if the memtables have this many entries. Otherwise, clients could cause a flush for each write.
const EARLY_FLUSH_ENTRIES_MIN: usize = 4096;

/// Maximum number of tables and blob files that stay open.
const CACHED_FILES_MAX: u64 = 900;

/// Polling interval of threads that wait for flushes and merges.
const WAIT_STEP: Duration = Duration::from_millis(5);

pub(super) struct Fjall {
    handle: Handle,
}

/// The database, until the engine is closed.
#[derive(Clone)]
struct Handle(Arc<RwLock<Option<Arc<Db>>>>);

impl Handle {
    fn get(&self) -> Result<Arc<Db>> {
        self.0.read().clone().ok_or_else(|| closed_error(Kind::Fjall))
    }
}

type Committing<'a> = MutexGuard<'a, ()>;

/// An open database. Lock order: `merging`, `committing`, and then any one of the others.
struct Db {
    dir: PathBuf,
    /// Total size at which the memtables of all trees are sealed.
    memtable_bytes: u64,
    unsealed_bytes: AtomicU64,
    mark: DurableMark,
    write_back: WriteBack,
    /// Each operation that may keep a writer waiting for the disk has a clone: see `docs/internals/disk-waits.md`.
    busy: Arc<()>,
    /// The highest number of overlapping tables in a level 0.
    backlog: AtomicUsize,
    /// Writers serve their delays in turn.
    delaying: Mutex<()>,
    committing: Mutex<()>,
    merging: Mutex<()>,
    filters: Arc<MergeFilters>,
    merger: Mutex<Option<JoinHandle<()>>>,
    /// Set when memtables are sealed. The merge thread clears it.
    is_flushing: AtomicBool,
    has_failed: AtomicBool,
    is_closing: AtomicBool,
    snapshots: Snapshots,
    trees: RwLock<Arc<Trees>>,
    database: Database,
}

impl Fjall {
    /// Opens a database that is new, or has passed [`check::check`].
    pub(super) fn open(dir: &Path, options: &Options) -> Result<Fjall> {
        // Connections may use half of the open files, and merges need some, too.
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
        let filters = Arc::new(MergeFilters::default());
        let open_database = || {
            let filters = filters.clone();
            Database::builder(dir)
                .cache_size(options.engine_cache_bytes)
                .max_cached_files(Some((files / 4).clamp(10, CACHED_FILES_MAX) as usize))
                .manual_journal_persist(true)
                // Disable compression, so that the module `journal` can repair the journal without a decompressor. The
                // larger size does not matter, because journals are short-lived.
                .journal_compression(CompressionType::None)
                // fjall must not seal memtables by itself.
                .max_journaling_size(u64::MAX)
                .worker_threads(1)
                .with_compaction_filter_factories(Arc::new(move |_| Some(filters.clone())))
                .open()
        };
        let opening = || format!("opening {}", dir.display());
        std::fs::create_dir_all(dir).map_err(|error| io_error(opening(), error))?;
        // fjall needs this empty file once it has created a database.
        if dir.join("version").exists() && !dir.join("lock").exists() {
            std::fs::write(dir.join("lock"), "").map_err(|error| io_error(opening(), error))?;
        }
        let mark = DurableMark::open(dir).map_err(|error| io_error(opening(), error))?;
        let durable = DurableMark::read(dir).map_err(|error| io_error(opening(), error))?;
        // Do this before fjall reads the journal, because fjall treats everything that it recovers as durable.
        let rewritten = journal::rewrite_undurable(dir, durable);
        let bytes = rewritten.map_err(|error| io_error("rewriting the end of the journal", error))?;
        if bytes > 0 {
            tracing::info!(bytes, "rewrote the end of the journal, which may not have been durable");
        }
        let database = match open_database() {
            Err(error @ FjallError::JournalRecovery(_)) => {
                repair_journal(dir, durable, &convert(error, opening))?;
                open_database()
            }
            opened => opened,
        };
        let database = database.map_err(|error| convert(error, opening))?;
        let trees = Trees::open(&database)?;
        internals::skip_sequence_numbers(&database, SEQUENCE_GAP);
        let db = Arc::new(Db {
            dir: dir.to_path_buf(),
            // fjall also keeps the last flushed memtables, and the active ones.
            memtable_bytes: options.write_buffer_bytes / (SEALED_MEMTABLES_MAX as u64 + 2),
            unsealed_bytes: trees.all().map(Lsm::memtable_bytes).sum::<u64>().into(),
            mark,
            write_back: WriteBack::start(dir).map_err(|error| io_error("starting a thread", error))?,
            busy: Arc::default(),
            backlog: AtomicUsize::new(0),
            delaying: Mutex::default(),
            committing: Mutex::default(),
            merging: Mutex::default(),
            filters,
            merger: Mutex::default(),
            is_flushing: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            snapshots: Snapshots::new(database.snapshot()),
            trees: RwLock::new(Arc::new(trees)),
            database,
        });

        db.delete_unused_trees()?;
        let (merged, is_suspect) = (db.clone(), matches!(corruption_marker::suspicion(dir), Ok(Some(_))));
        let merger = std::thread::Builder::new()
            .name("fjall:merge".into())
            .spawn(move || merged.run_merges(is_suspect));
        *db.merger.lock() = Some(merger.map_err(|error| io_error("starting a thread", error))?);
        Ok(Fjall { handle: Handle(Arc::new(RwLock::new(Some(db)))) })
    }

    /// Waits for the current step of merges. Dropping the database then releases its file lock.
    fn stop(&self) {
        let Some(db) = self.handle.0.write().take() else { return };
        db.is_closing.store(true, Relaxed);
        let merger = db.merger.lock().take();
        // A panic has already been reported.
        drop(merger.inspect(|it| it.thread().unpark()).map(JoinHandle::join));
        drop(db.merging.lock());
    }
}

impl Drop for Fjall {
    fn drop(&mut self) {
        self.stop();
    }
}

/// fjall's worker thread can outlive the database, and would write the rest of the journal's buffer after the file lock is
/// released.
impl Drop for Db {
    fn drop(&mut self) {
        // Nothing depends on these bytes, because they were never checkpointed.
        let _ = self.database.persist(PersistMode::Buffer);
    }
}

impl Db {
    fn trees(&self) -> Arc<Trees> {
        self.trees.read().clone()
    }

    fn write(&self, writes: &[Write]) -> Result<()> {
        let (trees, mut bytes) = (self.trees(), 0);
        let mut batch = OwnedWriteBatch::with_capacity(self.database.clone(), writes.len());
        for write in writes {
            let tree = trees.of(write.key());
            // Without merges, fjall would soon stop the writers of all trees.
            if let Some(why) = tree.merge_failure.get().filter(|_| tree.lsm.level0_runs() >= BACKLOG_DELAYED)
            {
                return Err(Error::Corrupt {
                    engine: Kind::Fjall,
                    message: format!("merges have stopped: {why}"),
                });
            }
            bytes += (MEMTABLE_ENTRY_BYTES + write.key().len()) as u64;
            match write {
                Write::Put(key, value) => {
                    bytes += value.len() as u64;
                    batch.insert(&tree.lsm.keyspace, encode_key(key).as_ref(), &*encode_value(value));
                }
                Write::Delete(key) => batch.insert(&tree.lsm.keyspace, encode_key(key).as_ref(), DELETED),
            }
        }
        self.wait_for_merges(bytes)?;
        let committing = self.committing.lock();
        for write in writes {
            if let Write::Put(key, _) = write {
                trees.of(key).gaps.lock().exclude(key);
            }
        }
        self.commit(&committing, batch)?;
        drop(committing);
        let before = self.unsealed_bytes.fetch_add(bytes, Relaxed);
        if before % WRITE_BACK_BYTES + bytes >= WRITE_BACK_BYTES {
            self.write_back.request();
        }
        // The others go on while the first writer at the limit waits for the disk, but only for a while.
        match before + bytes >= self.memtable_bytes
            && !(self.memtable_bytes..self.memtable_bytes / 4 * 5).contains(&before)
        {
            true => self.seal(self.memtable_bytes),
            false => Ok(()),
        }
    }

    fn commit(&self, _committing: &Committing<'_>, batch: OwnedWriteBatch) -> Result<()> {
        self.check_running()?;
        self.check(batch.commit(), "applying a batch")?;
        self.snapshots.publish(self.database.snapshot());
        Ok(())
    }

    /// Writes the list of trees, and the edge keys of some. Any write also lets go of the previous snapshot.
    fn touch<'a>(
        &self,
        committing: &Committing<'_>,
        edges: impl IntoIterator<Item = &'a Arc<Tree>>,
    ) -> Result<()> {
        let (trees, mut batch) = (self.trees(), self.database.batch());
        batch.insert(&trees.root().keyspace, LIST_KEY, &*encode_value(&trees.list()));
        for tree in edges.into_iter().filter(|tree| tree.can_be_merged()) {
            EDGE_KEYS.into_iter().for_each(|key| batch.insert(&tree.lsm.keyspace, key, EMPTY));
        }
        self.commit(committing, batch)
    }

    fn wait_for_merges(&self, bytes: u64) -> Result<()> {
        let Some(excess) = self.backlog.load(Relaxed).min(BACKLOG_MAX).checked_sub(BACKLOG_DELAYED) else {
            return Ok(());
        };
        let _turn = self.delaying.lock();
        std::thread::sleep(Duration::from_secs_f64(bytes as f64 / (DELAYED_BYTES_PER_S >> excess) as f64));
        self.wait_while(|| self.measure_backlog() >= BACKLOG_MAX)
    }

    fn measure_backlog(&self) -> usize {
        let trees = self.trees();
        let merged = trees.0.values().filter(|tree| tree.can_be_merged());
        let backlog = merged.map(|tree| tree.lsm.level0_runs()).max().unwrap_or(0);
        self.backlog.store(backlog, Relaxed);
        backlog
    }

    fn sealed_count(&self) -> usize {
        self.trees().all().map(Lsm::sealed_memtables).max().unwrap_or(0)
    }

    /// Seals the memtables of all trees, if they still have this size. A tree that was left out would keep the journal on disk.
    fn seal(&self, bytes_min: u64) -> Result<()> {
        journal::sync_ahead(&self.dir).map_err(|error| io_error("syncing the journal", error))?;
        let (_busy, _committing) = (self.busy.clone(), self.committing.lock());
        if self.unsealed_bytes.load(Relaxed) < bytes_min {
            return Ok(());
        }
        self.wait_while(|| self.sealed_count() >= SEALED_MEMTABLES_MAX)?;
        self.sync_journal()?;
        for lsm in self.trees().all() {
            self.check(lsm.seal(), "sealing a memtable")?;
        }
        self.unsealed_bytes.store(0, Relaxed);
        self.is_flushing.store(true, Relaxed);
        self.measure_backlog();
        self.merger.lock().iter().for_each(|merger| merger.thread().unpark());
        Ok(())
    }

    /// Writes all memtables to tables.
    fn flush(&self) -> Result<()> {
        self.wait_while(|| self.measure_backlog() >= BACKLOG_MAX)?;
        self.seal(0)?;
        let sealed = internals::next_sequence_number(&self.database);
        let is_left = |lsm: &Lsm| lsm.sealed_memtables() > 0 && lsm.flushed_until() < Some(sealed);
        self.wait_while(|| self.trees().all().any(is_left))
    }

    fn sync_journal(&self) -> Result<()> {
        let _busy = self.busy.clone();
        self.check(self.database.persist(PersistMode::SyncAll), "syncing the journal")
    }

    fn wait_while(&self, condition: impl Fn() -> bool) -> Result<()> {
        while condition() {
            self.check_running()?;
            // This call fails if fjall's thread has died.
            self.check(self.database.persist(PersistMode::Buffer), "waiting for a flush")?;
            std::thread::sleep(WAIT_STEP);
        }
        Ok(())
    }

    fn check_running(&self) -> Result<()> {
        match (self.is_closing.load(Relaxed), self.has_failed.load(Relaxed)) {
            (true, _) => Err(closed_error(Kind::Fjall)),
            (_, true) => Err(convert(FjallError::Poisoned, || "writing".into())),
            _ => Ok(()),
        }
    }

    /// Converts an error, and writes the corruption marker unless it is known to have another cause. fjall does not report
    /// what has poisoned it.
    fn check<T>(&self, result: Result<T, FjallError>, operation: &'static str) -> Result<T> {
        result.map_err(|error| {
            let is_poisoned = matches!(error, FjallError::Poisoned);
            let error = convert(error, || operation.into());
            if is_poisoned || matches!(error, Error::Corrupt { .. }) {
                corruption_marker::write(&self.dir, &error);
            }
            error
        })
    }
}

/// Repairs the journal after a failed replay by truncating it before a torn batch. Returns an error if that batch was
/// already durable, or if no torn batch was found.
fn repair_journal(dir: &Path, durable: u64, replay_error: &Error) -> Result<()> {
    let repaired = journal::cut_torn_batch(dir, durable);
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

impl Engine for Fjall {
    fn kind(&self) -> Kind {
        Kind::Fjall
    }

    fn recovers_prefix(&self) -> bool {
        true
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let db = self.handle.get()?;
        let snapshot = db.snapshots.current();
        db.trees().get(&snapshot, key)
    }

    fn value_bytes(&self, key: &[u8]) -> Result<usize> {
        let db = self.handle.get()?;
        let snapshot = db.snapshots.current();
        db.trees().value_bytes(&snapshot, key)
    }

    fn is_ready(&self) -> bool {
        self.handle.get().is_ok_and(|db| {
            db.unsealed_bytes.load(Relaxed) + READY_BYTES <= db.memtable_bytes
                && !db.is_flushing.load(Relaxed)
                && !internals::is_worker_merging(&db.database)
                && Arc::strong_count(&db.busy) == 1
                && db.backlog.load(Relaxed) < BACKLOG_DELAYED
        })
    }

    fn write(&self, writes: &[Write]) -> Result<()> {
        check_keys(writes, Kind::Fjall)?;
        self.handle.get()?.write(writes)
    }

    fn view(&self) -> Result<Box<dyn View>> {
        Ok(Box::new(ShortView {
            snapshot: self.handle.get()?.snapshots.current(),
            handle: self.handle.clone(),
        }))
    }

    fn long_view_of(&self, prefix: Bytes) -> Result<Box<dyn View>> {
        Ok(Box::new(LongView::open(self.handle.clone(), &prefix)?))
    }

    fn load_bytes(&self) -> usize {
        self.handle.get().map_or(0, |db| LOAD_BYTES.min(db.memtable_bytes / 4) as usize)
    }

    fn load(&self, prefix: &[u8], writes: &[Write], is_last: bool) -> Result<()> {
        check_keys(writes, Kind::Fjall)?;
        self.handle.get()?.load(prefix, writes, is_last)
    }

    fn drop_keyspace(&self, prefix: &[u8]) -> Result<bool> {
        self.handle.get()?.drop_keyspace(prefix)
    }

    fn merge_failure(&self, prefix: &[u8]) -> Option<String> {
        self.handle.get().ok()?.trees().of(prefix).merge_failure.get().cloned()
    }

    fn drop_old_values(&self, prefix: &[u8]) -> Result<()> {
        let db = self.handle.get()?;
        // A memtable has every write, and a table only the last one to each key.
        let entries =
            |(own, tree): (&Bytes, &Arc<Tree>)| own.starts_with(prefix).then(|| tree.lsm.memtable_entries());
        if db.trees().0.iter().filter_map(entries).sum::<usize>() >= EARLY_FLUSH_ENTRIES_MIN {
            db.flush()?;
        }
        Ok(())
    }

    fn checkpoint(&self) -> Result<()> {
        let db = self.handle.get()?;
        db.check_running()?;
        journal::sync_ahead(&db.dir).map_err(|error| io_error("syncing the journal", error))?;
        db.touch(&db.committing.lock(), [])?;
        let end = db.trees().list_end()?;
        db.sync_journal()?;
        // The checkpoint does not depend on this file, and must succeed on a full disk.
        if let Err(error) = journal_starts::record(&db.dir, end) {
            tracing::debug!(%error, "can't write journals.rushkv");
        }
        db.mark.write(end).map_err(|error| io_error("writing checkpoint.rushkv", error))
    }

    fn compact(&self, live_bytes: u64, effort: Effort) -> Result<Option<Obstacle>> {
        self.handle.get()?.compact(live_bytes, effort, merge_plan::STEP_BYTES)
    }

    fn sizes(&self) -> Result<Sizes> {
        let db = self.handle.get()?;
        let disk_bytes = engine_dir::disk_bytes(&db.dir)
            .map_err(|error| io_error("measuring the engine's files", error))?;
        // This excludes flushed memtables, which stay in memory during a merge, and while an older view is open.
        Ok(Sizes { disk_bytes, memory_bytes: internals::memory_bytes(&db.database) })
    }

    fn close(&self) -> Result<()> {
        self.checkpoint().map(|()| self.stop())
    }
}

impl fmt::Debug for Fjall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fjall").finish_non_exhaustive()
    }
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
            if matches!(
                source.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::InvalidData | ErrorKind::InvalidInput
            ) =>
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
