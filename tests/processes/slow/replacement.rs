//! Tests nodes whose disk does not fit their membership: an empty disk under a member's name, and the disk of a member that
//! was removed. Both wait, and no command deletes old data.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use rushkv_client::Client;
use rushkv_testkit::bootstrap::{
    CRASH_AT, Engine, ctl, ctl_until, ctl_until_status, logs, new_nodes, restart_after_crash,
    run_concurrently, wait_for_log, wait_until_one_cluster,
};
use rushkv_testkit::cluster::WAIT_MAX;
use rushkv_testkit::process::Daemon;

const HEALTH: &[&str] = &["cluster", "health"];
const KEYS: usize = 20;

/// Starts three nodes, and writes keys to all partitions.
async fn cluster(engine: Engine, settings: &[(&'static str, &str)]) -> (tempfile::TempDir, Vec<Daemon>) {
    let (dir, mut nodes) = new_nodes(3, engine);
    for node in &mut nodes {
        settings.iter().for_each(|(name, value)| node.set(name, Some(value)));
        node.set_http_address();
        node.start();
    }
    wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    ctl_until(&nodes[0], HEALTH, |_| true).await;
    let client = client(&nodes[0]);
    for key in 0..KEYS {
        client.put(key.to_string(), "kept").await.unwrap();
    }
    (dir, nodes)
}

fn client(node: &Daemon) -> Client {
    Client::connect(&node.address()).unwrap().with_timeout(WAIT_MAX)
}

/// Starts a node on an empty disk, and returns where its old disk is.
fn unmount(node: &mut Daemon) -> PathBuf {
    let old = node.data_dir.with_extension("unmounted");
    node.kill();
    fs::rename(&node.data_dir, &old).unwrap();
    node.start();
    old
}

fn mount(node: &mut Daemon, disk: &PathBuf) {
    node.kill();
    fs::remove_dir_all(&node.data_dir).unwrap();
    fs::rename(disk, &node.data_dir).unwrap();
    node.start();
}

/// Waits until the node says why it waits, and checks that it is not ready.
async fn expect_waiting(node: &Daemon, why: &str) {
    ctl_until_status(node, &["node", "list"], false, |output| output.contains(why)).await;
    let (status, body) = node.http("/readyz").await;
    assert!(status == 503 && body.contains(why), "{status}: {body}");
    assert_eq!(node.http("/livez").await.0, 200);
}

/// Checks that the last node has all keys and votes, by stopping the first one.
async fn expect_complete(nodes: &mut [Daemon]) {
    wait_until_one_cluster(nodes, "after the replacement").await;
    ctl_until(&nodes[0], HEALTH, |_| true).await;
    ctl_until(&nodes[0], &["partition", "check"], |_| true).await;
    nodes[0].kill();
    let client = client(&nodes[2]);
    for key in 0..KEYS {
        assert!(client.get(key.to_string()).await.unwrap().is_some(), "{key}");
    }
    nodes[0].start();
}

fn replace(at: &Daemon, node: &Daemon) -> (bool, String) {
    ctl(at, &["node", "replace", &node.name, &node.address(), "--wait", "--timeout=30s"])
}

async fn an_empty_disk_waits_for_its_replacement_and_the_old_one_for_a_rejoin(engine: Engine) {
    let (_dir, mut nodes) = cluster(engine, &[("RUSHKV__CLUSTER__REPLACE_AFTER", "1s")]).await;
    let hint = format!("rushkvctl node replace node3 {}", nodes[2].address());
    let old = unmount(&mut nodes[2]);
    expect_waiting(&nodes[2], &hint).await;
    let is_away = |output: &str| output.contains("NODE_AWAY") && output.contains(&hint);
    ctl_until_status(&nodes[0], HEALTH, false, is_away).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    expect_waiting(&nodes[2], &hint).await;
    // The disk was just not mounted.
    mount(&mut nodes[2], &old);
    ctl_until(&nodes[0], HEALTH, |_| true).await;

    let old = unmount(&mut nodes[2]);
    expect_waiting(&nodes[2], &hint).await;
    for _ in 0..2 {
        let (is_ok, output) = replace(&nodes[0], &nodes[2]);
        assert!(
            is_ok && output.contains("node3 is a member with its new disk"),
            "{output}\n{}",
            logs(&nodes)
        );
    }
    expect_complete(&mut nodes).await;

    mount(&mut nodes[2], &old);
    expect_waiting(&nodes[2], "another disk took its place").await;
    ctl_until_status(&nodes[1], HEALTH, false, |output| output.contains("another disk took its place")).await;
    client(&nodes[1]).put("meanwhile", "v").await.unwrap();
}

/// The other copy of an acknowledged write may be on the disk that is missing.
#[tokio::test(flavor = "multi_thread")]
async fn an_empty_disk_is_replaced_automatically_only_with_a_majority() {
    let settings = [("RUSHKV__CLUSTER__REPLACE_AFTER", "2s"), ("RUSHKV__CLUSTER__REPLACE_EMPTY_DISKS", "on")];
    let (_dir, mut nodes) = cluster("fjall", &settings).await;
    let old = unmount(&mut nodes[1]);
    unmount(&mut nodes[2]);
    expect_waiting(&nodes[2], "once the old disk has been away for 2s").await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (is_ok, output) = replace(&nodes[0], &nodes[2]);
    assert!(!is_ok && output.contains("no majority without the old disk of node3"), "{output}");
    assert!(nodes[1..].iter().all(|node| !node.data_dir.join("IDENTITY").exists()));

    mount(&mut nodes[1], &old);
    expect_complete(&mut nodes).await;
    ctl_until(&nodes[1], &["audit"], |output| output.contains("node:node3\t\t\tnode replace node3")).await;
}

/// Removes the last node, and starts it again with its data.
async fn remove_and_restart(nodes: &mut [Daemon], crash_at: Option<&str>) {
    let leave = ["cluster", "leave", "node3", "--yes", "--wait"];
    ctl_until(&nodes[0], &leave, |_| true).await;
    assert!(ctl(&nodes[0], &leave).0, "the command can be repeated");
    nodes[2].kill();
    nodes[2].set(CRASH_AT, crash_at);
    nodes[2].start();
    wait_for_log(&nodes[2], "was removed from its cluster").await;
    expect_waiting(&nodes[2], "rushkvctl node rejoin").await;
}

/// Checks that the node has set aside exactly one complete data directory.
fn expect_old_data(node: &Daemon) {
    let entries = fs::read_dir(&node.data_dir).unwrap().map(|entry| entry.unwrap().path());
    let aside: Vec<PathBuf> = entries.filter(|path| path.to_str().unwrap().contains("/removed-")).collect();
    assert_eq!(aside.len(), 1, "{aside:?}");
    let inspection = std::process::Command::new(rushkv_testkit::program("rushkv"))
        .args(["recover", "inspect", aside[0].to_str().unwrap()])
        .output()
        .unwrap();
    assert!(inspection.status.success(), "{inspection:?}");
}

async fn a_removed_node_rejoins_and_keeps_its_old_data(engine: Engine) {
    let (_dir, mut nodes) = cluster(engine, &[]).await;
    let rejoin = ["node", "rejoin", "node3"];
    assert!(ctl(&nodes[2], &rejoin).1.contains("nothing has changed"), "a member keeps its data");
    remove_and_restart(&mut nodes, None).await;
    assert!(ctl(&nodes[0], &rejoin).1.contains("this is node \"node1\""));
    for expected in ["node3 is a member again", "nothing has changed"] {
        let (is_ok, output) = ctl(&nodes[2], &rejoin);
        assert!(is_ok && output.contains(expected), "{output}\n{}", logs(&nodes));
    }
    expect_old_data(&nodes[2]);
    expect_complete(&mut nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_leader_confirms_that_a_node_needs_no_rejoin() {
    let (_dir, mut nodes) = new_nodes(5, "fjall");
    nodes.iter_mut().for_each(Daemon::start);
    wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    nodes[..3].iter_mut().for_each(Daemon::kill);
    ctl_until_status(&nodes[3], HEALTH, false, |output| output.contains("GROUP0_WITHOUT_LEADER")).await;
    let error = client(&nodes[3]).with_timeout(Duration::from_secs(2)).rejoin("node4").await.unwrap_err();
    assert!(error.message.contains("can't tell whether it was removed"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejoin_continues_after_a_crash() {
    let steps =
        ["data-dir.aside-started", "data-dir.version-set-aside", "data-dir.set-aside", "data-dir.emptied"];
    run_concurrently(steps, |step| async move {
        let (_dir, mut nodes) = cluster("fjall", &[]).await;
        remove_and_restart(&mut nodes, Some(step)).await;
        client(&nodes[2]).rejoin("node3").await.unwrap();
        restart_after_crash(&mut nodes[2], step);
        wait_until_one_cluster(&mut nodes, step).await;
        expect_old_data(&nodes[2]);
    })
    .await;
}

on_both_engines! {
    an_empty_disk_waits_for_its_replacement_and_the_old_one_for_a_rejoin,
    a_removed_node_rejoins_and_keeps_its_old_data,
}
