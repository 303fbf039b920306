//! Tests which writes a full quota refuses, and that its usage stays exact.

use std::time::Duration;

use rushkv::storage::Kind;
use rushkv_client::error::Reason;
use rushkv_client::{Client, Condition, Keys, PutOptions, Txn, Write};
use rushkv_testkit::cluster::WAIT_MAX;
use rushkv_testkit::in_process::{ENGINES, TestNode};
use tokio::time::{Instant, sleep};

use crate::api_txn::start;
use crate::api_txn_across::spread_keys;

async fn expect_usage(node: &TestNode, expected: &[usize]) {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let quotas = node.node.quotas.refresh();
        let counted = quotas.iter().filter(|quota| quota.is_complete);
        if counted.map(|quota| quota.used_bytes as usize).eq(expected.iter().copied()) {
            return;
        }
        assert!(Instant::now() < deadline, "{quotas:?}, expected {expected:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

fn put(key: &str, bytes: usize) -> Write {
    Write::put(key.to_string(), vec![b'1'; bytes])
}

async fn is_refused(client: &Client, txn: Txn) -> bool {
    client
        .txn(txn)
        .await
        .inspect_err(|error| assert_eq!(error.reason, Reason::QuotaExceeded, "{error}"))
        .is_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_quota_refuses_only_what_adds_data() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let [large, new, small, _] = spread_keys(&node);
    for write in [put(&large, 1000), put(&small, 1), put("other", 5000)] {
        client.write(write).await.unwrap();
    }
    client.set_quota("key/", Some(1)).await.unwrap();
    let used = large.len() + small.len() + 1001;
    expect_usage(&node, &[used]).await;

    let message = format!("the quota of key/* is full: its keys use {used} B, and the limit is 1 B");
    for write in [put(&new, 0), put(&large, 1001), Write::add(new.clone(), 1)] {
        let error = client.write(write.clone()).await.unwrap_err();
        assert!(error.reason == Reason::QuotaExceeded && error.message.ends_with(&message), "{error}");
        assert!(client.batch_write(std::slice::from_ref(&write)).await.unwrap()[0].is_err());
        assert!(is_refused(&client, Txn::default().then(write)).await);
    }
    let swap = |old: &str, bytes| Txn::default().then(Write::delete(old.to_string())).then(put(&new, bytes));
    assert!(is_refused(&client, swap(&large, 1100)).await);
    assert!(is_refused(&client, swap("other", 10)).await, "it frees space elsewhere");
    assert!(!is_refused(&client, swap(&large, 1100).when(Condition::Absent("other".into()))).await);
    assert!(client.exists(large.clone()).await.unwrap() && !client.exists(new.clone()).await.unwrap());

    let renewal = Write::touch(large.clone(), 10 * WAIT_MAX);
    for write in
        [renewal, put(&large, 1000), put(&large, 500), Write::add(small.clone(), 1), put("other", 9000)]
    {
        client.write(write).await.unwrap();
    }
    assert!(!is_refused(&client, swap(&large, 400)).await, "it frees space in another partition");
    for key in [&new, &small] {
        client.delete(key.clone()).await.unwrap();
    }
    expect_usage(&node, &[0]).await;
    client.write(put(&new, 10)).await.unwrap();
    let calls = client.overview().await.unwrap().nodes.remove(0).calls.unwrap();
    assert!(calls.total > 0 && calls.failed == 0, "a full quota is no failure of the cluster: {calls:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_is_exact_after_concurrent_writes_and_a_restart() {
    for engine in ENGINES {
        let (dir, node, client) = start(engine).await;
        let write_all = async |bytes| {
            let writes = (10..30).flat_map(|number| {
                ["a/", "a/b/", "b/"].map(|prefix| put(&format!("{prefix}{number}"), bytes))
            });
            assert!(client.batch_write(&Vec::from_iter(writes)).await.unwrap().iter().all(Result::is_ok));
        };
        write_all(50).await;
        for prefix in ["a/", "a/b/"] {
            client.set_quota(prefix, Some(u64::MAX)).await.unwrap();
        }
        for bytes in
            (0..1000).take_while(|_| node.node.quotas.refresh().iter().any(|quota| !quota.is_complete))
        {
            write_all(bytes).await;
        }
        write_all(10).await;
        client.touch("a/10", Duration::from_millis(1)).await.unwrap();
        let expected = [19 * 14 + 20 * 16, 20 * 16];
        expect_usage(&node, &expected).await;
        node.stop().await;

        let node = TestNode::start(dir.path(), engine).await;
        expect_usage(&node, &expected).await;
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_keys_do_not_count_while_they_wait_for_their_removal() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    client.set_quota("cache/", Some(1 << 30)).await.unwrap();
    client.write(put("cache/stays", 9)).await.unwrap();
    expect_usage(&node, &[20]).await;
    // The removal of these keys takes more than two seconds, because they are all in one partition.
    let expiring = PutOptions { ttl: Some(Duration::from_millis(1)), ..PutOptions::default() };
    for batch in 0..2 {
        let puts =
            (0..4000).map(|number| Write::put_with(format!("cache/{{t}}{batch}-{number}"), "v", expiring));
        client.batch_write(&Vec::from_iter(puts)).await.unwrap();
    }
    expect_usage(&node, &[20]).await;

    // Neither an overwrite nor the removal may subtract an expired key again.
    client.write(put("cache/{t}1-999", 6)).await.unwrap();
    assert_eq!(client.delete_range(Keys::prefix("cache/s")).await.unwrap(), 1);
    expect_usage(&node, &[20]).await;
    node.stop().await;
}
