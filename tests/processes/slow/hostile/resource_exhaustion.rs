//! Clients that use many resources and release none: thousands of streams, requests that never end, and responses that
//! are never read.

use std::time::{Duration, Instant};

use rushkv::limits::{
    CONNECTION_WINDOW, PIPELINES_PER_CONNECTION_MAX, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX,
    STREAMS_PER_CONNECTION_MAX,
};
use rushkv::proto::v1::PutRequest;
use rushkv::proto::v1::kv_client::KvClient;

use super::{ATTACK, PIPELINE, PUT, SCAN};
use rushkv_testkit::attack_target::AttackTarget;
use rushkv_testkit::http2::*;

const MIB: usize = 1024 * 1024;

/// The largest possible window.
const WINDOW_MAX: u32 = 0x7FFF_FFFF;

fn mib(bytes: usize) -> u64 {
    (bytes / MIB) as u64
}

#[tokio::test(flavor = "multi_thread")]
async fn too_many_streams() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        // Open 40 connections, each with more streams than allowed. Together they also exceed the limit of the port.
        let mut connections: Vec<Connection> = (0..40).map(|_| Connection::open(port)).collect();
        for connection in &mut connections {
            for at in 0..STREAMS_PER_CONNECTION_MAX + 100 {
                if connection.send(&open(2 * at + 1, PUT)).is_err() {
                    break;
                }
            }
        }
        std::thread::sleep(ATTACK);
    };
    target.run_attack("many streams", 512, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_without_an_end() {
    endless_requests("endless requests", PUT).await;
}

/// A pipeline has no deadline, but each of its requests has one.
#[tokio::test(flavor = "multi_thread")]
async fn pipelined_requests_without_an_end() {
    endless_requests("endless pipelined requests", PIPELINE).await;
}

async fn endless_requests(name: &str, path: &'static str) {
    const CONNECTIONS: usize = 100;
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        // Send 1 MiB of each request, which is 1.6 GiB in total, and never finish the requests.
        let mut connections: Vec<Connection> = (0..CONNECTIONS).map(|_| Connection::open(port)).collect();
        let part = vec![0; 16 * 1024];
        for stream in (0..16).map(|at| 2 * at + 1) {
            for connection in &mut connections {
                let _ = connection
                    .send(&[open(stream, path), frame(DATA, 0, stream, b"\0\0\x3f\xff\xff")].concat());
                for _ in 0..64 {
                    if connection.send(&frame(DATA, 0, stream, &part)).is_err() {
                        break;
                    }
                }
            }
        }
        std::thread::sleep(ATTACK);
    };
    // Allow twice the limit for requests, because buffers grow by doubling. Add the data that is still buffered on the
    // connections, because no request has read it yet.
    let windows = CONNECTIONS * CONNECTION_WINDOW as usize;
    target.run_attack(name, mib(2 * REQUEST_BYTES_MAX + windows) + 64, attack).await;
    target.stop();
}

/// Starts 32 scans of 32 MiB.
fn scans(connection: &mut Connection) {
    for at in 0..32 {
        let _ = connection.send(&request(2 * at + 1, SCAN, b"\x0a\x05large"));
    }
}

/// Opens the maximum number of pipelines on a connection, and sends requests on all of them. Each request consists of
/// an id and the bytes in `call`.
fn pipelines(connection: &mut Connection, requests: u16, call: &[u8]) {
    let request = |id: u16| message(&[&[8, id as u8 | 0x80, (id >> 7) as u8], call].concat());
    let all: Vec<u8> = (1..=requests).flat_map(request).collect();
    for stream in (0..PIPELINES_PER_CONNECTION_MAX as u32).map(|at| 2 * at + 1) {
        let frames = all.chunks(16 * 1024).flat_map(|part| frame(DATA, 0, stream, part));
        let _ = connection.send(&open(stream, PIPELINE).into_iter().chain(frames).collect::<Vec<u8>>());
    }
}

/// Sends 256 gets of 512 KiB on each pipeline.
fn gets(connection: &mut Connection) {
    pipelines(connection, 256, b"\x2a\x09\x0a\x07large-1");
}

/// Sends 1000 empty requests on each pipeline. The server rejects all of them.
fn empty_requests(connection: &mut Connection) {
    pipelines(connection, 1000, b"");
}

/// Runs clients that request all data many times and never read the responses.
async fn check_unread_responses(name: &str, window: u32, ask: fn(&mut Connection)) {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let mut kv = KvClient::new(target.daemon.channel());
    for number in 0..64 {
        let key = format!("large-{number}").into();
        kv.put(PutRequest { key, value: vec![7; MIB / 2].into(), ..Default::default() }).await.unwrap();
    }
    let attack = move || {
        let end = Instant::now() + 2 * ATTACK;
        let mut connections = Vec::new();
        while connections.len() < 20 && Instant::now() < end {
            let mut connection = Connection::open_with(port, &[(WINDOW, window)]);
            let _ = connection.send(&window_update(0, WINDOW_MAX - 65_535));
            ask(&mut connection);
            connections.push(connection);
        }
        std::thread::sleep(end.saturating_duration_since(Instant::now()));
    };
    target.run_attack(name, mib(RESPONSE_BYTES_MAX) * 3 / 2 + 128, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses() {
    check_unread_responses("unread responses", WINDOW_MAX, scans).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_with_a_closed_window() {
    check_unread_responses("closed window", 0, scans).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_pipelined_responses() {
    check_unread_responses("unread pipelined responses", WINDOW_MAX, gets).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_responses_with_a_closed_window() {
    check_unread_responses("pipelines behind a closed window", 0, gets).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_pipelined_errors() {
    check_unread_responses("unread pipelined errors", 0, empty_requests).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_watches() {
    let mut target = AttackTarget::start().await;
    let port = target.port();
    let attack = move || {
        let mut connections: Vec<Connection> =
            (0..20).map(|_| Connection::open_with(port, &[(WINDOW, 0)])).collect();
        for connection in &mut connections {
            for at in 0..200 {
                let path =
                    ["/rushkv.v1.Cluster/WatchTopology", "/grpc.health.v1.Health/Watch"][at as usize % 2];
                let _ = connection.send(&request(2 * at + 1, path, b""));
            }
        }
        std::thread::sleep(ATTACK + Duration::from_millis(500));
    };
    target.run_attack("unread watches", 96, attack).await;
    target.stop();
}
