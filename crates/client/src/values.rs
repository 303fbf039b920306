//! The options of scans, and the results of single writes.

use bytes::Bytes;
use rushkv_protocol::{Etag, prefix_end};

/// The result of a successful put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The version of the key after the put.
    pub version: u64,
    /// The revision of the put, which becomes the key's [`mod_revision`](crate::Record::mod_revision).
    pub revision: u64,
    /// The ETag of the key after the put.
    pub etag: Etag,
}

/// The result of a successful delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// Whether the key existed.
    pub existed: bool,
    /// The revision of the delete.
    pub revision: u64,
}

/// The result of a successful touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Touched {
    /// Whether the key existed.
    pub existed: bool,
    /// The revision of the touch. The key keeps its [`mod_revision`](crate::Record::mod_revision).
    pub revision: u64,
    /// The ETag of the key, which the touch has not changed. `None` if the key does not exist.
    pub etag: Option<Etag>,
}

/// The result of a successful addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Added {
    /// The sum, which is the new value.
    pub value: i64,
    /// The version of the key after the addition.
    pub version: u64,
    /// The revision of the addition, which becomes the key's [`mod_revision`](crate::Record::mod_revision).
    pub revision: u64,
    /// The ETag of the key after the addition.
    pub etag: Etag,
}

/// The range and the options of a [scan](crate::Client::scan).
///
/// ```
/// use rushkv_client::ScanOptions;
///
/// let last_ten = ScanOptions { reverse: true, ..ScanOptions::prefix("event:").limit(10) };
/// let range = ScanOptions { start: "a".into(), end: "c".into(), keys_only: true, ..ScanOptions::all() };
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// The first key of the range (inclusive). If empty, the range starts at the first key.
    pub start: Bytes,
    /// The end of the range (exclusive). If empty, the range includes the last key.
    pub end: Bytes,
    /// The maximum number of records. `None` means no limit.
    pub limit: Option<u64>,
    /// Omit the values.
    pub keys_only: bool,
    /// Return the records in descending key order.
    pub reverse: bool,
    /// Read from any replica. This works without a majority, but the result may be outdated.
    ///
    /// If some partitions have no readable replica, the scan returns all other records, and then an error whose
    /// metadata contains [`MISSING_PARTITIONS`](crate::error::MISSING_PARTITIONS).
    pub stale: bool,
}

impl ScanOptions {
    /// Returns the options for a scan of all keys.
    pub fn all() -> ScanOptions {
        ScanOptions::default()
    }

    /// Returns the options for a scan of the keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> ScanOptions {
        let start = prefix.into();
        let end = prefix_end(&start).unwrap_or_default();
        ScanOptions { start, end, ..ScanOptions::default() }
    }

    /// Sets the maximum number of records.
    #[must_use]
    pub fn limit(mut self, limit: u64) -> ScanOptions {
        self.limit = Some(limit);
        self
    }
}
