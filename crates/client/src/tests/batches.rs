//! Tests which operations in a batch are retried, and how batches are split by leader.

use super::*;
use crate::call::BatchStatus;

#[tokio::test]
async fn only_failed_operations_of_a_batch_are_retried() {
    let fake = Fake::start().await;
    let client = client(&fake.address);
    let ops = [Write::put("a", "1"), Write::put("unlucky2", "2"), Write::delete("none")];
    let outcomes = client.batch_write(&ops).await.unwrap();
    assert!(matches!(outcomes[0], Ok(Outcome { version: 1, .. })), "{outcomes:?}");
    assert!(outcomes[1].is_ok(), "{outcomes:?}");
    assert!(matches!(outcomes[2], Ok(Outcome { existed: false, .. })));
    assert_eq!(fake.calls(), ["batch_write", "batch_write"]);
    assert_eq!(client.get("a").await.unwrap().unwrap().version, 1, "the key is written once");
}

#[tokio::test]
async fn every_operation_of_a_batch_has_its_own_error() {
    let fake = Fake::start().await;
    fake.put("a", "1");
    let precondition = Precondition::Absent;
    let conditional = Write::put("a", "2").only_if(precondition);
    let outcomes = client(&fake.address).batch_write(&[conditional, Write::put("b", "2")]).await.unwrap();
    let error = outcomes[0].as_ref().unwrap_err();
    assert_eq!((error.reason, error.metadata["current_version"].as_str()), (Reason::PreconditionFailed, "1"));
    assert!(outcomes[1].is_ok());
}

#[tokio::test]
async fn a_batch_get_requests_missing_keys_again() {
    let fake = Fake::start().await;
    for n in [0, 2, 4] {
        fake.put(&format!("k{n}"), "v");
    }
    let keys: Vec<Bytes> = (0..5).map(|n| format!("k{n}").into()).collect();
    let results = client(&fake.address).batch_get(&keys).await.unwrap();
    let found: Vec<bool> = results.into_iter().map(|result| result.unwrap().is_some()).collect();
    assert_eq!(found, [true, false, true, false, true]);
    assert_eq!(fake.calls().len(), 3, "each response contains two keys");
}

/// Returns a client that has fetched a routing table with two leaders from `server`, and a batch with keys for both
/// leaders.
async fn client_with_table(server: &Fake) -> (Client, Vec<Write>) {
    let client = client(&server.address);
    let since = Instant::now();
    let routes = &client.inner.routes;
    let is_checked = |hash| routes.leader_of(hash).is_some_and(|leader| leader.has_been_checked());
    while routes.group_by_leader([0, u64::MAX].into_iter()).len() < 2
        || ![0, u64::MAX].into_iter().all(is_checked)
    {
        assert!(since.elapsed() < Duration::from_secs(10), "the client did not fetch the routing table");
        // The slot of this key, 12706, belongs to the second leader.
        client.get("k1").await.unwrap();
    }
    (client, (0..40).map(|number| Write::put(format!("k{number:02}"), "v")).collect())
}

/// Starts a server that leads the first half of the hash space, while `second` leads the other half. Returns a client
/// that knows both leaders, the started server, and a batch with keys for both leaders.
async fn client_of_two_leaders(second: &str) -> (Client, Fake, Vec<Write>) {
    let first = hinting_at(second).await;
    first.set_topology(4, &[&first.address, second]);
    let (client, ops) = client_with_table(&first).await;
    (client, first, ops)
}

fn keys_of(fake: &Fake) -> Vec<Bytes> {
    fake.state.records.lock().keys().cloned().collect()
}

#[tokio::test]
async fn a_batch_is_sent_to_all_leaders_concurrently() {
    // Each leader responds only after the other one has received its part.
    let both = std::sync::Arc::new(tokio::sync::Barrier::new(2));
    let plan = |both: &std::sync::Arc<tokio::sync::Barrier>| {
        let both = both.clone();
        Box::new(move |call: &'static str, _: usize| match call {
            "batch_write" | "batch_get" => Act::Meet(both.clone()),
            _ => Act::Work,
        })
    };
    let (first, second) = (Fake::with(plan(&both)).await, Fake::with(plan(&both)).await);
    let server = hinting_at(&second.address).await;
    server.set_topology(4, &[&first.address, &second.address]);
    let (client, ops) = client_with_table(&server).await;
    let outcomes = client.batch_write(&ops).await.unwrap();
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    let (of_first, of_second) = (keys_of(&first), keys_of(&second));
    assert_eq!(of_first.len() + of_second.len(), 40, "every key is written once");
    assert!(of_first.iter().all(|key| rushkv_protocol::partitioning::hash(key) <= u64::MAX / 2));
    assert!(of_second.iter().all(|key| rushkv_protocol::partitioning::hash(key) > u64::MAX / 2));
    assert_eq!((server.count("batch_write"), first.count("batch_write")), (0, 1));

    // Request two keys from each leader, because a response only has room for two.
    let keys: Vec<Bytes> = of_second[..2].iter().rev().chain(&of_first[..2]).cloned().collect();
    let found = client.batch_get(&keys).await.unwrap();
    let found: Vec<Bytes> = found.into_iter().map(|one| one.unwrap().unwrap().key).collect();
    assert_eq!(found, keys, "the results have the order of the keys");
}

#[tokio::test]
async fn a_part_whose_leader_is_down_is_sent_to_another_node() {
    let (client, first, ops) = client_of_two_leaders(&refusing()).await;
    let outcomes = client.batch_write(&ops).await.unwrap();
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!((keys_of(&first).len(), first.count("batch_write")), (40, 2));
}

/// The disconnected leader responds, but its response reports that every operation failed.
#[tokio::test]
async fn batches_use_other_nodes_if_the_leader_is_disconnected() {
    for of_reads in [false, true] {
        let second = Fake::start().await;
        let first = hinting_at(&second.address).await;
        first.set_topology(4, &[&first.address, &second.address, &second.address]);
        let (client, ops) = client_with_table(&first).await;
        second.state.is_disconnected.store(true, Ordering::SeqCst);
        let keys: Vec<Bytes> = ops.iter().map(|op| op.key.clone()).collect();
        for _ in 0..2 {
            if of_reads {
                let found = client.batch_get(&keys).await.unwrap();
                assert!(found.iter().all(Result::is_ok), "{found:?}");
            } else {
                let outcomes = client.batch_write(&ops).await.unwrap();
                assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
            }
        }
        let asked = second.count(if of_reads { "batch_get" } else { "batch_write" });
        assert_eq!(asked, 1, "the disconnected leader should be tried only once");
        assert!(of_reads || keys_of(&first).len() == 40);
    }
}

#[tokio::test]
async fn leaders_are_updated_for_each_operation_of_a_batch() {
    let second = Fake::start().await;
    let failure = |reason: Reason| Some(Error::new(reason, "server error"));
    // Each row is for a batch of two keys that the second server leads. It contains the error for each key, whether the
    // client still considers the server the leader of each key afterwards, and the number of calls.
    for (failures, known, calls) in [
        ([None, None], [true, true], 1),
        ([failure(Reason::Overloaded), None], [true, true], 1),
        ([failure(Reason::Overloaded), failure(Reason::Overloaded)], [true, true], 1),
        ([failure(Reason::PreconditionFailed), None], [true, true], 1),
        ([None, failure(Reason::Unavailable)], [true, false], 1),
        ([failure(Reason::Unavailable), None], [false, true], 1),
        ([failure(Reason::Unavailable), failure(Reason::OutcomeUnknown)], [false, false], 1),
        ([failure(Reason::Unavailable), failure(Reason::ShuttingDown)], [false, false], 2),
    ] {
        let first = hinting_at(&second.address).await;
        first.set_topology(4, &[&first.address, &second.address, &second.address]);
        let (client, _) = client_with_table(&first).await;
        let hashes = [u64::MAX / 2, u64::MAX];
        let leads = |hash: &u64| {
            let leader = client.inner.routes.leader_of(*hash);
            leader.is_some_and(|endpoint| endpoint.name == second.address)
        };
        assert!(hashes.iter().all(leads));
        let responses = std::cell::Cell::new(0);
        let inspect = |_: &v1::BatchWriteResponse| {
            responses.set(responses.get() + 1);
            match responses.get() {
                1 => BatchStatus::from_errors(failures.clone().into_iter()),
                _ => BatchStatus::Done,
            }
        };
        let request = v1::BatchWriteRequest::default();
        let send = |channel, request| async move { kv_client(channel).batch_write(request).await };
        let deadline = client.deadline();
        client.caller().call_for_keys(Kind::Write, &hashes, &request, deadline, send, inspect).await.unwrap();
        assert_eq!(responses.get(), calls, "{failures:?}");
        if calls == 1 {
            assert_eq!([leads(&hashes[0]), leads(&hashes[1])], known, "{failures:?}");
        } else {
            assert!(!hashes.iter().any(leads), "{failures:?}");
        }
    }
}

#[tokio::test]
async fn an_invalid_batch_is_rejected_before_sending() {
    let second = Fake::start().await;
    let (client, first, mut ops) = client_of_two_leaders(&second.address).await;
    ops.push(Write::delete("k").only_if(Precondition::Absent));
    assert_eq!(client.batch_write(&ops).await.unwrap_err().reason, Reason::InvalidArgument);
    ops.pop();
    // The keys and values alone would fit into a message, but the encoded batch does not.
    let large = rushkv_protocol::limits::MESSAGE_BYTES_MAX / 3 - 8;
    let ops: Vec<Write> = ops.iter().take(3).map(|op| Write::put(op.key.clone(), vec![0; large])).collect();
    let error = client.batch_write(&ops).await.unwrap_err();
    assert_eq!(error.reason, Reason::TooLarge);
    assert_eq!((first.count("batch_write"), second.count("batch_write")), (0, 0));
}

#[tokio::test]
async fn a_failed_part_does_not_affect_the_others() {
    let failing = Fake::with(Box::new(|call, _| match call {
        "batch_write" => Act::ExecuteThenFail(status(Reason::Internal)),
        "batch_get" => Act::Fail(status(Reason::Internal)),
        _ => Act::Work,
    }));
    let failing = failing.await;
    let (client, first, ops) = client_of_two_leaders(&failing.address).await;
    let keys: Vec<Bytes> = ops.iter().map(|op| op.key.clone()).collect();
    for (key, found) in keys.iter().zip(client.batch_get(&keys).await.unwrap()) {
        assert_eq!(found.is_ok(), rushkv_protocol::partitioning::hash(key) <= u64::MAX / 2, "{found:?}");
    }
    let outcomes = client.batch_write(&ops).await.unwrap();
    let (done, of_failing) = (keys_of(&first), keys_of(&failing));
    assert_eq!(done.len() + of_failing.len(), 40, "no key is written twice");
    for (op, outcome) in ops.iter().zip(outcomes) {
        match outcome {
            Ok(_) => assert!(done.contains(&op.key)),
            Err(error) => {
                assert!(of_failing.contains(&op.key));
                assert_eq!(error.happened(), rushkv_protocol::error::Happened::Unknown);
            }
        }
    }
}

/// The leader hint in the response to a batch applies to the batch's first key.
#[tokio::test]
async fn batches_use_leader_hints() {
    let leader = Fake::start().await;
    let address = leader.address.clone();
    let first = Fake::with(Box::new(move |call, _| match call {
        "batch_write" => Act::HintLeader(address.clone()),
        _ => Act::Work,
    }));
    let first = first.await;
    first.set_topology(4, &[&leader.address]);
    let client = client(&first.address);
    let since = Instant::now();
    while leader.count("batch_write") == 0 {
        assert!(since.elapsed() < Duration::from_secs(10), "the client never contacts the leader directly");
        client.batch_write(&[Write::put("k", "v")]).await.unwrap();
    }
}

#[tokio::test]
async fn a_batch_get_returns_partial_results_if_a_later_call_fails() {
    let fake = Fake::with(Box::new(|call, number| match call {
        "batch_get" if number > 0 => Act::Fail(status(Reason::Internal)),
        _ => Act::Work,
    }));
    let fake = fake.await;
    let keys: Vec<Bytes> = (0..5).map(|n| format!("k{n}").into()).collect();
    let results = client(&fake.address).batch_get(&keys).await.unwrap();
    let failed: Vec<bool> = results.iter().map(Result::is_err).collect();
    assert_eq!(failed, [false, false, true, true, true], "the first response contains two keys");
}
