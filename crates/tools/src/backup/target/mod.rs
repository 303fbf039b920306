//! The place that holds backups. All files are named `BACKUP/FILE`, and appear completely or not at all. Only one process
//! ever writes to a backup, so a target needs neither locks nor "put if absent".

mod directory;
#[cfg(feature = "s3")]
mod s3;

use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Result;
use crate::terminal::Fault;

#[derive(Debug, Clone)]
pub struct File {
    pub name: String,
    pub bytes: u64,
    pub modified_unix_ms: u64,
}

trait Store: Send + Sync {
    /// Returns once the file is durable.
    fn put(&self, name: &str, content: Bytes) -> BoxFuture<'_, io::Result<()>>;
    fn get(&self, name: &str) -> BoxFuture<'_, io::Result<Bytes>>;
    fn delete(&self, name: &str) -> BoxFuture<'_, io::Result<()>>;
    fn list(&self) -> BoxFuture<'_, io::Result<Vec<File>>>;
}

#[derive(Clone)]
pub struct Target {
    url: String,
    store: Arc<dyn Store>,
}

impl Target {
    pub fn open(url: &str) -> Result<Target> {
        let usage = |message: &str| Err(Fault::Usage(message.into()));
        let failed = |error| Fault::local(format!("opening \"{url}\""), error);
        let path = match url.split_once("://") {
            None if !url.is_empty() => url,
            Some(("file", path)) if path.starts_with('/') => path,
            Some(("s3", rest)) if rest.contains(['@', '?']) => {
                return usage(
                    "use s3://BUCKET/PREFIX, and put credentials and options into the AWS_* variables",
                );
            }
            #[cfg(feature = "s3")]
            Some(("s3", rest)) => {
                return Ok(Target {
                    url: url.trim_end_matches('/').into(),
                    store: Arc::new(s3::Bucket::new(rest).map_err(failed)?),
                });
            }
            #[cfg(not(feature = "s3"))]
            Some(("s3", _)) => {
                return usage("this development build does not support S3; use a package, or make build");
            }
            _ => return usage("the target must be a directory, or s3://BUCKET/PREFIX"),
        };
        let path: std::path::PathBuf = std::path::absolute(path).map_err(failed)?.components().collect();
        Ok(Target { url: path.display().to_string(), store: Arc::new(directory::Directory(path)) })
    }

    pub async fn put(&self, name: &str, content: Bytes) -> Result<()> {
        self.store
            .put(name, content)
            .await
            .map_err(|error| Fault::local(format!("writing {self}/{name}"), error))
    }

    /// Returns `None` if there is no such file.
    pub async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        found(self.store.get(name).await)
            .map_err(|error| Fault::local(format!("reading {self}/{name}"), error))
    }

    pub async fn delete(&self, name: &str) -> Result<()> {
        found(self.store.delete(name).await)
            .map(drop)
            .map_err(|error| Fault::local(format!("removing {self}/{name}"), error))
    }

    /// Files that are added or removed meanwhile may be missing.
    pub async fn list(&self) -> Result<Vec<File>> {
        self.store.list().await.map_err(|error| Fault::local(format!("listing {self}"), error))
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
