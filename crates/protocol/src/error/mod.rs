//! RushKV's errors.
//!
//! The [`Reason`] of an error determines what the caller should do. [`TABLE`] contains the gRPC status, the exit code,
//! the meaning and a hint for each reason. The server, the client, the command-line tools and the documentation all use
//! this table.

#[cfg(feature = "server")]
mod versions;
mod wire;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use tonic::codegen::http::StatusCode;

pub use wire::{from_operation, from_status, to_status};

/// The reason why a call failed.
///
/// Unless noted otherwise, a write that fails for this reason did not happen: see [`Error::happened`]. Over gRPC, the
/// reason is sent as [`Row::name`] in a `google.rpc.ErrorInfo`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Reason {
    /// The request is invalid. Retrying it unchanged would fail again.
    InvalidArgument,
    /// A key, value, batch or transaction exceeds a [limit](crate::limits).
    TooLarge,
    /// The node requires a token, but the call has none, or the node does not accept it.
    Unauthenticated,
    /// The user may not make this call. The message says how to allow it.
    PermissionDenied,
    /// The key, node or partition does not exist. `get` and `delete` do not return this error.
    NotFound,
    /// The precondition of the write does not hold. The `current_version` metadata contains the key's version, or 0 if
    /// the key does not exist.
    PreconditionFailed,
    /// The cluster can't make this change in its current state. The message says why.
    ClusterRefused,
    /// The node can't be reached, or can't serve the call now. Usually, the partition has no leader that is connected to a
    /// majority. The metadata then contains the numbers of the `partition` and of the node that leads it (`leader_number`),
    /// if they are known.
    Unavailable,
    /// The call is addressed to another cluster than that of the node.
    WrongCluster,
    /// The key belongs to a different partition now. Nodes forward the call again in this case, and return the error
    /// only if the deadline expires first. The `partition` metadata contains the number of the new partition, if the
    /// node knows it.
    Moved,
    /// The node has too many requests or too much data in flight.
    Overloaded,
    /// Free disk space is below the reserve (`storage.disk_reserve`). Deletes are still accepted until half of the
    /// reserve is used.
    DiskLow,
    /// The write would add data below a prefix that has used up its quota. The metadata contains the `prefix`, `used_bytes`
    /// and `limit_bytes`.
    QuotaExceeded,
    /// The node is stopping.
    ShuttingDown,
    /// The deadline expired. If the call was a write, it was never started.
    DeadlineExceeded,
    /// The write may have happened, or may still happen.
    OutcomeUnknown,
    /// The node did not carry out a write, because it no longer knows whether an earlier attempt took place.
    RequestForgotten,
    /// The snapshot has ended, or was never opened by this user. The message says why, if the node knows.
    SnapshotExpired,
    /// The node's replica of the partition is corrupted and can't be read.
    ReplicaCorrupted,
    /// The partition's replicas differ, and no majority of them agrees. The partition only serves stale reads.
    PartitionHalted,
    /// The node's version does not support the call.
    Unimplemented,
    /// A bug in RushKV, or an invalid response. A write may have happened.
    Internal,
    /// A write over HTTP has an `Idempotency-Key`, but no token in `RushKV-Since` that covers its keys.
    SinceRequired,
}

/// Whether a failed write happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Happened {
    /// The write did not happen and will not happen later, so you can retry it.
    No,
    /// The write may have happened, or may still happen. If you retry it, it may happen twice.
    Unknown,
}

impl Happened {
    /// Returns the value of the `happened` metadata in gRPC errors.
    pub fn as_str(self) -> &'static str {
        match self {
            Happened::No => "no",
            Happened::Unknown => "unknown",
        }
    }
}

/// A row in [`TABLE`], which describes one reason.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// The reason that the row describes.
    pub reason: Reason,
    /// The stable name of the reason: `google.rpc.ErrorInfo.reason` in gRPC errors.
    pub name: &'static str,
    /// The gRPC status code.
    pub grpc: tonic::Code,
    /// Whether a write that fails for this reason may have happened.
    pub happened: Happened,
    /// The exit code of `rushkv-cli` and `rushkvctl`.
    pub exit: u8,
    /// What went wrong, in one clause.
    pub meaning: &'static str,
    /// What to do about it, in one clause.
    pub hint: &'static str,
}

/// The metadata key that is set on an error if no node responded to any attempt.
pub const UNREACHED: &str = "unreachable";

/// The metadata key that is set on an error if the call has given up waiting for a key that a transaction has locked.
pub const LOCKED: &str = "locked";

/// The metadata key that is set on an error if the cluster has changed since a plan was made.
pub const OUTDATED_PLAN: &str = "outdated_plan";

/// The metadata key that lists the partitions that a stale scan could not read, as comma-separated numbers.
pub const MISSING_PARTITIONS: &str = "missing_partitions";

/// Returns the error for a stale scan that could not read these partitions.
pub fn missing_partitions(partitions: &[u32]) -> Error {
    let numbers: Vec<String> = partitions.iter().map(u32::to_string).collect();
    let message = format!("the scan is incomplete: no replica of p{} can be read", numbers.join(", p"));
    Error::new(Reason::Unavailable, message).with(MISSING_PARTITIONS, numbers.join(","))
}

/// The `domain` in every `google.rpc.ErrorInfo` that RushKV sends.
pub const DOMAIN: &str = "rushkv";

/// The table of all reasons.
///
/// A reason with an unknown outcome never uses the status `UNAVAILABLE` (invariant 10), because proxies and gRPC's own
/// retry policies retry calls that fail with this status. The write could then happen twice.
pub const TABLE: [Row; 23] = {
    use Happened::{No, Unknown};
    use Reason::*;
    use tonic::Code;
    const fn row(
        reason: Reason,
        name: &'static str,
        grpc: Code,
        happened: Happened,
        exit: u8,
        meaning: &'static str,
        hint: &'static str,
    ) -> Row {
        Row { reason, name, grpc, happened, exit, meaning, hint }
    }
    [
        row(
            InvalidArgument,
            "INVALID_ARGUMENT",
            Code::InvalidArgument,
            No,
            2,
            "the request is invalid",
            "fix the request; the message says what is invalid",
        ),
        row(
            TooLarge,
            "TOO_LARGE",
            Code::InvalidArgument,
            No,
            2,
            "a key, value, batch or transaction exceeds a limit",
            "send less data; the message names the limit",
        ),
        row(
            Unauthenticated,
            "UNAUTHENTICATED",
            Code::Unauthenticated,
            No,
            2,
            "the call has no valid token",
            "use the token or the URL of a user; rushkvctl user add and rushkvctl user rotate print them",
        ),
        row(
            PermissionDenied,
            "PERMISSION_DENIED",
            Code::PermissionDenied,
            No,
            2,
            "the user may not make this call",
            "ask an administrator to run the command in the message",
        ),
        row(
            NotFound,
            "NOT_FOUND",
            Code::NotFound,
            No,
            3,
            "the key, node or partition does not exist",
            "check the name",
        ),
        row(
            PreconditionFailed,
            "PRECONDITION_FAILED",
            Code::FailedPrecondition,
            No,
            4,
            "a precondition does not hold, or an addition is impossible",
            "read the key again before you retry; metadata current_version is its version (0: no such key)",
        ),
        row(
            ClusterRefused,
            "CLUSTER_REFUSED",
            Code::FailedPrecondition,
            No,
            4,
            "the cluster can't make this change in its current state",
            "resolve the problem that the message describes, then retry",
        ),
        row(
            Unavailable,
            "UNAVAILABLE",
            Code::Unavailable,
            No,
            5,
            "the node can't be reached, or can't serve the call now",
            "retry; if the error persists, run rushkvctl cluster health",
        ),
        row(
            WrongCluster,
            "WRONG_CLUSTER",
            Code::Unavailable,
            No,
            5,
            "the node belongs to another cluster than the call names",
            "use another node; after a recovery or a restore, use the new cluster id",
        ),
        row(
            Moved,
            "MOVED",
            Code::Unavailable,
            No,
            5,
            "the key belongs to a different partition now",
            "retry",
        ),
        row(
            Overloaded,
            "OVERLOADED",
            Code::ResourceExhausted,
            No,
            5,
            "the node has too much work in flight",
            "retry later, with fewer concurrent requests",
        ),
        row(
            DiskLow,
            "DISK_LOW",
            Code::ResourceExhausted,
            No,
            5,
            "the node's free disk space is below the reserve (storage.disk_reserve)",
            "delete other files or enlarge the disk; deleting keys also frees space, usually within a minute",
        ),
        row(
            QuotaExceeded,
            "QUOTA_EXCEEDED",
            Code::ResourceExhausted,
            No,
            4,
            "the write would add data below a prefix that has used up its quota",
            "delete keys below the prefix, or ask an administrator to raise the limit with rushkvctl quota set",
        ),
        row(
            ShuttingDown,
            "SHUTTING_DOWN",
            Code::Unavailable,
            No,
            5,
            "the node is stopping",
            "use another node, or retry after the restart",
        ),
        row(
            DeadlineExceeded,
            "DEADLINE_EXCEEDED",
            Code::DeadlineExceeded,
            No,
            5,
            "the deadline expired before the request took effect",
            "retry with a longer timeout",
        ),
        row(
            OutcomeUnknown,
            "OUTCOME_UNKNOWN",
            Code::Unknown,
            Unknown,
            6,
            "the write may have happened, or may still happen",
            "read the key first; retry only with a precondition, or if writing twice is harmless",
        ),
        row(
            RequestForgotten,
            "REQUEST_FORGOTTEN",
            Code::Aborted,
            Unknown,
            6,
            "the node no longer knows whether an earlier attempt at this write took place",
            "if there was none, send the write again with the known_revision from the metadata; otherwise, read the key",
        ),
        row(
            SnapshotExpired,
            "SNAPSHOT_EXPIRED",
            Code::Aborted,
            No,
            5,
            "the snapshot has ended",
            "open a new snapshot, and read everything again",
        ),
        row(
            ReplicaCorrupted,
            "REPLICA_CORRUPTED",
            Code::DataLoss,
            No,
            5,
            "the node's replica of the partition is corrupted",
            "run rushkvctl cluster health, and check the node's log",
        ),
        row(
            PartitionHalted,
            "PARTITION_HALTED",
            Code::DataLoss,
            No,
            5,
            "no replica of the partition is known to be intact",
            "run rushkvctl cluster health; stale reads still work, but their results depend on the node",
        ),
        row(
            Unimplemented,
            "UNIMPLEMENTED",
            Code::Unimplemented,
            No,
            1,
            "the node's version does not support the request",
            "compare the versions of the client and the node, and upgrade the node",
        ),
        row(
            Internal,
            "INTERNAL",
            Code::Internal,
            Unknown,
            1,
            "a bug, or an invalid response",
            "report the error, with the node's log",
        ),
        row(
            SinceRequired,
            "SINCE_REQUIRED",
            Code::FailedPrecondition,
            No,
            2,
            "a write over HTTP has an Idempotency-Key, but no token for its keys",
            "send it again with the header RushKV-Since from this response",
        ),
    ]
};

impl Reason {
    /// Returns the row of [`TABLE`] for this reason.
    pub fn row(self) -> &'static Row {
        // The fallback is never used: a test checks that every reason has a row.
        TABLE.iter().find(|row| row.reason == self).unwrap_or(&TABLE[TABLE.len() - 1])
    }

    /// Returns the status in the HTTP API. An unknown outcome is never 502, 503 or 504, which proxies retry.
    pub fn http_status(self) -> StatusCode {
        use Reason::*;
        match self {
            InvalidArgument => StatusCode::BAD_REQUEST,
            Unauthenticated => StatusCode::UNAUTHORIZED,
            PermissionDenied => StatusCode::FORBIDDEN,
            NotFound => StatusCode::NOT_FOUND,
            ClusterRefused => StatusCode::CONFLICT,
            SnapshotExpired => StatusCode::GONE,
            PreconditionFailed => StatusCode::PRECONDITION_FAILED,
            SinceRequired => StatusCode::PRECONDITION_REQUIRED,
            TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Overloaded => StatusCode::TOO_MANY_REQUESTS,
            OutcomeUnknown | RequestForgotten | Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Unavailable | WrongCluster | Moved | ShuttingDown | DeadlineExceeded | ReplicaCorrupted
            | PartitionHalted => StatusCode::SERVICE_UNAVAILABLE,
            DiskLow | QuotaExceeded => StatusCode::INSUFFICIENT_STORAGE,
        }
    }

    /// Returns the reason with this [name](Row::name).
    pub fn from_name(name: &str) -> Option<Reason> {
        TABLE.iter().find(|row| row.name == name).map(|row| row.reason)
    }
}

/// The error that a failed call returns.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Error {
    /// Determines what the caller should do.
    pub reason: Reason,
    /// A human-readable description of what failed, including the invalid value and the limit, if any. If the reason's
    /// default [hint](Row::hint) does not apply, the message includes a more specific one.
    pub message: String,
    /// Machine-readable details, such as `endpoint` and `current_version`. Sent as `google.rpc.ErrorInfo.metadata`.
    pub metadata: BTreeMap<String, String>,
    /// What a node needs to know to retry. Clients never receive it.
    #[doc(hidden)]
    pub refusal: Option<Refusal>,
    /// For a node that has read several partitions: the one that has failed.
    #[doc(hidden)]
    pub partition: Option<crate::types::PartitionId>,
}

/// Why a node has refused a call, which has had no effect.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
pub enum Refusal {
    /// The node with this number leads the group.
    NotLeader { leader: u32 },
    /// The call has stopped waiting for the lock of a transaction.
    Locked,
    /// A transaction has read more than its evaluation may.
    ReadLimit,
    /// The response exceeds its allowance, and has at least this size.
    NeedsRoom { bytes: usize },
    /// The call was authorized with users that are older than this revision.
    UsersOutdated { revision: u64 },
    /// A transaction has read a record that has expired, but that a shared lock keeps alive.
    KeptAlive,
}

/// A result whose error type is [`Error`] by default.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns an error without metadata.
    pub fn new(reason: Reason, message: impl Into<String>) -> Error {
        Error { reason, message: message.into(), metadata: BTreeMap::new(), refusal: None, partition: None }
    }

    /// Adds metadata.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl fmt::Display) -> Error {
        self.metadata.insert(key.to_string(), value.to_string());
        self
    }

    #[doc(hidden)]
    #[must_use]
    pub fn because(self, refusal: Refusal) -> Error {
        Error { refusal: Some(refusal), ..self }
    }

    /// Adds the position of an operation or a key in its batch.
    #[doc(hidden)]
    #[must_use]
    pub fn in_batch(mut self, what: &str, index: usize) -> Error {
        self.message = format!("{what} {index} of the batch: {}", self.message);
        self.with("index", index)
    }

    /// Returns whether the failed write may have happened. For reads, the result is meaningless.
    pub fn happened(&self) -> Happened {
        self.reason.row().happened
    }
}

pub fn invalid<T>(message: impl Into<String>) -> Result<T> {
    Err(Error::new(Reason::InvalidArgument, message))
}

/// Returns the error for a node that can't start, or can't do something now.
pub fn refused(message: impl fmt::Display) -> Error {
    Error::new(Reason::Unavailable, message.to_string())
}

/// Maximum number of bytes of a client's input that an error repeats.
pub const EXCERPT_BYTES_MAX: usize = 64;

/// Shortens a client's input for an error. Errors are sent in headers, so a client that sends long names and reads no
/// responses could otherwise fill the server's memory.
pub fn excerpt(input: &str) -> Cow<'_, str> {
    match input.len() > EXCERPT_BYTES_MAX {
        true => format!("{}...", &input[..input.floor_char_boundary(EXCERPT_BYTES_MAX)]).into(),
        false => input.into(),
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_is_found_by_reason_and_by_name() {
        for row in &TABLE {
            assert_eq!(row.reason.row().name, row.name);
            assert_eq!(Reason::from_name(row.name), Some(row.reason));
        }
    }

    #[test]
    fn unknown_outcomes_are_never_unavailable() {
        for row in &TABLE {
            if row.happened == Happened::Unknown {
                assert_ne!(row.grpc, tonic::Code::Unavailable, "{}", row.name);
            }
        }
    }
}
