//! Compaction for fjall, which frees the disk space of deleted and overwritten records.
//!
//! Without this module, fjall 3.1 would only free space when more data is written. Deletions stay in the memtable until
//! it is full. Once they are on disk, the deleted records remain until the level that contains the tombstones is full.
//! Tables that have been merged are only deleted at the next flush.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fjall::{AbstractTree as _, Error as FjallError, Guard, PersistMode, Readable as _, compaction::Leveled};

use super::{Fjall, LEVEL0_TABLES_MAX, Open, WAIT_STEP};
use crate::storage::data_dir::free_bytes;
use crate::storage::{Error, Result, Trigger, corruption_marker};

/// A key that no record can have, because [`super::encode_key`] never returns it.
const UNUSED_KEY: [u8; 2] = [0, 1];

/// Number of closed snapshots after which fjall checks which old data is still needed.
const SNAPSHOTS_PER_GC: usize = 10_000;

/// fjall merges at most this many tables of the target size in one step.
const STEP_TABLES_MAX: u64 = 50;

/// Minimum and maximum target size of a table. The actual target size depends on the free disk space, so that no
/// compaction step can fill the disk.
const TABLE_BYTES_MIN: u64 = 1024 * 1024;
const TABLE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Compaction stops if there is less free disk space than this.
const FREE_BYTES_MIN: u64 = STEP_TABLES_MAX * TABLE_BYTES_MIN;

/// Maximum amount of data that is merged in a single step regardless of the load. Such a merge blocks fjall's own
/// merges, and also blocks writers once level 0 is full. The watchdog aborts the process if writers are blocked for
/// minutes.
const FULL_MERGE_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// A low estimate of the rate at which a merge reads tables.
const MERGE_BYTES_PER_SECOND: u64 = 20 * 1024 * 1024;

/// How long to wait for fjall's own threads, which may be flushing or merging the same data.
const FLUSH_MAX: Duration = Duration::from_secs(60);
const MERGE_MAX: Duration = Duration::from_secs(2);

/// The last level of the tree. Tombstones are only removed when they are merged into this level. In the levels above,
/// they hide records that are further down.
const LAST_LEVEL: usize = 6;

/// Describes which older versions of the tree are still needed.
struct Versions {
    /// No view needs records that were overwritten before this sequence number.
    watermark: u64,
    /// Whether older versions still exist, either because a view needs them or because a flush has just finished.
    has_old_versions: bool,
}

/// A merge of all tables in a single step, which can't be interrupted.
#[derive(Debug, Clone, Copy)]
struct FullMerge {
    trigger: Trigger,
    live_bytes: u64,
    table_bytes: u64,
    free_bytes: u64,
    written_bytes_per_second: u64,
    /// Amount of data that can be written during the merge before writers have to wait.
    level0_bytes: u64,
}

/// A reason not to start a [`FullMerge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    /// The disk needs this much free space.
    Space { needed_bytes: u64 },
    /// The merge is large, and no operator has requested it. Many deletes are often followed by an import, which would
    /// then stall on all nodes at the same time.
    Size,
    /// Writes could fill level 0 before the merge ends.
    Load,
}

impl FullMerge {
    /// Returns an upper bound for the size of the merged tables. Merging never makes the tables larger. They are often
    /// much smaller than the live data, because fjall compresses them.
    fn merged_bytes(self) -> u64 {
        self.live_bytes.min(self.table_bytes)
    }

    fn obstacle(self) -> Option<Obstacle> {
        let needed_bytes = (2 * self.merged_bytes()).max(FREE_BYTES_MIN);
        let seconds = self.table_bytes / MERGE_BYTES_PER_SECOND;
        if self.free_bytes < needed_bytes {
            Some(Obstacle::Space { needed_bytes })
        } else if self.merged_bytes() < FULL_MERGE_BYTES_MAX {
            None
        } else if self.trigger == Trigger::Automatic {
            Some(Obstacle::Size)
        } else if self.written_bytes_per_second.saturating_mul(seconds) > self.level0_bytes / 2 {
            Some(Obstacle::Load)
        } else {
            None
        }
    }

    fn warn_of(self, obstacle: Obstacle) {
        match obstacle {
            Obstacle::Space { needed_bytes } => tracing::warn!(
                free_mib = self.free_bytes >> 20,
                needed_free_mib = needed_bytes.div_ceil(1 << 20),
                "compaction incomplete: too little free space to merge all tables; delete other files or \
                 enlarge the disk, then run rushkvctl node compact"
            ),
            Obstacle::Size => tracing::warn!(
                table_mib = self.table_bytes >> 20,
                "compaction incomplete: too much data to merge all tables automatically; run rushkvctl node \
                 compact while there are few writes"
            ),
            Obstacle::Load => tracing::warn!(
                written_kib_per_second = self.written_bytes_per_second >> 10,
                "compaction incomplete: merging all tables could stall writes; run rushkvctl node compact \
                 again while there are fewer writes"
            ),
        }
    }
}

impl Fjall {
    /// Merges all records into the last level, which removes deleted records. Uses a single step if little live data is
    /// left, and many small steps otherwise. Logs a warning if some tables can't be merged.
    pub(super) fn merge_all(&self, live_bytes: u64, trigger: Trigger) -> Result<()> {
        let _guard = self.compacting.lock();
        let (started, written_before) = (Instant::now(), self.written_bytes.load(Ordering::Relaxed));
        self.flush(&self.handles()?)?;
        let mut idle_since = Instant::now();
        loop {
            // This returns an error once the engine is closed, which ends the loop.
            let open = self.handles()?;
            let Versions { watermark, has_old_versions } = self.drop_old_versions(&open)?;
            let is_done = (0..LAST_LEVEL).all(|level| open.keyspace.tree.level_table_count(level) == Some(0));
            let free =
                free_bytes(&self.dir).map_err(|error| super::io_error("reading the free space", error))?;
            if is_done {
                return Ok(());
            }
            let written = self.written_bytes.load(Ordering::Relaxed) - written_before;
            let merge = FullMerge {
                trigger,
                live_bytes,
                table_bytes: open.keyspace.disk_space(),
                free_bytes: free,
                written_bytes_per_second: written / started.elapsed().as_secs().max(1),
                level0_bytes: self.memtable_bytes * LEVEL0_TABLES_MAX as u64,
            };
            // fjall never picks a table whose key range extends beyond the next level's range or overlaps too much of
            // that level. Tables with tombstones often do, so they need a full merge.
            let is_stuck = idle_since.elapsed() >= MERGE_MAX || free < FREE_BYTES_MIN;
            let is_small = merge.merged_bytes() < (free / 2).min(FULL_MERGE_BYTES_MAX);
            if is_stuck || (is_small && live_bytes < merge.table_bytes / 2) {
                match merge.obstacle() {
                    Some(obstacle) => merge.warn_of(obstacle),
                    None => {
                        self.check_result(open.keyspace.major_compact())?;
                        self.drop_old_versions(&open)?;
                    }
                }
                return Ok(());
            }
            if has_old_versions && !is_small {
                // While a view needs the old tables, they would remain on disk alongside the merged ones. Space is low,
                // so wait until the view is closed.
                std::thread::sleep(WAIT_STEP);
                continue;
            }
            let target_bytes = (free / 2 / STEP_TABLES_MAX).clamp(TABLE_BYTES_MIN, TABLE_BYTES_MAX);
            // With a threshold of 0, fjall considers every level except the last one too large, and merges it into the
            // next.
            let strategy = Leveled::default().with_l0_threshold(0).with_table_target_size(target_bytes);
            let before = open.keyspace.tree.current_version().id();
            let result = open.keyspace.tree.compact(Arc::new(strategy), watermark);
            self.check_result(result.map_err(FjallError::from))?;
            match open.keyspace.tree.current_version().id() == before {
                true => std::thread::sleep(WAIT_STEP),
                false => idle_since = Instant::now(),
            }
        }
    }

    fn flush(&self, open: &Open) -> Result<()> {
        self.check_result(open.keyspace.rotate_memtable())?;
        let started = Instant::now();
        while open.keyspace.sealed_memtable_count() > 0 && started.elapsed() < FLUSH_MAX {
            // Returns an error if one of fjall's threads has failed.
            self.check_result(open.database.persist(PersistMode::Buffer))?;
            std::thread::sleep(WAIT_STEP);
        }
        Ok(())
    }

    /// Deletes tables that only belong to older versions of the tree, unless a view needs them.
    fn drop_old_versions(&self, open: &Open) -> Result<Versions> {
        self.rewrite_first_record(open)?;
        for _ in 0..SNAPSHOTS_PER_GC {
            drop(open.database.snapshot());
        }
        let watermark = open.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        let mut versions = open.keyspace.tree.get_version_history_lock();
        let dropped = versions.maintenance(open.keyspace.path(), watermark);
        let has_old_versions = versions.free_list_len() > 0;
        drop(versions);
        self.check_result(dropped.map_err(FjallError::from))?;
        Ok(Versions { watermark, has_old_versions })
    }

    /// Rewrites the first record with its current value. This is necessary because fjall only deletes an old version of
    /// the tree if there has been a write since the version was replaced.
    fn rewrite_first_record(&self, open: &Open) -> Result<()> {
        let committing = self.committing.lock();
        let mut batch = fjall::OwnedWriteBatch::with_capacity(open.database.clone(), 1);
        match open.database.snapshot().first_key_value(&open.keyspace).map(Guard::into_inner) {
            Some(first) => {
                let (key, value) = self.check_result(first)?;
                batch.insert(&open.keyspace, key, value);
            }
            None => batch.remove(&open.keyspace, UNUSED_KEY),
        }
        self.commit(&committing, batch, &open.database)
    }

    fn check_result<T>(&self, result: Result<T, FjallError>) -> Result<T> {
        let result = self.mark_if_poisoned(result, "compacting");
        if let Err(error @ Error::Corrupt { .. }) = &result {
            corruption_marker::write(&self.dir, error);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;
    const GIB: u64 = 1024 * MIB;

    #[test]
    fn a_large_merge_needs_space_a_request_and_few_writes() {
        let large = FullMerge {
            trigger: Trigger::Operator,
            live_bytes: 10 * GIB,
            table_bytes: 15 * GIB,
            free_bytes: 20 * GIB,
            written_bytes_per_second: 10_000,
            level0_bytes: 288 * MIB,
        };
        assert_eq!(large.obstacle(), None);
        let cramped = FullMerge { free_bytes: 19 * GIB, ..large };
        assert_eq!(cramped.obstacle(), Some(Obstacle::Space { needed_bytes: 20 * GIB }));
        assert_eq!(FullMerge { trigger: Trigger::Automatic, ..large }.obstacle(), Some(Obstacle::Size));
        let busy = FullMerge { written_bytes_per_second: MIB, ..large };
        assert_eq!(busy.obstacle(), Some(Obstacle::Load));
        let small = FullMerge { trigger: Trigger::Automatic, live_bytes: 100 * MIB, ..busy };
        assert_eq!(small.obstacle(), None);
    }
}
