//! Daemons that bootstrap or join a cluster and crash at a named step. `crates/base/src/crash_point.rs` describes the steps.

use std::time::{Duration, Instant};

use rushkv::proto::original::JoinRequest;
use rushkv::proto::original::rush_kv_client::RushKvClient;
use rushkv::proto::v1::InfoResponse;

use crate::cluster::{WAIT_MAX, get, info, put_until_known};
use crate::process::Daemon;

/// Environment variable that names the step at which the node crashes: see `crates/base/src/crash_point.rs`.
pub const CRASH_AT: &str = "RUSHKV_CRASH_AT";

pub const PEERS: &str = "RUSHKV__PEERS";

/// The engine's name in the configuration.
pub type Engine = &'static str;

/// Maximum time until a node reaches the step at which it crashes. Dozens of nodes may start at the same time.
pub const CRASH_TIMEOUT: Duration = WAIT_MAX;

/// Creates daemons that have each other as peers, without starting them.
pub fn new_nodes(count: usize, engine: Engine) -> (tempfile::TempDir, Vec<Daemon>) {
    let dir = tempfile::tempdir().unwrap();
    let name = |number| format!("node{number}");
    let mut nodes: Vec<Daemon> = (1..=count).map(|number| daemon(&dir, &name(number), engine)).collect();
    let peers: Vec<String> = nodes.iter().map(Daemon::address).collect();
    for node in &mut nodes {
        node.set(PEERS, Some(&peers.join(",")));
    }
    (dir, nodes)
}

pub fn daemon(dir: &tempfile::TempDir, name: &str, engine: Engine) -> Daemon {
    Daemon::new(&dir.path().join(name), engine).with_name(name).env("RUSHKV__CLUSTER__PARTITIONS", "4")
}

pub fn logs(nodes: &[Daemon]) -> String {
    nodes.iter().map(|node| format!("--- {}\n{}", node.name, node.log())).collect()
}

/// Waits until the node has logged this text, and accepts calls. Its background loops may log before it listens.
pub async fn wait_for_log(node: &Daemon, what: &str) {
    let started = Instant::now();
    while ![what, "listening for gRPC"].iter().all(|text| node.log().contains(text)) {
        assert!(started.elapsed() < WAIT_MAX, "{what:?} was not logged:\n{}", node.log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until all nodes serve as one cluster, and checks that a write through one node is visible through all. Returns
/// the cluster id.
pub async fn wait_until_one_cluster(nodes: &mut [Daemon], when: &str) -> String {
    let count = u32::try_from(nodes.len()).unwrap();
    let started = Instant::now();
    let id = loop {
        let mut responses = Vec::new();
        for node in &*nodes {
            responses.push(info(node.channel()).await.map_err(|status| status.message().to_string()));
        }
        let whole = |info: &InfoResponse| {
            info.node_count == count && info.partitions_with_leader == info.partition_count
        };
        let all: Vec<&InfoResponse> = responses.iter().flatten().filter(|info| whole(info)).collect();
        if all.len() == nodes.len() && all.iter().all(|info| info.cluster_id == all[0].cluster_id) {
            break all[0].cluster_id.clone();
        }
        if let Some(ended) = nodes.iter_mut().find_map(|node| node.has_exited().then(|| node.name.clone())) {
            panic!("{when}: {ended} exited\n{}", logs(nodes));
        }
        assert!(started.elapsed() < WAIT_MAX, "{when}: not one cluster: {responses:?}\n{}", logs(nodes));
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    let channels: Vec<_> = nodes.iter().map(Daemon::channel).collect();
    let written = put_until_known(&channels[0], "k", "v").await;
    assert!(written.is_ok(), "{when}: {written:?}\n{}", logs(nodes));
    for channel in &channels {
        let read = get(channel, "k").await;
        assert!(matches!(&read, Ok(Some(v)) if v == "v"), "{when}: {read:?}\n{}", logs(nodes));
    }
    id
}

/// Waits until the node crashes at `step`, and starts it again without a crash point.
pub fn restart_after_crash(node: &mut Daemon, step: &str) {
    let code = tokio::task::block_in_place(|| node.wait_for_exit(CRASH_TIMEOUT));
    assert_eq!(code, None, "{} exited instead of crashing at {step}:\n{}", node.name, node.log());
    node.set(CRASH_AT, None);
    node.start();
}

/// Runs a scenario for each item. The scenarios run concurrently, since they mostly wait.
pub async fn run_concurrently<T, F>(these: impl IntoIterator<Item = T>, scenario: impl Fn(T) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let played: Vec<_> = these.into_iter().map(|one| tokio::spawn(scenario(one))).collect();
    for scenario in played {
        scenario.await.unwrap();
    }
}

/// Bootstrap steps that only the first node (the one with the lowest name) executes.
pub const FIRST_NODE_STEPS: [&str; 5] = [
    "bootstrap.generated",
    "bootstrap.first-prepared",
    "bootstrap.another-prepared",
    "bootstrap.all-prepared",
    "bootstrap.initialized",
];

/// Bootstrap steps that only the other nodes execute.
pub const OTHER_NODE_STEPS: [&str; 2] = ["bootstrap.asked-to-prepare", "bootstrap.prepared"];

/// Bootstrap steps that every node executes.
pub const COMMON_STEPS: [&str; 4] = [
    "bootstrap.all-responded",
    "bootstrap.partition-created",
    "bootstrap.cluster-created",
    "bootstrap.identity-written",
];

/// Bootstraps three nodes, one of which crashes once at `step`.
pub async fn crash_during_bootstrap(engine: Engine, victim: usize, step: &str) {
    let (_dir, mut nodes) = new_nodes(3, engine);
    nodes[victim].set(CRASH_AT, Some(step));
    nodes.iter_mut().for_each(Daemon::start);
    restart_after_crash(&mut nodes[victim], step);
    let when = format!("{engine}: {} crashed at {step}", nodes[victim].name);
    wait_until_one_cluster(&mut nodes, &when).await;
}

/// Bootstraps three nodes and kills all of them during Prepare. Nodes for which `steps` names a step crash there. Then
/// the others are killed. After a restart, they must create exactly one cluster, with the id that the first node has
/// chosen.
pub async fn kill_all_during_prepare(engine: Engine, steps: [Option<&str>; 3]) {
    let (_dir, mut nodes) = new_nodes(3, engine);
    for (node, step) in nodes.iter_mut().zip(steps) {
        node.set(CRASH_AT, step);
        node.start();
    }
    for (node, step) in nodes.iter_mut().zip(steps).filter(|(_, step)| step.is_some()) {
        let code = tokio::task::block_in_place(|| node.wait_for_exit(CRASH_TIMEOUT));
        assert_eq!(code, None, "{} exited instead of crashing at {step:?}:\n{}", node.name, node.log());
        node.set(CRASH_AT, None);
    }
    nodes.iter_mut().filter(|node| node.is_running()).for_each(Daemon::kill);
    nodes.iter_mut().for_each(Daemon::start);
    let id = wait_until_one_cluster(&mut nodes, &format!("{engine}: all were killed at {steps:?}")).await;
    let log = logs(&nodes);
    let drawn: Vec<&str> = log.lines().filter(|line| line.contains("bootstrapping a cluster")).collect();
    assert!(drawn.len() == 1 && drawn[0].contains(&id), "{engine}, {steps:?}: {id}, {drawn:?}\n{log}");
}

/// Bootstraps three nodes. The node that proposes the bootstrap crashes once its proposal is committed. Any of the
/// nodes may make the proposal. If the next leader has not learned of the commit yet, it proposes and crashes, too.
pub async fn crash_after_proposal(engine: Engine) {
    let (_dir, mut nodes) = new_nodes(3, engine);
    for node in &mut nodes {
        node.set(CRASH_AT, Some("bootstrap.create-committed"));
        node.start();
    }
    let started = Instant::now();
    let mut has_crashed = false;
    // A node logs this text once it is past the crash point.
    while !has_crashed || !nodes.iter().all(|node| node.log().contains("cluster created")) {
        if let Some(crashed) = nodes.iter_mut().position(Daemon::has_exited) {
            restart_after_crash(&mut nodes[crashed], "bootstrap.create-committed");
            has_crashed = true;
        }
        assert!(started.elapsed() < 2 * CRASH_TIMEOUT, "the bootstrap has not ended:\n{}", logs(&nodes));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    wait_until_one_cluster(&mut nodes, &format!("{engine}: the bootstrap was committed")).await;
}

/// Starts daemons without peers, each of which creates a cluster of its own. Nodes of the original Go version were
/// started this way.
pub async fn start_separately(dir: &tempfile::TempDir, count: usize, engine: Engine) -> Vec<Daemon> {
    let name = |number| format!("node{number}");
    let mut nodes: Vec<Daemon> = (1..=count).map(|number| daemon(dir, &name(number), engine)).collect();
    nodes.iter_mut().for_each(Daemon::start);
    for node in &mut nodes {
        node.wait_until_serving().await;
    }
    nodes
}

/// Calls Join in the legacy API. Returns `success` and `error` from the response.
pub async fn join(at: &Daemon, node: &Daemon) -> (bool, String) {
    let request =
        JoinRequest { node_id: node.name.clone(), address: "127.0.0.1".into(), port: i32::from(node.port) };
    let answer = RushKvClient::new(at.channel()).join(request).await.unwrap().into_inner();
    (answer.success, answer.error)
}

/// Runs rushkvctl. Returns whether it succeeded, and its output.
pub fn ctl(at: &Daemon, args: &[&str]) -> (bool, String) {
    let output = std::process::Command::new(crate::program("rushkvctl"))
        .args(["--server", &at.address()])
        .args(args)
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

/// Joins a single-node cluster to another one. The joining node crashes at `step`, and must continue automatically
/// after a restart.
pub async fn crash_while_joining(engine: Engine, step: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = start_separately(&dir, 2, engine).await;
    // Set the crash point only now, so that it does not trigger while the data directory is created.
    nodes[1].kill();
    nodes[1].set(CRASH_AT, Some(step));
    nodes[1].start();
    nodes[1].wait_until_serving().await;
    // The call may succeed, or report the crash.
    let response = join(&nodes[0], &nodes[1]).await;
    restart_after_crash(&mut nodes[1], step);
    wait_until_one_cluster(&mut nodes, &format!("{engine}: it crashed at {step}, {response:?}")).await;
}

/// Runs rushkvctl until it succeeds and `is_done` accepts its output.
pub async fn ctl_until(at: &Daemon, args: &[&str], is_done: impl Fn(&str) -> bool) -> String {
    ctl_until_status(at, args, true, is_done).await
}

/// Runs rushkvctl until it succeeds (or fails, if `succeeds` is false) and `is_done` accepts its output.
pub async fn ctl_until_status(
    at: &Daemon,
    args: &[&str],
    succeeds: bool,
    is_done: impl Fn(&str) -> bool,
) -> String {
    let started = Instant::now();
    loop {
        let (is_ok, output) = ctl(at, args);
        if is_ok == succeeds && is_done(&output) {
            return output;
        }
        assert!(started.elapsed() < WAIT_MAX, "{args:?}: {output}\n{}", at.log());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
