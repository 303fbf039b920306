//! Partitions split under a load that checks every response: while one node grows to three and to six with default settings,
//! and while a node loses power at each step of a split.
//!
//! `RUSHKV_LONG_GROWTH_MIB` (10) sets the amount of data, and `RUSHKV_LONG_GROWTH_RATE` (100) the writes per second.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use rushkv_client::error::{Happened, Result};
use rushkv_client::{Client, EventKind, Keys, ScanOptions, Txn, Update, Write};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX};
use rushkv_testkit::faulty_disk::FaultyDisk;
use rushkv_testkit::process::Daemon;
use rushkv_testkit::tools::ok;
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, sleep, timeout};

use crate::backup_long::{client, ctl, value};

const SECOND: Duration = Duration::from_secs(1);
const WRITERS: u64 = 32;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(format!("RUSHKV_LONG_GROWTH_{name}")).map_or(default, |text| text.parse().unwrap())
}

async fn fill(client: &Client, mib: u64) {
    for at in 0..mib {
        let batch: Vec<_> =
            (at * 1024..(at + 1) * 1024).map(|it| Write::put(format!("d{it:09}"), value(it))).collect();
        assert!(client.batch_write(&batch).await.unwrap().iter().all(Result::is_ok));
    }
}

async fn check_data(client: &Client, mib: u64) {
    let (mut records, mut count) = (client.scan(ScanOptions::prefix("d")), 0);
    while let Some(record) = records.try_next().await.unwrap() {
        assert!(
            record.key == format!("d{count:09}") && record.value == value(count),
            "{count}: {:?}",
            record.key
        );
        count += 1;
    }
    assert_eq!(count, mib * 1024);
}

/// Adds to a counter, alone and in transactions. Returns its value, and the start and duration of each slow write.
async fn count(
    client: Client,
    writer: u64,
    has_faults: bool,
    stop: Arc<AtomicBool>,
) -> (i64, Vec<(Instant, Duration)>) {
    let (key, mut sum, mut revision, mut slow) = (format!("c{{{writer}}}"), 0, 0, Vec::new());
    let mut pace = interval(SECOND * WRITERS as u32 / setting("RATE", 100) as u32);
    while !stop.load(Relaxed) {
        pace.tick().await;
        let (started, add) = (Instant::now(), Write::add(key.clone(), 1));
        let written = match sum % 4 {
            0 => client
                .txn(Txn::default().then(add).then(Write::add(format!("t{{{writer}}}"), 1)))
                .await
                .map(|it| it.revision),
            _ => client.write(add).await.map(|it| it.revision),
        };
        slow.extend(Some((started, started.elapsed())).filter(|(_, took)| *took > SECOND / 20));
        let version =
            async || client.get(key.clone()).await.unwrap().map_or(0, |it| it.version.cast_signed());
        match written {
            Ok(new) => {
                assert!(std::mem::replace(&mut revision, new) < new, "a revision has gone back");
                sum += 1;
                assert!(sum % 3 > 0 || version().await == sum, "{key} is not {sum}");
            }
            Err(error) => {
                assert!(has_faults && error.happened() == Happened::Unknown, "{error}");
                let found = version().await;
                assert!((sum..=sum + 1).contains(&found));
                sum = found;
            }
        }
    }
    (sum, slow)
}

/// Holds locks in turn, and checks that keys expire neither early nor never.
async fn lock_and_expire(client: Client, number: u64, stop: Arc<AtomicBool>) {
    let (key, mut token) = (format!("e{number}"), 0);
    while !stop.load(Relaxed) {
        let lock = client.lock(format!("l{number}"), 10 * SECOND).await.unwrap();
        assert!(std::mem::replace(&mut token, lock.fencing_token()) < token);
        let started = Instant::now();
        client.write(Write::add_with(key.clone(), 1, Some(3 * SECOND))).await.unwrap();
        while client.exists(key.clone()).await.unwrap() {
            assert!(started.elapsed() < WAIT_MAX, "{key} does not expire");
            sleep(SECOND / 10).await;
        }
        assert!(started.elapsed() >= 3 * SECOND, "{key} has expired early");
        lock.release().await.unwrap();
    }
}

/// Returns the number of events up to the key `c-end`, and a second after it.
async fn watch(client: &Client) -> JoinHandle<u64> {
    let (mut watch, mut versions) = (client.watch(Keys::prefix("c")).await.unwrap(), BTreeMap::new());
    assert!(matches!(watch.try_next().await, Ok(Some(Update::Synced))));
    tokio::spawn(async move {
        while let Ok(update) = timeout(
            if versions.contains_key(&b"c-end"[..]) { 3 * SECOND } else { WAIT_MAX },
            watch.try_next(),
        )
        .await
        {
            let Ok(Some(Update::Events(events))) = update else { panic!("the watcher got {update:?}") };
            for event in events {
                let before = versions.insert(event.record.key, event.record.version).unwrap_or(0);
                assert_eq!((event.kind, event.record.version), (EventKind::Put, before + 1));
            }
        }
        versions.values().sum::<u64>() - 1
    })
}

/// Waits for this many partitions, and for all moves. Returns the moments at which the number rose.
async fn settle(client: &Client, partitions: u32) -> Vec<Instant> {
    let (started, mut known, mut switches) =
        (Instant::now(), client.cluster_info().await.unwrap().partition_count, Vec::new());
    loop {
        sleep(SECOND / 4).await;
        let (count, moves) =
            (client.cluster_info().await.unwrap().partition_count, client.moves().await.unwrap().moves);
        switches.extend((count > known).then(Instant::now));
        known = known.max(count);
        if count == partitions && moves.is_empty() {
            return switches;
        }
        assert!(started.elapsed() < 20 * WAIT_MAX, "{count} partitions: {moves:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_grows_to_six() {
    let (mib, stop, dir) =
        (setting("MIB", 10), Arc::new(AtomicBool::new(false)), tempfile::tempdir().unwrap());
    let auto = |node: Daemon| node.env("RUSHKV__CLUSTER__PARTITIONS", "auto");
    let mut cluster = Cluster::start_with(Vec::new(), 1, "fjall", auto).await;
    let (writer, url) = (client(&cluster), dir.path().to_str().unwrap());
    fill(&writer, mib).await;
    let watcher = watch(&writer).await;
    let counters: Vec<_> =
        (0..WRITERS).map(|it| tokio::spawn(count(writer.clone(), it, false, stop.clone()))).collect();
    let lockers: Vec<_> =
        (0..8).map(|it| tokio::spawn(lock_and_expire(writer.clone(), it, stop.clone()))).collect();
    let (mut runner, started, mut switches) =
        (ctl(&cluster, &["backup", "run", url]), Instant::now(), Vec::new());
    for (nodes, partitions) in [(3, 4), (6, 8)] {
        while cluster.nodes.len() < nodes {
            cluster.grow().await;
        }
        switches.extend(settle(&writer, partitions).await);
        println!("{nodes} nodes have {partitions} partitions after {:?}", started.elapsed());
    }
    stop.store(true, Relaxed);
    let (mut writes, mut slow) = (0, Vec::new());
    for counter in counters {
        let (sum, times) = counter.await.unwrap();
        writes += sum;
        slow.extend(times);
    }
    let longest_near = |at: &Instant| {
        slow.iter().filter(|it| (*at - SECOND..*at + SECOND / 4).contains(&it.0)).map(|it| it.1).max()
    };
    let (near, longest) =
        (switches.iter().map(longest_near).collect::<Vec<_>>(), slow.iter().map(|it| it.1).max());
    println!("{writes} writes; the longest above 50 ms took {longest:?}, and at each switch {near:?}");
    futures_util::future::try_join_all(lockers).await.unwrap();
    writer.put("c-end", "").await.unwrap();
    assert_eq!(watcher.await.unwrap(), writes as u64);
    check_data(&writer, mib).await;
    cluster.compare_replicas().await;
    let growths = writer.audit_log().await.unwrap().into_iter().filter(|it| it.change.starts_with("split"));
    assert_eq!(growths.count(), 2, "nodes that join one by one cause one round of splits");
    let list = || -> serde_json::Value {
        serde_json::from_str(&ok(ctl(&cluster, &["backup", "list", url]).wait_with_output().unwrap()))
            .unwrap()
    };
    // The next point may be from a cut before the last write.
    for _ in 0..2 {
        let (before, started) = (list(), Instant::now());
        while list()[0]["to"] == before[0]["to"] {
            assert!(started.elapsed() < WAIT_MAX, "there is no new point: {before}");
            sleep(SECOND).await;
        }
    }
    runner.kill().unwrap();
    runner.wait().unwrap();
    let listed = list();
    println!("{listed}");
    // On a slow machine, a point can be late, which the list shows in a row without a backup.
    let backups = listed.as_array().unwrap().iter().filter(|row| !row["backup"].is_null());
    assert_eq!(backups.count(), 1, "the copy has started again: {listed}");
    drop(cluster);
    for point in ["from", "to"] {
        let restored = Cluster::start(1, "fjall").await;
        ok(ctl(&restored, &["restore", url, "--at", listed[0][point].as_str().unwrap()])
            .wait_with_output()
            .unwrap());
        check_data(&client(&restored), mib).await;
        assert_eq!(client(&restored).exists("c-end").await.unwrap(), point == "to");
    }
}

/// The node has the only copy, so each lost write would show.
async fn lose_power_at_each_step(engine: &'static str) {
    let (mut disk, logs) = (FaultyDisk::new(2048), tempfile::tempdir().unwrap());
    let mut node = Daemon::new(&disk.path().join("data"), engine)
        .log_to(&logs.path().join("log"))
        .env("RUSHKV__CLUSTER__PARTITIONS", "1");
    let (client, stop) =
        (Client::connect(&node.address()).unwrap().with_timeout(WAIT_MAX), Arc::new(AtomicBool::new(false)));
    node.start();
    fill(&client, 4).await;
    let counters: Vec<_> =
        (0..WRITERS).map(|it| tokio::spawn(count(client.clone(), it, true, stop.clone()))).collect();
    // In the first round, the node is only killed.
    for partitions in [2, 4] {
        node.kill();
        for step in ["created", "copying", "switched", "ended", "opened", "cleaning"] {
            node.set("RUSHKV_CRASH_AT", Some(&format!("split.{step}")));
            node.start();
            if step == "created" {
                node.wait_until_serving().await;
                let plan = client.plan_change(&format!("set partitions={partitions}")).await.unwrap();
                assert!(plan.risk.contains("can't be undone"));
                // The node may crash before it responds.
                let _ = client.with_timeout(5 * SECOND).apply_plan(&plan.id).await;
            }
            assert_eq!(node.wait_for_exit(WAIT_MAX), None, "{step}: {}", node.log());
            if partitions == 4 {
                disk.cut();
                disk.remount();
            }
        }
        node.set("RUSHKV_CRASH_AT", None);
        node.start();
        settle(&client, partitions).await;
        check_data(&client, 4).await;
    }
    stop.store(true, Relaxed);
    futures_util::future::try_join_all(counters).await.unwrap();
    assert_eq!(
        client.partitions().await.unwrap().iter().map(|it| it.key_count).sum::<u64>(),
        4 * 1024 + 2 * WRITERS
    );
    assert!(!node.log().contains("ERROR"), "{}", node.log());
    node.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn power_lost_at_each_step_of_a_split() {
    lose_power_at_each_step("fjall").await;
    lose_power_at_each_step("sled").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_leaves_the_last_disk_space_to_clients() {
    let (disk, logs) = (FaultyDisk::new(2048), tempfile::tempdir().unwrap());
    let mut node = Daemon::new(&disk.path().join("data"), "fjall")
        .log_to(&logs.path().join("log"))
        .env("RUSHKV__CLUSTER__PARTITIONS", "1")
        .env("RUSHKV__STORAGE__DISK_RESERVE", "512MiB")
        .env("RUSHKV_CRASH_AT", "split.created");
    let client = Client::connect(&node.address()).unwrap().with_timeout(WAIT_MAX);
    node.start();
    fill(&client, 4).await;
    let plan = client.plan_change("set partitions=2").await.unwrap();
    // The node may crash before it responds.
    let _ = client.with_timeout(5 * SECOND).apply_plan(&plan.id).await;
    assert_eq!(node.wait_for_exit(WAIT_MAX), None);
    let filler = std::fs::File::create(disk.path().join("filler")).unwrap();
    let bytes = rushkv::storage::free_bytes(disk.path()).unwrap() - (800 << 20);
    rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    node.set("RUSHKV_CRASH_AT", None);
    node.start();
    let started = Instant::now();
    while !format!("{:?}", client.moves().await).contains("more free disk space") {
        assert!(started.elapsed() < WAIT_MAX, "{:?}", client.moves().await);
        sleep(SECOND / 10).await;
    }
    client.put("c-end", "").await.unwrap();
    sleep(2 * SECOND).await;
    assert!(!node.log().contains("keys copied"));
    filler.set_len(0).unwrap();
    settle(&client, 2).await;
    check_data(&client, 4).await;
    node.kill();
}
