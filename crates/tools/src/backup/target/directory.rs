//! A target in the file system. Only its owner can read the backups.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown, lchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rushkv_protocol::private_file::PrivateFile;

use super::{File, Store, found};
use crate::backup::catalog::cluster_of;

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
    fn put(&self, name: &str, content: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.with(name, move |path| {
            let owner = create_parent(path)?;
            let file = PrivateFile::create(path)?;
            // If root adds a backup to the directory of the service, the service must be able to prune it. For other
            // users, this fails.
            let _ = fchown(file.file(), Some(owner), None);
            file.file().write_all(&content)?;
            file.replace()
        })
    }

    fn get(&self, name: &str) -> BoxFuture<'_, io::Result<Bytes>> {
        self.with(name, |path| fs::read(path).map(Bytes::from))
    }

    fn delete(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        // Removing the directory fails unless this was its last file.
        self.with(name, |path| fs::remove_file(path).map(|()| drop(path.parent().map(fs::remove_dir))))
    }

    fn list(&self) -> BoxFuture<'_, io::Result<Vec<File>>> {
        self.with("", |root| {
            let mut files = Vec::new();
            for backup in entries(root)? {
                let backup_name = backup.file_name().to_string_lossy().into_owned();
                // Other directories, such as lost+found, may not be readable.
                if cluster_of(&backup_name).is_none() || !backup.file_type()?.is_dir() {
                    continue;
                }
                for file in entries(&backup.path())? {
                    let name = format!("{backup_name}/{}", file.file_name().display());
                    let metadata = found(file.metadata())?.filter(|it| !it.is_dir());
                    files.extend(metadata.map(|it| File {
                        name,
                        bytes: it.len(),
                        modified_unix_ms: it.mtime().unsigned_abs().saturating_mul(1000),
                    }));
                }
            }
            Ok(files)
        })
    }
}

fn entries(path: &Path) -> io::Result<Vec<fs::DirEntry>> {
    found(fs::read_dir(path))?.into_iter().flatten().collect()
}

/// Durably creates the directory that contains `path`, and returns its owner.
fn create_parent(path: &Path) -> io::Result<u32> {
    let dir = path.parent().ok_or(io::ErrorKind::NotFound)?;
    if !dir.try_exists()? {
        let owner = create_parent(dir)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let _ = lchown(dir, Some(owner), None);
        fs::File::open(dir.join(".."))?.sync_all()?;
    }
    Ok(fs::metadata(dir)?.uid())
}
