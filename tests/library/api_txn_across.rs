//! Tests transactions whose keys are in several partitions, with the client library and a real node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use rushkv::budget::Call;
use rushkv::storage::Kind;
use rushkv_client::error::{Reason, Result};
use rushkv_client::{Client, Condition, Keys, Op, OpResult, PutOptions, Transaction, Txn, Write};
use rushkv_protocol::limits::TXN_TAGS_MAX;
use rushkv_protocol::write::Attempt;
use rushkv_testkit::cluster::WAIT_MAX;
use rushkv_testkit::in_process::{ENGINES, TestNode};
use tokio::time::{Instant, timeout};

use crate::api_txn::start;

/// Returns one key of each of the node's four partitions. The last one is in the home of a transaction with all of them.
pub fn spread_keys(node: &TestNode) -> [String; 4] {
    let mut keys: Vec<String> = (0..64).map(|number| format!("key/{number}")).collect();
    keys.sort_by_key(|key| rushkv_protocol::partitioning::hash(key.as_bytes()));
    keys.dedup_by_key(|key| node.node.view.locate(key.as_bytes()).unwrap().1);
    keys.try_into().unwrap()
}

fn each<T: Into<Op>>(keys: &[String], op: impl Fn(String) -> T) -> Txn {
    Txn { then: keys.iter().cloned().map(|key| op(key).into()).collect(), ..Txn::default() }
}

fn number_in(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

/// Reads numbers at one instant. A missing key counts as 0.
async fn numbers(client: &Client, keys: &[String]) -> Vec<i64> {
    let results = client.txn(each(keys, |key| Op::Get(key.into()))).await.unwrap().results.unwrap();
    let number = |result| match result {
        OpResult::Get(record) => record.map_or(0, |record| number_in(&record.value)),
        other => panic!("{other:?}"),
    };
    results.into_iter().map(number).collect()
}

async fn transfer(tx: Transaction, from: String, to: String) -> Result<()> {
    for (key, change) in [(from, -1), (to, 1)] {
        let balance = tx.get(key.clone()).await?.map_or(0, |record| number_in(&record.value));
        tx.put(key, (balance + change).to_string());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_transfers_keep_the_total() {
    for engine in ENGINES {
        let (_dir, node, ref client) = start(engine).await;
        let keys = &spread_keys(&node);
        // The tellers form a ring, so they use the partitions in opposite orders.
        let teller = async |from: usize| {
            for _ in 0..=from {
                client
                    .transact(|tx| transfer(tx, keys[from].clone(), keys[(from + 1) % 4].clone()))
                    .await
                    .unwrap();
                assert_eq!(numbers(client, keys).await.iter().sum::<i64>(), 0);
            }
        };
        join_all((0..4).map(teller)).await;
        assert_eq!(numbers(client, keys).await, [3, -1, -1, -1]);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_user_gets_an_address() {
    let (_dir, node, ref client) = start(Kind::Fjall).await;
    let register = async |id: u32| {
        let txn = Txn::default()
            .when(Condition::Absent("emails/a@example.com".into()))
            .then(Write::put("emails/a@example.com", id.to_string()))
            .then(Write::put(format!("users/{id}"), ""));
        client.txn(txn).await.unwrap().succeeded.then_some(id)
    };
    let winners = Vec::from_iter(join_all((0..16).map(register)).await.into_iter().flatten());
    let [winner] = winners[..] else { panic!("{winners:?}") };
    assert_eq!(client.get("emails/a@example.com").await.unwrap().unwrap().value, winner.to_string());
    for id in 0..16 {
        assert_eq!(client.get(format!("users/{id}")).await.unwrap().is_some(), id == winner);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_in_any_partition_leaves_all_unchanged() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let keys = spread_keys(&node);
    for (position, key) in keys.iter().enumerate() {
        client.put(key.clone(), "text").await.unwrap();
        let error = client.txn(each(&keys, |key| Write::add(key, 1))).await.unwrap_err();
        assert_eq!(error.metadata.get("index"), Some(&position.to_string()), "{error:?}");

        let conditions = keys.iter().map(|key| Condition::Absent(key.clone().into())).collect();
        let otherwise = vec![Write::delete(key.clone()).into()];
        let outcome =
            client.txn(Txn { conditions, otherwise, ..each(&keys, |key| Write::put(key, "1")) }).await;
        assert_eq!(outcome.unwrap().failed_condition, Some(position));
        assert_eq!(numbers(&client, &keys).await, [0; 4]);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_transaction_runs_once() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let keys = spread_keys(&node);
    let known_revision = client.put(keys[3].clone(), "0").await.unwrap().revision;
    let send = async |keys: &[String]| {
        let (txn, attempt) = (each(keys, |key| Write::add(key, 1)), Attempt { id: [1; 16], known_revision });
        node.node
            .router
            .transactions
            .txn(txn, Some(attempt), &Call::internal(Instant::now() + WAIT_MAX))
            .await
            .result
    };
    // The first copies overlap, and the last one comes after all is done.
    let overlapping = join_all((0..4).map(|_| send(&keys))).await;
    let late = send(&keys).await;
    assert!(late.is_ok() && overlapping.iter().all(|first| *first == late), "{overlapping:?}, {late:?}");
    assert_eq!(send(&keys[1..]).await.unwrap_err().reason, Reason::InvalidArgument);
    assert_eq!(numbers(&client, &keys).await, [1; 4]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_apply_to_the_whole_transaction() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    // The client library would refuse these itself.
    let mut grpc = rushkv::proto::v1::kv_client::KvClient::new(node.channel().await);
    let mut refusal = async |txn: Txn| grpc.txn(txn.to_wire(None)).await.unwrap_err();
    let keys: Vec<String> = (0..=TXN_TAGS_MAX).map(|number| format!("key/{number}")).collect();
    let many = refusal(each(&keys, |key| Write::add(key, 1))).await;
    assert!(many.message().contains("129 tags") && many.message().contains("128"), "{many}");
    let scan = Op::Scan { keys: Keys::prefix("key/"), limit: 0, keys_only: false, reverse: false };
    let range = refusal(each(&keys[..9], |key| Write::add(key, 1)).then(scan)).await;
    assert!(range.message().contains("tag"), "{range}");
    client.txn(each(&keys[1..], |key| Write::add(key, 1))).await.unwrap();
    assert_eq!(numbers(&client, &keys[1..]).await, [1; TXN_TAGS_MAX]);

    // Each partition returns less than the limit, and all of them more.
    let spread = spread_keys(&node);
    for key in &spread {
        client.put(key.clone(), vec![b'x'; 1 << 20]).await.unwrap();
    }
    let read = each(&spread, |key| Op::Get(key.into()));
    for txn in [read.clone(), read.then(Write::put("written", ""))] {
        assert_eq!(client.txn(txn).await.unwrap_err().reason, Reason::TooLarge);
    }
    assert_eq!(client.get("written").await, Ok(None));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_holder_of_a_lock_writes_no_key() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let keys = spread_keys(&node);
    let lock = client.lock("job", WAIT_MAX).await.unwrap();
    let fenced = each(&keys, |key| Write::add(key, 1))
        .when(Condition::CreateRevision("job".into(), lock.fencing_token()));
    assert!(client.txn(fenced.clone()).await.unwrap().succeeded);
    lock.release().await.unwrap();
    let _next = client.lock("job", WAIT_MAX).await.unwrap();
    assert!(!client.txn(fenced).await.unwrap().succeeded);
    assert_eq!(numbers(&client, &keys).await, [1; 4]);
    node.stop().await;
}

/// The partitions have had no time to live before, so only the end of the transaction can start their clocks.
#[tokio::test(flavor = "multi_thread")]
async fn watchers_see_the_keys_come_and_expire() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let keys = spread_keys(&node);
    let mut map = client.live_map(Keys::prefix("key/")).await.unwrap();
    let mut wait_for = async |count| {
        while map.snapshot().len() != count {
            timeout(WAIT_MAX, map.changed()).await.unwrap().unwrap();
        }
        map.snapshot().values().map(|record| record.etag.to_string()).collect::<BTreeSet<_>>()
    };
    let outcome = client.txn(each(&keys, |key| Write::put(key, ""))).await.unwrap();
    let etag = |result| match result {
        OpResult::Write(outcome) => outcome.etag.unwrap().to_string(),
        other => panic!("{other:?}"),
    };
    assert_eq!(wait_for(4).await, outcome.results.unwrap().into_iter().map(etag).collect());
    let briefly = || PutOptions { ttl: Some(Duration::from_millis(100)), ..PutOptions::default() };
    client.txn(each(&keys, |key| Write::put_with(key, "", briefly()))).await.unwrap();
    wait_for(0).await;
    node.stop().await;
}
