//! Tests that secured nodes reject calls without the necessary rights, and that these calls have no effect.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use rushkv_fake::Encoded;
use rushkv_protocol::token::Token;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use super::{Fake, Options, Server, assert_status, put};
use crate::access::{Lifetime, METHODS, Method, Right, Rule, Rules};
use crate::api::grpc::services::DESCRIPTOR_SETS;
use crate::meta::{self, TokenIndex, User, Users};
use crate::proto::v1::kv_client::KvClient;
use crate::proto::v1::pipeline_request::Call;
use crate::proto::v1::pipeline_response::Outcome;
use crate::proto::{original, v1};
use crate::runtime::unix_ms;
use crate::tls::testing::{client_channel, connect_client, node_tls};
use crate::tls::{Tls, Transition};

/// Returns a user whose token expires at `expires_at`, in milliseconds since the Unix epoch.
fn user(name: &str, rules: &[&str], token: &Token, expires_at: Option<u64>) -> User {
    let rules = Rules(rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap()).collect());
    User {
        name: name.into(),
        rules,
        tokens: vec![meta::Token { hash: token.hash(), created_at: 0, expires_at, is_declared: false }],
    }
}

fn index<const N: usize>(users: [User; N]) -> Arc<TokenIndex> {
    let by_name = users.into_iter().map(|user| (user.name.clone(), Arc::new(user))).collect();
    Arc::new(TokenIndex::new(Users { revision: 1, by_name, ..Users::default() }))
}

async fn start(dir: &Path, transition: Option<Transition>, users: Arc<TokenIndex>) -> (Server, Arc<Tls>) {
    let tls = node_tls(dir, transition);
    let node = Fake { tls: Some(tls.clone()), tokens: watch::Sender::new(users), ..Fake::default() };
    (Server::start_node(Options::default(), node).await, tls)
}

/// Returns a request with this token.
fn with_token<T>(message: T, token: &Token) -> Request<T> {
    let mut request = Request::new(message);
    let header = format!("Bearer {}", token.expose());
    request.metadata_mut().insert("authorization", header.parse().unwrap());
    request
}

async fn call(channel: &Channel, path: &str, request: Request<Vec<u8>>) -> Result<Bytes, Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    client.unary(request, path.parse().unwrap(), Encoded).await.map(Response::into_inner)
}

/// Sends an HTTP request, and returns the status. The body follows when `pause` has ended.
async fn over_http(
    server: &Server,
    route: &str,
    token: Option<&Token>,
    body: &str,
    pause: impl Future,
) -> String {
    let (tls, stream) =
        (server.node.tls.as_ref().unwrap(), TcpStream::connect(server.address).await.unwrap());
    stream.set_nodelay(true).unwrap();
    let mut stream = connect_client(tls, "localhost", stream).await.unwrap();
    let token = token.map(|it| format!("authorization: Bearer {}\r\n", it.expose())).unwrap_or_default();
    // With a token, any name of the node is fine.
    let head = format!(
        "{route} HTTP/1.1\r\nhost: any\r\nconnection: close\r\n{token}content-length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    pause.await;
    stream.write_all(body.as_bytes()).await.unwrap();
    String::from_utf8_lossy(&super::port::closed(stream).await[9..12]).into()
}

fn write(operation: v1::write_operation::Operation) -> Vec<u8> {
    let operations = vec![v1::WriteOperation { operation: Some(operation) }];
    v1::BatchWriteRequest { operations, ..Default::default() }.encode_to_vec()
}

#[tokio::test]
async fn an_isolated_node_does_not_reject_tokens_that_may_be_new() {
    let dir = tempfile::tempdir().unwrap();
    let [known, new] = [(); 2].map(|()| Token::generate().unwrap());
    let (server, tls) = start(dir.path(), None, index([user("app", &["read,write *"], &known, None)])).await;
    server.node.is_isolated.store(true, Ordering::Relaxed);
    let mut client = KvClient::new(client_channel(&tls, server.address).await);
    client.put(with_token(put("k", "v"), &known)).await.unwrap();
    let status = client.put(with_token(put("k", "v"), &new)).await.unwrap_err();
    assert_status(&status, Code::Unavailable, "UNAVAILABLE", "no");
}

#[tokio::test]
async fn a_node_with_outdated_users_serves_none_of_them() {
    let dir = tempfile::tempdir().unwrap();
    let token = Token::generate().unwrap();
    let users = || index([user("app", &["read,write *"], &token, None)]);
    let (server, tls) = start(dir.path(), None, users()).await;
    let channel = client_channel(&tls, server.address).await;
    let mut cluster = v1::cluster_client::ClusterClient::new(channel.clone());
    let mut watch = cluster.watch_topology(with_token(v1::WatchTopologyRequest {}, &token)).await.unwrap();
    watch.get_mut().message().await.unwrap();
    let mut outdated = users();
    Arc::get_mut(&mut outdated).unwrap().outdated = Some("the node is behind".into());
    server.node.tokens.send_replace(outdated);
    assert_status(&watch.get_mut().message().await.unwrap_err(), Code::Unavailable, "UNAVAILABLE", "no");
    for method in METHODS.iter().filter(|method| !matches!(method.right, Right::Anyone | Right::Nodes)) {
        let status = call(&channel, method.path, with_token(Vec::new(), &token)).await.unwrap_err();
        assert_status(&status, Code::Unavailable, "UNAVAILABLE", "no");
    }
    server.node.tokens.send_replace(users());
    KvClient::new(channel).put(with_token(put("k", "v"), &token)).await.unwrap();
}

#[tokio::test]
async fn a_node_that_is_cut_off_serves_users_only_stale_reads() {
    let dir = tempfile::tempdir().unwrap();
    let token = Token::generate().unwrap();
    let users = || index([user("app", &["read,write *", "monitor,admin,backup"], &token, None)]);
    let (server, tls) = start(dir.path(), None, users()).await;
    let channel = client_channel(&tls, server.address).await;
    let mut cluster = v1::cluster_client::ClusterClient::new(channel.clone());
    let mut stream = cluster.watch_topology(with_token(v1::WatchTopologyRequest {}, &token)).await.unwrap();
    stream.get_mut().message().await.unwrap();
    let mut cut_off = users();
    Arc::get_mut(&mut cut_off).unwrap().cut_off = Some("the node is cut off".into());
    server.node.tokens.send_replace(cut_off);

    let assert_refused = |status: Status| assert_status(&status, Code::Unavailable, "UNAVAILABLE", "no");
    assert_refused(stream.get_mut().message().await.unwrap_err());
    let needs_current_users = |right| matches!(right, Right::Admin | Right::ChangeUsers | Right::Backup);
    for method in METHODS.iter().filter(|method| needs_current_users(method.right)) {
        assert_refused(call(&channel, method.path, with_token(Vec::new(), &token)).await.unwrap_err());
    }
    let mut kv = KvClient::new(channel);
    assert_refused(kv.put(with_token(put("k", "v"), &token)).await.unwrap_err());
    assert_refused(kv.watch(with_token(v1::WatchRequest::default(), &token)).await.unwrap_err());
    for (consistency, is_served) in [(v1::Consistency::Linearizable, false), (v1::Consistency::Stale, true)] {
        let consistency = consistency.into();
        let get = v1::GetRequest { key: "k".into(), consistency, ..Default::default() };
        let batch = v1::BatchGetRequest { keys: vec!["k".into()], consistency, ..Default::default() };
        let scan = v1::ScanRequest { consistency, ..Default::default() };
        let errors = [
            kv.get(with_token(get, &token)).await.err(),
            kv.batch_get(with_token(batch, &token)).await.err(),
            kv.scan(with_token(scan, &token)).await.err(),
        ];
        let is_refused =
            |error: Option<Status>| error.is_some_and(|status| status.code() == Code::Unavailable);
        assert_eq!(errors.map(is_refused), [!is_served; 3]);
    }
    cluster.info(with_token(v1::InfoRequest {}, &token)).await.unwrap();

    server.node.tokens.send_replace(users());
    kv.put(with_token(put("k", "v"), &token)).await.unwrap();
}

#[tokio::test]
async fn users_change_only_with_a_token_during_the_move_to_tls() {
    let dir = tempfile::tempdir().unwrap();
    let (server, tls) = start(dir.path(), Some(Transition::Accept), index([])).await;
    for channel in [server.channel().await, client_channel(&tls, server.address).await] {
        KvClient::new(channel.clone()).put(put("k", "v")).await.unwrap();
        for method in METHODS.iter().filter(|method| method.right == Right::ChangeUsers) {
            let status = call(&channel, method.path, Request::new(Vec::new())).await.unwrap_err();
            assert_status(&status, Code::Unauthenticated, "UNAUTHENTICATED", "no");
        }
    }
}

#[tokio::test]
async fn users_need_the_rule_monitor_to_read_the_state_of_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let [app, monitor] = [(); 2].map(|()| Token::generate().unwrap());
    let users = [user("app", &["read *"], &app, None), user("prometheus", &["monitor"], &monitor, None)];
    let (server, tls) = start(dir.path(), None, index(users)).await;
    let mut client = v1::cluster_client::ClusterClient::new(client_channel(&tls, server.address).await);
    for (token, commit_index, disk_total_bytes) in [(&app, 0, 0), (&monitor, 9, 3)] {
        let watch = client.watch_topology(with_token(v1::WatchTopologyRequest {}, token)).await.unwrap();
        let topology = watch.into_inner().message().await.unwrap().unwrap();
        let (node, partition) = (&topology.nodes[0], &topology.partitions[0]);
        assert_eq!((node.address.as_str(), partition.leader.as_str()), ("localhost:8080", "node1"));
        assert_eq!((partition.commit_index, node.disk_total_bytes), (commit_index, disk_total_bytes));
        let request = with_token(v1::LocateKeyRequest { key: "k".into() }, token);
        let located = client.locate_key(request).await.unwrap().into_inner();
        assert_eq!(located.partition.as_ref(), Some(partition));
    }
}

#[tokio::test]
async fn clients_without_a_token_do_not_lock_out_others() {
    let dir = tempfile::tempdir().unwrap();
    let (tls, token) = (node_tls(dir.path(), None), Token::generate().unwrap());
    let tokens = watch::Sender::new(index([user("app", &["write *"], &token, None)]));
    let node = Fake { tls: Some(tls.clone()), tokens, ..Fake::default() };
    let options = Options { connections_max: 8, handshakes_max: 4, ..Options::default() };
    let server = Server::start_node(options, node).await;
    let mut client = KvClient::new(client_channel(&tls, server.address).await);
    client.put(with_token(put("k", "v"), &token)).await.unwrap();
    let mut strangers = Vec::new();
    for _ in 0..20 {
        let mut stranger = KvClient::new(client_channel(&tls, server.address).await);
        stranger.put(put("k", "v")).await.unwrap_err();
        strangers.push(stranger);
    }
    // The client and the last four strangers are still connected.
    server.eventually(&["rushkv_grpc_connections "], 5.0).await;
    let mut other = KvClient::new(client_channel(&tls, server.address).await);
    other.put(with_token(put("k", "v"), &token)).await.unwrap();
}

#[tokio::test]
async fn during_a_transition_only_invalid_tokens_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let [reader, foreign] = [(); 2].map(|()| Token::generate().unwrap());
    let users = index([user("reader", &["read *"], &reader, None)]);
    let (server, tls) = start(dir.path(), Some(Transition::Accept), users).await;
    for channel in [client_channel(&tls, server.address).await, server.channel().await] {
        let mut client = KvClient::new(channel);
        client.put(put("k", "v")).await.unwrap();
        let status = client.put(with_token(put("k", "v"), &foreign)).await.unwrap_err();
        assert_status(&status, Code::Unauthenticated, "UNAUTHENTICATED", "no");
        let status = client.put(with_token(put("k", "v"), &reader)).await.unwrap_err();
        assert_status(&status, Code::PermissionDenied, "PERMISSION_DENIED", "no");
    }
}

#[tokio::test]
async fn an_open_pipeline_loses_rights_with_its_user() {
    let dir = tempfile::tempdir().unwrap();
    let token = Token::generate().unwrap();
    let (server, tls) = start(dir.path(), None, index([user("app", &["read,write *"], &token, None)])).await;
    let (requests, queue) = mpsc::channel(1);
    let mut client = KvClient::new(client_channel(&tls, server.address).await);
    let pipeline = client.pipeline(with_token(ReceiverStream::new(queue), &token)).await.unwrap();
    let mut responses = pipeline.into_inner();
    let mut id = 0;
    let mut send = async |call: Call| {
        id += 1;
        requests.send(v1::PipelineRequest { id, timeout_ms: 0, call: Some(call) }).await.unwrap();
        match responses.message().await.unwrap().unwrap().outcome.unwrap() {
            Outcome::Error(error) => Err((error.reason, error.happened)),
            _ => Ok(()),
        }
    };
    let put_key = |key: &'static str| Call::Put(put(key, "v"));
    assert_eq!(send(put_key("1")).await, Ok(()));
    let records = server.node.records.lock().clone();
    server.node.tokens.send_replace(index([user("app", &["read *"], &token, None)]));
    for call in [
        Call::Put(put("1", "w")),
        Call::Delete(v1::DeleteRequest { key: "1".into(), ..Default::default() }),
        Call::Touch(v1::TouchRequest { key: "1".into(), ttl_ms: 1, ..Default::default() }),
        Call::Add(v1::AddRequest { key: "1".into(), delta: 1, ..Default::default() }),
        Call::Get(v1::GetRequest { key: "1".into(), ..Default::default() }),
        Call::Txn(crate::kv::Txn::default().then(crate::kv::Write::delete("1")).to_wire(None)),
        Call::Scan(Box::default()),
    ] {
        // If there is a new kind of call, add it to the list.
        let expected = match call {
            Call::Put(_) | Call::Delete(_) | Call::Touch(_) | Call::Add(_) | Call::Txn(_) => {
                Err(("PERMISSION_DENIED".into(), "no".into()))
            }
            Call::Get(_) | Call::Scan(_) => Ok(()),
        };
        assert_eq!(send(call.clone()).await, expected, "{call:?}");
    }
    assert_eq!(*server.node.records.lock(), records, "a rejected call had an effect");
    server.node.tokens.send_replace(index([user("app", &["read *", "write 3*"], &token, None)]));
    assert_eq!(send(put_key("2")).await, Err(("PERMISSION_DENIED".into(), "no".into())));
    assert_eq!(send(put_key("3")).await, Ok(()));
    server.node.tokens.send_replace(index([user("app", &["read 3*"], &token, None)]));
    assert_eq!(send(Call::Scan(Box::default())).await, Err(("PERMISSION_DENIED".into(), "no".into())));
    // Nothing notifies the server when a token expires.
    let expiring = user("app", &["read *"], &token, Some(unix_ms() + 100));
    server.node.tokens.send_replace(index([expiring]));
    let end = tokio::time::timeout(Duration::from_secs(10), responses.message()).await.unwrap();
    assert_eq!(end.unwrap().unwrap().outcome, Some(Outcome::Closed(true)));
    let written: Vec<Bytes> = server.node.records.lock().keys().cloned().collect();
    assert_eq!(written, ["1", "3"]);
}

#[tokio::test]
async fn a_request_that_is_completed_after_its_user_lost_rights_has_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    let token = Token::generate().unwrap();
    for (users, code, reason) in [
        (index([]), Code::Unauthenticated, "UNAUTHENTICATED"),
        (index([user("app", &["read *"], &token, None)]), Code::Unavailable, "UNAVAILABLE"),
    ] {
        let (server, tls) = start(dir.path(), None, index([user("app", &["write *"], &token, None)])).await;
        let mut client = tonic::client::Grpc::new(client_channel(&tls, server.address).await);
        client.ready().await.unwrap();
        let (messages, queue) = mpsc::channel(1);
        messages.send(put("k", "v").encode_to_vec()).await.unwrap();
        let request = with_token(ReceiverStream::new(queue), &token);
        let response = client.client_streaming(request, "/rushkv.v1.Kv/Put".parse().unwrap(), Encoded);
        let revoke = async {
            server.eventually(&["rushkv_grpc_requests_in_flight "], 1.0).await;
            server.node.tokens.send_replace(users);
            // This completes the request.
            drop(messages);
        };
        let (response, ()) = tokio::join!(response, revoke);
        assert_status(&response.unwrap_err(), code, reason, "no");
        assert!(server.node.records.lock().is_empty());
    }
}

#[tokio::test]
async fn an_http_body_that_arrives_after_its_user_lost_rights_has_no_effect() {
    let (dir, token) = (tempfile::tempdir().unwrap(), Token::generate().unwrap());
    let (server, _) = start(dir.path(), None, index([user("app", &["write *"], &token, None)])).await;
    let revoke = async {
        server.eventually(&["rushkv_grpc_requests_in_flight "], 1.0).await;
        server.node.tokens.send_replace(index([user("app", &["read *"], &token, None)]));
    };
    assert_eq!(over_http(&server, "PUT /v1/kv/k", Some(&token), "v", revoke).await, "503");
    assert!(server.node.records.lock().is_empty());
}

#[tokio::test]
async fn connections_end_when_their_user_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let tokens = [(); 2].map(|()| Token::generate().unwrap());
    let [first, second] = [0, 1].map(|at| user(&format!("app{at}"), &["write *"], &tokens[at], None));
    let (server, tls) = start(dir.path(), None, index([first, second.clone()])).await;
    let mut clients = Vec::new();
    for token in &tokens {
        let mut client = KvClient::new(client_channel(&tls, server.address).await);
        client.put(with_token(put("k", "v"), token)).await.unwrap();
        clients.push(client);
    }
    assert_eq!(server.sample(&["rushkv_grpc_connections "]), 2.0);
    server.node.tokens.send_replace(index([second]));
    server.eventually(&["rushkv_grpc_connections "], 1.0).await;
    clients[1].put(with_token(put("k", "v"), &tokens[1])).await.unwrap();
    assert_eq!(server.sample(&["rushkv_grpc_connections "]), 1.0);
}

#[tokio::test]
async fn open_streams_end_when_their_token_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let token = Token::generate().unwrap();
    let (server, tls) = start(dir.path(), None, index([user("app", &["read *"], &token, None)])).await;
    for key in 0..32 {
        let value = vec![b'v'; 1024 * 1024].into();
        let record = crate::kv::testing::first_record(value);
        server.node.records.lock().insert(format!("{key:02}").into(), record);
    }
    let channel = client_channel(&tls, server.address).await;
    let mut cluster = v1::cluster_client::ClusterClient::new(channel.clone());
    let watch = cluster.watch_topology(with_token(v1::WatchTopologyRequest {}, &token)).await.unwrap();
    let mut watch = watch.into_inner();
    watch.message().await.unwrap().unwrap();
    let mut kv = KvClient::new(channel).max_decoding_message_size(4 * 1024 * 1024);
    let mut scan = kv.scan(with_token(v1::ScanRequest::default(), &token)).await.unwrap().into_inner();
    let mut received = scan.message().await.unwrap().unwrap().records.len();

    // Changes to other users don't end the streams.
    let other = Token::generate().unwrap();
    let app = user("app", &["read *"], &token, None);
    server.node.tokens.send_replace(index([app, user("other", &["read *"], &other, None)]));
    let unchanged = tokio::time::timeout(Duration::from_millis(100), watch.message()).await;
    assert!(unchanged.is_err(), "{unchanged:?}");

    server.node.tokens.send_replace(index([user("other", &["read *"], &other, None)]));
    let second = Duration::from_secs(1);
    let status = tokio::time::timeout(second, watch.message()).await.expect("the watch ends").unwrap_err();
    assert_status(&status, Code::Unauthenticated, "UNAUTHENTICATED", "no");
    let status = loop {
        match scan.message().await {
            Ok(Some(message)) => received += message.records.len(),
            Ok(None) => panic!("the scan is complete"),
            Err(status) => break status,
        }
    };
    assert_status(&status, Code::Unauthenticated, "UNAUTHENTICATED", "no");
    assert!(received < 32, "all records were sent");
}

#[test]
fn the_table_of_methods_matches_the_descriptors() {
    let mut described = BTreeMap::new();
    for set in DESCRIPTOR_SETS {
        for file in prost_types::FileDescriptorSet::decode(set).unwrap().file {
            for (service, method) in
                file.service.iter().flat_map(|one| one.method.iter().map(move |it| (one.name(), it)))
            {
                let path = format!("/{}.{service}/{}", file.package(), method.name());
                described.insert(path, (method.client_streaming(), method.server_streaming()));
            }
        }
    }
    let streams = |method: &Method| match method.lifetime {
        Lifetime::Unary => (false, false),
        Lifetime::Finite | Lifetime::Endless => (false, true),
        Lifetime::Duplex | Lifetime::Pipelined => (true, true),
    };
    let listed: BTreeMap<_, _> = METHODS.iter().map(|one| (one.path.to_string(), streams(one))).collect();
    assert_eq!(listed, described);
}

#[tokio::test]
async fn local_administrators_need_no_token() {
    let dir = tempfile::tempdir().unwrap();
    let token = Token::generate().unwrap();
    let socket = dir.path().join("admin.sock");
    let local = UnixListener::bind(&socket).unwrap();
    let tokens = watch::Sender::new(index([user("reader", &["read *"], &token, None)]));
    let node = Fake { tls: Some(node_tls(dir.path(), None)), tokens, ..Fake::default() };
    let server = Server::start_with_sockets(Options::default(), node, Some(local), None).await;
    let endpoint = Endpoint::from_shared(format!("unix:{}", socket.display())).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let mut client = KvClient::new(channel.clone());
    client.put(put("k", "v")).await.unwrap();
    // An administrator who sends a token gets that token's rights, which makes it possible to test tokens.
    let status = client.put(with_token(put("k", "v"), &token)).await.unwrap_err();
    assert_status(&status, Code::PermissionDenied, "PERMISSION_DENIED", "no");
    let status = call(&channel, "/rushkv.v1.Peer/Hello", Request::new(Vec::new())).await.unwrap_err();
    assert_status(&status, Code::PermissionDenied, "PERMISSION_DENIED", "no");
    drop((channel, client));
    server.stop.send(()).unwrap();
    tokio::time::timeout(Duration::from_secs(5), server.done)
        .await
        .expect("the server stops")
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn a_condition_in_the_metadata_is_not_ignored() {
    let server = Server::start(Options::default()).await;
    let mut request = Request::new(put("k", "v"));
    request.metadata_mut().insert("if-match", "*".parse().unwrap());
    let mut client = KvClient::connect(format!("http://{}", server.address)).await.unwrap();
    assert_eq!(client.put(request).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn the_socket_for_backups_gives_no_other_right() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("backup.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let node = Fake { tls: Some(node_tls(dir.path(), None)), ..Fake::default() };
    let _server = Server::start_with_sockets(Options::default(), node, None, Some(listener)).await;
    let channel =
        Endpoint::from_shared(format!("unix:{}", socket.display())).unwrap().connect().await.unwrap();
    let status = KvClient::new(channel.clone()).put(put("k", "v")).await.unwrap_err();
    assert_status(&status, Code::PermissionDenied, "PERMISSION_DENIED", "no");
    for method in
        METHODS.iter().filter(|it| !matches!(it.right, Right::Anyone | Right::AnyUser | Right::Keys))
    {
        let response = call(&channel, method.path, Request::new(Vec::new())).await;
        let is_denied = response.is_err_and(|status| status.code() == Code::PermissionDenied);
        assert_eq!(is_denied, method.right != Right::Backup, "{}", method.path);
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn calls_without_the_necessary_right_are_rejected_and_have_no_effect() {
        use v1::write_operation::Operation;
        let dir = tempfile::tempdir().unwrap();
        let [reader, expired, revoked, foreign] = [(); 4].map(|()| Token::generate().unwrap());
        let everything = ["read,write *", "monitor,admin"];
        let known =
            || [user("reader", &["read app/*"], &reader, None), user("late", &everything, &expired, Some(1))];
        let [first, second] = known();
        let users = index([first, second, user("former", &everything, &revoked, None)]);
        let (server, tls) = start(dir.path(), None, users).await;
        let mut former = KvClient::new(client_channel(&tls, server.address).await);
        former.put(with_token(put("app/1", "v"), &revoked)).await.unwrap();
        server.node.tokens.send_replace(index(known()));
        let channel = client_channel(&tls, server.address).await;
        let records = server.node.records.lock().clone();
        // A connection without a valid token would be closed after a few of the following calls.
        let get = v1::GetRequest { key: "app/1".into(), ..Default::default() };
        KvClient::new(channel.clone()).get(with_token(get, &reader)).await.unwrap();

        let with_header = |header: &str| {
            let mut request = Request::new(Vec::new());
            request.metadata_mut().insert("authorization", header.parse().unwrap());
            request
        };
        for Method { path, right, .. } in METHODS {
            let (code, reason) = match right {
                Right::Anyone => continue,
                Right::Nodes => (Code::PermissionDenied, "PERMISSION_DENIED"),
                Right::AnyUser
                | Right::Keys
                | Right::Monitor
                | Right::Admin
                | Right::ChangeUsers
                | Right::Backup => (Code::Unauthenticated, "UNAUTHENTICATED"),
            };
            for (name, request) in [
                ("no token", Request::new(Vec::new())),
                ("no bearer token", with_header("Basic cmVhZGVyOnBhc3N3b3Jk")),
                ("not a token", with_header("Bearer token")),
                ("expired", with_token(Vec::new(), &expired)),
                ("revoked", with_token(Vec::new(), &revoked)),
                ("of another cluster", with_token(Vec::new(), &foreign)),
            ] {
                let status = call(&channel, path, request).await.expect_err(name);
                assert_status(&status, code, reason, "no");
                assert!(!status.message().contains("rushkv-token-"), "{status:?}");
            }
            if !matches!(right, Right::AnyUser | Right::Keys) {
                let status = call(&channel, path, with_token(Vec::new(), &reader)).await.unwrap_err();
                assert_status(&status, Code::PermissionDenied, "PERMISSION_DENIED", "no");
            }
        }

        let delete = v1::DeleteRequest { key: "app/1".into(), ..Default::default() };
        let touch = v1::TouchRequest { key: "app/1".into(), ttl_ms: 1, ..Default::default() };
        let add = v1::AddRequest { key: "app/1".into(), delta: 1, ..Default::default() };
        let keys = vec!["app/1".into(), "other".into()];
        let beyond = v1::ScanRequest { start: "app/".into(), end: "app0\0".into(), ..Default::default() };
        let ranges = ["app/1", "other"].map(|key| crate::kv::Keys::one(key).to_range()).into();
        let calls = [
            ("/rushkv.v1.Kv/Put", put("app/1", "w").encode_to_vec()),
            ("/rushkv.v1.Kv/Delete", delete.encode_to_vec()),
            ("/rushkv.v1.Kv/Touch", touch.encode_to_vec()),
            ("/rushkv.v1.Kv/BatchWrite", write(Operation::Put(put("app/1", "w")))),
            ("/rushkv.v1.Kv/BatchWrite", write(Operation::Delete(delete))),
            ("/rushkv.v1.Kv/BatchWrite", write(Operation::Touch(touch))),
            ("/rushkv.v1.Kv/Add", add.encode_to_vec()),
            ("/rushkv.v1.Kv/BatchWrite", write(Operation::Add(add))),
            (
                "/rushkv.v1.Kv/Get",
                v1::GetRequest { key: "other".into(), ..Default::default() }.encode_to_vec(),
            ),
            ("/rushkv.v1.Kv/BatchGet", v1::BatchGetRequest { keys, ..Default::default() }.encode_to_vec()),
            ("/rushkv.v1.Kv/Scan", beyond.encode_to_vec()),
            (
                "/rushkv.v1.Kv/Txn",
                crate::kv::Txn::default()
                    .otherwise(crate::kv::Write::delete("app/1"))
                    .to_wire(None)
                    .encode_to_vec(),
            ),
            ("/rushkv.v1.Kv/Count", Vec::new()),
            (
                "/rushkv.v1.Kv/DeleteRange",
                v1::DeleteRangeRequest { prefix: "app/".into(), ..Default::default() }.encode_to_vec(),
            ),
            ("/rushkv.v1.Kv/OpenSnapshot", Vec::new()),
            ("/rushkv.v1.Kv/OpenSnapshot", v1::OpenSnapshotRequest { ranges }.encode_to_vec()),
            ("/rushkv.v1.Kv/Watch", v1::WatchRequest::default().encode_to_vec()),
        ];
        // Another test covers pipelines, and closing a snapshot needs no right.
        for Method { path, .. } in METHODS.iter().filter(|method| method.path.starts_with("/rushkv.v1.Kv/")) {
            let is_tested = path.ends_with("/Pipeline")
                || path.ends_with("/CloseSnapshot")
                || calls.iter().any(|(tested, _)| tested == path);
            assert!(is_tested, "add {path} to the calls");
        }
        for (path, message) in calls {
            let status = call(&channel, path, with_token(message, &reader)).await.expect_err(path);
            assert_status(&status, Code::PermissionDenied, "PERMISSION_DENIED", "no");
            assert!(status.message().contains("the user reader may not"), "{status:?}");
            assert!(status.message().contains("run: rushkvctl user allow reader --add '"), "{status:?}");
        }
        // The original calls report errors in the response.
        let message = original::PutRequest { key: "app/1".into(), value: "w".into() }.encode_to_vec();
        let answer = call(&channel, "/rushkv.RushKV/Put", with_token(message, &reader)).await.unwrap();
        let answer = original::PutResponse::decode(answer).unwrap();
        assert!(!answer.success && answer.error.starts_with("PERMISSION_DENIED: "), "{answer:?}");
        let message = original::DeleteRequest { key: "app/1".into() }.encode_to_vec();
        let answer = call(&channel, "/rushkv.RushKV/Delete", with_token(message, &reader)).await.unwrap();
        let answer = original::DeleteResponse::decode(answer).unwrap();
        assert!(!answer.success && answer.error.starts_with("PERMISSION_DENIED: "), "{answer:?}");

        let data = crate::api::http::ROUTES.map(|(verb, path, name)| match path {
            "/v1/value" | "/v1/add" | "/v1/touch" => (format!("{verb} {path}?key=other"), name),
            _ => (format!("{verb} {}", path.replace("{*key}", "other")), name),
        });
        let administrative = METHODS
            .iter()
            .filter(|it| matches!(it.right, Right::Monitor | Right::Admin | Right::ChangeUsers));
        let administrative = administrative
            .filter(|it| it.path.contains(".v1.") && !it.path.contains(".Backup/"))
            .map(|it| (format!("POST /v1/rpc/{}", &it.path["/rushkv.v1.".len()..]), ""));
        for (route, name) in
            data.into_iter().filter(|(_, name)| *name != "CloseSnapshot").chain(administrative)
        {
            let body = match name {
                "Touch" => r#"{"ttl":"1s"}"#,
                "DeleteRange" => r#"{"prefix":"app/"}"#,
                "BatchGet" => r#"{"keys":["app/1","other"]}"#,
                "BatchWrite" => r#"{"operations":[{"delete":{"key":"app/1"}}]}"#,
                "Txn" => r#"{"otherwise":[{"delete":{"key":"app/1"}}]}"#,
                _ => "",
            };
            for (token, status) in
                [(None, "401"), (Some(&expired), "401"), (Some(&revoked), "401"), (Some(&reader), "403")]
            {
                assert_eq!(over_http(&server, &route, token, body, async {}).await, status, "{route}");
            }
        }
        assert_eq!(over_http(&server, "GET /v1/kv/app/1", Some(&reader), "", async {}).await, "200");

        let forwarded = with_token(Vec::new(), &reader);
        let status = call(&channel, "/rushkv.v1.Peer/Forward", forwarded).await.unwrap_err();
        assert_status(&status, Code::PermissionDenied, "PERMISSION_DENIED", "no");

        assert_eq!(*server.node.records.lock(), records, "a rejected call had an effect");
        for reason in ["no_token", "invalid_token", "expired_token", "not_allowed", "not_a_node"] {
            assert!(server.sample(&["rushkv_grpc_access_denied_total{", reason]) > 0.0, "{reason}");
        }
        let get = v1::GetRequest { key: "app/1".into(), ..Default::default() };
        KvClient::new(channel).get(with_token(get, &reader)).await.unwrap();
    }
}
