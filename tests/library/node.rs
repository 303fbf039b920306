//! Tests a node within the test process: data must survive restarts, and an unreadable record must stop only its
//! partition.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rushkv::access::Rules;
use rushkv::budget::Call;
use rushkv::budget::memory::Memory;
use rushkv::cluster::options::{BootstrapOptions, Options, Security};
use rushkv::error::Reason;
use rushkv::kv::Write;
use rushkv::limits::MESSAGE_BYTES_MAX;
use rushkv::meta::{Settings, Token, UserChange};
use rushkv::node::Node;
use rushkv::request::{Consistency, ScanQuery};
use rushkv::runtime::unix_ms;
use rushkv::storage::{self, Batch, Kind, Order};
use rushkv_protocol::token::TokenHash;
use tokio::time::Instant;

pub(crate) const ENGINES: [Kind; 2] = [Kind::Fjall, Kind::Sled];

fn options(dir: &Path, engine: Kind) -> Options {
    Options {
        name: "node1".into(),
        advertise_addr: "localhost:8080".into(),
        peers: Vec::new(),
        may_bootstrap: true,
        data_dir: dir.to_path_buf(),
        zone: String::new(),
        weight: 1,
        engine,
        memory: Memory::default(),
        is_newly_secured: false,
        bootstrap: BootstrapOptions {
            cluster_name: "test".into(),
            replicas: 3,
            partitions: 4,
            awaits_restore: false,
            settings: Settings::default(),
        },
        disk_reserve_bytes: 0,
        security: Security::default(),
    }
}

pub(crate) fn soon() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

pub(crate) async fn open(dir: &Path, engine: Kind) -> Arc<Node> {
    Node::open(options(dir, engine), &prometheus::Registry::new()).await.unwrap()
}

pub(crate) async fn ready(node: &Node) {
    let deadline = soon();
    while !node.status.problems().is_empty() {
        assert!(Instant::now() < deadline, "{:?}", node.status.problems());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn put(key: &str, value: impl Into<Bytes>) -> Write {
    Write::put(Bytes::copy_from_slice(key.as_bytes()), value)
}

async fn get(node: &Node, key: &str) -> Option<Bytes> {
    let key = Bytes::copy_from_slice(key.as_bytes());
    node.router
        .get(key, Consistency::Linearizable, &Call::internal(soon()))
        .await
        .result
        .unwrap()
        .map(|record| record.value)
}

#[tokio::test(flavor = "multi_thread")]
async fn data_survives_planned_stops() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster_id = String::new();
        for round in 0..3u32 {
            let node = open(dir.path(), engine).await;
            ready(&node).await;
            let info = node.status.cluster_info().await.unwrap();
            assert!(round == 0 || info.summary.cluster_id == cluster_id, "the cluster was created twice");
            cluster_id = info.summary.cluster_id;
            assert_eq!(info.partitions.iter().map(|p| p.key_count).sum::<u64>(), u64::from(round * 50));
            for at in 0..round * 50 {
                assert_eq!(get(&node, &format!("k{at}")).await.unwrap(), format!("v{at}"));
            }
            for at in round * 50..(round + 1) * 50 {
                node.router
                    .write(put(&format!("k{at}"), format!("v{at}")), None, &Call::internal(soon()))
                    .await
                    .result
                    .unwrap();
            }
            node.replicas.checkpoint().await.unwrap();
            node.shutdown(soon()).await.unwrap();
            let refused =
                node.router.write(put("late", "x"), None, &Call::internal(soon())).await.result.unwrap_err();
            assert_eq!(refused.reason, Reason::ShuttingDown);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_knows_tokens_before_its_first_call() {
    let dir = tempfile::tempdir().unwrap();
    let hash = TokenHash::from_bytes([7; 32]);
    let node = open(dir.path(), Kind::Fjall).await;
    ready(&node).await;
    let token = Some(Token { hash, created_at: 1, expires_at: None, is_declared: false });
    let add = UserChange::Add { rules: Rules::default(), token };
    assert_eq!(
        node.users.change_user("app", add, &rushkv::meta::Actor::local(0), soon()).await,
        Ok(Vec::new())
    );
    node.shutdown(soon()).await.unwrap();
    drop(node);
    let node = open(dir.path(), Kind::Fjall).await;
    assert_eq!(node.users.tokens().borrow().find(&hash, unix_ms()).unwrap().user.name, "app");
    ready(&node).await;
    node.shutdown(soon()).await.unwrap();
}

/// Machines are often cloned with their disks. If the clones started, they would all claim to be the same member.
#[tokio::test(flavor = "multi_thread")]
async fn data_directory_of_a_node_with_another_name_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path(), Kind::Fjall).await;
    ready(&node).await;
    node.shutdown(soon()).await.unwrap();
    drop(node);
    let options = Options { name: "clone".into(), ..options(dir.path(), Kind::Fjall) };
    let error = Node::open(options, &prometheus::Registry::new()).await.unwrap_err();
    assert!(error.message.contains("belongs to node \"node1\""), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_are_in_key_order_in_both_directions() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path(), Kind::Fjall).await;
    ready(&node).await;
    let ops: Vec<_> = (0..300).map(|at| put(&format!("k{at:03}"), "v")).collect();
    assert!(
        node.router.write_batch(ops.into(), &Call::internal(soon())).await.results.iter().all(Result::is_ok)
    );
    for reverse in [false, true] {
        let mut seen: Vec<Bytes> = Vec::new();
        loop {
            let last = seen.last().cloned();
            let (start, end) = match (last, reverse) {
                (None, _) => (Some("k010".into()), Some("k290".into())),
                (Some(last), false) => (Some([&last[..], &[0]].concat().into()), Some("k290".into())),
                (Some(last), true) => (Some("k010".into()), Some(last)),
            };
            let (consistency, skip) = (Consistency::Linearizable, BTreeSet::new());
            let query = ScanQuery {
                start,
                end,
                reverse,
                limit: 17,
                keys_only: true,
                consistency,
                skip,
                snapshot: None,
            };
            let page = node.router.scans.scan(query, &Call::internal(soon())).await.unwrap();
            assert!(page.records.len() <= 17);
            seen.extend(page.records.iter().map(|(key, _)| key.clone()));
            if page.end().is_none() {
                break;
            }
        }
        if reverse {
            seen.reverse();
        }
        let expected: Vec<String> = (10..290).map(|at| format!("k{at:03}")).collect();
        assert_eq!(seen, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_of_reads_fits_into_a_message() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path(), Kind::Fjall).await;
    ready(&node).await;
    let value = Bytes::from(vec![1; 1 << 20]);
    for at in 0..6 {
        node.router
            .write(put(&format!("k{at}"), value.clone()), None, &Call::internal(soon()))
            .await
            .result
            .unwrap();
    }
    let keys = (0..6).map(|at| Bytes::from(format!("k{at}"))).collect();
    let read = node.router.get_batch(keys, Consistency::Linearizable, &Call::internal(soon())).await.results;
    assert_eq!(read.len(), MESSAGE_BYTES_MAX.div_ceil(value.len()), "the batch stops when a message is full");
    assert!(read.iter().all(|record| record.as_ref().unwrap().as_ref().unwrap().value == value));
}

#[tokio::test(flavor = "multi_thread")]
async fn join_request_for_a_node_that_hangs_fails_at_its_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path(), Kind::Fjall).await;
    ready(&node).await;
    // The kernel accepts connections to this socket, but no process reads from them.
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = hanging.local_addr().unwrap().to_string();
    let error = node
        .changes
        .join(&address, None, &rushkv::meta::Actor::local(0), Instant::now() + Duration::from_millis(100))
        .await
        .unwrap_err();
    assert_eq!(error.reason, Reason::Unavailable, "{error}");
    assert!(error.message.contains("no response before the deadline"), "{error}");
    node.shutdown(soon()).await.unwrap();
}

/// Corrupts the record of `key` without the engine noticing, as a failing disk could.
fn corrupt_record(dir: &Path, engine: Kind, key: &str) {
    corrupt_near(dir, engine, key, Bytes::clone);
}

/// Corrupts the value of the engine's key that `choose` derives from that of the record of `key`.
fn corrupt_near(dir: &Path, engine: Kind, key: &str, choose: impl Fn(&Bytes) -> Bytes) {
    let engine = storage::open(engine, &dir.join("engine"), &storage::Options::default()).unwrap();
    let found: Vec<Bytes> = {
        let view = engine.view().unwrap();
        let data = storage::prefix_range(b"d");
        view.scan(data, Order::Ascending)
            .map(|pair| pair.unwrap().0)
            .filter(|stored| stored.ends_with(key.as_bytes()))
            .collect()
    };
    let [stored] = &found[..] else { panic!("{found:?}") };
    let stored = &choose(stored);
    let mut value = engine.get(stored).unwrap().unwrap().to_vec();
    value[3] ^= 1;
    // The range has no checksum of its own, so also make it malformed.
    value.pop();
    let mut batch = Batch::default();
    batch.put(stored.clone(), value);
    engine.apply(batch).unwrap();
    engine.close().unwrap();
}

/// Waits until the node reports no problems other than quarantined replicas.
async fn wait_until_others_serve(node: &Node) {
    let deadline = soon();
    while node.status.problems().iter().any(|problem| problem.kind.reason != "REPLICA_QUARANTINED") {
        assert!(Instant::now() < deadline, "{:?}", node.status.problems());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_record_stops_only_its_partition() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let node = open(dir.path(), engine).await;
        ready(&node).await;
        for key in ["good", "spoilt", "{spoilt}neighbour"] {
            node.router.write(put(key, "value"), None, &Call::internal(soon())).await.result.unwrap();
        }
        let (good, spoilt) = (node.view.locate(b"good").unwrap().1, node.view.locate(b"spoilt").unwrap().1);
        assert_ne!(good, spoilt);
        node.shutdown(soon()).await.unwrap();
        drop(node);
        corrupt_record(dir.path(), engine, "spoilt");

        // With sled, the records are counted when the node starts, which reveals the corruption.
        let node = open(dir.path(), engine).await;
        wait_until_others_serve(&node).await;
        let read = node
            .router
            .get("spoilt".into(), Consistency::Linearizable, &Call::internal(soon()))
            .await
            .result
            .unwrap_err();
        assert_eq!(read.reason, Reason::ReplicaCorrupted, "{read}");
        let problems = node.status.cluster_info().await.unwrap().summary.problems;
        let reported =
            problems.iter().find(|problem| problem.partitions == [spoilt.0]).expect("health shows it");
        assert!(reported.fix.contains("rushkv salvage"), "{reported:?}");
        // To apply a write, the replica reads the old record. This reveals the corruption, so the replica stops.
        let written =
            node.router.write(put("spoilt", "new"), None, &Call::internal(soon())).await.result.unwrap_err();
        assert!(matches!(written.reason, Reason::OutcomeUnknown | Reason::ReplicaCorrupted), "{written:?}");
        let refused =
            node.router.write(put("spoilt", "new"), None, &Call::internal(soon())).await.result.unwrap_err();
        assert_eq!(refused.reason, Reason::ReplicaCorrupted, "{refused:?}");
        assert!(node.status.problems().iter().any(|problem| problem.kind.reason == "REPLICA_QUARANTINED"));
        assert_eq!(get(&node, "good").await.unwrap(), "value");
        node.router.write(put("good", "better"), None, &Call::internal(soon())).await.result.unwrap();
        node.replicas.probe().await.unwrap();
        node.replicas.checkpoint().await.unwrap();
        node.shutdown(soon()).await.unwrap();
        drop(node);

        // After a restart, the replica must still be quarantined, and the others must still serve.
        let node = open(dir.path(), engine).await;
        wait_until_others_serve(&node).await;
        assert_eq!(get(&node, "good").await.unwrap(), "better");
        // As the last copy, it serves its intact records to stale reads.
        let stale = async |key: &'static str| {
            node.router.get(key.into(), Consistency::Stale, &Call::internal(soon())).await.result
        };
        assert_eq!(stale("{spoilt}neighbour").await.unwrap().unwrap().value, "value");
        assert_eq!(stale("spoilt").await.unwrap_err().reason, Reason::ReplicaCorrupted);
        assert_eq!(
            stale("{spoilt}missing").await.is_ok(),
            engine == Kind::Fjall,
            "sled may have lost the key"
        );
        let refused =
            node.router.write(put("spoilt", "new"), None, &Call::internal(soon())).await.result.unwrap_err();
        assert_eq!(refused.reason, Reason::ReplicaCorrupted, "{refused:?}");
        node.shutdown(soon()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_last_copy_that_has_lost_its_range_serves_stale_gets() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path(), Kind::Fjall).await;
    ready(&node).await;
    node.router.write(put("intact", "value"), None, &Call::internal(soon())).await.result.unwrap();
    node.shutdown(soon()).await.unwrap();
    drop(node);
    // A record's key is the replica's prefix, one byte and the key. The range is stored under "p".
    let range_key = |stored: &Bytes| [&stored[..stored.len() - 1 - "intact".len()], b"p"].concat().into();
    corrupt_near(dir.path(), Kind::Fjall, "intact", range_key);

    let node = open(dir.path(), Kind::Fjall).await;
    wait_until_others_serve(&node).await;
    let stale = async |key: &'static str| {
        node.router.get(key.into(), Consistency::Stale, &Call::internal(soon())).await.result
    };
    assert_eq!(stale("intact").await.unwrap().unwrap().value, "value");
    assert_eq!(stale("{intact}missing").await.unwrap_err().reason, Reason::ReplicaCorrupted);
    node.shutdown(soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_of_one_key_are_counted_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(dir.path(), Kind::Fjall).await;
    ready(&node).await;
    let writers = (0..64).map(|at| {
        let node = node.clone();
        tokio::spawn(async move {
            node.router
                .write(put("one", format!("{at}")), None, &Call::internal(soon()))
                .await
                .result
                .unwrap()
        })
    });
    let mut versions = Vec::new();
    for writer in writers.collect::<Vec<_>>() {
        versions.push(writer.await.unwrap().version);
    }
    versions.sort_unstable();
    assert_eq!(versions, (1..=64).collect::<Vec<u64>>());
    node.shutdown(soon()).await.unwrap();
}
