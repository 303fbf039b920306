//! Tests that a node with a damaged log or an old copy of its data directory costs no acknowledged write.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures_util::StreamExt as _;
use rushkv::proto::v1;
use rushkv_client::{Client, Keys, Update, WatchOptions};
use rushkv_testkit::bootstrap::{
    Engine, PEERS, ctl, ctl_until, ctl_until_status, new_nodes, wait_until_one_cluster,
};
use rushkv_testkit::cluster::{get, put};
use rushkv_testkit::process::{Daemon, free_port};
use rushkv_testkit::tools::ok;

const HEALTH: &[&str] = &["cluster", "health"];

/// Starts three nodes with one partition, whose only key has the value "old".
async fn start(engine: Engine) -> (tempfile::TempDir, Vec<Daemon>) {
    let (dir, mut nodes) = new_nodes(3, engine);
    for node in &mut nodes {
        node.set("RUSHKV__CLUSTER__PARTITIONS", Some("1"));
        node.start();
    }
    wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    write(&nodes[0], "old").await;
    wait_until_healthy(&nodes).await;
    (dir, nodes)
}

fn client(node: &Daemon) -> Client {
    Client::connect(&node.address()).unwrap().with_timeout(Duration::from_secs(60))
}

async fn write(node: &Daemon, value: &'static str) {
    client(node).put("key", value).await.unwrap();
}

/// Only an applied entry can be contradicted, and a follower learns of a commit after the client.
async fn write_and_apply(node: &Daemon, value: &'static str) {
    write(node, value).await;
    let request = v1::GetRequest {
        key: "key".into(),
        consistency: v1::Consistency::Stale.into(),
        ..Default::default()
    };
    let mut kv = v1::kv_client::KvClient::new(node.channel());
    let applied = async {
        while kv
            .get(request.clone())
            .await
            .unwrap()
            .into_inner()
            .record
            .is_none_or(|record| record.value != value)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), applied).await.unwrap();
}

async fn read(node: &Daemon) -> bytes::Bytes {
    client(node).get("key").await.unwrap().unwrap().value
}

async fn wait_until_healthy(nodes: &[Daemon]) {
    for node in nodes {
        ctl_until(node, HEALTH, |_| true).await;
    }
    // The comparison needs each replica to have caught up.
    ctl_until(&nodes[0], &["partition", "check"], |_| true).await;
}

async fn wait_for_problem(node: &Daemon, text: &str) -> String {
    ctl_until_status(node, HEALTH, false, |output| output.contains(text)).await
}

fn try_accept_loss(node: &Daemon, lost: &str) -> (bool, String) {
    ctl(node, &["cluster", "accept-loss", lost, "--yes"])
}

fn accept_loss(node: &Daemon, lost: &str) {
    let (is_ok, output) = try_accept_loss(node, lost);
    assert!(is_ok, "{output}");
}

/// Copies a node's directory during a restart. The running nodes then witness a run that the copy lacks.
async fn snapshot(node: &mut Daemon) -> PathBuf {
    let copy = node.data_dir.with_extension("copy");
    node.stop();
    assert!(Command::new("cp").arg("-a").args([&node.data_dir, &copy]).status().unwrap().success());
    node.start();
    node.wait_until_serving().await;
    copy
}

fn roll_back(node: &Daemon, copy: &Path) {
    fs::remove_dir_all(&node.data_dir).unwrap();
    fs::rename(copy, &node.data_dir).unwrap();
}

/// Lets the first two nodes acknowledge "new" without the third, and kills them.
async fn write_without_third(nodes: &mut [Daemon]) {
    nodes[2].stop();
    write(&nodes[0], "new").await;
    nodes[..2].iter_mut().for_each(Daemon::kill);
}

/// Leaves "new" only on the first node, which is down, and waits until the others ask for it.
async fn roll_back_second(nodes: &mut [Daemon]) {
    let copy = snapshot(&mut nodes[1]).await;
    wait_until_healthy(nodes).await;
    write_without_third(nodes).await;
    roll_back(&nodes[1], &copy);
    nodes[1..].iter_mut().for_each(Daemon::start);
    wait_for_first(nodes).await;
}

async fn wait_for_first(nodes: &[Daemon]) {
    let health = wait_for_problem(&nodes[2], "VOTER_MISSING").await;
    assert!(
        health.contains("node2 waits for node1") && health.contains("cluster accept-loss node1 --yes"),
        "{health}"
    );
    get(&nodes[2].channel(), "key").await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_in_the_last_batch_loses_no_write() {
    let (_dir, mut nodes) = start("fjall").await;
    write_without_third(&mut nodes).await;
    let files = fs::read_dir(nodes[1].data_dir.join("wal")).unwrap().map(|file| file.unwrap().path());
    let segment =
        files.filter(|path| path.extension().is_some_and(|extension| extension == "wal")).max().unwrap();
    let segment = fs::File::options().read(true).write(true).open(segment).unwrap();
    let mut written = vec![0; 1 << 20];
    segment.read_exact_at(&mut written, 0).unwrap();
    let in_last_batch = written.chunks(16).rposition(|start| start.starts_with(b"RKVB")).unwrap() * 16 + 50;
    segment.write_all_at(&[written[in_last_batch] ^ 1], in_last_batch as u64).unwrap();

    nodes[1..].iter_mut().for_each(Daemon::start);
    wait_for_problem(&nodes[1], "REPLICA_DOUBTFUL").await;
    nodes[1].stop();
    nodes[1].start();
    wait_for_first(&nodes).await;
    nodes[0].start();
    assert_eq!(read(&nodes[2]).await, "new");
    wait_until_healthy(&nodes).await;
}

async fn an_old_copy_waits_for_the_node_with_the_write(engine: Engine) {
    let (_dir, mut nodes) = start(engine).await;
    roll_back_second(&mut nodes).await;
    nodes[0].start();
    assert_eq!(read(&nodes[2]).await, "new");
    wait_until_healthy(&nodes).await;

    // The doubt has ended for good, so a majority is enough after a kill.
    nodes[1].stop();
    nodes[1].start();
    nodes.iter_mut().for_each(Daemon::kill);
    nodes[1..].iter_mut().for_each(Daemon::start);
    assert_eq!(read(&nodes[2]).await, "new");
}

async fn the_only_copy_of_an_accepted_loss_is_kept(engine: Engine) {
    let (_dir, mut nodes) = start(engine).await;
    let copy = snapshot(&mut nodes[1]).await;
    wait_until_healthy(&nodes).await;
    nodes[2].stop();
    write_and_apply(&nodes[0], "new").await;
    nodes[..2].iter_mut().for_each(Daemon::kill);
    roll_back(&nodes[1], &copy);
    nodes[1..].iter_mut().for_each(Daemon::start);
    wait_for_first(&nodes).await;
    let (is_ok, output) = try_accept_loss(&nodes[2], "node3");
    assert!(!is_ok && output.contains("accept-loss node1 --yes"), "{output}");
    accept_loss(&nodes[2], "node1");
    assert_eq!(read(&nodes[2]).await, "old");
    for _ in 0..2 {
        nodes[0].start();
        wait_for_problem(&nodes[2], "_CONTRADICTED").await;
        write(&nodes[2], "later").await;
        assert_eq!(nodes[0].stop(), Some(0), "{}", nodes[0].log());
    }
    let saved = Command::new(rushkv_testkit::program("rushkv"))
        .arg("salvage")
        .arg(&nodes[0].data_dir)
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&saved.stdout).contains("\"new\""), "{saved:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_neither_displaces_its_original_nor_completes_a_majority() {
    let (_dir, mut nodes) = start("fjall").await;
    let mut clone = Daemon::new(&snapshot(&mut nodes[2]).await, "fjall").with_name("node3");
    wait_until_healthy(&nodes).await;
    nodes[2].stop();
    nodes[0].stop();
    for _ in 0..3 {
        clone.start();
        wait_for_problem(&clone, "NODE_OUTDATED").await;
        put(&clone.channel(), "key", "staging").await.unwrap_err();
        clone.kill();
    }
    clone.start();
    wait_for_problem(&clone, "NODE_OUTDATED").await;
    get(&nodes[1].channel(), "key").await.unwrap_err();

    nodes[0].start();
    nodes[2].start();
    wait_until_healthy(&nodes).await;
    let (is_ok, output) = try_accept_loss(&clone, "node3");
    assert!(!is_ok && output.contains("stop this copy"), "{output}");
    assert_eq!(read(&nodes[2]).await, "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_witness_keeps_its_replica_and_does_not_stop_the_others() {
    let (_dir, mut nodes) = start("fjall").await;
    nodes[2].stop();
    let copy = snapshot(&mut nodes[1]).await;
    write_and_apply(&nodes[0], "new").await;
    nodes[..2].iter_mut().for_each(|node| assert_eq!(node.stop(), Some(0)));
    roll_back(&nodes[1], &copy);
    // Each round uses a term, so that the majority ends with a later one than the witness has.
    for _ in 0..4 {
        nodes[1..].iter_mut().for_each(Daemon::start);
        write(&nodes[2], "later").await;
        nodes[1..].iter_mut().for_each(|node| assert_eq!(node.stop(), Some(0)));
    }
    nodes.iter_mut().for_each(Daemon::start);
    wait_for_problem(&nodes[2], "_CONTRADICTED").await;
    let has_no_doubt =
        |health: &str| health.contains("_CONTRADICTED") && !health.contains("REPLICA_DOUBTFUL");
    ctl_until_status(&nodes[1], HEALTH, false, has_no_doubt).await;
    assert_eq!(read(&nodes[2]).await, "later");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_from_before_the_joins_does_not_serve_alone() {
    let (_dir, mut nodes) = new_nodes(3, "fjall");
    nodes[0].set(PEERS, None);
    nodes[0].start();
    write(&nodes[0], "old").await;
    let copy = snapshot(&mut nodes[0]).await;
    nodes[1..].iter_mut().for_each(Daemon::start);
    wait_until_one_cluster(&mut nodes, "after the joins").await;
    wait_until_healthy(&nodes).await;
    write(&nodes[0], "new").await;

    nodes[0].kill();
    roll_back(&nodes[0], &copy);
    // The copy knows neither member, and has to learn the address of the third.
    let second = nodes[1].address();
    nodes[0].set(PEERS, Some(&second));
    nodes[0].start();
    assert_eq!(read(&nodes[0]).await, "new");
    wait_until_healthy(&nodes).await;
}

/// Returns snapshots of all nodes from different instants, of which only the last one has "new".
async fn snapshot_all(nodes: &mut [Daemon]) -> Vec<PathBuf> {
    let mut copies = Vec::new();
    for (at, value) in ["older", "old", "new"].into_iter().enumerate() {
        write(&nodes[0], value).await;
        wait_until_healthy(nodes).await;
        copies.push(snapshot(&mut nodes[at]).await);
    }
    copies
}

fn roll_back_all(nodes: &mut [Daemon], copies: Vec<PathBuf>) {
    nodes.iter_mut().for_each(Daemon::kill);
    nodes.iter().zip(copies).for_each(|(node, copy)| roll_back(node, &copy));
}

fn start_at_other_addresses(nodes: &mut [Daemon]) {
    nodes.iter_mut().for_each(|node| node.port = free_port());
    let peers: Vec<String> = nodes.iter().map(Daemon::address).collect();
    for node in nodes {
        node.set(PEERS, Some(&peers.join(",")));
        node.start();
    }
}

/// Recovers stopped nodes as the runbook for volume snapshots does.
fn recover_rolled_back(nodes: &[Daemon]) {
    let recover = |step: &str| {
        let mut command = Command::new(rushkv_testkit::program("rushkv"));
        command.args(["recover", step]);
        command
    };
    let reports: Vec<PathBuf> = nodes.iter().map(|node| node.data_dir.with_extension("report")).collect();
    for (node, report) in nodes.iter().zip(&reports) {
        fs::write(report, ok(recover("inspect").arg(&node.data_dir).output().unwrap())).unwrap();
    }
    let plan = nodes[0].data_dir.with_extension("plan");
    fs::write(&plan, ok(recover("plan").args(&reports).arg("--rolled-back").output().unwrap())).unwrap();
    for node in nodes {
        ok(recover("apply").args([&plan, &node.data_dir]).arg("--yes").output().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_from_snapshots_repeats_no_revision_or_etag() {
    for has_other_addresses in [false, true] {
        let (_dir, mut nodes) = start("fjall").await;
        let copies = snapshot_all(&mut nodes).await;
        let lost = client(&nodes[0]).put("key", "lost").await.unwrap();
        roll_back_all(&mut nodes, copies);

        recover_rolled_back(&nodes);
        match has_other_addresses {
            true => start_at_other_addresses(&mut nodes),
            false => nodes.iter_mut().for_each(Daemon::start),
        }
        wait_until_healthy(&nodes).await;
        assert_eq!(read(&nodes[0]).await, "new");
        // Revisions come from the clock now, which is far beyond any log index of this test.
        let next = client(&nodes[0]).put("key", "next").await.unwrap();
        assert!(
            next.revision > lost.revision + 1_000_000 && next.etag != lost.etag,
            "{next:?} after {lost:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_from_snapshots_continues_with_the_newest_and_repeats_no_revision() {
    let (_dir, mut nodes) = start("fjall").await;
    let copies = snapshot_all(&mut nodes).await;
    let mut lost = Vec::new();
    for _ in 0..30 {
        lost.push(client(&nodes[0]).put("key", "lost").await.unwrap());
    }
    roll_back_all(&mut nodes, copies);
    nodes.iter_mut().for_each(Daemon::start);
    wait_until_healthy(&nodes).await;
    assert_eq!(read(&nodes[0]).await, "new");
    for _ in 0..30 {
        let next = client(&nodes[0]).put("key", "next").await.unwrap();
        assert!(lost.iter().all(|old| old.revision < next.revision && old.etag != next.etag), "{next:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_resets_only_the_watches_that_have_seen_lost_writes() {
    let position = async |node: &Daemon| {
        let mut watch = client(node).watch(Keys::prefix("key")).await.unwrap();
        while watch.next().await.unwrap().unwrap() != Update::Synced {}
        watch.position()
    };
    // The first lost write has the revision of the election that follows the rollback.
    for (lost_writes, has_new_write, is_restarted) in
        [(1, false, false), (1, true, false), (1, false, true), (5, true, false)]
    {
        let (_dir, mut nodes) = new_nodes(1, "fjall");
        let node = &mut nodes[0];
        node.start();
        write(node, "old").await;
        let kept = position(node).await;
        let copy = snapshot(node).await;
        for _ in 0..lost_writes {
            client(node).put("key", "lost").await.unwrap();
        }
        let lost = position(node).await;
        node.kill();
        roll_back(node, &copy);
        node.start();
        if is_restarted {
            read(node).await;
            node.stop();
            node.start();
        }
        let later = position(node).await;
        if has_new_write {
            write(node, "new").await;
        }
        for (position, is_reset) in [(kept, false), (later, false), (lost, true)] {
            let options = WatchOptions { position, ..WatchOptions::default() };
            let mut watch = client(node).watch_with(Keys::prefix("key"), options).await.unwrap();
            let first = watch.next().await.unwrap().unwrap();
            assert_eq!(first == Update::Reset, is_reset, "{first:?} after {lost_writes} lost writes");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_from_snapshots_needs_one_command_at_other_addresses() {
    let (_dir, mut nodes) = start("fjall").await;
    let copies = snapshot_all(&mut nodes).await;
    roll_back_all(&mut nodes, copies);
    start_at_other_addresses(&mut nodes);
    wait_for_problem(&nodes[0], "NODE_OUTDATED").await;
    wait_for_problem(&nodes[1], "NODE_OUTDATED").await;
    accept_loss(&nodes[0], "node1,node2,node3");
    wait_until_healthy(&nodes).await;
    assert_eq!(read(&nodes[0]).await, "new");
}

on_both_engines!(an_old_copy_waits_for_the_node_with_the_write, the_only_copy_of_an_accepted_loss_is_kept);
