//! Expires many keys in the same second. Compares the latency of other calls before the expiry and while the expired
//! keys are being removed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use rushkv_client::Client;
use rushkv_client::{Precondition, Write};
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until};

use crate::cluster::{Cluster, WAIT_MAX};
use crate::process::Daemon;
use crate::time_limits::{checks_latency, scaled};

/// Size of each value, which is typical for a session.
const VALUE_BYTES: usize = 100;

/// Number of keys in a batch, and of batches in flight.
const BATCH_KEYS: usize = 256;
const BATCHES: usize = 16;

/// How long to measure latencies before the keys expire.
const MEASURED: Duration = Duration::from_secs(15);

/// Time between the last write of an expiring key and the measurement, so that the engines can merge their files.
const REST: Duration = Duration::from_secs(5);

/// Number of clients whose calls are measured, and how long each one pauses between puts.
const PROBES: usize = 8;
const PAUSE: Duration = Duration::from_millis(2);

/// All expired keys must be removed within this time.
const REMOVED_WITHIN: Duration = Duration::from_secs(60);

/// The maximum factor by which the 99th percentile latency may rise while the keys are being removed.
const SLOWER_MAX: u32 = 2;

pub async fn expire_together(keys: usize, nodes: usize) {
    let cluster = Cluster::start(nodes, "fjall").await;
    let addresses: Vec<String> = cluster.nodes.iter().map(Daemon::address).collect();
    let client = Client::builder().endpoint(&addresses.join(",")).timeout(WAIT_MAX).build().unwrap();
    let later = Instant::now() + Duration::from_hours(1);
    // Write a tenth of the keys first, to estimate how long it takes to write all of them.
    let started = Instant::now();
    write(&client, keys.div_ceil(10), later).await;
    let expires = Instant::now() + started.elapsed() * 20 + REST + MEASURED;
    write(&client, keys, expires).await;
    let measured_from = expires - MEASURED;
    assert!(
        Instant::now() < measured_from,
        "the last keys were written much more slowly than the first ones"
    );
    sleep_until(measured_from.into()).await;
    assert_eq!(key_count(&client).await, keys as u64);
    let probes = Probes::start(&client);
    sleep_until(expires.into()).await;
    let before = probes.stop().await;

    let probes = Probes::start(&client);
    loop {
        let left = key_count(&client).await;
        if left <= PROBES as u64 {
            break;
        }
        let is_late = expires.elapsed() > scaled(REMOVED_WITHIN);
        assert!(!is_late, "{left} keys are left\n{}", cluster.logs());
        sleep(Duration::from_millis(250)).await;
    }
    let removed = expires.elapsed();
    let after = probes.stop().await;
    println!("{keys} keys were removed within {removed:?}");
    for ((call, before), after) in ["puts", "gets"].into_iter().zip(before).zip(after) {
        println!("p99 of {call}: {before:?} before, {after:?} during the removal");
        if checks_latency() {
            assert!(after <= before * SLOWER_MAX, "p99 of {call}: {before:?} before, then {after:?}");
        }
    }
}

/// Writes the first `keys` keys, which expire at the same time.
async fn write(client: &Client, keys: usize, expires: Instant) {
    let batches = (0..keys).step_by(BATCH_KEYS).map(|first| async move {
        let started = Instant::now();
        loop {
            let ttl = Some(expires.saturating_duration_since(Instant::now()));
            let put = |number: usize| {
                Write::put_with(
                    format!("session:{number}"),
                    vec![b'x'; VALUE_BYTES],
                    rushkv_client::PutOptions { precondition: Precondition::None, ttl },
                )
            };
            let ops: Vec<Write> = (first..keys.min(first + BATCH_KEYS)).map(put).collect();
            let written = client.batch_write(&ops).await;
            if matches!(&written, Ok(outcomes) if outcomes.iter().all(Result::is_ok)) {
                return;
            }
            assert!(started.elapsed() < WAIT_MAX, "the keys can't be written: {written:?}");
        }
    });
    futures_util::stream::iter(batches).buffer_unordered(BATCHES).collect::<Vec<()>>().await;
}

/// Returns the number of keys, including expired ones that are not removed yet.
async fn key_count(client: &Client) -> u64 {
    let partitions = client.partitions().await.unwrap();
    partitions.iter().map(|partition| partition.key_count).sum()
}

/// Clients that write and read keys that do not expire.
struct Probes {
    is_over: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<[Vec<Duration>; 2]>>,
}

impl Probes {
    fn start(client: &Client) -> Probes {
        let is_over = Arc::new(AtomicBool::new(false));
        let probe = |number: usize| {
            let (client, is_over) = (client.clone(), Arc::clone(&is_over));
            tokio::spawn(async move {
                let key = format!("probe:{number}");
                let mut latencies = [Vec::new(), Vec::new()];
                while !is_over.load(Ordering::Relaxed) {
                    let began = Instant::now();
                    client.put(key.clone(), "x").await.unwrap();
                    latencies[0].push(began.elapsed());
                    let began = Instant::now();
                    client.get(key.clone()).await.unwrap();
                    latencies[1].push(began.elapsed());
                    sleep(PAUSE).await;
                }
                latencies
            })
        };
        let tasks = (0..PROBES).map(probe).collect();
        Probes { is_over, tasks }
    }

    /// Returns the 99th percentile latencies for puts and gets.
    async fn stop(self) -> [Duration; 2] {
        self.is_over.store(true, Ordering::Relaxed);
        let mut all = [Vec::new(), Vec::new()];
        for task in self.tasks {
            for (all, latencies) in all.iter_mut().zip(task.await.unwrap()) {
                all.extend(latencies);
            }
        }
        all.map(|mut latencies| {
            latencies.sort_unstable();
            let at = |permille: usize| latencies[latencies.len() * permille / 1000];
            println!(
                "{} calls: p50 {:.1?}, p90 {:.1?}, p99.9 {:.1?}",
                latencies.len(),
                at(500),
                at(900),
                at(999)
            );
            latencies[latencies.len() * 99 / 100]
        })
    }
}
