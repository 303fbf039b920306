//! Complete nodes within the test process. They use temporary data directories and listen on loopback.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rushkv::api::server::{grpc, monitoring};
use rushkv::budget::memory::Memory;
use rushkv::cluster::options::{BootstrapOptions, Options, Security};
use rushkv::meta::Settings;
use rushkv::metrics;
use rushkv::node::Node;
use rushkv::storage;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Timeout for starting and stopping a node.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The persistent engines. All API tests run on both.
pub const ENGINES: [storage::Kind; 2] = [storage::Kind::Fjall, storage::Kind::Sled];

pub struct TestNode {
    pub grpc: SocketAddr,
    pub http: SocketAddr,
    pub node: Arc<Node>,
    stop: watch::Sender<bool>,
    servers: JoinSet<()>,
}

/// The listeners for a node's gRPC and HTTP ports.
type Listeners = (TcpListener, TcpListener);

async fn bind() -> Listeners {
    (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap())
}

impl TestNode {
    /// Starts a node on `data_dir` and waits until it is ready.
    pub async fn start(data_dir: &Path, engine: storage::Kind) -> TestNode {
        let node = TestNode::open("node1", data_dir, engine, bind().await, &[], 4, Memory::default()).await;
        node.wait_until_ready().await;
        node
    }

    /// Starts a node that keeps only this many bytes of changes for watchers.
    pub async fn start_with_feed_bytes(data_dir: &Path, feed_bytes: usize) -> TestNode {
        let memory = Memory { feed_bytes, ..Memory::default() };
        let node =
            TestNode::open("node1", data_dir, storage::Kind::Fjall, bind().await, &[], 1, memory).await;
        node.wait_until_ready().await;
        node
    }

    /// Starts a cluster of three nodes with a single partition, and waits until all nodes are ready. Each node has a
    /// data directory in `dir`.
    pub async fn start_cluster(dir: &Path, engine: storage::Kind) -> Vec<TestNode> {
        let listeners = [bind().await, bind().await, bind().await];
        let peers: Vec<String> =
            listeners.iter().map(|(grpc, _)| grpc.local_addr().unwrap().to_string()).collect();
        let mut nodes = Vec::new();
        for (number, listeners) in (1..).zip(listeners) {
            let name = format!("node{number}");
            nodes.push(
                TestNode::open(&name, &dir.join(&name), engine, listeners, &peers, 1, Memory::default())
                    .await,
            );
        }
        for node in &nodes {
            node.wait_until_ready().await;
        }
        nodes
    }

    async fn open(
        name: &str,
        data_dir: &Path,
        engine: storage::Kind,
        (grpc_listener, http_listener): Listeners,
        peers: &[String],
        partitions: u32,
        memory: Memory,
    ) -> TestNode {
        rushkv_base::test_logs::capture();
        let metrics = metrics::new_registry();
        let grpc_metrics = metrics::Grpc::register(&metrics).unwrap();
        let (grpc, http) = (grpc_listener.local_addr().unwrap(), http_listener.local_addr().unwrap());

        let options = Options {
            name: name.into(),
            advertise_addr: grpc.to_string(),
            peers: peers.to_vec(),
            may_bootstrap: true,
            data_dir: data_dir.to_path_buf(),
            zone: String::new(),
            weight: 1,
            engine,
            memory,
            is_newly_secured: false,
            bootstrap: BootstrapOptions {
                cluster_name: "test".into(),
                replicas: 3,
                partitions,
                awaits_restore: false,
                settings: Settings::default(),
            },
            disk_reserve_bytes: 0,
            security: Security::default(),
        };
        let node = tokio::time::timeout(WAIT_MAX, Node::open(options, &metrics))
            .await
            .expect("the node opens in time")
            .unwrap_or_else(|error| panic!("the node can't be opened: {error:?}"));

        let (stop, stopping) = watch::channel(false);
        let stopped = |mut stopping: watch::Receiver<bool>| async move {
            let _ = stopping.wait_for(|stopping| *stopping).await;
        };
        let mut servers = JoinSet::new();
        {
            let (node, stopped) = (node.clone(), stopped(stopping.clone()));
            let grpc_metrics = grpc_metrics.clone();
            servers.spawn(async move {
                let options = grpc::Options::default();
                grpc::serve(grpc_listener, node, grpc_metrics, options, stopped).await.unwrap();
            });
        }
        {
            let (node, stopped) = (node.clone(), stopped(stopping));
            servers.spawn(async move {
                monitoring::serve(http_listener, node, metrics, grpc_metrics, false, stopped).await.unwrap();
            });
        }
        TestNode { grpc, http, node, stop, servers }
    }

    async fn wait_until_ready(&self) {
        let started = tokio::time::Instant::now();
        while !self.node.status.problems().is_empty() {
            assert!(started.elapsed() < WAIT_MAX, "the node is not ready: {:?}", self.node.status.problems());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn channel(&self) -> Channel {
        Channel::from_shared(format!("http://{}", self.grpc)).unwrap().connect().await.unwrap()
    }

    /// Stops the servers first and then the node, as the daemon does.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        let deadline = tokio::time::Instant::now() + WAIT_MAX;
        while let Some(ended) = self.servers.join_next().await {
            ended.unwrap();
        }
        self.node.shutdown(deadline).await.unwrap();
    }
}
