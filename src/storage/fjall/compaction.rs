//! Merges tables and rewrites blob files, in steps that each concern one tree. Only one step runs at a time, which bounds the
//! disk space that merges need.
//!
//! fjall does not let its users choose tables. So each [`Step`] is one of its strategies, with settings that leave it one choice.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use fjall::AbstractTree as _;
use lsm_tree::compaction::{CompactionStrategy, Leveled, PullDown};
use parking_lot::MutexGuard;

use super::trees::{BLOB_STEPS, Tree};
use super::{Db, WAIT_STEP, io_error};
use crate::storage::corruption_marker::MERGING;
use crate::storage::{Result, free_bytes};

const MIB: u64 = 1 << 20;

/// Number of tables in level 0 at which they are merged. More of them mean fewer bytes written, but slower reads.
pub(super) const LEVEL0_TABLES_MERGED: u8 = 8;
const TABLE_BYTES: u64 = 16 * MIB;

/// With less free space, level 0 is merged at half its size, so that the result fits into `storage.disk_reserve`.
const AMPLE_BYTES: u64 = 2048 * MIB;

/// Free space that a step must leave.
const SPARE_BYTES: u64 = 64 * MIB;

/// Tables of this total size are merged in one step.
pub(super) const STEP_BYTES: u64 = 256 * MIB;

/// fjall merges at most this many tables of the target size.
const STEP_TABLES_MAX: u64 = 50;

/// A received replica has a table for each piece. With many small ones, fjall takes long to choose a merge.
const SMALL_TABLES_MAX: usize = 256;

/// Less garbage in blob files waits for a regular merge.
const GARBAGE_BYTES_MIN: u64 = 32 * MIB;

/// Number of closed snapshots after which fjall checks which old data is still needed.
const SNAPSHOTS_PER_GC: usize = 10_000;

/// How long a compaction waits for older snapshots to be closed.
const READERS_WAIT: Duration = Duration::from_secs(2);

/// Tombstones only disappear in the last level.
const LAST: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Merges a level that is too large into the next one.
    Regular,
    /// Merges a whole level with the last one. fjall only rewrites a blob file in a merge of all tables that refer to it.
    Whole,
    /// Merges level 0 with a level above the last one, which leaves older blob files alone.
    Shallow,
    /// Merges a few tables of the lowest level that can be merged.
    Drain,
    /// Merges the highest levels into tables with narrow key ranges, so that they can be drained.
    Divide,
}

/// The sizes of a tree, in bytes unless they count entries.
#[derive(Debug, Default)]
struct Shape {
    levels: Vec<u64>,
    entries: u64,
    upper_entries: u64,
    blobs: u64,
    /// The known garbage in blob files. Merges find more.
    garbage: u64,
    free: u64,
    /// Whether a long view keeps the current files on disk.
    is_pinned: bool,
}

impl Shape {
    fn tables(&self) -> u64 {
        self.levels.iter().sum()
    }

    /// Returns the lowest level with tables, except for the last one.
    fn lowest(&self) -> usize {
        self.levels[..LAST].iter().rposition(|bytes| *bytes > 0).unwrap_or(0)
    }

    /// Returns how much of the blob files a merge copies at most. 70 % of each file that it rewrites can be in use.
    fn copied(&self) -> u64 {
        self.blobs
            .saturating_sub(self.garbage)
            .min(self.garbage / 3 * 7)
            .min(self.blobs / BLOB_STEPS / 10 * 7)
    }

    /// Returns whether a step that writes this many bytes of tables has enough disk space.
    fn fits(&self, tables: u64) -> bool {
        let pinned = if self.is_pinned { 2 * (self.tables() + self.blobs) } else { 0 };
        tables + self.copied() + pinned + SPARE_BYTES < self.free
    }

    /// Returns whether the garbage in blob files is worth a merge of all tables.
    fn has_garbage(&self) -> bool {
        self.garbage > self.tables().max(GARBAGE_BYTES_MIN)
    }

    fn strategy(&self, step: Step) -> Arc<dyn CompactionStrategy> {
        let leveled =
            |tables, bytes| Leveled::default().with_l0_threshold(tables).with_table_target_size(bytes);
        match step {
            Step::Regular if self.free < AMPLE_BYTES => {
                Arc::new(leveled(LEVEL0_TABLES_MERGED / 2, TABLE_BYTES))
            }
            Step::Regular => Arc::new(leveled(LEVEL0_TABLES_MERGED, TABLE_BYTES)),
            Step::Whole => Arc::new(PullDown(self.lowest() as u8, LAST as u8)),
            Step::Shallow => Arc::new(PullDown(
                0,
                (1..LAST).find(|level| self.levels[*level] > 0).unwrap_or(LAST - 1) as u8,
            )),
            // With a threshold of 0, every level is too large.
            Step::Drain => {
                Arc::new(leveled(0, (self.free / 2 / STEP_TABLES_MAX).clamp(MIB, 2 * TABLE_BYTES)))
            }
            Step::Divide => {
                let upper = self.tables() - self.levels[LAST];
                let narrow = upper / (self.tables() / (4 * TABLE_BYTES)).max(16);
                // What could not be drained must not count as too large.
                Arc::new(
                    leveled(1, narrow.max(self.levels[LAST - 1]) + 4096).with_level_ratio_policy(vec![1e9]),
                )
            }
        }
    }
}

impl Db {
    /// The loop of the merge thread.
    pub(super) fn run_merges(&self, is_suspect: bool) {
        // A merge could fail again before the engine is rebuilt, so wait until writes need one.
        if is_suspect && self.measure_backlog() < super::BACKLOG_DELAYED {
            std::thread::park();
        }
        while !self.is_closing.load(Relaxed) {
            let is_flushing = self.sealed_count() > 0;
            let has_flushed = self.is_flushing.swap(is_flushing, Relaxed) && !is_flushing;
            // Otherwise the next seal would free the flushed memtables, while all writers wait.
            let released = if has_flushed { self.release_old_files() } else { Ok(()) };
            match released.and_then(|()| self.merge_round()) {
                Ok(true) => {}
                Ok(false) if is_flushing => std::thread::sleep(4 * WAIT_STEP),
                Ok(false) => std::thread::park(),
                Err(_) if self.is_closing.load(Relaxed) => {}
                Err(error) => {
                    tracing::error!(%error, "a merge has failed");
                    return self.has_failed.store(true, Relaxed);
                }
            }
        }
    }

    /// Gives each tree a turn. Returns whether anything was merged.
    fn merge_round(&self) -> Result<bool> {
        let mut has_merged = false;
        for prefix in self.prefixes() {
            has_merged |= self.step(&prefix, |tree, shape| {
                let is_cheap = shape.tables() <= STEP_BYTES && !shape.is_pinned && shape.fits(shape.tables());
                let is_due = shape.has_garbage() && shape.garbage > shape.blobs / 3;
                let is_new =
                    || shape.lowest() > 0 || tree.tried_garbage.swap(shape.garbage, Relaxed) != shape.garbage;
                if is_cheap && (tree.keyspace.table_count() > SMALL_TABLES_MAX || (is_due && is_new())) {
                    &[Step::Whole]
                } else if shape.copied() < SPARE_BYTES || shape.fits(shape.tables().min(STEP_BYTES)) {
                    &[Step::Regular]
                } else if tree.keyspace.l0_table_count() >= usize::from(LEVEL0_TABLES_MERGED / 2) {
                    &[Step::Shallow]
                } else {
                    &[]
                }
            })?;
        }
        self.measure_backlog();
        Ok(has_merged)
    }

    /// Moves all records to the last level, which removes deleted ones. `live_bytes` is an upper bound for what remains.
    pub(super) fn compact(&self, live_bytes: u64, step_bytes: u64) -> Result<()> {
        // fjall would move a single table down without dividing it, so add a second one.
        self.flush()?;
        {
            let _merging = self.merging.lock();
            self.touch(&self.committing.lock(), self.trees().0.values().skip(1))?;
        }
        self.flush()?;
        self.wait_for_readers()?;
        for prefix in self.prefixes() {
            // Clients may write faster than this merges, so the steps are counted.
            let (mut steps, mut tried, mut left) = (0, None, None);
            while self.step(&prefix, |_, shape| {
                steps += 1;
                let merged = shape.tables().min(live_bytes);
                left = None;
                if steps > 16 * BLOB_STEPS + shape.tables() / (4 * MIB) {
                    &[]
                } else if (merged <= step_bytes || shape.has_garbage()) && shape.fits(merged) {
                    let is_done = shape.lowest() == 0
                        && tried.replace(shape.garbage).is_some_and(|before| {
                            before == shape.garbage || shape.garbage <= shape.blobs / 16
                        });
                    if is_done { &[] } else { &[Step::Whole] }
                } else if shape.upper_entries < shape.entries / 50 {
                    left = shape.has_garbage().then_some(shape.free);
                    &[]
                } else {
                    left = Some(shape.free)
                        .filter(|_| shape.upper_entries > shape.entries / 10 && !shape.is_pinned);
                    match (shape.lowest(), shape.fits(shape.levels[..LAST].iter().sum())) {
                        (0, true) => &[Step::Divide],
                        (_, true) => &[Step::Drain, Step::Divide],
                        (1.., false) if shape.fits(0) => &[Step::Drain],
                        _ => &[],
                    }
                }
            })? {}
            if let Some(free) = left {
                tracing::warn!(
                    free_mib = free >> 20,
                    "compaction incomplete: the next step is too large; if the disk is nearly full, add space and compact again"
                );
            }
        }
        self.wait_for_readers()
    }

    /// While an older snapshot is open, however briefly, merges keep deleted records, and replaced files stay on disk.
    fn wait_for_readers(&self) -> Result<()> {
        let (now, started) = (self.database.seqno(), Instant::now());
        loop {
            // The watermark may also pass later in the call, which would be too late for the files.
            let has_passed = self.watermark() >= now;
            self.release_old_files()?;
            if has_passed || started.elapsed() > READERS_WAIT {
                return Ok(());
            }
            std::thread::sleep(4 * WAIT_STEP);
        }
    }

    /// Returns the prefixes of the trees, that with the fullest level 0 first.
    fn prefixes(&self) -> Vec<Bytes> {
        let trees = self.trees();
        let mut prefixes: Vec<Bytes> = trees.0.keys().cloned().collect();
        prefixes.sort_by_cached_key(|prefix| std::cmp::Reverse(trees.0[prefix].keyspace.l0_table_count()));
        prefixes
    }

    /// Takes the first of the chosen steps that is possible. Returns whether there was one.
    fn step(&self, prefix: &Bytes, choose: impl FnOnce(&Tree, &Shape) -> &'static [Step]) -> Result<bool> {
        let merging = self.merging.lock();
        self.check_running()?;
        let Some(tree) = self.trees().0.get(prefix).filter(|tree| !tree.is_loading.load(Relaxed)).cloned()
        else {
            return Ok(false);
        };
        let (lsm, shape, _busy) = (&tree.keyspace.tree, self.shape(&tree)?, self.busy.clone());
        let before = lsm.current_version().id();
        let has_merged = || lsm.current_version().id() != before;
        for step in choose(&tree, &shape).iter().take_while(|_| !has_merged()) {
            self.check(lsm.compact(shape.strategy(*step), self.watermark()).map_err(Into::into), MERGING)?;
        }
        if has_merged() {
            // Blob files without any live value are only deleted by the next merge. One of two empty levels will do.
            if lsm.stale_blob_bytes() != shape.garbage
                && (1..=2).all(|level| lsm.level_table_count(level) == Some(0))
            {
                self.check(
                    lsm.compact(Arc::new(PullDown(1, 2)), self.watermark()).map_err(Into::into),
                    "deleting blob files",
                )?;
            }
            self.measure_backlog();
            self.release_old_files()?;
        }
        MutexGuard::unlock_fair(merging);
        Ok(has_merged())
    }

    fn shape(&self, tree: &Tree) -> Result<Shape> {
        let version = tree.keyspace.tree.current_version();
        let entries = |levels| {
            version
                .iter_levels()
                .take(levels)
                .flat_map(|level| level.iter())
                .flat_map(|run| run.iter())
                .map(|table| table.metadata.item_count)
                .sum()
        };
        Ok(Shape {
            levels: version.iter_levels().map(|level| level.size()).collect(),
            entries: entries(LAST + 1),
            upper_entries: entries(LAST),
            blobs: version.blob_files.on_disk_size(),
            garbage: version.gc_stats().stale_bytes(),
            free: free_bytes(&self.dir).map_err(|error| io_error("reading the free space", error))?,
            is_pinned: Arc::strong_count(&tree.long_views) > 1,
        })
    }

    /// No view needs what was replaced before this sequence number.
    pub(super) fn watermark(&self) -> u64 {
        self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc()
    }

    /// Deletes the files that merges have replaced, unless a view needs them. fjall would wait for the next flush.
    pub(super) fn release_old_files(&self) -> Result<()> {
        self.touch(&self.committing.lock(), [])?;
        (0..SNAPSHOTS_PER_GC).for_each(|_| drop(self.database.snapshot()));
        for keyspace in self.trees().keyspaces().filter(|it| it.tree.version_free_list_len() > 0) {
            let mut versions = keyspace.tree.get_version_history_lock();
            // Deleting files takes time, so keep them until readers and writers have the lock again.
            let oldest = versions.get_version_for_snapshot(0);
            let released = versions.maintenance(keyspace.path(), self.watermark());
            drop((versions, oldest));
            self.check(released.map_err(Into::into), "deleting merged files")?;
        }
        Ok(())
    }
}
