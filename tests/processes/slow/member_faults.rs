//! Tests real processes in situations that operators encounter: members that move to other addresses, new nodes at a
//! dead member's address, low disk space, and clusters that have lost most of their nodes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use rushkv::error::Error;
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{Consistency, GetRequest, JoinRequest};
use rushkv_client::Client;
use rushkv_client::ScanOptions;
use rushkv_protocol::error::MISSING_PARTITIONS;
use rushkv_testkit::bootstrap::{
    CRASH_AT, CRASH_TIMEOUT, Engine, PEERS, ctl, ctl_until, ctl_until_status, daemon, logs, new_nodes,
    wait_for_log, wait_until_one_cluster,
};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, get, info, put, put_until_known};
use rushkv_testkit::process::{Daemon, free_port};

/// Starts three nodes and writes 50 keys.
async fn cluster_of_three(engine: Engine) -> (tempfile::TempDir, Vec<Daemon>) {
    let (dir, mut nodes) = new_nodes(3, engine);
    nodes.iter_mut().for_each(Daemon::start);
    wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    for number in 0..50 {
        put_until_known(&nodes[0].channel(), &format!("key{number}"), "value").await.unwrap();
    }
    (dir, nodes)
}

async fn read_all_keys(node: &Daemon) {
    for number in 0..50 {
        let read = get(&node.channel(), &format!("key{number}")).await;
        assert!(
            matches!(&read, Ok(Some(value)) if value == "value"),
            "key{number}: {read:?}\n{}",
            node.log()
        );
    }
}

async fn a_member_that_moved_rejoins(engine: Engine) {
    let (_dir, mut nodes) = cluster_of_three(engine).await;
    nodes[2].kill();
    nodes[2].port = free_port();
    nodes[2].start();
    wait_until_one_cluster(&mut nodes, "after node3 moved").await;
    let address = nodes[2].address();
    ctl_until(&nodes[0], &["node", "list"], |list| list.contains(&address)).await;
    ctl_until(&nodes[0], &["cluster", "health"], |_| true).await;
}

/// Follows the procedure for moving a whole cluster to another network: `docs/operations/nodes.md`.
async fn a_cluster_whose_members_all_moved_serves_again(engine: Engine) {
    let (_dir, mut nodes) = cluster_of_three(engine).await;
    nodes.iter_mut().for_each(Daemon::kill);
    nodes.iter_mut().for_each(|node| node.port = free_port());
    let peers: Vec<String> = nodes.iter().map(Daemon::address).collect();
    for node in &mut nodes {
        node.set(PEERS, Some(&peers.join(",")));
        node.start();
    }
    wait_until_one_cluster(&mut nodes, "after all nodes moved").await;
    read_all_keys(&nodes[1]).await;
}

async fn a_newcomer_at_a_dead_members_address_is_refused(engine: Engine) {
    let (dir, mut nodes) = cluster_of_three(engine).await;
    nodes[2].kill();
    let mut newcomer = daemon(&dir, "newcomer", engine).env(PEERS, &nodes[0].address());
    newcomer.port = nodes[2].port;
    newcomer.start();
    wait_for_log(&newcomer, &format!("{} is the address of node3", newcomer.address())).await;
    assert_eq!(newcomer.stop(), Some(0));
    // A node of another cluster now responds at the address. It must not be mistaken for node3.
    let mut foreign = daemon(&dir, "foreign", engine);
    foreign.port = nodes[2].port;
    foreign.start();
    foreign.wait_until_serving().await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    // Retry, because a replica counts as missing only after a few seconds.
    let is_missed = |output: &str| output.contains("node3") && output.contains("PARTITION_DEGRADED");
    ctl_until_status(&nodes[0], &["cluster", "health"], false, is_missed).await;
    let (_, list) = ctl(&nodes[0], &["node", "list"]);
    assert!(list.contains("node3") && !list.contains("foreign"), "{list}");
}

async fn the_only_survivor_of_a_power_cut_serves_stale_reads(engine: Engine) {
    let (_dir, mut nodes) = cluster_of_three(engine).await;
    // Followers learn the last commit index a moment later, so wait before killing them.
    tokio::time::sleep(Duration::from_millis(100)).await;
    nodes.iter_mut().for_each(Daemon::kill);
    nodes[0].start();
    wait_for_log(&nodes[0], "listening for gRPC").await;
    let client = Client::connect(&nodes[0].address()).unwrap().with_timeout(WAIT_MAX);
    for number in 0..50 {
        let read = client.get_stale(format!("key{number}")).await;
        assert!(matches!(&read, Ok(Some(_))), "key{number}: {read:?}\n{}", nodes[0].log());
    }
    let written = client.with_timeout(Duration::from_secs(1)).put("key", "value").await;
    assert!(written.is_err(), "a write needs a majority");
}

/// Returns whether a stale read through this node finds the key. Does not use the client library, because it would also
/// try other nodes.
async fn has_stale(node: &Daemon, key: &str) -> Result<bool, tonic::Status> {
    let request = GetRequest {
        key: key.to_string().into(),
        consistency: Consistency::Stale.into(),
        ..Default::default()
    };
    Ok(KvClient::new(node.channel()).get(request).await?.into_inner().record.is_some())
}

/// Returns the keys that a stale scan through this node finds with the default timeout, and the error that ends the
/// scan.
async fn scan_stale(node: &Daemon) -> (BTreeSet<String>, Option<Error>) {
    let client = Client::connect(&node.address()).unwrap();
    let mut records = client.scan(ScanOptions { stale: true, ..ScanOptions::all() });
    let mut keys = BTreeSet::new();
    loop {
        match records.next().await {
            Some(Ok(record)) => keys.insert(String::from_utf8(record.key.to_vec()).unwrap()),
            Some(Err(error)) => return (keys, Some(error)),
            None => return (keys, None),
        };
    }
}

/// Each partition has replicas on two of the three nodes. Nodes without a replica must find one that is running.
#[tokio::test(flavor = "multi_thread")]
async fn stale_reads_return_the_data_of_all_running_replicas() {
    let with_two_replicas = |node: Daemon| node.env("RUSHKV__CLUSTER__REPLICAS", "2");
    let mut cluster = Cluster::start_with(Vec::new(), 3, "fjall", with_two_replicas).await;
    let keys = cluster.keys_of_all_partitions().await;
    let client = Client::connect(&cluster.nodes[0].address()).unwrap().with_timeout(WAIT_MAX);
    for partition in client.partitions().await.unwrap() {
        let key = &keys[partition.id as usize];
        client.put(key.clone(), "value").await.unwrap();
        assert_eq!(partition.replicas.len(), 2, "{partition:?}");
        for replica in &partition.replicas {
            let at = cluster.nodes.iter().position(|node| node.name == replica.node).unwrap();
            cluster.wait_until_applied(at, key).await;
        }
    }

    cluster.nodes[0].kill();
    for node in &cluster.nodes[1..] {
        for key in &keys {
            let found = has_stale(node, key).await;
            assert!(matches!(found, Ok(true)), "{key}: {found:?}\n{}", node.log());
        }
        let (found, error) = scan_stale(node).await;
        assert!(found.len() == keys.len() && error.is_none(), "{found:?} {error:?}\n{}", node.log());
    }

    // The scan must not wait for the paused node until the client's timeout expires.
    cluster.nodes[1].pause();
    let (found, error) = scan_stale(&cluster.nodes[2]).await;
    let error = error.expect("some partitions have no running replica");
    let missing = error.metadata.get(MISSING_PARTITIONS).unwrap_or_else(|| panic!("{error}"));
    let missing: Vec<usize> = missing.split(',').map(|number| number.parse().unwrap()).collect();
    assert!(!found.is_empty());
    for (partition, key) in keys.iter().enumerate() {
        assert_eq!(found.contains(key), !missing.contains(&partition), "{key}: {error}");
    }
}

fn recover(args: &[&Path]) -> Output {
    Command::new(rushkv_testkit::program("rushkv")).arg("recover").args(args).output().unwrap()
}

/// Runs a step of the recovery, which must succeed, and writes its output to a file.
fn run_recovery_step(args: &[&Path], to: &Path) -> PathBuf {
    let output = recover(args);
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    std::fs::write(to, output.stdout).unwrap();
    to.to_path_buf()
}

/// Three of five nodes lose their disks. The cluster must be recovered from the other two.
async fn a_cluster_without_a_majority_is_recovered(engine: Engine) {
    let (dir, mut nodes) = new_nodes(5, engine);
    nodes.iter_mut().for_each(Daemon::start);
    wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    for number in 0..50 {
        put_until_known(&nodes[0].channel(), &format!("key{number}"), "value").await.unwrap();
    }
    ctl_until(&nodes[0], &["cluster", "health"], |_| true).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    nodes.iter_mut().for_each(Daemon::kill);
    let mut lost: Vec<Daemon> = nodes.drain(..3).collect();

    let at = |name: &str| dir.path().join(name);
    let step = |name: &str| PathBuf::from(name);
    let reports: Vec<PathBuf> = (nodes.iter())
        .map(|node| {
            run_recovery_step(&[&step("inspect"), &node.data_dir], &at(&format!("{}.json", node.name)))
        })
        .collect();
    let forgotten = recover(&[&step("plan"), &reports[0], &step("--lost"), &step("node1,node2,node3")]);
    assert!(String::from_utf8_lossy(&forgotten.stderr).contains("no report of node1,node2,node3,node5"));
    let lost_nodes = step("--lost=node1,node2,node3");
    let plan = run_recovery_step(&[&step("plan"), &reports[0], &reports[1], &lost_nodes], &at("plan.json"));
    let lost_nodes = step("--lost=node1,node2,node3,node5");
    let other_plan = run_recovery_step(&[&step("plan"), &reports[0], &lost_nodes], &at("other.json"));
    let apply = |plan: &Path, node: &Daemon| recover(&[&step("apply"), plan, &node.data_dir, &step("--yes")]);
    for node in &nodes {
        let output = apply(&plan, node);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        for plan in [&plan, &other_plan] {
            let again = apply(plan, node);
            assert_eq!(again.status.code(), Some(1), "{}", String::from_utf8_lossy(&again.stderr));
        }
    }
    nodes.iter_mut().for_each(Daemon::start);
    wait_until_one_cluster(&mut nodes, "after the recovery").await;
    read_all_keys(&nodes[0]).await;
    ctl_until(&nodes[1], &["cluster", "health"], |_| true).await;

    // One of the lost nodes starts again. It must not become a member.
    lost[0].start();
    tokio::time::sleep(Duration::from_secs(3)).await;
    wait_until_one_cluster(&mut nodes, "after an old member returned").await;
    let (_, list) = ctl(&nodes[0], &["node", "list"]);
    assert!(!list.contains("node1"), "{list}");
}

/// A node serves before it stores its identity, so it may have the only copy of acknowledged writes.
async fn a_node_that_crashed_while_its_cluster_was_created_is_recovered(engine: Engine) {
    let (dir, mut nodes) = new_nodes(2, engine);
    nodes[1].set(CRASH_AT, Some("bootstrap.cluster-created"));
    nodes.iter_mut().for_each(Daemon::start);
    assert_eq!(tokio::task::block_in_place(|| nodes[1].wait_for_exit(CRASH_TIMEOUT)), None);
    nodes[1].set(CRASH_AT, None);
    nodes.remove(0).kill();

    let data_dir = &nodes[0].data_dir;
    let word = Path::new;
    let report = run_recovery_step(&[word("inspect"), data_dir], &dir.path().join("report.json"));
    let plan =
        run_recovery_step(&[word("plan"), &report, word("--lost=node1")], &dir.path().join("plan.json"));
    run_recovery_step(&[word("apply"), &plan, data_dir, word("--yes")], &dir.path().join("applied"));
    nodes[0].start();
    wait_until_one_cluster(&mut nodes, "after the recovery").await;
}

async fn a_node_with_a_low_disk_does_not_lead(engine: Engine) {
    let (_dir, mut nodes) = new_nodes(3, engine);
    nodes[2].set("RUSHKV__STORAGE__DISK_RESERVE", Some("1000TiB"));
    nodes.iter_mut().for_each(Daemon::start);
    let started = Instant::now();
    let client = Client::connect(&nodes[0].address()).unwrap().with_timeout(Duration::from_secs(5));
    let mut written = 0;
    while written < 50 {
        match client.put(format!("key{written}"), "value").await {
            Ok(_) => written += 1,
            Err(error) => {
                assert!(started.elapsed() < WAIT_MAX, "{error}\n{}", logs(&nodes));
                written = 0;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }
    ctl_until_status(&nodes[0], &["cluster", "health"], false, |output| output.contains("DISK_LOW")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_off_a_node_whose_disk_has_become_slow() {
    let dir = tempfile::tempdir().unwrap();
    let fsync_delay = dir.path().join("fsync-delay");
    let with_delay = |node: Daemon| match node.name == "node1" {
        true => node.env("RUSHKV_FSYNC_DELAY", fsync_delay.to_str().unwrap()),
        false => node,
    };
    let cluster = Cluster::start_with(Vec::new(), 3, "fjall", with_delay).await;
    cluster.wait_until_leading(0).await;
    let keys = cluster.keys_of_all_partitions().await;
    let (slow, channel) = (&cluster.nodes[0], cluster.nodes[1].channel());
    std::fs::write(&fsync_delay, "700").unwrap();
    let started = Instant::now();
    loop {
        // A node measures only the fsyncs of writes, so write to every partition. The slow node has a replica of each.
        join_all(keys.iter().map(|key| put(&channel, key, "value"))).await;
        let leader_count = info(slow.channel()).await.map(|info| info.answered_by.unwrap().leader_count);
        let is_reported = slow.log().contains("moving leadership to other nodes");
        if is_reported && matches!(leader_count, Ok(0)) {
            break;
        }
        assert!(started.elapsed() < WAIT_MAX, "{leader_count:?}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for key in &keys {
        put(&channel, key, "value").await.unwrap();
    }
}

/// Requests the join while the new node is still starting. The node may already know the cluster from its peers.
async fn a_join_waits_for_a_node_that_starts(engine: Engine) {
    let (dir, mut nodes) = new_nodes(1, engine);
    nodes[0].start();
    nodes[0].wait_until_serving().await;
    let mut joining = daemon(&dir, "node2", engine).env(PEERS, &nodes[0].address());
    let address = joining.address();
    joining.start();
    let (is_ok, output) = ctl(&nodes[0], &["cluster", "join", &address]);
    assert!(is_ok, "{output}\n{}", joining.log());
    nodes.push(joining);
    wait_until_one_cluster(&mut nodes, "after the join").await;
    let (is_ok, output) = ctl(&nodes[0], &["cluster", "join", &address]);
    assert!(is_ok, "{output}");
}

/// Sends the request to a node that has no cluster yet, because its peer has only just started.
async fn a_join_waits_until_the_receiver_is_a_member(engine: Engine) {
    let (_dir, mut nodes) = new_nodes(2, engine);
    nodes[0].start();
    let started = Instant::now();
    loop {
        match info(nodes[0].channel()).await {
            Err(status) if status.message().contains("has no cluster yet") => break,
            other => assert!(started.elapsed() < WAIT_MAX, "{other:?}\n{}", logs(&nodes)),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    nodes[1].start();
    let mut request = tonic::Request::new(JoinRequest { address: nodes[1].address() });
    request.set_timeout(WAIT_MAX);
    let response = ClusterClient::new(nodes[0].channel()).join(request).await;
    assert!(matches!(&response, Ok(joined) if joined.get_ref().is_member), "{response:?}\n{}", logs(&nodes));
}

on_both_engines! {
    a_member_that_moved_rejoins,
    a_cluster_whose_members_all_moved_serves_again,
    a_newcomer_at_a_dead_members_address_is_refused,
    the_only_survivor_of_a_power_cut_serves_stale_reads,
    a_cluster_without_a_majority_is_recovered,
    a_node_that_crashed_while_its_cluster_was_created_is_recovered,
    a_node_with_a_low_disk_does_not_lead,
    a_join_waits_for_a_node_that_starts,
    a_join_waits_until_the_receiver_is_a_member,
}
