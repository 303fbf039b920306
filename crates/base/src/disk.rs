//! Durable file operations. After a crash, a file has either its old or its new content, never a mixture. The only
//! exceptions are files that are written in place ([`InPlace`]).

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// File operations that a simulation can replace.
pub trait Files: fmt::Debug + Send + Sync + 'static {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// See [`write_atomic`].
    fn write_atomic(&self, path: &Path, content: &[u8]) -> io::Result<()>;
    /// Overwrites the start of a file without an fsync. After a power loss, each sector has its old or its new content.
    fn overwrite(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.write_atomic(path, content)
    }

    /// Opens a file for in-place writes, and creates it if necessary. The default implementation, for simulated disks,
    /// discards everything that is written.
    fn open_in_place(&self, _path: &Path) -> io::Result<InPlace> {
        Ok(InPlace::default())
    }
}

/// A file that is written in place. If the power fails before a write is synced, any part of that write may be on disk.
#[derive(Debug, Default)]
pub struct InPlace(Option<File>);

impl InPlace {
    pub fn read(&self) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        if let Some(mut file) = self.0.as_ref() {
            file.read_to_end(&mut content)?;
        }
        Ok(content)
    }

    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |file| file.write_all_at(bytes, offset))
    }

    pub fn sync(&self) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), File::sync_data)
    }
}

/// A file without a name. Its space is freed when it is dropped, or when the process ends.
#[derive(Debug)]
pub struct Unnamed(File);

impl Unnamed {
    /// Creates a file in a directory that belongs to this process.
    pub fn create(dir: &Path) -> io::Result<Unnamed> {
        // All files start with the same name, so that the next one removes what a crash has left.
        static NAME: parking_lot::Mutex<&str> = parking_lot::Mutex::new("unnamed.tmp");
        let name = NAME.lock();
        let path = dir.join(*name);
        let file =
            File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(&path)?;
        fs::remove_file(&path).map(|()| Unnamed(file))
    }

    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    pub fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.0.read_exact_at(&mut bytes, offset).map(|()| bytes)
    }
}

/// The operating system's file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct Disk;

impl Files for Disk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn write_atomic(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        write_atomic(path, content)
    }

    fn overwrite(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.open_in_place(path)?.write_at(content, 0)
    }

    fn open_in_place(&self, path: &Path) -> io::Result<InPlace> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        Ok(InPlace(Some(file)))
    }
}

/// Makes the creation, renaming and removal of files in `dir` durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()?;
    #[cfg(any(test, feature = "testing"))]
    testing::record_sync(dir);
    Ok(())
}

/// Creates `dir` and any missing parents durably. Existing directories are synced, too, because the process that
/// created them may have been killed before it could sync them.
///
/// # Errors
/// If something other than a directory already exists at one of the paths, the error names that path.
pub fn create_dir_all(dir: &Path) -> io::Result<()> {
    // The root directory has no parent and always exists.
    let Some(parent) = dir.parent() else { return Ok(()) };
    let parent = if parent.as_os_str().is_empty() {
        Path::new(".")
    } else {
        create_dir_all(parent)?;
        parent
    };
    if dir.is_dir() {
        return sync_dir_if_possible(parent);
    }
    match fs::create_dir(dir) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            if !dir.is_dir() {
                let what = format!("{} is not a directory", dir.display());
                return Err(io::Error::new(io::ErrorKind::NotADirectory, what));
            }
        }
        Err(error) => return Err(error),
    }
    sync_dir(parent)
}

/// Like [`sync_dir`], but succeeds without syncing if this process is not allowed to read the directory or if the file
/// system doesn't support fsync.
fn sync_dir_if_possible(dir: &Path) -> io::Result<()> {
    match sync_dir(dir) {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput) =>
        {
            Ok(())
        }
        synced => synced,
    }
}

/// Replaces the content of the file at `path` durably. After a crash during the call, the file has either the old or
/// the new content.
pub fn write_atomic(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_added_extension("new");
    // An interrupted call may have left the file behind. Don't open it: it could be a link, and the process could be root.
    let _ = fs::remove_file(&new);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&new, path)?;
    sync_dir(parent(path))
}

/// Turns a "not found" error into `None`.
pub fn ignore_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Removes a directory and its contents, if it exists. The removal is not durable until its parent is synced.
pub fn remove_dir(dir: &Path) -> io::Result<()> {
    ignore_missing(fs::remove_dir_all(dir)).map(drop)
}

/// Removes a file durably, if it exists.
pub fn remove_file(path: &Path) -> io::Result<()> {
    ignore_missing(fs::remove_file(path))?.map_or(Ok(()), |()| sync_dir(parent(path)))
}

/// Returns the directory that contains `path`, or `.` if `path` is a bare file name.
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(any(test, feature = "testing"))]
pub mod testing {
    //! Lets tests observe fsyncs of directories.

    use std::cell::RefCell;
    use std::path::{Path, PathBuf};

    thread_local! {
        /// The directories that this thread has synced within [`synced_by`].
        static SYNCED: RefCell<Option<Vec<PathBuf>>> = const { RefCell::new(None) };
    }

    pub(super) fn record_sync(dir: &Path) {
        SYNCED.with_borrow_mut(|synced| {
            if let Some(synced) = synced {
                synced.push(dir.to_path_buf());
            }
        });
    }

    /// Returns the directories that `call` syncs.
    pub fn synced_by<T>(call: impl FnOnce() -> T) -> Vec<PathBuf> {
        SYNCED.set(Some(Vec::new()));
        call();
        SYNCED.take().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::testing::synced_by;
    use super::*;

    #[test]
    fn existing_directories_are_synced_too() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b");
        for _ in 0..2 {
            let synced = synced_by(|| create_dir_all(&dir).unwrap());
            assert!(dir.is_dir());
            assert!(synced.ends_with(&[root.path().to_path_buf(), root.path().join("a")]), "{synced:?}");
        }
        create_dir_all(Path::new("/")).unwrap();
        create_dir_all(Path::new(".")).unwrap();
        create_dir_all(Path::new("src")).unwrap();
    }

    #[test]
    fn a_file_in_the_way_of_a_directory_is_reported() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("file");
        fs::write(&file, "x").unwrap();
        for dir in [file.clone(), file.join("a/b")] {
            let error = create_dir_all(&dir).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::NotADirectory);
            assert_eq!(error.to_string(), format!("{} is not a directory", file.display()));
        }
    }
}
