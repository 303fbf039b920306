//! Tests how the client library routes calls to three real nodes. Calls must go directly to the leaders, which the
//! nodes' metrics prove. A single response must be enough to find a new leader, and a dead node must not cause errors.
//! Nodes must forward a call at most once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rushkv::error::{Happened, Reason};
use rushkv::kv::encode_command;
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::{LocateKeyRequest, OverviewRequest, Partition};
use rushkv_client::Client;
use rushkv_client::{CONNECTIONS_DEFAULT, Write};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, get, info};
use rushkv_testkit::metrics;
use rushkv_testkit::peer::Peer;
use rushkv_testkit::process;
use tonic::transport::Channel;

const FORWARDED: &str = "rushkv_routing_calls_total{target=\"forwarded\"}";
const LOCAL: &str = "rushkv_routing_calls_total{target=\"local\"}";
const REFUSED: &str = "rushkv_routing_refused_total";

/// Number of keys per round: about 3 in each of the 8 partitions.
const KEYS: u64 = 24;

/// A cluster whose metrics the tests can read.
struct ObservedCluster {
    cluster: Cluster,
    metrics: Vec<u16>,
    /// Makes the tests run one at a time. On an overloaded machine, leaders would change and calls would need detours.
    _turn: tokio::sync::MutexGuard<'static, ()>,
}

static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

impl ObservedCluster {
    async fn start() -> ObservedCluster {
        let turn = TURN.lock().await;
        let mut metrics = Vec::new();
        let cluster = Cluster::start_with(Vec::new(), 3, "fjall", |node| {
            let port = process::free_port();
            metrics.push(port);
            node.env("RUSHKV__METRICS__ADDR", &format!("127.0.0.1:{port}"))
        });
        let cluster = cluster.await;
        ObservedCluster { cluster, metrics, _turn: turn }
    }

    /// Returns the value of a series on one node.
    async fn sample(&self, at: usize, series: &str) -> u64 {
        metrics::sample(self.metrics[at], series).await
    }

    /// Returns the sum of a series over the running nodes.
    async fn sum(&self, series: &str) -> u64 {
        let mut sum = 0;
        for at in 0..self.metrics.len() {
            if self.cluster.nodes[at].is_running() {
                sum += self.sample(at, series).await;
            }
        }
        sum
    }

    /// Returns the number of calls so far that did not go directly to the leader.
    async fn detours(&self) -> u64 {
        self.sum(FORWARDED).await + self.sum(REFUSED).await
    }

    /// Waits until every running node knows a running leader for every partition.
    async fn wait_for_leaders(&self) {
        let since = Instant::now();
        let dead: Vec<&str> = (self.cluster.nodes.iter())
            .filter(|node| !node.is_running())
            .map(|node| node.name.as_str())
            .collect();
        for channel in self.cluster.channels() {
            loop {
                let found = partitions(&channel).await;
                if found.iter().all(|one| !one.leader.is_empty() && !dead.contains(&one.leader.as_str())) {
                    break;
                }
                assert!(since.elapsed() < WAIT_MAX, "no leaders: {found:?}\n{}", self.cluster.logs());
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Returns the term of each partition. A term increases with every leader change.
    async fn terms(&self) -> BTreeMap<u32, u64> {
        let found = partitions(&self.cluster.channels()[0]).await;
        found.iter().map(|one| (one.id, one.term)).collect()
    }

    /// Creates a client with the address of one node, and waits until it has found all leaders.
    async fn warm_client(&self, at: usize) -> Client {
        let client = client(&[self.cluster.nodes[at].address()]);
        self.wait_for_direct_calls(&client).await;
        client
    }

    /// Repeats rounds of calls until a round needs no detours.
    async fn wait_for_direct_calls(&self, client: &Client) {
        let since = Instant::now();
        loop {
            let before = self.detours().await;
            round(client).await;
            if self.detours().await == before {
                return;
            }
            assert!(since.elapsed() < WAIT_MAX, "calls still need detours:\n{}", self.cluster.logs());
        }
    }
}

async fn partitions(channel: &Channel) -> Vec<Partition> {
    let mut client = ClusterClient::new(channel.clone());
    client.overview(OverviewRequest {}).await.unwrap().into_inner().partitions
}

fn client(addresses: &[String]) -> Client {
    Client::builder().endpoint(&addresses.join(",")).timeout(Duration::from_secs(20)).build().unwrap()
}

/// Puts and gets each key. No call may fail.
async fn round(client: &Client) {
    assert_eq!(round_with_unknown_outcomes(client).await, 0);
}

/// Like [`round`], but retries puts whose outcome is unknown. Returns the number of retries.
async fn round_with_unknown_outcomes(client: &Client) -> usize {
    let mut unknown = 0;
    for key in 0..KEYS {
        let (key, value) = (format!("k{key}"), format!("v{key}"));
        while let Err(error) = client.put(key.clone(), value.clone()).await {
            assert_eq!(error.reason, Reason::OutcomeUnknown, "{error:?}");
            unknown += 1;
        }
        let found = client.get(key).await.unwrap().expect("the record exists");
        assert_eq!(found.value, value);
    }
    unknown
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_go_directly_to_the_leaders() {
    let observed = ObservedCluster::start().await;
    let client = observed.warm_client(0).await;
    let keys: Vec<Bytes> = (0..KEYS).map(|key| format!("k{key}").into()).collect();
    let mut held = BTreeSet::new();
    let mut cluster = ClusterClient::new(observed.cluster.channels()[0].clone());
    for key in &keys {
        let located = cluster.locate_key(LocateKeyRequest { key: key.clone() }).await.unwrap().into_inner();
        held.insert(located.partition.unwrap().id);
    }
    // Calls may need detours after a leader change. In that case, measure again.
    let expected = 2 * 2 * KEYS + 2 * held.len() as u64;
    for _ in 0..10 {
        let terms = observed.terms().await;
        observed.wait_for_direct_calls(&client).await;
        let (detours, local) = (observed.detours().await, observed.sum(LOCAL).await);
        for _ in 0..2 {
            round(&client).await;
        }
        // The metric counts a batch once per partition.
        let read = client.batch_get(&keys).await.unwrap();
        assert!(read.iter().all(|one| matches!(one, Ok(Some(_)))), "{read:?}");
        let ops: Vec<Write> = keys.iter().map(|key| Write::put(key.clone(), "w")).collect();
        let written = client.batch_write(&ops).await.unwrap();
        assert!(written.iter().all(Result::is_ok), "{written:?}");
        let (detours, local) = (observed.detours().await - detours, observed.sum(LOCAL).await - local);
        if observed.terms().await == terms {
            assert!(detours == 0 && local >= expected, "{detours} detours, {local} of {expected} calls");
            // If a leader was not confirmed in time, its read was retried and counted twice. In that case, measure
            // again.
            if local == expected {
                return;
            }
        }
    }
    panic!("leaders kept changing, or were never confirmed in time:\n{}", observed.cluster.logs());
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_leader_costs_one_detour_per_partition() {
    let mut observed = ObservedCluster::start().await;
    let early = observed.warm_client(0).await;
    let late = observed.warm_client(1).await;
    let all: Vec<String> = observed.cluster.nodes.iter().map(process::Daemon::address).collect();
    for victim in 0..3 {
        observed.wait_for_leaders().await;
        let known = observed.terms().await;
        observed.wait_for_direct_calls(&late).await;
        observed.cluster.nodes[victim].kill();
        // No call was in flight, so every call must succeed, possibly after an election. The outcome may be unknown
        // only if the client has not yet noticed that the call's connection is broken.
        let unknown = round_with_unknown_outcomes(&early).await;
        assert!(unknown <= CONNECTIONS_DEFAULT, "{unknown} puts with an unknown outcome");
        // The same must hold for a client that knows only the dead node and one other node.
        let other = all[(victim + 1) % 3].clone();
        round(&client(&[all[victim].clone(), other])).await;

        // A client that was idle in the meantime must find each new leader with a single response.
        observed.wait_for_leaders().await;
        let (before, detours) = (observed.terms().await, observed.detours().await);
        round(&late).await;
        let detours = observed.detours().await - detours;
        let after = observed.terms().await;
        let moved = after.iter().filter(|(id, term)| known[*id] != **term).count() as u64;
        let meanwhile = after.values().sum::<u64>() - before.values().sum::<u64>();
        println!(
            "{} killed: {moved} leaders changed, {meanwhile} during the calls, {detours} detours",
            all[victim]
        );
        assert!(moved > 0, "no leader changed since the client's last calls");
        // If a new leader had no partitions before, the client uses other nodes until it has connected to that one.
        let connecting = KEYS / 3;
        assert!(
            detours <= moved + meanwhile + connecting,
            "{detours} detours for {moved} and {meanwhile} leader changes"
        );
        observed.wait_for_direct_calls(&late).await;

        observed.cluster.nodes[victim].start();
        observed.cluster.wait_until_serving().await;
        for client in [&early, &late] {
            observed.wait_for_direct_calls(client).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_are_forwarded_only_once() {
    let observed = ObservedCluster::start().await;
    let channels = observed.cluster.channels();
    let cluster_id = info(channels[0].clone()).await.unwrap().cluster_id;
    let mut cluster = ClusterClient::new(channels[0].clone());
    let located = cluster.locate_key(LocateKeyRequest { key: "k".into() }).await.unwrap().into_inner();
    let partition = located.partition.unwrap();
    let group = partition.id + 1;
    let op = Write::put("k", "passed on");
    let command = encode_command(&rushkv::kv::Command::Writes(vec![op]));
    let mut refusals = Vec::new();
    for (at, channel) in channels.iter().enumerate() {
        if observed.cluster.nodes[at].name == partition.leader {
            continue;
        }
        let before = (observed.sample(at, FORWARDED).await, observed.sample(at, REFUSED).await);
        let peer = Peer::new(channel.clone(), &cluster_id);
        let proposed = peer.propose(group, command.clone()).await;
        let read = peer.get(partition.id, "k", rushkv::request::Consistency::Linearizable).await;
        for error in [proposed.map(drop).unwrap_err(), read.map(drop).unwrap_err()] {
            assert_eq!((error.reason, error.happened()), (Reason::Unavailable, Happened::No), "{error:?}");
            // The error names the leader, so that the calling node can retry there.
            refusals.push(["partition", "leader_number"].map(|key| error.metadata.get(key).cloned()));
        }
        let after = (observed.sample(at, FORWARDED).await, observed.sample(at, REFUSED).await);
        assert_eq!(after, (before.0, before.1 + 2), "the calls were rejected, not forwarded");
    }
    let leader = observed.cluster.nodes.iter().position(|node| node.name == partition.leader).unwrap();
    let expected = [partition.id.to_string(), (leader + 1).to_string()].map(Some);
    assert_eq!(refusals, vec![expected; 4], "two followers reject two calls each");
    assert_eq!(get(&channels[leader], "k").await.unwrap(), None);
}
