//! Manages the log's files: creates new segments in advance, and releases old ones.
//!
//! A file only gets the name of a segment after its header is durable, and it keeps this name as long as the segment is
//! needed. So an unreadable segment is always caused by corruption, never by a crash.
//!
//! New files are filled with zeros, and the files of released segments are reused. This makes fsyncs faster: if a block
//! is written for the first time, the fsync also has to commit the file system's journal. On ext4, writing 300 bytes
//! with fdatasync took 283 us when the file had to grow, 265 us after fallocate, and 179 us over existing zeros (median
//! of 1500 writes, each in its own page). Writing 64 MiB of zeros takes 30 to 60 ms, so it is done in steps while the
//! previous segment fills up. A start does not wait for that: unless there is a spare file, it begins with a short segment.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rushkv_base::disk::ignore_missing;

use super::format::{SEGMENT_HEADER_BYTES, Salt, SegmentHeader};
use super::fs::{File, Fs};
use super::metrics::Metrics;
use super::shared::WriterProgress;
use super::{Failed, io_failure};

/// Number of zero bytes that are written and fsynced in one step while a segment is prepared. A step takes less than 1 ms.
const ZERO_STEP_BYTES: usize = 512 * 1024;

/// The size of a step if the segment is needed now, for example because the disk was low. Small steps would only add fsyncs.
const URGENT_STEP_BYTES: usize = 16 * 1024 * 1024;

/// The size of the segment with which a start begins if there is no spare file.
const FIRST_SEGMENT_BYTES: u64 = 4 * 1024 * 1024;

/// Maximum number of spare files that are kept for new segments; others are deleted.
pub(super) const SPARES_MAX: usize = 2;

const SEGMENT_SUFFIX: &str = ".wal";
const SPARE_SUFFIX: &str = ".spare";
/// Name of a file that is being prepared for the next segment. It is useless after a crash.
const NEW_NAME: &str = "next.new";

/// A readable segment. It stays readable after it is released, because its file is not reused while anything else
/// refers to the segment.
pub(super) struct Segment {
    pub(super) salt: Salt,
    pub(super) file: Arc<dyn File>,
    /// The length of the file.
    pub(super) bytes: u64,
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Segment({})", self.salt.segment)
    }
}

pub(super) fn segment_name(segment: u64) -> String {
    format!("{segment:016x}{SEGMENT_SUFFIX}")
}

/// Returns whether a directory has a segment. A log that was ever opened has at least one.
pub fn exists(dir: &Path) -> io::Result<bool> {
    let names = ignore_missing(super::fs::Disk.list(dir))?.unwrap_or_default();
    Ok(names.iter().any(|name| name.ends_with(SEGMENT_SUFFIX)))
}

/// The type of a file in the log's directory, derived from its name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Name {
    Segment(u64),
    Spare,
    New,
    Foreign,
}

pub(super) fn parse_name(name: &str) -> Name {
    let number = |suffix| {
        let digits: &str = name.strip_suffix(suffix)?;
        (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok())?
    };
    if let Some(segment) = number(SEGMENT_SUFFIX) {
        Name::Segment(segment)
    } else if number(SPARE_SUFFIX).is_some() {
        Name::Spare
    } else if name == NEW_NAME {
        Name::New
    } else {
        Name::Foreign
    }
}

/// A file that can be used for a new segment. It contains zeros or the data of a released segment.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn File>,
    pub(super) bytes: u64,
}

/// A file that is being filled with zeros.
#[derive(Debug)]
struct Preparing {
    file: Arc<dyn File>,
    zeroed: u64,
}

/// The segments in use, oldest first, and the spare files for new ones.
///
/// Invariants: segment numbers are consecutive; batches are written to the last segment; all spare files have the
/// configured segment size.
#[derive(Debug)]
pub(super) struct Segments {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    segment_bytes: u64,
    metrics: Metrics,
    used: BTreeMap<u64, Arc<Segment>>,
    spares: Vec<Spare>,
    preparing: Option<Preparing>,
    disk_bytes: Arc<AtomicU64>,
    progress: Arc<WriterProgress>,
}

impl Segments {
    pub(super) fn new(
        fs: Arc<dyn Fs>,
        dir: PathBuf,
        segment_bytes: u64,
        metrics: Metrics,
        used: BTreeMap<u64, Arc<Segment>>,
        spares: Vec<Spare>,
    ) -> Segments {
        let segments = Segments {
            fs,
            dir,
            segment_bytes,
            metrics,
            used,
            spares,
            preparing: None,
            disk_bytes: Arc::default(),
            progress: Arc::new(WriterProgress::new()),
        };
        segments.update_sizes();
        segments
    }

    /// Returns a counter that always contains the total size of all files.
    pub(super) fn disk_bytes(&self) -> Arc<AtomicU64> {
        self.disk_bytes.clone()
    }

    /// Returns the writer's progress, which is updated at each disk call.
    pub(super) fn progress(&self) -> Arc<WriterProgress> {
        self.progress.clone()
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(segment_name(segment))
    }

    pub(super) fn oldest(&self) -> Option<u64> {
        self.used.keys().next().copied()
    }

    pub(super) fn configured_segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.used.values().map(|segment| segment.bytes).sum()
    }

    pub(super) fn len(&self) -> usize {
        self.used.len()
    }

    /// Durably starts a segment with room for `room` bytes of batches. At a start, no batch is waiting, and `room` is 0.
    pub(super) fn start_segment(
        &mut self,
        room: u64,
        first_batch: u64,
        previous_end: u64,
        oldest: u64,
        doubtful_tails: u64,
    ) -> Result<Arc<Segment>, Failed> {
        let number = self.used.keys().next_back().map_or(1, |last| last + 1);
        let needed = (SEGMENT_HEADER_BYTES as u64 + room).next_multiple_of(SEGMENT_HEADER_BYTES as u64);
        let spare = if needed > self.segment_bytes {
            // The batch does not fit into a segment of the usual size, so create a larger one.
            self.create_zeroed(needed)?
        } else if room == 0 && !self.has_spare() && FIRST_SEGMENT_BYTES < self.segment_bytes {
            self.create_zeroed(FIRST_SEGMENT_BYTES)?
        } else {
            while self.spares.is_empty() {
                self.prepare_step(URGENT_STEP_BYTES)?;
            }
            self.spares.pop().expect("the loop has created a spare file")
        };
        let random = self
            .fs
            .random()
            .map_err(|error| io_failure("generate a salt for a segment in", &self.dir, error))?;
        let salt = Salt { segment: number, random };
        let header =
            SegmentHeader { salt, bytes: spare.bytes, first_batch, previous_end, oldest, doubtful_tails };
        let mut start = header.encode();
        start.extend_from_slice(&salt.end_mark(SEGMENT_HEADER_BYTES as u64));
        let path = self.path(number);
        let progress = &self.progress;
        progress
            .disk_call(|| spare.file.write_at(&start, 0))
            .map_err(|error| io_failure("write the header of", &spare.path, error))?;
        progress.disk_call(|| spare.file.sync()).map_err(|error| io_failure("fsync", &spare.path, error))?;
        let renamed = progress.disk_call(|| self.fs.rename(&spare.path, &path));
        renamed.map_err(|error| io_failure("rename a spare file to", &path, error))?;
        self.sync_dir()?;
        let segment = Arc::new(Segment { salt, file: spare.file, bytes: spare.bytes });
        self.used.insert(number, segment.clone());
        self.metrics.rotations.inc();
        self.update_sizes();
        Ok(segment)
    }

    /// Returns whether the next segment can be started without filling a file with zeros first.
    pub(super) fn has_spare(&self) -> bool {
        !self.spares.is_empty()
    }

    /// Prepares the next segment during the second half of the active one, which has room for `left` of its `size`
    /// bytes. A step after every batch would slow down many small batches in a row.
    pub(super) fn prepare(&mut self, size: u64, left: u64) -> Result<(), Failed> {
        // The next segment has to be complete when the active one is full, even if that is shorter.
        let size = size.min(self.segment_bytes);
        let due = size.saturating_sub(2 * left) * self.segment_bytes / size;
        // A late release leaves a partly prepared file behind. That is worth keeping only while releases stay late.
        if due == 0 && self.has_spare() && self.preparing.take().is_some() {
            let path = self.dir.join(NEW_NAME);
            let removed = self.progress.disk_call(|| self.fs.remove(&path));
            removed.map_err(|error| io_failure("remove", &path, error))?;
        }
        while !self.has_spare() {
            let missing = due.saturating_sub(self.preparing.as_ref().map_or(0, |preparing| preparing.zeroed));
            if missing == 0 {
                break;
            }
            self.prepare_step((missing as usize).next_multiple_of(ZERO_STEP_BYTES).min(URGENT_STEP_BYTES))?;
        }
        Ok(())
    }

    /// Runs one step of preparing a file for the next segment. There must be no spare file.
    fn prepare_step(&mut self, bytes: usize) -> Result<(), Failed> {
        let Preparing { file, zeroed } = match self.preparing.take() {
            Some(preparing) => preparing,
            None => Preparing { file: self.create()?, zeroed: 0 },
        };
        let step = (self.segment_bytes - zeroed).min(bytes as u64);
        self.zero(&file, zeroed, step)?;
        let zeroed = zeroed + step;
        if zeroed < self.segment_bytes {
            self.preparing = Some(Preparing { file, zeroed });
        } else {
            self.spares.push(Spare { path: self.dir.join(NEW_NAME), file, bytes: self.segment_bytes });
            self.update_sizes();
        }
        Ok(())
    }

    /// Returns a file of an unusual size.
    fn create_zeroed(&mut self, bytes: u64) -> Result<Spare, Failed> {
        let file = self.create()?;
        self.zero(&file, 0, bytes)?;
        Ok(Spare { path: self.dir.join(NEW_NAME), file, bytes })
    }

    fn create(&mut self) -> Result<Arc<dyn File>, Failed> {
        // Discard the file that is being prepared, because an oversized segment uses the same file name.
        self.preparing = None;
        let path = self.dir.join(NEW_NAME);
        if let Some(at) = self.spares.iter().position(|spare| spare.path == path) {
            self.spares.remove(at);
        }
        let removed = self.progress.disk_call(|| self.fs.remove(&path));
        ignore_missing(removed).map_err(|error| io_failure("remove", &path, error))?;
        let created = self.progress.disk_call(|| self.fs.create(&path));
        created.map_err(|error| io_failure("create", &path, error))
    }

    fn zero(&self, file: &Arc<dyn File>, from: u64, bytes: u64) -> Result<(), Failed> {
        let path = self.dir.join(NEW_NAME);
        let zeros = vec![0; ZERO_STEP_BYTES.min(bytes as usize)];
        let mut at = from;
        while at < from + bytes {
            let step = zeros.len().min((from + bytes - at) as usize);
            let written = self.progress.disk_call(|| file.write_at(&zeros[..step], at));
            written.map_err(|error| io_failure("write zeros to", &path, error))?;
            at += step as u64;
        }
        self.progress.disk_call(|| file.sync()).map_err(|error| io_failure("fsync", &path, error))
    }

    /// Releases all segments before `oldest`. A file is kept for a new segment if it has the configured size, nobody is
    /// reading it, and fewer than [`SPARES_MAX`] spare files exist. Otherwise, it is deleted.
    pub(super) fn release_before(&mut self, oldest: u64) -> Result<(), Failed> {
        assert!(
            self.used.keys().next_back().is_none_or(|last| oldest <= *last),
            "the last segment is always needed"
        );
        let kept = self.used.split_off(&oldest);
        let released = std::mem::replace(&mut self.used, kept);
        if released.is_empty() {
            return Ok(());
        }
        for (number, segment) in released {
            let path = self.path(number);
            let is_usual_size = segment.bytes == self.segment_bytes;
            // The segment is no longer in `used` or in any index, so its reference count can't grow again.
            match Arc::try_unwrap(segment) {
                Ok(segment) if is_usual_size && self.spares.len() < SPARES_MAX => {
                    let spare = self.dir.join(format!("{number:016x}{SPARE_SUFFIX}"));
                    let renamed = self.progress.disk_call(|| self.fs.rename(&path, &spare));
                    renamed.map_err(|error| io_failure("rename", &path, error))?;
                    self.spares.push(Spare { path: spare, file: segment.file, bytes: segment.bytes });
                }
                _ => {
                    let removed = self.progress.disk_call(|| self.fs.remove(&path));
                    removed.map_err(|error| io_failure("remove", &path, error))?;
                }
            }
        }
        self.sync_dir()?;
        self.update_sizes();
        Ok(())
    }

    /// Deletes the spare files. As a result, the next segment can't start until a new file has been filled with zeros.
    pub(super) fn remove_spares(&mut self) -> Result<(), Failed> {
        let preparing = self.preparing.take().map(|_| self.dir.join(NEW_NAME));
        let spares = std::mem::take(&mut self.spares).into_iter().map(|spare| spare.path);
        for path in spares.chain(preparing) {
            let removed = self.progress.disk_call(|| self.fs.remove(&path));
            removed.map_err(|error| io_failure("remove", &path, error))?;
        }
        self.update_sizes();
        Ok(())
    }

    /// Truncates a segment at `end`, because the data after this offset is never read. Must not be used for the last
    /// segment.
    pub(super) fn trim(&mut self, number: u64, end: u64) -> Result<(), Failed> {
        let path = self.path(number);
        if let Some(segment) = self.used.get_mut(&number) {
            segment.file.set_len(end).map_err(|error| io_failure("truncate", &path, error))?;
            let Segment { salt, file, .. } = &**segment;
            let trimmed = Segment { salt: *salt, file: file.clone(), bytes: end };
            *segment = Arc::new(trimmed);
        }
        self.update_sizes();
        Ok(())
    }

    fn sync_dir(&self) -> Result<(), Failed> {
        let synced = self.progress.disk_call(|| self.fs.sync_dir(&self.dir));
        synced.map_err(|error| io_failure("fsync the directory", &self.dir, error))
    }

    fn update_sizes(&self) {
        let spares: u64 = self.spares.iter().map(|spare| spare.bytes).sum();
        let bytes = self.used_bytes() + spares;
        self.disk_bytes.store(bytes, Ordering::Relaxed);
        self.metrics.segments.set(self.used.len() as i64);
        self.metrics.bytes.set(bytes as i64);
    }
}
