//! Tests real processes that bootstrap or join a cluster. A crash at any step must still lead to exactly one cluster,
//! and conflicting configurations must be rejected with a hint. `crash_point` defines the steps.

use std::time::{Duration, Instant};

use rushkv::proto::v1::DeleteRequest;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv_client::Client;
use rushkv_testkit::bootstrap::{
    COMMON_STEPS, CRASH_AT, CRASH_TIMEOUT, Engine, OTHER_NODE_STEPS, PEERS, crash_after_proposal,
    crash_during_bootstrap, crash_while_joining, ctl, daemon, join, kill_all_during_prepare, logs, new_nodes,
    restart_after_crash, run_concurrently, start_separately, wait_for_log, wait_until_one_cluster,
};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, get, info, put};
use rushkv_testkit::process::Daemon;

async fn first_node_crashes_before_initialisation(engine: Engine) {
    let steps = [
        "bootstrap.all-responded",
        "bootstrap.generated",
        "bootstrap.first-prepared",
        "bootstrap.another-prepared",
    ];
    run_concurrently(steps, |step| crash_during_bootstrap(engine, 0, step)).await;
}

async fn first_node_crashes_during_initialisation(engine: Engine) {
    let steps = [
        "bootstrap.all-prepared",
        "bootstrap.initialized",
        "bootstrap.cluster-created",
        "bootstrap.identity-written",
    ];
    run_concurrently(steps, |step| crash_during_bootstrap(engine, 0, step)).await;
}

async fn second_node_crashes(engine: Engine) {
    run_concurrently(OTHER_NODE_STEPS.iter().chain(&COMMON_STEPS), |step| {
        crash_during_bootstrap(engine, 1, step)
    })
    .await;
}

async fn last_node_crashes(engine: Engine) {
    run_concurrently(OTHER_NODE_STEPS.iter().chain(&COMMON_STEPS), |step| {
        crash_during_bootstrap(engine, 2, step)
    })
    .await;
}

/// Kills and restarts all nodes right after the bootstrap. They must be members of the same cluster again.
async fn all_nodes_are_killed_after_bootstrap(engine: Engine) {
    let (_dir, mut nodes) = new_nodes(3, engine);
    nodes.iter_mut().for_each(Daemon::start);
    let id = wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    nodes.iter_mut().for_each(Daemon::kill);
    nodes.iter_mut().for_each(Daemon::start);
    assert_eq!(wait_until_one_cluster(&mut nodes, "after all were killed").await, id);
}

async fn all_nodes_are_killed_during_prepare(engine: Engine) {
    let prepared = Some("bootstrap.prepared");
    let killed = [
        // The first node does not know yet that the others have accepted the plan.
        [None, prepared, prepared],
        [Some("bootstrap.all-prepared"), None, None],
        [None, Some("bootstrap.asked-to-prepare"), prepared],
    ];
    run_concurrently(killed, |steps| kill_all_during_prepare(engine, steps)).await;
}

async fn proposing_node_crashes(engine: Engine) {
    crash_after_proposal(engine).await;
}

/// The third node crashes while it initialises partitions. The other two must complete the initialisation without it,
/// and must be able to remove it from the cluster.
async fn one_node_never_returns(engine: Engine) {
    let (_dir, mut nodes) = new_nodes(3, engine);
    nodes[2].set(CRASH_AT, Some("bootstrap.partition-created"));
    nodes.iter_mut().for_each(Daemon::start);
    assert_eq!(nodes[2].wait_for_exit(CRASH_TIMEOUT), None, "{}", logs(&nodes));
    std::fs::remove_dir_all(&nodes[2].data_dir).unwrap();
    // Write enough keys to reach each of the four partitions.
    let client = Client::connect(&nodes[0].address()).unwrap().with_timeout(WAIT_MAX);
    for number in 0..40 {
        let written = client.put(format!("key {number}"), "value").await;
        assert!(written.is_ok(), "key {number}: {written:?}\n{}", logs(&nodes));
    }
    let response = ctl(&nodes[0], &["cluster", "leave", "node3", "--yes"]);
    assert!(response.0, "{response:?}");
    wait_until_one_cluster(&mut nodes[..2], "after the third node was removed").await;
    nodes[2].set(CRASH_AT, None);
    nodes[2].start();
    wait_until_one_cluster(&mut nodes, "after the third node joined again").await;
}

/// A node accepts a bootstrap plan, but is missing while the other nodes complete the bootstrap. When it returns, it
/// must not create another cluster together with a node that does not know about the first one.
async fn prepared_node_does_not_create_another_cluster(engine: Engine) {
    let (dir, mut nodes) = new_nodes(3, engine);
    nodes[2].set(CRASH_AT, Some("bootstrap.prepared"));
    nodes.iter_mut().for_each(Daemon::start);
    assert_eq!(nodes[2].wait_for_exit(CRASH_TIMEOUT), None, "{}", logs(&nodes));
    let prepared = dir.path().join("prepared");
    copy_dir(&nodes[2].data_dir, &prepared);
    nodes[2].set(CRASH_AT, None);
    nodes[2].start();
    wait_until_one_cluster(&mut nodes, "after a prepared node crashed").await;
    nodes.iter_mut().for_each(Daemon::kill);

    let away = nodes.pop().unwrap();
    std::fs::remove_dir_all(&away.data_dir).unwrap();
    copy_dir(&prepared, &away.data_dir);
    let mut away = away.with_name("renamed");
    away.start();
    expect_startup_error(
        &mut away,
        &["takes part in a bootstrap as \"node3\", but node_id is \"renamed\"", "start with a new data_dir"],
    );
    let mut away = away.with_name("node3");
    let mut foreign = daemon(&dir, "node0", engine).env(PEERS, &away.address());
    away.set(PEERS, Some(&foreign.address()));
    away.start();
    foreign.start();
    wait_for_log(&foreign, "which may have completed").await;
    let response = info(away.channel()).await;
    assert!(response.is_err(), "the node joined another cluster: {response:?}\n{}", away.log());
}

/// If a node's address or disk changes before the bootstrap is complete, the bootstrap must start again with the new
/// address or disk.
async fn bootstrap_starts_again_if_a_node_changes(engine: Engine) {
    run_concurrently(["moved", "wiped"], |change| async move {
        let (dir, mut nodes) = new_nodes(3, engine);
        nodes[0].set(CRASH_AT, Some("bootstrap.all-prepared"));
        nodes.iter_mut().for_each(Daemon::start);
        assert_eq!(
            tokio::task::block_in_place(|| nodes[0].wait_for_exit(CRASH_TIMEOUT)),
            None,
            "{}",
            logs(&nodes)
        );
        nodes[1..].iter_mut().for_each(Daemon::kill);
        match change {
            "moved" => nodes[0] = daemon(&dir, "node1", engine),
            _ => std::fs::remove_dir_all(&nodes[1].data_dir).unwrap(),
        }
        let peers = nodes.iter().map(Daemon::address).collect::<Vec<_>>().join(",");
        for node in &mut nodes {
            node.set(CRASH_AT, None);
            node.set(PEERS, Some(&peers));
            node.start();
        }
        wait_until_one_cluster(&mut nodes, &format!("{engine}: after one node was {change}")).await;
        let drawn = logs(&nodes).matches("bootstrapping a cluster").count();
        assert!(drawn > 1, "{change}: the bootstrap did not start again");
    })
    .await;
}

async fn new_node_crashes_while_joining(engine: Engine) {
    let steps = ["bootstrap.all-responded", "joining.admitted", "joining.identity-written"];
    run_concurrently(steps, |step| async move {
        let mut cluster = Cluster::start(1, engine).await;
        let mut node = cluster.daemon(2).env(PEERS, &cluster.nodes[0].address());
        node.set(CRASH_AT, Some(step));
        node.start();
        restart_after_crash(&mut node, step);
        cluster.nodes.push(node);
        wait_until_one_cluster(&mut cluster.nodes, &format!("after a joining node crashed at {step}")).await;
    })
    .await;
}

async fn node_with_only_itself_as_peer_creates_a_cluster(engine: Engine) {
    let (_dir, mut nodes) = new_nodes(1, engine);
    // List the same node twice, with two different host names.
    let peers = format!("{},localhost:{}", nodes[0].address(), nodes[0].port);
    nodes[0].set(PEERS, Some(&peers));
    for step in [Some("bootstrap.first-prepared"), Some("bootstrap.initialized"), None] {
        nodes[0].set(CRASH_AT, step);
        nodes[0].start();
        if let Some(step) = step {
            let code = tokio::task::block_in_place(|| nodes[0].wait_for_exit(CRASH_TIMEOUT));
            assert_eq!(code, None, "the node exited instead of crashing at {step}:\n{}", nodes[0].log());
        }
    }
    wait_until_one_cluster(&mut nodes, "with itself as the only peer").await;
}

async fn separately_started_nodes_join_by_request(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = start_separately(&dir, 3, engine).await;
    let pid = nodes[1].pid();
    // A write to the remaining cluster must survive the join.
    put(&nodes[0].channel(), "before", "v").await.unwrap();
    assert_eq!(join(&nodes[0], &nodes[1]).await, (true, String::new()), "{}", logs(&nodes));
    // Wait until the joining node has restarted.
    wait_until_one_cluster(&mut nodes[..2], "after the second node joined").await;
    let response = ctl(&nodes[1], &["cluster", "join", &nodes[2].address()]);
    assert!(response.0 && response.1.contains("node3"), "{response:?}\n{}", logs(&nodes));
    let id = wait_until_one_cluster(&mut nodes, "after all nodes joined").await;
    assert_eq!(nodes[1].pid(), pid);
    for node in &nodes {
        assert_eq!(get(&node.channel(), "before").await.unwrap().as_deref(), Some("v"));
    }
    // Joining again has no effect.
    assert_eq!(join(&nodes[2], &nodes[1]).await, (true, String::new()));
    nodes.iter_mut().for_each(Daemon::kill);
    nodes.iter_mut().for_each(Daemon::start);
    assert_eq!(wait_until_one_cluster(&mut nodes, "after all nodes joined and were killed").await, id);
}

async fn joining_node_crashes_before_its_decision_is_durable(engine: Engine) {
    run_concurrently(["dissolve.sealed", "dissolve.partitions-sealed", "dissolve.intent-written"], |step| {
        crash_while_joining(engine, step)
    })
    .await;
}

async fn joining_node_crashes_while_it_empties_its_directory(engine: Engine) {
    run_concurrently(["data-dir.recreate-started", "data-dir.version-removed", "data-dir.emptied"], |step| {
        crash_while_joining(engine, step)
    })
    .await;
}

async fn joining_node_crashes_while_it_is_admitted(engine: Engine) {
    run_concurrently(["joining.admitted", "joining.identity-written"], |step| {
        crash_while_joining(engine, step)
    })
    .await;
}

async fn cluster_with_data_does_not_dissolve(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_separately(&dir, 2, engine).await;
    put(&nodes[1].channel(), "k", "v").await.unwrap();
    let mut client = KvClient::new(nodes[1].channel());
    client.delete(DeleteRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    let (joined, why) = join(&nodes[0], &nodes[1]).await;
    assert!(!joined && why.contains("has accepted writes") && why.contains("rushkv-cli export"), "{why}");
    let response = ctl(&nodes[0], &["cluster", "join", &nodes[1].address()]);
    assert!(!response.0 && response.1.contains("has accepted writes"), "{response:?}");
    put(&nodes[1].channel(), "k", "still").await.unwrap();
    // Joining in the opposite direction must succeed.
    let mut nodes: Vec<Daemon> = nodes.into_iter().rev().collect();
    assert_eq!(join(&nodes[0], &nodes[1]).await, (true, String::new()), "{}", logs(&nodes));
    wait_until_one_cluster(&mut nodes, "after the join in the other direction").await;
    let (joined, why) = join(&nodes[0], &daemon(&dir, "nobody", engine)).await;
    assert!(!joined && why.contains("no node responds"), "{why}");
}

/// Either one cluster joins the other, or both report why they do not. They must never both dissolve.
async fn two_clusters_join_each_other_concurrently(engine: Engine) {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = start_separately(&dir, 2, engine).await;
    let (one, other) = tokio::join!(join(&nodes[0], &nodes[1]), join(&nodes[1], &nodes[0]));
    if one.0 || other.0 {
        wait_until_one_cluster(&mut nodes, &format!("after concurrent joins: {one:?} {other:?}")).await;
        return;
    }
    for (node, (_, why)) in nodes.iter().zip([&one, &other]) {
        assert!(why.contains("being dissolved"), "{why}\n{}", logs(&nodes));
        let started = Instant::now();
        while let Err(status) = put(&node.channel(), "k", "v").await {
            assert!(
                started.elapsed() < WAIT_MAX,
                "the cluster still rejects writes: {status}\n{}",
                logs(&nodes)
            );
        }
    }
}

/// Waits until the node exits with code 78, and checks that its log contains every string in `why`.
fn expect_startup_error(node: &mut Daemon, why: &[&str]) {
    let code = node.wait_for_exit(CRASH_TIMEOUT);
    let log = node.log();
    assert_eq!(code, Some(78), "{log}");
    for part in why {
        assert!(log.contains(part), "the log does not contain {part:?}:\n{log}");
    }
}

async fn different_peer_lists_are_reported(engine: Engine) {
    let (_dir, mut nodes) = new_nodes(3, engine);
    let all: Vec<String> = nodes.iter().map(Daemon::address).collect();
    nodes[0].set(PEERS, Some(&all[..2].join(",")));
    // Start without the third node first: the other two must not bootstrap a cluster of their own.
    nodes[..2].iter_mut().for_each(Daemon::start);
    wait_for_log(
        &nodes[0],
        "which has a peer that this node does not have: configure the same peers on both",
    )
    .await;
    nodes[2].start();
    wait_for_log(&nodes[1], "waiting for \"node1\" to see \"node3\" (its peers must contain it)").await;
    for node in &nodes {
        let status = info(node.channel()).await.unwrap_err();
        assert!(status.message().contains("has no cluster yet"), "{status:?}");
    }
    assert_eq!(nodes[0].stop(), Some(0));
    nodes[0].set(PEERS, Some(&all.join(",")));
    nodes[0].start();
    wait_until_one_cluster(&mut nodes, "after their peers were made equal").await;
}

async fn duplicate_node_names_are_rejected(engine: Engine) {
    let (dir, mut nodes) = new_nodes(2, engine);
    let (port, peers) = (nodes[1].port, nodes.iter().map(Daemon::address).collect::<Vec<_>>().join(","));
    nodes[1] = daemon(&dir, "another", engine).with_name("node1").env(PEERS, &peers);
    nodes[1].port = port;
    nodes.iter_mut().for_each(Daemon::start);
    let why = ["has the node_id \"node1\", too", "give each node its own node_id"];
    // Either node may detect the conflict and exit. The other one may then have no peer left, and keep waiting.
    let refused = wait_for_first_exit(&mut nodes).await;
    expect_startup_error(&mut nodes[refused], &why);
    let other = &mut nodes[1 - refused];
    match other.has_exited() {
        true => expect_startup_error(other, &why),
        false => drop(other.stop()),
    }
    assert!(nodes.iter().all(|node| !node.data_dir.join("IDENTITY").exists()));
}

/// Waits until one of the nodes exits, and returns its index.
async fn wait_for_first_exit(nodes: &mut [Daemon]) -> usize {
    let started = Instant::now();
    loop {
        if let Some(ended) = nodes.iter_mut().position(Daemon::has_exited) {
            return ended;
        }
        assert!(started.elapsed() < WAIT_MAX, "no node exits:\n{}", logs(nodes));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn copied_data_directory_of_a_member_is_rejected(engine: Engine) {
    let (dir, mut nodes) = new_nodes(3, engine);
    nodes.iter_mut().for_each(Daemon::start);
    let id = wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    assert_eq!(nodes[2].stop(), Some(0));
    let mut copy = daemon(&dir, "copy", engine).with_name("node3");
    copy_dir(&nodes[2].data_dir, &copy.data_dir);
    nodes[2].start();
    wait_until_one_cluster(&mut nodes, "after a node was stopped and copied").await;
    copy.start();
    expect_startup_error(&mut copy, &["on a copy of this data directory", "start it with a new data_dir"]);
    assert_eq!(wait_until_one_cluster(&mut nodes, "after the copy was rejected").await, id);
}

/// Starts two nodes on copies of the same data directory, before a cluster exists. At least one of them must exit.
async fn copied_data_directories_do_not_bootstrap(engine: Engine) {
    let (dir, mut nodes) = new_nodes(2, engine);
    nodes[1].start();
    wait_for_log(&nodes[1], "waiting for").await;
    nodes[1].kill();
    let mut copy = daemon(&dir, "copy", engine).with_name("node2");
    copy_dir(&nodes[1].data_dir, &copy.data_dir);
    let peers: Vec<String> = nodes.iter().chain([&copy]).map(Daemon::address).collect();
    for node in nodes.iter_mut().chain([&mut copy]) {
        node.set(PEERS, Some(&peers.join(",")));
    }
    copy.start();
    nodes[1].start();
    let started = Instant::now();
    while !copy.has_exited() && !nodes[1].has_exited() {
        assert!(started.elapsed() < WAIT_MAX, "neither node exits:\n{}\n{}", copy.log(), nodes[1].log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let refused = if copy.has_exited() { &mut copy } else { &mut nodes[1] };
    expect_startup_error(refused, &["runs on a copy of this node's data directory", "new data_dir"]);
}

fn copy_dir(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let (kind, to) = (entry.file_type().unwrap(), to.join(entry.file_name()));
        if kind.is_dir() {
            copy_dir(&entry.path(), &to);
        } else if kind.is_file() {
            // The socket for administrators can't be copied.
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

async fn two_clusters_with_each_other_as_peers_merge_or_fail(engine: Engine) {
    for is_written in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes = start_separately(&dir, 2, engine).await;
        let peers: Vec<String> = nodes.iter().map(Daemon::address).collect();
        for node in &mut nodes {
            if is_written {
                put(&node.channel(), "k", "v").await.unwrap();
            }
            assert_eq!(node.stop(), Some(0));
            node.set(PEERS, Some(&peers.join(",")));
        }
        nodes.iter_mut().for_each(Daemon::start);
        if !is_written {
            wait_until_one_cluster(&mut nodes, "after they became each other's peers").await;
            continue;
        }
        let started = Instant::now();
        let refused = loop {
            match nodes.iter_mut().position(Daemon::has_exited) {
                Some(at) => break at,
                None => assert!(started.elapsed() < WAIT_MAX, "neither node exits:\n{}", logs(&nodes)),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        expect_startup_error(&mut nodes[refused], &["neither cluster can join the other", "from peers"]);
    }
}

on_both_engines! {
    first_node_crashes_before_initialisation,
    first_node_crashes_during_initialisation,
    second_node_crashes,
    last_node_crashes,
    all_nodes_are_killed_after_bootstrap,
    all_nodes_are_killed_during_prepare,
    proposing_node_crashes,
    one_node_never_returns,
    prepared_node_does_not_create_another_cluster,
    bootstrap_starts_again_if_a_node_changes,
    new_node_crashes_while_joining,
    node_with_only_itself_as_peer_creates_a_cluster,
    separately_started_nodes_join_by_request,
    joining_node_crashes_before_its_decision_is_durable,
    joining_node_crashes_while_it_empties_its_directory,
    joining_node_crashes_while_it_is_admitted,
    cluster_with_data_does_not_dissolve,
    two_clusters_join_each_other_concurrently,
    different_peer_lists_are_reported,
    duplicate_node_names_are_rejected,
    copied_data_directory_of_a_member_is_rejected,
    copied_data_directories_do_not_bootstrap,
    two_clusters_with_each_other_as_peers_merge_or_fail,
}
