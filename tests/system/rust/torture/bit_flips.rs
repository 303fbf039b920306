//! Flips bits in the files of a stopped node. The node must never serve the corrupted data. It must report what is
//! wrong, and recover the lost data from the other nodes.

use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rushkv::proto::v1::Agreement;
use rushkv_client::Client;
use rushkv_client::Write;

use super::fault_scenarios::{replace_node, wait_for_all_voters};
use super::faults::Rng;
use super::testbed::Testbed;
use rushkv_testkit::cluster::{WAIT_MAX, catch_up_max, info};
use rushkv_testkit::process::Daemon;

/// Number and size of the records. There are enough of them for every node's engine to write tables.
const COLD_KEYS: usize = 12_000;
const COLD_BYTES: usize = 3000;

/// Number of keys that are written or read per call.
const BATCH: usize = 500;

/// Time limit for a node to either start serving or refuse to start.
const START_TIMEOUT: Duration = Duration::from_secs(40);

/// Returns the kinds of files in a data directory in which a test can flip a bit.
pub fn kinds(engine: &str) -> Vec<&'static str> {
    let ours = ["VERSION", "IDENTITY", "write-ahead log"];
    let engines: &[&str] = match engine {
        // Only sled's replay reads the checkpoint.
        "sled" => &["checkpoint", "sled log", "sled snapshot", "sled configuration"],
        _ => {
            &["fjall journal", "fjall table", "fjall blob", "fjall version", "fjall current", "fjall marker"]
        }
    };
    ours.iter().chain(engines).copied().collect()
}

fn is_kind(kind: &str, path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    let numbered = |prefix: &str| name.strip_prefix(prefix).is_some_and(|rest| rest.parse::<u64>().is_ok());
    match kind {
        "write-ahead log" => path.starts_with("wal/") && name.ends_with(".wal"),
        "sled log" => path == "engine/db",
        "sled snapshot" => path.starts_with("engine/snap."),
        "sled configuration" => path == "engine/conf",
        "fjall journal" => name.ends_with(".jnl"),
        "fjall table" => path.contains("/tables/"),
        "fjall blob" => path.contains("/blobs/"),
        "fjall version" => path.starts_with("engine/keyspaces/") && numbered("v"),
        "fjall current" => name == "current",
        "fjall marker" => path == "engine/version",
        whole => path == whole,
    }
}

/// Returns whether restoring only this file from a backup repairs the node. Otherwise the node needs an empty data
/// directory.
fn can_be_restored(kind: &str) -> bool {
    matches!(kind, "VERSION" | "IDENTITY" | "checkpoint" | "write-ahead log")
}

/// Returns whether a checksum covers every bit of the file.
fn is_fully_checksummed(kind: &str) -> bool {
    matches!(kind, "VERSION" | "IDENTITY" | "checkpoint")
}

fn files(dir: &Path, under: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => files(&path, under, found),
            false => found.push(path.strip_prefix(under).unwrap().to_path_buf()),
        }
    }
}

struct FlippedByte {
    path: PathBuf,
    at: u64,
    byte: u8,
}

/// Flips a random bit in a random file of this kind. Bits after the last non-zero byte are never flipped: that space is
/// unused.
fn flip(data_dir: &Path, kind: &str, rng: &mut Rng) -> FlippedByte {
    let mut all = Vec::new();
    files(data_dir, data_dir, &mut all);
    let mut of_kind: Vec<(PathBuf, u64)> = (all.into_iter())
        .filter(|path| is_kind(kind, path.to_str().unwrap()))
        .map(|path| data_dir.join(path))
        .map(|path| {
            let content = std::fs::read(&path).unwrap();
            let end = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
            (path, end)
        })
        .filter(|(_, end)| *end > 0)
        .collect();
    of_kind.sort();
    assert!(!of_kind.is_empty(), "found no file of kind {kind}");
    let (path, end) = of_kind.swap_remove(usize::try_from(rng.below(of_kind.len() as u64)).unwrap());
    let (at, bit) = (rng.below(end), rng.below(8));
    let mut file = std::fs::OpenOptions::new().read(true).write(true).open(&path).unwrap();
    let mut byte = [0];
    file.seek(SeekFrom::Start(at)).unwrap();
    file.read_exact(&mut byte).unwrap();
    let flipped = FlippedByte { path, at, byte: byte[0] };
    write(&flipped, byte[0] ^ (1 << bit));
    println!("flipped bit {bit} of byte {at} in {}", flipped.path.display());
    flipped
}

fn write(flipped: &FlippedByte, byte: u8) {
    let mut file = std::fs::OpenOptions::new().write(true).open(&flipped.path).unwrap();
    file.seek(SeekFrom::Start(flipped.at)).unwrap();
    file.write_all(&[byte]).unwrap();
    file.sync_all().unwrap();
}

fn cold_key(number: usize) -> Bytes {
    Bytes::from(format!("cold-{number:06}"))
}

fn cold_value(number: usize) -> Bytes {
    let mut rng = Rng(number as u64);
    (0..COLD_BYTES / 8).flat_map(|_| rng.below(u64::MAX).to_le_bytes()).collect::<Vec<u8>>().into()
}

fn client(testbed: &Testbed<'_>) -> Client {
    let addresses: Vec<String> = testbed.cluster.nodes.iter().map(Daemon::address).collect();
    // Large batches can take longer than the default timeout on a slow machine.
    Client::builder().endpoint(&addresses.join(",")).timeout(WAIT_MAX).build().unwrap()
}

async fn write_cold_data(testbed: &Testbed<'_>) {
    let client = client(testbed);
    if client.get(cold_key(COLD_KEYS - 1)).await.unwrap().is_some() {
        return;
    }
    for first in (0..COLD_KEYS).step_by(BATCH) {
        let puts: Vec<Write> =
            (first..first + BATCH).map(|number| Write::put(cold_key(number), cold_value(number))).collect();
        for written in client.batch_write(&puts).await.unwrap() {
            written.unwrap();
        }
    }
}

/// Restarts every node that has exited, as the service manager would. A process exits when a write reads a corrupted
/// page. This may happen long after the flip, since sled does not read pages that it has cached. The next start
/// rebuilds the engine.
async fn restart_exited_nodes(testbed: &mut Testbed<'_>) {
    for node in 0..testbed.cluster.nodes.len() {
        if testbed.cluster.nodes[node].has_exited() {
            restart_exited(testbed, node).await;
        }
    }
}

async fn restart_exited(testbed: &mut Testbed<'_>, node: usize) {
    let victim = &mut testbed.cluster.nodes[node];
    victim.wait_for_exit(START_TIMEOUT);
    let log = victim.log();
    let logged = &log[log.rfind("starting rushkv ").unwrap_or_default()..];
    let last = logged.lines().rfind(|line| line.contains("ERROR")).unwrap_or_default();
    println!("the node exited: {last}");
    let is_lost = |why: &str| logged.contains(why);
    let reasons =
        ["failed to rebuild the corrupted storage engine", "group 0 can't be read", "can't be opened"];
    if reasons.into_iter().any(is_lost) {
        // The corrupted page holds the node's list of replicas or its replica of group 0, or the start has found it. The
        // operator follows the error's hint and replaces the node.
        std::fs::remove_dir_all(&victim.data_dir).unwrap();
        replace_node(testbed, node).await;
        return;
    }
    let is_damage = ["checksum", "an earlier write"].iter().any(|why| last.contains(why));
    assert!(is_damage, "the log does not say why the node exited:\n{logged}");
    victim.start();
}

/// Checks that every cold key, read through this node, has its original value.
async fn verify_cold_data(testbed: &mut Testbed<'_>, node: usize) {
    let client = Client::connect(&testbed.cluster.nodes[node].address()).unwrap();
    for first in (0..COLD_KEYS).step_by(BATCH) {
        let keys: Vec<Bytes> = (first..first + BATCH).map(cold_key).collect();
        let started = Instant::now();
        let found = loop {
            let found = client
                .batch_get(&keys)
                .await
                .and_then(|found| found.into_iter().collect::<Result<Vec<_>, _>>());
            match found {
                Ok(found) => break found,
                // A replica that can't read the record rejects the call and stops. Retry, because another replica will
                // soon become the leader.
                Err(error) => assert!(started.elapsed() < WAIT_MAX, "{error}\n{}", testbed.cluster.logs()),
            }
            restart_exited_nodes(testbed).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        assert_eq!(found.len(), keys.len());
        for (number, record) in (first..).zip(found) {
            let value = record.map(|record| record.value);
            assert!(
                value == Some(cold_value(number)),
                "cold-{number:06} has a wrong value\n{}",
                testbed.cluster.logs()
            );
        }
    }
}

/// Kills or stops the node, flips a bit in a file of this kind, and starts the node. If the node refuses to start,
/// follows the hint in its error message.
pub async fn flip_and_restart(testbed: &mut Testbed<'_>, node: usize, kind: &'static str, seed: u64) {
    restart_exited_nodes(testbed).await;
    write_cold_data(testbed).await;
    let mut rng = Rng(seed);
    let victim = &mut testbed.cluster.nodes[node];
    match rng.below(2) {
        0 => victim.kill(),
        _ => assert_eq!(victim.stop(), Some(0), "{}", victim.log()),
    }
    let log_start = victim.log().len();
    let flipped = flip(&victim.data_dir, kind, &mut rng);
    victim.start();
    let started = Instant::now();
    loop {
        if testbed.cluster.nodes[node].has_exited() {
            break;
        }
        let response = info(testbed.cluster.nodes[node].channel()).await;
        if response.is_ok_and(|response| {
            response.partitions_with_leader == response.partition_count && response.partition_count > 0
        }) {
            assert!(
                !is_fully_checksummed(kind),
                "the flipped bit in {kind} was not detected\n{}",
                testbed.cluster.logs()
            );
            println!("the node serves");
            return;
        }
        assert!(started.elapsed() < START_TIMEOUT, "the node hangs\n{}", testbed.cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let victim = &mut testbed.cluster.nodes[node];
    if !victim.log()[log_start..].contains("can't be opened")
        && victim.log()[log_start..].contains("checksum")
    {
        // The engine could be opened, but a later write found the corruption.
        restart_exited(testbed, node).await;
        testbed.cluster.wait_until_serving().await;
        return;
    }
    victim.wait_for_exit(START_TIMEOUT);
    let logged = victim.log()[log_start..].to_string();
    println!(
        "the node refuses to start: {}",
        logged.lines().find(|line| line.contains("ERROR")).unwrap_or_default()
    );
    let is_sled_panic = logged.contains("The storage engine sled can't read its files");
    assert!(
        logged.contains("can't be opened") || is_sled_panic,
        "the log does not say why the node exited:\n{logged}"
    );
    assert!(is_sled_panic || !logged.contains("panicked"), "{logged}");
    if can_be_restored(kind) {
        write(&flipped, flipped.byte);
        victim.start();
        testbed.cluster.wait_until_serving().await;
        return;
    }
    std::fs::remove_dir_all(&victim.data_dir).unwrap();
    replace_node(testbed, node).await;
}

/// Starts a scrub on all nodes, and returns how many passes each had completed before. A node can find the corruption
/// and exit at any moment, or may still be starting after that.
async fn start_scrub(testbed: &mut Testbed<'_>) -> Vec<u64> {
    let started = Instant::now();
    loop {
        restart_exited_nodes(testbed).await;
        let mut passes = Vec::new();
        for one in &testbed.cluster.nodes {
            passes.extend(one.sample("rushkv_node_scrub_passes_total").await);
        }
        if passes.len() == testbed.cluster.nodes.len()
            && client(testbed).scrub().await.is_ok_and(|scrub| scrub.unreachable_nodes.is_empty())
        {
            return passes;
        }
        assert!(started.elapsed() < WAIT_MAX, "the scrub does not start\n{}", testbed.cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Offset of the nodes' clocks in hours. It increases by two hours after each repair, because a partition is rebuilt at
/// most once an hour.
static CLOCK_OFFSET_HOURS: AtomicI64 = AtomicI64::new(0);

/// Checks that no wrong data is served after [`flip_and_restart`], and waits until the corruption is found and
/// repaired.
pub async fn wait_until_repaired(testbed: &mut Testbed<'_>, node: usize) {
    let started = Instant::now();
    while info(testbed.cluster.nodes[node].channel()).await.is_err() {
        restart_exited_nodes(testbed).await;
        assert!(started.elapsed() < WAIT_MAX, "the node does not come back\n{}", testbed.cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    wait_for_all_voters(testbed).await;
    verify_cold_data(testbed, node).await;
    let mut passes = start_scrub(testbed).await;
    let client = client(testbed);
    let started = Instant::now();
    let mut last = String::new();
    loop {
        // A restart ends the node's scrub, and resets its counter.
        if testbed.cluster.nodes.iter_mut().any(Daemon::has_exited) {
            passes = start_scrub(testbed).await;
        }
        let mut is_done = true;
        for (one, before) in testbed.cluster.nodes.iter().zip(&passes) {
            is_done &= one.sample("rushkv_node_scrub_passes_total").await.is_some_and(|now| now > *before);
            is_done &= one.sample("rushkv_node_replicas_corrupted").await == Some(0);
        }
        if is_done {
            match client.compare(Vec::new()).await {
                Ok(all)
                    if all
                        .iter()
                        .all(|one| one.agreement() == Agreement::Same && one.replicas.len() == 3) =>
                {
                    break;
                }
                response => last = format!("{response:?}"),
            }
        }
        assert!(started.elapsed() < catch_up_max(), "not repaired: {last}\n{}", testbed.cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // Unused pages in the engine may still be corrupted. The first start finds that they can't be deleted, and the
    // second one rebuilds the engine.
    for _ in 0..2 {
        let log_start = testbed.cluster.nodes[node].log().len();
        restart_exited_nodes(testbed).await;
        testbed.cluster.wait_until_serving().await;
        let repaired = &mut testbed.cluster.nodes[node];
        let code = repaired.stop();
        // A write may read the corrupted page during the stop.
        let found_corruption = || repaired.log()[log_start..].contains("checksum");
        assert!(code == Some(0) || found_corruption(), "{code:?} {}", repaired.log());
        repaired.start();
        testbed.cluster.wait_until_serving().await;
    }
    let old_engine = testbed.cluster.nodes[node].data_dir.join("engine.old");
    while old_engine.exists() {
        assert!(
            started.elapsed() < catch_up_max(),
            "{} is not deleted\n{}",
            old_engine.display(),
            testbed.cluster.logs()
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let offset = CLOCK_OFFSET_HOURS.fetch_add(2, Ordering::Relaxed) + 2;
    (0..testbed.cluster.nodes.len()).for_each(|node| testbed.set_clock(node, offset));
}
