//! Tests transactions, and the line of a lock, with the client library and real nodes.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use rushkv::budget::Call;
use rushkv::storage::Kind;
use rushkv_client::error::{Reason, Result};
use rushkv_client::{Client, Keys, LockOptions, Op, PutOptions, Transaction, Txn, Write};
use rushkv_protocol::write::Attempt;
use rushkv_testkit::cluster::WAIT_MAX;
use rushkv_testkit::in_process::{ENGINES, TestNode};
use tokio::time::{Instant, timeout};

pub async fn start(engine: Kind) -> (tempfile::TempDir, TestNode, Client) {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), engine).await;
    let client = Client::connect(&node.grpc.to_string()).unwrap().with_timeout(WAIT_MAX);
    (dir, node, client)
}

async fn take_job(tx: Transaction) -> Result<bytes::Bytes> {
    let job = tx.scan(Keys::prefix("{q}/"), 1).await?.remove(0);
    tx.delete(job.key.clone());
    Ok(job.key)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_job_goes_to_one_worker() {
    for engine in ENGINES {
        let (_dir, node, client) = start(engine).await;
        let jobs: Vec<_> = (10..30).map(|number| format!("{{q}}/{number}")).collect();
        client
            .txn(jobs.iter().fold(Txn::default(), |txn, job| txn.then(Write::put(job.clone(), ""))))
            .await
            .unwrap();
        let workers = jobs.iter().map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.transact(take_job).await.unwrap() })
        });
        let mut taken: Vec<_> = join_all(workers).await.into_iter().map(Result::unwrap).collect();
        taken.sort();
        assert_eq!(taken, jobs);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closure_never_sees_a_state_that_did_not_exist() {
    let (_dir, node, ref client) = start(Kind::Fjall).await;
    let seen = client.transact(|tx| async move {
        let first = tx.get("{t}1").await?.is_some();
        if !first {
            client.txn(Txn::default().then(Write::put("{t}1", "")).then(Write::put("{t}2", ""))).await?;
        }
        assert_eq!(tx.get("{t}2").await?.is_some(), first);
        Ok(first)
    });
    assert_eq!(seen.await, Ok(true));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closure_commits_neither_after_a_cancelled_read_nor_after_its_timeout() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let cancelled = client.transact(|tx| async move {
        assert!(tx.get("k").now_or_never().is_none());
        tx.put("k", "");
        Ok(())
    });
    assert!(cancelled.await.unwrap_err().message.contains("was cancelled"));

    let timeout = std::time::Duration::from_millis(20);
    let hasty = client.with_timeout(timeout);
    let late = hasty.transact(|tx| async move {
        tokio::time::sleep(timeout).await;
        tx.put("k", "");
        Ok(())
    });
    assert_eq!(late.await.unwrap_err().reason, Reason::DeadlineExceeded);
    assert_eq!(client.get("k").await, Ok(None));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_transaction_gets_its_first_result() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let known_revision = client.put("{t}text", vec![b'x'; 2000]).await.unwrap().revision;
    let send = async |id, op: Op| {
        let (txn, attempt) =
            (Txn::default().then(Write::add("{t}n", 1)).then(op), Attempt { id: [id; 16], known_revision });
        node.node
            .router
            .transactions
            .txn(txn, Some(attempt), &Call::internal(Instant::now() + WAIT_MAX))
            .await
            .result
    };
    let (small, large, failing) =
        (|| Op::Get("{t}n".into()), || Op::Get("{t}text".into()), || Write::add("{t}text", 1).into());
    let first = (
        send(1, small()).await.unwrap(),
        send(2, large()).await.unwrap(),
        send(3, failing()).await.unwrap_err(),
    );
    client.delete("{t}text").await.unwrap();
    assert_eq!((send(1, small()).await, send(3, failing()).await), (Ok(first.0), Err(first.2)));
    let again = send(2, large()).await.unwrap();
    assert_eq!((first.1.results.len(), again.results_lost, again.revision), (2, true, first.1.revision));
    assert_eq!(send(1, large()).await.unwrap_err().reason, Reason::InvalidArgument);
    assert_eq!(client.get("{t}n").await.unwrap().unwrap().value, "2");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_get_a_lock_in_the_order_of_their_arrival() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let holder = client.lock("l", WAIT_MAX).await.unwrap();
    let (mut line, mut waiters) = (client.live_map(Keys::prefix("l/line{l}/")).await.unwrap(), Vec::new());
    // This waiter has died, but the test keeps its ticket for a while. With a longer time to live, it would be ignored.
    let ttl = Some(Duration::from_secs(8));
    let keep_ticket = async || {
        client.put_with("l/line{l}/dead", "", PutOptions { ttl, ..PutOptions::default() }).await.unwrap();
    };
    for count in 2..8 {
        keep_ticket().await;
        let client = client.clone();
        waiters.push(tokio::spawn(async move { client.lock("l", WAIT_MAX).await.unwrap().fencing_token() }));
        while line.snapshot().len() < count {
            timeout(WAIT_MAX, line.changed()).await.unwrap().unwrap();
        }
    }
    holder.release().await.unwrap();
    for wait in [0, 50].map(Duration::from_millis).map(Some) {
        keep_ticket().await;
        let overtaking = client.lock_with("l", WAIT_MAX, LockOptions { wait, value: None }).await;
        // A busy machine may not finish the attempt within the wait.
        assert!(matches!(
            overtaking.unwrap_err().reason,
            Reason::PreconditionFailed | Reason::DeadlineExceeded
        ));
    }
    client.touch("l/line{l}/dead", Duration::from_millis(1)).await.unwrap();
    let last = timeout(WAIT_MAX, client.lock("l", WAIT_MAX)).await.unwrap().unwrap().fencing_token();
    assert!(join_all(waiters).await.into_iter().map(Result::unwrap).chain([last]).is_sorted());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_are_no_tickets_block_no_lock() {
    let (_dir, node, client) = start(Kind::Fjall).await;
    let ticket = |name: &str, number: usize, value: Vec<u8>, seconds| {
        let options = PutOptions { ttl: Some(Duration::from_secs(seconds)), ..PutOptions::default() };
        Write::put_with(format!("{name}/line{{{name}}}/{number}"), value, options)
    };
    client.write(ticket("long", 0, Vec::new(), 300 * 86_400)).await.unwrap();
    // Together, these are too large for a transaction to read.
    for number in 1..=17 {
        client.write(ticket("large", number, vec![0; 1 << 20], 3600)).await.unwrap();
    }
    for name in ["long", "large"] {
        let options = LockOptions { wait: Some(Duration::from_secs(20)), ..LockOptions::default() };
        client.lock_with(name, Duration::from_secs(60), options).await.unwrap().release().await.unwrap();
    }
    node.stop().await;
}
