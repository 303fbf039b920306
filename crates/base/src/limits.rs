//! The limits that protect the server, and the reasons for them. Those that clients know, too, come from
//! `rushkv-protocol`. Error messages state the limit that was exceeded.

use std::time::Duration;

pub use rushkv_protocol::limits::*;

/// Maximum number of fields and array elements in the JSON of an HTTP request: enough for a full batch.
pub const JSON_ITEMS_MAX: usize = 8 * BATCH_OPERATIONS_MAX;

/// Maximum size in bytes of the JSON of an administrative call over HTTP.
pub const ADMIN_JSON_BYTES_MAX: usize = 64 * 1024;

/// An HTTP/1.1 connection without a request for this long is closed. Load balancers usually close theirs after 60 s, and
/// have to do so first.
pub const HTTP1_IDLE_MAX: Duration = Duration::from_secs(75);

/// Results of a transaction up to this size in bytes are remembered for retries. Larger ones would displace the outcomes
/// of many other writes.
pub const TXN_REMEMBERED_BYTES_MAX: usize = 1024;

/// Size in bytes at which a scan sends the records that it has read so far. Larger messages would arrive later and have
/// no measurable advantage.
pub const SCAN_MESSAGE_BYTES: usize = 512 * 1024;

/// Maximum number of records in one message of a scan.
pub const SCAN_MESSAGE_RECORDS: usize = 1024;

/// Maximum number of open snapshots on a node, of which one user gets three quarters. Each write is compared with all of them.
pub const SNAPSHOTS_MAX: usize = 256;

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

/// Deadline of a call if the client does not set one.
pub const CALL_DEADLINE_DEFAULT: Duration = Duration::from_secs(10);

/// Deadline of calls to the original API. The Go clients time out after 5 s, so this leaves time for the response.
pub const ORIGINAL_CALL_DEADLINE: Duration = Duration::from_secs(4);

/// Maximum length of a node, zone or cluster name in bytes. Names are part of every metric and status line.
pub const NAME_BYTES_MAX: usize = 64;

/// Maximum length of a node's address in bytes: a host, possibly in brackets, and a port.
pub const ADDRESS_BYTES_MAX: usize = HOST_BYTES_MAX + "[]:65535".len();

/// Maximum number of replicas of a partition. With seven replicas, every write waits for four disks. More replicas have
/// no advantage over a second cluster.
pub const REPLICAS_MAX: u32 = 7;

/// Maximum weight of a node. Each unit adds 128 points to the hash ring, so this also limits the ring's memory.
pub const WEIGHT_MAX: u32 = 1000;

/// Maximum total length in bytes of a user's rules. All users together must fit into one message between nodes.
pub const RULES_BYTES_MAX: usize = 2048;

/// Maximum length in bytes of an action in the audit log. Longer ones are shortened.
pub const AUDIT_ACTION_BYTES_MAX: usize = 512;

/// Maximum total size in bytes of the pending proposals of all users in a group. Further ones are rejected as overloaded.
pub const GROUP_PENDING_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Each pending proposal counts with at least this many bytes, which limits their number.
pub const PROPOSAL_BYTES_MIN: usize = 2 * 1024;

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

/// The memory in bytes that a transaction needs in addition to [`CALL_BYTES`], for its futures. This is an estimate,
/// which `tests/system/python/test_attacks.py` checks. It counts towards [`REQUEST_BYTES_MAX`].
pub const TXN_BYTES: usize = 12 * 1024;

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

/// Maximum number of scan pages that a node collects concurrently. Further scans wait. Each holds a page from
/// every node until it has merged them.
pub const SCANS_MAX: usize = 256;

/// Maximum size in bytes of a message between replicas. There is room for one entry of the maximum size, and for the
/// same amount of other data. Larger data, such as snapshots, is sent in parts.
pub const PEER_MESSAGE_BYTES_MAX: usize = 2 * ENTRY_BYTES_MAX;

/// Messages queued for the same node are combined into one frame until it reaches this size in bytes. This is large
/// enough that the cost of a system call does not matter, and small enough to be sent within 10 ms at 1 Gbit/s.
pub const PEER_FRAME_BYTES: usize = 1024 * 1024;

/// Maximum size of a frame between nodes in bytes. One more message can be added to a frame that is almost full, and
/// each message needs up to 64 bytes for ids and lengths.
pub const PEER_FRAME_BYTES_MAX: usize =
    PEER_FRAME_BYTES + PEER_MESSAGE_BYTES_MAX + (PEER_FRAME_MESSAGES_MAX + 1) * 64;

/// The same limit for the pipeline on which a node forwards the calls of all its clients to another node. It is below the
/// part of [`CALLS_MAX`] that a single connection can use.
pub const FORWARDED_CALLS_MAX: usize = 4 * 1024;

/// Maximum number of calls on a connection to another node that have a stream of their own. Further calls wait for their
/// turn. The other streams are for pipelines.
pub const FORWARDED_STREAMS_MAX: usize = STREAMS_PER_CONNECTION_MAX as usize - PIPELINES_PER_CONNECTION_MAX;

/// Maximum number of pipelines per connection. The client library uses one.
pub const PIPELINES_PER_CONNECTION_MAX: usize = 4;

/// Size in bytes of the largest message that does not end a pipeline. After a larger message, the server responds to
/// all requests that it has read, and then ends the stream to free its gRPC buffers, which never shrink.
pub const PIPELINE_MESSAGE_BYTES_MAX: usize = 128 * 1024;

/// Maximum total size in bytes of the stored values that the writes of a batch replace or check in one partition. Each
/// replica reads them in one step, and other writes to the partition wait for about a millisecond per MiB.
pub const STORED_BYTES_PER_BATCH_MAX: usize = 512 * 1024 * 1024;
