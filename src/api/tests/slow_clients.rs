//! Tests how the server handles clients that read their responses slowly or not at all.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{Options, Server, assert_status, put};
use crate::proto::original::rush_kv_client::RushKvClient;
use crate::proto::v1::kv_client::KvClient;
use crate::proto::{original as original_proto, v1};

const MIB: usize = 1024 * 1024;
const HELD: [&str; 1] = ["rushkv_grpc_response_buffer_bytes "];
const ABORTED: [&str; 1] = ["rushkv_grpc_responses_aborted_total "];
const IN_FLIGHT: [&str; 1] = ["rushkv_grpc_requests_in_flight "];
const CONNECTIONS: [&str; 1] = ["rushkv_grpc_connections "];

fn get(key: &'static str) -> v1::GetRequest {
    v1::GetRequest { key: key.into(), ..Default::default() }
}

/// Creates a client with a flow-control window of `window` bytes per response.
async fn with_window(server: &Server, window: u32) -> KvClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{}", server.address)).unwrap();
    let endpoint = endpoint.initial_stream_window_size(window);
    KvClient::new(endpoint.connect().await.unwrap()).max_decoding_message_size(4 * MIB)
}

/// Starts `count` gets whose responses the client does not read.
fn gets(kv: &KvClient<Channel>, count: usize) -> JoinSet<Result<(), Status>> {
    let mut calls = JoinSet::new();
    for _ in 0..count {
        let mut kv = kv.clone();
        calls.spawn(async move { kv.get(get("big")).await.map(|_| ()) });
    }
    calls
}

async fn held_at_least(server: &Server, bytes: usize) {
    for _ in 0..500 {
        if server.sample(&HELD) >= bytes as f64 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("{} bytes are held, expected at least {bytes}", server.sample(&HELD));
}

#[tokio::test]
async fn unread_responses_are_aborted_while_other_clients_are_served() {
    let server = Server::start(Options { response_idle: Duration::from_secs(1), ..Options::default() }).await;
    let mut kv = server.kv().await;
    kv.put(put("big", vec![1; MIB])).await.unwrap();
    let mut idle = with_window(&server, 0).await;
    let mut calls = gets(&idle, 30);
    let (mut one, mut other) = (idle.clone(), idle.clone());
    calls.spawn(async move { one.put(put("k", "v")).await.map(|_| ()) });
    let keys = vec!["big".into(); 3];
    calls.spawn(async move {
        other.batch_get(v1::BatchGetRequest { keys, ..Default::default() }).await.map(|_| ())
    });
    let _scan = idle.scan(v1::ScanRequest::default()).await.unwrap().into_inner();
    held_at_least(&server, 32 * MIB).await;

    kv.put(put("k", "w")).await.unwrap();
    assert_eq!(kv.get(get("big")).await.unwrap().into_inner().record.unwrap().value.len(), MIB);
    while let Some(ended) = calls.join_next().await {
        assert_eq!(ended.unwrap().unwrap_err().code(), Code::Cancelled);
    }
    server.eventually(&ABORTED, 33.0).await;
    server.eventually(&HELD, 0.0).await;
    server.eventually(&IN_FLIGHT, 0.0).await;
    // The streams were reset, but the connection stays open.
    assert_eq!(server.sample(&CONNECTIONS), 2.0);
}

#[tokio::test]
async fn over_the_memory_limit_large_reads_are_refused_and_writes_continue() {
    let options = Options { response_bytes_max: 6 * MIB, ..Options::default() };
    let server = Server::start(options).await;
    let mut kv = server.kv().await;
    kv.put(put("big", vec![1; MIB])).await.unwrap();
    kv.get(get("big")).await.unwrap();
    server.eventually(&HELD, 0.0).await;
    // Each connection may hold a quarter of the free memory. That is 1.5 MiB for the first connection and 1.25 MiB for
    // the second one, so each of them has room for one response.
    let (idle, other) = (with_window(&server, 0).await, with_window(&server, 0).await);
    let mut calls = gets(&idle, 1);
    held_at_least(&server, MIB).await;
    assert_status(
        &idle.clone().get(get("big")).await.unwrap_err(),
        Code::ResourceExhausted,
        "OVERLOADED",
        "no",
    );
    let mut more = gets(&other, 1);
    held_at_least(&server, 2 * MIB).await;

    let refused = |status: Status| assert_status(&status, Code::ResourceExhausted, "OVERLOADED", "no");
    refused(kv.get(get("big")).await.unwrap_err());
    let keys = vec!["k".into()];
    refused(kv.batch_get(v1::BatchGetRequest { keys, ..Default::default() }).await.unwrap_err());
    refused(kv.scan(v1::ScanRequest::default()).await.unwrap_err());
    // Small responses still fit.
    kv.put(put("small", "v")).await.unwrap();
    kv.get(get("small")).await.unwrap();
    let mut original = RushKvClient::new(server.channel().await);
    refused(original.get(original_proto::GetRequest { key: "big".into() }).await.unwrap_err());
    let operation = Some(v1::write_operation::Operation::Put(put("never", "v")));
    let operations = vec![v1::WriteOperation { operation }];
    refused(kv.batch_write(v1::BatchWriteRequest { operations, ..Default::default() }).await.unwrap_err());
    assert!(!server.node.records.lock().contains_key(&b"never"[..]));

    kv.put(put("k", "v")).await.unwrap();
    kv.delete(v1::DeleteRequest { key: "k".into(), ..Default::default() }).await.unwrap();

    calls.shutdown().await;
    more.shutdown().await;
    server.eventually(&HELD, 0.0).await;
    kv.get(get("big")).await.unwrap();
    assert_eq!(server.sample(&ABORTED), 0.0);
}

#[tokio::test]
async fn a_response_that_does_not_fit_becomes_an_error() {
    // The value fits into a quarter of the memory, but the whole response message does not.
    let server = Server::start(Options { response_bytes_max: 4 * MIB, ..Options::default() }).await;
    let mut kv = server.kv().await;
    kv.put(put("big", vec![1; MIB])).await.unwrap();
    let status = kv.get(get("big")).await.unwrap_err();
    assert_status(&status, Code::ResourceExhausted, "OVERLOADED", "no");
    server.eventually(&["requests_total{", "\"Get\"", "RESOURCE_EXHAUSTED"], 1.0).await;
    assert_eq!(server.sample(&HELD), 0.0);
}

#[tokio::test]
async fn data_queued_in_http2_is_counted_and_aborted_too() {
    let options = Options { response_idle: Duration::from_millis(300), ..Options::default() };
    let server = Server::start(options).await;
    let mut kv = server.kv().await;
    kv.put(put("big", vec![1; MIB])).await.unwrap();
    // A window of one byte is enough for a whole piece to enter the HTTP/2 queue.
    let mut idle = with_window(&server, 1).await;
    let large = idle.scan(v1::ScanRequest::default()).await.unwrap().into_inner();
    held_at_least(&server, MIB).await;
    server.eventually(&ABORTED, 1.0).await;
    server.eventually(&HELD, 0.0).await;
    assert_eq!(server.sample(&CONNECTIONS), 2.0);
    drop(large);

    // All pieces of this response fit into the queue, but the server can still reset the stream.
    kv.put(put("mid", vec![1; 100_000])).await.unwrap();
    let prefix = v1::ScanRequest { prefix: "mid".into(), ..Default::default() };
    let mut middling = with_window(&server, 70_000).await;
    let queued = middling.scan(prefix).await.unwrap().into_inner();
    server.eventually(&ABORTED, 2.0).await;
    server.eventually(&HELD, 0.0).await;
    assert_eq!(server.sample(&CONNECTIONS), 3.0);
    drop((queued, middling));
    server.eventually(&CONNECTIONS, 2.0).await;

    // A small response is queued as a whole, and then its call ends. The server can no longer reset the stream, so it
    // has to close the connection.
    let keys_only = v1::ScanRequest { prefix: "big".into(), keys_only: true, ..Default::default() };
    let small = idle.scan(keys_only).await.unwrap().into_inner();
    server.eventually(&IN_FLIGHT, 0.0).await;
    assert!(server.sample(&HELD) > 0.0);
    server.eventually(&ABORTED, 3.0).await;
    server.eventually(&HELD, 0.0).await;
    server.eventually(&CONNECTIONS, 1.0).await;
    drop(small);
    kv.get(get("big")).await.unwrap();
}

#[tokio::test]
async fn sent_responses_are_not_counted_while_the_connection_is_idle() {
    let options = Options { response_idle: Duration::from_millis(50), ..Options::default() };
    let server = Server::start(options).await;
    let mut kv = server.kv().await;
    // Test sizes around the thresholds at which the HTTP/2 implementation copies, chains and splits data, and at which
    // trailers are held back.
    for size in [0, 200, 256, 1000, 1024, 16_000, 16_384, 65_400, 65_536, 70_000, 300_000] {
        kv.put(put("k", vec![1; size])).await.unwrap();
        assert_eq!(kv.get(get("k")).await.unwrap().into_inner().record.unwrap().value.len(), size);
        server.eventually(&HELD, 0.0).await;
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!((server.sample(&ABORTED), server.sample(&CONNECTIONS)), (0.0, 1.0));
}

#[tokio::test]
async fn the_responses_of_a_slow_reader_are_not_aborted() {
    let server = Server::start(Options { response_idle: Duration::from_secs(1), ..Options::default() }).await;
    let mut kv = server.kv().await;
    for index in 0..14 {
        kv.put(put(format!("key{index:02}"), vec![1; MIB])).await.unwrap();
    }
    let mut slow = with_window(&server, 256 * 1024).await;
    let mut scan = slow.scan(v1::ScanRequest::default()).await.unwrap().into_inner();
    let mut count = 0;
    while let Some(message) = scan.message().await.unwrap() {
        count += message.records.len();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(count, 14);
    server.eventually(&HELD, 0.0).await;
    assert_eq!(server.sample(&ABORTED), 0.0);
}

/// A scan may have to wait for its turn, and needs much more memory than its request meanwhile.
#[tokio::test]
async fn open_scans_count_towards_the_memory_for_requests() {
    let server = Server::start(Options { request_bytes_max: 8 * MIB, ..Options::default() }).await;
    let mut kv = server.kv().await;
    for index in 0..10 {
        kv.put(put(format!("key{index}"), vec![1; MIB / 4])).await.unwrap();
    }
    let mut idle = with_window(&server, 0).await;
    let request = v1::ScanRequest { skip_partitions: (1000..4000).collect(), ..Default::default() };
    let mut open = Vec::new();
    let refusal = loop {
        match idle.scan(request.clone()).await {
            Ok(scan) => open.push(scan),
            Err(status) => break status,
        }
        assert!(open.len() < 20, "a connection may use a fifth of the memory");
    };
    assert_status(&refusal, Code::ResourceExhausted, "OVERLOADED", "no");
    assert!(refusal.message().contains("in-flight requests"), "{refusal}");
    kv.get(get("key0")).await.unwrap();

    // A scan that its client has dropped frees its memory.
    open.clear();
    let deadline = Instant::now() + Duration::from_secs(10);
    while let Err(status) = idle.scan(request.clone()).await {
        assert!(Instant::now() < deadline, "{status}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
