//! Tracks the progress of an import, and saves it in a file for `--resume`.
//!
//! The progress is a position in the input: all lines before it have been written.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::files;
use crate::terminal::Fault;
use crate::terminal::text::escape;

/// Format version of the progress file.
const FORMAT: u32 = 2;

/// Maximum size of the start of the input that is hashed to detect another file quickly.
const SAMPLE_BYTES: u64 = 64 * 1024;

/// A position between two lines of the input.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    /// Number of bytes before the position.
    pub(super) offset: u64,
    /// Number of lines before the position.
    pub(in crate::cli) lines: u64,
    /// Hash of these lines.
    #[serde(default)]
    lines_xxh3: u64,
}

impl Position {
    /// Returns the position after the next line.
    pub(super) fn after(self, line: &[u8]) -> Position {
        let lines_xxh3 = xxh3_64_with_seed(line, self.lines_xxh3);
        Position { offset: self.offset + line.len() as u64, lines: self.lines + 1, lines_xxh3 }
    }
}

/// Tracks which lines have been written.
///
/// Each lane writes its batches one after another. The oldest pending batch of a lane therefore starts with the first
/// line that the lane has not written. All lines before the earliest of these lines have been written.
#[derive(Debug)]
pub(super) struct Tracker {
    /// The start positions of the pending batches of each lane, oldest first.
    lanes: Vec<VecDeque<Position>>,
    /// The position up to which the input has been read.
    read: Position,
    written: u64,
    /// The age of the oldest export whose times to live were shortened, and the number of keys that had none left.
    pub age: Option<Duration>,
    pub expired: u64,
}

impl Tracker {
    pub(in crate::cli) fn new(lanes: usize, start: Position) -> Tracker {
        Tracker { lanes: vec![VecDeque::new(); lanes], read: start, written: 0, age: None, expired: 0 }
    }

    /// Adds a pending batch to `lane`. The batch starts with the line at `start`.
    pub(super) fn begin(&mut self, lane: usize, start: Position) {
        self.lanes[lane].push_back(start);
    }

    /// Records that all lines before `position` have been assigned to batches.
    pub(super) fn read_to(&mut self, position: Position) {
        self.read = position;
    }

    /// Records that the oldest pending batch in `lane`, which contains `keys` keys, has been written.
    pub(super) fn acknowledge(&mut self, lane: usize, keys: u64) {
        self.lanes[lane].pop_front();
        self.written += keys;
    }

    /// Returns the position before which all lines have been written.
    pub(in crate::cli) fn position(&self) -> Position {
        self.lanes.iter().filter_map(|lane| lane.front()).min().copied().unwrap_or(self.read)
    }

    /// Returns the number of keys written since the start.
    pub(in crate::cli) fn written(&self) -> u64 {
        self.written
    }
}

/// The content of the progress file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    format: u32,
    cluster_id: String,
    /// The prefix of `--into`, escaped.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    into: String,
    size: u64,
    /// Hash of the start of the input.
    head_xxh3: u64,
    #[serde(flatten)]
    position: Position,
}

/// The progress file for importing a specific input into a specific cluster.
#[derive(Debug)]
pub(super) struct ProgressFile {
    input: PathBuf,
    path: PathBuf,
    cluster_id: String,
    into: String,
}

impl ProgressFile {
    pub(in crate::cli) fn new(input: &Path, cluster_id: String, into: &[u8]) -> ProgressFile {
        let path = input.with_added_extension("progress");
        ProgressFile { input: input.into(), path, cluster_id, into: escape(into) }
    }

    pub(in crate::cli) fn path(&self) -> &Path {
        &self.path
    }

    fn progress_at(&self, position: Position) -> io::Result<Progress> {
        let mut file = File::open(&self.input)?;
        let size = file.metadata()?.len();
        let head_xxh3 = sample(&mut file, size.min(SAMPLE_BYTES))?;
        let cluster_id = self.cluster_id.clone();
        Ok(Progress { format: FORMAT, cluster_id, into: self.into.clone(), size, head_xxh3, position })
    }

    /// Saves `position`. All lines before it must have been written.
    pub(in crate::cli) fn save(&self, position: Position) -> io::Result<()> {
        let progress = serde_json::to_vec(&self.progress_at(position)?)?;
        files::replace(&self.path, &progress)
    }

    /// Returns the saved position, or `None` if there is no progress file.
    ///
    /// # Errors
    /// Fails if the progress belongs to a different input or cluster.
    pub(in crate::cli) fn load(&self) -> Result<Option<Position>, Fault> {
        let reading = |path: &Path| format!("reading {}", path.display());
        let text = match files::read_own(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Fault::local(reading(&self.path), error)),
        };
        let refuse = |why: &str| {
            Err(Fault::Usage(format!(
                "{}: {why}; import from the beginning, without --resume",
                self.path.display()
            )))
        };
        let progress: Progress = match serde_json::from_slice(&text) {
            Ok(progress) => progress,
            Err(_) => return refuse("this is not a valid progress file"),
        };
        if progress.format != FORMAT {
            return refuse("it was written by another version of rushkv-cli");
        }
        if progress.cluster_id != self.cluster_id {
            return refuse("it belongs to an import into another cluster");
        }
        if progress.into != self.into {
            return refuse("it belongs to an import with another --into");
        }
        let now = match self.progress_at(progress.position) {
            Ok(now) => now,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return refuse("the input has changed");
            }
            Err(error) => return Err(Fault::local(reading(&self.input), error)),
        };
        if now != progress {
            return refuse("the input has changed");
        }
        Ok(Some(progress.position))
    }

    pub(in crate::cli) fn remove(&self) -> io::Result<()> {
        match std::fs::remove_file(&self.path) {
            // Only report the error if the file exists: a read-only file system returns one even if there is nothing to
            // delete.
            Err(error) if self.path.symlink_metadata().is_ok() => Err(error),
            _ => Ok(()),
        }
    }
}

fn sample(file: &mut File, len: u64) -> io::Result<u64> {
    let mut bytes = vec![0; len as usize];
    file.read_exact(&mut bytes)?;
    Ok(xxh3_64(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(lines: u64) -> Position {
        Position { offset: lines * 10, lines, lines_xxh3: 0 }
    }

    #[test]
    fn position_is_before_the_first_unwritten_line_of_all_lanes() {
        let mut tracker = Tracker::new(2, at(0));
        assert_eq!(tracker.position(), at(0));
        tracker.begin(0, at(0));
        tracker.begin(1, at(1));
        tracker.read_to(at(5));
        tracker.begin(0, at(5));
        tracker.read_to(at(9));
        assert_eq!(tracker.position(), at(0));
        tracker.acknowledge(1, 2);
        assert_eq!(tracker.position(), at(0), "the first batch of the other lane is still pending");
        tracker.acknowledge(0, 3);
        assert_eq!(tracker.position(), at(5));
        tracker.acknowledge(0, 4);
        assert_eq!(tracker.position(), at(9), "everything that was read");
        assert_eq!(tracker.written(), 9);
    }

    #[test]
    fn progress_is_valid_only_for_its_input_and_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("data");
        std::fs::write(&file, b"0123456789".repeat(10)).unwrap();
        let progress = ProgressFile::new(&file, "c1".into(), b"");
        assert_eq!(progress.load().unwrap(), None);
        progress.save(at(3)).unwrap();
        assert_eq!(progress.load().unwrap(), Some(at(3)));

        let other = ProgressFile::new(&file, "c2".into(), b"").load().unwrap_err();
        assert!(other.to_string().contains("another cluster"), "{other}");
        for content in [b"0123456789".repeat(11), b"9876543210".repeat(10), b"01".to_vec()] {
            std::fs::write(&file, content).unwrap();
            let changed = progress.load().unwrap_err();
            assert!(changed.to_string().contains("has changed"), "{changed}");
            assert_eq!(changed.exit(), 2);
        }
        std::fs::write(progress.path(), "{}").unwrap();
        assert!(progress.load().is_err());
        progress.remove().unwrap();
        progress.remove().unwrap();
        assert_eq!(progress.load().unwrap(), None);
    }
}
