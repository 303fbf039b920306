//! Disconnects a node from the others, in both directions or in only one, with packet filters between network
//! namespaces. The majority must continue to serve. The minority must reject calls and never return stale data. All
//! nodes must agree once the network is restored.
//!
//! Needs root, `ip` and `nft`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rushkv::error::{Happened, from_status};
use rushkv::proto::v1::PutRequest;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv_client::Client;
use rushkv_client::Write;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, get, info, wait_for_writes};
use rushkv_testkit::load::{Key, Load, Target};
use rushkv_testkit::network::{Cut, Network};
use rushkv_testkit::process;
use rushkv_testkit::time_limits;
use tonic::transport::Channel;

/// How long a node stays disconnected.
const CUT_FOR: Duration = Duration::from_secs(6);

/// Time after which a node without a majority must reject all reads and writes.
const DETECTION_MAX: Duration = Duration::from_secs(3);

/// Maximum time until the majority accepts writes again in every partition.
const RECOVERY_MAX: Duration = Duration::from_secs(5);

/// The same limit for batches that the client sends directly to the leaders. It is higher, because one batch goes to
/// the disconnected node and has to time out there. Afterwards, the client avoids that node.
const BATCH_RECOVERY_MAX: Duration = Duration::from_secs(9);
const BATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of keys in a batch: about 3 in each partition.
const BATCH_KEYS: usize = 24;

/// Number of concurrent writes through a disconnected node, the interval between them, and the timeout of each write.
const CONCURRENT_WRITES: usize = 16;
const WRITE_EVERY: Duration = Duration::from_millis(500);
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads through a disconnected node. The node must never return stale data, and must soon reject all reads.
async fn check_reads(channel: &Channel, keys: Vec<Arc<Key>>) {
    let cut = Instant::now();
    let readers = keys.into_iter().map(|key| {
        let node = Target::Node(channel.clone());
        tokio::spawn(async move {
            let (mut answered, mut refused) = (0, 0);
            while cut.elapsed() < CUT_FOR {
                let began = cut.elapsed();
                match key.read(&node).await {
                    Ok(_) => {
                        assert!(began < DETECTION_MAX, "served a read {began:?} after the cut");
                        answered += 1;
                    }
                    Err(_) => refused += 1,
                }
            }
            (answered, refused)
        })
    });
    let (mut answered, mut refused) = (0, 0);
    for reader in readers.collect::<Vec<_>>() {
        let counts: (u32, u32) = reader.await.unwrap();
        (answered, refused) = (answered + counts.0, refused + counts.1);
    }
    println!("  disconnected node: {answered} reads served, {refused} rejected");
    assert!(refused > 0);
}

/// The key of a write and its reported outcome. Each key is written only once.
type ReportedWrite = (String, Result<(), Happened>);

/// Writes different keys through a disconnected node. It must not acknowledge a write once it has detected the cut.
async fn check_writes(channel: &Channel, name: &str) -> Vec<ReportedWrite> {
    let cut = Instant::now();
    let mut writes = Vec::new();
    while cut.elapsed() < CUT_FOR {
        for _ in 0..CONCURRENT_WRITES {
            let (channel, key) = (channel.clone(), format!("{name}-{}", writes.len()));
            let began = cut.elapsed();
            writes.push(tokio::spawn(async move {
                let bytes = key.clone().into();
                let mut request =
                    tonic::Request::new(PutRequest { key: bytes, value: "v".into(), ..Default::default() });
                request.set_timeout(WRITE_TIMEOUT);
                let answer = KvClient::new(channel).put(request).await;
                let took = cut.elapsed() - began;
                assert!(took < WRITE_TIMEOUT * 2, "a write took {took:?}: {answer:?}");
                let outcome =
                    answer.map(drop).map_err(|status| from_status(&status, Happened::Unknown).happened());
                assert!(
                    outcome.is_err() || began < DETECTION_MAX,
                    "acknowledged {key} {began:?} after the cut"
                );
                (key, outcome)
            }));
        }
        tokio::time::sleep(WRITE_EVERY).await;
    }
    let mut written = Vec::new();
    for write in writes {
        written.push(write.await.unwrap());
    }
    let count = |wanted| written.iter().filter(|(_, outcome)| *outcome == wanted).count();
    println!(
        "  disconnected node: {} writes acknowledged, {} rejected, {} with an unknown outcome",
        count(Ok(())),
        count(Err(Happened::No)),
        count(Err(Happened::Unknown))
    );
    assert!(count(Err(Happened::No)) > 0, "no write was reported as not done");
    written
}

/// Checks on every node that each write has the outcome that was reported.
async fn verify_outcomes(channels: &[Channel], written: &[ReportedWrite]) {
    for (at, channel) in channels.iter().enumerate() {
        for (key, outcome) in written {
            let is_there = get(channel, key).await.unwrap().is_some();
            match outcome {
                Ok(()) => assert!(is_there, "{key} was acknowledged, but node {} lacks it", at + 1),
                Err(Happened::No) => assert!(!is_there, "{key} was reported as not written, but exists"),
                Err(Happened::Unknown) => {}
            }
        }
    }
}

/// Creates a client for batches, and waits until it knows all leaders.
async fn batch_client(cluster: &Cluster) -> Client {
    let addresses: Vec<String> = cluster.nodes.iter().map(process::Daemon::address).collect();
    let client = Client::builder().endpoint(&addresses.join(",")).timeout(BATCH_TIMEOUT).build().unwrap();
    // The client fetches the routing table in the background, so send batches for a while.
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(1) {
        wait_for_batches(&client).await;
    }
    client
}

/// Repeats a batch that spans all partitions until it succeeds completely. Returns how long that took.
async fn wait_for_batches(client: &Client) -> Duration {
    let keys: Vec<Bytes> = (0..BATCH_KEYS).map(|number| format!("batch-{number}").into()).collect();
    let ops: Vec<Write> = keys.iter().map(|key| Write::put(key.clone(), "v")).collect();
    let started = Instant::now();
    loop {
        let written = client.batch_write(&ops).await;
        if written.as_ref().is_ok_and(|outcomes| outcomes.iter().all(Result::is_ok)) {
            let read = client.batch_get(&keys).await;
            if read.as_ref().is_ok_and(|found| found.iter().all(|one| matches!(one, Ok(Some(_))))) {
                return started.elapsed();
            }
        }
        assert!(started.elapsed() < WAIT_MAX, "no batch succeeds: {written:?}");
    }
}

async fn disconnect_each_node(network: &Network, engine: &'static str) {
    let hosts = (1..=3).map(|host| (network.namespace(host), network.address(host))).collect();
    let mut cluster = Cluster::start_on_hosts(hosts, 3, engine).await;
    for (victim, cut) in [Cut::Both, Cut::Inbound, Cut::Outbound].into_iter().enumerate() {
        let channels = cluster.channels();
        let others: Vec<Channel> =
            (0..3).filter(|at| *at != victim).map(|at| cluster.nodes[at].channel()).collect();
        // The keys are in different partitions with different leaders. One set is written through all nodes, the
        // other only through the nodes that stay connected.
        let mut load = Load::new(&format!("all-{victim}"), 8);
        load.run_on(&channels);
        let mut majority = Load::new(&format!("majority-{victim}"), 8);
        majority.run_on(&others);
        load.advance(5).await;
        majority.advance(5).await;

        let client = batch_client(&cluster).await;
        network.cut(victim + 1, cut);
        let name = format!("cut-{victim}");
        let (resumed, batches, (), written) = tokio::join!(
            wait_for_writes(&others),
            wait_for_batches(&client),
            check_reads(&channels[victim], majority.keys()),
            check_writes(&channels[victim], &name)
        );
        println!("{engine}, {cut:?}: writes through the majority resumed after {resumed:?}");
        assert!(
            resumed < time_limits::scaled(RECOVERY_MAX),
            "{cut:?}: writes resumed only after {resumed:?}"
        );
        println!("{engine}, {cut:?}: batches resumed after {batches:?}");
        assert!(batches < time_limits::scaled(BATCH_RECOVERY_MAX), "{cut:?}: only after {batches:?}");
        let response = info(channels[victim].clone()).await.unwrap();
        assert!(!response.problems.is_empty(), "{cut:?}: the node reports no problem: {response:?}");
        majority.advance(5).await;

        network.heal(victim + 1);
        let healed = Instant::now();
        cluster.nodes[victim].wait_until_serving().await;
        println!("{engine}, {cut:?}: the node serves {:?} after the network was restored", healed.elapsed());
        load.advance(5).await;
        for mut load in [load, majority] {
            load.stop().await;
            load.verify(&channels).await;
        }
        verify_outcomes(&channels, &written).await;
    }
}

fn on_a_network(name: &str, engine: &'static str) {
    let network = Network::new(name, 3);
    network.run(|| disconnect_each_node(&network, engine));
}

#[test]
fn disconnected_node_on_fjall() {
    on_a_network("f", "fjall");
}

#[test]
fn disconnected_node_on_sled() {
    on_a_network("s", "sled");
}
