//! Known revisions. Each write contains a revision from before its first attempt, so that a node can tell whether it
//! would still remember an earlier attempt.

use crate::error::Error;

const REVISION: &str = "known_revision";
const FIRST_HASH: &str = "first_hash";
const LAST_HASH: &str = "last_hash";

/// A recent revision of a partition. Nodes reject a write whose `known_revision` is too old, and return a recent
/// revision in the error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KnownRevision {
    pub revision: u64,
    /// The first and the last hash of the partition's keys.
    pub first_hash: u64,
    pub last_hash: u64,
}

impl KnownRevision {
    /// Adds the revision to the error.
    #[must_use]
    pub fn write(&self, error: Error) -> Error {
        error.with(REVISION, self.revision).with(FIRST_HASH, self.first_hash).with(LAST_HASH, self.last_hash)
    }

    /// Returns the revision in an error, or `None` if the error has another cause.
    pub fn read(error: &Error) -> Option<KnownRevision> {
        let number = |key: &str| error.metadata.get(key).and_then(|number| number.parse::<u64>().ok());
        Some(KnownRevision {
            revision: number(REVISION)?,
            first_hash: number(FIRST_HASH)?,
            last_hash: number(LAST_HASH)?,
        })
    }
}
