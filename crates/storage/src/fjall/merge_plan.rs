//! Decides which tables of a tree to merge next. The functions have no side effects: [`super::compaction`] measures the
//! tree, and carries out the first of their steps that changes it.
//!
//! fjall does not let its users choose tables. So each [`MergeStep`] is one of its strategies, with settings that leave it one
//! choice.

use std::collections::BTreeSet;

use crate::Obstacle;

const MIB: u64 = 1 << 20;

/// The last level. Deleted records only disappear there.
pub(super) const LAST: usize = 6;

/// Number of tables in level 0 at which they are merged. More of them mean fewer bytes written, but slower reads.
const LEVEL0_TABLES_MERGED: u8 = 8;
const TABLE_BYTES: u64 = 16 * MIB;

/// How many times as large as the previous level each level may be.
const GROWTH: f32 = 10.0;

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

/// fjall rewrites a blob file once this many tenths of it are garbage.
pub(super) const BLOB_GARBAGE_TENTHS: u64 = 3;

/// A merge rewrites one of this many such files, which bounds its time and its disk space.
pub(super) const BLOB_STEPS: u64 = 8;

/// Less garbage in blob files waits for a regular merge.
const GARBAGE_BYTES_MIN: u64 = 32 * MIB;

/// A thorough compaction empties a blob file if one of this many bytes is garbage.
const THOROUGH_GARBAGE_DIVISOR: u64 = 20;

/// How much it copies from blob files in one step, unless the tables are so large that this would not be worth their merge.
const RELOCATED_BYTES: u64 = 128 * MIB;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeStep {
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
    /// Merges two empty levels. Blob files without any live value are only deleted by the merge after the one that has
    /// found that out.
    Cleanup,
}

/// One of fjall's strategies, with its settings.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Merge {
    /// Merges the level that exceeds its size the most. The first level below 0 may have `level0_tables` tables.
    Leveled { level0_tables: u8, table_bytes: u64, growth: f32 },
    /// Merges all tables of two levels.
    Levels { from: usize, into: usize },
}

/// The files of a tree. Sizes are in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Files {
    /// The size of the tables in each level.
    pub levels: [u64; LAST + 1],
    pub table_count: usize,
    pub level0_tables: usize,
    pub entries: u64,
    /// The entries above the last level.
    pub upper_entries: u64,
    /// The size of the blob files.
    pub blobs: u64,
    /// The known garbage in blob files. Merges find more.
    pub garbage: u64,
}

impl Files {
    fn tables(&self) -> u64 {
        self.levels.iter().sum()
    }

    fn upper_tables(&self) -> u64 {
        self.levels[..LAST].iter().sum()
    }

    /// Returns the lowest level with tables, except for the last one.
    fn lowest(&self) -> usize {
        self.levels[..LAST].iter().rposition(|bytes| *bytes > 0).unwrap_or(0)
    }

    /// Returns how much of the blob files a merge copies at most.
    fn copied(&self) -> u64 {
        let live_tenths = 10 - BLOB_GARBAGE_TENTHS;
        let live = self.blobs.saturating_sub(self.garbage);
        let beside_garbage = self.garbage / BLOB_GARBAGE_TENTHS * live_tenths;
        let of_one_step = self.blobs / BLOB_STEPS / 10 * live_tenths;
        live.min(beside_garbage).min(of_one_step)
    }

    /// Returns whether the garbage in blob files is worth a merge of all tables.
    fn has_garbage(&self) -> bool {
        self.garbage > self.tables().max(GARBAGE_BYTES_MIN)
    }

    /// Returns whether a [`MergeStep::Cleanup`] should follow the merge that has turned `before` into these files.
    pub fn needs_cleanup(&self, before: &Files) -> bool {
        self.garbage != before.garbage && self.levels[1..=2] == [0, 0]
    }
}

/// Everything that a decision depends on.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Shape {
    pub files: Files,
    /// The free disk space in bytes.
    pub free: u64,
    /// Whether a long view keeps the current files on disk.
    pub is_pinned: bool,
}

impl Shape {
    /// Returns whether a step that writes this many bytes of tables has enough disk space.
    fn fits(&self, tables: u64) -> bool {
        tables < self.room()
    }

    /// Returns how much a step may write, in addition to the blob files that fjall chooses to rewrite.
    fn room(&self) -> u64 {
        let files = &self.files;
        let pinned = if self.is_pinned { 2 * (files.tables() + files.blobs) } else { 0 };
        self.free.saturating_sub(files.copied() + pinned + SPARE_BYTES)
    }

    /// Returns why a step does not fit.
    fn obstacle(&self) -> Obstacle {
        if self.is_pinned { Obstacle::Readers } else { Obstacle::Space }
    }

    /// Returns the strategy that carries out a step.
    pub fn merge(&self, step: MergeStep) -> Merge {
        let files = &self.files;
        let leveled =
            |level0_tables, table_bytes| Merge::Leveled { level0_tables, table_bytes, growth: GROWTH };
        match step {
            MergeStep::Regular if self.free < AMPLE_BYTES => leveled(LEVEL0_TABLES_MERGED / 2, TABLE_BYTES),
            MergeStep::Regular => leveled(LEVEL0_TABLES_MERGED, TABLE_BYTES),
            MergeStep::Whole => Merge::Levels { from: files.lowest(), into: LAST },
            MergeStep::Shallow => {
                let next = (1..LAST).find(|level| files.levels[*level] > 0);
                Merge::Levels { from: 0, into: next.unwrap_or(LAST - 1) }
            }
            // With a threshold of 0, every level is too large.
            MergeStep::Drain => leveled(0, (self.free / 2 / STEP_TABLES_MAX).clamp(MIB, 2 * TABLE_BYTES)),
            MergeStep::Divide => {
                let narrow = files.upper_tables() / (files.tables() / (4 * TABLE_BYTES)).max(16);
                // What could not be drained must not count as too large, and neither must any lower level.
                let table_bytes = narrow.max(files.levels[LAST - 1]) + 4096;
                Merge::Leveled { level0_tables: 1, table_bytes, growth: 1e9 }
            }
            MergeStep::Cleanup => Merge::Levels { from: 1, into: 2 },
        }
    }
}

/// Returns the step that keeps a tree in shape while it is written. `tried_garbage` is the garbage before the last
/// [`MergeStep::Whole`]: if it has not changed, the same merge would free nothing again.
pub(super) fn routine(shape: &Shape, tried_garbage: u64) -> &'static [MergeStep] {
    let files = &shape.files;
    let is_cheap = files.tables() <= STEP_BYTES && !shape.is_pinned && shape.fits(files.tables());
    let is_new = files.lowest() > 0 || files.garbage != tried_garbage;
    let is_garbage_due = files.has_garbage() && files.garbage > files.blobs / 3 && is_new;
    if is_cheap && (files.table_count > SMALL_TABLES_MAX || is_garbage_due) {
        &[MergeStep::Whole]
    } else if files.copied() < SPARE_BYTES || shape.fits(files.tables().min(STEP_BYTES)) {
        &[MergeStep::Regular]
    } else if files.level0_tables >= usize::from(LEVEL0_TABLES_MERGED / 2) {
        &[MergeStep::Shallow]
    } else {
        &[]
    }
}

/// The progress of a compaction of one tree, which moves all records to the last level.
#[derive(Debug)]
pub(super) struct Compaction {
    /// An upper bound for the size of the records that remain.
    live_bytes: u64,
    /// See [`STEP_BYTES`].
    step_bytes: u64,
    steps: u64,
    /// The garbage before the last merge of a tree that had no tables between level 0 and the last one.
    tried_garbage: Option<u64>,
}

/// What a compaction does next. It ends if none of the steps changes the tree.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub steps: &'static [MergeStep],
    /// Set if much would be left if it ended now.
    pub obstacle: Option<Obstacle>,
}

impl Compaction {
    pub fn new(live_bytes: u64, step_bytes: u64) -> Compaction {
        Compaction { live_bytes, step_bytes, steps: 0, tried_garbage: None }
    }

    pub fn decide(&mut self, shape: &Shape) -> Decision {
        let files = &shape.files;
        self.steps += 1;
        // Clients may write faster than this merges, so the steps are counted.
        if self.steps > 16 * BLOB_STEPS + files.tables() / (4 * MIB) {
            return Decision { steps: &[], obstacle: Some(Obstacle::Writes) };
        }
        let merged = files.tables().min(self.live_bytes);
        if (merged <= self.step_bytes || files.has_garbage()) && shape.fits(merged) {
            return Decision { steps: self.whole_unless_done(files), obstacle: None };
        }
        if files.upper_entries < files.entries / 50 {
            return Decision { steps: &[], obstacle: files.has_garbage().then(|| shape.obstacle()) };
        }
        let steps: &[MergeStep] = match (files.lowest(), shape.fits(files.upper_tables())) {
            (0, true) => &[MergeStep::Divide],
            (_, true) => &[MergeStep::Drain, MergeStep::Divide],
            (1.., false) if shape.fits(0) => &[MergeStep::Drain],
            _ => &[],
        };
        Decision { steps, obstacle: (files.upper_entries > files.entries / 10).then(|| shape.obstacle()) }
    }

    /// Each merge of all tables rewrites a part of the blob files, so it is repeated while the garbage shrinks.
    fn whole_unless_done(&mut self, files: &Files) -> &'static [MergeStep] {
        if files.lowest() > 0 {
            return &[MergeStep::Whole];
        }
        match self.tried_garbage.replace(files.garbage) {
            Some(before) if before == files.garbage || files.garbage <= files.blobs / 16 => &[],
            _ => &[MergeStep::Whole],
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlobFile {
    pub id: u64,
    pub bytes: u64,
    pub garbage: u64,
}

impl BlobFile {
    fn live(&self) -> u64 {
        self.bytes.saturating_sub(self.garbage)
    }
}

/// The blob files that a thorough compaction has yet to empty. They are chosen once, so that it ends although clients keep
/// writing.
#[derive(Debug)]
pub(super) struct Relocation {
    /// The file with the largest share of garbage is last.
    left: Vec<BlobFile>,
}

impl Relocation {
    pub fn new(files: &Files, mut blob_files: Vec<BlobFile>) -> Relocation {
        blob_files.retain(|file| file.garbage * THOROUGH_GARBAGE_DIVISOR >= file.bytes);
        blob_files.sort_by_key(|file| file.garbage * 1000 / file.bytes.max(1));
        // Each step also rewrites the tables, which has to pay off in the same way.
        let garbage: u64 = blob_files.iter().map(|file| file.garbage).sum();
        if garbage * THOROUGH_GARBAGE_DIVISOR < files.tables() {
            blob_files.clear();
        }
        Relocation { left: blob_files }
    }

    /// Returns the files that the next [`MergeStep::Whole`] empties, or none at the end.
    pub fn next_files(&mut self, shape: &Shape) -> Result<BTreeSet<u64>, Obstacle> {
        let tables = shape.files.tables();
        // The other half is for the deletes that clients send meanwhile.
        let mut room = (shape.room().saturating_sub(tables) / 2).min(RELOCATED_BYTES.max(2 * tables));
        let mut ids = BTreeSet::new();
        while let Some(file) = self.left.pop_if(|file| file.live() < room) {
            room -= file.live();
            ids.insert(file.id);
        }
        match ids.is_empty() && !self.left.is_empty() {
            true => Err(shape.obstacle()),
            false => Ok(ids),
        }
    }
}

#[cfg(test)]
mod tests;
