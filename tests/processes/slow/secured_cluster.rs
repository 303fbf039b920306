//! Tests a cluster that requires TLS while its secret is replaced, and while someone floods it with silent connections.

use std::collections::VecDeque;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rushkv::proto::v1::OverviewRequest;
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv_protocol::secret::{self, Authority, Secret};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, put, put_until_known};
use rushkv_testkit::process;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::transport::Channel;

/// Starts three nodes. Each has its own copy of the secret file, as on different machines.
async fn start() -> (Cluster, Vec<PathBuf>, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let files: Vec<PathBuf> = (1..=3).map(|node| dir.path().join(format!("node{node}.secret"))).collect();
    secret::create(&files[0]).unwrap();
    for file in &files[1..] {
        fs::copy(&files[0], file).unwrap();
    }
    let mut copies = files.iter();
    let with_secret = |node: process::Daemon| node.with_secret(copies.next().unwrap()).with_http();
    let cluster = Cluster::start_with(Vec::new(), 3, "fjall", with_secret).await;
    (cluster, files, dir)
}

/// Waits until a node has read its secret file, and trusts these CAs.
async fn wait_until_trusted(cluster: &Cluster, at: usize, ca_hashes: &[Bytes]) {
    let node = &cluster.nodes[at];
    let started = Instant::now();
    loop {
        let answer = ClusterClient::new(node.channel()).overview(OverviewRequest {}).await;
        let nodes = answer.map(|answer| answer.into_inner().nodes).unwrap_or_default();
        let security = nodes.into_iter().find(|one| one.name == node.name).and_then(|one| one.security);
        if security.as_ref().is_some_and(|security| security.ca_hashes == ca_hashes) {
            return;
        }
        assert!(started.elapsed() < WAIT_MAX, "{security:?}\n{}", node.log());
        sleep(Duration::from_millis(100)).await;
    }
}

/// Applies `change` to the node `at` while the other nodes receive writes for every partition. None of these writes may
/// fail.
async fn change_under_load(cluster: &Cluster, at: usize, keys: &[String], change: impl Future<Output = ()>) {
    let stop = Arc::new(AtomicBool::new(false));
    let others: Vec<Channel> =
        (0..cluster.nodes.len()).filter(|other| *other != at).map(|at| cluster.nodes[at].channel()).collect();
    let mut writers = Vec::new();
    for (key, channel) in keys.iter().zip(others.iter().cycle()) {
        let (stop, key, channel) = (stop.clone(), key.clone(), channel.clone());
        writers.push(tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                put(&channel, &key, "v").await.unwrap();
            }
        }));
    }
    change.await;
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_is_replaced_without_a_failed_write() {
    let (mut cluster, files, _dir) = start().await;
    let keys = cluster.keys_of_all_partitions().await;
    let old = secret::read(&files[0]).unwrap().unwrap().remove(0);
    let new = Secret::generate().unwrap();
    let thief = cluster.nodes[0].channel();
    put_until_known(&thief, "k", "v").await.unwrap();
    for secrets in [vec![new.clone(), old], vec![new]] {
        let hash = |secret| Bytes::copy_from_slice(&Authority::new(secret).key_hash());
        let ca_hashes: Vec<Bytes> = secrets.iter().map(hash).collect();
        for (at, file) in files.iter().enumerate() {
            let change = async {
                secret::replace(file, &secrets).unwrap();
                wait_until_trusted(&cluster, at, &ca_hashes).await;
                // The node now replaces its connections.
                sleep(Duration::from_secs(1)).await;
            };
            change_under_load(&cluster, at, &keys, change).await;
        }
        // The clients of this test get the new CA between the steps.
        cluster.nodes.iter_mut().for_each(|node| node.connect_over_tls(&files[0]));
    }
    put(&thief, "k", "v").await.unwrap_err();
    check_isolated_node(&mut cluster).await;
}

/// Kills all nodes but one. The survivor no longer learns of revoked tokens, and must restrict its users.
async fn check_isolated_node(cluster: &mut Cluster) {
    cluster.nodes[1..].iter_mut().for_each(process::Daemon::kill);
    let started = Instant::now();
    loop {
        let (status, problems) = cluster.nodes[0].http("/readyz").await;
        if status == 503 && problems.contains("serves users only stale reads") {
            return;
        }
        assert!(started.elapsed() < WAIT_MAX, "{problems}\n{}", cluster.nodes[0].log());
        sleep(Duration::from_millis(100)).await;
    }
}

/// Opens 2000 connections per second to a node, counts them in `opened`, and sends nothing on them. Never returns.
async fn flood(address: String, opened: Arc<AtomicUsize>) {
    let mut silent = VecDeque::new();
    loop {
        for _ in 0..10 {
            // Ignore errors: the test continues until enough attempts have succeeded.
            if let Ok(stream) = TcpStream::connect(&address).await {
                silent.push_back(stream);
                opened.fetch_add(1, Ordering::Relaxed);
            }
        }
        // The node keeps only the latest 1024 of them open.
        while silent.len() > 1500 {
            silent.pop_front();
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// Counts the sessions that the nodes have opened with each other.
fn sessions(cluster: &Cluster) -> usize {
    cluster.logs().matches("transport::session: connected").count()
}

/// This allows elections. A busy machine causes them, too, when it pauses a node for half a second.
#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_disturb_neither_clients_nor_other_nodes() {
    let (mut cluster, _files, _dir) = start().await;
    let started = Instant::now();
    while sessions(&cluster) < 6 {
        assert!(
            started.elapsed() < WAIT_MAX,
            "not each node is connected to both others\n{}",
            cluster.logs()
        );
        sleep(Duration::from_millis(100)).await;
    }
    let before = sessions(&cluster);
    let opened = Arc::new(AtomicUsize::new(0));
    let flooding = tokio::spawn(flood(cluster.nodes[0].address(), opened.clone()));
    let (mut count, mut progressed) = (0, Instant::now());
    while count < 10_000 {
        // Each write uses a new connection.
        put(&cluster.nodes[0].channel(), "k", "v").await.unwrap();
        let now = opened.load(Ordering::Relaxed);
        if now > count {
            (count, progressed) = (now, Instant::now());
        }
        assert!(progressed.elapsed() < WAIT_MAX, "the flood has stalled after {count} connections");
    }
    let refused =
        cluster.nodes[0].sample("rushkv_grpc_connections_refused_total{reason=\"handshake_limit\"}").await;
    assert!(refused.is_some_and(|refused| refused > 0), "the flood has not reached the limit: {refused:?}");
    assert_eq!(sessions(&cluster), before, "a node had to connect again\n{}", cluster.logs());

    // A restarted node has to connect to the flooded one.
    assert_eq!(cluster.nodes[2].stop(), Some(0), "{}", cluster.nodes[2].log());
    cluster.nodes[2].start();
    cluster.nodes[2].wait_until_serving().await;
    cluster.wait_until_caught_up(2).await;
    flooding.abort();
}
