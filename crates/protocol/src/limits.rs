//! The limits that both sides of a call know, and the reasons for them. Error messages state the limit that was exceeded.
//!
//! [`KEY_BYTES_MAX`], [`VALUE_BYTES_MAX`], [`BATCH_OPERATIONS_MAX`] and [`MESSAGE_BYTES_MAX`] apply to requests from
//! applications. The client checks them before it sends a request. The server's own limits are in its `limits.rs`.

use std::time::Duration;

use crate::error::{Error, Reason, Result};

/// Maximum length of a key in bytes. Engines store whole keys in their indexes and at block boundaries. In practice,
/// users of etcd and TiKV stay far below this limit.
pub const KEY_BYTES_MAX: usize = 4 * 1024;

/// Maximum size of a value in bytes. A value passes through the log, the network and the engine in one piece, so larger
/// values would delay other writes to the same log.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// Maximum size in bytes of the requests and responses that RushKV sends. gRPC libraries for other languages reject
/// messages over 4 MiB by default, and a message needs some space in addition to its values.
pub const MESSAGE_BYTES_MAX: usize = 3 * 1024 * 1024;

/// Maximum size in bytes of a message that can be decoded. It is 1 MiB above [`MESSAGE_BYTES_MAX`], so that a slightly
/// oversized batch is rejected with an error that names the limit, and not with a transport error.
pub const DECODE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of operations in a batch.
pub const BATCH_OPERATIONS_MAX: usize = 4096;

/// Maximum number of touches in a batch. Each replica reads the touched records, and writes them again in one piece.
/// The size of the batch does not limit the size of these records.
pub const BATCH_TOUCHES_MAX: usize = 16;

/// Maximum number of conditions in a transaction, and of operations in each of its branches.
pub const TXN_ITEMS_MAX: usize = 1024;

/// Maximum number of different tags in a transaction. Under contention, their partitions are locked one after the other. The limit is not on
/// partitions, because a split would then break programs.
pub const TXN_TAGS_MAX: usize = 128;

/// Maximum number of scans and of conditions on ranges in a transaction. Each may have to skip many deleted records.
pub const TXN_RANGES_MAX: usize = 32;

/// Maximum number of records that a transaction reads. Other writes to its partition wait while it runs.
pub const TXN_READS_MAX: usize = 4096;

/// Maximum total size in bytes of the records that a transaction reads.
pub const TXN_READ_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of ranges in a snapshot, and their total size in bytes. Each partition gets all of them.
pub const SNAPSHOT_RANGES_MAX: usize = 1024;
pub const SNAPSHOT_RANGE_BYTES_MAX: usize = 256 * 1024;

/// A snapshot ends if nobody reads from it for this long.
pub const SNAPSHOT_IDLE_MAX: Duration = Duration::from_secs(30);

/// Maximum number of ranges whose changes a node requests from a leader. It merges the closest ones of its watchers.
pub const FEED_RANGES_MAX: usize = 64;

/// Maximum size of a response with changes. A revision is never divided, and includes the values of touched keys.
pub const FEED_RESPONSE_BYTES_MAX: usize = 3 * DECODE_BYTES_MAX + BATCH_TOUCHES_MAX * VALUE_BYTES_MAX;

/// How many of the clusters that it was restored or recovered from a cluster remembers.
pub const ANCESTORS_MAX: usize = 64;

/// Maximum length in bytes of the name of a point of a backup, and of a reported problem.
pub const BACKUP_TEXT_BYTES_MAX: usize = 512;

/// Maximum duration of the stream of a watch. The client then resumes it.
pub const WATCH_DEADLINE_MAX: Duration = Duration::from_hours(365 * 24);

/// A watch that has received no message for this long is broken.
pub const WATCH_SILENCE_MAX: Duration = Duration::from_secs(8);

/// Maximum size in bytes of the URL and the headers of a request.
pub const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// Maximum duration of a call. If a client sets a longer deadline, the server shortens it to this value.
pub const CALL_DEADLINE_MAX: Duration = Duration::from_secs(60);

/// Maximum length of a host name in bytes (RFC 1035).
pub const HOST_BYTES_MAX: usize = 253;

/// Maximum length of a cluster id or disk id in bytes. Generated ids are 32 bytes long.
pub const ID_BYTES_MAX: usize = 64;

/// Maximum number of partitions in a cluster.
pub const PARTITIONS_MAX: u32 = 4096;

/// Maximum number of nodes in a cluster. Each node has a replica of group 0, and the leader of group 0 sends every
/// change to all nodes.
pub const MEMBERS_MAX: usize = 256;

/// Maximum number of users. Every node keeps all users in memory, and writes them to disk after each change in group 0.
pub const USERS_MAX: usize = 1000;

/// Maximum number of tokens per user.
pub const TOKENS_PER_USER_MAX: usize = 10;

/// How many revoked or expired tokens the cluster remembers. Each takes 8 bytes in group 0.
pub const REVOCATIONS_MAX: usize = 10_000;

/// Maximum number of quotas, and length of their prefixes. Nodes exchange the usage of each one in each partition.
pub const QUOTAS_MAX: usize = 256;
pub const QUOTA_PREFIX_BYTES_MAX: usize = 256;

/// Maximum number of rules per user.
pub const RULES_PER_USER_MAX: usize = 32;

/// Maximum number of messages in one frame between nodes.
pub const PEER_FRAME_MESSAGES_MAX: usize = 1024;

/// Maximum number of calls on a pipeline that are in flight or whose responses the client has not read. When this limit
/// is reached, the server stops reading from the stream, and the client library sends no more calls on it. The limit is
/// higher than the number of calls in any batch that is written to the log, and low enough that the memory for the
/// calls does not matter.
pub const PIPELINE_CALLS_MAX: usize = 1024;

/// Checks the length of a key.
///
/// # Errors
///
/// - [`InvalidArgument`](Reason::InvalidArgument): the key is empty.
/// - [`TooLarge`](Reason::TooLarge): the key exceeds [`KEY_BYTES_MAX`].
pub fn check_key(key: &[u8]) -> Result<()> {
    match key.len() {
        0 => Err(Error::new(Reason::InvalidArgument, "the key is empty; a key has at least 1 byte")),
        bytes => check_size("the key is", bytes, KEY_BYTES_MAX, "bytes"),
    }
}

/// Checks the length of a value.
///
/// # Errors
///
/// [`TooLarge`](Reason::TooLarge): the value exceeds [`VALUE_BYTES_MAX`].
pub fn check_value(value: &[u8]) -> Result<()> {
    check_size("the value is", value.len(), VALUE_BYTES_MAX, "bytes")
}

/// Checks the number of operations or keys in a batch, and its encoded size.
///
/// # Errors
///
/// [`TooLarge`](Reason::TooLarge): the batch exceeds [`BATCH_OPERATIONS_MAX`] or [`MESSAGE_BYTES_MAX`].
pub fn check_batch(operations: usize, bytes: usize) -> Result<()> {
    check_size("the batch has", operations, BATCH_OPERATIONS_MAX, "operations")?;
    check_size("the batch is", bytes, MESSAGE_BYTES_MAX, "bytes")
}

/// Checks the number of touches in a batch.
///
/// # Errors
///
/// [`TooLarge`](Reason::TooLarge): the batch exceeds [`BATCH_TOUCHES_MAX`].
pub fn check_touches(touches: usize) -> Result<()> {
    check_size("the batch has", touches, BATCH_TOUCHES_MAX, "touches")
}

/// Checks a size. `subject` and `unit` become part of the error message, such as `the scan has` and `partitions`.
///
/// # Errors
///
/// [`TooLarge`](Reason::TooLarge): `size` exceeds `max`.
pub fn check_size(subject: &str, size: usize, max: usize, unit: &str) -> Result<()> {
    if size <= max {
        return Ok(());
    }
    let message = format!("{subject} {size} {unit}; the limit is {max}");
    Err(Error::new(Reason::TooLarge, message).with("size", size).with("limit", max))
}

/// Decodes a list from another node. Its length is checked first, because an item can need much more memory than bytes.
#[cfg(feature = "server")]
#[doc(hidden)]
pub fn bounded_list<const MAX: usize, T: borsh::BorshDeserialize>(
    reader: &mut impl std::io::Read,
) -> std::io::Result<Vec<T>> {
    let length: u32 = borsh::BorshDeserialize::deserialize_reader(reader)?;
    check_size("the list has", length as usize, MAX, "items").map_err(std::io::Error::other)?;
    (0..length).map(|_| T::deserialize_reader(reader)).collect()
}
