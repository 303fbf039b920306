//! A cluster of several daemon processes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{Agreement, GetRequest, InfoRequest, LocateKeyRequest, OverviewRequest, PutRequest};
use rushkv_client::Client;
use tonic::transport::Channel;

use crate::process::Daemon;

/// Timeout for anything that has no limit of its own.
pub const WAIT_MAX: Duration = Duration::from_secs(60);

/// Timeout for a replica that may need a snapshot. Its copy starts over whenever the leader's majority is silent for a moment, so on
/// a busy machine it can take many attempts.
pub fn catch_up_max() -> Duration {
    crate::time_limits::scaled(WAIT_MAX)
}

pub struct Cluster {
    pub nodes: Vec<Daemon>,
    dir: tempfile::TempDir,
    engine: &'static str,
    /// Namespace and address of each node. Empty if the nodes listen on loopback.
    hosts: Vec<(String, String)>,
}

impl Cluster {
    /// Starts `count` nodes that have each other as peers, and waits until all of them serve.
    pub async fn start(count: usize, engine: &'static str) -> Cluster {
        Cluster::start_with(Vec::new(), count, engine, |node| node).await
    }

    /// Like [`Cluster::start`], with a network namespace and an address for each node.
    pub async fn start_on_hosts(hosts: Vec<(String, String)>, count: usize, engine: &'static str) -> Cluster {
        Cluster::start_with(hosts, count, engine, |node| node).await
    }

    /// Like [`Cluster::start_on_hosts`], but `prepare` can modify each node before it starts.
    pub async fn start_with(
        hosts: Vec<(String, String)>,
        count: usize,
        engine: &'static str,
        prepare: impl FnMut(Daemon) -> Daemon,
    ) -> Cluster {
        let mut cluster = Cluster { nodes: Vec::new(), dir: tempfile::tempdir().unwrap(), engine, hosts };
        let nodes: Vec<Daemon> = (1..=count).map(|number| cluster.daemon(number)).map(prepare).collect();
        // A node without peers creates a single-node cluster.
        let peers: Vec<String> = nodes.iter().map(Daemon::address).filter(|_| count > 1).collect();
        cluster.nodes = nodes.into_iter().map(|node| node.env("RUSHKV__PEERS", &peers.join(","))).collect();
        for node in &mut cluster.nodes {
            node.start();
        }
        if !cluster.hosts.is_empty() {
            let client = rushkv_client::Client::connect(&cluster.nodes[0].address()).unwrap();
            client.with_timeout(WAIT_MAX).init_cluster().await.unwrap();
        }
        cluster.wait_until_serving().await;
        cluster
    }

    /// Creates a daemon of this cluster without starting it.
    pub fn daemon(&self, number: usize) -> Daemon {
        let name = format!("node{number}");
        let daemon = Daemon::new(&self.dir.path().join(&name), self.engine)
            .with_name(&name)
            .env("RUSHKV__CLUSTER__PARTITIONS", "8");
        match self.hosts.get(number - 1) {
            Some((namespace, address)) => daemon.on_host(namespace, address),
            None => daemon,
        }
    }

    /// Starts another node, which joins through the last one.
    pub async fn grow(&mut self) {
        let number = self.nodes.len() + 1;
        let peer = self.nodes.last().expect("the cluster has a node").address();
        let mut node = self.daemon(number).env("RUSHKV__PEERS", &peer);
        node.start();
        self.nodes.push(node);
        self.wait_until_serving().await;
    }

    /// Waits until every running node knows a leader for every partition.
    pub async fn wait_until_serving(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.is_running()) {
            node.wait_until_serving().await;
        }
    }

    pub fn channels(&self) -> Vec<Channel> {
        self.nodes.iter().filter(|node| node.is_running()).map(Daemon::channel).collect()
    }

    /// Waits until the cluster has exactly these members, according to the node `at`, and `holds` accepts the number of
    /// replicas on each of them.
    pub async fn wait_for_members(&self, at: usize, names: &[&str], holds: impl Fn(u32) -> bool) {
        let started = Instant::now();
        loop {
            let mut client = ClusterClient::new(self.nodes[at].channel());
            let answer = client.overview(OverviewRequest {}).await.map(tonic::Response::into_inner);
            if let Ok(answer) = &answer {
                let mut found: Vec<&str> = answer.nodes.iter().map(|node| node.name.as_str()).collect();
                found.sort_unstable();
                if found == names && answer.nodes.iter().all(|node| holds(node.replica_count)) {
                    return;
                }
            }
            assert!(started.elapsed() < WAIT_MAX, "wrong members or replicas: {answer:?}\n{}", self.logs());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until the node `at` has persisted everything that was committed before the call.
    pub async fn wait_until_caught_up(&self, at: usize) {
        self.wait_until_caught_up_in(at, |_| true).await;
    }

    /// Like [`Cluster::wait_until_caught_up`], but only for the partitions that `of` accepts.
    pub async fn wait_until_caught_up_in(&self, at: usize, of: impl Fn(u32) -> bool) {
        let name = &self.nodes[at].name;
        let started = Instant::now();
        let mut wanted: BTreeMap<u32, u64> = BTreeMap::new();
        loop {
            let mut client = ClusterClient::new(self.nodes[at].channel());
            let answer = client.overview(OverviewRequest {}).await.map(tonic::Response::into_inner);
            let mut behind = vec!["no answer".to_string()];
            // A removed or fenced node lists no partitions.
            if let Ok(answer) = &answer
                && !answer.partitions.is_empty()
            {
                if wanted.is_empty() {
                    let all = answer.partitions.iter().filter(|one| of(one.id));
                    wanted = all.map(|one| (one.id, one.commit_index)).collect();
                }
                let has = |one: &rushkv::proto::v1::Partition| {
                    let replica = one.replicas.iter().find(|replica| replica.node == *name);
                    replica.map_or(0, |replica| replica.match_index)
                };
                let lags = answer
                    .partitions
                    .iter()
                    .filter(|one| wanted.get(&one.id).is_some_and(|least| has(one) < *least));
                behind =
                    lags.map(|one| format!("p{}: {} of {}", one.id, has(one), wanted[&one.id])).collect();
            }
            if behind.is_empty() {
                return;
            }
            assert!(
                started.elapsed() < catch_up_max(),
                "{name} is still behind: {behind:?}\n{}",
                self.logs()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Compares the replicas of all partitions. Panics if some of them differ.
    pub async fn compare_replicas(&self) {
        let addresses: Vec<String> = self.nodes.iter().map(Daemon::address).collect();
        let client = Client::connect(&addresses.join(",")).unwrap();
        let started = Instant::now();
        loop {
            let compared = client.compare(Vec::new()).await.unwrap_or_default();
            let agreements: Vec<Agreement> = compared.iter().map(|one| one.agreement()).collect();
            if !agreements.is_empty() && agreements.iter().all(|one| *one == Agreement::Same) {
                return;
            }
            // A comparison is incomplete if a replica did not respond in time, or if the voters are changing.
            let differ = agreements.iter().any(|one| matches!(one, Agreement::Majority | Agreement::None));
            let is_late = started.elapsed() > WAIT_MAX;
            assert!(!differ && !is_late, "the replicas do not agree: {compared:?}\n{}", self.logs());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until the replica on the node `at` contains this key. A stale read does not show this, because the node
    /// may forward it to another replica.
    pub async fn wait_until_applied(&self, at: usize, key: &str) {
        let channel = self.nodes[at].channel();
        let cluster_id = info(channel.clone()).await.unwrap().cluster_id;
        let peer = crate::peer::Peer::new(channel, &cluster_id);
        let started = Instant::now();
        loop {
            let answer = peer.get_stale(key).await;
            if matches!(answer, Ok(Some(_))) {
                return;
            }
            assert!(started.elapsed() < WAIT_MAX, "{key} is missing: {answer:?}\n{}", self.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the node `at` leads a partition. Leadership returns to a restarted node gradually.
    pub async fn wait_until_leading(&self, at: usize) {
        let started = Instant::now();
        loop {
            let response = info(self.nodes[at].channel()).await;
            if response
                .as_ref()
                .is_ok_and(|response| response.answered_by.as_ref().is_some_and(|node| node.leader_count > 0))
            {
                return;
            }
            assert!(
                started.elapsed() < WAIT_MAX,
                "the node leads no partition: {response:?}\n{}",
                self.logs()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns one key for each partition.
    pub async fn keys_of_all_partitions(&self) -> Vec<String> {
        let mut client = ClusterClient::new(self.nodes[0].channel());
        let mut keys: BTreeMap<u32, String> = BTreeMap::new();
        let count = info(self.nodes[0].channel()).await.unwrap().partition_count as usize;
        for number in 0.. {
            let key = format!("key-{number}");
            let request = LocateKeyRequest { key: key.clone().into() };
            let found = client.locate_key(request).await.unwrap().into_inner().partition.unwrap();
            keys.entry(found.id).or_insert(key);
            if keys.len() == count {
                break;
            }
            assert!(number < 1000, "found no key for some partition");
        }
        keys.into_values().collect()
    }

    pub fn logs(&self) -> String {
        self.nodes.iter().map(|node| format!("--- {}\n{}", node.name, node.log())).collect()
    }
}

/// Returns the cluster info of the node behind this channel.
pub async fn info(channel: Channel) -> Result<rushkv::proto::v1::InfoResponse, tonic::Status> {
    Ok(ClusterClient::new(channel).info(InfoRequest {}).await?.into_inner())
}

pub async fn put(channel: &Channel, key: &str, value: &str) -> Result<(), tonic::Status> {
    let (key, value) = (key.to_string().into(), value.to_string().into());
    KvClient::new(channel.clone()).put(PutRequest { key, value, ..Default::default() }).await.map(drop)
}

/// Like [`put`], but repeats the put while the node answers that its outcome is unknown. On a busy machine, an election
/// can interrupt any write, so use this one unless the test is about single attempts.
pub async fn put_until_known(channel: &Channel, key: &str, value: &str) -> Result<(), tonic::Status> {
    // A broken connection can have the same code, but only the answer of a node has details.
    let is_unknown =
        |status: &tonic::Status| status.code() == tonic::Code::Unknown && !status.details().is_empty();
    let started = Instant::now();
    loop {
        match put(channel, key, value).await {
            Err(status) if is_unknown(&status) && started.elapsed() < WAIT_MAX => {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            outcome => return outcome,
        }
    }
}

/// Reads a key with a linearizable read.
pub async fn get(channel: &Channel, key: &str) -> Result<Option<String>, tonic::Status> {
    let mut request = tonic::Request::new(GetRequest { key: key.to_string().into(), ..Default::default() });
    request.set_timeout(Duration::from_secs(5));
    let answer = KvClient::new(channel.clone()).get(request).await?.into_inner();
    Ok(answer.record.map(|record| String::from_utf8(record.value.to_vec()).unwrap()))
}

/// Puts keys of every partition through each channel concurrently, and repeats each put until it succeeds. Returns how
/// long that took.
pub async fn wait_for_writes(channels: &[Channel]) -> Duration {
    let started = Instant::now();
    let puts = channels.iter().enumerate().flat_map(|(at, channel)| {
        (0..32).map(move |key| {
            let (channel, key) = (channel.clone(), format!("resume-{at}-{key}"));
            tokio::spawn(async move {
                while let Err(status) = put(&channel, &key, "x").await {
                    assert!(started.elapsed() < WAIT_MAX, "writes do not resume: {status}");
                    // Avoid a busy loop: connections to a stopped node fail immediately.
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            })
        })
    });
    for put in puts.collect::<Vec<_>>() {
        put.await.unwrap();
    }
    started.elapsed()
}
