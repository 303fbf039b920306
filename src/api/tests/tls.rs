//! Tests the gRPC port of a secured node.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use rushkv_protocol::secret::{self, Secret};
use rushkv_protocol::token::Token;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::port::{PREFACE, check_shutdown, closed, http_get_with};
use super::{Fake, Options, Server, assert_status, put};
use crate::api::server::monitoring;
use crate::error::{Happened, Reason};
use crate::meta::ANONYMOUS;
use crate::problem::{Problem, kinds};
use crate::proto::v1::HelloRequest;
use crate::proto::v1::kv_client::KvClient;
use crate::proto::v1::peer_client::PeerClient;
use crate::registry::RegistryExt as _;
use crate::tls::testing::{client_channel, connect_client, node_tls, refresh};
use crate::tls::{Tls, Transition};
use crate::transport::{self, Dialer, GatedChannel, Kind, Limit};

/// Makes a call that needs no token.
async fn check(channel: Channel) -> Result<(), Status> {
    HealthClient::new(channel).check(HealthCheckRequest::default()).await.map(drop)
}

/// Starts a server whose secret file is in `dir`.
async fn start(dir: &Path, transition: Option<Transition>, options: Options) -> Server {
    Server::start_node(options, Fake { tls: Some(node_tls(dir, transition)), ..Fake::default() }).await
}

impl Server {
    fn tls(&self) -> &Arc<Tls> {
        self.node.tls.as_ref().unwrap()
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Returns a channel to the port for clients that can't use TLS.
    async fn anonymous_channel(&self) -> Channel {
        Channel::from_shared(format!("http://{}", self.plaintext)).unwrap().connect().await.unwrap()
    }

    /// Returns a channel from another node, which uses `tls`, to this server.
    fn node_channel(&self, tls: &Arc<Tls>) -> Channel {
        let dialer = Dialer::new(transport::Options::default(), Some(tls.clone()));
        dialer.channel(&self.address.to_string()).unwrap()
    }
}

#[tokio::test]
async fn plaintext_is_only_accepted_during_a_transition() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), None, Options::default()).await;
    let mut stream = server.connect().await;
    stream.write_all(PREFACE).await.unwrap();
    let alert = [21, 3, 3, 0, 2, 2, 70];
    assert_eq!(closed(stream).await, alert, "clients can tell that the node requires TLS");
    server.eventually(&["refused_total{", "plaintext"], 1.0).await;
    let reply = rushkv_testkit::http::Http::new(server.address, false).call("GET /", "").await;
    assert!(reply.status == 400 && reply.json()["detail"].to_string().contains("https://"), "{reply:?}");
    let channel = client_channel(server.tls(), server.address).await;
    let status = KvClient::new(channel).put(put("k", "v")).await.unwrap_err();
    assert_status(&status, Code::Unauthenticated, "UNAUTHENTICATED", "no");

    for transition in [Transition::Accept, Transition::Dial] {
        let server = start(dir.path(), Some(transition), Options::default()).await;
        server.kv().await.put(put("k", "v")).await.unwrap();
        let channel = client_channel(server.tls(), server.address).await;
        KvClient::new(channel).put(put("k", "v")).await.unwrap();
    }
}

#[tokio::test]
async fn connections_that_stall_are_closed_in_time() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { handshake: Duration::from_secs(1), ..Options::default() };
    let server = start(dir.path(), None, options).await;
    let silent = server.connect().await;
    let mut partial = server.connect().await;
    partial.write_all(b"\x16\x03\x01\x02\x00\x01").await.unwrap();
    // These two complete the TLS handshake, but then send no preface.
    let client = connect_client(server.tls(), "localhost", server.connect().await).await.unwrap();
    let node = server.tls().connect(server.connect().await).await.unwrap();
    assert_eq!(closed(silent).await, b"");
    assert_eq!(closed(partial).await, b"");
    assert_eq!(closed(client).await, b"");
    assert_ne!(closed(node).await, b"", "nodes receive the first frame before they send anything");
    server.eventually(&["refused_total{", "silent"], 3.0).await;
    server.eventually(&["rushkv_grpc_connections "], 0.0).await;
}

#[tokio::test]
async fn clients_can_not_pose_as_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), Some(Transition::Accept), Options::default()).await;
    let hello = async |channel: Channel| {
        PeerClient::new(channel).hello(HelloRequest::default()).await.unwrap_err().code()
    };
    let forwarded = async |channel: Channel| {
        PeerClient::new(channel)
            .forward(futures_util::stream::empty())
            .await
            .map_err(|status| status.code())
            .map(drop)
    };
    let client = client_channel(server.tls(), server.address).await;
    for channel in [client, server.anonymous_channel().await] {
        assert_eq!(hello(channel.clone()).await, Code::PermissionDenied);
        assert_eq!(forwarded(channel).await, Err(Code::PermissionDenied));
    }
    // During a transition, nodes without TLS can't prove that they are nodes.
    for channel in [server.node_channel(server.tls()), server.channel().await] {
        assert_eq!(hello(channel.clone()).await, Code::Unimplemented, "the fake node has no such service");
        assert_eq!(forwarded(channel).await, Err(Code::Unimplemented));
    }
}

#[tokio::test]
async fn a_write_to_a_node_with_another_secret_certainly_did_not_happen() {
    let (dir, foreign) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let server = start(dir.path(), None, Options::default()).await;
    let channel = GatedChannel(server.node_channel(&node_tls(foreign.path(), None)));
    let time = Duration::from_secs(10);
    let limit = Limit { grpc_timeout: time, send_timeout: time, deadline: Instant::now() + time };
    let send = |channel, request| async move { KvClient::new(channel).put(request).await };
    let failed = transport::attempt(Kind::Write, channel, Request::new(put("k", "v")), limit, &send).await;
    let error = failed.unwrap_err().error;
    assert_eq!((error.reason, error.happened()), (Reason::Unavailable, Happened::No), "{error}");
    assert!(error.message.contains("different cluster secrets"), "{error}");
}

#[tokio::test]
async fn the_server_waits_for_clients_to_close_during_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), None, Options::default()).await;
    let stream = connect_client(server.tls(), "localhost", server.connect().await).await.unwrap();
    check_shutdown(server, stream).await;
}

#[tokio::test]
async fn clients_without_tls_have_a_port_of_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), None, Options::default()).await;
    server.node.set_users(&[(ANONYMOUS, "write *", None)]);
    KvClient::new(server.anonymous_channel().await).put(put("k", "v")).await.unwrap();
    let with_tls = TcpStream::connect(server.plaintext).await.unwrap();
    connect_client(server.tls(), "localhost", with_tls).await.unwrap_err();
}

#[tokio::test]
async fn clients_without_tls_leave_connections_to_others() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), None, Options { connections_max: 8, ..Options::default() }).await;
    server.node.set_users(&[(ANONYMOUS, "write *", None)]);
    let anonymous = [server.anonymous_channel().await, server.anonymous_channel().await];
    for channel in &anonymous {
        check(channel.clone()).await.unwrap();
    }
    let mut refused = TcpStream::connect(server.plaintext).await.unwrap();
    refused.write_all(PREFACE).await.unwrap();
    assert_eq!(closed(refused).await, b"");
    check(client_channel(server.tls(), server.address).await).await.unwrap();
    server.node.set_users(&[]);
    server.eventually(&["rushkv_grpc_connections "], 0.0).await;
}

#[tokio::test]
async fn other_nodes_can_connect_while_clients_use_all_connections() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), None, Options { connections_max: 1, ..Options::default() }).await;
    let client = client_channel(server.tls(), server.address).await;
    check(client.clone()).await.unwrap();
    let mut refused = connect_client(server.tls(), "localhost", server.connect().await).await.unwrap();
    refused.write_all(PREFACE).await.unwrap();
    assert_eq!(closed(refused).await, b"");
    check(server.node_channel(server.tls())).await.unwrap();
    check(client).await.unwrap();
}

#[tokio::test]
async fn connections_end_when_a_secret_is_removed() {
    let (dir, stolen) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let server = start(dir.path(), None, Options::default()).await;
    let file = dir.path().join("cluster.secret");
    std::fs::copy(&file, stolen.path().join("cluster.secret")).unwrap();
    let thief = node_tls(stolen.path(), None);
    let channels = [server.node_channel(&thief), client_channel(server.tls(), server.address).await];
    for channel in &channels {
        check(channel.clone()).await.unwrap();
    }
    assert_eq!(server.sample(&["rushkv_grpc_connections "]), 2.0);
    let old = secret::read(&file).unwrap().unwrap().remove(0);
    let new = Secret::generate().unwrap();
    secret::replace(&file, &[new.clone(), old]).unwrap();
    refresh(server.tls());
    assert_eq!(server.sample(&["rushkv_grpc_connections "]), 2.0);
    secret::replace(&file, &[new]).unwrap();
    refresh(server.tls());
    server.eventually(&["rushkv_grpc_connections "], 0.0).await;
    thief.connect(server.connect().await).await.unwrap_err();
    check(client_channel(server.tls(), server.address).await).await.unwrap();
}

/// Encodes an HTTP/2 frame on the first stream (RFC 9113, section 4.1).
fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).unwrap();
    [&[0, 0, length, kind, flags, 0, 0, 0, 1], payload].concat()
}

#[tokio::test]
async fn nodes_can_make_no_calls_after_their_secret_was_removed() {
    check_call_with_removed_secret(false).await;
}

#[tokio::test]
async fn nodes_can_complete_no_requests_after_their_secret_was_removed() {
    check_call_with_removed_secret(true).await;
}

/// Checks that a write has no effect if its message arrives after the secret is removed. If `begins_early` is true, the
/// headers arrive before the removal.
async fn check_call_with_removed_secret(begins_early: bool) {
    let (data, headers, settings, go_away) = (0, 1, 4, 7);
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), None, Options::default()).await;
    let mut thief = server.tls().connect(server.connect().await).await.unwrap();
    thief.write_all(PREFACE).await.unwrap();
    thief.write_all(&[0, 0, 0, settings, 0, 0, 0, 0, 0]).await.unwrap();
    // These headers are not compressed (RFC 7541, section 6.2.2).
    let field = |name: &str, value: &str| {
        let length = |text: &str| u8::try_from(text.len()).unwrap();
        [&[0, length(name)], name.as_bytes(), &[length(value)], value.as_bytes()].concat()
    };
    let fields = [
        field(":method", "POST"),
        field(":scheme", "https"),
        field(":path", "/rushkv.v1.Kv/Put"),
        field("content-type", "application/grpc"),
    ];
    let message = put("k", "v").encode_to_vec();
    let message = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], &message[..]].concat();
    let (end_headers, end_stream) = (4, 1);
    let headers = frame(headers, end_headers, &fields.concat());
    if begins_early {
        thief.write_all(&headers).await.unwrap();
        thief.flush().await.unwrap();
        server.eventually(&["rushkv_grpc_requests_in_flight "], 1.0).await;
    }
    let file = dir.path().join("cluster.secret");
    let old = secret::read(&file).unwrap().unwrap().remove(0);
    let new = Secret::generate().unwrap();
    for secrets in [vec![new.clone(), old], vec![new]] {
        secret::replace(&file, &secrets).unwrap();
        refresh(server.tls());
    }
    // The thief does not acknowledge the shutdown, so the connection stays open.
    let mut head = [0; 9];
    while head[3] != go_away {
        thief.read_exact(&mut head).await.unwrap();
        thief.read_exact(&mut vec![0; head[2].into()]).await.unwrap();
    }
    if !begins_early {
        thief.write_all(&headers).await.unwrap();
    }
    thief.write_all(&frame(data, end_stream, &message)).await.unwrap();
    thief.flush().await.unwrap();
    server.eventually(&["requests_total{", "\"Put\"", "UNAVAILABLE"], 1.0).await;
    assert!(server.node.records.lock().is_empty());
}

/// Starts the HTTP server of a node that has a problem.
async fn start_http(node: &Arc<Fake>, host: &str, are_metrics_open: bool) -> SocketAddr {
    let listener = TcpListener::bind((host, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let (registry, never) = (crate::metrics::new_registry(), std::future::pending());
    let metrics = crate::metrics::Grpc::register(&registry).unwrap();
    let expiries = registry.gauge_vec(crate::metrics::TOKEN_EXPIRY, "Help.", &["user"]).unwrap();
    expiries.with_label_values(&["payroll"]).set(1);
    tokio::spawn(monitoring::serve(listener, node.clone(), registry, metrics, are_metrics_open, never));
    ([127, 0, 0, 1], port).into()
}

#[tokio::test]
async fn metrics_need_tls_and_a_token_if_other_hosts_can_connect() {
    let dir = tempfile::tempdir().unwrap();
    let tls = node_tls(dir.path(), None);
    let node = Arc::new(Fake { tls: Some(tls.clone()), ..Fake::default() });
    let [monitor, other, unknown] = [(); 3].map(|()| Token::generate().unwrap());
    node.set_users(&[("prometheus", "monitor", Some(&monitor)), ("app", "read *", Some(&other))]);
    node.problems.lock().push(Problem::new(kinds::DISK_LOW, "1 GiB left"));
    let plain = async |address: SocketAddr, path: &str| {
        http_get_with(TcpStream::connect(address).await.unwrap(), path, "").await
    };
    let secure = async |address: SocketAddr, path: &str, token: Option<&Token>| {
        let header = token.map(|token| format!("authorization: Bearer {}\r\n", token.expose()));
        let stream = connect_client(&tls, "localhost", TcpStream::connect(address).await.unwrap()).await;
        http_get_with(stream.unwrap(), path, &header.unwrap_or_default()).await
    };

    let address = start_http(&node, "0.0.0.0", false).await;
    for (token, status, part) in [
        (None, 401, "www-authenticate: Bearer"),
        (Some(&unknown), 401, "unknown or revoked"),
        (Some(&other), 403, "the user app needs the rule \"monitor\""),
        (Some(&monitor), 200, "\nrushkv_build_info{"),
    ] {
        let response = secure(address, "/metrics", token).await;
        assert!(response.0 == status && response.1.contains(part), "{response:?}");
    }
    let response = plain(address, "/metrics").await;
    assert!(response.0 == 403 && response.1.contains("use https"), "{response:?}");

    // Anyone can see that there is a problem, but not which one.
    let response = plain(address, "/readyz").await;
    assert!(
        response.0 == 503 && response.1.ends_with("\nthe node has a problem\nnode: node1\n"),
        "{response:?}"
    );
    let response = plain(address, "/livez").await;
    assert!(response.0 == 200 && response.1.ends_with("\nok\nnode: node1\n"), "{response:?}");
    assert!(secure(address, "/readyz", Some(&monitor)).await.1.contains("DISK_LOW"));

    // The rejected requests are counted, but probes without a token are not.
    let exported = secure(address, "/metrics", Some(&monitor)).await.1;
    for (reason, count) in [("no_token", 2), ("invalid_token", 1), ("not_allowed", 1)] {
        let line = format!("rushkv_grpc_access_denied_total{{reason=\"{reason}\"}} {count}\n");
        assert!(exported.contains(&line), "{line} is missing:\n{exported}");
    }

    for (host, are_metrics_open) in [("127.0.0.1", false), ("0.0.0.0", true)] {
        let address = start_http(&node, host, are_metrics_open).await;
        assert_eq!(plain(address, "/metrics").await.1.contains("payroll"), are_metrics_open);
        assert_eq!(secure(address, "/metrics", Some(&other)).await.1.contains("payroll"), are_metrics_open);
        assert!(secure(address, "/metrics", Some(&monitor)).await.1.contains("payroll"));
        assert_eq!(plain(address, "/metrics").await.0, 200);
        assert!(plain(address, "/readyz").await.1.contains("DISK_LOW"));
        assert_eq!(secure(address, "/metrics", None).await.0, 200);
    }
}
