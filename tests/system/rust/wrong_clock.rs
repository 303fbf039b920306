//! Tests a secured cluster with a node whose clock is wrong by 60 days. Clients and the other nodes have the right
//! time. Needs libfaketime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rushkv::proto::v1;
use rushkv_client::{Client, PutOptions};
use rushkv_protocol::address::HostPort;
use rushkv_protocol::cluster_url::ClusterUrl;
use rushkv_protocol::secret;
use rushkv_protocol::token::Token;
use rushkv_testkit::clock;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX};
use rushkv_testkit::process::Daemon;

const OFFSET_HOURS: i64 = 60 * 24;

/// The token's lifetime must exceed the clock's offset.
const TOKEN_SECONDS: u64 = 90 * 24 * 3600;

/// Returns a key that expires, in the same partition as `key`.
fn session(key: &str) -> String {
    format!("{{{key}}}:session")
}

/// Adds a user, and returns the URL for its clients.
async fn add_user(admin: &Client) -> ClusterUrl {
    let token = Token::generate().unwrap();
    let hash = token.hash().as_bytes().to_vec().into();
    let request = v1::AddUserRequest {
        name: "app".into(),
        rules: vec!["read,write *".into()],
        token: Some(v1::NewToken { hash, ttl_ms: TOKEN_SECONDS * 1000 }),
    };
    let url: ClusterUrl = admin.add_user(request).await.unwrap().cluster_url.parse().unwrap();
    ClusterUrl { token: Some(token), ..url }
}

/// Writes all keys repeatedly until `stop` is set, and returns the number of rounds. No write may fail.
async fn write(client: Client, keys: Vec<String>, stop: Arc<AtomicBool>) -> u64 {
    let mut rounds = 0;
    while !stop.load(Ordering::Relaxed) {
        for key in &keys {
            client.put(key.clone(), "value").await.unwrap();
        }
        rounds += 1;
    }
    rounds
}

/// Connects to this node, verifies its certificate, and checks that no key has expired too early.
async fn use_node(node: &Daemon, url: &ClusterUrl, keys: &[String]) {
    let addresses = vec![HostPort::parse(&node.address(), None).unwrap()];
    let client = Client::connect(&ClusterUrl { addresses, ..url.clone() }.expose()).unwrap();
    for key in keys {
        let found = client.with_timeout(WAIT_MAX).get(session(key)).await;
        assert!(matches!(found, Ok(Some(_))), "{key}: {found:?}\n{}", node.log());
    }
}

/// Waits until this is the cluster's only problem, which means that all replicas are up to date.
async fn wait_for_only_problem(admin: &Client, message: &str) {
    let started = Instant::now();
    loop {
        let problems = admin.cluster_info().await.unwrap().problems;
        if matches!(&problems[..], [problem] if problem.message.contains(message)) {
            return;
        }
        // Moving the replicas takes longer than other changes.
        assert!(started.elapsed() < WAIT_MAX * 2, "{message:?} is not the only problem: {problems:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_60_days_off_disturbs_nobody() {
    let dir = tempfile::tempdir().unwrap();
    let (secret_file, clock) = (dir.path().join("cluster.secret"), dir.path().join("clock"));
    secret::create(&secret_file).unwrap();
    let with_secret = |node: Daemon| node.with_secret(&secret_file);
    let mut cluster = Cluster::start_with(Vec::new(), 3, "fjall", with_secret).await;
    let keys = cluster.keys_of_all_partitions().await;
    let socket = cluster.nodes[0].data_dir.join("admin.sock");
    let admin = Client::connect(&format!("unix:{}", socket.display())).unwrap().with_timeout(WAIT_MAX);
    let url = add_user(&admin).await;
    let app = Client::connect(&url.expose()).unwrap().with_timeout(WAIT_MAX);
    for key in &keys {
        let options = PutOptions { ttl: Some(Duration::from_secs(3600)), ..PutOptions::default() };
        app.put_with(session(key), "value", options).await.unwrap();
    }
    let stop = Arc::new(AtomicBool::new(false));
    let writing = tokio::spawn(write(app, keys.clone(), stop.clone()));

    // The fourth node joins, gets replicas, and leads some of them.
    clock::clean_up();
    clock::set(&clock, OFFSET_HOURS);
    let node = with_secret(cluster.daemon(4)).env("RUSHKV__PEERS", &cluster.nodes[0].address());
    let mut node = clock::env(&clock).into_iter().fold(node, |node, (name, value)| node.env(name, &value));
    node.start();
    cluster.nodes.push(node);
    cluster.wait_until_serving().await;
    cluster.wait_for_members(0, &["node1", "node2", "node3", "node4"], |replicas| replicas > 0).await;
    cluster.wait_until_leading(3).await;
    wait_for_only_problem(&admin, "the clock of node4 is 518").await;
    use_node(&cluster.nodes[3], &url, &keys).await;

    clock::set(&clock, -OFFSET_HOURS);
    wait_for_only_problem(&admin, "s ahead of the clock of node4").await;
    use_node(&cluster.nodes[3], &url, &keys).await;
    assert_eq!(cluster.nodes[3].stop(), Some(0), "{}", cluster.nodes[3].log());
    cluster.nodes[3].start();
    cluster.wait_until_serving().await;
    wait_for_only_problem(&admin, "s ahead of the clock of node4").await;
    use_node(&cluster.nodes[3], &url, &keys).await;

    stop.store(true, Ordering::Relaxed);
    let rounds = writing.await.unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()));
    assert!(rounds > 0);
}
