//! Tests corrupted records whose checksums still match. A scrub or a comparison of the replicas must find them. If a
//! majority of the replicas agrees, the corrupted one must be replaced. Otherwise the partition must reject calls.

use std::time::{Duration, Instant};

use rushkv::error::Reason;
use rushkv::proto::v1::{Agreement, Comparison, Partition};
use rushkv_client::Client;
use rushkv_testkit::bootstrap::ctl_until_status;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, get, info, put_until_known};
use rushkv_testkit::corruption;
use rushkv_testkit::corruption::{Corruption, replace_value};
use rushkv_testkit::process;

async fn partition_of(client: &Client, key: &str) -> Partition {
    client.locate(key.to_string()).await.unwrap().partition.unwrap()
}

/// Returns the id of the replica on a node.
fn replica(partition: &Partition, node: &str) -> Option<u64> {
    partition.replicas.iter().find(|replica| replica.node == node).map(|replica| replica.id)
}

fn client(cluster: &Cluster) -> Client {
    let addresses: Vec<String> = cluster.nodes.iter().map(process::Daemon::address).collect();
    Client::connect(&addresses.join(",")).unwrap()
}

/// Stops the node, changes its record of `key` on disk, and starts the node again.
fn corrupt_record(cluster: &mut Cluster, at: usize, engine: &str, key: &str, corruption: Corruption) {
    let node = &mut cluster.nodes[at];
    assert_eq!(node.stop(), Some(0), "{}", node.log());
    replace_value(&node.data_dir, engine, key, "changed", corruption);
    node.start();
}

/// Waits until the node has a new replica of the key's partition, and all replicas agree.
async fn wait_until_rebuilt(cluster: &Cluster, client: &Client, key: &str, node: &str, before: u64) {
    let started = Instant::now();
    loop {
        let partition = partition_of(client, key).await;
        let is_new = replica(&partition, node).is_some_and(|replica| replica != before);
        if is_new && partition.replicas.len() == 3 {
            let compared = client.compare(vec![partition.id]).await.unwrap().remove(0);
            if compared.agreement() == Agreement::Same && compared.replicas.len() == 3 {
                return;
            }
        }
        assert!(started.elapsed() < WAIT_MAX, "not rebuilt: {partition:?}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[derive(Clone, Copy)]
enum Detection {
    Start,
    Scrub,
    Comparison,
}

/// Returns whether a comparison is inconclusive, because a replica did not respond in time or the voters are changing.
fn is_inconclusive(compared: &Comparison) -> bool {
    matches!(compared.agreement(), Agreement::Incomplete | Agreement::Unspecified)
}

/// Repeats the comparison of a partition until it is conclusive, and checks the result.
async fn expect_comparison(
    cluster: &Cluster,
    client: &Client,
    partition: u32,
    is_expected: impl Fn(&Comparison) -> bool,
) {
    let started = Instant::now();
    loop {
        let compared = client.compare(vec![partition]).await.unwrap().remove(0);
        if is_expected(&compared) {
            return;
        }
        let can_retry = is_inconclusive(&compared) && started.elapsed() < WAIT_MAX;
        assert!(can_retry, "{compared:?}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Changes a record on the leader (if `leads` is true) or on a follower, and waits until the change is found and
/// repaired.
async fn detect_and_repair(engine: &'static str, leads: bool, detection: Detection) {
    let mut cluster = Cluster::start(3, engine).await;
    let client = client(&cluster);
    let keys = cluster.keys_of_all_partitions().await;
    for key in &keys {
        put_until_known(&cluster.nodes[0].channel(), key, "written").await.unwrap();
    }
    let key = &keys[0];
    let partition = partition_of(&client, key).await;
    let at = (0..3).find(|at| (cluster.nodes[*at].name == partition.leader) == leads).unwrap();
    let node = cluster.nodes[at].name.clone();
    let before = replica(&partition, &node).unwrap();
    let corruption = match detection {
        Detection::Start | Detection::Scrub => Corruption::Record,
        Detection::Comparison => Corruption::RecordAndHash,
    };
    corrupt_record(&mut cluster, at, engine, key, corruption);
    cluster.wait_until_serving().await;
    if leads {
        // Wait until the leadership has returned to the preferred node.
        let started = Instant::now();
        while partition_of(&client, key).await.leader != node {
            assert!(
                started.elapsed() < WAIT_MAX,
                "the node does not become the leader again\n{}",
                cluster.logs()
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    match detection {
        Detection::Start => {}
        Detection::Scrub => assert!(client.scrub().await.unwrap().unreachable_nodes.is_empty()),
        Detection::Comparison => {
            // An automatic comparison may have found the difference first. If so, the replica has already stopped or
            // been replaced.
            let is_found = |compared: &Comparison| {
                compared.agreement() == Agreement::Majority
                    || compared.replicas.iter().all(|replica| replica.replica != before)
            };
            expect_comparison(&cluster, &client, partition.id, is_found).await;
        }
    }
    wait_until_rebuilt(&cluster, &client, key, &node, before).await;
    for node in &cluster.nodes {
        assert_eq!(get(&node.channel(), key).await.unwrap().as_deref(), Some("written"));
    }
    // Retry, because comparisons are inconclusive while the voters change.
    let started = Instant::now();
    loop {
        let all = client.compare(Vec::new()).await.unwrap();
        let is_done = all.iter().all(|one| one.agreement() == Agreement::Same);
        if is_done {
            return;
        }
        let can_retry = all.iter().all(|one| one.agreement() == Agreement::Same || is_inconclusive(one));
        assert!(can_retry && started.elapsed() < WAIT_MAX, "{all:?}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scrub_finds_a_changed_record_of_a_follower_on_fjall() {
    detect_and_repair("fjall", false, Detection::Scrub).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scrub_finds_a_changed_record_of_a_leader_on_fjall() {
    detect_and_repair("fjall", true, Detection::Scrub).await;
}

/// sled drops unreadable records when it is opened. To detect this, the node counts its records when it starts.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_finds_a_changed_record_on_sled() {
    detect_and_repair("sled", false, Detection::Start).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_comparison_finds_a_follower_that_differs_on_sled() {
    detect_and_repair("sled", false, Detection::Comparison).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_comparison_finds_a_leader_that_differs_on_fjall() {
    detect_and_repair("fjall", true, Detection::Comparison).await;
}

const LARGE_VALUES: u64 = 1000;

fn large_value(number: u64) -> Vec<u8> {
    let words = (0..128).map(|word: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&word.to_le_bytes(), number));
    words.flat_map(u64::to_le_bytes).collect()
}

/// Flips a bit in one of the partition's large values, and in all older versions of it in the engine's file. Uses a
/// value from the middle of the node's keys, because its page contains none of the node's own metadata.
async fn corrupt_page(client: &Client, partition: u32, data_dir: &std::path::Path) {
    let mut of_partition = Vec::new();
    for number in 0..LARGE_VALUES {
        let key = format!("large-{number}");
        if partition_of(client, &key).await.id == partition {
            of_partition.push((key, number));
        }
    }
    of_partition.sort();
    let value = large_value(of_partition[of_partition.len() / 2].1);
    let path = data_dir.join("engine/db");
    let mut content = std::fs::read(&path).unwrap();
    let windows = content.windows(value.len()).enumerate();
    let found: Vec<usize> = windows.filter(|(_, there)| *there == value).map(|(at, _)| at).collect();
    found.iter().for_each(|at| content[*at] ^= 1);
    std::fs::write(&path, content).unwrap();
}

/// Restarts the node whenever it exits, as the service manager would, until everything is repaired. Returns false if
/// the engine can't be opened at all. Also returns false if the new replica was written to the corrupted page as well,
/// because a replica can't be rebuilt twice within an hour.
async fn recovers(cluster: &mut Cluster, client: &Client, at: usize) -> bool {
    let started = Instant::now();
    loop {
        let node = &mut cluster.nodes[at];
        if !node.is_running() || node.has_exited() {
            node.is_running().then(|| node.wait_for_exit(WAIT_MAX));
            let log = node.log();
            if log.lines().rfind(|line| line.contains("ERROR")).is_some_and(|last| last.contains("opening")) {
                return false;
            }
            node.start();
        }
        let is_whole = |all: &Vec<rushkv::proto::v1::Comparison>| {
            all.iter().all(|one| one.agreement() == Agreement::Same && one.replicas.len() == 3)
        };
        let compared = client.compare(Vec::new()).await;
        if compared.as_ref().is_ok_and(is_whole)
            && info(cluster.nodes[at].channel()).await.is_ok_and(|response| response.problems.is_empty())
        {
            return true;
        }
        if cluster.nodes[at].log().contains("a replica was replaced less than 60 minutes ago") {
            return false;
        }
        assert!(started.elapsed() < WAIT_MAX, "not repaired: {compared:?}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Stops a node that has a corrupted page. Until its engine is rebuilt, any write can hit that page and end the process with an
/// error. That includes the buffered writes, which reach sled with the final checkpoint.
fn stop_corrupted_node(node: &mut process::Daemon) {
    let code = node.stop();
    let log = node.log();
    let is_rebuild_requested = node.data_dir.join("engine/corrupted.rushkv").exists();
    let has_hit_page = code == Some(1) && is_rebuild_requested && !log.contains("storage engine was rebuilt");
    assert!(code == Some(0) || has_hit_page, "exit code {code:?}\n{log}");
}

/// If a page is corrupted, the replica is rebuilt, but the page stays in the engine's file. Any process that writes
/// next to it would crash. The engine must therefore be rebuilt at the next start.
#[tokio::test(flavor = "multi_thread")]
async fn corrupted_engine_is_rebuilt_and_receives_missing_data() {
    // When sled is opened, it checks all data that it has not checked before, and either drops corrupted data or fails
    // to open. In both cases there is nothing left to rebuild, so try again.
    for _ in 0..8 {
        if rebuilds_engine().await {
            return;
        }
    }
    panic!("the engine was never rebuilt");
}

async fn rebuilds_engine() -> bool {
    let mut cluster = Cluster::start(3, "sled").await;
    let client = client(&cluster);
    let puts: Vec<_> =
        (0..LARGE_VALUES).map(|n| rushkv_client::Write::put(format!("large-{n}"), large_value(n))).collect();
    for written in client.batch_write(&puts).await.unwrap() {
        written.unwrap();
    }
    for _ in 0..2 {
        assert_eq!(cluster.nodes[2].stop(), Some(0), "{}", cluster.nodes[2].log());
        cluster.nodes[2].start();
        cluster.wait_until_serving().await;
    }
    assert_eq!(cluster.nodes[2].stop(), Some(0), "{}", cluster.nodes[2].log());
    corrupt_page(&client, 4, &cluster.nodes[2].data_dir).await;
    // Up to three starts are needed. If a read finds the corruption, the first process does not exit. The second one
    // then finds that the page can't be deleted, and the third one rebuilds the engine.
    for start in 0..3 {
        if start > 0 {
            stop_corrupted_node(&mut cluster.nodes[2]);
        }
        if !recovers(&mut cluster, &client, 2).await {
            return false;
        }
    }
    if !cluster.nodes[2].log().contains("storage engine was rebuilt") {
        return false;
    }
    let old_engine = cluster.nodes[2].data_dir.join("engine.old");
    let started = Instant::now();
    while old_engine.exists() {
        assert!(started.elapsed() < WAIT_MAX, "{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let repaired_node = Client::connect(&cluster.nodes[2].address()).unwrap();
    for number in 0..LARGE_VALUES {
        let found = repaired_node.get(format!("large-{number}")).await.unwrap();
        assert!(found.is_some_and(|record| record.value == large_value(number)), "large-{number}");
    }
    true
}

/// With two replicas, there is no majority to decide which one is correct. Both must be kept, and the partition must
/// reject reads and writes.
#[tokio::test(flavor = "multi_thread")]
async fn two_differing_replicas_halt_the_partition() {
    diverged_replicas(2).await;
}

/// A third node can receive a replica only after the node with the wrong replica has left.
#[tokio::test(flavor = "multi_thread")]
async fn third_node_replaces_one_of_two_differing_replicas() {
    diverged_replicas(3).await;
}

async fn diverged_replicas(nodes: usize) {
    let mut cluster =
        Cluster::start_with(Vec::new(), nodes, "fjall", |node| node.env("RUSHKV__CLUSTER__REPLICAS", "2"))
            .await;
    let client = client(&cluster);
    put_until_known(&cluster.nodes[0].channel(), "key", "written").await.unwrap();
    let partition = partition_of(&client, "key").await;
    let holders: Vec<usize> = (0..nodes)
        .filter(|at| partition.replicas.iter().any(|one| one.node == cluster.nodes[*at].name))
        .collect();
    let at = *holders.iter().find(|at| cluster.nodes[**at].name != partition.leader).unwrap();
    // The follower receives the commit index a little later.
    cluster.wait_until_caught_up_in(at, |id| id == partition.id).await;
    cluster.wait_until_applied(at, "key").await;
    corrupt_record(&mut cluster, at, "fjall", "key", Corruption::RecordAndHash);
    cluster.wait_until_serving().await;
    expect_comparison(&cluster, &client, partition.id, |compared| compared.agreement() == Agreement::None)
        .await;

    let read = client.get("key").await.unwrap_err();
    let written = client.put("key", "another").await.unwrap_err();
    assert_eq!(
        (read.reason, written.reason),
        (Reason::PartitionHalted, Reason::PartitionHalted),
        "{read} {written}"
    );
    let stale = |at: usize| Client::connect(&cluster.nodes[at].address()).unwrap();
    let mut values = Vec::new();
    for &at in &holders {
        values.push(stale(at).get_stale("key").await.unwrap().unwrap().value);
    }
    values.sort();
    assert_eq!(values, ["changed", "written"], "both replicas are kept");
    let response = info(cluster.nodes[at].channel()).await.unwrap();
    assert!(response.problems.iter().any(|problem| problem.reason == "PARTITION_HALTED"), "{response:?}");
    let after = partition_of(&client, "key").await;
    for node in holders.iter().map(|at| &*cluster.nodes[*at].name) {
        assert_eq!(replica(&after, node), replica(&partition, node), "no replica was replaced");
    }

    // The operator decides which replica is wrong, and removes its node.
    let wrong = cluster.nodes[at].name.clone();
    let started = Instant::now();
    // The restarted node is getting its leaderships back, and a partition without a leader can't be moved.
    while let Err(error) = client.leave(&wrong).await {
        assert!(error.reason == Reason::ClusterRefused && started.elapsed() < WAIT_MAX, "{error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let kept: Vec<&str> =
        cluster.nodes.iter().map(|node| &*node.name).filter(|name| *name != wrong).collect();
    let other = (at + 1) % nodes;
    cluster.wait_for_members(other, &kept, |replicas| replicas == 8).await;
    let started = Instant::now();
    loop {
        // The comparison must succeed now: either there is only one replica, or the other one is a new copy of it.
        let compared = client.compare(vec![partition.id]).await.unwrap().remove(0);
        if compared.agreement() == Agreement::Same {
            break;
        }
        assert!(started.elapsed() < WAIT_MAX, "{compared:?}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(client.get("key").await.unwrap().unwrap().value, "written");
    client.put("key", "another").await.unwrap();
}

/// If its own hash proves that one of two replicas is corrupted, the other one takes over. The suspect must keep voting,
/// because the partition would stop without it.
#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_replicas_votes_but_does_not_serve_while_it_is_suspect() {
    let mut cluster =
        Cluster::start_with(Vec::new(), 2, "fjall", |node| node.env("RUSHKV__CLUSTER__REPLICAS", "2")).await;
    let client = client(&cluster);
    put_until_known(&cluster.nodes[0].channel(), "key", "written").await.unwrap();
    let partition = partition_of(&client, "key").await;
    let at = (0..2).find(|at| cluster.nodes[*at].name == partition.leader).unwrap();
    cluster.wait_until_caught_up(1 - at).await;
    corrupt_record(&mut cluster, at, "fjall", "key", Corruption::Record);
    cluster.wait_until_serving().await;
    client.scrub().await.unwrap();
    // A restart does not verify the records, but the node must still know that the replica is suspect.
    for restarts in [false, true] {
        if restarts {
            assert_eq!(cluster.nodes[at].stop(), Some(0));
            cluster.nodes[at].start();
        }
        let is_reported = |output: &str| {
            output.lines().any(|line| line.contains("REPLICA_SUSPECT") && line.contains(&partition.leader))
        };
        for asked in &cluster.nodes {
            ctl_until_status(asked, &["cluster", "health"], false, is_reported).await;
        }
        let started = Instant::now();
        let record = loop {
            // A suspect that is the preferred leader regains the leadership for a moment, from time to time.
            let written = client.put("{key}neighbour", "written").await;
            match written.and(client.get("key").await) {
                Ok(record) => break record.unwrap(),
                Err(error) => assert!(started.elapsed() < WAIT_MAX, "{error}\n{}", cluster.logs()),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        assert_eq!(record.value, "written");
    }

    client.leave(&cluster.nodes[at].name).await.unwrap();
    let kept = cluster.nodes[1 - at].name.clone();
    cluster.wait_for_members(1 - at, &[&kept], |replicas| replicas == 8).await;
    assert_eq!(client.get("key").await.unwrap().unwrap().value, "written");
    client.put("key", "another").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupted_single_replica_is_suspect_on_fjall() {
    corrupt_single_replica("fjall", "REPLICA_SUSPECT", Reason::PartitionHalted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupted_single_replica_is_quarantined_on_sled() {
    corrupt_single_replica("sled", "REPLICA_QUARANTINED", Reason::ReplicaCorrupted).await;
}

async fn corrupt_single_replica(engine: &'static str, problem: &str, reason: Reason) {
    let mut cluster = Cluster::start(1, engine).await;
    let client = client(&cluster);
    put_until_known(&cluster.nodes[0].channel(), "key", "written").await.unwrap();
    corrupt_record(&mut cluster, 0, engine, "key", Corruption::Record);
    if engine == "fjall" {
        cluster.wait_until_serving().await;
        client.scrub().await.unwrap();
    }
    is_refused(&cluster, &client, reason).await;
    let response = info(cluster.nodes[0].channel()).await.unwrap();
    assert!(response.problems.iter().any(|found| found.reason == problem), "{response:?}");
    // The problem and the corrupted data must survive a restart.
    assert_eq!(cluster.nodes[0].stop(), Some(0));
    assert_eq!(corruption::value(&cluster.nodes[0].data_dir, engine, "key"), "changed");
    cluster.nodes[0].start();
    is_refused(&cluster, &client, reason).await;
}

/// Waits until reads of the key are rejected.
async fn is_refused(cluster: &Cluster, client: &Client, reason: Reason) {
    let started = Instant::now();
    loop {
        match client.get("key").await {
            Err(error) if error.reason == reason => return,
            found => assert!(started.elapsed() < WAIT_MAX, "{found:?}\n{}", cluster.logs()),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Only a merge reads deleted values.
#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_in_a_deleted_value_costs_one_restart() {
    let one = |node: process::Daemon| node.env("RUSHKV__CLUSTER__PARTITIONS", "1");
    let mut cluster = Cluster::start_with(Vec::new(), 1, "fjall", one).await;
    let (client, node) = (client(&cluster).with_timeout(WAIT_MAX), &mut cluster.nodes[0]);
    let value: Vec<u8> = (0..500).flat_map(large_value).collect();
    for number in 100..200 {
        client.put(number.to_string(), value.clone()).await.unwrap();
    }
    for number in (100..200).step_by(2) {
        client.delete(number.to_string()).await.unwrap();
    }
    let path = node.data_dir.join("engine/keyspaces/3/blobs/0");
    let mut content = std::fs::read(&path).unwrap();
    content[10_000] ^= 1;
    std::fs::write(path, content).unwrap();
    client.compact(&node.name).await.unwrap();
    assert_eq!(node.wait_for_exit(WAIT_MAX), Some(1), "{}", node.log());
    node.start();
    node.wait_until_serving().await;
    assert!(node.log().contains("storage engine was rebuilt"), "{}", node.log());
    for number in (101..200).step_by(2) {
        assert!(client.get(number.to_string()).await.unwrap().unwrap().value == value);
    }
}
