//! Finds free ports for servers that are killed and restarted on the same port.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{TcpListener, UdpSocket};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Ports for tests. They are below Linux's range for outgoing connections (32768 and up). Otherwise a client in another
/// test could use the port while its server is down.
const RANGE: std::ops::Range<u16> = 10_000..30_000;

/// Difference between the gRPC port and the HTTP port of a node.
pub const HTTP_OFFSET: u16 = 1100;

/// Returns a free port whose HTTP port is free as well. No other test gets either of them while this process runs, even
/// while no server listens on them.
pub fn free_port() -> u16 {
    // One process holds the claims of all tests, and some tests open thousands of connections.
    let limit = getrlimit(Resource::Nofile).maximum;
    // macOS has no hard limit, but may refuse more than this.
    setrlimit(Resource::Nofile, Rlimit { current: limit.or(Some(10_240)), maximum: limit }).unwrap();
    for attempt in 0..100 {
        let drawn = RandomState::new().hash_one(attempt) % u64::from(RANGE.end - RANGE.start);
        let port = RANGE.start + u16::try_from(drawn).expect("the offset is within the range");
        let Some(claims) = claim(port).zip(claim(port + HTTP_OFFSET)) else { continue };
        let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
        if is_free(port) && is_free(port + HTTP_OFFSET) {
            // Hold the claims until the process exits, because the server may be restarted at any time.
            std::mem::forget(claims);
            return port;
        }
    }
    panic!("no free pair of ports in 100 tries");
}

/// Claims a port by binding the UDP port with its number, which the kernel releases when the process exits.
fn claim(port: u16) -> Option<UdpSocket> {
    UdpSocket::bind(("127.0.0.1", port)).ok()
}
