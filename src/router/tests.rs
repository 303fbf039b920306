//! Tests the router of a node that runs within the test process.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use prometheus::Registry;
use tokio::time::{Instant, sleep};

use crate::budget::fair_share::tests::pools;
use crate::budget::memory::Memory;
use crate::budget::{Call, User};
use crate::cluster::options::{BootstrapOptions, Options, Security};
use crate::error::{Reason, Result};
use crate::kv::{self, Assignment, Outcome, Write};
use crate::node::Node;
use crate::replicas::Replica;
use crate::request::Consistency;
use crate::view::Cluster;
use crate::{meta, storage};

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

fn put(key: &str) -> Write {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Write::put(key, "v")
}

fn version(outcome: Result<Outcome>) -> u64 {
    outcome.unwrap().version
}

/// Returns how often the router has sent a call to a partition.
fn attempts(metrics: &Registry) -> f64 {
    let families = metrics.gather();
    let calls = families.iter().find(|family| family.name() == "rushkv_routing_calls_total").unwrap();
    calls.get_metric().iter().map(|series| series.get_counter().get_value()).sum()
}

async fn assign(replica: &Replica, range: Assignment) {
    replica.group.propose(kv::encode_command(&kv::Command::Assign(range)), soon()).await.unwrap();
}

/// Runs a call while the partition holds no keys. Assigns the partition's range again once the router has retried the
/// call, and returns the call's result.
async fn run_while_moved<T>(replica: &Replica, metrics: &Registry, call: impl Future<Output = T>) -> T {
    let range = replica.totals.assignment().unwrap();
    assign(replica, Assignment { first: 1, last: 0, generation: range.generation + 1, ..range }).await;
    let before = attempts(metrics);
    let restore = async {
        let deadline = soon();
        // The first two attempts may belong to different partitions, but the third one is a retry.
        while attempts(metrics) < before + 3.0 {
            assert!(Instant::now() < deadline, "the call was not retried");
            sleep(Duration::from_millis(1)).await;
        }
        assign(replica, Assignment { generation: range.generation + 2, ..range }).await;
    };
    let (result, ()) = tokio::join!(call, restore);
    result
}

/// Starts a single node with two partitions, and waits until it is ready.
pub(crate) fn options(dir: &Path) -> Options {
    Options {
        name: "node1".into(),
        advertise_addr: "localhost:8080".into(),
        peers: Vec::new(),
        may_bootstrap: true,
        data_dir: dir.to_path_buf(),
        zone: String::new(),
        weight: 1,
        engine: storage::Kind::Fjall,
        memory: Memory::default(),
        is_newly_secured: false,
        bootstrap: BootstrapOptions {
            cluster_name: "test".into(),
            replicas: 1,
            partitions: 2,
            awaits_restore: false,
            settings: meta::Settings::default(),
        },
        disk_reserve_bytes: 0,
        security: Security::default(),
    }
}

pub(crate) async fn start(dir: &Path, metrics: &Registry) -> Arc<Node> {
    let node = Node::open(options(dir), metrics).await.unwrap();
    let deadline = soon();
    while !node.status.problems().is_empty() {
        assert!(Instant::now() < deadline, "{:?}", node.status.problems());
        sleep(Duration::from_millis(5)).await;
    }
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_need_a_newer_cluster_version_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), &Registry::new()).await;
    let group = node.view.locate(b"k").unwrap().1.group();
    // While this lock is held, the node does not replace its view of the cluster.
    let lock = node.reconciler.state_lock.lock().await;
    let cluster = node.view.cluster().unwrap();
    let at_version = |version| {
        let mut state = meta::State::clone(&cluster.state);
        state.version = version;
        Some(Arc::new(Cluster { state: Arc::new(state), routing: cluster.routing.clone() }))
    };
    node.view.cluster.send_replace(at_version(1));
    let written = node.router.write(put("k"), None, &Call::internal(soon())).await.result.unwrap_err();
    let in_batch = node
        .router
        .write_batch(vec![put("k")].into(), &Call::internal(soon()))
        .await
        .results
        .remove(0)
        .unwrap_err();
    let proposed = node
        .replicas
        .propose_local(group, kv::encode_command(&kv::Command::ComputeHash), None, &Call::internal(soon()))
        .await
        .unwrap_err();
    let describe = crate::peer::Describe {};
    let sent = node.router.peers.ask(crate::types::NodeId(2), describe, soon()).await.unwrap_err();
    let share = crate::budget::fair_share::tests::pools(1 << 20).share(None, None);
    let deadlines = crate::budget::deadline::Deadlines::new(Instant::now(), Duration::from_secs(20));
    let served = node.router.serve(Bytes::new(), &share, deadlines, Arc::default(), &*node).await;
    assert_eq!(served.unwrap_err().reason, Reason::ClusterRefused, "version 1 has no INVALID_ARGUMENT");
    for error in [written, in_batch, proposed, sent] {
        assert_eq!(error.reason, Reason::ClusterRefused, "{error}");
        assert!(error.message.contains("needs cluster version 2"), "{error}");
    }
    node.view.cluster.send_replace(Some(cluster));
    drop(lock);
    assert_eq!(version(node.router.write(put("k"), None, &Call::internal(soon())).await.result), 1);
    node.shutdown(soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_for_moved_keys_are_retried() {
    let dir = tempfile::tempdir().unwrap();
    let metrics = Registry::new();
    let node = start(dir.path(), &metrics).await;
    let call = &Call::internal(soon());
    let partition_of = |key: &str| node.view.locate(key.as_bytes()).unwrap().1;
    let replica = node.replicas.replica(partition_of("k")).unwrap();
    let mut keys = (0..100).map(|number| number.to_string());
    let elsewhere = keys.find(|key| partition_of(key) != partition_of("k")).unwrap();
    for key in ["k", elsewhere.as_str()] {
        assert_eq!(version(node.router.write(put(key), None, call).await.result), 1);
    }

    let written = run_while_moved(
        &replica,
        &metrics,
        node.router.write(put("k"), None, call).map(|routed| routed.result),
    )
    .await;
    assert_eq!(version(written), 2);
    let batch =
        node.router.write_batch(vec![put(&elsewhere), put("k")].into(), call).map(|routed| routed.results);
    let written = run_while_moved(&replica, &metrics, batch).await;
    let versions: Vec<u64> = written.into_iter().map(version).collect();
    assert_eq!(versions, [2, 3], "each key is written once");

    let get = node.router.get("k".into(), Consistency::Linearizable, call).map(|routed| routed.result);
    let found = run_while_moved(&replica, &metrics, get).await;
    assert_eq!(found.unwrap().unwrap().version, 3);
    let batch = node
        .router
        .get_batch(vec![elsewhere.into(), "k".into()], Consistency::Linearizable, call)
        .map(|routed| routed.results);
    let found = run_while_moved(&replica, &metrics, batch).await;
    let versions: Vec<u64> = found.into_iter().map(|found| found.unwrap().unwrap().version).collect();
    assert_eq!(versions, [2, 3]);
    node.shutdown(soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_to_a_halted_partition_do_not_enter_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), &Registry::new()).await;
    let group = node.view.locate(b"k").unwrap().1.group();
    let propose = async |command| {
        node.replicas.propose_local(group, command, None, &Call::internal(soon())).await.unwrap()
    };
    let next_index = async || {
        kv::testing::computed_hash(propose(kv::encode_command(&kv::Command::ComputeHash)).await).index
    };
    propose(kv::encode_command(&kv::Command::Verdict(kv::Verdict::NoMajority { check_index: 0 }))).await;
    let before = next_index().await;
    assert_eq!(
        node.router.write(put("k"), None, &Call::internal(soon())).await.result.unwrap_err().reason,
        Reason::PartitionHalted
    );
    assert_eq!(next_index().await, before + 1);
    node.shutdown(soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_fills_the_queue_of_a_group_leaves_room_for_others() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), &Registry::new()).await;
    let replica = node.replicas.replica(node.view.locate(b"k").unwrap().1).unwrap();
    let call_of = |user| Call::new(User::Forwarded(user), pools(1 << 30).share(None, None), soon());
    let write =
        async |call: Call| node.router.write(Write::put("k", vec![7; 8000]), None, &call).await.result;
    // The group takes nothing from its queue while this procedure runs.
    let (resume, resumed) = std::sync::mpsc::sync_channel::<()>(0);
    let (started, has_started) = tokio::sync::oneshot::channel();
    let stall = move |_: &mut crate::raft::Overlay| {
        let _ = started.send(());
        let _ = tokio::task::block_in_place(|| resumed.recv());
        kv::encode_command(&kv::Command::ComputeHash)
    };
    let group = replica.group.clone();
    let stalled = tokio::spawn(async move {
        let request = kv::encode_command(&kv::Command::ComputeHash);
        group.propose_request(request, Some(Box::new(stall)), None, Default::default(), soon()).await
    });
    has_started.await.unwrap();
    // A cancelled write stays in the queue.
    let refused = (0..5000).find_map(|_| write(call_of(1)).now_or_never());
    assert_eq!(refused.unwrap().unwrap_err().reason, Reason::Overloaded);
    let release = async { drop(resume) };
    let (other, own, ()) = tokio::join!(biased; write(call_of(2)), write(Call::internal(soon())), release);
    assert_eq!([other, own].map(version), [1, 2]);
    stalled.await.unwrap().unwrap();
    node.shutdown(soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_reserves_memory_for_each_of_its_partitions() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), &Registry::new()).await;
    // A connection gets at most a quarter of the pool, so it has room for one part.
    let call = Call::new(User::Client(None), pools(7 * crate::limits::CALL_BYTES).share(None, None), soon());
    for (prefix, expected) in [("{tag}", None), ("", Some(Reason::Overloaded))] {
        let keys = (0..100).map(|number| format!("{prefix}{number}").into()).collect();
        let first = node.router.get_batch(keys, Consistency::Stale, &call).await.results.remove(0);
        assert_eq!(first.err().map(|error| error.reason), expected);
    }
    node.shutdown(soon()).await.unwrap();
}
