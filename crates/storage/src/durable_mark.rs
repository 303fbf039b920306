//! A file in an engine's directory that says up to where the engine's log is durable.
//!
//! A crash can leave a torn write at the end of the log, which has to be cut off. A faulty disk leaves the same picture, but
//! then the cut destroys durable data. The mark tells the two apart. It is written after each checkpoint without an fsync, so
//! its number may be too low, but never too high.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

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
        let [number @ .., c0, c1, c2, c3] = bytes;
        let is_whole = crc32c::crc32c(&number) == u32::from_le_bytes([c0, c1, c2, c3]);
        Ok(if is_whole { u64::from_le_bytes(number) } else { 0 })
    }

    pub fn write(&self, number: u64) -> io::Result<()> {
        let number = number.to_le_bytes();
        let checksum = crc32c::crc32c(&number).to_le_bytes();
        self.0.write_all_at(&[&number[..], &checksum].concat(), 0)
    }
}
