//! The place that holds backups, and the key for its files. A file appears completely or not at all. Only one process ever
//! writes to a backup, so a target needs neither locks nor "put if absent".
//!
//! Others may be able to add files, so nothing here trusts a name, a size or a kind of file.

mod directory;
#[cfg(feature = "s3")]
mod s3;
mod url;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use xxhash_rust::xxh3::xxh3_64;

use super::args::Place;
use super::format::{self, Content, FILE_BYTES_MAX};
use super::key::Key;
use super::{Result, blocking, names, random};
use crate::terminal::Fault;
use url::Url;

#[derive(Debug, Clone)]
pub struct File {
    /// `DIRECTORY/FILE`.
    pub name: String,
    pub is_regular: bool,
    pub bytes: u64,
    pub modified_unix_ms: u64,
}

trait Store: Send + Sync {
    /// Only this call creates directories, so that no file goes below the mount point of a target that has vanished.
    fn create_directory(&self, name: &str) -> BoxFuture<'_, io::Result<()>>;
    /// Returns once the file is durable. It may have the name `partial` until it is complete.
    fn put(&self, name: &str, partial: &str, content: Bytes) -> BoxFuture<'_, io::Result<()>>;
    /// Fails with [`io::ErrorKind::InvalidData`] if the file can never be read, or is larger than `bytes_max`.
    fn get(&self, name: &str, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<u8>>>;
    fn delete(&self, name: &str) -> BoxFuture<'_, io::Result<()>>;
    /// Returns the directories that are not empty.
    fn directories(&self) -> BoxFuture<'_, io::Result<Vec<String>>>;
    fn files(&self, directory: &str) -> BoxFuture<'_, io::Result<Vec<File>>>;
    /// Returns the server, if the URL alone does not say where the files are. Otherwise, it is empty.
    fn endpoint(&self) -> &str {
        ""
    }
}

#[derive(Clone)]
pub struct Target {
    url: String,
    store: Arc<dyn Store>,
    pub key: Arc<Key>,
}

impl Target {
    pub fn open(place: &Place) -> Result<Target> {
        Target::with_key(&place.target, Key::load(&place.key)?)
    }

    /// # Errors
    /// `Usage` for an invalid URL. The target need not exist.
    pub fn with_key(url: &str, key: Key) -> Result<Target> {
        let failed = |error| Fault::local(format!("opening \"{url}\""), error);
        let (url, store): (String, Arc<dyn Store>) =
            match url::parse(url, Path::is_dir).map_err(Fault::Usage)? {
                Url::Directory(path) => {
                    let path: PathBuf = std::path::absolute(path).map_err(failed)?.components().collect();
                    (path.display().to_string(), Arc::new(directory::Directory(path)))
                }
                #[cfg(feature = "s3")]
                Url::S3(location) => {
                    (url.trim_end_matches('/').into(), Arc::new(s3::Bucket::new(location).map_err(failed)?))
                }
                #[cfg(not(feature = "s3"))]
                Url::S3(_) => {
                    return Err(Fault::Usage(
                        "this development build does not support S3; use a package, or make build".into(),
                    ));
                }
            };
        Ok(Target { url, store, key: Arc::new(key) })
    }

    /// Identifies the place. It includes the endpoint, because two providers can have buckets with the same name.
    pub fn url_hash(&self) -> u64 {
        xxh3_64(format!("{}{}", self.store.endpoint(), self.url).as_bytes())
    }

    /// Returns the error for a file that is missing, corrupted or forged.
    pub fn damage(&self, name: &str, problem: &str) -> Fault {
        Fault::Damage(format!("{self}/{name} {problem}"))
    }

    /// Reads and authenticates a file.
    ///
    /// # Errors
    /// `Damage` if the file is missing, or was not written under this name with this key.
    pub async fn read<M: Content>(&self, name: String) -> Result<M> {
        let file = self.get(&name).await?.ok_or_else(|| self.damage(&name, "is missing"))?;
        let target = self.clone();
        blocking(move || {
            format::unpack(&target.key, &name, file).map_err(|problem| target.damage(&name, problem))
        })
        .await?
    }

    pub async fn write(&self, name: &str, content: &impl Content) -> Result<()> {
        self.put(name, format::pack(&self.key, name, &content.encode_to_vec())?).await
    }

    /// The empty name creates the target itself.
    pub async fn create_directory(&self, name: &str) -> Result<()> {
        let created = self.store.create_directory(name).await;
        created.map_err(|error| Fault::local(format!("creating {self}/{name}"), error))
    }

    /// # Errors
    /// `Local`. The whole file may exist nevertheless.
    pub async fn put(&self, name: &str, file: Bytes) -> Result<()> {
        let partial = names::partial(&self.key, name, random()? as u32);
        self.store
            .put(name, &partial, file)
            .await
            .map_err(|error| Fault::local(format!("writing {self}/{name}"), error))
    }

    /// Returns `None` if there is no such file.
    ///
    /// # Errors
    /// `Damage` if the store reports the file as invalid, such as one that is too large.
    pub async fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        found(self.store.get(name, FILE_BYTES_MAX).await).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => self.damage(name, &format!("can't be read: {error}")),
            _ => Fault::local(format!("reading {self}/{name}"), error),
        })
    }

    /// # Errors
    /// `Local`. A missing file is no error.
    pub async fn delete(&self, name: &str) -> Result<()> {
        let deleted = found(self.store.delete(name).await);
        deleted.map(drop).map_err(|error| Fault::local(format!("removing {self}/{name}"), error))
    }

    pub async fn directories(&self) -> Result<Vec<String>> {
        self.store.directories().await.map_err(|error| Fault::local(format!("listing {self}"), error))
    }

    /// Files that are added or removed meanwhile may be missing.
    ///
    /// # Errors
    /// `Damage` without the permission to list the directory.
    pub async fn files(&self, directory: &str) -> Result<Vec<File>> {
        let files = self.store.files(directory).await;
        files.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => self.damage(directory, &format!("can't be listed: {error}")),
            _ => Fault::local(format!("listing {self}/{directory}"), error),
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn too_large() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is larger than any file of a backup")
}
