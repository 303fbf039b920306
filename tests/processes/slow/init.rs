//! Tests that empty disks become a cluster only by `cluster init`, and take no clients from the cluster that they stand in for.

use std::fs;
use std::time::Duration;

use rushkv_client::Client;
use rushkv_testkit::bootstrap::{PEERS, ctl, daemon, new_nodes, wait_for_log, wait_until_one_cluster};
use rushkv_testkit::cluster::put;
use rushkv_testkit::process::Daemon;

const INIT: &[&str] = &["cluster", "init", "--timeout=60s"];
const BRIEF_INIT: &[&str] = &["cluster", "init", "--timeout=4s"];

/// Starts a node that advertises no loopback address. Connections to the wildcard address lead to loopback.
fn start_beyond_loopback(node: &mut Daemon) {
    node.set("RUSHKV__ADVERTISE_ADDR", Some(&format!("0.0.0.0:{}", node.port)));
    node.start();
}

#[track_caller]
fn assert_ctl(node: &Daemon, args: &[&str], is_ok: bool, text: &str) {
    let (has_succeeded, output) = ctl(node, args);
    assert!(has_succeeded == is_ok && output.contains(text), "{output}\n{}", node.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn init_needs_all_peers_and_acts_only_while_it_runs() {
    let (_dir, mut nodes) = new_nodes(2, "fjall");
    start_beyond_loopback(&mut nodes[1]);
    wait_for_log(&nodes[1], "then needs rushkvctl cluster init").await;
    assert_ctl(&nodes[1], BRIEF_INIT, false, &format!("{} to respond", nodes[0].address()));

    start_beyond_loopback(&mut nodes[0]);
    for node in &nodes {
        wait_for_log(node, "waiting for rushkvctl cluster init").await;
    }
    assert_ctl(&nodes[0], &["cluster", "info", "--timeout=2s"], false, "rushkvctl cluster init");
    assert_ctl(&nodes[1], INIT, true, "created cluster");
    let id = wait_until_one_cluster(&mut nodes, "after the init").await;
    assert_ctl(&nodes[0], INIT, true, &format!("{id} exists already"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_without_its_disk_acknowledges_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = ["node1", "node2"].map(|name| daemon(&dir, name, "fjall"));
    for node in &mut nodes {
        node.set(PEERS, None);
        start_beyond_loopback(node);
        wait_for_log(node, "waiting for rushkvctl cluster init").await;
    }
    assert_ctl(&nodes[0], INIT, true, "created cluster");
    assert_ctl(
        &nodes[0],
        &["cluster", "join", &nodes[1].address(), "--wait", "--timeout=60s"],
        true,
        "node2",
    );
    wait_until_one_cluster(&mut nodes, "after the join").await;

    let disk = dir.path().join("unmounted");
    nodes[0].kill();
    fs::rename(&nodes[0].data_dir, &disk).unwrap();
    nodes[0].start();
    wait_for_log(&nodes[0], "is a member with another data directory").await;
    put(&nodes[0].channel(), "lost", "v").await.unwrap_err();
    assert_ctl(&nodes[0], BRIEF_INIT, false, "no cluster was created");

    nodes[0].kill();
    fs::remove_dir_all(&nodes[0].data_dir).unwrap();
    fs::rename(&disk, &nodes[0].data_dir).unwrap();
    nodes[0].start();
    wait_until_one_cluster(&mut nodes, "with the disk").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_does_not_move_to_an_empty_cluster() {
    let (dir, mut nodes) = new_nodes(2, "fjall");
    nodes.iter_mut().for_each(Daemon::start);
    wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    let client = Client::connect(&format!("{},{}", nodes[0].address(), nodes[1].address())).unwrap();
    client.with_timeout(Duration::from_secs(30)).put("number", "30").await.unwrap();
    for node in &mut nodes {
        node.kill();
        fs::rename(&node.data_dir, dir.path().join(format!("{}.unmounted", node.name))).unwrap();
    }
    nodes.iter_mut().for_each(Daemon::start);
    wait_until_one_cluster(&mut nodes, "on empty disks").await;
    let error = client.with_timeout(Duration::from_secs(4)).get("number").await.unwrap_err();
    assert!(error.message.contains("mount its disk"), "{error}");
}
