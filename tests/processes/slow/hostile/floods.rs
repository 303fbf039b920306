//! Floods the server with valid HTTP/2 frames. If there is a limit for such frames, the server must close the
//! connection. Otherwise, a flood must cost the server no more than reading the frames.

use std::io;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rushkv::limits::STREAMS_PER_CONNECTION_MAX;

use super::{CLOSE_TIMEOUT, PUT, for_a_while};
use rushkv_testkit::attack_target::AttackTarget;
use rushkv_testkit::http2::*;
use rushkv_testkit::time_limits::scaled;

/// GOAWAY error code: the client exceeded a limit.
const ENHANCE_YOUR_CALM: u32 = 11;

/// Maximum memory for a flood, in MiB. It covers the buffers of a few connections, and memory that the allocator
/// retains.
const FLOOD_MIB: u64 = 48;

const BATCH: u32 = 64;

/// Duration of a flood that the server does not have to refuse. It is longer than the other client's timeout, so that a
/// call fails if the server processes nothing but the flood.
const ENDLESS_FLOOD: Duration = Duration::from_secs(5);

/// Sends frames until the server closes the connection. Returns false if it never does.
fn until_refused(connection: &mut Connection, frames_max: u32, make: impl Fn(u32) -> Vec<u8>) -> bool {
    for first in (0..frames_max).step_by(BATCH as usize) {
        let batch: Vec<u8> = (first..first + BATCH).flat_map(&make).collect();
        if connection.send(&batch).is_err() {
            return true;
        }
    }
    false
}

#[tokio::test(flavor = "multi_thread")]
async fn rapid_resets() {
    // CVE-2023-44487 (rapid reset).
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        for_a_while(4, |_| {
            let mut connection = Connection::open(port);
            let refused = until_refused(&mut connection, 100_000, |at| {
                let stream = 2 * at + 1;
                [open(stream, PUT), reset(stream)].concat()
            });
            assert!(refused, "the server tolerates 100000 resets");
        });
        // A client that reads from the connection must learn why it was closed.
        let mut connection = Connection::open(port);
        let burst: Vec<u8> =
            (0..200).flat_map(|at| [open(2 * at + 1, PUT), reset(2 * at + 1)].concat()).collect();
        let _ = connection.send(&burst);
        assert_eq!(connection.wait_until_closed(scaled(CLOSE_TIMEOUT)), Some(ENHANCE_YOUR_CALM));
    };
    target.run_attack("rapid reset", FLOOD_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn resets_by_the_server() {
    // CVE-2025-8671: the client opens a valid stream and then sends an invalid frame, so that the server resets it.
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        for_a_while(4, |_| {
            let mut connection = Connection::open(port);
            let refused = until_refused(&mut connection, 100_000, |at| {
                let stream = 2 * at + 1;
                [open(stream, PUT), window_update(stream, 0)].concat()
            });
            assert!(refused, "the server sends 100000 resets");
        });
    };
    target.run_attack("resets by the server", FLOOD_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_cancelled_immediately() {
    // Unlike in a rapid reset, each call has started before it is cancelled. The server does the work, but the stream
    // no longer counts towards the limit.
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        for_a_while(4, |number| {
            let mut connection = Connection::open(port);
            for at in 0..64 {
                let key = format!("\x0a\x02k{number}\x12\x01v");
                if connection.send(&request(2 * at + 1, PUT, key.as_bytes())).is_err() {
                    break;
                }
                std::thread::sleep(Duration::from_millis(1));
                let _ = connection.send(&reset(2 * at + 1));
            }
        });
    };
    target.run_attack("cancelled calls", FLOOD_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_headers() {
    // The class of CVE-2024-27316: a header block with an endless series of CONTINUATION frames.
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        let filler = frame(CONTINUATION, 0, 1, &field("x-filler", &"y".repeat(100)).repeat(100));
        let empty = frame(CONTINUATION, 0, 1, &[]);
        for_a_while(4, |number| {
            let mut connection = Connection::open(port);
            let _ = connection.send(&frame(HEADERS, 0, 1, &call(PUT)));
            let part = if number % 2 == 0 { &filler } else { &empty };
            until_refused(&mut connection, 2000, |_| part.clone());
            connection.wait_until_closed(scaled(CLOSE_TIMEOUT));
        });
    };
    target.run_attack("endless headers", FLOOD_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn header_compression_bomb() {
    // HPACK: one field is stored in the table, and every following byte repeats it.
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        let mut stored = field("x-bomb", &"y".repeat(120));
        stored[0] = 0x40;
        let once_more = [0x80 | 62; 4000];
        let bomb = [call(PUT), stored, once_more.to_vec()].concat();
        for_a_while(4, |_| {
            let mut connection = Connection::open(port);
            // The server responds with status 431 or a reset, and may keep the connection open.
            until_refused(&mut connection, 256, |at| {
                frame(HEADERS, END_HEADERS | END_STREAM, 2 * at + 1, &bomb)
            });
        });
    };
    target.run_attack("header bomb", FLOOD_MIB, attack).await;
    target.stop();
}

/// Reads and discards all data from the server until the connection is closed.
fn discard_responses(connection: &Connection) -> JoinHandle<io::Result<u64>> {
    let mut half = connection.0.try_clone().unwrap();
    std::thread::spawn(move || io::copy(&mut half, &mut io::sink()))
}

/// Sends frames without any call. Half of the clients read the responses, the others do not.
async fn idle_flood(name: &str, part: Vec<u8>) {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        for_a_while(4, |number| {
            let mut connection = Connection::open(port);
            let reader = (number % 2 == 0).then(|| discard_responses(&connection));
            // If the client does not read, the server stops reading as well, and this write blocks. Limit it to the
            // attack's duration.
            connection.0.set_write_timeout(Some(super::ATTACK)).unwrap();
            until_refused(&mut connection, 20_000, |_| part.clone());
            let _ = connection.0.shutdown(std::net::Shutdown::Both);
            if let Some(reader) = reader {
                let _ = reader.join().unwrap();
            }
        });
    };
    target.run_attack(name, FLOOD_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn pings() {
    idle_flood("pings", frame(PING, 0, 0, &[7; 8])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_settings() {
    idle_flood("settings", settings(&[(WINDOW, 1), (1, 0), (1, 4096), (WINDOW, 65_535)])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_window_changes() {
    // Each change makes the server update all open streams. The server must serve other clients in between, although
    // there is always another frame to read.
    let mut target = AttackTarget::start().await;
    let port = target.port();
    // A connection occupies at most one worker thread, and the daemon has one worker for every two cores.
    let connections = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2)) as u64;
    let attack = move || {
        let end = Instant::now() + scaled(ENDLESS_FLOOD);
        let watches: Vec<u8> = (0..STREAMS_PER_CONNECTION_MAX)
            .flat_map(|at| request(2 * at + 1, "/grpc.health.v1.Health/Watch", b""))
            .collect();
        // Repeat each setting until the frame reaches 1 KiB. The server lets other tasks run after a certain number of
        // reads, not frames, so smaller frames would delay other clients for longer.
        let changes = [65_534, 65_535].map(|window| settings(&[(WINDOW, window); 170])).concat().repeat(32);
        for_a_while(connections, |_| {
            let mut batches = 0..50_000;
            while Instant::now() < end && !batches.is_empty() {
                let mut connection = Connection::open(port);
                let reader = discard_responses(&connection);
                let _ = connection.send(&watches);
                while Instant::now() < end && batches.next().is_some() && connection.send(&changes).is_ok() {}
                let _ = connection.0.shutdown(std::net::Shutdown::Both);
                let _ = reader.join().unwrap();
            }
        });
    };
    target.run_attack("endless window changes", FLOOD_MIB * connections, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn priorities_and_unknown_frames() {
    let both = [frame(PRIORITY, 0, 1, &[0, 0, 0, 3, 200]), frame(0xEE, 0xFF, 5, &[0; 512])].concat();
    idle_flood("priorities", both).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn window_updates() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        for_a_while(4, |_| {
            let mut connection = Connection::open(port);
            let _ = connection.send(&open(1, PUT));
            // Use small increments, so that the window does not overflow: its limit is 2^31.
            until_refused(&mut connection, 20_000, |_| [window_update(0, 1), window_update(1, 1)].concat());
        });
    };
    target.run_attack("window updates", FLOOD_MIB, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn tiny_data_frames() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        for_a_while(4, |number| {
            let mut connection = Connection::open(port);
            // Announce a message of 4 MiB, and send as much of it as the window permits.
            let announced = frame(DATA, 0, 1, b"\0\0\x3f\xff\xff");
            let _ = connection.send(&[open(1, PUT), announced].concat());
            let part = frame(DATA, 0, 1, if number % 2 == 0 { b"" } else { b"x" });
            until_refused(&mut connection, 200_000, |_| part.clone());
        });
    };
    target.run_attack("small data frames", FLOOD_MIB, attack).await;
    target.stop();
}
