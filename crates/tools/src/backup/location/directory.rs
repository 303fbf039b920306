//! A target in the file system. Only its owner can read the backups.

use std::fs;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, fchown, lchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{File, Store, found, too_large};

/// The mode of the directories with backups.
const PRIVATE: u32 = 0o700;

pub(super) struct Directory(pub PathBuf);

impl Directory {
    fn with<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, io::Result<T>> {
        let path = self.0.join(name);
        Box::pin(async move { tokio::task::spawn_blocking(move || work(&path)).await? })
    }
}

impl Store for Directory {
    fn create_directory(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        match name {
            "" => self.with(name, |path| create_with_parents(path, PRIVATE)),
            _ => self.with(name, |path| create(path, PRIVATE)),
        }
    }

    fn put(&self, name: &str, partial: &str, content: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let partial = self.0.join(partial);
        self.with(name, move |path| {
            let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
            let _ = fchown(&file, Some(owner_of_parent(path)?), None);
            let written = file
                .write_all(&content)
                .and_then(|()| file.sync_all())
                .and_then(|()| fs::rename(&partial, path));
            // Free the space. If that fails, prune does it.
            written.inspect_err(|_| drop(fs::remove_file(&partial)))?;
            sync_parent(path)
        })
    }

    fn get(&self, name: &str, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        self.with(name, move |path| {
            read(path, bytes_max).map_err(|error| match Errno::from_io_error(&error) {
                // These are a bad sector, a checksum of the file system, a socket, a loop of links, and a file
                // of another user.
                Some(Errno::IO | Errno::BADMSG | Errno::NXIO | Errno::LOOP | Errno::ACCESS) => {
                    io::Error::new(ErrorKind::InvalidData, error)
                }
                _ => error,
            })
        })
    }

    fn delete(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        // Removing the directory fails unless this was its last file.
        self.with(name, |path| fs::remove_file(path).map(|()| drop(path.parent().map(fs::remove_dir))))
    }

    fn directories(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        self.with("", |root| {
            let mut names = Vec::new();
            for entry in entries(root)? {
                // A directory that can't be read counts, too. That is an error only if it is a genuine backup.
                let is_empty = || fs::read_dir(entry.path()).is_ok_and(|mut files| files.next().is_none());
                if entry.path().is_dir() && !is_empty() {
                    names.push(entry.file_name().to_string_lossy().into_owned());
                }
            }
            Ok(names)
        })
    }

    fn files(&self, directory: &str) -> BoxFuture<'_, io::Result<Vec<File>>> {
        let name = directory.to_string();
        self.with(directory, move |path| {
            let mut files = Vec::new();
            for entry in entries(path)? {
                // Follow links, as a read does.
                let Some(metadata) = found(fs::metadata(entry.path()).or_else(|_| entry.metadata()))? else {
                    continue;
                };
                files.push(File {
                    name: format!("{name}/{}", entry.file_name().display()),
                    is_regular: metadata.is_file(),
                    bytes: metadata.len(),
                    modified_unix_ms: metadata
                        .mtime()
                        .unsigned_abs()
                        .saturating_mul(1000)
                        .saturating_add(metadata.mtime_nsec().unsigned_abs() / 1_000_000),
                });
            }
            Ok(files)
        })
    }
}

fn read(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    // Opening a pipe would otherwise wait for ever.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = fs::File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::new(ErrorKind::InvalidData, "it is not a regular file"));
    } else if metadata.len() > bytes_max as u64 {
        return Err(too_large());
    }
    let mut content = Vec::with_capacity(metadata.len() as usize);
    file.take(metadata.len()).read_to_end(&mut content)?;
    Ok(content)
}

fn entries(path: &Path) -> io::Result<Vec<fs::DirEntry>> {
    found(fs::read_dir(path))?.into_iter().flatten().collect()
}

/// New files and directories get this owner: if root adds a backup to the directory of the service, the service must be
/// able to prune it. For other users, the change fails, which does no harm.
fn owner_of_parent(path: &Path) -> io::Result<u32> {
    Ok(fs::metadata(path.parent().ok_or(ErrorKind::NotFound)?)?.uid())
}

/// Others may enter the parents, so that an operator can give the target to the user of the service.
fn create_with_parents(path: &Path, mode: u32) -> io::Result<()> {
    if path.try_exists()? {
        return Ok(());
    }
    create_with_parents(path.parent().ok_or(ErrorKind::NotFound)?, 0o755)?;
    match create(path, mode) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}

/// Creates a directory durably.
fn create(path: &Path, mode: u32) -> io::Result<()> {
    fs::DirBuilder::new().mode(mode).create(path)?;
    let _ = lchown(path, Some(owner_of_parent(path)?), None);
    sync_parent(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match fs::File::open(path.parent().ok_or(ErrorKind::NotFound)?).and_then(|parent| parent.sync_all()) {
        // This process may not read the directory, or its file system can't sync it.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput) => Ok(()),
        synced => synced,
    }
}
