//! Checks that deleting records on a small disk makes room for new puts, without a restart.
//!
//! Needs root, loop devices and ext4.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rushkv::error::{Happened, Reason, from_status};
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::write_operation::Operation;
use rushkv::proto::v1::write_outcome::Outcome;
use rushkv::proto::v1::{BatchWriteRequest, DeleteRequest, PutRequest, WriteOperation};
use rushkv_testkit::faulty_disk::FaultyDisk;
use rushkv_testkit::process::Daemon;
use tempfile::TempDir;
use tonic::transport::Channel;

const MIB: u64 = 1024 * 1024;

const VALUE_BYTES: usize = 16 * 1024;

/// Number of keys written per call.
const KEYS: usize = 128;

/// Time limit for deletes to make room for puts.
const ROOM_AFTER: Duration = Duration::from_secs(60);

/// Returns a value that starts with `random_bytes` incompressible random bytes and is padded with zeros.
fn value(random_bytes: usize) -> Bytes {
    let mut state = 1_u64;
    let words = (0..random_bytes / 8).flat_map(|_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state ^ (state >> 29)).to_le_bytes()
    });
    let mut value: Vec<u8> = words.collect();
    value.resize(VALUE_BYTES, 0);
    value.into()
}

/// Starts a daemon on `disk`. Its log is written to `logs`, which must be on another disk.
async fn start(disk: &FaultyDisk, logs: &TempDir, engine: &'static str, reserve: &str) -> Daemon {
    let mut daemon = Daemon::new(&disk.path().join("data"), engine)
        .log_to(&logs.path().join("log"))
        .env("RUSHKV__STORAGE__DISK_RESERVE", reserve);
    daemon.start();
    daemon.wait_until_serving().await;
    daemon
}

/// Puts a batch of keys, or deletes them if `value` is `None`. Returns false if some writes were rejected because disk
/// space is low.
async fn write(client: &mut KvClient<Channel>, batch: usize, value: Option<&Bytes>) -> bool {
    let operation = |number| {
        let key = format!("k{number:06}").into();
        let operation = match value.cloned() {
            Some(value) => Operation::Put(PutRequest { key, value, ..Default::default() }),
            None => Operation::Delete(DeleteRequest { key, ..Default::default() }),
        };
        WriteOperation { operation: Some(operation) }
    };
    let operations = (batch * KEYS..(batch + 1) * KEYS).map(operation).collect();
    let outcomes = match client.batch_write(BatchWriteRequest { operations, ..Default::default() }).await {
        Ok(response) => response.into_inner().outcomes,
        Err(status) => {
            assert_eq!(from_status(&status, Happened::Unknown).reason, Reason::DiskLow, "{status}");
            return false;
        }
    };
    let failures = outcomes.into_iter().filter_map(|outcome| match outcome.outcome {
        Some(Outcome::Error(error)) => Some(error),
        _ => None,
    });
    let failures: Vec<_> = failures.filter(|error| error.reason != "NOT_FOUND").collect();
    assert!(failures.iter().all(|error| error.reason == "DISK_LOW"), "{failures:?}");
    failures.is_empty()
}

async fn deletes_make_room(engine: &'static str) {
    let disk = FaultyDisk::new(640);
    let logs = tempfile::tempdir().unwrap();
    let mut daemon = start(&disk, &logs, engine, "256MiB").await;
    let mut client = KvClient::new(daemon.channel());
    let value = value(VALUE_BYTES);
    let started = Instant::now();
    let mut count = 0;
    while write(&mut client, count, Some(&value)).await {
        count += 1;
    }
    let filled = started.elapsed();
    for batch in 0..=count {
        assert!(write(&mut client, batch, None).await, "deletes succeed on a low disk:\n{}", daemon.log());
    }
    let deleted = Instant::now();
    // Retry rejected puts until the engine has freed the space.
    let mut again = 0;
    while again < count * 2 / 3 {
        match write(&mut client, again, Some(&value)).await {
            true => again += 1,
            false => tokio::time::sleep(Duration::from_millis(100)).await,
        }
        assert!(deleted.elapsed() < ROOM_AFTER, "{again} of {count}:\n{}", daemon.log());
    }
    println!(
        "{engine}: {} keys filled the disk in {filled:?} and were deleted in {:?}; {} were put again in {:?}",
        count * KEYS,
        deleted - started - filled,
        again * KEYS,
        deleted.elapsed()
    );
    assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn deletes_make_room_for_puts_on_fjall() {
    deletes_make_room("fjall").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deletes_make_room_for_puts_on_sled() {
    deletes_make_room("sled").await;
}

/// fjall compresses these records, so its files are much smaller than the data. Even after half of the records have
/// been deleted, the files are smaller than the remaining data.
#[tokio::test(flavor = "multi_thread")]
async fn deleting_half_of_compressible_data_makes_room_on_fjall() {
    const RESERVE_MIB: u64 = 1024;
    const BATCHES: usize = 200;
    // If puts are rejected for this long, the node has released all the space that it can.
    const SETTLED_AFTER: Duration = Duration::from_secs(15);

    let disk = FaultyDisk::new(2 * RESERVE_MIB + 512);
    let logs = tempfile::tempdir().unwrap();
    let mut daemon = start(&disk, &logs, "fjall", &format!("{RESERVE_MIB}MiB")).await;
    let mut client = KvClient::new(daemon.channel());
    let value = value(VALUE_BYTES / 4);
    for batch in 0..BATCHES {
        assert!(write(&mut client, batch, Some(&value)).await, "{}", daemon.log());
    }
    // Fill the disk with another file. The node then deletes old logs and compacts the records, so repeat this until
    // only deletes can make room.
    let mut filled = Instant::now();
    disk.fill((RESERVE_MIB - 8) * MIB);
    while filled.elapsed() < SETTLED_AFTER {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if write(&mut client, 0, Some(&value)).await {
            disk.make_room();
            disk.fill((RESERVE_MIB - 8) * MIB);
            filled = Instant::now();
        }
    }
    for batch in 0..BATCHES / 2 {
        assert!(write(&mut client, batch, None).await, "deletes succeed on a low disk:\n{}", daemon.log());
    }
    let deleted = Instant::now();
    while !write(&mut client, 0, Some(&value)).await {
        assert!(deleted.elapsed() < ROOM_AFTER, "{}", daemon.log());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("puts were accepted {:?} after the deletes", deleted.elapsed());
    assert_eq!(daemon.stop(), Some(0), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_move_away_free_their_space_on_fjall() {
    let prepare = |node: Daemon| node.env("RUSHKV__CLUSTER__REPLICAS", "1");
    let mut cluster = rushkv_testkit::cluster::Cluster::start_with(Vec::new(), 1, "fjall", prepare).await;
    let (mut client, value) = (KvClient::new(cluster.nodes[0].channel()), value(VALUE_BYTES));
    // The 100 MiB are too little for a compaction.
    for batch in 0..50 {
        assert!(write(&mut client, batch, Some(&value)).await);
    }
    let trees = cluster.nodes[0].data_dir.join("engine/keyspaces");
    let used_mib = || -> u64 {
        let du = std::process::Command::new("du").arg("-sm").arg(&trees).output().unwrap().stdout;
        String::from_utf8(du).unwrap().split_whitespace().next().unwrap().parse().unwrap()
    };
    assert!(used_mib() > 60);
    cluster.grow().await;
    let started = Instant::now();
    while used_mib() > 60 {
        assert!(started.elapsed() < 2 * ROOM_AFTER, "{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
