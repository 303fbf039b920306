//! Writes files that contain data or credentials. No other user can read such a file, or redirect it with a link, and a
//! crash leaves either the old or the complete new content.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::hex::{encode, random};

/// A file with the mode 0600 that has a temporary name until it is complete. If it is dropped before that, it is deleted.
#[derive(Debug)]
pub struct PrivateFile {
    file: File,
    path: PathBuf,
    temporary: PathBuf,
}

impl PrivateFile {
    /// Creates a file next to `path`, with a random suffix that ends in `.partial`.
    ///
    /// # Errors
    ///
    /// Fails if the file can't be created.
    pub fn create(path: &Path) -> io::Result<PrivateFile> {
        let temporary = path.with_added_extension(format!("{}.partial", &encode("", &random()?)[..16]));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
        Ok(PrivateFile { file, path: path.into(), temporary })
    }

    /// Returns the open file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the name that the file has until it is complete.
    pub fn temporary_path(&self) -> &Path {
        &self.temporary
    }

    /// Gives the file its name durably. This replaces any file or link with that name.
    ///
    /// # Errors
    ///
    /// Fails if the file can't be renamed, or may not survive a power loss.
    pub fn replace(self) -> io::Result<()> {
        self.commit(|from, to| fs::rename(from, to))
    }

    /// Like [`PrivateFile::replace`], but never replaces anything.
    ///
    /// # Errors
    ///
    /// Also fails if the name exists.
    pub fn link(self) -> io::Result<()> {
        self.commit(|from, to| fs::hard_link(from, to))
    }

    fn commit(self, name: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
        self.file.sync_all()?;
        name(&self.temporary, &self.path)?;
        match File::open(directory_of(&self.path)).and_then(|dir| dir.sync_all()) {
            // This process may not read the directory, or its file system can't sync it.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput) => {
                Ok(())
            }
            synced => synced,
        }
    }
}

impl Drop for PrivateFile {
    fn drop(&mut self) {
        // Ignore an error: the file may have been renamed.
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Returns the directory that contains `path`. For a bare file name, this is `.`.
pub(crate) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
