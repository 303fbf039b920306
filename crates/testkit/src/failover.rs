//! Kills and restarts nodes under load. Writes must continue, no acknowledged write may be lost, and killed nodes must
//! catch up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tonic::transport::Channel;

use crate::cluster::{Cluster, put, wait_for_writes};
use crate::load::Load;

const WRITERS: u32 = 8;

/// Longest acceptable pauses until writes succeed in every partition: the median and the maximum.
#[derive(Debug, Clone, Copy)]
pub struct PauseLimits {
    pub median: Duration,
    pub worst: Duration,
}

/// Kills one node after the other under a checked load. No acknowledged write may be lost, and no read may be stale.
/// Each killed node must catch up.
pub async fn kill_one_at_a_time(engine: &'static str, times: usize, limits: PauseLimits) {
    let mut cluster = Cluster::start(3, engine).await;
    let mut load = Load::new("failover", WRITERS);
    load.run_on(&cluster.channels());
    let mut pauses = Vec::new();
    for round in 0..times {
        let victim = round % 3;
        cluster.wait_until_leading(victim).await;
        load.advance(8).await;
        cluster.nodes[victim].kill();
        pauses.push(wait_for_writes(&cluster.channels()).await);
        load.verify(&cluster.channels()[..1]).await;
        cluster.nodes[victim].start();
        cluster.wait_until_serving().await;
        cluster.wait_until_caught_up(victim).await;
        // Connect to the restarted node again.
        load.run_on(&cluster.channels());
        load.verify(&[cluster.nodes[victim].channel()]).await;
    }
    load.stop().await;
    load.verify(&cluster.channels()).await;
    pauses.sort();
    let (median, worst) = (pauses[times / 2], pauses[times - 1]);
    let writes = load.acknowledged();
    println!(
        "{engine}: {times} kills, {writes} writes acknowledged and found, writes resumed after {median:?} (median), \
         {worst:?} (maximum)"
    );
    assert!(median <= limits.median && worst <= limits.worst, "{pauses:?} exceeds {limits:?}");
}

/// Kills all nodes simultaneously under load.
pub async fn kill_all_nodes(engine: &'static str, times: usize) {
    let mut cluster = Cluster::start(3, engine).await;
    let mut load = Load::new("failover", WRITERS);
    load.run_on(&cluster.channels());
    for _ in 0..times {
        load.advance(8).await;
        for node in &mut cluster.nodes {
            node.kill();
        }
        for node in &mut cluster.nodes {
            node.start();
        }
        cluster.wait_until_serving().await;
        load.run_on(&cluster.channels());
        load.verify(&cluster.channels()[1..2]).await;
    }
    load.stop().await;
    load.verify(&cluster.channels()).await;
    let writes = load.acknowledged();
    println!("{engine}: all nodes killed {times} times, {writes} writes acknowledged and found");
}

/// Stops and restarts one node after the other, while the remaining nodes receive writes for every partition. No write
/// may fail, and the longest write during each stop must stay within `limits`.
pub async fn rolling_restart(engine: &'static str, times: usize, limits: PauseLimits) {
    let mut cluster = Cluster::start(3, engine).await;
    let keys = cluster.keys_of_all_partitions().await;
    let (mut count, mut pauses) = (0, Vec::new());
    for round in 0..times {
        let victim = round % 3;
        cluster.wait_until_leading(victim).await;
        let others: Vec<Channel> =
            (0..3).filter(|at| *at != victim).map(|at| cluster.nodes[at].channel()).collect();
        let stop = Arc::new(AtomicBool::new(false));
        // Start two writers for each partition, which use different nodes.
        let writers =
            keys.iter().flat_map(|key| others.iter().map(move |channel| (key.clone(), channel.clone())));
        let writers = writers.map(|(key, channel)| {
            let stop = stop.clone();
            tokio::spawn(async move {
                let (mut longest, mut count) = (Duration::ZERO, 0);
                while !stop.load(Ordering::Relaxed) {
                    let started = Instant::now();
                    put(&channel, &key, "v").await.expect("no write fails during a planned stop");
                    longest = longest.max(started.elapsed());
                    count += 1;
                }
                (longest, count)
            })
        });
        let writers: Vec<_> = writers.collect();
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(cluster.nodes[victim].stop(), Some(0), "{}", cluster.nodes[victim].log());
        tokio::time::sleep(Duration::from_millis(300)).await;
        stop.store(true, Ordering::Relaxed);
        let mut longest = Duration::ZERO;
        for writer in writers {
            let (duration, written): (Duration, u64) = writer.await.unwrap_or_else(|error| {
                panic!("round {round}, stopping node {victim}: {error}\n{}", cluster.logs())
            });
            (longest, count) = (longest.max(duration), count + written);
        }
        pauses.push(longest);
        let log = cluster.nodes[victim].log();
        let failures =
            ["no replica has taken over the leadership in time", "leadership was not transferred in time"];
        assert!(!failures.iter().any(|failure| log.contains(failure)), "{log}");
        cluster.nodes[victim].start();
        cluster.wait_until_serving().await;
    }
    pauses.sort();
    let (median, worst) = (pauses[times / 2], pauses[times - 1]);
    println!(
        "{engine}: {times} stops, {count} writes, none failed; longest write per stop: {median:?} (median), {worst:?} \
         (maximum)"
    );
    assert!(median <= limits.median && worst <= limits.worst, "{pauses:?} exceeds {limits:?}");
}
