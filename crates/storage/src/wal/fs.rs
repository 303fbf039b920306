//! The log's interface to the file system. It also provides random salts.
//!
//! The interface exists so that tests can use a simulated disk, which fails, tears writes and loses data that was not
//! fsynced. Nodes always use [`Disk`].

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use rushkv_base::disk;

/// Operations on directories and file names.
pub trait Fs: fmt::Debug + Send + Sync + 'static {
    /// Creates `dir` and its missing parents durably.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Returns the file names in `dir`, in no particular order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates an empty file. An existing file of that name is truncated.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the creation, renaming and removal of files in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns a random number that clients can't guess.
    fn random(&self) -> io::Result<u64>;
}

/// Operations on a file. No method uses the file's current position, so calls do not affect each other.
pub trait File: fmt::Debug + Send + Sync + 'static {
    fn size(&self) -> io::Result<u64>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Writes all of `bytes`. After an error, any part of them may have been written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Fills `bytes` completely, or returns an error.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    /// Makes all previous writes durable. After an error, it is unknown which writes are durable. Calling this again
    /// does not help: the kernel may have dropped the pages, so the next call may succeed although the data is lost.
    fn sync(&self) -> io::Result<()>;
}

/// The real file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct Disk;

impl Fs for Disk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        disk::create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = fs::OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        Ok(Arc::new(DiskFile(file)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile(fs::OpenOptions::new().read(true).write(true).open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        disk::sync_dir(dir)
    }

    fn random(&self) -> io::Result<u64> {
        getrandom::u64().map_err(|error| io::Error::other(format!("can't generate a random number: {error}")))
    }
}

#[derive(Debug)]
struct DiskFile(fs::File);

impl File for DiskFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        #[cfg(feature = "testing")]
        simulate_slow_disk();
        // On macOS, this also flushes the drive's cache, which a plain fsync does not.
        self.0.sync_data()
    }
}

/// Delays an fsync, so that a test can slow down the disk of a running node. The environment variable
/// `RUSHKV_FSYNC_DELAY` names a file that contains the delay in milliseconds. Release builds ignore it.
#[cfg(feature = "testing")]
fn simulate_slow_disk() {
    let file = std::env::var_os("RUSHKV_FSYNC_DELAY");
    let delay = file.and_then(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
    if let Some(delay) = delay {
        std::thread::sleep(std::time::Duration::from_millis(delay));
    }
}
