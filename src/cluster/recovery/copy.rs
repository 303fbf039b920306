//! Creates a durable or a temporary copy of a data directory.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _};
use std::path::{Path, PathBuf};

use crate::{disk, storage};

/// Checks that `dir` can be copied to `copy`.
pub(super) fn check(dir: &Path, copy: &Path) -> Result<(), String> {
    let at = |path: &Path, error: io::Error| {
        format!("{}: {error}; choose another path for the copy (--backup)", path.display())
    };
    if copy.exists() {
        return Err(format!("{} exists: choose another path for the copy (--backup)", copy.display()));
    }
    let parent = disk::parent(copy);
    let inside = parent.canonicalize().map_err(|error| at(parent, error))?;
    if inside.starts_with(dir.canonicalize().map_err(|error| at(dir, error))?) {
        return Err(format!(
            "{} is inside the data directory: choose another path for the copy (--backup)",
            copy.display()
        ));
    }
    let needed = tree_bytes(dir).map_err(|error| at(dir, error))?;
    let free = storage::free_bytes(parent).map_err(|error| at(parent, error))?;
    if free < needed {
        return Err(format!(
            "a copy of {} takes {} MiB, and {} has {} MiB free: choose a path on another disk (--backup)",
            dir.display(),
            needed >> 20,
            parent.display(),
            free >> 20
        ));
    }
    Ok(())
}

/// Copies everything except the file `without`. The copy has a temporary name until it is complete, and a retry
/// replaces any incomplete copy.
pub(super) fn copy(dir: &Path, copy: &Path, without: &str) -> Result<(), String> {
    if copy.exists() {
        // The previous attempt was interrupted just after it had completed the copy.
        return Ok(());
    }
    // Opening the directory locks it, so that the node can't start during the copy.
    let _held = storage::DataDir::open_existing(dir).map_err(|error| error.to_string())?;
    let mut partial = copy.as_os_str().to_os_string();
    partial.push(".partial");
    let partial = PathBuf::from(partial);
    let copied = disk::remove_dir(&partial).and_then(|()| copy_tree(dir, &partial, without)).and_then(|()| {
        fs::rename(&partial, copy)?;
        disk::sync_dir(disk::parent(copy))
    });
    copied.map_err(|error| {
        // Ignore errors here, because the original error is more useful.
        let _ = disk::remove_dir(&partial);
        format!("{}: {error}; choose another path for the copy (--backup)", copy.display())
    })
}

/// A copy of a stopped node's data directory, which is deleted when this is dropped.
pub(super) struct Temporary(PathBuf);

impl Temporary {
    /// Copies `dir` to a new directory in `scratch`, without writing to `dir`.
    pub fn new(dir: &Path, scratch: &Path) -> Result<Temporary, String> {
        let _held = storage::DataDir::lock_to_read(dir).map_err(|error| error.to_string())?;
        Temporary::create(dir, scratch, |copy| copy_tree(dir, copy, ""))
    }

    /// Creates an empty directory in `scratch`, after checking that it has room for a copy of `dir`.
    pub fn with_room_for(dir: &Path, scratch: &Path) -> Result<Temporary, String> {
        // Other users may be able to read `scratch`.
        Temporary::create(dir, scratch, |empty| fs::DirBuilder::new().mode(0o700).create(empty))
    }

    fn create(
        dir: &Path,
        scratch: &Path,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Temporary, String> {
        let needed = tree_bytes(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let id = crate::cluster::membership::random_id().map_err(|error| error.message)?;
        let copy = Temporary(scratch.join(format!("rushkv-copy-{id}")));
        let filled = storage::free_bytes(scratch).and_then(|free| match free < needed {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => fill(&copy.0),
        });
        filled.map(|()| copy).map_err(|error| {
            let (dir, scratch, mib) = (dir.display(), scratch.display(), needed.div_ceil(1 << 20));
            format!(
                "can't copy {dir} ({mib} MiB) to {scratch}: {error}; choose another directory with --temp-dir"
            )
        })
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Err(error) = disk::remove_dir(&self.0) {
            eprintln!("can't delete the temporary copy {}: {error}", self.0.display());
        }
    }
}

/// Returns whether the entry is part of the node's data. The directory `lost+found` belongs to the file system, and the
/// socket of the last process can't be copied.
fn is_data(entry: &fs::DirEntry) -> bool {
    entry.file_name() != "lost+found" && !entry.file_type().is_ok_and(|kind| kind.is_socket())
}

fn tree_bytes(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if is_data(&entry) {
            bytes += match entry.file_type()?.is_dir() {
                true => tree_bytes(&entry.path())?,
                false => entry.metadata()?.len(),
            };
        }
    }
    Ok(bytes)
}

pub(super) fn copy_tree(from: &Path, to: &Path, without: &str) -> io::Result<()> {
    fs::create_dir(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if !is_data(&entry) || entry.file_name() == without {
            continue;
        }
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target, without)?;
        } else {
            fs::copy(entry.path(), &target)?;
            File::open(&target)?.sync_all()?;
        }
    }
    disk::sync_dir(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_but_sockets_is_copied() {
        let root = tempfile::tempdir().unwrap();
        let (dir, copy) = (root.path().join("data"), root.path().join("copy"));
        fs::create_dir_all(dir.join("wal")).unwrap();
        fs::write(dir.join("wal/1"), "entries").unwrap();
        fs::write(dir.join("RECOVERY"), "").unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(dir.join("admin.sock")).unwrap();
        copy_tree(&dir, &copy, "RECOVERY").unwrap();
        assert_eq!(fs::read(copy.join("wal/1")).unwrap(), b"entries");
        assert_eq!(fs::read_dir(&copy).unwrap().count(), 1);
    }
}
