//! Tests rushkvctl as a process against a real node.

use std::time::Instant;

use rushkv_testkit::time_limits::scaled;
use rushkv_testkit::tools::{Node, START_TIMEOUT, cli, ctl, ok, parts};
use serde_json::Value;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
fn single_node_cluster_is_described() {
    let mut node = Node::start();
    ok(cli(&node, &["put", "user:1", "v"]));

    // The node serves each partition as soon as it becomes the leader, but may not lead all of them yet.
    let started = Instant::now();
    while !ctl(&node, &["cluster", "health"]).status.success() && started.elapsed() < scaled(START_TIMEOUT) {}
    assert!(ok(ctl(&node, &["cluster", "health"])).starts_with("healthy"));
    let info = json(&ok(ctl(&node, &["cluster", "info", "-o", "json"])));
    assert_eq!((&info["leader"], &info["node_count"]), (&"node1".into(), &1.into()), "{info}");
    assert!(!info["cluster_id"].as_str().unwrap().is_empty());

    let nodes = json(&ok(ctl(&node, &["node", "list", "-o", "json"])));
    assert_eq!(nodes[0]["node"], "node1", "{nodes}");
    assert_eq!(nodes[0]["address"], node.server.as_str());
    assert!(nodes[0]["disk_total_bytes"].as_u64().unwrap() > 0, "{nodes}");

    let partitions = json(&ok(ctl(&node, &["partition", "list", "-o=json"])));
    let partitions = partitions.as_array().unwrap();
    assert_eq!(partitions.len() as u64, info["partition_count"].as_u64().unwrap());
    assert_eq!(partitions[0]["first_hash"], "0000000000000000");
    let keys: u64 = partitions.iter().map(|partition| partition["key_count"].as_u64().unwrap()).sum();
    assert_eq!(keys, 1);

    let shown = json(&ok(ctl(&node, &["partition", "show", "user:1", "-o", "json"])));
    let hash = shown["hash"].as_str().unwrap();
    let partition = &shown;
    assert!(
        partition["first_hash"].as_str().unwrap() <= hash && hash <= partition["last_hash"].as_str().unwrap()
    );
    assert_eq!((&partition["key_count"], &partition["leader"]), (&1.into(), &"node1".into()), "{shown}");
    assert_eq!(partition["replicas"][0]["role"], "leader");

    node.kill();
    let (exit, out, err) = parts(ctl(&node, &["-timeout=300ms", "cluster", "health"]));
    assert_eq!((exit, out.as_str()), (5, ""), "{err}");
}

#[test]
fn a_new_cluster_gets_the_newest_version() {
    let info = json(&ok(ctl(&Node::start(), &["cluster", "info", "-o", "json"])));
    assert_eq!(info["cluster_version"], rushkv::meta::supported_version(), "{info}");
}

#[test]
fn changes_of_users_are_recorded() {
    let node = Node::start();
    let words = ["user", "add", "app", "--allow", "read,write app/*", "-o", "json"];
    let added = json(&ok(ctl(&node, &words)));
    assert!(added["token"].as_str().unwrap().starts_with("rushkv-token-"), "{added}");
    let users = json(&ok(ctl(&node, &["user", "list", "-o", "json"])));
    assert_eq!((&users[0]["user"], &users[0]["rules"][0]), (&"app".into(), &"read,write app/*".into()));
    let log = json(&ok(ctl(&node, &["audit", "-o", "json"])));
    assert!(log[0]["change"].as_str().unwrap().starts_with("user add app: read,write app/*"), "{log}");

    let (exit, _, err) = parts(ctl(&node, &["user", "allow", "app", "raed app/*"]));
    assert!(exit == 2 && err.contains("unknown action \"raed\""), "{exit}: {err}");
}

#[test]
fn settings_change_while_the_node_is_running() {
    let node = Node::start();
    ok(ctl(&node, &["cluster", "set", "replace_after=30m"]));
    ok(ctl(&node, &["cluster", "set", "replace_after=off"]));
    let log = json(&ok(ctl(&node, &["audit", "-o", "json"])));
    let changes: Vec<&str> =
        log.as_array().unwrap().iter().map(|entry| entry["change"].as_str().unwrap()).collect();
    let expected = ["cluster set replace_after=30m (was 10m)", "cluster set replace_after=off (was 30m)"];
    assert_eq!(changes, expected);
    let settings = ok(ctl(&node, &["cluster", "settings", "-o", "plain"]));
    assert!(settings.contains("replicas\t3\n") && settings.contains("replace_after\toff\n"), "{settings}");
    let (exit, _, err) = parts(ctl(&node, &["cluster", "set", "replicas=9"]));
    assert!(exit == 2 && err.contains("use a value from 1 to 7"), "{exit}: {err}");
}

#[test]
fn only_a_stopped_split_can_be_finished() {
    let node = Node::start();
    let (exit, _, err) = parts(ctl(&node, &["moves", "finish-split", "p0"]));
    assert!(exit == 2 && err.contains("--yes"), "{exit}: {err}");
    let (exit, _, err) = parts(ctl(&node, &["moves", "finish-split", "p0", "--yes"]));
    assert!(exit == 4 && err.contains("no split into partition p0 has stopped"), "{exit}: {err}");
}

#[test]
fn a_drained_node_is_healthy() {
    let node = Node::start();
    let started = Instant::now();
    // No other node can take over the partitions, so the node must not be restarted.
    let (exit, out, err) = parts(ctl(&node, &["node", "drain", "node1"]));
    assert!(exit == 5 && out.contains("still leads"), "{exit}: {out}{err}");
    let (exit, out, _) = parts(ctl(&node, &["cluster", "restart-check"]));
    assert!(exit == 5 && out.contains("node1 must keep running"), "{exit}: {out}");
    while !ctl(&node, &["cluster", "health"]).status.success() && started.elapsed() < scaled(START_TIMEOUT) {}
    let health = ok(ctl(&node, &["cluster", "health", "-o", "plain"]));
    assert!(health.contains("NODE_DRAINED"), "{health}");
    assert_eq!(ok(ctl(&node, &["node", "undrain", "node1"])), "node1 can lead partitions again\n");
}
