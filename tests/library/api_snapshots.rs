//! Tests snapshots with the client library and a real node.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use rushkv::storage::Kind;
use rushkv_client::error::Reason;
use rushkv_client::{Client, Keys, Record, ScanOptions, Snapshot, Write};
use rushkv_protocol::limits::VALUE_BYTES_MAX;
use rushkv_protocol::random::Random;
use rushkv_testkit::in_process::ENGINES;

use crate::api_txn::start;

async fn scan(snapshot: &Snapshot, options: ScanOptions) -> Vec<(Bytes, Bytes)> {
    snapshot.scan(options).map_ok(|record| (record.key, record.value)).try_collect().await.unwrap()
}

/// Puts or deletes random keys, in the store and in its model.
async fn change(client: &Client, model: &mut BTreeMap<Bytes, Bytes>, rng: &mut Random) {
    let mut draw = || {
        let key = Bytes::from(format!("k/{:02}", rng.below(60)));
        let value = Bytes::from(rng.below(1000).to_string());
        if rng.below(3) == 0 {
            model.remove(&key);
            return Write::delete(key);
        }
        model.insert(key.clone(), value.clone());
        Write::put(key, value)
    };
    let writes = Vec::from_iter((0..40).map(|_| draw()));
    assert!(client.batch_write(&writes).await.unwrap().iter().all(Result::is_ok));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_snapshot_keeps_the_records_of_its_instant() {
    for engine in ENGINES {
        let (_dir, node, client) = start(engine).await;
        let mut rng = Random::new(1);
        let mut model = BTreeMap::new();
        let mut snapshots = Vec::new();
        for _ in 0..4 {
            snapshots.push((client.snapshot([Keys::prefix("k/")]).await.unwrap(), model.clone()));
            change(&client, &mut model, &mut rng).await;
        }
        for (snapshot, model) in snapshots {
            assert_eq!(scan(&snapshot, ScanOptions::prefix("k/")).await, Vec::from_iter(model.clone()));
            let middle =
                ScanOptions { start: "k/15".into(), end: "k/45".into(), reverse: true, ..ScanOptions::all() };
            let expected = model
                .clone()
                .into_iter()
                .rev()
                .filter(|(key, _)| (middle.start.clone()..middle.end.clone()).contains(key));
            assert_eq!(scan(&snapshot, middle.clone().limit(9)).await, Vec::from_iter(expected.take(9)));

            let keys = Vec::from_iter((0..60).map(|number| Bytes::from(format!("k/{number:02}"))));
            let value = |record: Option<Record>| record.map(|record| record.value);
            let values = snapshot.get_many(keys.clone()).await.unwrap().into_iter().map(value);
            assert!(values.eq(keys.iter().map(|key| model.get(key).cloned())));
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_refuses_other_keys_and_ends_when_it_is_closed() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let snapshot = client.snapshot([Keys::one("a"), Keys::prefix("{b}/")]).await.unwrap();
    assert_eq!(snapshot.get_many(["a", "{b}/1"]).await.unwrap(), [None, None]);
    assert_eq!(snapshot.get("ab").await.unwrap_err().reason, Reason::InvalidArgument);
    let wider = snapshot.scan(ScanOptions::prefix("{b}")).try_next().await;
    assert_eq!(wider.unwrap_err().reason, Reason::InvalidArgument);

    let other = client.snapshot_with_id(snapshot.into_id()).unwrap();
    assert_eq!(other.get("a").await.unwrap(), None);
    other.close().await.unwrap();
    assert_eq!(other.get("a").await.unwrap_err().reason, Reason::SnapshotExpired);
    let made_up = client.snapshot_with_id("x").unwrap();
    assert_eq!(made_up.get("a").await.unwrap_err().reason, Reason::InvalidArgument);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_values_may_exceed_the_memory_for_snapshots() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let large = Bytes::from(vec![7; VALUE_BYTES_MAX]);
    client.put("k/large", large.clone()).await.unwrap();
    client.put("k/small", "old").await.unwrap();
    // Each of them keeps a copy.
    let mut snapshots = Vec::new();
    for _ in 0..40 {
        snapshots.push(client.snapshot([Keys::prefix("k/")]).await.unwrap());
    }
    client.put("k/large", "new").await.unwrap();
    client.delete("k/small").await.unwrap();
    for snapshot in &snapshots {
        assert_eq!(snapshot.get("k/small").await.unwrap().unwrap().value, "old");
    }
    let expected = [("k/large".into(), large), ("k/small".into(), "old".into())];
    assert!(scan(&snapshots[39], ScanOptions::prefix("k/")).await == expected);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_ends_when_its_changed_keys_fill_the_memory_of_its_user() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    client.put("small", "old").await.unwrap();
    let small = client.snapshot([Keys::one("small")]).await.unwrap();
    let write_all = async |value: &'static str| {
        let mut snapshots = Vec::new();
        for _ in 0..40 {
            snapshots.push(client.snapshot([Keys::prefix("long/")]).await.unwrap());
        }
        let writes = Vec::from_iter((0..200).map(|number| Write::put(format!("long/{number:04000}"), value)));
        assert!(client.batch_write(&writes).await.unwrap().iter().all(Result::is_ok));
        snapshots
    };
    let without_the_keys = write_all("old").await;
    let large = write_all("new").await;
    client.put("small", "new").await.unwrap();
    for snapshot in &without_the_keys {
        let first = snapshot.scan(ScanOptions::prefix("long/")).try_next().await;
        assert_eq!(first, Ok(None), "keys that are created later cost nothing");
    }
    let mut errors = Vec::new();
    for snapshot in &large {
        match snapshot.scan(ScanOptions::prefix("long/")).try_next().await {
            Ok(record) => assert_eq!(record.unwrap().value, "old"),
            Err(error) => errors.push(error),
        }
    }
    let error = &errors[0];
    assert!(error.reason == Reason::SnapshotExpired && error.message.contains("overwritten"), "{error}");
    assert_eq!(small.get("small").await.unwrap().unwrap().value, "old");
    node.stop().await;
}
