//! The write-ahead log. Each node has one log, which is shared by all its groups.
//!
//! Entries, votes and purge points of all groups go through one queue to one writer thread. The thread takes everything
//! that is queued, writes it as one batch, makes it durable with one `fdatasync`, and then calls the [`Done`] callbacks
//! in order. So all groups with queued writes share the cost of the fsync. The writer never waits for a batch to grow,
//! so a single caller has no additional latency.
//!
//! ```text
//!  Log::append ──┐ memory first,          ┌ one write, one fsync, then the callbacks
//!  Log::save_vote├──▶ bounded queue ──▶ writer ──▶ segment 7 ▏segment 8 ▏segment 9 ...
//!  Log::purge  ──┘                        └ releases old segments, copies idle logs forward
//! ```
//!
//! The log does not depend on Raft: for each [`LogKey`], it stores an ordered sequence of opaque entries.
//!
//! An I/O error is fatal, because it leaves the contents of the disk unknown. All pending and later calls return
//! [`Failed`], and the process must exit. Nothing is retried. If the log is corrupted, it refuses to open; it never
//! skips a record.
//!
//! `docs/internals/formats/wal.md` describes the format, and how recovery distinguishes a torn tail from corruption.

mod cache;
mod format;
pub mod fs;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod group_log;
mod metrics;
mod options;
mod queue;
mod recovery;
mod segment_usage;
mod segments;
mod shared;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_base::hint::START_OVER;
use rushkv_base::types::{LogId, LogKey};

pub use group_log::Log;
pub use metrics::Metrics;
pub use options::Options;
pub use segments::exists;
pub use shared::LastBatch;
use shared::Shared;

/// An entry of a group's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub id: LogId,
    /// Opaque bytes. If this is a slice of a larger buffer, the whole buffer stays in memory while the entry is cached.
    pub payload: Bytes,
}

/// A callback that receives the result of a write. `Ok` means that the write is durable; after an error, it may or may
/// not be. The callback runs on the writer thread and must return quickly, because it delays all other writes. If the
/// log has already stopped, the callback runs on the caller's thread.
pub type Done = Box<dyn FnOnce(Result<(), Failed>) + Send>;

/// A function whose future completes when the simulated disk has finished an fsync.
#[cfg(any(test, feature = "testing"))]
pub type Synced = Box<dyn Fn() -> futures_util::future::BoxFuture<'static, ()> + Send + Sync>;

/// The error that calls return after the log has failed or was closed. After a failure, it is unknown which recent
/// writes are durable, so the process must exit and recover the log at the next start.
#[derive(Debug, Clone)]
pub struct Failed(Arc<str>);

impl Failed {
    fn new(message: impl Into<String>) -> Failed {
        Failed(Arc::from(message.into()))
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "write-ahead log: {}", self.0)
    }
}

impl std::error::Error for Failed {}

fn io_failure(operation: &str, path: &Path, error: std::io::Error) -> Failed {
    Failed::new(format!("can't {operation} {}: {error}", path.display()))
}

/// The reason why the log could not be opened. The contents of the existing log are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("write-ahead log: {0}")]
    Options(String),
    /// An I/O operation failed. Another attempt may succeed.
    #[error("write-ahead log: can't {operation} {}: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Failed(#[from] Failed),
    /// The log was written by another version of this program.
    #[error(
        "write-ahead log: {} has format version {found}; this program supports version {known}; start the \
         version of rushkv that wrote it",
        path.display()
    )]
    Version { path: PathBuf, found: u32, known: u32 },
    /// Data that was fsynced is missing or corrupted, so entries that this node has acknowledged may be lost.
    #[error(
        "write-ahead log: {} is corrupted at offset {offset}: {found}. Acknowledged writes may be lost, so \
         this node must not continue with it: {}",
        path.display(), START_OVER
    )]
    Damaged { path: PathBuf, offset: u64, found: String },
    /// A segment is missing.
    #[error(
        "write-ahead log: {} is missing, but later segments exist. Acknowledged writes may be lost, so \
         this node must not continue without it: {}",
        path.display(), START_OVER
    )]
    Missing { path: PathBuf },
}

/// The node's write-ahead log. Clones refer to the same log, which is closed when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Wal {
    handle: Arc<Handle>,
}

#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Wal {
    /// Recovers the log in `options.dir` and starts the writer thread. Blocks until the whole log has been read. The
    /// caller must ensure that no other process uses the directory.
    ///
    /// # Errors
    /// See [`OpenError`]. A batch that was being written when the process or machine stopped is not an error: it was
    /// never acknowledged, and is either kept completely or discarded.
    pub fn open(options: Options, metrics: Metrics) -> Result<Wal, OpenError> {
        Wal::open_on(Arc::new(fs::Disk), options, metrics)
    }

    /// Like [`Wal::open`], but uses the given file system.
    pub fn open_on(fs: Arc<dyn fs::Fs>, options: Options, metrics: Metrics) -> Result<Wal, OpenError> {
        let (shared, writer) = Wal::recover(fs, &options, metrics)?;
        let thread = std::thread::Builder::new()
            .name("wal".to_string())
            .spawn(move || writer.run())
            .map_err(|error| Failed::new(format!("can't start the writer thread: {error}")))?;
        Ok(Wal { handle: Arc::new(Handle { shared, thread: Mutex::new(Some(thread)) }) })
    }

    /// Like [`Wal::open_on`], but the writer is a task instead of a thread. The task waits for `synced` before
    /// reporting each batch as durable.
    #[cfg(any(test, feature = "testing"))]
    pub fn open_as_task(
        fs: Arc<dyn fs::Fs>,
        options: Options,
        metrics: Metrics,
        synced: Synced,
    ) -> Result<Wal, OpenError> {
        let (shared, writer) = Wal::recover(fs, &options, metrics)?;
        rushkv_base::runtime::spawn(writer.run_as_task(synced));
        Ok(Wal { handle: Arc::new(Handle { shared, thread: Mutex::new(None) }) })
    }

    fn recover(
        fs: Arc<dyn fs::Fs>,
        options: &Options,
        metrics: Metrics,
    ) -> Result<(Arc<Shared>, writer::Writer), OpenError> {
        if options.segment_bytes < Options::SEGMENT_BYTES_MIN {
            return Err(OpenError::Options(format!(
                "segment size is {} bytes; the minimum is {}",
                options.segment_bytes,
                Options::SEGMENT_BYTES_MIN
            )));
        }
        if options.segment_bytes > u64::from(u32::MAX) || options.queue_bytes > u32::MAX as usize / 2 {
            return Err(OpenError::Options(
                "segments must be smaller than 4 GiB, and the queue smaller than 2 GiB".to_string(),
            ));
        }
        let recovered = recovery::recover(fs, options, metrics.clone())?;
        let shared = Arc::new(Shared::new(options, metrics, &recovered));
        let writer = writer::Writer::new(shared.clone(), recovered);
        Ok((shared, writer))
    }

    /// Returns whether the log had a doubtful tail when it was opened: either a power loss has torn its last batch, or the
    /// disk has corrupted a batch that may have been acknowledged. A kill never leaves such a tail.
    pub fn has_doubtful_tail(&self) -> bool {
        self.shared().has_doubtful_tail
    }

    /// Returns how many [doubtful tails](Wal::has_doubtful_tail) the log has had since it was created.
    pub fn doubtful_tails(&self) -> u64 {
        self.shared().doubtful_tails
    }

    pub fn last_batch(&self) -> LastBatch {
        self.shared().last_batch.clone()
    }

    /// Returns the sorted keys of all logs that have a vote, a purge point or entries.
    pub fn keys(&self) -> Vec<LogKey> {
        let mut keys: Vec<LogKey> = self
            .shared()
            .cells()
            .into_iter()
            .filter(|cell| !cell.lock().is_blank())
            .map(|cell| cell.key)
            .collect();
        keys.sort_unstable();
        keys
    }

    /// Returns the log with the given key. If there is no such log yet, returns an empty one.
    pub fn log(&self, key: LogKey) -> Log {
        Log::new(self.handle.shared.clone(), self.shared().cell(key))
    }

    /// Waits for the first fatal error and returns it. If the log is closed without an error, this never returns.
    pub async fn failed(&self) -> Failed {
        self.shared().failed().await
    }

    /// Checks that the writer thread is alive; the watchdog uses this. Returns as soon as the thread makes progress.
    /// Also returns if the thread has been blocked in a disk call for less than `stall`, because a slow disk does not
    /// mean that the thread is dead.
    ///
    /// # Errors
    /// The log has failed or was closed.
    pub async fn probe(&self, stall: Duration) -> Result<(), Failed> {
        self.shared().probe(stall).await
    }

    /// Returns how long the writer has been in its current disk call, or `None` if it is not in one. Disk calls are
    /// fsyncs of files and directories, and other operations that can block for the same reasons.
    pub fn writer_blocked_for(&self) -> Option<Duration> {
        self.shared().progress().blocked_for()
    }

    /// Returns about how many milliseconds the writer has spent in slow disk calls so far, including the current one.
    pub fn slow_disk_ms(&self) -> u64 {
        self.shared().progress().slow_ms()
    }

    /// Returns a counter of the writer's loop iterations and disk calls. The counter does not change while there is
    /// nothing to write.
    pub fn heartbeat(&self) -> u64 {
        self.shared().progress().heartbeat()
    }

    /// Returns the number of fsyncs since the log was opened, and their total duration in seconds.
    pub fn fsyncs(&self) -> (u64, f64) {
        let seconds = &self.shared().metrics.fsync_seconds;
        (seconds.get_sample_count(), seconds.get_sample_sum())
    }

    /// Returns the total size of all files, including spare ones.
    pub fn disk_bytes(&self) -> u64 {
        self.shared().disk_bytes()
    }

    /// Sets whether disk space is low. While it is, the log deletes spare files instead of keeping them for new
    /// segments.
    pub fn set_disk_low(&self, is_low: bool) {
        self.shared().set_disk_low(is_low);
    }

    /// Returns the number of bytes written since the log was opened.
    pub fn written_bytes(&self) -> u64 {
        self.shared().metrics.written_bytes.get()
    }

    /// Writes everything that is queued, marks the log as closed, and stops the writer. Blocks until that is done.
    /// Later calls fail.
    ///
    /// # Errors
    /// The log has failed, either during this call or before it.
    pub fn close(&self) -> Result<(), Failed> {
        self.handle.close();
        self.shared().failure().map_or(Ok(()), Err)
    }

    fn shared(&self) -> &Shared {
        &self.handle.shared
    }
}

impl Handle {
    fn close(&self) {
        self.shared.close();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            // If a callback drops the last clone, this runs on the writer thread, which can't join itself.
            && thread.thread().id() != std::thread::current().id()
            && thread.join().is_err()
        {
            self.shared.fail(Failed::new("the writer thread panicked"));
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.close();
    }
}

/// The cells of all logs, by key.
type Cells = HashMap<LogKey, Arc<group_log::Cell>>;
