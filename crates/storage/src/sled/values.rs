//! Keeps large values in a file of their own, and gives sled only a reference to each.
//!
//! sled can't keep them within its cache. A page has up to 16 values of any size, each of 256 shards keeps at least one page, and
//! a page above 128 KiB counts as a few bytes. So all large values that were ever read or written would stay in memory.
//!
//! A value is durable before sled gets its reference. Its space is freed only after a checkpoint has made the reference's removal
//! durable. The list of free space is not stored: a start finds it between the references.
//! `docs/internals/formats/engine.md` describes the bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::{Buf as _, BufMut as _, Bytes};
use rushkv_base::codec::{verified, with_checksum};
use rushkv_base::disk::ignore_missing;
use rushkv_base::version::{FIRST_VERSION, VERSION_3};

use super::io_error;
use crate::{Error, Kind, Result, os};

const FILE: &str = "values";

/// No two values share a block, so a torn write can't damage an older one.
const BLOCK_BYTES: u64 = 4096;

/// Smaller values would waste more than half of their block.
const VALUE_BYTES_MIN: usize = 2048;

/// No record is as short as a reference. An earlier release takes this start for a newer format of group 0's state, and exits.
const MARKER: [u8; 12] = *b"\xffrushkv-file";

const REFERENCE_BYTES: usize = 32;

/// Where a value is in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Reference {
    offset: u64,
    bytes: u32,
    /// It also covers the key, because the space may belong to another value if the reference is outdated.
    checksum: u32,
}

impl Reference {
    /// Returns `None` if sled stores the value itself.
    pub fn decode(stored: &[u8]) -> Option<Reference> {
        if stored.len() != REFERENCE_BYTES || !stored.starts_with(&MARKER) {
            return None;
        }
        let mut fields = &verified(stored)?[MARKER.len()..];
        Some(Reference {
            offset: fields.get_u64_le(),
            bytes: fields.get_u32_le(),
            checksum: fields.get_u32_le(),
        })
    }

    fn encode(self) -> Bytes {
        let mut out = MARKER.to_vec();
        out.put_u64_le(self.offset);
        out.put_u32_le(self.bytes);
        out.put_u32_le(self.checksum);
        with_checksum(out).into()
    }

    pub fn extent(self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.bytes).next_multiple_of(BLOCK_BYTES)
    }
}

/// Returns the size of the value for which sled stores these bytes.
pub(super) fn value_bytes(stored: &[u8]) -> usize {
    Reference::decode(stored).map_or(stored.len(), |reference| reference.bytes as usize)
}

fn checksum_of(key: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), value)
}

/// The file, which is created for the first large value.
pub(super) struct ValueFile {
    dir: PathBuf,
    file: OnceLock<File>,
    /// Whether new values may go to the file. An earlier release can't read them there.
    is_allowed: AtomicBool,
}

impl ValueFile {
    /// Opens the file if it exists. It was then allowed before, so the replay of the log may use it, too.
    pub fn open(dir: &Path, is_writable: bool) -> Result<ValueFile> {
        let file = match File::options().read(true).write(is_writable).open(dir.join(FILE)) {
            Ok(file) => OnceLock::from(file),
            Err(error) if error.kind() == ErrorKind::NotFound => OnceLock::new(),
            Err(error) => return Err(io_error("opening the file values", error)),
        };
        Ok(ValueFile { dir: dir.into(), is_allowed: file.get().is_some().into(), file })
    }

    /// Returns the length of the file in `dir`, including its holes, or 0 if there is none.
    pub fn length_in(dir: &Path) -> io::Result<u64> {
        Ok(ignore_missing(std::fs::metadata(dir.join(FILE)))?.map_or(0, |metadata| metadata.len()))
    }

    pub fn set_cluster_version(&self, version: u32) {
        self.is_allowed.store(version >= VERSION_3, Relaxed);
    }

    pub fn cluster_version(&self) -> u32 {
        if self.is_allowed.load(Relaxed) { VERSION_3 } else { FIRST_VERSION }
    }

    /// Returns the value for what sled stores under `key`.
    pub fn resolve(&self, key: &[u8], stored: &[u8]) -> Result<Bytes> {
        let Some(Reference { offset, bytes, checksum }) = Reference::decode(stored) else {
            return Ok(Bytes::copy_from_slice(stored));
        };
        let corrupt = |problem: &str| Error::Corrupt {
            engine: Kind::Sled,
            message: format!("the value at byte {offset} of {} {problem}", self.dir.join(FILE).display()),
        };
        let mut value = vec![0; bytes as usize];
        match self.file.get().ok_or_else(|| corrupt("is missing"))?.read_exact_at(&mut value, offset) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(corrupt("is missing")),
            Err(error) => Err(io_error("reading the file values", error)),
            Ok(()) if checksum_of(key, &value) != checksum => Err(corrupt("has a wrong checksum")),
            Ok(()) => Ok(value.into()),
        }
    }

    /// Makes the large values of a batch durable, and replaces them with their references.
    pub fn store(&self, changes: &mut [(Bytes, Option<Bytes>)], space: &mut Space) -> io::Result<()> {
        let is_allowed = self.is_allowed.load(Relaxed);
        let mut written = None;
        for (key, value) in changes {
            let is_large = |value: &Bytes| is_allowed && value.len() >= VALUE_BYTES_MIN;
            // A value that looks like a reference must not be taken for one.
            let Some(value) =
                value.as_mut().filter(|value| is_large(value) || Reference::decode(value).is_some())
            else {
                continue;
            };
            let bytes = u32::try_from(value.len()).map_err(io::Error::other)?;
            let offset = space.allocate(u64::from(bytes).next_multiple_of(BLOCK_BYTES));
            written.insert(self.created()?).write_all_at(value, offset)?;
            *value = Reference { offset, bytes, checksum: checksum_of(key, value) }.encode();
        }
        written.map_or(Ok(()), File::sync_data)
    }

    fn created(&self) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = File::options().read(true).write(true).create_new(true).open(self.dir.join(FILE))?;
        // With the flag of its directory, each value would cost an fsync, instead of each batch.
        if os::is_synchronous(&file).unwrap_or(false) {
            os::set_synchronous(&file, false)?;
        }
        File::open(&self.dir)?.sync_all()?;
        Ok(self.file.get_or_init(|| file))
    }

    /// Returns the blocks of free space to the file system. If that fails, they are still used for later values.
    pub fn release(&self, free: &Space) {
        let Some(file) = self.file.get() else { return };
        if let Err(error) = free.extents().try_for_each(|extent| os::punch_hole(file, extent)) {
            tracing::debug!(%error, "can't free a part of the file values");
        }
    }
}

/// The free parts of the file. No two of them are adjacent.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// The end for each start.
    by_start: BTreeMap<u64, u64>,
    /// Lengths and starts.
    by_length: BTreeSet<(u64, u64)>,
    /// Nothing is stored from here on.
    end: u64,
}

impl Space {
    /// Returns the space around the `used` extents in a file of this length.
    pub fn around(mut used: Vec<Range<u64>>, length: u64) -> Space {
        used.sort_unstable_by_key(|extent| extent.start);
        let end = length.next_multiple_of(BLOCK_BYTES);
        let mut space = Space::default();
        for extent in used.into_iter().chain(std::iter::once(end..end)) {
            if space.end < extent.start {
                space.insert(space.end..extent.start);
            }
            space.end = space.end.max(extent.end);
        }
        space
    }

    /// Returns a space with these free extents, which is only meant to be [added](Space::add) to another.
    pub fn of(extents: impl Iterator<Item = Range<u64>>) -> Space {
        let mut space = Space::default();
        extents.for_each(|extent| space.free(extent));
        space
    }

    pub fn add(&mut self, freed: &Space) {
        freed.extents().for_each(|extent| self.free(extent));
    }

    fn extents(&self) -> impl Iterator<Item = Range<u64>> {
        self.by_start.iter().map(|(start, end)| *start..*end)
    }

    /// Returns the start of the smallest free extent with enough room, or else extends the file.
    fn allocate(&mut self, bytes: u64) -> u64 {
        let Some(&(length, start)) = self.by_length.range((bytes, 0)..).next() else {
            self.end += bytes;
            return self.end - bytes;
        };
        self.remove(start..start + length);
        if length > bytes {
            self.insert(start + bytes..start + length);
        }
        start
    }

    fn free(&mut self, mut extent: Range<u64>) {
        if let Some((&start, &end)) = self.by_start.range(..extent.start).next_back()
            && end == extent.start
        {
            self.remove(start..end);
            extent.start = start;
        }
        if let Some(&end) = self.by_start.get(&extent.end) {
            self.remove(extent.end..end);
            extent.end = end;
        }
        self.insert(extent);
    }

    fn insert(&mut self, Range { start, end }: Range<u64>) {
        self.by_start.insert(start, end);
        self.by_length.insert((end - start, start));
    }

    fn remove(&mut self, Range { start, end }: Range<u64>) {
        self.by_start.remove(&start);
        self.by_length.remove(&(end - start, start));
    }
}

#[cfg(test)]
mod tests;
