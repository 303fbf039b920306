//! Tests that scans cost what they return: each leader is asked only for its share of the limit, and old values are dropped.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use rushkv::budget::{Call, User};
use rushkv::kv::Write;
use rushkv::limits::SCANS_MAX;
use rushkv::node::Node;
use rushkv::proto::v1;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::request::{Consistency, ScanQuery};
use rushkv::storage::Kind;
use rushkv_client::{Keys, ScanOptions};
use rushkv_testkit::in_process::TestNode;
use tokio::time::Instant;

use crate::api_ranges::put_all;

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// Writes these keys, and returns them in order.
async fn fill(node: &Node, keys: impl Iterator<Item = String>) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = keys.map(Bytes::from).collect();
    let writes: Vec<Write> = keys.iter().map(|key| Write::put(key.clone(), "v")).collect();
    for result in node.router.write_batch(writes.into(), &Call::internal(deadline())).await.results {
        result.unwrap();
    }
    keys.sort();
    keys
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_is_full_however_its_keys_are_spread() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = TestNode::start_cluster(dir.path(), Kind::Fjall).await;
    let node = &nodes[0].node;
    // Runs of keys with the same tag are in one partition. The other keys are spread evenly.
    let key = |number: usize| match number / 50 {
        run if run % 2 == 0 => format!("{{{run}}}{number:03}"),
        run => format!("{{{run}-{number:03}}}"),
    };
    let keys = fill(node, (0..300).map(key)).await;
    for (at, limit) in (0..keys.len()).step_by(23).flat_map(|at| [(at, 1), (at, 10), (at, 80)]) {
        for reverse in [false, true] {
            let bound = Some(keys[at].clone());
            let (start, end) = if reverse { (None, bound) } else { (bound, None) };
            let (consistency, skip) = (Consistency::Linearizable, [].into());
            let query =
                ScanQuery { start, end, reverse, limit, keys_only: true, consistency, skip, snapshot: None };
            let page = node.router.scans.scan(query, &Call::internal(deadline())).await.unwrap();

            let expected: Vec<&Bytes> = match reverse {
                true => keys[..at].iter().rev().take(limit).collect(),
                false => keys[at..].iter().take(limit).collect(),
            };
            let found: Vec<&Bytes> = page.records.iter().map(|(key, _)| key).collect();
            assert_eq!(found, expected, "{limit} from {at}, reverse: {reverse}");
        }
    }
    join_all(nodes.into_iter().map(TestNode::stop)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_scans_than_a_node_collects_at_a_time_wait_for_their_turn() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = TestNode::start_cluster(dir.path(), Kind::Fjall).await;
    fill(&nodes[0].node, (0..10).map(|number| number.to_string())).await;
    let kv = KvClient::new(nodes[0].channel().await);
    let scans = (0..SCANS_MAX + 50).map(|_| async {
        let request = v1::ScanRequest { limit: 3, message_timeout_ms: 60_000, ..Default::default() };
        let mut messages = kv.clone().scan(request).await.unwrap().into_inner();
        assert_eq!(messages.message().await.unwrap().unwrap().records.len(), 3);
    });
    join_all(scans).await;
    drop(kv);
    join_all(nodes.into_iter().map(TestNode::stop)).await;
}

fn count_tables(path: &Path) -> usize {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| count_tables(&entry.path())).sum(),
        Err(_) => path.parent().is_some_and(|dir| dir.ends_with("tables")).into(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_of_overwritten_keys_causes_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), Kind::Fjall).await;
    for _ in 0..45 {
        fill(&node.node, (0..100).map(|number| format!("status/{number}"))).await;
    }
    let (before, until) = (count_tables(dir.path()), deadline());
    while count_tables(dir.path()) == before {
        let (consistency, skip) = (Consistency::Linearizable, [].into());
        let query = ScanQuery {
            start: None,
            end: None,
            reverse: false,
            limit: 100,
            keys_only: true,
            consistency,
            skip,
            snapshot: None,
        };
        node.node.router.scans.scan(query, &Call::internal(until)).await.unwrap();
        assert!(Instant::now() < until, "the memtables still have all old values");
    }
    node.stop().await;
}

/// Each page would otherwise step over all new keys again, in the partitions that have nothing else.
#[tokio::test(flavor = "multi_thread")]
async fn a_page_ends_among_hidden_keys_and_the_scan_misses_no_record() {
    let (_dir, node, client) = crate::api_txn::start(Kind::Fjall).await;
    put_all(&client, ["a", "m", "z"].map(String::from)).await;
    let id = client.snapshot([Keys::default()]).await.unwrap().into_id();
    let snapshot = client.snapshot_with_id(&id).unwrap();
    put_all(&client, (0..2100).flat_map(|number| [format!("b{{t}}{number}"), format!("n{number}")])).await;
    for reverse in [false, true] {
        let query = ScanQuery {
            start: None,
            end: None,
            reverse,
            limit: 1000,
            keys_only: true,
            consistency: Consistency::Linearizable,
            skip: [].into(),
            snapshot: Some(id.parse().unwrap()),
        };
        let mut anonymous = Call::internal(deadline());
        anonymous.user = User::Client(None);
        let page = node.node.router.scans.scan(query, &anonymous).await.unwrap();
        assert!(page.records.len() == 1 && page.end().is_some(), "{page:?}");

        let records = snapshot.scan(ScanOptions { reverse, ..ScanOptions::all() });
        let keys: Vec<Bytes> = records.map_ok(|record| record.key).try_collect().await.unwrap();
        assert_eq!(keys, if reverse { ["z", "m", "a"] } else { ["a", "m", "z"] });
    }
    let only_hidden = snapshot.scan(ScanOptions::prefix("b")).try_collect::<Vec<_>>().await.unwrap();
    assert_eq!(only_hidden, []);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_continues_after_a_first_page_that_was_cut_for_its_pipeline() {
    let (_dir, node, client) = crate::api_txn::start(Kind::Fjall).await;
    let puts = Vec::from_iter((10..40).map(|number| Write::put(number.to_string(), vec![7; 10_000])));
    client.batch_write(&puts).await.unwrap();
    // The first scans start before the client has a pipeline.
    for limit in (1..=40).rev().chain([30]) {
        let records = client.scan(ScanOptions::all().limit(limit));
        let keys: Vec<Bytes> = records.map_ok(|record| record.key).try_collect().await.unwrap();
        assert!(keys.iter().eq(puts.iter().map(|put| &put.key).take(limit as usize)), "limit {limit}");
    }
    node.stop().await;
}
