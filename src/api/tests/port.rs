//! Tests the gRPC and HTTP ports: connections, malformed input, limits, shutdown, health and reflection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tonic::{Code, Request};

use super::{Fake, Options, Server, assert_status, put};
use crate::api::grpc::health;
use crate::api::server::monitoring;
use crate::error::{Happened, Reason, from_status};
use crate::limits::{PROBE_BYTES_MAX, PROBES_PER_CONNECTION_MAX};
use crate::problem::{Problem, kinds};
use crate::proto::v1;

/// The connection preface that an HTTP/2 client sends.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

#[tokio::test]
async fn health_follows_the_nodes_problems_and_the_shutdown() {
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    let server = Server::start(Options::default()).await;
    let mut client = HealthClient::new(server.channel().await);
    let mut watch =
        client.watch(HealthCheckRequest { service: "rushkv.v1.Kv".into() }).await.unwrap().into_inner();
    let mut next = async |expected: ServingStatus| {
        loop {
            // Skip other statuses, because the first one may have been sent before the first refresh.
            if watch.message().await.unwrap().unwrap().status() == expected {
                return;
            }
        }
    };
    let wait = Duration::from_secs(5);
    tokio::time::timeout(wait, next(ServingStatus::Serving)).await.unwrap();
    for service in health::SERVICES {
        let status = client.check(HealthCheckRequest { service: service.into() }).await.unwrap();
        assert_eq!(status.into_inner().status(), ServingStatus::Serving, "{service:?}");
    }
    server.node.problems.lock().push(Problem::new(kinds::NO_CLUSTER, "a test"));
    // A check reports the current state, not the state at the last refresh.
    let status = client.check(HealthCheckRequest { service: String::new() }).await.unwrap();
    assert_eq!(status.into_inner().status(), ServingStatus::NotServing);
    tokio::time::timeout(wait, next(ServingStatus::NotServing)).await.unwrap();
    server.node.problems.lock().clear();
    tokio::time::timeout(wait, next(ServingStatus::Serving)).await.unwrap();
    server.stop.send(()).unwrap();
    tokio::time::timeout(wait, next(ServingStatus::NotServing)).await.unwrap();
    tokio::time::timeout(wait, server.done).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn reflection_lists_the_services_in_both_versions() {
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    use tonic_reflection::pb::{v1 as pb, v1alpha};
    let server = Server::start(Options::default()).await;
    let request = pb::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut client = ServerReflectionClient::new(server.channel().await);
    let mut responses =
        client.server_reflection_info(tokio_stream::once(request)).await.unwrap().into_inner();
    let response = responses.message().await.unwrap().unwrap().message_response;
    let Some(MessageResponse::ListServicesResponse(list)) = response else { panic!("{response:?}") };
    let names: Vec<String> = list.service.into_iter().map(|service| service.name).collect();
    for name in ["rushkv.RushKV", "rushkv.v1.Kv", "rushkv.v1.Cluster", "grpc.health.v1.Health"] {
        assert!(names.iter().any(|listed| listed == name), "{name} is not in {names:?}");
    }

    let request = v1alpha::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(v1alpha::server_reflection_request::MessageRequest::FileContainingSymbol(
            "rushkv.v1.Kv".into(),
        )),
    };
    let mut client = v1alpha::server_reflection_client::ServerReflectionClient::new(server.channel().await);
    let mut responses =
        client.server_reflection_info(tokio_stream::once(request)).await.unwrap().into_inner();
    let response = responses.message().await.unwrap().unwrap().message_response;
    use v1alpha::server_reflection_response::MessageResponse as Alpha;
    assert!(matches!(response, Some(Alpha::FileDescriptorResponse(_))), "{response:?}");
}

/// Returns the data that the server sends before it closes the connection. Panics if the server doesn't close it.
pub(super) async fn closed(mut stream: impl AsyncRead + Unpin) -> Vec<u8> {
    let mut read = Vec::new();
    // Ignore read errors: a reset also closes the connection.
    let end = tokio::time::timeout(Duration::from_secs(5), stream.read_to_end(&mut read)).await;
    let _ = end.expect("the server closes the connection");
    read
}

#[tokio::test]
async fn input_other_than_http_closes_the_connection_without_a_response() {
    let options = Options { handshake: Duration::from_millis(100), ..Options::default() };
    let server = Server::start(options).await;
    let garbage: [&[u8]; 4] =
        [b"*1\r\n$4\r\nPING\r\n", b"\x16\x03\x01\x02\x00", &[0xFF; 4096], b"PRI * HTTP/2.0\r\n\r\nXX"];
    for bytes in garbage {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        assert_eq!(closed(stream).await, b"", "{bytes:?}");
    }
    server.eventually(&["refused_total{", "not_http"], 4.0).await;

    // One client sends nothing at all; the other one stops in the middle of the preface.
    let silent = TcpStream::connect(server.address).await.unwrap();
    let mut stopped = TcpStream::connect(server.address).await.unwrap();
    stopped.write_all(b"PRI * HT").await.unwrap();
    assert_eq!(closed(silent).await, b"");
    assert_eq!(closed(stopped).await, b"");
    server.eventually(&["refused_total{", "silent"], 2.0).await;

    // Send invalid HTTP/2 frames after a valid preface.
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(PREFACE).await.unwrap();
    stream.write_all(&[0xFF; 64]).await.unwrap();
    closed(stream).await;
    server.eventually(&["rushkv_grpc_connections "], 0.0).await;
    server.kv().await.put(put("k", "v")).await.unwrap();
}

#[tokio::test]
async fn connections_over_the_limit_are_closed_immediately() {
    let server = Server::start(Options { connections_max: 2, ..Options::default() }).await;
    let (mut first, mut second) = (server.kv().await, server.kv().await);
    first.put(put("k", "v")).await.unwrap();
    second.put(put("k", "v")).await.unwrap();
    let mut third = TcpStream::connect(server.address).await.unwrap();
    third.write_all(PREFACE).await.unwrap();
    assert_eq!(closed(third).await, b"");
    server.eventually(&["refused_total{", "\"limit"], 1.0).await;
    drop(second);
    server.eventually(&["rushkv_grpc_connections "], 1.0).await;
    server.kv().await.put(put("k", "v")).await.unwrap();
}

#[tokio::test]
async fn silent_connections_do_not_lock_out_clients() {
    let hour = Duration::from_secs(3600);
    let options = Options { connections_max: 2, handshakes_max: 4, handshake: hour, ..Options::default() };
    let server = Server::start(options).await;
    let mut client = server.kv().await;
    client.put(put("k", "v")).await.unwrap();
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(TcpStream::connect(server.address).await.unwrap());
    }
    server.kv().await.put(put("k", "v")).await.unwrap();
    client.put(put("k", "v")).await.unwrap();
    for oldest in silent.drain(..17) {
        assert_eq!(closed(oldest).await, b"");
    }
    assert_eq!(server.sample(&["refused_total{", "handshake_limit"]), 17.0);
}

#[tokio::test]
async fn the_server_waits_for_clients_to_close_during_shutdown() {
    let server = Server::start(Options::default()).await;
    let stream = TcpStream::connect(server.address).await.unwrap();
    check_shutdown(server, stream).await;
}

/// Checks that the client receives the server's last frames. They could be lost if the server closed the socket while
/// the client is still sending, because that would reset the connection.
pub(super) async fn check_shutdown(server: Server, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    // A frame's header contains the length, type, flags and stream (RFC 9113, section 4.1).
    let (settings, ping, go_away) = (4, 6, 7);
    let head = |length, kind, flags| [0, 0, length, kind, flags, 0, 0, 0, 0];
    stream.write_all(PREFACE).await.unwrap();
    stream.write_all(&head(0, settings, 0)).await.unwrap();
    // The server sends its first frame when it starts to serve HTTP/2.
    let mut frame = [0; 9];
    stream.read_exact(&mut frame).await.unwrap();
    assert_eq!(frame[3], settings);
    stream.read_exact(&mut vec![0; frame[2].into()]).await.unwrap();
    server.stop.send(()).unwrap();
    let mut frames = Vec::new();
    // Read until the server closes its sending half.
    while stream.read_exact(&mut frame).await.is_ok() {
        let [_, _, length, kind, flags, ..] = frame;
        let mut payload = vec![0; length.into()];
        stream.read_exact(&mut payload).await.unwrap();
        frames.push(kind);
        if kind == ping && flags == 0 {
            stream.write_all(&[&head(length, ping, 1)[..], &payload].concat()).await.unwrap();
        }
    }
    assert_eq!(
        frames.iter().filter(|kind| **kind == go_away).count(),
        2,
        "one announces the shutdown, one names the last stream: {frames:?}"
    );
    // If the server had closed the socket, the first of these writes would cause a reset, and the next one would fail.
    for _ in 0..5 {
        stream.write_all(&head(0, settings, 1)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!server.done.is_finished());
    let closed = std::time::Instant::now();
    drop(stream);
    server.done.await.unwrap().unwrap();
    assert!(
        closed.elapsed() < Duration::from_millis(700),
        "the server stops as soon as the client has closed the connection"
    );
}

#[tokio::test]
async fn unknown_methods_are_unimplemented() {
    let server = Server::start(Options::default()).await;
    for path in ["/rushkv.v1.Kv/Nope", "/rushkv.v9.Kv/Put"] {
        let mut client = tonic::client::Grpc::new(server.channel().await);
        client.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<v1::PutRequest, v1::PutResponse>::default();
        let status =
            client.unary(Request::new(put("k", "v")), path.parse().unwrap(), codec).await.unwrap_err();
        assert_status(&status, Code::Unimplemented, "UNIMPLEMENTED", "no");
    }
    server.eventually(&["requests_total{", "\"unknown\"", "UNIMPLEMENTED"], 2.0).await;
}

#[tokio::test]
async fn a_cancelled_call_is_counted_and_the_drain_has_a_deadline() {
    let options = Options { drain: Duration::from_millis(300), ..Options::default() };
    let server = Server::start(options.clone()).await;
    server.node.stalled.store(true, Ordering::Relaxed);
    let mut kv = server.kv().await;
    let cancelled = tokio::time::timeout(Duration::from_millis(50), kv.put(put("k", "v"))).await;
    assert!(cancelled.is_err());
    server.eventually(&["requests_total{", "\"Put\"", "CANCELLED"], 1.0).await;
    server.eventually(&["rushkv_grpc_requests_in_flight "], 0.0).await;

    let metrics = server.metrics.clone();
    let stuck = tokio::spawn(async move { kv.put(put("k", "v")).await });
    server.eventually(&["rushkv_grpc_requests_in_flight "], 1.0).await;
    let started = std::time::Instant::now();
    server.stop.send(()).unwrap();
    server.done.await.unwrap().unwrap();
    let took = started.elapsed();
    assert!(took >= options.drain && took < Duration::from_secs(3), "{took:?}");
    let status = stuck.await.unwrap().unwrap_err();
    assert_eq!(from_status(&status, Happened::Unknown).reason, Reason::OutcomeUnknown);
    TcpStream::connect(server.address).await.unwrap_err();
    // When a connection is closed, its in-flight call must be dropped, too.
    for _ in 0..200 {
        if crate::metrics::text(&metrics).unwrap().contains("\nrushkv_grpc_requests_in_flight 0\n") {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the call is still in flight after its connection was closed");
}

async fn http_get(address: SocketAddr, path: &str) -> (u16, String) {
    http_get_with(TcpStream::connect(address).await.unwrap(), path, "").await
}

/// Sends a GET request on this connection. `headers` are additional lines.
pub(super) async fn http_get_with(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    path: &str,
    headers: &str,
) -> (u16, String) {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\n{headers}connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let text = String::from_utf8(closed(stream).await).unwrap();
    (text.split(' ').nth(1).unwrap().parse().unwrap(), text)
}

#[tokio::test]
async fn the_http_endpoint_serves_metrics_liveness_and_readiness() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let node = Arc::new(Fake::default());
    let (stop, stopped) = oneshot::channel::<()>();
    let shutdown = async {
        let _ = stopped.await;
    };
    let registry = crate::metrics::new_registry();
    let metrics = crate::metrics::Grpc::register(&registry).unwrap();
    let done = tokio::spawn(monitoring::serve(listener, node.clone(), registry, metrics, false, shutdown));

    let (status, text) = http_get(address, "/metrics").await;
    assert_eq!(status, 200);
    assert!(text.contains("content-type: text/plain; version=0.0.4; charset=utf-8\r\n"), "{text}");
    assert!(text.contains("\nrushkv_build_info{"), "{text}");
    for probe in ["/livez", "/readyz"] {
        let (status, text) = http_get(address, probe).await;
        assert_eq!(status, 200);
        assert!(text.ends_with("\r\n\r\nok\nnode: node1\n"), "{text}");
    }
    assert_eq!(http_get(address, "/nope").await.0, 404);
    for (route, status, body) in [("HEAD /readyz", 200, ""), ("POST /readyz", 405, "use GET\n")] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("{route} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let text = String::from_utf8(closed(stream).await).unwrap();
        assert!(text.starts_with(&format!("HTTP/1.1 {status} ")), "{text}");
        assert!(text.ends_with(&format!("\r\n\r\n{body}")), "{text}");
    }
    let long = format!("/{}", "x".repeat(64 * 1024));
    assert!((400..500).contains(&http_get(address, &long).await.0));

    *node.problems.lock() =
        vec![Problem::new(kinds::DISK_LOW, "1 GiB left"), Problem::new(kinds::NO_CLUSTER, "a test")];
    let (status, text) = http_get(address, "/readyz").await;
    assert_eq!(status, 503);
    assert!(text.ends_with("\r\n\r\nDISK_LOW: 1 GiB left\nNO_CLUSTER: a test\nnode: node1\n"), "{text}");
    assert_eq!(http_get(address, "/livez").await.0, 200);

    stop.send(()).unwrap();
    done.await.unwrap().unwrap();
    TcpStream::connect(address).await.unwrap_err();
}

#[tokio::test]
async fn an_undecodable_request_is_refused_before_anything_happens() {
    let server = Server::start(Options::default()).await;
    let mut client = tonic::client::Grpc::new(server.channel().await);
    client.ready().await.unwrap();
    // Field 1 of this message is a number, but field 1 of a put request is the key.
    let codec = tonic_prost::ProstCodec::<v1::Topology, v1::PutResponse>::default();
    let wrong = v1::Topology { epoch: 7, ..Default::default() };
    let path = "/rushkv.v1.Kv/Put".parse().unwrap();
    let status = client.unary(Request::new(wrong), path, codec).await.unwrap_err();
    assert_status(&status, Code::InvalidArgument, "INVALID_ARGUMENT", "no");
    assert!(server.node.records.lock().is_empty());
}

#[tokio::test]
async fn health_checks_are_limited_on_each_connection() {
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    let server = Server::start(Options::default()).await;
    let mut client = HealthClient::new(server.channel().await);
    let mut watches = Vec::new();
    for _ in 0..PROBES_PER_CONNECTION_MAX {
        watches.push(client.watch(HealthCheckRequest::default()).await.unwrap());
    }
    let status = client.watch(HealthCheckRequest::default()).await.unwrap_err();
    assert_status(&status, Code::ResourceExhausted, "OVERLOADED", "no");
    let mut other = HealthClient::new(server.channel().await);
    other.check(HealthCheckRequest::default()).await.unwrap();
    let large = HealthCheckRequest { service: "s".repeat(2 * PROBE_BYTES_MAX) };
    assert_eq!(other.check(large).await.unwrap_err().code(), Code::OutOfRange);
}

#[tokio::test]
async fn calls_over_the_limit_are_refused_but_health_still_answers() {
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    // A connection may use a quarter of the free call slots, which is one slot here.
    let server = Server::start(Options { calls_max: 4, ..Options::default() }).await;
    server.node.stalled.store(true, Ordering::Relaxed);
    let mut kv = server.kv().await;
    let mut busy = kv.clone();
    let busy = tokio::spawn(async move { busy.put(put("k", "v")).await });
    server.eventually(&["rushkv_grpc_requests_in_flight "], 1.0).await;
    let status = kv.put(put("k", "v")).await.unwrap_err();
    assert_status(&status, Code::ResourceExhausted, "OVERLOADED", "no");
    let mut health = HealthClient::new(server.channel().await);
    health.check(HealthCheckRequest { service: String::new() }).await.unwrap();
    busy.abort();
    server.eventually(&["rushkv_grpc_requests_in_flight "], 0.0).await;
    server.node.stalled.store(false, Ordering::Relaxed);
    kv.put(put("k", "v")).await.unwrap();
}
