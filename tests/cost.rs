//! Measures the cost of a put and of a get in allocations, log bytes and fsyncs. The results depend little on the
//! speed of the machine.
//!
//! A client in another process makes a fixed number of calls, and then twice as many. Both runs include the same
//! overhead for starting, preparing data and stopping, so the difference between them is the cost of the calls alone.
//! Nodes also allocate for periodic work, such as heartbeats. This grows with the duration of a run, and is subtracted.

#![allow(clippy::unwrap_used)] // a panic fails the test

use std::alloc::System;
use std::ops::RangeInclusive;
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{GetRequest, OverviewRequest, PutRequest};
use rushkv::storage::Kind;
use rushkv_testkit::in_process::TestNode;
use rushkv_testkit::metrics;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tonic::transport::Channel;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Makes the tests run one at a time, because the allocator counts the allocations of the whole process.
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

const CALLS: u64 = 1500;

/// Number of keys that the calls use. All of them have the same length.
const KEYS: u64 = 100;

/// Duration of one measurement of idle nodes. Most of their periodic work runs at least once a second.
const IDLE_TIME: Duration = Duration::from_secs(1);

/// The total cost of a number of calls, on all nodes together.
#[derive(Debug, Clone, Copy)]
struct Cost {
    allocations: f64,
    allocated_bytes: f64,
    wal_bytes: f64,
    fsyncs: f64,
}

async fn count(nodes: &[TestNode]) -> Cost {
    let (mut wal_bytes, mut fsyncs) = (0, 0);
    for node in nodes {
        let port = node.http.port();
        wal_bytes += metrics::sample(port, "rushkv_wal_written_bytes_total").await;
        fsyncs += metrics::sample(port, "rushkv_wal_fsync_duration_seconds_count").await;
    }
    Cost { wal_bytes: wal_bytes as f64, fsyncs: fsyncs as f64, ..allocated() }
}

/// Returns only the allocations so far. Unlike [`count`], this allocates nothing itself.
fn allocated() -> Cost {
    let stats = ALLOCATOR.stats();
    Cost {
        allocations: (stats.allocations + stats.reallocations) as f64,
        allocated_bytes: stats.bytes_allocated as f64,
        wal_bytes: 0.0,
        fsyncs: 0.0,
    }
}

/// Measures the allocations per second while the nodes receive no calls.
async fn idle_cost() -> Cost {
    let measure = || async {
        let (before, started) = (allocated(), Instant::now());
        tokio::time::sleep(IDLE_TIME).await;
        let seconds = started.elapsed().as_secs_f64();
        allocated().zip(before, |after, before| (after - before) / seconds)
    };
    // Use the lower result. Work that is left over from earlier calls would otherwise hide a part of their cost.
    let first = measure().await;
    first.zip(measure().await, f64::min)
}

impl Cost {
    fn zip(self, other: Cost, combine: impl Fn(f64, f64) -> f64) -> Cost {
        Cost {
            allocations: combine(self.allocations, other.allocations),
            allocated_bytes: combine(self.allocated_bytes, other.allocated_bytes),
            wal_bytes: combine(self.wal_bytes, other.wal_bytes),
            fsyncs: combine(self.fsyncs, other.fsyncs),
        }
    }
}

/// A client process that makes one call after another.
#[derive(Debug, Clone, Copy)]
enum Client {
    /// `rushkv-cli`, whose calls share a stream
    Cli,
    /// A generated gRPC client, which opens a stream for each call
    Generated,
}

/// Environment variable that turns `generated_clients_stay_within_bounds` into the generated client. It contains the
/// address of a node, the kind of call, and the number of calls.
const CLIENT_CALLS: &str = "RUSHKV_TEST_CLIENT_CALLS";

impl Client {
    fn command(self, node: &TestNode, work: &str, calls: u64) -> Command {
        let (server, calls, keys) = (node.grpc.to_string(), calls.to_string(), KEYS.to_string());
        match self {
            Client::Cli => {
                let program = rushkv_testkit::program("rushkv-cli");
                let mut command = Command::new(program);
                command.args([
                    "-s", &server, "bench", work, "-n", &calls, "-d", "5m", "-c", "1", "--keys", &keys,
                    "--keep", "--reuse",
                ]);
                command
            }
            Client::Generated => {
                let mut command = Command::new(std::env::current_exe().unwrap());
                command.args(["--exact", "slow::generated_clients_stay_within_bounds", "--nocapture"]);
                command.env(CLIENT_CALLS, format!("{server} {work} {calls}"));
                command
            }
        }
    }
}

/// Makes the calls that [`CLIENT_CALLS`] describes.
async fn run_generated_client(description: &str) {
    let words: Vec<&str> = description.split(' ').collect();
    let [server, work, calls] = words[..] else { panic!("malformed description: {description}") };
    let channel = Channel::from_shared(format!("http://{server}")).unwrap().connect().await.unwrap();
    let mut client = KvClient::new(channel);
    for number in 0..calls.parse::<u64>().unwrap() {
        let key = Bytes::from(format!("cost:{:010}", number % KEYS));
        match work {
            "put" => {
                let request = PutRequest { key, value: vec![b'v'; 128].into(), ..Default::default() };
                client.put(request).await.unwrap();
            }
            "get" => {
                let response = client.get(GetRequest { key, ..Default::default() }).await.unwrap();
                assert!(response.into_inner().record.is_some(), "the puts have written all keys");
            }
            _ => panic!("unknown kind of call: {work}"),
        }
    }
}

/// Makes calls, and returns their total cost and how many seconds they took.
async fn run(nodes: &[TestNode], entry: &TestNode, client: Client, work: &str, calls: u64) -> (Cost, f64) {
    let before = count(nodes).await;
    let started = Instant::now();
    let mut command = client.command(entry, work, calls);
    let ran = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    let printed = [ran.stdout, ran.stderr].concat();
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&printed));
    (count(nodes).await.zip(before, |after, before| after - before), started.elapsed().as_secs_f64())
}

/// Measures the cost of one call that the client sends to the node `entry`.
async fn cost(nodes: &[TestNode], entry: &TestNode, client: Client, work: &str) -> Cost {
    // Warm up first, so that allocations that happen only once are not counted.
    run(nodes, entry, client, work, CALLS).await;
    let (once, once_seconds) = run(nodes, entry, client, work, CALLS).await;
    let (twice, twice_seconds) = run(nodes, entry, client, work, 2 * CALLS).await;
    let (total, seconds) = (twice.zip(once, |twice, once| twice - once), twice_seconds - once_seconds);
    let idle = idle_cost().await;
    let of_one = total.zip(idle, |total, idle| (total - idle * seconds) / CALLS as f64);
    println!("{client:?}, {} nodes, {work}: {of_one:?} in {seconds:.1} s; idle: {idle:?}", nodes.len());
    of_one
}

/// Measures the cost of one call that the entry node forwards to the leader.
async fn forwarded_cost(nodes: &[TestNode], work: &str) -> Cost {
    // If the leadership moves to the entry node, the node runs some of the calls. In that case, measure again.
    for _ in 0..5 {
        let mut client = ClusterClient::new(nodes[0].channel().await);
        let partitions = client.overview(OverviewRequest {}).await.unwrap().into_inner().partitions;
        let entry = nodes.iter().find(|node| node.node.view.name() != partitions[0].leader).unwrap();
        let run_by_entry =
            || metrics::sample(entry.http.port(), "rushkv_routing_calls_total{target=\"local\"}");
        let before = run_by_entry().await;
        let cost = cost(nodes, entry, Client::Generated, work).await;
        if run_by_entry().await == before {
            return cost;
        }
    }
    panic!("the leadership kept moving");
}

/// Upper bounds for one call. They are about 15 % above the measurements on a machine that is overloaded threefold. On
/// such a machine, data arrives in more and smaller parts. Lower the bounds when calls get cheaper.
struct Bound {
    put_allocations: f64,
    put_allocated_bytes: f64,
    get_allocations: f64,
    get_allocated_bytes: f64,
}

const FJALL: Bound = Bound {
    put_allocations: 115.0,
    put_allocated_bytes: 25_500.0,
    get_allocations: 21.0,
    get_allocated_bytes: 6_700.0,
};

const SLED: Bound = Bound {
    put_allocations: 145.0,
    put_allocated_bytes: 35_000.0,
    get_allocations: 21.0,
    get_allocated_bytes: 6_700.0,
};

const GENERATED: Bound = Bound {
    put_allocations: 250.0,
    put_allocated_bytes: 50_000.0,
    get_allocations: 120.0,
    get_allocated_bytes: 30_000.0,
};

/// The cost on all three nodes.
const FORWARDED: Bound = Bound {
    put_allocations: 1500.0,
    put_allocated_bytes: 300_000.0,
    get_allocations: 1000.0,
    get_allocated_bytes: 200_000.0,
};

/// Expected cost of a put on each node: a log record with a key of 15 bytes, a value of 128 bytes and metadata, and
/// exactly one fsync.
const PUT_WAL_BYTES: f64 = 265.0;
const PUT_FSYNCS: RangeInclusive<f64> = 0.98..=1.02;

/// Size of a request id, which the client library adds, and of the term in which the leader received it.
const REQUEST_WAL_BYTES: f64 = 20.0;

/// Expected number of fsyncs for a put on three nodes. A put waits for the leader and for one follower. If the other
/// follower is slower, it can write the entries of several puts together.
const PUT_FSYNCS_REPLICATED: RangeInclusive<f64> = 1.98..=3.06;

fn is_at_most(what: &str, measured: f64, bound: f64) {
    assert!(measured <= bound, "{what}: {measured:.1}; the limit is {bound}");
}

impl Bound {
    /// Checks the cost of a put and of a get.
    fn check(&self, what: &str, put: Cost, get: Cost) {
        is_at_most(&format!("{what}: allocations of a put"), put.allocations, self.put_allocations);
        is_at_most(&format!("{what}: allocated for a put"), put.allocated_bytes, self.put_allocated_bytes);
        is_at_most(&format!("{what}: allocations of a get"), get.allocations, self.get_allocations);
        is_at_most(&format!("{what}: allocated for a get"), get.allocated_bytes, self.get_allocated_bytes);
        assert!(get.fsyncs.abs() < 0.02, "{what}: {} fsyncs for a get", get.fsyncs);
    }
}

async fn check_one_node(engine: Kind, client: Client, bound: &Bound) {
    let dir = tempfile::tempdir().unwrap();
    let node = [TestNode::start(dir.path(), engine).await];
    let put = cost(&node, &node[0], client, "put").await;
    let get = cost(&node, &node[0], client, "get").await;
    let what = format!("{engine}, {client:?}");
    assert!(PUT_FSYNCS.contains(&put.fsyncs), "{what}: {} fsyncs for a put", put.fsyncs);
    let wal_bytes = match client {
        Client::Cli => PUT_WAL_BYTES + REQUEST_WAL_BYTES,
        Client::Generated => PUT_WAL_BYTES,
    };
    is_at_most(&format!("{what}: bytes of the log for a put"), put.wal_bytes, wal_bytes);
    bound.check(&what, put, get);
    let [node] = node;
    node.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cost_per_call_stays_within_bounds() {
        let _turn = TURN.lock().await;
        check_one_node(Kind::Fjall, Client::Cli, &FJALL).await;
        check_one_node(Kind::Sled, Client::Cli, &SLED).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn generated_clients_stay_within_bounds() {
        if let Ok(description) = std::env::var(CLIENT_CALLS) {
            return run_generated_client(&description).await;
        }
        let _turn = TURN.lock().await;
        check_one_node(Kind::Fjall, Client::Generated, &GENERATED).await;

        let dir = tempfile::tempdir().unwrap();
        let nodes = TestNode::start_cluster(dir.path(), Kind::Fjall).await;
        let put = forwarded_cost(&nodes, "put").await;
        let get = forwarded_cost(&nodes, "get").await;
        assert!(PUT_FSYNCS_REPLICATED.contains(&put.fsyncs), "forwarded: {} fsyncs for a put", put.fsyncs);
        is_at_most("forwarded: bytes of the logs for a put", put.wal_bytes, 3.0 * PUT_WAL_BYTES);
        FORWARDED.check("forwarded", put, get);
        for node in nodes {
            node.stop().await;
        }
    }
}
