//! Tests that no second cluster takes the clients of the first one: after a node has started on an empty disk, and after a
//! recovery.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use rushkv_client::Client;
use rushkv_testkit::bootstrap::{
    Engine, PEERS, ctl, ctl_until, ctl_until_status, daemon, new_nodes, start_separately, wait_for_log,
    wait_until_one_cluster,
};
use rushkv_testkit::cluster::{get, put};
use rushkv_testkit::process::Daemon;

const BOOTSTRAP: &str = "RUSHKV__BOOTSTRAP";
const HEALTH: &[&str] = &["cluster", "health"];

async fn healthy_cluster(count: usize, engine: Engine) -> (tempfile::TempDir, Vec<Daemon>) {
    let (dir, mut nodes) = new_nodes(count, engine);
    nodes.iter_mut().for_each(Daemon::start);
    wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    ctl_until(&nodes[0], HEALTH, |_| true).await;
    (dir, nodes)
}

fn client(nodes: &[Daemon]) -> Client {
    let addresses: Vec<String> = nodes.iter().map(Daemon::address).collect();
    Client::connect(&addresses.join(",")).unwrap().with_timeout(Duration::from_secs(30))
}

/// Waits until the node is fenced, and returns its message.
async fn wait_until_fenced(node: &Daemon) -> String {
    let message = ctl_until_status(node, HEALTH, false, |output| output.contains("NODE_FENCED")).await;
    put(&node.channel(), "lost", "v").await.unwrap_err();
    message
}

/// Runs `rushkv recover`, and returns its output.
fn recover(args: &[&str]) -> Vec<u8> {
    let output = Command::new(rushkv_testkit::program("rushkv")).arg("recover").args(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Returns the size and the modification time of everything in a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().flatten() {
        let metadata = entry.metadata().unwrap();
        all.extend(metadata.is_dir().then(|| files(&entry.path())).into_iter().flatten());
        all.insert(entry.path(), (metadata.len(), metadata.modified().unwrap()));
    }
    all
}

/// Returns the path of a plan for these stopped nodes.
pub(super) fn plan(dir: &Path, survivors: &[Daemon], lost: &str) -> String {
    let file = |name: &str| dir.join(name).with_extension("json").display().to_string();
    for node in survivors {
        let before = files(&node.data_dir);
        fs::write(file(&node.name), recover(&["inspect", node.data_dir.to_str().unwrap()])).unwrap();
        assert_eq!(files(&node.data_dir), before, "an inspection writes nothing");
    }
    let reports: Vec<String> = survivors.iter().map(|node| file(&node.name)).collect();
    let args = ["plan", "--lost", lost].into_iter().chain(reports.iter().map(String::as_str));
    fs::write(file("plan"), recover(&args.collect::<Vec<_>>())).unwrap();
    file("plan")
}

pub(super) fn apply(plan: &str, node: &Daemon) {
    recover(&["apply", plan, node.data_dir.to_str().unwrap(), "--yes"]);
}

async fn a_member_on_an_empty_disk_is_fenced_and_can_join_again(engine: Engine) {
    let (dir, mut nodes) = healthy_cluster(3, engine).await;
    let old_client = client(&nodes);
    old_client.put("before", "v").await.unwrap();
    let single = client(&nodes[..1]).with_timeout(Duration::from_secs(2));
    // The client learns its cluster in the background.
    for _ in 0..20 {
        single.get("before").await.unwrap();
    }
    nodes[0].kill();
    fs::rename(&nodes[0].data_dir, dir.path().join("unmounted")).unwrap();
    nodes[0].set(PEERS, None);
    nodes[0].start();
    assert!(!matches!(single.get("before").await, Ok(None)), "the client has moved to the second cluster");
    let message = wait_until_fenced(&nodes[0]).await;
    // The members must not advise replacing a node that is running.
    ctl_until_status(&nodes[1], HEALTH, false, |output| output.contains("in another cluster")).await;
    for client in [old_client, client(&nodes)] {
        assert!(client.get("before").await.unwrap().is_some());
    }

    // Follow the hint.
    let replace = ["node", "replace", "node1", &nodes[0].address()];
    assert!(message.contains(&replace.join(" ")), "{message}");
    let (is_ok, output) = ctl(&nodes[1], &[&replace[..], &["--timeout=30s", "--wait"]].concat());
    assert!(is_ok, "{output}");
    wait_until_one_cluster(&mut nodes, "after the join").await;
    assert_eq!(get(&nodes[0].channel(), "before").await.unwrap().as_deref(), Some("v"));
}

async fn old_members_are_fenced_until_an_operator_lifts_the_fence(engine: Engine) {
    let (dir, mut nodes) = healthy_cluster(3, engine).await;
    nodes.iter_mut().for_each(Daemon::kill);
    apply(&plan(dir.path(), &nodes[2..], "node1,node2"), &nodes[2]);
    nodes[2].start();
    client(&nodes[2..]).put("new", "v").await.unwrap();
    nodes[..2].iter_mut().for_each(Daemon::start);
    for node in &nodes[..2] {
        assert!(wait_until_fenced(node).await.contains("keep it"));
    }
    assert!(client(&nodes).get("new").await.unwrap().is_some());

    // The fence outlasts a restart, even if the recovered cluster is down.
    nodes[2].kill();
    nodes[0].kill();
    nodes[0].start();
    wait_until_fenced(&nodes[0]).await;
    nodes[2].start();
    assert!(!ctl(&nodes[0], &["node", "unfence", "node2"]).0, "this is another node");
    for node in &nodes[..2] {
        assert!(ctl(node, &["node", "unfence", &node.name]).0);
    }
    client(&nodes[2..]).put("new", "v").await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    client(&nodes[..2]).put("old", "v").await.unwrap();
    let error = client(&nodes).get("new").await.unwrap_err();
    assert!(
        error.message.contains("different clusters") && error.message.contains(&nodes[2].address()),
        "{error}"
    );
}

async fn a_forgotten_survivor_is_asked_to_apply_the_plan(engine: Engine) {
    let (dir, mut nodes) = healthy_cluster(5, engine).await;
    nodes.iter_mut().for_each(Daemon::kill);
    nodes.drain(..3);
    let plan = plan(dir.path(), &nodes, "node1,node2,node3");
    apply(&plan, &nodes[0]);
    nodes.iter_mut().for_each(Daemon::start);
    assert!(wait_until_fenced(&nodes[1]).await.contains("rushkv recover apply"));
    nodes[1].stop();
    apply(&plan, &nodes[1]);
    // The node has no replica of group 0 now, and no peers that could help it to announce its new address.
    nodes[1].set(PEERS, None);
    nodes[1].port = rushkv_testkit::process::free_port();
    nodes[1].start();
    wait_until_one_cluster(&mut nodes, "after the plan was applied").await;
    ctl_until(&nodes[0], HEALTH, |_| true).await;
}

async fn a_recovered_copy_does_not_fence_the_original(engine: Engine) {
    let (dir, mut nodes) = healthy_cluster(3, engine).await;
    let peers: Vec<String> = nodes.iter().map(Daemon::address).collect();
    let staging = tempfile::tempdir().unwrap();
    let mut copy = [daemon(&staging, "node3", engine).env(PEERS, &peers.join(","))];
    nodes[2].stop();
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(&nodes[2].data_dir)
            .arg(&copy[0].data_dir)
            .status()
            .unwrap()
            .success()
    );
    nodes[2].start();
    apply(&plan(dir.path(), &copy, "node1,node2"), &copy[0]);
    copy[0].start();
    client(&copy).put("staging", "v").await.unwrap();
    // While its member is down, the original looks for it at all addresses that it knows.
    nodes[2].kill();
    tokio::time::sleep(Duration::from_secs(3)).await;
    nodes[2].start();
    wait_until_one_cluster(&mut nodes, "beside the copy").await;
    assert!(nodes.iter().chain(&copy).all(|node| !node.log().contains("serves no clients")));
    client(&copy).put("staging", "w").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_admitted_only_at_an_address_that_works() {
    let (dir, mut nodes) = healthy_cluster(1, "fjall").await;
    let wrong = format!("127.0.0.1:{}", rushkv_testkit::process::free_port());
    let mut node =
        daemon(&dir, "node2", "fjall").env(PEERS, &nodes[0].address()).env("RUSHKV__ADVERTISE_ADDR", &wrong);
    node.start();
    wait_for_log(&node, "correct advertise_addr").await;
    assert_eq!(client(&nodes).nodes().await.unwrap().len(), 1);
    node.kill();
    node.set("RUSHKV__ADVERTISE_ADDR", None);
    node.start();
    nodes.push(node);
    wait_until_one_cluster(&mut nodes, "after the correction").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_group_0_learns_of_its_removal() {
    let (dir, nodes) = healthy_cluster(3, "fjall").await;
    let mut node = daemon(&dir, "node4", "fjall").env(PEERS, &nodes[0].address());
    node.set(rushkv_testkit::bootstrap::CRASH_AT, Some("joining.identity-written"));
    node.start();
    tokio::task::block_in_place(|| node.wait_for_exit(rushkv_testkit::cluster::WAIT_MAX));
    ctl_until(&nodes[0], &["cluster", "leave", "node4", "--wait"], |_| true).await;
    node.set(rushkv_testkit::bootstrap::CRASH_AT, None);
    node.set(PEERS, None);
    node.start();
    wait_for_log(&node, "was removed from its cluster").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_would_bootstrap_alone_are_named_until_they_may_not() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = start_separately(&dir, 2, "fjall").await;
    let advice = |names: &str| format!("on an empty disk, {names} would create a second cluster");
    assert!(!ctl(&nodes[0], &["status"]).1.contains("second cluster"), "a single node needs no advice");
    let (is_ok, output) = ctl(&nodes[0], &["cluster", "join", &nodes[1].address(), "--wait"]);
    assert!(is_ok && output.contains(&advice("node1, node2")), "{output}");

    nodes[1].kill();
    nodes[1].set(BOOTSTRAP, Some("false"));
    nodes[1].start();
    ctl_until(&nodes[0], HEALTH, |_| true).await;
    ctl_until(&nodes[0], &["status"], |output| output.contains(&advice("node1"))).await;
    nodes[1].kill();
    fs::remove_dir_all(&nodes[1].data_dir).unwrap();
    nodes[1].start();
    wait_for_log(&nodes[1], "list one of its members in peers").await;
    assert!(!nodes[1].data_dir.join("IDENTITY").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_in_another_cluster_is_a_problem_while_it_runs() {
    let (dir, mut nodes) = new_nodes(2, "fjall");
    let mut stranger = daemon(&dir, "stranger", "fjall");
    nodes.iter_mut().for_each(Daemon::start);
    wait_until_one_cluster(&mut nodes, "after the bootstrap").await;
    nodes[1].kill();
    let peers = format!("{},{}", nodes[0].address(), stranger.address());
    nodes[1].set(PEERS, Some(&peers));
    nodes[1].start();
    ctl_until(&nodes[0], HEALTH, |_| true).await;

    stranger.start();
    client(std::slice::from_ref(&stranger)).put("k", "v").await.unwrap();
    let is_reported = |output: &str| {
        output.contains("PEER_IN_OTHER_CLUSTER") && output.contains("neither cluster can join")
    };
    ctl_until_status(&nodes[0], HEALTH, false, is_reported).await;
    stranger.kill();
    ctl_until(&nodes[0], HEALTH, |_| true).await;
}

on_both_engines! {
    a_member_on_an_empty_disk_is_fenced_and_can_join_again,
    old_members_are_fenced_until_an_operator_lifts_the_fence,
    a_forgotten_survivor_is_asked_to_apply_the_plan,
    a_recovered_copy_does_not_fence_the_original,
}
