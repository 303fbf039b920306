//! State machine of the data partitions: commands, their outcomes, and reads.
//!
//! The outcome of an operation depends only on the record of its own key. A log can therefore be replayed over a state
//! that already contains the effects of some later entries, and a partition can be split.

mod assignment;
mod checksums;
mod codec;
mod expiry;
pub mod feed;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod import;
mod machine;
mod published;
mod quota;
mod read;
mod removal_schedule;
pub mod salvage;
mod seals;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod totals;
pub mod txn;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_base::version::{FIRST_VERSION, VERSION_3, VERSION_6};

pub use assignment::{Assignment, Assignments, Lift};
pub use codec::{decode_command, decode_response, encode_command};
pub use expiry::{Expired, expire};
pub use import::{Import, Imported};
pub use machine::Machine;
pub use published::Totals;
pub use quota::{Count, FullQuotas, PrefixUsage};
#[cfg(any(test, feature = "testing"))]
pub use read::all_records;
pub use read::{
    Entry, entries, get_current, get_in, hash_at, is_cached, is_splitting, page, state, stored_in, time_in,
    value_bytes, verify,
};
#[cfg(test)]
pub use read::{assignment, get};
pub use removal_schedule::RemovalSchedule;
pub use rushkv_raft::StateError;
pub use totals::{LARGE_VALUE_BYTES, Summary};

pub use rushkv_protocol::write::effect::{Cause, Record, Rejection};
pub use rushkv_protocol::{Action, Etag, Keys, Outcome, Precondition, Txn, Write};

/// A command in a partition's log. The order of the variants is part of the format, so add new ones at the end.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Command {
    /// Writes that share one log index and are applied in order.
    Writes(Vec<Write>),
    /// Seals the partition while its single-node cluster is being dissolved. Later writes are rejected.
    Seal,
    /// Unseals the partition, because its cluster will not be dissolved after all.
    Unseal,
    /// Makes every replica record the hash of its records at this log index.
    ComputeHash,
    /// The result of comparing the replicas at a `ComputeHash`.
    Verdict(Verdict),
    /// Assigns a range of the hash space to the partition. Before the first assignment, the partition rejects every
    /// write.
    Assign(Assignment),
    /// Removes expired records and advances the partition time. The list is empty if there is nothing to remove.
    RemoveExpired(Vec<Expired>),
    /// The result of a transaction.
    Decided(Decided),
    /// Stores records in a closed partition, or removes those outside of the range.
    Import(Import),
    /// Skips the revisions that lost replicas may have used, and all below this one. `rushkv recover` writes it to the log.
    RaiseRevisions(u64),
    /// Stores the intent of a transaction across partitions, which locks its tags.
    Prepared(Box<txn::Prepared>),
    /// Deletes intents, and stores the records of those that have committed.
    Finished(txn::Finished),
    /// Deletes the decisions of transactions that all their partitions have finished.
    Forget(Vec<txn::AttemptId>),
    /// Precedes the first write that a process logs in the partition.
    Lift(Lift),
    /// One step of the deletion of a range.
    Delete(Deletion),
}

/// The keys that the leader has found in a range.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Deletion {
    /// A record with a higher `mod_revision` was written after the deletion had begun, and is kept.
    pub revision: u64,
    pub keys: Vec<Bytes>,
}

impl Deletion {
    /// What a replica compares a repeated step with. The keys are no part of it, because a second attempt finds other ones.
    pub const REQUEST: &[u8] = b"delete";
}

/// What the leader has decided on the basis of any records. Replicas store it without a check.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Decided {
    /// The [checksum](rushkv_raft::checksum) of the request. It is the first field, so that it can be read quickly.
    pub checksum: u32,
    /// The log index for which the leader has decided. At any other, the command has no effect.
    pub index: u64,
    /// The new stored record of each changed key.
    pub records: rushkv_protocol::txn::effect::Changed,
    /// The response to a repeated request.
    pub reply: Bytes,
    /// Set if other partitions have writes of the transaction, too.
    pub decision: Option<txn::Decision>,
}

impl Command {
    /// Returns the lowest cluster version that allows this command. A node has to stop if its log contains a command
    /// that it does not know.
    pub fn needed_version(&self) -> u32 {
        match self {
            Command::Writes(ops) => ops.iter().map(needed_version).max().unwrap_or(FIRST_VERSION),
            Command::Seal
            | Command::Unseal
            | Command::ComputeHash
            | Command::Verdict(_)
            | Command::Assign(_)
            | Command::RemoveExpired(_)
            | Command::Import(_)
            | Command::RaiseRevisions(_)
            | Command::Prepared(_)
            | Command::Finished(_)
            | Command::Forget(_)
            | Command::Decided(_) => FIRST_VERSION,
            Command::Lift(_) => VERSION_3,
            Command::Delete(_) => VERSION_6,
        }
    }

    /// Returns whether a sealed or halted partition refuses the command.
    fn changes_data(&self) -> bool {
        match self {
            Command::Writes(_)
            | Command::RemoveExpired(_)
            | Command::Decided(_)
            | Command::Import(_)
            | Command::Prepared(_)
            | Command::Finished(_)
            | Command::Forget(_)
            | Command::Delete(_) => true,
            Command::Seal
            | Command::Unseal
            | Command::ComputeHash
            | Command::Verdict(_)
            | Command::Assign(_)
            | Command::RaiseRevisions(_)
            | Command::Lift(_) => false,
        }
    }

    /// Returns whether the command needs a stamp with the partition time.
    fn needs_time(&self) -> bool {
        match self {
            Command::Writes(ops) => ops.iter().any(|write| write.action.properties().ttl_ms.is_some()),
            Command::RemoveExpired(_) | Command::Forget(_) => true,
            // The result of a procedure gets the stamp of its request.
            Command::Decided(_) | Command::Prepared(_) | Command::Finished(_) => false,
            Command::Seal
            | Command::Unseal
            | Command::ComputeHash
            | Command::Verdict(_)
            | Command::Assign(_)
            | Command::Import(_)
            | Command::RaiseRevisions(_)
            | Command::Lift(_)
            | Command::Delete(_) => false,
        }
    }
}

/// Returns the lowest cluster version that allows a write.
pub fn needed_version(write: &Write) -> u32 {
    write.action.properties().cluster_version
}

/// Returns the lowest cluster version that allows a transaction.
pub fn needed_version_of(txn: &Txn) -> u32 {
    txn.writes().map(needed_version).max().unwrap_or(FIRST_VERSION)
}

/// The hash of a replica's records at a log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HashAt {
    /// Log index of the `ComputeHash`.
    pub index: u64,
    /// [`Summary::hash`] at that index, combined with the partition's assignment, intents and decisions.
    pub hash: u128,
}

/// Result of a consistency check. `check_index` is the log index at which the replicas were compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Verdict {
    /// A strict majority of the replicas has this hash, so replicas with a different hash are corrupted. If the
    /// partition was halted, it resumes.
    Majority { check_index: u64, hash: u128 },
    /// The replicas differ, and no hash has a majority. The partition is halted: it rejects linearizable calls.
    NoMajority { check_index: u64 },
}

/// Response to a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Response {
    /// One outcome for each operation, in order.
    Outcomes(Vec<Result<Outcome, Rejection>>),
    /// The partition is sealed, so no write took effect.
    Sealed,
    /// The partition is halted, so no write took effect.
    Halted,
    /// The partition does not hold all of the keys, so no write took effect.
    Moved,
    /// Response to [`Command::Seal`]: whether any write had taken effect before it.
    WasWritten(bool),
    /// Response to [`Command::ComputeHash`].
    Hash(HashAt),
    /// Response to all other commands.
    Done,
    /// [`Decided::reply`].
    Decided(Bytes),
    /// The result of a procedure is not at its index, so it had no effect.
    Misplaced,
    /// Response to [`Command::Delete`]: the number of keys that it has deleted.
    Deleted(u64),
}
