//! The settings of the port for gRPC and HTTP.

use std::time::Duration;

use crate::budget::fair_share::Sizes;
use crate::limits;

/// Limits and timeouts of the gRPC server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Maximum number of connections from clients after the HTTP/2 preface. Connections from other nodes don't count.
    pub connections_max: usize,
    /// Maximum number of connections per listener that have yet to complete the TLS handshake, send the HTTP/2 preface
    /// or (on a secured node) present a valid token. Beyond this limit, the oldest one is closed.
    pub handshakes_max: usize,
    pub calls_max: usize,
    /// Maximum total memory of the endless streams, in bytes.
    pub stream_bytes_max: usize,
    /// Maximum total size of the requests in flight, in bytes.
    pub request_bytes_max: usize,
    /// Maximum total size of the responses that clients have not read yet, in bytes.
    pub response_bytes_max: usize,
    /// A response is aborted if the client reads nothing for this long.
    pub response_idle: Duration,
    /// How long in-flight calls may take after shutdown begins. After that, their connections are closed.
    pub drain: Duration,
    /// A connection that has not completed the TLS handshake and sent the HTTP/2 preface within this time is closed.
    pub handshake: Duration,
    /// The names at which HTTP clients without a token may address this node.
    pub host_names: Vec<String>,
    pub has_console: bool,
}

impl Options {
    pub(super) fn pool_sizes(&self) -> Sizes {
        Sizes {
            connections: self.connections_max,
            calls: self.calls_max,
            stream_bytes: self.stream_bytes_max,
            request_bytes: self.request_bytes_max,
            response_bytes: self.response_bytes_max,
        }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            connections_max: limits::CONNECTIONS_MAX,
            handshakes_max: limits::HANDSHAKES_MAX,
            calls_max: limits::CALLS_MAX,
            stream_bytes_max: limits::STREAM_BYTES_MAX,
            request_bytes_max: limits::REQUEST_BYTES_MAX,
            response_bytes_max: limits::RESPONSE_BYTES_MAX,
            response_idle: limits::RESPONSE_IDLE_MAX,
            drain: Duration::from_secs(10),
            handshake: limits::HANDSHAKE_TIMEOUT,
            host_names: Vec::new(),
            has_console: true,
        }
    }
}
