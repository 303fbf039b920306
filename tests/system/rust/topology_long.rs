//! Changes clusters in every way that operators can, while clients write and faults occur. Nothing may be lost, no read
//! may be stale, and calls may fail only after a fault and only with `UNAVAILABLE`. Prints how long each change takes,
//! and the 99th percentile of puts while replicas move.
//!
//! By default, this takes some minutes on a small machine. Environment variables:
//! - `RUSHKV_TOPOLOGY_MIB`: size of the data (32)
//! - `RUSHKV_TOPOLOGY_WRITES`: writes per second (200)
//! - `RUSHKV_TOPOLOGY_SECONDS`: time between two faults (10)
//! - `RUSHKV_TOPOLOGY_SLOWDOWN`: maximum factor by which the 99th percentile of puts may rise while replicas move (not
//!   checked by default, because an unoptimised program is too slow)
//! - `RUSHKV_TOPOLOGY_AWAY_SECONDS`: how long one of three nodes is away (30)
//! - `RUSHKV_TOPOLOGY_MEMORY_MIB`: the setting `memory` (256)
//! - `RUSHKV_TOPOLOGY_LATENCY_ONLY`: 1 stops after the first change, which has no faults
//! - `RUSHKV_SEED`: repeats the random choices of a run
//!
//! Needs root, `ip` and `nft`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use rushkv::error::Error;
use rushkv::proto::v1;
use rushkv_client::Client;
use rushkv_client::Write;
use rushkv_protocol::random::Random;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX};
use rushkv_testkit::load::Load;
use rushkv_testkit::network::{Cut, Network};
use rushkv_testkit::process::Daemon;
use rushkv_testkit::time_limits::scaled;

/// Environment variable that sets when a node is replaced.
const REPLACE_AFTER: &str = "RUSHKV__CLUSTER__REPLACE_AFTER";

/// Calls may fail for this long after a fault. This includes the restart of an unoptimised node.
const OUTAGE_MAX: Duration = Duration::from_secs(15);

/// Puts are left out of the percentile for this long after a fault, which covers the fault and the elections.
const ELECTION_MAX: Duration = Duration::from_secs(5);

/// Timeout of the client's calls. It is longer than an outage.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum time for a change to a cluster without data.
const CHANGE_MAX: Duration = Duration::from_secs(180);

/// How long the latency is measured before the first change.
const QUIET: Duration = Duration::from_secs(20);

/// Size of a value, and number of values that are written or read together.
const VALUE_BYTES: usize = 16 * 1024;
const BATCH: u64 = 32;

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("the variable is a whole number"))
}

fn connect(cluster: &Cluster) -> Client {
    let addresses: Vec<String> = cluster.nodes.iter().map(Daemon::address).collect();
    Client::builder().endpoint(&addresses.join(",")).timeout(scaled(CALL_TIMEOUT)).build().unwrap()
}

/// The data that is written once, and read again at the end.
struct Dataset {
    client: Client,
    batches: u64,
}

/// Returns a key and its value.
fn record(number: u64) -> (Bytes, Bytes) {
    let mut random = Random::new(number);
    let words = std::iter::repeat_with(|| random.next_u64().to_le_bytes());
    let value: Vec<u8> = words.take(VALUE_BYTES / 8).flatten().collect();
    (format!("data-{number}").into(), value.into())
}

impl Dataset {
    async fn write(client: &Client, mib: u64) -> Dataset {
        let batches = (mib << 20) / (VALUE_BYTES as u64 * BATCH);
        let writes = (0..batches).map(|batch| async move {
            let record = |at| record(batch * BATCH + at);
            let ops: Vec<Write> = (0..BATCH).map(record).map(|(key, value)| Write::put(key, value)).collect();
            let written = client.batch_write(&ops).await.unwrap();
            assert!(written.iter().all(Result::is_ok), "{written:?}");
        });
        stream::iter(writes).buffer_unordered(4).collect::<()>().await;
        Dataset { client: client.clone(), batches }
    }

    async fn verify(&self) {
        for batch in 0..self.batches {
            let records: Vec<(Bytes, Bytes)> = (0..BATCH).map(|at| record(batch * BATCH + at)).collect();
            let keys: Vec<Bytes> = records.iter().map(|(key, _)| key.clone()).collect();
            let found = self.client.batch_get(&keys).await.unwrap();
            for ((key, value), found) in records.iter().zip(found) {
                let found = found.unwrap().unwrap_or_else(|| panic!("{key:?} is lost"));
                assert!(found.value == *value, "{key:?} has another value");
            }
        }
    }
}

/// The nodes that vote in each partition, by the partition's number. Group 0 has the number -1.
type Voters = BTreeMap<i64, BTreeSet<String>>;

async fn voters(client: &Client) -> Result<Voters, Error> {
    let votes =
        |role: v1::ReplicaRole| !matches!(role, v1::ReplicaRole::Learner | v1::ReplicaRole::Unspecified);
    let of_partition = |partition: v1::Partition| -> (i64, BTreeSet<String>) {
        let replicas = partition.replicas.into_iter().filter(|replica| votes(replica.role()));
        (partition.id.into(), replicas.map(|replica| replica.node).collect())
    };
    let mut voters: Voters = client.partitions().await?.into_iter().map(of_partition).collect();
    let nodes = client.nodes().await?.into_iter().filter(|node| votes(node.group0_role()));
    voters.insert(-1, nodes.map(|node| node.name).collect());
    Ok(voters)
}

/// A cluster that changes under load.
struct Scenario<'a> {
    network: &'a Network,
    cluster: Cluster,
    client: Client,
    random: Random,
    mib: u64,
    /// The time between two faults. `None` if there are none.
    fault_interval: Option<Duration>,
    /// When each fault started.
    faults: Vec<Instant>,
    load: Load,
    /// When each change started and ended.
    changes: Vec<(Instant, Instant)>,
}

fn prepare(node: Daemon) -> Daemon {
    node.env(REPLACE_AFTER, &format!("{}s", scaled(Duration::from_secs(10)).as_secs()))
        .env("RUSHKV__MEMORY", &format!("{}MiB", number("RUSHKV_TOPOLOGY_MEMORY_MIB", 256)))
}

impl Scenario<'_> {
    /// Kills a node, or pauses or disconnects it for a moment.
    async fn inject_fault(&mut self) {
        let running: Vec<usize> =
            (0..self.cluster.nodes.len()).filter(|at| self.cluster.nodes[*at].is_running()).collect();
        let at = running[usize::try_from(self.random.below(running.len() as u64)).unwrap()];
        let duration = Duration::from_millis(500 + self.random.below(1500));
        let node = &mut self.cluster.nodes[at];
        self.faults.push(Instant::now());
        match self.random.below(3) {
            0 => {
                println!("  {} is killed", node.name);
                node.kill();
                node.start();
            }
            1 => {
                println!("  {} stands still for {duration:?}", node.name);
                node.pause();
                tokio::time::sleep(duration).await;
                node.resume();
            }
            _ => {
                println!("  {} is disconnected for {duration:?}", node.name);
                self.network.cut(at + 1, Cut::Both);
                tokio::time::sleep(duration).await;
                self.network.heal(at + 1);
            }
        }
    }

    /// Kills a node that never returns.
    fn lose(&mut self, at: usize) {
        println!("{} fails permanently", self.cluster.nodes[at].name);
        self.faults.push(Instant::now());
        self.cluster.nodes[at].kill();
    }

    /// Starts a node that is not a member yet. Returns its address.
    async fn start_node(&mut self) -> String {
        let mut node = prepare(self.cluster.daemon(self.cluster.nodes.len() + 1));
        node.start();
        node.wait_until_serving().await;
        let address = node.address();
        self.cluster.nodes.push(node);
        address
    }

    /// Plans and applies a change, retrying for as long as a fault blocks it.
    async fn change(&self, change: &str) {
        let started = Instant::now();
        loop {
            let why = match self.client.plan_change(change).await {
                Ok(plan) if plan.obstacles.is_empty() => match self.client.apply_plan(&plan.id).await {
                    Ok(_) => return println!("{change}: {} partitions move", plan.moves.len()),
                    Err(error) => error.to_string(),
                },
                Ok(plan) => plan.obstacles.join("; "),
                Err(error) => error.to_string(),
            };
            assert!(started.elapsed() < scaled(WAIT_MAX), "{change}: {why}\n{}", self.cluster.logs());
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Injects faults while waiting until the cluster has exactly these members and each partition has voters on
    /// `replicas` running nodes.
    async fn settle(&mut self, members: &[u32], replicas: usize) {
        let started = Instant::now();
        let limit = scaled(CHANGE_MAX + Duration::from_secs(self.mib / 2));
        let mut next_fault = started;
        loop {
            let problem = match self.problem(members, replicas).await {
                Ok(None) => break,
                Ok(Some(problem)) => problem,
                Err(error) => error.to_string(),
            };
            assert!(started.elapsed() < limit, "{problem}\n{}", self.cluster.logs());
            if let Some(interval) = self.fault_interval.filter(|_| Instant::now() >= next_fault) {
                self.inject_fault().await;
                next_fault = Instant::now() + interval;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let period = (started, Instant::now());
        self.changes.push(period);
        let latency = self.percentile_99(&[period]).map(|it| format!("; 99th percentile of puts: {it:.1?}"));
        println!("  complete after {:.1?}{}", period.1 - started, latency.unwrap_or_default());
    }

    /// Returns the 99th percentile latency of puts during these periods, except for the outages after faults.
    fn percentile_99(&self, periods: &[(Instant, Instant)]) -> Option<Duration> {
        self.load.calls().percentile_99(periods, &self.faults, ELECTION_MAX)
    }

    /// Returns how the cluster still differs from the state that [`Scenario::settle`] waits for.
    async fn problem(&self, members: &[u32], replicas: usize) -> Result<Option<String>, Error> {
        let moves = self.client.moves().await?.moves;
        if let Some(it) = moves.first() {
            return Ok(Some(format!("{} partitions move: {it:?}", moves.len())));
        }
        let found: BTreeSet<String> = self.client.nodes().await?.into_iter().map(|node| node.name).collect();
        let wanted: BTreeSet<String> = members.iter().map(|number| format!("node{number}")).collect();
        if found != wanted {
            return Ok(Some(format!("the members are {found:?}")));
        }
        let degraded = self.client.partitions().await?.into_iter().find(|partition| partition.is_degraded);
        let running = self.cluster.nodes.iter().filter(|node| node.is_running());
        let running: BTreeSet<String> = running.map(|node| node.name.clone()).collect();
        let voters = voters(&self.client).await?;
        let lacks_voter =
            |(id, nodes): &(&i64, &BTreeSet<String>)| **id >= 0 && (*nodes & &running).len() != replicas;
        let incomplete = voters.iter().find(lacks_voter).map(|it| format!("{it:?}"));
        Ok(degraded.map(|partition| format!("{partition:?}")).or(incomplete))
    }

    /// Removes a node, pauses all moves, and then cancels the removal. No move may start during the pause.
    async fn pause_and_cancel(&mut self) {
        let before = voters(&self.client).await.unwrap();
        self.change("leave node3").await;
        self.client.control_moves(v1::MoveControl::Pause).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let waiting = |listed: &v1::ListMovesResponse| {
            listed.moves.iter().filter(|it| it.state() == v1::MoveState::Waiting).count()
        };
        let paused = waiting(&self.client.moves().await.unwrap());
        self.inject_fault().await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        let listed = self.client.moves().await.unwrap();
        assert!(listed.is_paused && listed.change > 0 && !listed.moves.is_empty(), "{listed:?}");
        assert!(waiting(&listed) >= paused, "{listed:?}\n{}", self.cluster.logs());
        self.cancel_and_resume(listed.change, &before).await;
    }

    /// Adds replicas, and pauses and cancels this change while the first ones are being copied.
    async fn cancel_during_copies(&mut self) {
        let before = voters(&self.client).await.unwrap();
        // At this rate, even a small replica takes some seconds.
        self.set("move_rate=1MiB").await;
        // The nodes apply a new rate once a second.
        tokio::time::sleep(Duration::from_secs(2)).await;
        self.change("set replicas=5").await;
        let started = Instant::now();
        let change = loop {
            let listed = self.client.moves().await.unwrap();
            if listed.moves.iter().any(|it| it.state() == v1::MoveState::Copying && it.copied_bytes > 0) {
                break listed.change;
            }
            assert!(started.elapsed() < scaled(WAIT_MAX), "no copy is in progress: {listed:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        self.client.control_moves(v1::MoveControl::Pause).await.unwrap();
        self.cancel_and_resume(change, &before).await;
        self.set("move_rate=unlimited").await;
    }

    async fn set(&self, setting: &str) {
        let plan = self.client.plan_change(&format!("set {setting}")).await.unwrap();
        self.client.apply_plan(&plan.id).await.unwrap();
    }

    /// Cancels a paused change, and waits until all groups have the voters that they had before it.
    async fn cancel_and_resume(&mut self, change: u64, before: &Voters) {
        println!("the change is cancelled");
        self.client.cancel_change(change).await.unwrap();
        self.client.control_moves(v1::MoveControl::Resume).await.unwrap();
        let cancelled = Instant::now();
        self.settle(&[1, 2, 3, 6, 7], 3).await;
        // The voters of group 0 are not part of any move.
        while voters(&self.client).await.unwrap() != *before {
            assert!(cancelled.elapsed() < scaled(CHANGE_MAX), "other voters than {before:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

async fn make_every_change(network: &Network) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let seed = number("RUSHKV_SEED", now);
    let mib = number("RUSHKV_TOPOLOGY_MIB", 32);
    println!("RUSHKV_SEED={seed}");
    let hosts = network.hosts().map(|host| (network.namespace(host), network.address(host))).collect();
    let cluster = Cluster::start_with(hosts, 5, "fjall", prepare).await;
    let client = connect(&cluster);
    let data = Dataset::write(&client, mib).await;
    let writes = u32::try_from(number("RUSHKV_TOPOLOGY_WRITES", 200)).unwrap();
    let load = Load::start_steady(&client, writes);
    let (random, faults, changes) = (Random::new(seed), Vec::new(), Vec::new());
    let mut scenario =
        Scenario { network, cluster, client, random, mib, fault_interval: None, faults, load, changes };
    // Let the engines merge the data that they have just received.
    tokio::time::sleep(Duration::from_secs(5 + mib / 64)).await;
    let quiet = Instant::now();
    tokio::time::sleep(QUIET).await;
    let quiet = (quiet, Instant::now());
    let quiet_latency = scenario.percentile_99(&[quiet]).expect("there were enough puts");
    println!("99th percentile of puts in quiet times: {quiet_latency:.1?}");

    // The first moves take place without faults, so that all puts count for the percentile.
    scenario.change("set replicas=5").await;
    scenario.settle(&[1, 2, 3, 4, 5], 5).await;
    if number("RUSHKV_TOPOLOGY_LATENCY_ONLY", 0) == 1 {
        return data.verify().await;
    }

    scenario.fault_interval = Some(Duration::from_secs(number("RUSHKV_TOPOLOGY_SECONDS", 10)));
    scenario.change("set replicas=3").await;
    scenario.settle(&[1, 2, 3, 4, 5], 3).await;
    // The cluster replaces the node without an operator.
    scenario.lose(4);
    scenario.settle(&[1, 2, 3, 4, 5], 3).await;
    scenario.change("leave node5").await;
    scenario.settle(&[1, 2, 3, 4], 3).await;
    let address = scenario.start_node().await;
    scenario.change(&format!("join {address}")).await;
    scenario.settle(&[1, 2, 3, 4, 6], 3).await;
    scenario.lose(3);
    let address = scenario.start_node().await;
    scenario.change(&format!("replace node4 {address}")).await;
    scenario.settle(&[1, 2, 3, 4, 6, 7], 3).await;
    scenario.change("leave node4").await;
    scenario.settle(&[1, 2, 3, 6, 7], 3).await;
    scenario.change("set replicas=5").await;
    scenario.settle(&[1, 2, 3, 6, 7], 5).await;
    scenario.change("set replicas=3").await;
    scenario.settle(&[1, 2, 3, 6, 7], 3).await;
    scenario.pause_and_cancel().await;
    scenario.cancel_during_copies().await;
    scenario.change("leave node3").await;
    scenario.settle(&[1, 2, 6, 7], 3).await;
    scenario.cluster.nodes[2].kill();

    let whole_run = (quiet.0, Instant::now());
    let moving = scenario.percentile_99(&scenario.changes);
    scenario.load.stop().await;
    let rates =
        [quiet, scenario.changes[0], whole_run].map(|period| scenario.load.calls().writes_per_second(period));
    println!(
        "puts per second, of {writes} requested: {:.0} in quiet times, {:.0} during the first moves, {:.0} overall",
        rates[0], rates[1], rates[2]
    );
    let (faults, outage) = (&scenario.faults, scaled(OUTAGE_MAX));
    let (puts, errors) = scenario.load.calls().check_errors(faults, outage);
    println!("{puts} puts and {errors} errors, {} faults", faults.len());
    scenario.load.verify(&scenario.cluster.channels()).await;
    data.verify().await;
    let is_checked = std::env::var_os("RUSHKV_TOPOLOGY_SLOWDOWN").is_some();
    let Some(moving) = moving else {
        let why = "too few puts during moves for a 99th percentile; increase RUSHKV_TOPOLOGY_MIB";
        assert!(!is_checked, "{why}");
        println!("{why}");
        return;
    };
    let slowdown = moving.as_secs_f64() / quiet_latency.as_secs_f64();
    println!(
        "99th percentile of puts during all changes: {moving:.1?}, or {slowdown:.2} times that in quiet times"
    );
    let slowdown_max = number("RUSHKV_TOPOLOGY_SLOWDOWN", u64::MAX) as f64;
    assert!(slowdown <= slowdown_max, "puts are {slowdown:.2} times slower; the limit is {slowdown_max}");
}

#[test]
fn data_survives_every_change_under_faults() {
    let network = Network::new("top", 7);
    network.run(|| make_every_change(&network));
}

/// No other node can take over the replicas of the missing one, so nothing may change until it returns.
#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_wait_for_one_that_is_away() {
    let prepare = |node: Daemon| node.env(REPLACE_AFTER, "5s");
    let mut cluster = Cluster::start_with(Vec::new(), 3, "sled", prepare).await;
    let client = connect(&cluster);
    let data = Dataset::write(&client, 4).await;
    let mut load = Load::start_steady(&client, 50);
    let before = voters(&client).await.unwrap();
    assert!(before.values().all(|nodes| nodes.len() == 3), "{before:?}");
    let failed = Instant::now();
    cluster.nodes[2].kill();
    let mut reported = None;
    while failed.elapsed() < Duration::from_secs(number("RUSHKV_TOPOLOGY_AWAY_SECONDS", 30)) {
        assert_eq!(voters(&client).await.unwrap(), before);
        let problems = client.cluster_info().await.unwrap().problems;
        reported = problems.into_iter().find(|problem| problem.reason == "NODE_AWAY").or(reported);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let problem = reported.expect("the problem is reported").message;
    assert!(problem.contains("node3 is away") && problem.contains("add a node"), "{problem}");
    let stuck = client.moves().await.unwrap().moves;
    assert!(stuck.len() == 8 && stuck.iter().all(|it| it.problem.contains("add a node")), "{stuck:?}");

    let returned = Instant::now();
    cluster.nodes[2].start();
    cluster.wait_until_serving().await;
    cluster.wait_until_caught_up(2).await;
    println!("node3 has caught up after {:?}", returned.elapsed());
    while client.cluster_info().await.unwrap().problems.iter().any(|problem| problem.reason == "NODE_AWAY") {
        assert!(returned.elapsed() < scaled(WAIT_MAX), "node3 still counts as away\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(voters(&client).await.unwrap(), before);
    load.stop().await;
    load.calls().check_errors(&[failed, returned], scaled(OUTAGE_MAX));
    load.verify(&cluster.channels()).await;
    data.verify().await;
}
