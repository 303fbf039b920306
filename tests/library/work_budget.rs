//! Tests that calls are charged for what they make a node do. Instead of measuring time, a test takes the whole budget of a
//! kind of work, and checks which calls wait for it.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use rushkv::budget::Call;
use rushkv::budget::work::{Kind, Permit};
use rushkv::error::{Reason, Result};
use rushkv::kv::{Keys, Precondition, Txn, Write};
use rushkv::limits::VALUE_BYTES_MAX;
use rushkv::node::Node;
use rushkv::request::Consistency;
use rushkv_protocol::txn::Op;
use tokio::time::timeout;

use crate::node::{ENGINES, open, ready, soon};

const HOUR: Duration = Duration::from_secs(3600);

async fn take_budget(node: &Node, kind: Kind) -> Permit {
    node.replicas.work.wait_for_turn(kind, usize::MAX, &Call::internal(soon())).await.unwrap()
}

/// Takes the budget, and checks that a call waits for it. Then returns the budget, and the result of the call.
async fn after_waiting<T: Debug>(node: &Node, kind: Kind, call: impl Future<Output = T>) -> T {
    let permit = take_budget(node, kind).await;
    let mut call = Box::pin(call);
    while node.replicas.work.waiting() == 0 {
        if let Ok(result) = timeout(Duration::from_millis(5), &mut call).await {
            panic!("the call has not waited for the budget: {result:?}");
        }
    }
    drop(permit);
    call.await
}

async fn fill(node: &Node) {
    let large = Bytes::from(vec![7; VALUE_BYTES_MAX]);
    for write in
        [Write::put("{a}large", large.clone()), Write::put("{a}other", large), Write::put("{a}small", "1")]
    {
        node.router.write(write, None, &Call::internal(soon())).await.result.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_writes_and_gets_of_large_values_wait_for_the_budget() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let node = open(dir.path(), engine).await;
        ready(&node).await;
        fill(&node).await;
        let writes = |key: &'static str| {
            let conditional = Write::put(key, "x").only_if(Precondition::Version(99));
            [
                Write::touch(key, HOUR),
                Write::persist(key),
                Write::add(key, 1),
                conditional,
                Write::delete(key),
            ]
        };
        let write = async |write| node.router.write(write, None, &Call::internal(soon())).await.result;
        let permit = take_budget(&node, Kind::Write).await;
        for small in writes("{a}small") {
            let result = write(small).await;
            assert!(
                result.as_ref().err().is_none_or(|error| error.reason == Reason::PreconditionFailed),
                "{result:?}"
            );
        }
        // This request is as large as its effect.
        write(Write::put("{a}other", vec![8; VALUE_BYTES_MAX])).await.unwrap();
        drop(permit);
        let mut are_done = Vec::new();
        for large in writes("{a}large") {
            are_done.push(after_waiting(&node, Kind::Write, write(large)).await.is_ok());
        }
        assert_eq!(are_done, [true, true, false, false, true]);

        let call = Call::internal(soon());
        let get = node.router.get("{a}other".into(), Consistency::Linearizable, &call);
        let record = after_waiting(&node, Kind::Get, get).await.result.unwrap();
        assert_eq!(record.unwrap().value[0], 8);

        // The value that makes these additions expensive is in the same batch.
        let mut batch = vec![Write::add("{a}new", 1); 1000];
        batch[0] = Write::put("{a}new", vec![9; VALUE_BYTES_MAX]);
        let refused = node
            .router
            .write_batch(batch.into(), &Call::internal(soon()))
            .await
            .results
            .remove(0)
            .unwrap_err();
        assert_eq!(refused.reason, Reason::TooLarge, "{refused}");
        node.shutdown(soon()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_reads_much_runs_again_where_it_holds_up_no_write() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let node = open(dir.path(), engine).await;
        ready(&node).await;
        fill(&node).await;
        for part in 0..2 {
            let keys = || (0..2500).map(move |number| format!("{{a}}jobs/{part}/{number}"));
            let puts: Vec<Write> = keys().map(|key| Write::put(key, "")).collect();
            for batch in [puts, keys().map(Write::delete).collect()] {
                assert!(
                    node.router
                        .write_batch(batch.into(), &Call::internal(soon()))
                        .await
                        .results
                        .iter()
                        .all(Result::is_ok)
                );
            }
        }
        let head = Op::Scan { keys: Keys::prefix("{a}jobs/"), limit: 1, keys_only: false, reverse: false };
        let count = || Op::Write(Write::add("{a}small", 1));
        let queue = Txn::default().then(head).then(count());
        let large =
            Txn::default().then(Op::Get("{a}large".into())).then(Op::Get("{a}other".into())).then(count());
        for txn in [queue, large] {
            let call = Call::internal(soon());
            let run = node.router.transactions.txn(txn, None, &call);
            assert!(after_waiting(&node, Kind::Scan, run).await.result.unwrap().succeeded);
        }
        let counter = node
            .router
            .get("{a}small".into(), Consistency::Linearizable, &Call::internal(soon()))
            .await
            .result
            .unwrap();
        assert_eq!(counter.unwrap().value, "3", "each transaction has taken effect once");
        node.shutdown(soon()).await.unwrap();
    }
}
