//! Tests the legacy API, `rushkv.v1.Cluster`, `rushkv.v1.Users`, health checks and the HTTP endpoint of complete
//! nodes.

use std::time::Duration;

use rushkv::meta::TokenError;
use rushkv::proto::original::rush_kv_client::RushKvClient;
use rushkv::proto::original::{
    ClusterInfoRequest, DeleteRequest, GetRequest, JoinRequest, LeaveRequest, PutRequest,
};
use rushkv::proto::v1;
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::users_client::UsersClient;
use rushkv::runtime::unix_ms;
use rushkv_protocol::token::Token;
use rushkv_testkit::in_process::{ENGINES, TestNode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

async fn http_get(node: &TestNode, path: &str) -> String {
    let mut stream = TcpStream::connect(node.http).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn legacy_api_is_compatible() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::start(dir.path(), engine).await;
        let mut client = RushKvClient::new(node.channel().await);
        let put = client.put(PutRequest { key: "user:1".into(), value: "Alice".into() }).await.unwrap();
        assert!(put.get_ref().success, "{engine}: {put:?}");
        let get = client.get(GetRequest { key: "user:1".into() }).await.unwrap().into_inner();
        assert_eq!((get.success, &get.value[..]), (true, &b"Alice"[..]));
        let delete = || DeleteRequest { key: "user:1".into() };
        assert!(client.delete(delete()).await.unwrap().into_inner().success);
        let again = client.delete(delete()).await.unwrap().into_inner();
        assert_eq!((again.success, again.error.as_str()), (false, "key not found"));
        let get = client.get(GetRequest { key: "user:1".into() }).await.unwrap().into_inner();
        assert_eq!((get.success, get.error.as_str()), (false, "key not found"));

        let info = client.get_cluster_info(ClusterInfoRequest {}).await.unwrap().into_inner();
        assert_eq!((info.leader.as_str(), info.nodes.len()), ("node1", 1));
        let itself = &info.nodes[0];
        assert_eq!((itself.id.as_str(), itself.is_leader), ("node1", true));
        assert_eq!((itself.address.as_str(), itself.port), ("127.0.0.1", i32::from(node.grpc.port())));

        let join =
            |id: &str| JoinRequest { node_id: id.into(), address: itself.address.clone(), port: itself.port };
        assert!(client.join(join("node1")).await.unwrap().into_inner().success);
        let other = client.join(join("node2")).await.unwrap().into_inner();
        assert!(!other.success && other.error.contains("is named \"node1\""), "{other:?}");
        let leave = client.leave(LeaveRequest { node_id: "node1".into() }).await.unwrap().into_inner();
        assert!(!leave.success && leave.error.contains("last member"), "{leave:?}");
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_info_and_key_locations_are_consistent() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), ENGINES[0]).await;
    let mut client = ClusterClient::new(node.channel().await);
    let info = client.info(v1::InfoRequest {}).await.unwrap().into_inner();
    assert_eq!((info.cluster_name.as_str(), info.leader.as_str()), ("test", "node1"));
    assert!(!info.cluster_id.is_empty());
    assert_eq!((info.node_count, info.partition_count, info.partitions_with_leader), (1, 4, 4));
    assert_eq!(info.problems, []);
    let nodes = client.overview(v1::OverviewRequest {}).await.unwrap().into_inner().nodes;
    let named = |node: &v1::Node| (node.name.clone(), node.number, node.address.clone());
    assert_eq!(nodes.iter().map(named).collect::<Vec<_>>(), [named(info.answered_by.as_ref().unwrap())]);
    assert!(nodes[0].is_group0_leader && nodes[0].disk_total_bytes > 0 && nodes[0].engine == "fjall");

    let mut partitions = client.overview(v1::OverviewRequest {}).await.unwrap().into_inner().partitions;
    partitions.sort_by_key(|partition| partition.first_hash);
    assert_eq!((partitions[0].first_hash, partitions[3].last_hash), (0, u64::MAX));
    for pair in partitions.windows(2) {
        assert_eq!(pair[0].last_hash + 1, pair[1].first_hash);
    }
    for partition in &partitions {
        assert_eq!((partition.leader.as_str(), partition.replicas.len()), ("node1", 1));
        assert_eq!(partition.replicas[0].role(), v1::ReplicaRole::Leader);
    }
    for key in ["a", "user:1", "{tag}x", "{tag}y", ""] {
        let located = client.locate_key(v1::LocateKeyRequest { key: key.as_bytes().to_vec().into() }).await;
        if key.is_empty() {
            assert_eq!(located.unwrap_err().code(), tonic::Code::InvalidArgument);
            continue;
        }
        let located = located.unwrap().into_inner();
        let partition = located.partition.unwrap();
        assert!((partition.first_hash..=partition.last_hash).contains(&located.hash), "{key}");
    }

    let mut watch = client.watch_topology(v1::WatchTopologyRequest {}).await.unwrap().into_inner();
    let topology = watch.message().await.unwrap().unwrap();
    assert_eq!((topology.nodes.len(), topology.partitions.len()), (1, 4));
    // A new cluster raises its version within the first seconds, which increases the epoch.
    assert!(topology.epoch >= info.epoch, "{} < {}", topology.epoch, info.epoch);
    // The watch is still open. It must not delay the node's shutdown.
    tokio::time::timeout(Duration::from_secs(8), node.stop())
        .await
        .expect("the node stops despite the open watch");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_reachable_node_knows_a_user_when_the_call_returns() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = TestNode::start_cluster(dir.path(), ENGINES[0]).await;
    let mut client = UsersClient::new(nodes[0].channel().await);
    let token = Token::generate().unwrap().hash();
    let new_token = v1::NewToken { hash: token.as_bytes().to_vec().into(), ttl_ms: 0 };
    let add = |name: &str| v1::AddUserRequest {
        name: name.into(),
        rules: vec!["read,write app/*".into()],
        token: Some(new_token.clone()),
    };
    // Repeating a call has no effect.
    for _ in 0..2 {
        let added = client.add_user(add("app")).await.unwrap().into_inner();
        assert!(added.outdated_nodes.is_empty(), "{added:?}");
        for node in &nodes {
            let login = node.node.users.tokens().borrow().find(&token, unix_ms()).unwrap();
            assert_eq!(login.user.name, "app");
        }
    }
    let refused = client.add_user(add("other")).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition, "{refused}");
    let unknown = v1::SetRulesRequest { user: "other".into(), ..v1::SetRulesRequest::default() };
    assert_eq!(client.set_rules(unknown).await.unwrap_err().code(), tonic::Code::NotFound);

    let users = client.list_users(v1::ListUsersRequest {}).await.unwrap().into_inner().users;
    assert_eq!(
        (users.len(), users[0].name.as_str(), &users[0].rules[0][..]),
        (1, "app", &b"read,write app/*"[..])
    );
    let revoke = v1::RevokeTokenRequest { user: "app".into(), token: users[0].tokens[0].id.clone() };
    client.revoke_token(revoke).await.unwrap();
    for node in &nodes {
        let found = node.node.users.tokens().borrow().find(&token, unix_ms());
        assert_eq!(found, Err(TokenError::Unknown));
    }

    nodes.pop().unwrap().stop().await;
    let removed = client.remove_user(v1::RemoveUserRequest { user: "app".into() }).await.unwrap();
    assert_eq!(removed.into_inner().outdated_nodes, ["node3"]);
    let log = client.list_audit_log(v1::ListAuditLogRequest {}).await.unwrap().into_inner().entries;
    let log: Vec<(&str, &str)> = log.iter().map(|entry| (&*entry.user, &*entry.change)).collect();
    let id = token.id();
    let expected = [
        format!("user add app: read,write app/*; token {id}"),
        format!("user revoke app {id}"),
        "user remove app".to_string(),
    ];
    assert_eq!(log, expected.each_ref().map(|action| ("anonymous", action.as_str())));
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_health_endpoints_report_a_ready_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), ENGINES[0]).await;
    assert!(http_get(&node, "/livez").await.starts_with("HTTP/1.1 200 "));
    assert!(http_get(&node, "/readyz").await.starts_with("HTTP/1.1 200 "));
    let mut client = HealthClient::new(node.channel().await);
    for service in ["", "rushkv.RushKV", "rushkv.v1.Kv", "rushkv.v1.Cluster"] {
        let mut watch =
            client.watch(HealthCheckRequest { service: service.into() }).await.unwrap().into_inner();
        let serving =
            async { while watch.message().await.unwrap().unwrap().status() != ServingStatus::Serving {} };
        tokio::time::timeout(Duration::from_secs(5), serving).await.expect(service);
    }
    let text = http_get(&node, "/metrics").await;
    for name in
        ["rushkv_build_info{", "process_open_fds ", "rushkv_grpc_requests_total{", "rushkv_grpc_connections "]
    {
        assert!(text.contains(&format!("\n{name}")), "{name} is missing:\n{text}");
    }
    node.stop().await;
}
