//! A test cluster of three nodes, each with its own virtual host, disk and clock.

use std::time::{Duration, Instant};

use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{GetRequest, LocateKeyRequest, OverviewRequest, PutRequest};
use tonic::Request;
use tonic::transport::Channel;

use super::slow_calls::SlowCalls;
use rushkv_testkit::clock;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX};
use rushkv_testkit::faulty_disk::FaultyDisk;
use rushkv_testkit::network::Network;

pub const NODES: usize = 3;

/// Size of each node's disk. The image is sparse, so unused keyspace takes no room on the real disk.
const DISK_MIB: u64 = 2048;

/// Environment variable that sets the disk reserve.
pub const DISK_RESERVE: &str = "RUSHKV__STORAGE__DISK_RESERVE";

/// Disk reserve of each node. If less space is free, the node rejects puts.
pub const DISK_RESERVE_MIB: u64 = 256;

/// Timeout of a call. Calls that time out are repeated.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

pub struct Testbed<'a> {
    // This field is dropped before the disks, so that the nodes stop first.
    pub cluster: Cluster,
    pub disks: Vec<FaultyDisk>,
    pub network: &'a Network,
    clocks: tempfile::TempDir,
    pub slow_calls: SlowCalls,
    /// One key for each partition.
    pub keys: Vec<String>,
    /// Time of the last snapshot sent to each node.
    pub snapshots: [Option<Instant>; NODES],
}

impl<'a> Testbed<'a> {
    pub async fn start(network: &'a Network, engine: &'static str) -> Testbed<'a> {
        let disks: Vec<FaultyDisk> = (0..NODES).map(|_| FaultyDisk::new(DISK_MIB)).collect();
        let hosts = network.hosts().map(|host| (network.namespace(host), network.address(host))).collect();
        clock::clean_up();
        let clocks = tempfile::tempdir().unwrap();
        let slow_calls = SlowCalls::new();
        let mut free = disks.iter();
        let cluster = Cluster::start_with(hosts, NODES, engine, |mut node| {
            node.data_dir = free.next().unwrap().path().join("data");
            let clock = clocks.path().join(&node.name);
            clock::set(&clock, 0);
            let env = slow_calls.extend(clock::env(&clock), &node.name);
            let node = env.into_iter().fold(node, |node, (name, value)| node.env(name, &value));
            node.env(DISK_RESERVE, &format!("{DISK_RESERVE_MIB}MiB")).with_http()
        });
        let cluster = cluster.await;
        let keys = cluster.keys_of_all_partitions().await;
        Testbed { cluster, disks, network, clocks, slow_calls, keys, snapshots: [None; NODES] }
    }

    /// Sets a node's clock to this many hours ahead of the real time.
    pub fn set_clock(&self, node: usize, hours: i64) {
        clock::set(&self.clocks.path().join(&self.cluster.nodes[node].name), hours);
    }

    /// Returns one key for each partition, and the name of the partition's leader.
    pub async fn leaders(&self) -> Vec<(String, String)> {
        let mut client = ClusterClient::new(self.cluster.nodes[0].channel());
        let mut led = Vec::new();
        for key in &self.keys {
            let found = client.locate_key(LocateKeyRequest { key: key.clone().into() }).await.unwrap();
            led.push((key.clone(), found.into_inner().partition.unwrap().leader));
        }
        led
    }

    /// Waits for a write to be committed, so that the next fault happens while writes are in flight.
    pub async fn wait_for_commit(&self) {
        let started = Instant::now();
        let before = self.committed().await;
        while self.committed().await <= before {
            assert!(started.elapsed() < WAIT_MAX, "no write is committed\n{}", self.cluster.logs());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns the number of committed log entries in all partitions, as far as the first node knows.
    async fn committed(&self) -> u64 {
        let mut client = ClusterClient::new(self.cluster.nodes[0].channel());
        let response = client.overview(OverviewRequest {}).await;
        response
            .map_or(0, |response| response.into_inner().partitions.iter().map(|one| one.commit_index).sum())
    }

    /// Waits until every node can write and read in every partition. Returns the last node that could not, and its last
    /// error.
    pub async fn wait_until_serving(&self) -> String {
        let started = Instant::now();
        let calls = self.cluster.nodes.iter().flat_map(|node| {
            let channel = node.channel();
            self.keys.iter().map(move |key| {
                let (channel, key, node) = (channel.clone(), key.clone(), node.name.clone());
                tokio::spawn(async move {
                    let mut refused = String::new();
                    while let Err(status) = put_and_get(&channel, &key).await {
                        assert!(started.elapsed() < WAIT_MAX, "{node} does not serve {key}: {status}");
                        refused = status.message().to_string();
                        // Avoid a busy loop: connections to a stopped node fail immediately.
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                    (started.elapsed(), format!("{node} for {key}: {refused}"))
                })
            })
        });
        let mut last = (Duration::ZERO, String::new());
        for call in calls.collect::<Vec<_>>() {
            match call.await {
                Ok(answered) => last = last.max(answered),
                Err(panic) => panic!("{panic}\n{}", self.cluster.logs()),
            }
        }
        last.1
    }
}

impl Drop for Testbed<'_> {
    fn drop(&mut self) {
        self.cluster.nodes.clear(); // stop the nodes
        clock::clean_up();
    }
}

async fn put_and_get(channel: &Channel, key: &str) -> Result<(), tonic::Status> {
    let mut client = KvClient::new(channel.clone());
    let key = bytes::Bytes::from(format!("{{{key}}}probe"));
    let mut put = Request::new(PutRequest { key: key.clone(), value: "x".into(), ..Default::default() });
    put.set_timeout(CALL_TIMEOUT);
    client.put(put).await?;
    let mut get = Request::new(GetRequest { key, ..Default::default() });
    get.set_timeout(CALL_TIMEOUT);
    client.get(get).await.map(drop)
}
