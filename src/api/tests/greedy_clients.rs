//! Tests that strangers and users on a secured node can't take more than their share, whatever they send or fail to read.

use std::time::Duration;

use rushkv_protocol::token::Token;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tonic::Request;

use super::port::{PREFACE, closed};
use super::{Fake, Options, Server, put};
use crate::limits::{STRANGER_BYTES_MAX, STRANGER_PROBES_MAX, STRANGER_REFUSALS_MAX, STREAM_BYTES};
use crate::proto::v1;
use crate::proto::v1::cluster_client::ClusterClient;
use crate::proto::v1::kv_client::KvClient;
use crate::tls::testing::{client_channel, connect_client, node_tls};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;

/// A secured server with the users `guest` and `app`.
struct Target {
    server: Server,
    guest: Token,
    app: Token,
    _dir: tempfile::TempDir,
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

/// An HTTP/2 client that reads nothing, unless a test does.
struct Raw {
    stream: Box<dyn Stream>,
    last_id: u32,
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

impl Raw {
    /// Sends calls with empty requests. Ignores a failure, because the server may close the connection at any time.
    async fn call(&mut self, count: usize, path: &str, token: Option<&Token>) {
        let bearer = token.map(|token| format!("Bearer {}", token.expose()));
        let fields = [
            (":method", "POST"),
            (":scheme", "https"),
            (":path", path),
            ("content-type", "application/grpc"),
        ];
        let mut block = Vec::new();
        for (name, value) in fields.into_iter().chain(bearer.as_deref().map(|it| ("authorization", it))) {
            // The fields are not compressed (RFC 7541, section 6.2.2).
            block.push(0);
            [name, value]
                .iter()
                .for_each(|text| block.extend([&[text.len() as u8], text.as_bytes()].concat()));
        }
        let mut calls = Vec::new();
        for _ in 0..count {
            self.last_id += 2;
            calls.extend(
                [frame(HEADERS, 4, self.last_id, &block), frame(DATA, 1, self.last_id, &[0; 5])].concat(),
            );
        }
        self.send(&calls).await;
    }

    async fn send(&mut self, bytes: &[u8]) {
        let _ = self.stream.write_all(bytes).await;
        let _ = self.stream.flush().await;
    }
}

impl Target {
    async fn start(options: Options) -> Target {
        let dir = tempfile::tempdir().unwrap();
        let [guest, app] = [(); 2].map(|()| Token::generate().unwrap());
        let node = Fake { tls: Some(node_tls(dir.path(), None)), ..Fake::default() };
        node.set_users(&[("guest", "read public/*", Some(&guest)), ("app", "write *", Some(&app))]);
        Target { server: Server::start_node(options, node).await, guest, app, _dir: dir }
    }

    /// Connects a client whose flow-control window is closed.
    async fn raw(&self) -> Raw {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        let stream: TcpStream = socket.connect(self.server.address).await.unwrap();
        let stream =
            connect_client(self.server.node.tls.as_ref().unwrap(), "localhost", stream).await.unwrap();
        let mut raw = Raw { stream: Box::new(stream), last_id: 1 };
        raw.send(&[PREFACE, &frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0])].concat()).await;
        raw
    }

    fn as_app<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert("authorization", format!("Bearer {}", self.app.expose()).parse().unwrap());
        request
    }

    async fn assert_app_is_served(&self) {
        let channel = client_channel(self.server.node.tls.as_ref().unwrap(), self.server.address).await;
        KvClient::new(channel.clone()).put(self.as_app(put("k", "v"))).await.unwrap();
        let watch =
            ClusterClient::new(channel).watch_topology(self.as_app(v1::WatchTopologyRequest {})).await;
        watch.unwrap().into_inner().message().await.unwrap().unwrap();
    }

    fn problems(&self) -> Vec<String> {
        self.server.node.port_problems.get().unwrap().shortages().into_iter().map(|it| it.message).collect()
    }
}

#[tokio::test]
async fn a_stranger_is_disconnected_after_a_few_refusals_or_bytes() {
    let target = Target::start(Options::default()).await;
    let mut refused = target.raw().await;
    refused.call(STRANGER_REFUSALS_MAX, "/no/Method", None).await;
    let mut pinging = target.raw().await;
    pinging.send(&frame(PING, 1, 0, &[0; 8]).repeat(STRANGER_BYTES_MAX / 16)).await;
    let mut watching = target.raw().await;
    watching.call(STRANGER_PROBES_MAX + 1, "/grpc.health.v1.Health/Watch", None).await;
    let mut user = target.raw().await;
    user.call(1, "/rushkv.v1.Kv/Get", Some(&target.guest)).await;
    user.call(4 * STRANGER_REFUSALS_MAX, "/no/Method", None).await;
    closed(refused.stream).await;
    target.server.eventually(&["connections_refused_total{", "no_token"], 2.0).await;
    target.server.eventually(&["rushkv_grpc_connections "], 2.0).await;
    target.server.eventually(&["requests_total{", "\"Watch\"", "RESOURCE_EXHAUSTED"], 1.0).await;
}

#[tokio::test]
async fn a_user_with_idle_streams_locks_nobody_out_and_loses_them_when_removed() {
    let options = Options { calls_max: 40, stream_bytes_max: 200 * STREAM_BYTES, ..Options::default() };
    let target = Target::start(options).await;
    let mut held = Vec::new();
    for _ in 0..12 {
        let mut raw = target.raw().await;
        raw.call(40, "/rushkv.v1.Cluster/WatchTopology", Some(&target.guest)).await;
        held.push(raw);
    }
    target.assert_app_is_served().await;
    let problems = target.problems();
    assert!(
        problems.len() == 1 && problems[0].contains("guest") && problems[0].contains("streams"),
        "{problems:?}"
    );

    target.server.node.set_users(&[("app", "write *", Some(&target.app))]);
    // Paused time shows that the limit of a second does not depend on the client.
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(target.server.sample(&["rushkv_grpc_requests_in_flight "]), 0.0);
    assert_eq!(target.server.sample(&["rushkv_grpc_response_buffer_bytes "]), 0.0);
    assert_eq!(target.problems(), [""; 0]);
}

#[tokio::test]
async fn a_user_leaves_connections_to_others() {
    let target = Target::start(Options { connections_max: 8, ..Options::default() }).await;
    let mut held = Vec::new();
    for _ in 0..7 {
        let mut raw = target.raw().await;
        raw.call(1, "/rushkv.v1.Cluster/WatchTopology", Some(&target.guest)).await;
        held.push(raw);
    }
    target.server.eventually(&["requests_total{", "WatchTopology", "RESOURCE_EXHAUSTED"], 1.0).await;
    target.assert_app_is_served().await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn unread_errors_count_as_response_memory_and_end_the_connection() {
        let target = Target::start(Options { response_bytes_max: 1 << 20, ..Options::default() }).await;
        let mut raw = target.raw().await;
        // The buffers of the kernel fill first.
        for _ in 0..10_000 {
            raw.call(20, "/rushkv.v1.Cluster/Info", Some(&target.guest)).await;
            tokio::task::yield_now().await;
            assert!(target.server.sample(&["rushkv_grpc_response_buffer_bytes "]) < f64::from(1 << 20));
            if target.server.sample(&["connections_refused_total{", "unread"]) > 0.0 {
                return target.server.eventually(&["rushkv_grpc_response_buffer_bytes "], 0.0).await;
            }
        }
        panic!("the connection is still open");
    }
}
