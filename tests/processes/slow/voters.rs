//! Tests which failures a real cluster survives with two nodes, and with zones.

use std::time::Duration;

use futures_util::future::join_all;
use rushkv_client::Client;
use rushkv_testkit::bootstrap::{Engine, ctl, ctl_until, ctl_until_status};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX};
use rushkv_testkit::process::Daemon;

use super::changes::wait_for_readiness;
use super::second_cluster::{apply, plan};

const HEALTH: &[&str] = &["cluster", "health"];

fn client(node: &Daemon) -> Client {
    Client::connect(&node.address()).unwrap().with_timeout(WAIT_MAX)
}

/// Returns how many of the writes are acknowledged.
async fn write(client: Client, keys: &[String], value: &'static str) -> usize {
    join_all(keys.iter().map(|key| client.put(key.clone(), value))).await.iter().flatten().count()
}

async fn expect_values(node: &Daemon, keys: &[String], value: &str) {
    let client = client(node);
    for key in keys {
        assert_eq!(client.get(key.clone()).await.unwrap().unwrap().value, value, "{key}");
    }
}

/// Grows a cluster from one node to two. Returns it with a key of each partition.
async fn two_nodes(engine: Engine) -> (Cluster, Vec<String>) {
    let mut cluster = Cluster::start(1, engine).await;
    let keys = cluster.keys_of_all_partitions().await;
    let mut second = cluster.daemon(2);
    second.start();
    second.wait_until_serving().await;
    let (is_ok, output) =
        ctl(&cluster.nodes[0], &["cluster", "join", &second.address(), "--wait", "--timeout=30s"]);
    assert!(is_ok && output.contains("if either node stops"), "{output}");
    cluster.nodes.push(second);
    ctl_until(&cluster.nodes[0], HEALTH, |_| true).await;
    (cluster, keys)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_nodes_acknowledges_nothing_until_the_other_has_left() {
    let (mut cluster, keys) = two_nodes("fjall").await;
    let nodes = &mut cluster.nodes;
    for (stopped, running) in [(1, 0), (0, 1)] {
        assert_eq!(nodes[stopped].stop(), Some(0));
        let impatient = client(&nodes[running]).with_timeout(Duration::from_secs(2));
        assert_eq!(write(impatient, &keys, "value").await, 0);
        ctl_until_status(&nodes[running], HEALTH, false, |output| output.contains("GROUP0_WITHOUT_LEADER"))
            .await;
        nodes[stopped].start();
        ctl_until(&nodes[running], HEALTH, |_| true).await;
        assert_eq!(write(client(&nodes[running]), &keys, "value").await, keys.len());
    }
    let (is_ok, output) = ctl(&nodes[1], &["cluster", "leave", "node1", "--wait", "--timeout=30s"]);
    assert!(is_ok, "{output}");
    nodes[0].kill();
    expect_values(&nodes[1], &keys, "value").await;
}

async fn one_of_two_nodes_is_recovered_with_all_writes(engine: Engine) {
    let (mut cluster, keys) = two_nodes(engine).await;
    assert_eq!(write(client(&cluster.nodes[1]), &keys, "kept").await, keys.len());
    cluster.nodes.iter_mut().for_each(Daemon::kill);
    cluster.nodes.pop();
    let dir = tempfile::tempdir().unwrap();
    apply(&plan(dir.path(), &cluster.nodes, "node2"), &cluster.nodes[0]);
    cluster.nodes[0].start();
    ctl_until(&cluster.nodes[0], HEALTH, |_| true).await;
    expect_values(&cluster.nodes[0], &keys, "kept").await;

    std::fs::remove_dir_all(&cluster.daemon(2).data_dir).unwrap();
    cluster.grow().await;
    cluster.wait_for_members(0, &["node1", "node2"], |replicas| replicas == 8).await;
}

/// The first zone has most of the lowest member numbers.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_survives_the_loss_of_a_zone_or_says_that_it_would_not() {
    let mut zones = ["a", "a", "a", "b", "b", "c"].into_iter();
    let in_zone = |node: Daemon| node.with_http().env("RUSHKV__ZONE", zones.next().unwrap());
    let mut cluster = Cluster::start_with(Vec::new(), 6, "fjall", in_zone).await;
    let keys = cluster.keys_of_all_partitions().await;
    let (lost, left) = cluster.nodes.split_at_mut(3);
    ctl_until(&left[0], HEALTH, |output| !output.contains("zone")).await;

    lost.iter_mut().for_each(Daemon::kill);
    assert_eq!(write(client(&left[0]), &keys, "value").await, keys.len());
    ctl_until(&left[0], &["cluster", "set", "move_rate=50MiB"], |_| true).await;
    for node in &*left {
        wait_for_readiness(node, 200, "ok").await;
    }

    lost.iter_mut().for_each(Daemon::start);
    ctl_until(&left[0], HEALTH, |_| true).await;
    let warns = |output: &str| output.contains("would stop the metadata group");
    let (is_ok, output) = ctl(&left[0], &["cluster", "leave", "node5", "--wait", "--timeout=30s"]);
    assert!(is_ok && warns(&output), "{output}");
    ctl_until(&left[0], HEALTH, warns).await;
}

on_both_engines! {
    one_of_two_nodes_is_recovered_with_all_writes,
}
