//! Reads fjall's version files, and verifies their checksums. fjall 3.1 writes these, but does not check them.
//!
//! A version file lists the tables and blob files of a keyspace. A single flipped bit can make a table disappear without an
//! error, or make lsm-tree 3.1 allocate 70 GB of memory, so that the process is killed without an explanation.
//!
//! # Format
//! This is the format that lsm-tree 3.1.14 and sfa 1.0 write. Integers are little-endian, and checksums are XXH3-128.
//! lsm-tree only replaces `keyspaces/N/current` after it has fsynced the new version file and its directory.
//! ```text
//! current     id u64 | checksum of the file v<id> u128 | 00
//! ```
//! Version files, tables and blob files consist of named sections, a table of contents and a trailer:
//! ```text
//! contents    "TOC!" | count u32 | { offset u64 | length u64 | name length u16 | name } ...
//! trailer     "SFA!" | 01 | 00 | checksum of the contents u128 | their offset u64 | their length u64
//! ```
//! A version file has these sections, among others:
//! ```text
//! tables      levels u8 | { runs u8 | { count u32 | { id u64 | 00 | checksum u128 | base u64 } ... } ... } ...
//! blob_files  count u32 | { id u64 | 00 | checksum u128 } ...
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Buf as _;
use xxhash_rust::xxh3::xxh3_128;

const TRAILER_BYTES: u64 = 38;

/// No table of contents is longer.
const CONTENTS_BYTES_MAX: u64 = 64 * 1024;

/// The files of a keyspace.
#[derive(Debug, Default)]
pub(super) struct Version {
    /// Of two tables that contain a key, the earlier one has the newer value.
    pub tables: Vec<ListedTable>,
    pub blob_files: BTreeSet<u64>,
}

#[derive(Debug)]
pub(super) struct ListedTable {
    pub path: PathBuf,
    pub level: usize,
    /// This is added to the sequence number of each entry.
    pub base: u64,
}

/// Returns the error for a file whose content is wrong.
pub(super) fn invalid(problem: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, problem.into())
}

/// Adds the name of a file to an error. A file that is missing or too short counts as invalid data.
pub(super) fn in_file(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| match error.kind() {
        ErrorKind::NotFound => invalid(format!("{} is missing", path.display())),
        ErrorKind::UnexpectedEof => invalid(format!("{} is too short", path.display())),
        kind => io::Error::new(kind, format!("{}: {error}", path.display())),
    }
}

impl Version {
    /// Reads the current version of the keyspace in this directory.
    pub fn read(keyspace: &Path) -> io::Result<Version> {
        let path = keyspace.join("current");
        let current = fs::read(&path).map_err(in_file(&path))?;
        let (id, checksum) = decode_current(&current).map_err(in_file(&path))?;
        let path = keyspace.join(format!("v{id}"));
        Version::read_file(keyspace, &path, checksum).map_err(in_file(&path))
    }

    fn read_file(keyspace: &Path, path: &Path, checksum: u128) -> io::Result<Version> {
        if xxh3_128(&fs::read(path)?) != checksum {
            return Err(invalid("its checksum does not match the one in the file current"));
        }
        let (archive, mut version) = (Archive::open(path)?, Version::default());
        let tables = archive.read("tables")?.unwrap_or_default();
        let mut rest = &tables[..];
        for level in 0..rest.try_get_u8()?.into() {
            for _run in 0..rest.try_get_u8()? {
                for _ in 0..rest.try_get_u32_le()? {
                    let path = keyspace.join("tables").join(take_file_id(&mut rest)?.to_string());
                    version.tables.push(ListedTable { path, level, base: rest.try_get_u64_le()? });
                }
            }
        }
        let blob_files = archive.read("blob_files")?.unwrap_or_default();
        let mut rest = &blob_files[..];
        for _ in 0..rest.try_get_u32_le()? {
            version.blob_files.insert(take_file_id(&mut rest)?);
        }
        Ok(version)
    }
}

fn decode_current(mut current: &[u8]) -> io::Result<(u64, u128)> {
    let (id, checksum) = (current.try_get_u64_le()?, current.try_get_u128_le()?);
    if current == [0] { Ok((id, checksum)) } else { Err(invalid("it has an unexpected format")) }
}

/// Reads an id, and skips the checksum after it.
fn take_file_id(rest: &mut &[u8]) -> io::Result<u64> {
    let id = rest.try_get_u64_le()?;
    rest.try_get_u8()?;
    rest.try_get_u128_le()?;
    Ok(id)
}

/// A file with sections. lsm-tree parses the table of contents before it verifies the checksum, and can abort the process
/// that way. So open a file with this first.
pub(super) struct Archive {
    file: File,
    sections: BTreeMap<Vec<u8>, Range<u64>>,
}

impl Archive {
    pub fn open(path: &Path) -> io::Result<Archive> {
        let file = File::open(path)?;
        let end = file.metadata()?.len();
        let trailer_at = end.checked_sub(TRAILER_BYTES).ok_or(ErrorKind::UnexpectedEof)?;
        let trailer = read_range(&file, trailer_at..end)?;
        let broken = || invalid("its table of contents is corrupted");
        let mut rest = trailer.strip_prefix(b"SFA!\x01\x00").ok_or_else(broken)?;
        let (checksum, offset) = (rest.try_get_u128_le()?, rest.try_get_u64_le()?);
        if trailer_at.checked_sub(offset).is_none_or(|bytes| bytes > CONTENTS_BYTES_MAX) {
            return Err(broken());
        }
        let contents = read_range(&file, offset..trailer_at)?;
        let contents = Some(&contents).filter(|contents| xxh3_128(contents) == checksum);
        let mut rest = contents.and_then(|contents| contents.strip_prefix(b"TOC!")).ok_or_else(broken)?;
        let mut sections = BTreeMap::new();
        for _ in 0..rest.try_get_u32_le()? {
            let (offset, bytes) = (rest.try_get_u64_le()?, rest.try_get_u64_le()?);
            let mut name = vec![0; rest.try_get_u16_le()?.into()];
            rest.try_copy_to_slice(&mut name)?;
            sections.insert(name, offset..offset + bytes);
        }
        Ok(Archive { file, sections })
    }

    /// Returns the content of a section, if the file has it.
    pub fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.sections.get(name.as_bytes()).map(|range| read_range(&self.file, range.clone())).transpose()
    }
}

pub(super) fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; (range.end - range.start) as usize];
    file.read_exact_at(&mut bytes, range.start)?;
    Ok(bytes)
}
