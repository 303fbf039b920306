//! Tests the HTTP API with clients and nodes that misbehave. `tests/library/api_http.rs` tests its routes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rushkv_testkit::http::Http;
use rushkv_testkit::http2::{
    DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, RST_STREAM, WINDOW, frame, route, settings,
};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::port::closed;
use super::{Options, Server, put};
use crate::error::{Happened, TABLE};

async fn send(server: &Server, bytes: impl AsRef<[u8]>) -> TcpStream {
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(bytes.as_ref()).await.unwrap();
    stream
}

#[tokio::test]
async fn only_the_status_500_leaves_the_outcome_open() {
    assert!(TABLE.iter().all(|row| (row.reason.http_status() == 500) == (row.happened == Happened::Unknown)));
    let server = Server::start(Options::default()).await;
    server.node.stalled.store(true, Ordering::Relaxed);
    let http = Http::new(server.address, false);
    let (write, read) =
        tokio::join!(http.call("PUT /v1/kv/k?timeout=500ms", ""), http.call("GET /v1/kv/k?timeout=9ms", ""));
    assert_eq!((write.status, write.json()["happened"].as_str(), read.status), (500, Some("unknown"), 503));
}

#[tokio::test]
async fn names_and_the_console_follow_the_settings() {
    let options = Options { host_names: vec!["kv1".into()], has_console: false, ..Options::default() };
    let server = Server::start(options).await;
    for (head, status) in
        [("GET /", 404), ("PUT /v1/kv/k\nhost: kv1:80", 200), ("PUT /v1/kv/k\nhost: kv2:80", 403)]
    {
        assert_eq!(Http::new(server.address, false).call(head, "").await.status, status, "{head}");
    }
}

#[tokio::test]
async fn an_incomplete_value_is_never_stored() {
    let server = Server::start(Options::default()).await;
    let http1 = |rest| format!("PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\n{rest}").into_bytes();
    let head = frame(HEADERS, END_HEADERS, 1, &route("PUT", "/v1/kv/k"));
    let http2 = [PREFACE.to_vec(), settings(&[]), head, frame(DATA, 0, 1, b"half")].concat();
    for (start, reset) in [
        (http1("content-length: 9\r\n\r\nhalf"), None),
        (http1("transfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n"), None),
        (http2.clone(), None),
        (http2.clone(), Some(0)),
        (http2, Some(8)),
    ] {
        let mut stream = send(&server, start).await;
        server.eventually(&["rushkv_grpc_requests_in_flight "], 1.0).await;
        match reset {
            Some(code) => stream.write_all(&frame(RST_STREAM, 0, 1, &[0, 0, 0, code])).await.unwrap(),
            None => stream.shutdown().await.unwrap(),
        }
        server.eventually(&["rushkv_grpc_requests_in_flight "], 0.0).await;
        assert!(server.node.records.lock().is_empty(), "{reset:?}");
    }
}

#[tokio::test]
async fn slow_requests_and_unread_responses_end_but_idle_connections_stay() {
    let (handshake, response_idle) = (Duration::from_secs(1), Duration::from_millis(200));
    let server = Server::start(Options { handshake, response_idle, ..Options::default() }).await;
    server.kv().await.put(put("big", vec![1; 1 << 20])).await.unwrap();
    let get = "GET /v1/kv/big HTTP/1.1\r\nhost: localhost\r\n\r\n";
    let mut idle = send(&server, get.replace("big", "none")).await;
    // The window ends within the last piece.
    let head = frame(HEADERS, END_HEADERS | END_STREAM, 1, &route("GET", "/v1/kv/big"));
    let windows =
        [settings(&[(WINDOW, (1 << 20) - 1)]), rushkv_testkit::http2::window_update(0, 1 << 20)].concat();
    let _unread =
        (send(&server, get.repeat(50)).await, send(&server, [&PREFACE[..], &windows, &head].concat()).await);
    let no_body =
        send(&server, "PUT /v1/kv/k?timeout=9ms HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\n\r\n")
            .await;
    assert!(closed(no_body).await.starts_with(b"HTTP/1.1 503"));
    assert_eq!(closed(send(&server, &get[..30]).await).await, b"");
    server.eventually(&["rushkv_grpc_responses_aborted_total "], 2.0).await;
    server.eventually(&["rushkv_grpc_response_buffer_bytes "], 0.0).await;
    idle.write_all(b"GET /none HTTP/1.1\r\nconnection: close\r\n\r\n").await.unwrap();
    assert_eq!(String::from_utf8(closed(idle).await).unwrap().matches("HTTP/1.1 404").count(), 2);
}
