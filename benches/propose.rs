//! Measures writes through a complete node in this process, without RPC. Each write is proposed, fsynced, applied and
//! acknowledged. The difference from the results of `rushkv-cli bench` is the cost of the network and the client.
//!
//! Run it with `cargo bench --bench propose`. The data is stored in `RUSHKV_BENCH_DIR`, or in the system's temporary
//! directory. The directory must be on a disk, not in memory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use rushkv::cluster::options::{BootstrapOptions, Options, Security};
use rushkv::kv::Write;
use rushkv::meta::Settings;
use rushkv::node::Node;
use rushkv::replicas::memory::Memory;
use rushkv::storage::Kind;

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 128;

/// Timeout for opening the node, for each write, and for stopping the node.
const WAIT_MAX: Duration = Duration::from_secs(30);

fn directory() -> tempfile::TempDir {
    match std::env::var_os("RUSHKV_BENCH_DIR") {
        Some(dir) => tempfile::tempdir_in(dir),
        None => tempfile::tempdir(),
    }
    .expect("can't create a temporary directory")
}

/// Opens a node with the default number of partitions, and waits until it is the leader of all of them.
async fn open(dir: &tempfile::TempDir, engine: Kind) -> Arc<Node> {
    let options = Options {
        name: "bench".into(),
        advertise_addr: "localhost:8080".into(),
        peers: Vec::new(),
        data_dir: dir.path().join("data"),
        zone: String::new(),
        weight: 1,
        engine,
        memory: Memory::default(),
        is_newly_secured: false,
        bootstrap: BootstrapOptions {
            cluster_name: "bench".into(),
            replicas: 3,
            partitions: 8,
            settings: Settings::default(),
        },
        disk_reserve_bytes: 0,
        security: Security::default(),
    };
    let node = Node::open(options, &prometheus::Registry::new()).await.expect("can't open the node");
    let started = Instant::now();
    while !node.status.problems().is_empty() {
        assert!(started.elapsed() < WAIT_MAX, "not ready: {:?}", node.status.problems());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    node
}

/// Returns a value that can't be compressed.
fn value(seed: u64) -> Bytes {
    let mut state = seed;
    let words = (0..VALUE_BYTES / 8).flat_map(|_| {
        state = next(state);
        (state ^ (state >> 29)).to_le_bytes()
    });
    words.collect()
}

fn next(state: u64) -> u64 {
    state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407)
}

/// Runs a client that starts each write as soon as the previous one is acknowledged.
async fn write(node: Arc<Node>, client: u64, count: u64) {
    let mut state = client.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    for _ in 0..count {
        state = next(state);
        let op = Write::put(format!("bench:{}", (state >> 32) % KEYS), value(state));
        node.router.write(op, tokio::time::Instant::now() + WAIT_MAX).await.expect("the write failed");
    }
}

fn propose(criterion: &mut Criterion) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("can't start the runtime");
    for engine in [Kind::Fjall, Kind::Sled] {
        let dir = directory();
        let node = runtime.block_on(open(&dir, engine));
        let mut group = criterion.benchmark_group(format!("propose {engine}"));
        group.throughput(Throughput::Elements(1));
        for clients in [1_u64, 64, 256] {
            group.bench_function(BenchmarkId::from_parameter(clients), |bencher| {
                bencher.iter_custom(|iterations| {
                    let each = iterations.div_ceil(clients);
                    let started = Instant::now();
                    runtime.block_on(async {
                        let tasks: Vec<_> = (0..clients)
                            .map(|client| tokio::spawn(write(node.clone(), client, each)))
                            .collect();
                        for task in tasks {
                            task.await.expect("a client panicked");
                        }
                    });
                    // Correct for rounding: more writes may have been executed than requested.
                    started.elapsed().mul_f64(iterations as f64 / (each * clients) as f64)
                });
            });
        }
        group.finish();
        let deadline = tokio::time::Instant::now() + WAIT_MAX;
        runtime.block_on(node.shutdown(deadline)).expect("can't stop the node");
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2));
    targets = propose
}
criterion_main!(benches);
