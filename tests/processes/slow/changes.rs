//! Tests changes to a real cluster through `rushkvctl`, and what load balancers see of them.

use std::time::Instant;

use rushkv_testkit::bootstrap::{ctl, ctl_until, ctl_until_status};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, info};
use rushkv_testkit::process::Daemon;

const HEALTH: &[&str] = &["cluster", "health"];

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_simultaneous_leaves_needs_no_confirmation() {
    let cluster = Cluster::start(4, "fjall").await;
    assert_eq!(
        info(cluster.nodes[0].channel()).await.unwrap().cluster_version,
        rushkv::meta::supported_version()
    );
    ctl_until(&cluster.nodes[0], HEALTH, |_| true).await;
    let results = std::thread::scope(|scope| {
        let leave = |at: usize, name| {
            let node = &cluster.nodes[at];
            scope.spawn(move || ctl(node, &["leave", name, "--wait"]))
        };
        [leave(0, "node3"), leave(1, "node4")].map(|thread| thread.join().unwrap())
    });
    let refused: Vec<&String> =
        results.iter().filter(|(is_ok, _)| !is_ok).map(|(_, output)| output).collect();
    assert!(matches!(refused[..], [why] if why.contains("confirm with --yes")), "{results:?}");
    ctl_until(&cluster.nodes[0], &["node", "list"], |output| output.lines().count() == 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_can_never_finish_is_refused() {
    let mut cluster = Cluster::start(2, "fjall").await;
    cluster.nodes[1].kill();
    ctl_until_status(&cluster.nodes[0], HEALTH, false, |output| output.contains("WITHOUT_LEADER")).await;
    for change in [["cluster", "leave", "node2", "--yes"], ["node", "replace", "node2", "--yes"]] {
        let (is_ok, output) = ctl(&cluster.nodes[0], &change);
        assert!(!is_ok && output.contains("rushkv recover"), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_is_replaced_by_a_new_one_and_removed() {
    let mut cluster = Cluster::start(3, "fjall").await;
    cluster.nodes[2].kill();
    let mut new = cluster.daemon(4);
    new.start();
    new.wait_until_serving().await;
    let (is_ok, output) = ctl(&cluster.nodes[0], &["node", "replace", "node3", &cluster.nodes[2].address()]);
    assert!(!is_ok && output.contains("no new node responds"), "{output}");
    for change in [&["node", "replace", "node3", &new.address()][..], &["cluster", "leave", "node3"]] {
        let (is_ok, output) = ctl(&cluster.nodes[0], &[change, &["--wait", "--timeout=30s"]].concat());
        assert!(is_ok, "{output}");
    }
    let status = ctl_until(&cluster.nodes[0], &["status"], |output| output.contains("Problems:  none")).await;
    assert!(status.contains("tolerated failures: 1") && !status.contains("node3"), "{status}");
}

pub(super) async fn wait_for_readiness(node: &Daemon, status: u16, reason: &str) {
    let started = Instant::now();
    loop {
        let answer = node.http("/readyz").await;
        if answer.0 == status && answer.1.contains(reason) {
            return;
        }
        assert!(started.elapsed() < WAIT_MAX, "{answer:?}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_ready_unless_another_one_would_serve_better() {
    let low = |node: Daemon| node.with_http().env("RUSHKV__STORAGE__DISK_RESERVE", "1000TiB");
    let (_dir, nodes) = rushkv_testkit::bootstrap::new_nodes(3, "fjall");
    let mut nodes: Vec<Daemon> = nodes.into_iter().map(low).collect();
    nodes.iter_mut().for_each(Daemon::start);
    ctl_until_status(&nodes[2], HEALTH, false, |output| output.matches("DISK_LOW").count() == 3).await;
    wait_for_readiness(&nodes[2], 200, "ok").await;
    for (command, status, reason) in [("drain", 503, "NODE_DRAINED"), ("undrain", 200, "ok")] {
        ctl(&nodes[0], &["node", command, "node3"]);
        wait_for_readiness(&nodes[2], status, reason).await;
    }
    nodes[..2].iter_mut().for_each(Daemon::kill);
    wait_for_readiness(&nodes[2], 503, "GROUP0_WITHOUT_LEADER").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_a_cancelled_join_fails() {
    let cluster = Cluster::start(3, "fjall").await;
    let (first, mut new) = (&cluster.nodes[0], cluster.daemon(4));
    new.start();
    new.wait_until_serving().await;
    assert!(ctl(first, &["moves", "pause"]).0);
    std::thread::scope(|scope| {
        let waiter =
            scope.spawn(|| ctl(first, &["cluster", "join", &new.address(), "--wait", "--timeout=30s"]));
        // There is nothing to cancel until the node is admitted.
        while !ctl(first, &["moves", "cancel"]).0 {
            assert!(!waiter.is_finished());
            std::thread::sleep(std::time::Duration::from_millis(200));
        }
        let (is_ok, output) = waiter.join().unwrap();
        assert!(!is_ok, "{output}");
    });
}
