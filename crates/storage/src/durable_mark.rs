//! A file in an engine's directory that says up to where the engine's log is durable.
//!
//! A crash can leave a torn write at the end of the log, which has to be cut off. A faulty disk leaves the same picture, but
//! then the cut destroys durable data. The mark tells the two apart. It is written after each checkpoint without an fsync, so
//! its number may be too low, but never too high.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rushkv_base::codec::{verified, with_checksum};

const MARK: &str = "checkpoint.rushkv";

/// Returns whether the engine in `dir` has a mark. Without one, damage at the end of its log looks like a torn write.
pub fn has_durable_mark(dir: &Path) -> bool {
    DurableMark::read(dir).is_ok_and(|number| number > 0)
}

/// For fjall, the sequence number below which all batches are durable. For sled, the number of the last checkpoint.
#[derive(Debug)]
pub(super) struct DurableMark(File);

impl DurableMark {
    pub fn open(dir: &Path) -> io::Result<DurableMark> {
        let path = dir.join(MARK);
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).map(DurableMark)
    }

    /// Returns the number, or 0 if the file is missing, empty or torn.
    pub fn read(dir: &Path) -> io::Result<u64> {
        let mut bytes = [0; 12];
        match File::open(dir.join(MARK)).and_then(|file| file.read_exact_at(&mut bytes, 0)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
                return Ok(0);
            }
            read => read?,
        }
        Ok(verified(&bytes).and_then(|number| number.try_into().ok()).map_or(0, u64::from_le_bytes))
    }

    pub fn write(&self, number: u64) -> io::Result<()> {
        self.0.write_all_at(&with_checksum(number.to_le_bytes()), 0)
    }
}
