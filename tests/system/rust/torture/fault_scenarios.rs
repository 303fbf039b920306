//! Faults that consist of several steps. Each step is checked.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rushkv::error::{Happened, Reason, from_status};
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::{OverviewRequest, ReplicaRole};

use super::faults::expect_exit;
use super::testbed::{DISK_RESERVE, DISK_RESERVE_MIB, NODES, Testbed};
use rushkv_testkit::bootstrap::{PEERS, ctl_until, ctl_until_status, wait_for_log};
use rushkv_testkit::cluster::{WAIT_MAX, catch_up_max, put};
use rushkv_testkit::process::Daemon;

const HOUR: Duration = Duration::from_secs(3600);

/// How long a fault lasts.
const FAULT_DURATION: Duration = Duration::from_secs(2);

/// Free space that remains on a full disk, because the file system needs it for its own metadata.
const FULL_BYTES: u64 = 1 << 20;

/// Number of large values needed to make the other nodes purge the log entries that the offline node lacks. The log is
/// purged at checkpoints, which happen every 64 MiB, and at most 32 MiB are kept for a lagging follower. The values
/// fill the log up to the second checkpoint and a little further.
const BULK_VALUES: usize = 144 * 2;

/// The same number for a node that has recently received a snapshot: for a minute after a snapshot, 256 MiB of the log
/// are kept.
const BULK_VALUES_AFTER_SNAPSHOT: usize = (144 + 224) * 2;

/// How long a snapshot counts as recent: the minute described above, plus the time that the snapshot takes.
const RECENT_SNAPSHOT: Duration = Duration::from_secs(90);

/// Returns a key. All keys have the same tag (the part in braces), so they belong to the same partition.
fn bulk_key(number: usize) -> String {
    format!("{{bulk}}-{number}")
}

fn bulk() -> String {
    "x".repeat(512 * 1024)
}

/// Fills the disk of a node. If less than its reserve is free, the node rejects puts. If less than half of the reserve
/// is free, it also rejects deletes and log entries from other leaders. Other nodes must take over its leadership, so
/// that every call succeeds again.
pub async fn low_disk(testbed: &Testbed<'_>, node: usize, quarters: u64) {
    let name = &testbed.cluster.nodes[node].name;
    let channel = testbed.cluster.nodes[node].channel();
    testbed.disks[node].fill((DISK_RESERVE_MIB << 20) / 4 * quarters);
    let started = Instant::now();
    loop {
        let led = testbed.leaders().await;
        let mut is_moved = true;
        for (key, leader) in &led {
            let written = put(&channel, key, "x").await;
            is_moved &= leader != name && written.is_ok();
            let is_right = written.as_ref().err().is_none_or(is_refused);
            assert!(is_right || leader != name, "{key}, led by {leader}: {written:?}");
        }
        if is_moved {
            break;
        }
        assert!(started.elapsed() < WAIT_MAX, "{name} still leads: {led:?}\n{}", testbed.cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tokio::time::sleep(FAULT_DURATION).await;
    testbed.disks[node].make_room();
}

/// Stops all nodes, starts them on other ports with matching `peers`, and then moves them back.
pub async fn move_all(testbed: &mut Testbed<'_>) {
    for step in [1, -1] {
        testbed.cluster.nodes.iter_mut().for_each(Daemon::kill);
        for node in &mut testbed.cluster.nodes {
            node.port = node.port.checked_add_signed(step).unwrap();
        }
        let peers: Vec<String> = testbed.cluster.nodes.iter().map(Daemon::address).collect();
        for node in &mut testbed.cluster.nodes {
            node.set("RUSHKV__PEERS", Some(&peers.join(",")));
            node.set_http_address();
            node.start();
        }
        if step == 1 {
            testbed.wait_until_serving().await;
        }
    }
}

/// Starts a new node at the address of a member that is down. The cluster must reject the new node, and the member must
/// be able to return.
pub async fn start_at_old_address(testbed: &mut Testbed<'_>, node: usize) {
    testbed.cluster.nodes[node].kill();
    let port = testbed.cluster.nodes[node].port;
    let dir = tempfile::tempdir().unwrap();
    let mut foreign = testbed.cluster.daemon(node + 1).with_name("foreign");
    foreign.data_dir = dir.path().join("data");
    foreign.port = port;
    let peer = testbed.cluster.nodes[(node + 1) % NODES].address();
    let mut foreign = foreign.log_to(&dir.path().join("log")).env("RUSHKV__PEERS", &peer);
    foreign.start();
    wait_for_log(&foreign, "is the address of").await;
    foreign.kill();
    testbed.cluster.nodes[node].start();
}

/// Returns whether the write was rejected because disk space was low, and certainly had no effect.
fn is_refused(status: &tonic::Status) -> bool {
    let refusal = from_status(status, Happened::Unknown);
    refusal.reason == Reason::DiskLow && refusal.happened() == Happened::No
}

/// Fills the disk of a node that has no reserve. The node must exit, and recover once there is space again.
pub async fn no_space(testbed: &mut Testbed<'_>, node: usize) {
    let victim = &mut testbed.cluster.nodes[node];
    assert_eq!(victim.stop(), Some(0), "{}", victim.log());
    victim.set(DISK_RESERVE, Some("0"));
    victim.start();
    victim.wait_until_serving().await;
    let writer = testbed.cluster.nodes[(node + 1) % NODES].channel();
    let writing = tokio::spawn(async move {
        for number in 0..=usize::MAX {
            // Ignore errors, because the node that runs out of space may be the leader of the partition.
            let _ = put(&writer, &bulk_key(number % 64), &bulk()).await;
        }
    });
    let (victim, disk) = (&mut testbed.cluster.nodes[node], &testbed.disks[node]);
    expect_exit(victim, || disk.fill(FULL_BYTES), &["No space left on device"]);
    writing.abort();
    disk.make_room();
    victim.set(DISK_RESERVE, Some(&format!("{DISK_RESERVE_MIB}MiB")));
    victim.start();
}

/// Changes the clock of a running node, and restarts the node while its clock is wrong.
pub async fn clock_jump(testbed: &mut Testbed<'_>, node: usize, hours: i64) {
    testbed.set_clock(node, hours);
    tokio::time::sleep(FAULT_DURATION).await;
    testbed.wait_until_serving().await;
    testbed.cluster.nodes[node].kill();
    testbed.cluster.nodes[node].start();
    testbed.cluster.wait_until_serving().await;
    let mut client = ClusterClient::new(testbed.cluster.nodes[node].channel());
    let response = client.overview(OverviewRequest {}).await.unwrap().into_inner();
    let itself = response.nodes.iter().find(|one| one.name == testbed.cluster.nodes[node].name).unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let off = now.abs_diff(Duration::from_millis(itself.started_at_unix_ms));
    let jump = HOUR * u32::try_from(hours.unsigned_abs()).unwrap();
    assert!(off.abs_diff(jump) < WAIT_MAX, "the clock did not jump: {off:?}");
    tokio::time::sleep(FAULT_DURATION).await;
    testbed.set_clock(node, 0);
}

/// The part of the data directory that is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LostData {
    All,
    Log,
    Engine,
}

/// Deletes a node's data directory, or part of it. The node must not return as the same member. It takes its old place
/// as a new one.
pub async fn wipe(testbed: &mut Testbed<'_>, node: usize, lost: LostData) {
    let victim = &mut testbed.cluster.nodes[node];
    victim.kill();
    let part = match lost {
        LostData::All => None,
        LostData::Log => Some(("wal", "don't restore an older copy")),
        LostData::Engine => Some(("engine", "has lost its engine folder")),
    };
    if let Some((part, why)) = part {
        let log_start = victim.log().len();
        std::fs::remove_dir_all(victim.data_dir.join(part)).unwrap();
        victim.start();
        let code = tokio::task::block_in_place(|| victim.wait_for_exit(WAIT_MAX));
        let log = victim.log();
        assert_eq!(code, Some(1), "{log}");
        assert!(log[log_start..].contains(why), "the log does not contain {why:?}:\n{log}");
    }
    std::fs::remove_dir_all(&victim.data_dir).unwrap();
    replace_node(testbed, node).await;
}

/// Starts a node, and waits until it names this remedy for its disk.
async fn start_and_expect(node: &mut Daemon, remedy: &str) {
    node.start();
    ctl_until_status(node, &["node", "list"], false, |output| output.contains(remedy)).await;
}

async fn replace_in_place(testbed: &Testbed<'_>, node: usize) {
    let (victim, other) = (&testbed.cluster.nodes[node], &testbed.cluster.nodes[(node + 1) % NODES]);
    ctl_until(other, &["node", "replace", &victim.name, &victim.address()], |_| true).await;
}

/// Starts a member on an empty disk, and later on its old one. If the empty disk `is_replaced` in between, the old one
/// belongs to a removed member whose replicas may still vote in their groups. Then the new disk returns.
pub async fn swap_disks(testbed: &mut Testbed<'_>, node: usize, is_replaced: bool) {
    let swap = |node: &mut Daemon| {
        let (other, between) =
            (node.data_dir.with_extension("other"), node.data_dir.with_extension("between"));
        node.kill();
        std::fs::create_dir_all(&other).unwrap();
        for (from, to) in [(&node.data_dir, &between), (&other, &node.data_dir), (&between, &other)] {
            std::fs::rename(from, to).unwrap();
        }
    };
    swap(&mut testbed.cluster.nodes[node]);
    start_and_expect(&mut testbed.cluster.nodes[node], "rushkvctl node replace").await;
    if is_replaced {
        replace_in_place(testbed, node).await;
        swap(&mut testbed.cluster.nodes[node]);
        start_and_expect(&mut testbed.cluster.nodes[node], "rushkvctl node rejoin").await;
    }
    tokio::time::sleep(FAULT_DURATION).await;
    let victim = &mut testbed.cluster.nodes[node];
    swap(victim);
    std::fs::remove_dir_all(victim.data_dir.with_extension("other")).unwrap();
    victim.start();
}

/// Starts a member that has exited and lost its data, and lets it take its old place.
pub async fn replace_node(testbed: &mut Testbed<'_>, node: usize) {
    start_and_expect(&mut testbed.cluster.nodes[node], "rushkvctl node replace").await;
    replace_in_place(testbed, node).await;
}

/// Starts a member without its data and without peers. It has to wait for its disk, and serve nothing.
pub async fn start_on_empty_disk(testbed: &mut Testbed<'_>, node: usize) {
    let peers: Vec<String> = testbed.cluster.nodes.iter().map(Daemon::address).collect();
    let victim = &mut testbed.cluster.nodes[node];
    victim.kill();
    let unmounted = victim.data_dir.with_extension("unmounted");
    std::fs::rename(&victim.data_dir, &unmounted).unwrap();
    victim.set(PEERS, None);
    start_and_expect(victim, "is a member with another data directory").await;
    tokio::time::sleep(FAULT_DURATION).await;
    victim.kill();
    std::fs::remove_dir_all(&victim.data_dir).unwrap();
    std::fs::rename(&unmounted, &victim.data_dir).unwrap();
    victim.set(PEERS, Some(&peers.join(",")));
    victim.start();
}

/// Applies two plans that were made for the same state, through different nodes. Exactly one may take effect.
pub async fn two_changes(testbed: &mut Testbed<'_>, node: usize) {
    let nodes = &testbed.cluster.nodes;
    let client =
        |at: usize| rushkv_client::Client::connect(&nodes[at].address()).unwrap().with_timeout(WAIT_MAX);
    let plan = async |at: usize| client(at).plan_change(&format!("leave {}", nodes[at].name)).await.unwrap();
    let (next, third) = ((node + 1) % NODES, (node + 2) % NODES);
    let started = Instant::now();
    let leaving = loop {
        let (first, second) = (plan(node).await, plan(next).await);
        let (one, other) = (client(third), client(node));
        match tokio::join!(one.apply_plan(&first.id), other.apply_plan(&second.id)) {
            (Ok(_), Ok(_)) => panic!("both plans were applied\n{}", testbed.cluster.logs()),
            (Ok(_), Err(_)) => break node,
            (Err(_), Ok(_)) => break next,
            // An election has made both plans impossible.
            refused => assert!(started.elapsed() < WAIT_MAX, "{refused:?}"),
        }
    };
    let stay: Vec<&str> = (0..NODES).filter(|at| *at != leaving).map(|at| nodes[at].name.as_str()).collect();
    testbed.cluster.wait_for_members(third, &stay, |_| true).await;
    let removed = &testbed.cluster.nodes[leaving];
    ctl_until(removed, &["node", "rejoin", &removed.name], |_| true).await;
    // The disk is small.
    for entry in std::fs::read_dir(&removed.data_dir).unwrap().flatten() {
        if entry.file_name().to_string_lossy().starts_with("removed-") {
            std::fs::remove_dir_all(entry.path()).unwrap();
        }
    }
}

/// Waits until every group has three voters again after [`wipe`]. Until then, there may be only a single healthy copy
/// of an acknowledged write, and the next lost disk could destroy it.
pub async fn wait_for_all_voters(testbed: &Testbed<'_>) {
    let names: Vec<String> = (1..=NODES).map(|number| format!("node{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let started = Instant::now();
    testbed.cluster.wait_for_members(0, &names, |_| true).await;
    let votes = |role| matches!(role, ReplicaRole::Leader | ReplicaRole::Follower);
    loop {
        let mut client = ClusterClient::new(testbed.cluster.nodes[0].channel());
        let nodes = client.overview(OverviewRequest {}).await.unwrap().into_inner().nodes;
        let response = client.overview(OverviewRequest {}).await.unwrap().into_inner();
        let partitions =
            response.partitions.iter().map(|one| one.replicas.iter().filter(|it| votes(it.role())).count());
        let group0 = nodes.iter().filter(|node| votes(node.group0_role())).count();
        let replicas = response.partitions.iter().flat_map(|one| &one.replicas);
        let is_current = replicas.into_iter().all(|replica| names.contains(&replica.node.as_str()));
        if is_current && partitions.chain([group0]).all(|voters| voters == NODES) {
            return;
        }
        assert!(
            started.elapsed() < catch_up_max(),
            "too few voters: {response:?} {nodes:?}\n{}",
            testbed.cluster.logs()
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Keeps a node offline until the other nodes have purged the log entries that it lacks. Then kills it while it
/// receives a snapshot, and starts it again.
pub async fn long_outage(testbed: &mut Testbed<'_>, node: usize) {
    testbed.cluster.nodes[node].kill();
    let channel = testbed.cluster.nodes[(node + 1) % NODES].channel();
    let is_recent = testbed.snapshots[node].is_some_and(|at| at.elapsed() < RECENT_SNAPSHOT);
    for number in 0..if is_recent { BULK_VALUES_AFTER_SNAPSHOT } else { BULK_VALUES } {
        let started = Instant::now();
        // Retry, because the killed node may have been the leader.
        while let Err(status) = put(&channel, &bulk_key(number % 64), &bulk()).await {
            assert!(started.elapsed() < WAIT_MAX, "{status}\n{}", testbed.cluster.logs());
        }
    }

    let victim = &mut testbed.cluster.nodes[node];
    // Make the node crash once it has written the first chunk of the snapshot.
    victim.set("RUSHKV_CRASH_AT", Some("snapshot.chunk-written"));
    victim.start();
    let code = tokio::task::block_in_place(|| victim.wait_for_exit(WAIT_MAX));
    assert_eq!(code, None, "killed\n{}", victim.log());
    testbed.snapshots[node] = Some(Instant::now());
    victim.set("RUSHKV_CRASH_AT", None);
    victim.start();
}

/// Waits until the snapshot is installed after [`long_outage`].
pub async fn wait_for_snapshot(testbed: &Testbed<'_>, node: usize) {
    testbed.cluster.wait_until_caught_up(node).await;
    let installed = testbed.cluster.nodes[node].sample("rushkv_raft_snapshots_installed_total").await;
    assert!(installed.is_some_and(|count| count > 0), "no snapshot was installed: {installed:?}");
}
