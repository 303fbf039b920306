//! Sizes of the segments, the cache and the queue of the write-ahead log.

use std::path::PathBuf;

/// Settings of the write-ahead log.
#[derive(Debug, Clone)]
pub struct Options {
    /// The log's directory. It is created if it does not exist.
    pub dir: PathBuf,
    /// Size of a segment file; at least [`Options::SEGMENT_BYTES_MIN`]. A larger batch gets a separate segment that is
    /// large enough for it. The setting may be changed between runs.
    pub segment_bytes: u64,
    /// Maximum total size of the payloads that are cached for reads, across all logs. If it is exceeded, the oldest
    /// durable entries are evicted and read from disk when they are needed. Entries that are not durable yet always
    /// stay in memory, even if they exceed the limit.
    pub cache_bytes: usize,
    /// Maximum total size of the changes that wait for the writer, across all logs. If the queue is full, callers wait.
    /// A change that is larger than the whole queue waits until the queue is empty. The batch that is currently being
    /// written does not count.
    pub queue_bytes: usize,
}

impl Options {
    /// The minimum segment size. Smaller segments would contain little more than their header.
    pub const SEGMENT_BYTES_MIN: u64 = 16 * 1024;

    /// Returns the default settings: segments of 64 MiB, a cache of 64 MiB, and a queue of 16 MiB. A segment of this
    /// size fills up within a few seconds at full load, and takes half a second to read at startup.
    pub fn new(dir: impl Into<PathBuf>) -> Options {
        Options {
            dir: dir.into(),
            segment_bytes: 64 * 1024 * 1024,
            cache_bytes: 64 * 1024 * 1024,
            queue_bytes: 16 * 1024 * 1024,
        }
    }
}
