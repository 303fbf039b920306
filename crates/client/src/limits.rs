//! All of RushKV's limits, and the reasons for them. Error messages state the limit that was exceeded.
//!
//! [`KEY_BYTES_MAX`], [`VALUE_BYTES_MAX`], [`BATCH_OPERATIONS_MAX`] and [`MESSAGE_BYTES_MAX`] apply to requests from
//! applications. The client checks them before it sends a request. The other limits protect the server.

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

/// Maximum number of fields and array elements in the JSON of an HTTP request: enough for a full batch.
pub const JSON_ITEMS_MAX: usize = 8 * BATCH_OPERATIONS_MAX;

/// Maximum size in bytes of the JSON of an administrative call over HTTP.
pub const ADMIN_JSON_BYTES_MAX: usize = 64 * 1024;

/// An HTTP/1.1 connection without a request for this long is closed. Load balancers usually close theirs after 60 s, and
/// have to do so first.
pub const HTTP1_IDLE_MAX: Duration = Duration::from_secs(75);

/// Maximum number of operations in a batch. See also [`OPERATION_BYTES`].
pub const BATCH_OPERATIONS_MAX: usize = 4096;

/// Maximum number of touches in a batch. Each replica reads the touched records, and writes them again in one piece.
/// The size of the batch does not limit the size of these records.
pub const BATCH_TOUCHES_MAX: usize = 16;

/// Maximum number of conditions in a transaction, and of operations in each of its branches.
pub const TXN_ITEMS_MAX: usize = 1024;

/// Maximum number of scans and of conditions on ranges in a transaction. Each may have to skip many deleted records.
pub const TXN_RANGES_MAX: usize = 32;

/// Maximum number of records that a transaction reads. Other writes to its partition wait while it runs.
pub const TXN_READS_MAX: usize = 4096;

/// Maximum total size in bytes of the records that a transaction reads.
pub const TXN_READ_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Results of a transaction up to this size in bytes are remembered for retries. Larger ones would displace the outcomes
/// of many other writes.
pub const TXN_REMEMBERED_BYTES_MAX: usize = 1024;

/// Maximum number of ranges whose changes a node requests from a leader. It merges the closest ones of its watchers.
pub const FEED_RANGES_MAX: usize = 64;

/// Maximum size of a response with changes. A revision is never divided, and includes the values of touched keys.
pub const FEED_RESPONSE_BYTES_MAX: usize = 3 * DECODE_BYTES_MAX + BATCH_TOUCHES_MAX * VALUE_BYTES_MAX;

/// How many of the clusters that it was restored or recovered from a cluster remembers.
pub const ANCESTORS_MAX: usize = 64;

/// Maximum duration of the stream of a watch. The client then resumes it.
pub const WATCH_DEADLINE_MAX: Duration = Duration::from_hours(365 * 24);

/// A watch that has received no message for this long is broken.
pub const WATCH_SILENCE_MAX: Duration = Duration::from_secs(8);

/// Size in bytes at which a scan sends the records that it has read so far. Larger messages would arrive later and have
/// no measurable advantage.
pub const SCAN_MESSAGE_BYTES: usize = 512 * 1024;

/// Maximum number of records in one message of a scan.
pub const SCAN_MESSAGE_RECORDS: usize = 1024;

/// Maximum number of concurrent HTTP/2 streams per connection.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 1024;

/// Flow-control window of a connection in bytes. It limits how much unread data a client can make the server buffer.
/// This data does not count towards [`REQUEST_BYTES_MAX`] until the server starts the calls that it belongs to.
pub const CONNECTION_WINDOW: u32 = 4 * 1024 * 1024;

/// Flow-control window of a stream in bytes. It is large enough for a value of the maximum size, so that a client can
/// send one without waiting for a round trip.
pub const STREAM_WINDOW: u32 = 1024 * 1024 + 64 * 1024;

/// Maximum number of open connections from clients on the gRPC port. Further connections are closed immediately.
pub const CONNECTIONS_MAX: usize = 10_000;

/// Maximum number of connections on the gRPC port that have yet to complete the TLS handshake, send the HTTP/2 preface
/// or, on a secured node, send a valid token. If there are more, the oldest one is closed, so that strangers can't lock
/// out clients and other nodes.
pub const HANDSHAKES_MAX: usize = 1024;

/// On a secured node, a connection without a valid token is closed after the node has read this many bytes from it.
pub const STRANGER_BYTES_MAX: usize = 64 * 1024;

/// On a secured node, a connection without a valid token is closed after this many rejected calls, at the latest.
pub const STRANGER_REFUSALS_MAX: usize = 8;

/// Maximum number of health checks in flight on a connection without a valid token: one for each service.
pub const STRANGER_PROBES_MAX: usize = 4;

/// How long a connection may take for the TLS handshake and, on the gRPC port, the HTTP/2 preface.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size in bytes of the URL and the headers of a request.
pub const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// Maximum duration of a call. If a client sets a longer deadline, the server shortens it to this value.
pub const CALL_DEADLINE_MAX: Duration = Duration::from_secs(60);

/// Deadline of a call if the client does not set one.
pub const CALL_DEADLINE_DEFAULT: Duration = Duration::from_secs(10);

/// Deadline of calls to the original API. The Go clients time out after 5 s, so this leaves time for the response.
pub const ORIGINAL_CALL_DEADLINE: Duration = Duration::from_secs(4);

/// Maximum length of a node, zone or cluster name in bytes. Names are part of every metric and status line.
pub const NAME_BYTES_MAX: usize = 64;

/// Maximum length of a host name in bytes (RFC 1035).
pub const HOST_BYTES_MAX: usize = 253;

/// Maximum length of a node's address in bytes: a host, possibly in brackets, and a port.
pub const ADDRESS_BYTES_MAX: usize = HOST_BYTES_MAX + "[]:65535".len();

/// Maximum length of a cluster id or disk id in bytes. Generated ids are 32 bytes long.
pub const ID_BYTES_MAX: usize = 64;

/// Maximum number of partitions in a cluster.
pub const PARTITIONS_MAX: u32 = 4096;

/// Maximum number of nodes in a cluster. Each node has a replica of group 0, and the leader of group 0 sends every
/// change to all nodes.
pub const MEMBERS_MAX: usize = 256;

/// Maximum number of replicas of a partition. With seven replicas, every write waits for four disks. More replicas have
/// no advantage over a second cluster.
pub const REPLICAS_MAX: u32 = 7;

/// Maximum weight of a node. Each unit adds 128 points to the hash ring, so this also limits the ring's memory.
pub const WEIGHT_MAX: u32 = 1000;

/// Maximum number of users. Every node keeps all users in memory, and writes them to disk after each change in group 0.
pub const USERS_MAX: usize = 1000;

/// Maximum number of tokens per user.
pub const TOKENS_PER_USER_MAX: usize = 10;

/// Maximum number of rules per user.
pub const RULES_PER_USER_MAX: usize = 32;

/// Maximum total length in bytes of a user's rules. All users together must fit into one message between nodes.
pub const RULES_BYTES_MAX: usize = 2048;

/// Maximum length in bytes of an action in the audit log. Longer ones are shortened.
pub const AUDIT_ACTION_BYTES_MAX: usize = 512;

/// Maximum total size in bytes of a group's pending proposals. Further proposals are rejected as overloaded.
pub const GROUP_PENDING_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Maximum number of pending proposals per group.
pub const GROUP_PENDING_MAX: usize = 16 * 1024;

/// Maximum size of a log entry's payload in bytes. The largest payload is a full batch for a single partition.
pub const ENTRY_BYTES_MAX: usize = DECODE_BYTES_MAX;

/// Maximum number of calls in flight on a gRPC port. Further calls are rejected as overloaded. Each call uses a task
/// and the memory for its request. A much higher limit would not help: the groups accept only a limited number of
/// proposals, so the additional calls would just wait longer.
pub const CALLS_MAX: usize = 32 * 1024;

/// Maximum number of health checks in flight on a connection. They don't count towards [`CALLS_MAX`], so that a busy
/// node can still report its health. Anyone may run health checks, even without a token.
pub const PROBES_PER_CONNECTION_MAX: usize = 32;

/// Maximum size in bytes of a request for a health check or for reflection. It contains little more than a name.
pub const PROBE_BYTES_MAX: usize = 1024;

/// The memory in bytes that a call needs in addition to its request. It counts towards [`REQUEST_BYTES_MAX`].
pub const CALL_BYTES: usize = 8 * 1024;

/// The memory in bytes that an operation or a key of a batch needs in addition to its encoded size. It counts towards
/// [`REQUEST_BYTES_MAX`].
pub const OPERATION_BYTES: usize = 400;

/// The memory in bytes that an idle, endless stream needs.
pub const STREAM_BYTES: usize = 16 * 1024;

/// Maximum total memory in bytes of the endless streams on a gRPC port: pipelines, watches and reflection. They have a
/// limit of their own, so that they can't crowd out short calls. The server's setting `memory` can lower this limit.
pub const STREAM_BYTES_MAX: usize = REQUEST_BYTES_MAX / 2;

/// Maximum total size in bytes of the requests in flight on a gRPC port, decoded or not. Further requests are rejected
/// as overloaded. Without this limit, many streams with large messages could exhaust the server's memory. The server's
/// setting `memory` can lower this limit.
pub const REQUEST_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Maximum total size in bytes of the responses on a gRPC port that clients have not read yet. Further reads are
/// rejected as overloaded. Without this limit, a client that opens many streams and reads none of them could exhaust
/// the server's memory. The value is the same as for requests.
pub const RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;

/// If a client reads no part of a response for this long, the response's stream is reset. This is long enough to
/// survive a short network outage, and much longer than a busy client would pause.
pub const RESPONSE_IDLE_MAX: Duration = Duration::from_secs(30);

/// Maximum number of scans in flight on a gRPC port. Further scans are rejected as overloaded. Each holds the pages that
/// it has received from other nodes until it has merged them.
pub const SCANS_MAX: usize = 256;

/// Maximum size in bytes of a message between replicas. There is room for one entry of the maximum size, and for the
/// same amount of other data. Larger data, such as snapshots, is sent in parts.
pub const PEER_MESSAGE_BYTES_MAX: usize = 2 * ENTRY_BYTES_MAX;

/// Messages queued for the same node are combined into one frame until it reaches this size in bytes. This is large
/// enough that the cost of a system call does not matter, and small enough to be sent within 10 ms at 1 Gbit/s.
pub const PEER_FRAME_BYTES: usize = 1024 * 1024;

/// Maximum number of messages in one frame between nodes.
pub const PEER_FRAME_MESSAGES_MAX: usize = 1024;

/// Maximum size of a frame between nodes in bytes. One more message can be added to a frame that is almost full, and
/// each message needs up to 64 bytes for ids and lengths.
pub const PEER_FRAME_BYTES_MAX: usize =
    PEER_FRAME_BYTES + PEER_MESSAGE_BYTES_MAX + (PEER_FRAME_MESSAGES_MAX + 1) * 64;

/// Maximum number of calls on a pipeline that are in flight or whose responses the client has not read. When this limit
/// is reached, the server stops reading from the stream, and the client library sends no more calls on it. The limit is
/// higher than the number of calls in any batch that is written to the log, and low enough that the memory for the
/// calls does not matter.
pub const PIPELINE_CALLS_MAX: usize = 1024;

/// The same limit for the pipeline on which a node forwards the calls of all its clients to another node. It is below the
/// part of [`CALLS_MAX`] that a single connection can use.
pub const FORWARDED_CALLS_MAX: usize = 4 * 1024;

/// Maximum number of pipelines per connection. The client library uses one.
pub const PIPELINES_PER_CONNECTION_MAX: usize = 4;

/// Size in bytes of the largest message that does not end a pipeline. After a larger message, the server responds to
/// all requests that it has read, and then ends the stream to free its gRPC buffers, which never shrink.
pub const PIPELINE_MESSAGE_BYTES_MAX: usize = 128 * 1024;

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
