//! State machine of the data partitions: commands, their outcomes, and reads.
//!
//! The outcome of an operation depends only on the record of its own key. A log can therefore be replayed over a state
//! that already contains the effects of some later entries, and a partition can be split.

mod assignment;
mod checksums;
mod codec;
mod expiry;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod machine;
mod read;
mod removal_turns;
mod seals;
#[cfg(test)]
pub(crate) mod tests;
mod totals;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;

pub use assignment::Assignment;
pub use codec::{decode_answer, decode_command, encode_command};
pub use expiry::{Expired, expire};
pub use machine::{Machine, Totals};
#[cfg(test)]
pub use read::assignment;
pub use read::{ReadError, get, get_in, hash_at, scan, verify};
pub use removal_turns::RemovalTurns;
pub use totals::Summary;

use crate::dev_build;
use crate::version::FIRST_VERSION;

/// Condition that a key must meet for a write to take effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Precondition {
    None,
    /// The key must exist and have this version. Versions start at 1.
    Version(u64),
    /// The key must not exist.
    Absent,
    /// The key must exist and have this [create revision](Record::create_revision).
    CreateRevision(u64),
    /// The key exists with this create revision and this version.
    Etag(rushkv_client::Etag),
}

/// A write to one key.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Op {
    /// `ttl_ms` is the time until the record expires, in milliseconds, or 0 if it does not expire.
    Put {
        key: Bytes,
        value: Bytes,
        precondition: Precondition,
        ttl_ms: u64,
    },
    Delete {
        key: Bytes,
        precondition: Precondition,
    },
    /// Sets an existing record to expire after `ttl_ms`, which must not be 0. Changes nothing else.
    Touch {
        key: Bytes,
        precondition: Precondition,
        ttl_ms: u64,
    },
    /// Adds a number to a value stored as decimal text. A missing key counts as 0.
    Add {
        key: Bytes,
        precondition: Precondition,
        delta: i64,
    },
}

impl Op {
    pub fn key(&self) -> &Bytes {
        match self {
            Op::Put { key, .. } | Op::Delete { key, .. } | Op::Touch { key, .. } | Op::Add { key, .. } => key,
        }
    }

    pub fn precondition(&self) -> Precondition {
        match self {
            Op::Put { precondition, .. }
            | Op::Delete { precondition, .. }
            | Op::Touch { precondition, .. }
            | Op::Add { precondition, .. } => *precondition,
        }
    }

    /// Returns whether the operation sets an expiry, and therefore needs a stamp with the partition time.
    fn sets_expiry(&self) -> bool {
        matches!(self, Op::Put { ttl_ms: 1.., .. } | Op::Touch { .. })
    }
}

/// A command in a partition's log. The order of the variants is part of the format, so add new ones at the end.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Command {
    /// Writes that share one log index and are applied in order.
    Writes(Vec<Op>),
    /// Seals the partition while its single-node cluster is being dissolved. Later writes are rejected.
    Seal,
    /// Unseals the partition, because its cluster will not be dissolved after all.
    Unseal,
    /// Makes every replica record the hash of its records at this log index.
    Mark,
    /// The result of comparing the replicas at a mark.
    Verdict(Verdict),
    /// Assigns a range of the hash space to the partition. Before the first assignment, the partition rejects every
    /// write.
    Assign(Assignment),
    /// Removes expired records and advances the partition time. The list is empty if there is nothing to remove.
    RemoveExpired(Vec<Expired>),
}

impl Command {
    /// Returns the lowest cluster version that allows this command. A node has to stop if its log contains a command
    /// that it does not know.
    pub fn needed_version(&self) -> u32 {
        match self {
            Command::Writes(ops) => ops.iter().map(needed_version).max().unwrap_or(FIRST_VERSION),
            Command::Seal
            | Command::Unseal
            | Command::Mark
            | Command::Verdict(_)
            | Command::Assign(_)
            | Command::RemoveExpired(_) => FIRST_VERSION,
        }
    }

    /// Returns whether the command needs a stamp with the partition time.
    fn needs_time(&self) -> bool {
        match self {
            Command::Writes(ops) => ops.iter().any(Op::sets_expiry),
            Command::RemoveExpired(_) => true,
            Command::Seal | Command::Unseal | Command::Mark | Command::Verdict(_) | Command::Assign(_) => {
                false
            }
        }
    }
}

/// Returns the lowest cluster version that allows a write.
pub fn needed_version(op: &Op) -> u32 {
    FIRST_VERSION + u32::from(dev_build::is_next_release() && op.key().starts_with(b"next-release"))
}

/// The hash of a replica's records at a log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Mark {
    /// Log index of the mark.
    pub index: u64,
    /// [`Summary::hash`] at that index, combined with the partition's assignment.
    pub hash: u128,
}

/// Result of a consistency check. `mark` is the log index at which the replicas were compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Verdict {
    /// A strict majority of the replicas has this hash, so replicas with a different hash are corrupted. If the
    /// partition was halted, it resumes.
    Majority { mark: u64, hash: u128 },
    /// The replicas differ, and no hash has a majority. The partition is halted: it rejects linearizable calls.
    NoMajority { mark: u64 },
}

/// Response to a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Answer {
    /// One outcome for each operation, in order.
    Outcomes(Vec<Outcome>),
    /// The partition is sealed, so no write took effect.
    Sealed,
    /// The partition is halted, so no write took effect.
    Halted,
    /// The partition does not hold all of the keys, so no write took effect.
    Moved,
    /// Response to [`Command::Seal`]: whether any write had taken effect before it.
    WasWritten(bool),
    /// Response to [`Command::Mark`].
    Mark(Mark),
    /// Response to all other commands.
    Done,
}

/// Outcome of one operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Outcome {
    /// `version` is the key's new [version](Record::version). `revision` is the log index of the write plus the
    /// partition's [base](Assignment::revision_base).
    Put {
        version: u64,
        revision: u64,
    },
    Deleted {
        existed: bool,
        revision: u64,
    },
    Touched {
        existed: bool,
        revision: u64,
    },
    /// `value` is the sum.
    Added {
        value: i64,
        version: u64,
        revision: u64,
    },
    /// Nothing was written. `current_version` is 0 if the key does not exist.
    PreconditionFailed {
        current_version: u64,
    },
    /// Nothing was added, because the value is not a 64-bit integer.
    NotANumber {
        current_version: u64,
    },
    /// Nothing was added, because the sum does not fit into 64 bits.
    Overflow {
        current_version: u64,
    },
}

/// The current state of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub value: Bytes,
    /// Number of puts and additions since the key was created, including the one that created it.
    pub version: u64,
    /// Revision of the write that created the key.
    pub create_revision: u64,
    /// Revision of the last write.
    pub mod_revision: u64,
    /// Time until the record expires, in milliseconds, or 0 if it does not expire. In stored records, this is the
    /// partition time at which the record expires.
    pub expiry: u64,
}
