//! Functions that make a whole engine directory durable, list its files and measure its size.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rushkv_base::disk::ignore_missing;

/// Fsyncs every file below `dir`, then the directories that contain them, innermost first. Files for which `skip`
/// returns true are not fsynced.
///
/// Files that disappear in the meantime are ignored, because an engine only deletes files that it no longer needs.
pub(super) fn sync_tree(dir: &Path, skip: &mut dyn FnMut(&Path) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        if ignore_missing(entry.file_type())?.is_some_and(|kind| kind.is_dir()) {
            ignore_missing(sync_tree(&path, skip))?;
        } else if !skip(&path)
            && let Some(file) = ignore_missing(File::open(&path))?
        {
            file.sync_all()?;
        }
    }
    File::open(dir)?.sync_all()
}

/// Returns the disk space that the files below `dir` occupy, in bytes. Counts allocated blocks instead of file lengths,
/// because engines create sparse files.
pub(super) fn disk_bytes(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let Some(metadata) = ignore_missing(entry.metadata())? else { continue };
        bytes += metadata.blocks() * 512;
        if metadata.is_dir() {
            bytes += ignore_missing(disk_bytes(&entry.path()))?.unwrap_or(0);
        }
    }
    Ok(bytes)
}

/// Returns all files below `dir`, with the bytes that they contain. The holes of sparse files don't count.
pub(super) fn files(dir: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let Some(metadata) = ignore_missing(entry.metadata())? else { continue };
        if metadata.is_dir() {
            found.extend(ignore_missing(files(&entry.path()))?.unwrap_or_default());
        } else if metadata.is_file() {
            found.push((entry.path(), metadata.len().min(metadata.blocks() * 512)));
        }
    }
    Ok(found)
}
