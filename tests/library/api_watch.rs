//! Tests watches with the client library, a generated client and real nodes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use rushkv::budget::Call;
use rushkv::proto::v1::WatchRequest;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::storage::Kind;
use rushkv_client::{Client, Event, EventKind, Keys, Txn, Update, Watch, WatchOptions, Write};
use rushkv_testkit::cluster::WAIT_MAX;
use rushkv_testkit::in_process::{ENGINES, TestNode};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::api_txn::start;

async fn next(watch: &mut Watch) -> Update {
    timeout(WAIT_MAX, watch.next()).await.unwrap().unwrap().unwrap()
}

async fn events(watch: &mut Watch, count: usize) -> Vec<Event> {
    let mut all = Vec::new();
    while all.len() < count {
        match next(watch).await {
            Update::Events(events) => all.extend(events),
            other => panic!("{other:?} after {} events", all.len()),
        }
    }
    assert_eq!(all.len(), count);
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn records_come_first_and_a_position_resumes_without_a_gap() {
    use EventKind::{Delete, Expire, Put};
    for engine in ENGINES {
        let (_dir, node, client) = start(engine).await;
        // Each partition needs more than one page.
        let puts: Vec<_> =
            (0..40).map(|number| Write::put(format!("app/{number}"), vec![1; 50_000])).collect();
        client.batch_write(&puts).await.unwrap();
        let mut watch = client.watch(Keys::prefix("app/")).await.unwrap();
        events(&mut watch, 40).await;
        assert_eq!(next(&mut watch).await, Update::Synced);
        let options = WatchOptions { position: watch.position(), ..WatchOptions::default() };
        for write in [
            Write::put("app0", ""),
            Write::delete("app/1"),
            Write::add("app/1", 1),
            Write::touch("app/1", Duration::from_millis(1)),
        ] {
            client.write(write).await.unwrap();
        }
        let changes = events(&mut watch, 3).await;
        assert_eq!(changes.iter().map(|event| event.kind).collect::<Vec<_>>(), [Delete, Put, Expire]);
        assert_eq!(
            events(&mut client.watch_with(Keys::prefix("app/"), options.clone()).await.unwrap(), 3).await,
            changes
        );

        let mut other = client.watch_with(Keys::one("app0"), options).await.unwrap();
        assert_eq!(next(&mut other).await, Update::Reset);
        events(&mut other, 1).await;
        assert_eq!(next(&mut other).await, Update::Synced);
        node.stop().await;
        assert!(matches!(next(&mut watch).await, Update::Stale(_)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_has_a_position_only_at_its_end() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    client.put("{t}old", "").await.unwrap();
    let mut map = client.live_map(Keys::prefix("{t}")).await.unwrap();
    let request = WatchRequest { changes_only: true, ..WatchRequest::default() };
    let mut stream = KvClient::new(node.channel().await).watch(request).await.unwrap().into_inner();
    while !stream.message().await.unwrap().unwrap().synced {}
    let puts = ["{t}1", "{t}2", "{t}3"].map(|key| Write::put(key, vec![1; 600_000]));
    client.txn(puts.into_iter().fold(Txn::default(), Txn::then)).await.unwrap();
    let messages = stream.map(Result::unwrap).filter(|it| std::future::ready(!it.events.is_empty()));
    let flags = messages.take(3).map(|it| (it.more, it.position.is_empty())).collect::<Vec<_>>();
    assert_eq!(timeout(WAIT_MAX, flags).await.unwrap(), [(true, true), (true, true), (false, false)]);
    map.changed().await.unwrap();
    assert_eq!(map.snapshot().len(), 4);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_watches_block_no_other_call_and_lose_nothing() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let client = client.with_connections(1).unwrap();
    let mut watches =
        futures_util::future::try_join_all((0..8).map(|_| client.watch(Keys::one("k")))).await.unwrap();
    for watch in &mut watches {
        assert_eq!(next(watch).await, Update::Synced);
    }
    for _ in 0..100 {
        client.put("k", vec![1; 15_000]).await.unwrap();
    }
    for mut watch in watches {
        assert!(events(&mut watch, 100).await.iter().map(|event| event.record.version).eq(1..=100));
    }
    node.stop().await;
}

/// Only the last write to the partition is certain to be known after a crash, which a missing or corrupted file stands for.
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_resets_only_watchers_whose_changes_are_gone() {
    for (engine, is_file_intact) in ENGINES.into_iter().flat_map(|engine| [(engine, true), (engine, false)]) {
        let (dir, node, client) = start(engine).await;
        client.write(Write::add_with("{t}session", 1, Some(Duration::from_secs(3600)))).await.unwrap();
        let mut watch = client.watch(Keys::one("{t}config")).await.unwrap();
        assert_eq!(next(&mut watch).await, Update::Synced);
        let behind = WatchOptions { position: watch.position(), ..WatchOptions::default() };
        client.put("{t}other", "").await.unwrap();
        client.put("{t}config", "new").await.unwrap();
        let missed = events(&mut watch, 1).await;
        let current = WatchOptions { position: watch.position(), ..WatchOptions::default() };
        // This raises the revision, but changes nothing.
        client.delete("{t}missing").await.unwrap();
        node.stop().await;
        let file = dir.path().join("FEED");
        if !is_file_intact {
            let mut content = std::fs::read(&file).unwrap();
            let value = content.windows(3).position(|bytes| bytes == b"new").unwrap();
            content[value] ^= 1;
            std::fs::write(&file, content).unwrap();
        }

        let node = TestNode::start(dir.path(), engine).await;
        assert!(!file.exists());
        let client = Client::connect(&node.grpc.to_string()).unwrap().with_timeout(WAIT_MAX);
        assert_eq!(
            next(&mut client.watch_with(Keys::one("{t}config"), current).await.unwrap()).await,
            Update::Synced
        );
        let expected = if is_file_intact { Update::Events(missed) } else { Update::Reset };
        assert_eq!(
            next(&mut client.watch_with(Keys::one("{t}config"), behind).await.unwrap()).await,
            expected
        );
        node.stop().await;
    }
}

/// The watcher stops after its first page, while other keys displace all changes in the ring.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_first_copy_survives_heavy_writes_to_other_keys() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with_feed_bytes(dir.path(), 64 * 1024).await;
    let client = Client::connect(&node.grpc.to_string()).unwrap().with_timeout(WAIT_MAX);
    let puts: Vec<_> =
        (0..10).map(|number| Write::put(format!("{{t}}config/{number}"), vec![1; 4000])).collect();
    client.batch_write(&puts).await.unwrap();
    let turns = Arc::new(Semaphore::new(1));
    let mut watcher = node
        .node
        .router
        .watches
        .watch(
            &Keys::prefix("{t}config/"),
            WatchOptions::default(),
            turns,
            Call::internal(tokio::time::Instant::now() + Duration::from_hours(1)),
        )
        .unwrap();
    let mut events = watcher.next().await.unwrap().events;
    assert!(events.len() < 9);
    for key in ["{t}config/0", "{t}config/9"] {
        client.put(key, "changed").await.unwrap();
    }
    for _ in 0..20 {
        client.put("{t}noise", vec![1; 15_000]).await.unwrap();
    }
    loop {
        let response = watcher.next().await.unwrap();
        assert!(!response.reset);
        events.extend(response.events);
        if response.synced {
            break;
        }
    }
    let changed = events.iter().flat_map(|event| &event.record).filter(|record| record.value == "changed");
    assert_eq!((events.len(), changed.count()), (11, 2));
    drop(watcher);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_large_value_is_read_from_the_engine() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with_feed_bytes(dir.path(), 64 * 1024).await;
    let client = Client::connect(&node.grpc.to_string()).unwrap().with_timeout(WAIT_MAX);
    let mut watch = client.watch(Keys::one("k")).await.unwrap();
    assert_eq!(next(&mut watch).await, Update::Synced);
    let options = WatchOptions { position: watch.position(), ..WatchOptions::default() };
    drop(watch);
    client.put("k", vec![1; 100_000]).await.unwrap();
    let missed = events(&mut client.watch_with(Keys::one("k"), options).await.unwrap(), 1).await;
    assert_eq!(missed[0].record.value.len(), 100_000);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_large_value_is_found_after_a_split() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with_feed_bytes(dir.path(), 64 * 1024).await;
    let client = Client::connect(&node.grpc.to_string()).unwrap().with_timeout(WAIT_MAX);
    let mut watch = client.watch(Keys::prefix("k")).await.unwrap();
    assert_eq!(next(&mut watch).await, Update::Synced);
    let options = WatchOptions { position: watch.position(), ..WatchOptions::default() };
    drop(watch);
    for number in 0..8 {
        client.put(format!("k{number}"), vec![1; 100_000]).await.unwrap();
    }
    let count = 2 * client.partitions().await.unwrap().len();
    let plan = client.plan_change(&format!("set partitions={count}")).await.unwrap();
    client.apply_plan(&plan.id).await.unwrap();
    let started = std::time::Instant::now();
    while client.partitions().await.unwrap().len() < count || !client.moves().await.unwrap().moves.is_empty()
    {
        assert!(started.elapsed() < 4 * WAIT_MAX, "the split does not finish");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    let missed = events(&mut client.watch_with(Keys::prefix("k"), options).await.unwrap(), 8).await;
    assert!(missed.iter().all(|event| event.revision > 0 && event.record.value.len() == 100_000));
    node.stop().await;
}
