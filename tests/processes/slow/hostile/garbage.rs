//! Sends invalid input at every stage of a connection.

use std::io::Write as _;

use super::{CLOSE_TIMEOUT, PUT, SCAN};
use rushkv_testkit::attack_target::{AttackTarget, Rng};
use rushkv_testkit::http2::*;
use rushkv_testkit::time_limits::scaled;

const SEED: u64 = 0x5eed_6a7b;

#[tokio::test(flavor = "multi_thread")]
async fn random_bytes() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    target
        .run_attack("random bytes", 32, move || {
            for round in 0..300 {
                let mut rng = Rng(SEED + round);
                let length = 1 + rng.below(32 * 1024) as usize;
                let mut connection =
                    if round % 3 == 0 { Connection::connect(port) } else { Connection::open(port) };
                let mut bytes = rng.bytes(length);
                if round % 3 == 2 {
                    // Put the bytes into well-formed frames, so that they reach later stages.
                    let (kind, flags) = (rng.below(11) as u8, rng.next_u64() as u8);
                    bytes.truncate(16 * 1024);
                    bytes = [open(1, PUT), frame(kind, flags, rng.below(4) as u32, &bytes)].concat();
                }
                // Ignore errors, because the server may close the connection before it has read everything.
                let _ = connection.send(&bytes);
                connection.finish();
                connection.wait_until_closed(scaled(CLOSE_TIMEOUT));
            }
        })
        .await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_frames() {
    let large = vec![0; 16 * 1024 + 1];
    // Each of these must close the connection or its stream, and affect nothing else.
    let wrong: Vec<(&str, Vec<u8>)> = vec![
        ("a frame over the largest", frame(DATA, 0, 1, &large)),
        ("a frame of 16 MiB", vec![0xFF, 0xFF, 0xFF, DATA, 0, 0, 0, 0, 1]),
        ("data on stream 0", frame(DATA, 0, 0, b"x")),
        ("data on a stream that is not open", frame(DATA, 0, 7, b"x")),
        ("headers on stream 0", frame(HEADERS, END_HEADERS, 0, &call(PUT))),
        ("headers on the server's stream", frame(HEADERS, END_HEADERS, 2, &call(PUT))),
        ("headers that can't be decompressed", frame(HEADERS, END_HEADERS, 1, &[0xFF; 64])),
        ("more padding than there is", frame(HEADERS, END_HEADERS | 8, 1, &[0xFF, 1, 2])),
        ("a stream below the last", [open(9, PUT), open(3, PUT)].concat()),
        ("a continuation without headers", frame(CONTINUATION, END_HEADERS, 1, &call(PUT))),
        (
            "a ping between header frames",
            [frame(HEADERS, 0, 1, &call(PUT)), frame(PING, 0, 0, &[0; 8])].concat(),
        ),
        ("a ping of seven bytes", frame(PING, 0, 0, &[0; 7])),
        ("settings of five bytes", frame(SETTINGS, 0, 0, &[0; 5])),
        ("settings on a stream", frame(SETTINGS, 0, 1, &[0; 6])),
        ("a window over the largest", settings(&[(WINDOW, u32::MAX)])),
        ("frames over the largest", settings(&[(5, u32::MAX)])),
        ("a reset of stream 0", reset(0)),
        ("a reset of a stream that is not open", reset(77)),
        ("a window update of 0", window_update(0, 0)),
        ("windows that overflow", window_update(0, 0x7FFF_FFFF).repeat(2)),
        ("a promise", frame(5, END_HEADERS, 1, &call(PUT))),
        ("a priority of one byte", frame(PRIORITY, 0, 1, &[0])),
    ];
    let mut target = AttackTarget::start().await;
    let port = target.port();
    target
        .run_attack("invalid frames", 32, move || {
            for (what, bytes) in wrong {
                let mut connection = Connection::open(port);
                let _ = connection.send(&bytes);
                let mut connection = std::panic::AssertUnwindSafe(connection);
                let closed =
                    std::panic::catch_unwind(move || connection.wait_until_closed(scaled(CLOSE_TIMEOUT)));
                let error_code =
                    closed.unwrap_or_else(|_| panic!("{what}: the server did not close the connection"));
                assert_ne!(error_code, Some(0), "{what}: the server reported no error");
            }
        })
        .await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_cut_at_every_byte() {
    let whole =
        [&PREFACE[..], &settings(&[(WINDOW, 65_535)]), &request(1, PUT, b"\x0a\x01k\x12\x01v")].concat();
    let mut target = AttackTarget::start().await;
    let port = target.port();
    target
        .run_attack("interrupted connections", 32, move || {
            for at in 0..whole.len() {
                let mut connection = Connection::connect(port);
                let _ = connection.send(&whole[..at]);
                connection.finish();
                connection.wait_until_closed(scaled(CLOSE_TIMEOUT));
            }
        })
        .await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_messages() {
    let lies: [&[u8]; 6] = [
        // gRPC: a length over the limit, an unknown compression, and an unknown flag.
        b"\0\xFF\xFF\xFF\xFF",
        b"\x01\0\0\0\x02xx",
        b"\x77\0\0\0\x02xx",
        // Protobuf: a length past the end of the message, an unterminated varint, and nested groups.
        b"\0\0\0\0\x04\x0a\x7Fxx",
        b"\0\0\0\0\x0c\x08\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF",
        b"\0\0\0\0\x08\x1b\x1b\x1b\x1b\x1b\x1b\x1b\x1b",
    ];
    let paths = [
        PUT,
        SCAN,
        "/rushkv.v1.Kv/BatchWrite",
        "/rushkv.RushKV/Join",
        "/rushkv.v1.Cluster/Join",
        "/rushkv.v1.Peer/Hello",
        "/rushkv.v1.Peer/Prepare",
        "/rushkv.v1.Peer/Call",
        "/rushkv.v1.Transport/Exchange",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/grpc.health.v1.Health/Watch",
        "/",
        "//",
        "*",
    ];
    let mut target = AttackTarget::start().await;
    let port = target.port();
    target
        .run_attack("malformed messages", 32, move || {
            for path in paths {
                let mut connection = Connection::open(port);
                for (at, lie) in (0u32..).zip(lies) {
                    let stream = 2 * at + 1;
                    let bytes = [open(stream, path), frame(DATA, END_STREAM, stream, lie)].concat();
                    // The server closes the connection if the path is invalid.
                    if connection.send(&bytes).is_err() {
                        break;
                    }
                }
                let _ = connection.0.flush();
                connection.finish();
                connection.wait_until_closed(scaled(CLOSE_TIMEOUT));
            }
        })
        .await;
    target.stop();
}
