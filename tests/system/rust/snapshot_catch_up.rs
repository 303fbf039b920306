//! Tests a node that was offline until the other nodes purged log entries that it lacks. It receives a snapshot under
//! load, crashes in the middle, and receives it again. The checks are based on metrics.

use std::time::Instant;

use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::{LocateKeyRequest, Partition};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, get, put, put_until_known};
use rushkv_testkit::load::Load;
use rushkv_testkit::metrics::sample;
use rushkv_testkit::process;

/// Returns a key. All keys have the same tag (the part in braces), so they belong to the same partition.
fn key(number: usize) -> String {
    format!("{{bulk}}-{number}")
}

/// Returns a large value, so that the log soon exceeds the 32 MiB that are kept for a lagging follower.
fn value(number: usize) -> String {
    format!("{number:08}").repeat(64 * 1024)
}

const OFFLINE: usize = 2;

/// Returns the partition that holds the large values, as reported by the node `at`.
async fn partition(cluster: &Cluster, at: usize) -> Partition {
    let mut client = ClusterClient::new(cluster.nodes[at].channel());
    let request = LocateKeyRequest { key: key(0).into() };
    client.locate_key(request).await.unwrap().into_inner().partition.unwrap()
}

fn matched(partition: &Partition, name: &str) -> u64 {
    let replica = partition.replicas.iter().find(|replica| replica.node == name);
    replica.map_or(0, |replica| replica.match_index)
}

async fn catch_up_by_snapshot(engine: &'static str) {
    let mut ports = Vec::new();
    let cluster = Cluster::start_with(Vec::new(), 3, engine, |node| {
        let port = process::free_port();
        ports.push(port);
        node.env("RUSHKV__METRICS__ADDR", &format!("127.0.0.1:{port}"))
    });
    let mut cluster = cluster.await;
    let offline = cluster.nodes[OFFLINE].name.clone();
    let mut load = Load::new("catching-up", 8);
    load.run_on(&cluster.channels()[..OFFLINE]);
    load.advance(5).await;
    cluster.nodes[OFFLINE].kill();

    // Write until the other nodes have purged entries that the offline node lacks.
    let started = Instant::now();
    let mut count = 0;
    loop {
        for _ in 0..16 {
            let written = put(&cluster.nodes[0].channel(), &key(count), &value(count)).await;
            match written {
                Ok(()) => count += 1,
                // The killed node may have been the leader. Repeat the write, since its outcome may be unknown.
                Err(status) => assert!(started.elapsed() < WAIT_MAX, "{status}"),
            }
        }
        let led = partition(&cluster, 0).await;
        let leader = usize::from(led.leader != cluster.nodes[0].name);
        if sample(ports[leader], "rushkv_raft_purged_index").await > matched(&led, &offline) {
            break;
        }
        assert!(started.elapsed() < WAIT_MAX, "no log entry is purged: {led:?}");
    }
    println!("{engine}: {count} values of 512 KiB until the log was purged");

    // Make the node crash once it has written the first chunk of the snapshot.
    cluster.nodes[OFFLINE].set("RUSHKV_CRASH_AT", Some("snapshot.chunk-written"));
    cluster.nodes[OFFLINE].start();
    assert_eq!(cluster.nodes[OFFLINE].wait_for_exit(WAIT_MAX), None, "killed");
    load.advance(5).await;

    cluster.nodes[OFFLINE].set("RUSHKV_CRASH_AT", None);
    cluster.nodes[OFFLINE].start();
    cluster.wait_until_serving().await;
    cluster.wait_until_caught_up(OFFLINE).await;
    let installed = sample(ports[OFFLINE], "rushkv_raft_snapshots_installed_total").await;
    let received = sample(ports[OFFLINE], "rushkv_raft_snapshot_received_bytes_total").await;
    let mut sent = 0;
    for port in &ports[..OFFLINE] {
        sent += sample(*port, "rushkv_raft_snapshot_sent_bytes_total").await;
    }
    println!("{engine}: {installed} snapshots installed, {received} bytes received, {sent} sent");
    assert!(installed >= 1 && received > 32 * 1024 * 1024, "{installed} {received}");
    assert!(
        sent > received,
        "the first snapshot was interrupted, so more must be sent than received: {sent}, {received}"
    );
    load.advance(5).await;
    load.stop().await;
    load.verify(&[cluster.nodes[OFFLINE].channel()]).await;

    // Kill another node, so that reads need the data that the offline node has received.
    cluster.nodes[0].kill();
    let channel = cluster.nodes[OFFLINE].channel();
    let started = Instant::now();
    for number in 0..count {
        while get(&channel, &key(number)).await.map_err(|status| status.to_string())
            != Ok(Some(value(number)))
        {
            assert!(started.elapsed() < WAIT_MAX, "{} is missing", key(number));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_node_catches_up_by_snapshot_on_fjall() {
    catch_up_by_snapshot("fjall").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_node_catches_up_by_snapshot_on_sled() {
    catch_up_by_snapshot("sled").await;
}

/// Corruption at the very end of the log looks like a batch that was being written during a crash, so the node starts
/// without it. The other nodes still have the acknowledged entries, and must send them again.
#[tokio::test(flavor = "multi_thread")]
async fn follower_recovers_the_lost_end_of_its_log() {
    let mut cluster = Cluster::start(3, "fjall").await;
    put_until_known(&cluster.nodes[0].channel(), &key(0), "first").await.unwrap();
    let leader = partition(&cluster, 0).await.leader;
    let leader = cluster.nodes.iter().position(|node| node.name == leader).unwrap();
    let follower = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    // Only the leader and this follower can acknowledge the put, so the follower has it. If another batch follows the
    // put in the log, the corruption does not affect the put, and another attempt is needed.
    let mut is_detected = false;
    for attempt in 0..10 {
        cluster.wait_until_caught_up(follower).await;
        let value = format!("value {attempt}");
        cluster.nodes[third].pause();
        put_until_known(&cluster.nodes[leader].channel(), &key(0), &value).await.unwrap();
        cluster.nodes[follower].kill();
        cluster.nodes[third].resume();
        corrupt_the_end(&cluster.nodes[follower].data_dir.join("wal"));
        cluster.nodes[follower].start();
        cluster.wait_until_serving().await;
        put_until_known(&cluster.nodes[follower].channel(), "another", "value").await.unwrap();
        for node in &mut cluster.nodes {
            assert!(!node.has_exited(), "{} has exited\n{}", node.name, node.log());
            assert_eq!(get(&node.channel(), &key(0)).await.unwrap().as_deref(), Some(&*value));
        }
        is_detected = cluster.logs().contains("has lost entries that it had made durable");
        if is_detected {
            println!("detected in attempt {attempt}");
            break;
        }
    }
    assert!(is_detected, "{}", cluster.logs());
}

/// Corrupts some of the last bytes in the log.
fn corrupt_the_end(wal: &std::path::Path) {
    let files = std::fs::read_dir(wal).unwrap().map(|entry| entry.unwrap().path());
    let segments = files.filter(|path| path.extension().is_some_and(|extension| extension == "wal"));
    let (path, mut bytes) = segments
        .map(|path| (path.clone(), std::fs::read(path).unwrap()))
        .filter(|(_, bytes)| bytes.iter().skip(4096).any(|byte| *byte != 0))
        .max_by_key(|(path, _)| path.clone())
        .unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    for byte in &mut bytes[end - 40..end - 36] {
        *byte ^= 0x55;
    }
    std::fs::write(path, bytes).unwrap();
}
