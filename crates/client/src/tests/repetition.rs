//! Tests that writes take effect once, although the client repeats them if their outcome is unknown.

use super::*;

/// Starts a server that recognizes repeated writes. It executes the calls with these numbers, but their responses are
/// lost.
async fn losing_responses(lost: &'static [usize]) -> Fake {
    let plan = move |_, number| match lost.contains(&number) {
        true => Act::ExecuteThenFail(status(Reason::OutcomeUnknown)),
        false => Act::Work,
    };
    let fake = Fake::with(Box::new(plan)).await;
    fake.state.requests.are_recognized.store(true, Ordering::SeqCst);
    fake
}

#[tokio::test]
async fn a_write_takes_effect_once_although_responses_are_lost() {
    // The server rejects the first call, because the client does not know a revision.
    let fake = losing_responses(&[1, 2]).await;
    let client = client(&fake.address);
    let added = client.add("n", 1).await.unwrap();
    assert_eq!((added.value, added.version), (1, 1));
    assert_eq!(fake.calls(), ["add"; 4]);
    assert_eq!(client.add("n", 1).await.unwrap().value, 2);
    assert_eq!(fake.calls(), ["add"; 5], "the client remembers the revision");
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_is_repeated_at_another_node() {
    let limping = Fake::with(Box::new(|_, _| Act::Fail(status(Reason::OutcomeUnknown)))).await;
    let sound = losing_responses(&[]).await;
    let client = client(&format!("{},{}", limping.address, sound.address));
    assert_eq!(client.add("n", 1).await.unwrap().value, 1);
    assert_eq!(limping.calls(), ["add"]);
}

#[tokio::test]
async fn the_first_write_of_a_client_is_repeated_too() {
    for is_batch in [false, true] {
        let plan =
            |_, number| if number == 0 { Act::Fail(status(Reason::OutcomeUnknown)) } else { Act::Work };
        let fake = Fake::with(Box::new(plan)).await;
        fake.state.requests.are_recognized.store(true, Ordering::SeqCst);
        let (client, add) = (client(&fake.address), Write::add("n", 1));
        let outcome = match is_batch {
            true => client.batch_write(&[add]).await.unwrap().remove(0),
            false => client.write(add).await,
        };
        assert_eq!((outcome.unwrap().sum, fake.calls().len()), (Some(1), 3));
    }
}

#[tokio::test]
async fn a_batch_takes_effect_once_although_its_response_is_lost() {
    let fake = losing_responses(&[1]).await;
    let add = |key: &'static str| Write::new(key, rushkv_protocol::Action::Add { delta: 1, ttl_ms: None });
    let outcomes = client(&fake.address).batch_write(&[add("a"), add("b")]).await.unwrap();
    for outcome in outcomes {
        assert!(matches!(outcome, Ok(Outcome { sum: Some(1), .. })), "{outcome:?}");
    }
    assert_eq!(fake.calls(), ["batch_write"; 3]);
}

#[tokio::test]
async fn a_client_learns_the_revisions_of_all_partitions_together_with_their_leaders() {
    let fake = Fake::with(Box::new(|call, _| match call {
        "get" => Act::HintLeader("localhost:1".into()),
        _ => Act::Work,
    }))
    .await;
    fake.state.requests.are_recognized.store(true, Ordering::SeqCst);
    fake.set_topology(4, &[&fake.address]);
    let client = client(&fake.address);
    client.get("k").await.unwrap();
    let since = Instant::now();
    while client.inner.revisions.of(0) == 0 {
        assert!(since.elapsed() < Duration::from_secs(30), "the client has no routing table");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    client.put("k", "v").await.unwrap();
    assert_eq!(fake.count("put"), 1, "the first write is not rejected");
}

#[tokio::test]
async fn a_closure_does_not_run_again_after_an_unknown_outcome() {
    let (fake, mut runs) = (losing_responses(&[1]).await, 0);
    let client = client(&fake.address);
    let result = client.transact(|tx| {
        runs += 1;
        tx.write(Write::add("n", 1));
        async { Ok(()) }
    });
    result.await.unwrap();
    assert_eq!((runs, client.get("n").await.unwrap().unwrap().version), (1, 1));
}

#[tokio::test]
async fn a_write_does_not_wait_for_a_lock_again_just_before_its_deadline() {
    use rushkv_protocol::error::{LOCKED, to_status};

    let locked = to_status(&Error::new(Reason::Unavailable, "a key is locked").with(LOCKED, true));
    let fake = Fake::with(Box::new(move |_, _| Act::Fail(locked.clone()))).await;
    let client = client(&fake.address).with_timeout(Duration::from_millis(490));
    assert!(client.add("n", 1).await.is_err());
    assert!(fake.count("add") <= 1, "{:?}", fake.calls());
}
