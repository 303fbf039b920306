//! Settings for the connections between nodes. Nodes use the defaults; tests use shorter times.

use std::time::Duration;

use super::handshake::index;
use crate::limits::PARTITIONS_MAX;
use crate::raft::Class;

/// Limits and timeouts for all connections. Arrays contain one value for each message class: control, append,
/// snapshot and probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Timeout for opening a TCP connection. A reachable host responds within milliseconds, and a lost packet is
    /// retransmitted within a second.
    pub connect_timeout: Duration,
    /// Timeout for a handshake, on both sides.
    pub handshake_timeout: Duration,
    /// A connection is checked with a ping after the peer has been silent for this long.
    pub keepalive_interval: Duration,
    /// A connection is closed if the ping is not answered within this time.
    pub keepalive_timeout: Duration,
    /// Delay after the first failed attempt to connect. It doubles with each further failure, and is randomized.
    pub backoff_min: Duration,
    /// Maximum delay between attempts to connect.
    pub backoff_max: Duration,
    /// Minimum delay between attempts to connect while there are messages to send. These attempts don't wait for the
    /// backoff.
    pub retry_interval_min: Duration,
    /// A connection is closed if there are unanswered messages and no response has arrived for this long. This detects
    /// a peer that responds to pings but no longer processes messages.
    ///
    /// The limit for control messages must be longer than two election timeouts. The limit for append messages gives a
    /// stalled disk time to recover. The limit for snapshots is the longest, because the peer responds only after it
    /// has installed the snapshot.
    pub stall: [Duration; 4],
    /// Maximum number of queued messages. The queue has room for two messages of each Raft group: one in flight, and
    /// one whose caller no longer waits.
    pub queue_messages_max: usize,
    /// Maximum total size of the queued messages in bytes. An empty queue accepts any message.
    pub queue_bytes_max: [usize; 4],
    /// Maximum number of callers that wait for a response.
    pub callers_max: usize,
    /// Maximum number of messages that wait while the first connection to a peer is being established.
    pub first_messages_max: usize,
    /// Maximum number of unanswered messages on one incoming connection. When this limit is reached, no further frames
    /// are read, but the current frame is still processed completely.
    pub in_flight_messages_max: usize,
    /// Maximum total size of the unanswered messages on one incoming connection, in bytes.
    pub in_flight_bytes_max: [usize; 4],
}

const MIB: usize = 1024 * 1024;

impl Default for Options {
    fn default() -> Options {
        Options {
            connect_timeout: Duration::from_secs(1),
            handshake_timeout: Duration::from_secs(2),
            keepalive_interval: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(4),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(1),
            retry_interval_min: Duration::from_millis(100),
            stall: [4, 30, 3600, 4].map(Duration::from_secs),
            queue_messages_max: 2 * PARTITIONS_MAX as usize,
            queue_bytes_max: [4 * MIB, 32 * MIB, 16 * MIB, MIB],
            callers_max: 4 * PARTITIONS_MAX as usize,
            first_messages_max: 256,
            in_flight_messages_max: 2 * PARTITIONS_MAX as usize,
            in_flight_bytes_max: [4 * MIB, 32 * MIB, 16 * MIB, MIB],
        }
    }
}

impl Options {
    pub(super) fn stall(&self, class: Class) -> Duration {
        self.stall[index(class)]
    }

    pub(super) fn queue_bytes_max(&self, class: Class) -> usize {
        self.queue_bytes_max[index(class)]
    }

    pub(super) fn in_flight_bytes_max(&self, class: Class) -> usize {
        self.in_flight_bytes_max[index(class)]
    }
}
