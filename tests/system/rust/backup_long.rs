//! Backs up a cluster under load, and restores it into other ones, while nodes and the tool are killed. Each restored record
//! is compared with what the writers know about the state at the cut.
//!
//! `RUSHKV_LONG_BACKUP_MIB` (20) sets the amount of data, `RUSHKV_LONG_BACKUP_RATE` (200) the writes per second, and
//! `RUSHKV_LONG_BACKUP_URL` an empty target. With `RUSHKV_PROGRAM`, the tool is taken from the same directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use rushkv_client::{Client, Outcome, ScanOptions, Write};
use rushkv_protocol::partitioning::{RoutingTable, hash};
use rushkv_protocol::random::Random;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX};
use rushkv_testkit::process::Daemon;
use rushkv_testkit::tools::ok;
use tokio::time::{Instant, interval, sleep};

const WRITERS: u64 = 64;

/// The number of a key, the seed of its value unless it was deleted, and the outcome unless it is unknown.
type Written = (u64, Option<u64>, Option<Outcome>);

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(format!("RUSHKV_LONG_BACKUP_{name}")).map_or(default, |text| text.parse().unwrap())
}

fn key(number: u64) -> String {
    format!("{number:09}")
}

/// Returns a KiB that is cheap to compute, and that compression can't shrink.
pub fn value(seed: u64) -> &'static [u8] {
    static NOISE: std::sync::LazyLock<Vec<u8>> = std::sync::LazyLock::new(|| {
        let mut rng = Random::new(1);
        (0..1 << 20).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
    });
    &NOISE[Random::new(seed).below(NOISE.len() as u64 - 1024) as usize..][..1024]
}

fn addresses(cluster: &Cluster) -> String {
    cluster.nodes.iter().map(Daemon::address).collect::<Vec<_>>().join(",")
}

pub fn client(cluster: &Cluster) -> Client {
    Client::connect(&addresses(cluster)).unwrap().with_timeout(WAIT_MAX)
}

pub fn ctl(cluster: &Cluster, words: &[&str]) -> Child {
    let server =
        std::env::var_os("RUSHKV_PROGRAM").map_or_else(|| rushkv_testkit::program("rushkv"), PathBuf::from);
    let mut command = Command::new(server.with_file_name("rushkvctl"));
    command
        .args(["-o", "json", "--timeout=20s", "-s", &addresses(cluster)])
        .args(words)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

fn kill(mut tool: Child) {
    tool.kill().unwrap();
    assert_eq!(tool.wait().unwrap().code(), None, "the tool was still running");
}

/// Kills up to three nodes in turn while the tool runs, and returns its output.
async fn finish_during_kills(mut tool: Child, cluster: &mut Cluster, pause: Duration) -> serde_json::Value {
    for node in cluster.nodes.iter_mut().take(3) {
        sleep(pause).await;
        if tool.try_wait().unwrap().is_none() {
            node.kill();
            node.start();
            node.wait_until_serving().await;
        }
    }
    serde_json::from_str(&ok(tool.wait_with_output().unwrap())).unwrap()
}

async fn write(client: Client, seed: u64, keys: u64, stop: Arc<AtomicBool>) -> Vec<Written> {
    let (mut rng, mut written) = (Random::new(seed), Vec::new());
    let mut pace = interval(Duration::from_secs(WRITERS) / setting("RATE", 200) as u32);
    while !stop.load(Relaxed) {
        pace.tick().await;
        let (number, seed) = (rng.below(keys + keys / 10), Some(rng.next_u64()).filter(|it| it % 10 > 0));
        let write = seed.map_or(Write::delete(key(number)), |seed| Write::put(key(number), value(seed)));
        written.push((number, seed, client.write(write).await.ok()));
    }
    written
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_equal_the_state_at_the_cut() {
    let (dir, mib) = (tempfile::tempdir().unwrap(), setting("MIB", 20));
    let url = std::env::var("RUSHKV_LONG_BACKUP_URL").unwrap_or_else(|_| dir.path().display().to_string());
    let (mut source, pause) = (Cluster::start(3, "fjall").await, Duration::from_millis(1500 + 4 * mib));
    let (writer, mut history, stop) =
        (client(&source), Vec::<Written>::new(), Arc::new(AtomicBool::new(false)));
    for numbers in (0..mib).map(|at| at * 1024..(at + 1) * 1024) {
        let batch: Vec<Write> =
            numbers.clone().map(|number| Write::put(key(number), value(number))).collect();
        let outcomes = writer.batch_write(&batch).await.unwrap();
        history.extend(numbers.zip(outcomes).map(|(number, outcome)| (number, Some(number), outcome.ok())));
    }
    let started = Instant::now();
    let writers: Vec<_> = (0..WRITERS)
        .map(|seed| tokio::spawn(write(writer.clone(), seed, mib * 1024, stop.clone())))
        .collect();
    let create = ["backup", "create", &url, "--rate", &format!("{}KiB", mib * 100)];
    let interrupted = ctl(&source, &create);
    sleep(pause).await;
    kill(interrupted);
    assert_eq!(
        ctl(&source, &["backup", "show", &url]).wait().unwrap().code(),
        Some(3),
        "there is no complete backup"
    );
    let point = finish_during_kills(ctl(&source, &create), &mut source, pause).await;
    stop.store(true, Relaxed);

    let revision =
        |pair: &serde_json::Value| pair.as_str().unwrap().split_once('=').unwrap().1.parse().unwrap();
    let cut: Vec<u64> = point["revisions"].as_array().unwrap().iter().map(revision).collect();
    let routing = RoutingTable::equal(8);
    let is_later = |number, outcome: Outcome| {
        outcome.revision > cut[routing.partition_of(hash(key(number).as_bytes())).0 as usize]
    };
    for writer in writers {
        let written = writer.await.unwrap();
        let later = written.iter().filter_map(|(number, _, outcome)| Some(is_later(*number, (*outcome)?)));
        assert!(later.is_sorted(), "the cut has a write, but not an earlier one of the same client");
        history.extend(written);
    }
    let unknown: BTreeSet<u64> = history.iter().filter(|it| it.2.is_none()).map(|it| it.0).collect();
    println!(
        "{} writes in {:?}, {} without an outcome",
        history.len() as u64 - mib * 1024,
        started.elapsed(),
        unknown.len()
    );
    assert!(unknown.len() < 100);
    drop(source);
    history.retain(|(number, _, outcome)| !unknown.contains(number) && !is_later(*number, outcome.unwrap()));
    history.sort_by_key(|it| it.2.unwrap().revision);
    let mut expected: BTreeMap<_, (_, [u64; 3])> = BTreeMap::new();
    for (number, seed, outcome) in history {
        let Outcome { version, revision, .. } = outcome.unwrap();
        let created = expected.remove(&number).map_or(revision, |(_, [_, created, _])| created);
        expected.extend(seed.map(|seed| (number, (seed, [version, created, revision]))));
    }

    for (nodes, engine, partitions) in [(1, "sled", "2"), (5, "fjall", "16")] {
        let prepare = |node: Daemon| node.env("RUSHKV__CLUSTER__PARTITIONS", partitions);
        let mut cluster = Cluster::start_with(Vec::new(), nodes, engine, prepare).await;
        let (reader, started, mut interrupted) =
            (client(&cluster), Instant::now(), ctl(&cluster, &["restore", &url]));
        while reader.partitions().await.unwrap().iter().map(|it| it.key_count).sum::<u64>() < mib * 100 {
            assert!(interrupted.try_wait().unwrap().is_none());
            sleep(Duration::from_millis(20)).await;
        }
        kill(interrupted);
        let error = reader.with_timeout(Duration::from_secs(3)).get_stale(key(0)).await.unwrap_err();
        println!("during the restore: {error}");
        finish_during_kills(ctl(&cluster, &["restore", &url]), &mut cluster, pause).await;
        println!("restored to {nodes} nodes with {engine} in {:?}", started.elapsed());
        let (mut records, mut expected) = (reader.scan(ScanOptions::default()), expected.iter());
        while let Some(found) = records.try_next().await.unwrap() {
            if !unknown.contains(&str::from_utf8(&found.key).unwrap().parse().unwrap()) {
                let (number, (seed, numbers)) = expected.next().unwrap();
                assert_eq!(
                    (found.key, [found.version, found.create_revision, found.mod_revision]),
                    (key(*number).into(), *numbers)
                );
                assert!(found.value == value(*seed));
            }
        }
        assert_eq!(expected.next(), None);
        assert!(reader.put("new", "").await.unwrap().revision > 1 << 50);
        cluster.compare_replicas().await;
    }
}
