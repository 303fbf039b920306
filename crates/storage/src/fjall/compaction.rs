//! Carries out the merges that [`merge_plan`] decides, in steps that each concern one tree. Only one step runs at a time,
//! which bounds the disk space that merges need.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::MutexGuard;
use rushkv_base::corruption::MERGING;

use super::merge_filter::Relocated;
use super::merge_plan::{self, Compaction, MergeStep, Relocation, Shape};
use super::trees::Tree;
use super::{Db, WAIT_STEP, convert, internals, io_error};
use crate::corruption_marker;
use crate::{Effort, Error, Obstacle, Result, free_bytes};

/// How long a compaction waits for older snapshots to be closed.
const READERS_WAIT: Duration = Duration::from_secs(2);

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
            has_merged |= self.take_turn(&prefix, |tree, shape| {
                let steps = merge_plan::routine(shape, tree.tried_garbage.load(Relaxed));
                if steps == [MergeStep::Whole] {
                    tree.tried_garbage.store(shape.files.garbage, Relaxed);
                }
                self.merge_first(tree, shape, steps)
            })?;
        }
        self.measure_backlog();
        Ok(has_merged)
    }

    /// Moves all records to the last level, which removes deleted ones. `live_bytes` is an upper bound for what remains.
    pub(super) fn compact(
        &self,
        live_bytes: u64,
        effort: Effort,
        step_bytes: u64,
    ) -> Result<Option<Obstacle>> {
        // fjall would move a single table down without dividing it, so add a second one.
        self.flush()?;
        {
            let _merging = self.merging.lock();
            self.touch(&self.committing.lock(), self.trees().0.values().skip(1))?;
        }
        self.flush()?;
        let mut obstacle = self.wait_for_readers()?;
        for prefix in self.prefixes() {
            obstacle = self.merge_down(&prefix, Compaction::new(live_bytes, step_bytes))?.or(obstacle);
            if effort == Effort::Thorough {
                obstacle = self.empty_blob_files(&prefix)?.or(obstacle);
            }
            if self.trees().of(&prefix).merge_failure.get().is_some() {
                obstacle = Some(Obstacle::Corruption);
            }
        }
        Ok(obstacle.or(self.wait_for_readers()?))
    }

    fn merge_down(&self, prefix: &Bytes, mut compaction: Compaction) -> Result<Option<Obstacle>> {
        let mut obstacle = None;
        while self.take_turn(prefix, |tree, shape| {
            let decision = compaction.decide(shape);
            obstacle = decision.obstacle;
            self.merge_first(tree, shape, decision.steps)
        })? {}
        Ok(obstacle)
    }

    /// Moves the live values out of the blob files that have too little garbage for fjall to rewrite them.
    fn empty_blob_files(&self, prefix: &Bytes) -> Result<Option<Obstacle>> {
        let mut relocation = None;
        let mut obstacle = None;
        while self.take_turn(prefix, |tree, shape| {
            let relocation = match &mut relocation {
                Some(relocation) => relocation,
                none => {
                    let blob_files = tree.lsm.blob_files_with_garbage().map_err(merge_error)?;
                    none.insert(Relocation::new(&shape.files, blob_files))
                }
            };
            let ids =
                relocation.next_files(shape).inspect_err(|why| obstacle = Some(*why)).unwrap_or_default();
            if ids.is_empty() {
                return Ok(false);
            }
            let mut keys = Relocated::default();
            tree.lsm.keys_in_blob_files(&ids, |key, bytes| keys.insert(key, bytes)).map_err(merge_error)?;
            self.filters.relocating(keys, || self.merge_first(tree, shape, &[MergeStep::Whole]))
        })? {
            // The next step needs the space that this one has freed.
            self.wait_for_readers()?;
        }
        Ok(obstacle)
    }

    /// While an older snapshot is open, however briefly, merges keep deleted records, and replaced files stay on disk.
    fn wait_for_readers(&self) -> Result<Option<Obstacle>> {
        let now = internals::next_sequence_number(&self.database);
        let started = Instant::now();
        loop {
            // The watermark may also pass later in the call, which would be too late for the files.
            let has_passed = self.snapshots.watermark() >= now;
            self.release_old_files()?;
            if has_passed || started.elapsed() > READERS_WAIT {
                return Ok((!has_passed).then_some(Obstacle::Readers));
            }
            std::thread::sleep(4 * WAIT_STEP);
        }
    }

    /// Returns the prefixes of the trees, that with the fullest level 0 first.
    fn prefixes(&self) -> Vec<Bytes> {
        let trees = self.trees();
        let mut prefixes: Vec<Bytes> = trees.0.keys().cloned().collect();
        prefixes.sort_by_cached_key(|prefix| std::cmp::Reverse(trees.0[prefix].lsm.level0_runs()));
        prefixes
    }

    /// Measures a tree, and calls `merge` while no other step runs. Returns whether it has merged anything.
    fn take_turn(&self, prefix: &Bytes, merge: impl FnOnce(&Tree, &Shape) -> Result<bool>) -> Result<bool> {
        let merging = self.merging.lock();
        self.check_running()?;
        let Some(tree) = self.trees().0.get(prefix).filter(|tree| tree.can_be_merged()).cloned() else {
            return Ok(false);
        };
        let shape = Shape {
            files: tree.lsm.files(),
            free: free_bytes(&self.dir).map_err(|error| io_error("reading the free space", error))?,
            is_pinned: Arc::strong_count(&tree.long_views) > 1,
        };
        let _busy = self.busy.clone();
        let merged = merge(&tree, &shape).and_then(|has_merged| {
            if has_merged && tree.lsm.files().needs_cleanup(&shape.files) {
                self.merge_first(&tree, &shape, &[MergeStep::Cleanup])?;
            }
            Ok(has_merged)
        });
        let has_merged = match merged {
            // The tree is as it was before, so its intact records can still be read, and the other trees are not affected.
            Err(error @ Error::Corrupt { .. }) if !prefix.is_empty() => {
                tracing::error!(%error, "a merge has found corrupted data; the files of its replica stay as they are");
                tree.merge_failure.get_or_init(|| error.to_string());
                false
            }
            Err(error @ Error::Corrupt { .. }) => {
                corruption_marker::write(&self.dir, &error);
                return Err(error);
            }
            merged => merged?,
        };
        if has_merged {
            self.measure_backlog();
            self.release_old_files()?;
        }
        MutexGuard::unlock_fair(merging);
        Ok(has_merged)
    }

    /// Takes the first of the steps that is possible. Returns whether there was one.
    fn merge_first(&self, tree: &Tree, shape: &Shape, steps: &[MergeStep]) -> Result<bool> {
        for step in steps {
            if tree.lsm.merge(shape.merge(*step), self.snapshots.watermark()).map_err(merge_error)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Deletes the files that merges have replaced, unless a view needs them.
    pub(super) fn release_old_files(&self) -> Result<()> {
        self.touch(&self.committing.lock(), [])?;
        for lsm in self.trees().all() {
            self.check(lsm.release(self.snapshots.watermark()), "deleting merged files")?;
        }
        Ok(())
    }
}

fn merge_error(error: fjall::Error) -> Error {
    convert(error, || MERGING.into())
}
