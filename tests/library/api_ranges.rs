//! Tests counts and deletions of ranges with the client library and real nodes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use rushkv::storage::Kind;
use rushkv_client::error::Reason;
use rushkv_client::{Client, Count, EventKind, Keys, PutOptions, ScanOptions, Update, WatchOptions, Write};
use rushkv_testkit::cluster::WAIT_MAX;
use rushkv_testkit::in_process::{ENGINES, TestNode};

use crate::api_txn::start;

pub async fn put_all(client: &Client, keys: impl IntoIterator<Item = String>) {
    let puts = Vec::from_iter(keys.into_iter().map(|key| Write::put(key, "v")));
    for batch in puts.chunks(4096) {
        assert!(client.batch_write(batch).await.unwrap().iter().all(Result::is_ok));
    }
}

async fn list(client: &Client) -> Vec<Bytes> {
    client.scan(ScanOptions::all()).map_ok(|record| record.key).try_collect().await.unwrap()
}

/// The prefixes fill a step after a few hundred keys, so its token has to keep both ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_count_in_many_steps_has_each_key_once() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    put_all(&client, (0..3000).map(|number| format!("{number:0900}/k"))).await;
    let counts = client.count_by_prefix("", "/", 1).await.unwrap();
    assert!(counts.len() == 3000 && counts.values().all(|count| count.keys == 1));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_count_has_the_keys_that_a_scan_shows() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    put_all(
        &client,
        ["a", "a/", "a/1", "a/b/1", "a/b/2", "a/b/c/1", "a/d//1", "a/z", "a0"].map(String::from),
    )
    .await;
    client.delete("a/z").await.unwrap();
    let short_lived = PutOptions { ttl: Some(Duration::from_millis(1)), ..PutOptions::default() };
    client.put_with("a/expired", "v", short_lived).await.unwrap();
    while client.exists("a/expired").await.unwrap() {
        client.put("a", "v").await.unwrap();
    }

    assert_eq!(client.count(Keys::prefix("a/")).await.unwrap(), Count { keys: 6, bytes: 34 });
    assert_eq!(client.count(Keys::default()).await.unwrap().keys, 8);
    assert_eq!(client.count(Keys { start: "a/1".into(), end: "a/b/2".into() }).await.unwrap().keys, 2);
    let by_prefix = async |depth| {
        let counts = client.count_by_prefix("a/", "/", depth).await.unwrap();
        Vec::from_iter(
            counts.iter().map(|(prefix, count)| format!("{} {}", prefix.escape_ascii(), count.keys)),
        )
    };
    assert_eq!(by_prefix(1).await, ["a/ 2", "a/b/ 3", "a/d/ 1"]);
    assert_eq!(by_prefix(2).await, ["a/ 2", "a/b/ 2", "a/b/c/ 1", "a/d// 1"]);
    assert_eq!(client.count_by_prefix("a/", "", 1).await.unwrap_err().reason, Reason::InvalidArgument);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_prefixes_than_fit_into_a_response_are_each_counted_once() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let name = "n".repeat(4000);
    put_all(&client, (0..300).map(|number| format!("{number}{name}/1"))).await;
    put_all(&client, (0..300).map(|number| format!("{number}{name}/2"))).await;
    let counts = client.count_by_prefix("", "/", 1).await.unwrap();
    assert!(counts.len() == 300 && counts.values().all(|count| count.keys == 2));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_keeps_what_is_written_after_its_start_even_across_a_restart() {
    for engine in ENGINES {
        let (dir, node, client) = start(engine).await;
        // One partition has more keys than a step takes.
        put_all(&client, (0..600).map(|number| format!("p/{{t}}{number}"))).await;
        put_all(&client, ["p", "p/changed", "p/again", "p/touched", "p/gone", "p0"].map(String::from)).await;
        let token = client.begin_deletion(Keys::prefix("p/")).await.unwrap().token().clone();
        assert_eq!(
            client.count(Keys::prefix("p/")).await.unwrap().keys,
            604,
            "the beginning deletes nothing"
        );
        client.touch("p/touched", WAIT_MAX * 10).await.unwrap();
        client.batch_write(&[Write::delete("p/again"), Write::delete("p/gone")]).await.unwrap();
        put_all(&client, ["p/changed", "p/again"].map(String::from)).await;
        node.stop().await;

        let node = TestNode::start(dir.path(), engine).await;
        let client = Client::connect(&node.grpc.to_string()).unwrap().with_timeout(WAIT_MAX);
        client.put("p/new", "v").await.unwrap();
        for _ in 0..2 {
            let deleted = client.resume_deletion(Keys::prefix("p/"), token.clone()).finish().await.unwrap();
            assert_eq!(deleted, 601, "a repetition reports the same number");
            assert_eq!(list(&client).await, ["p", "p/again", "p/changed", "p/new", "p0"]);
        }
        let misused = client.resume_deletion(Keys::prefix("p"), token).finish().await.unwrap_err();
        assert!(
            misused.reason == Reason::InvalidArgument && misused.message.contains("another range"),
            "{misused}"
        );
        assert_eq!(client.delete_range(Keys::default()).await.unwrap_err().reason, Reason::InvalidArgument);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_snapshots_see_a_deletion_like_single_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = TestNode::start_cluster(dir.path(), Kind::Fjall).await;
    let client = Client::connect(&nodes[0].grpc.to_string()).unwrap().with_timeout(WAIT_MAX);
    let keys = Vec::from_iter((10..40).map(|number| format!("p/{number}")));
    put_all(&client, keys.clone()).await;
    let snapshot = client.snapshot([Keys::prefix("p/")]).await.unwrap();
    let options = WatchOptions { changes_only: true, ..WatchOptions::default() };
    let mut watch = client.watch_with(Keys::prefix("p/"), options).await.unwrap();

    assert_eq!(client.delete_range(Keys::prefix("p/")).await.unwrap(), 30);
    let mut deleted = Vec::new();
    while deleted.len() < keys.len() {
        let Some(Update::Events(events)) = watch.try_next().await.unwrap() else { continue };
        assert!(events.iter().all(|event| event.kind == EventKind::Delete), "{events:?}");
        deleted.extend(events.into_iter().map(|event| event.record.key));
    }
    deleted.sort();
    assert_eq!(deleted, keys);
    assert_eq!(snapshot.scan(ScanOptions::prefix("p/")).try_collect::<Vec<_>>().await.unwrap().len(), 30);
    drop((watch, snapshot, client));
    join_all(nodes.into_iter().map(TestNode::stop)).await;
}
