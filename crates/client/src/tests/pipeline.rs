//! Tests pipelines with a server that breaks them, stops or does not respond.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rushkv_fake::{Act, Fake, Plan};
use rushkv_protocol::error::{Happened, Reason};
use rushkv_protocol::pipeline::CALLS_BEFORE_PIPELINE;
use tonic::Status;

use crate::{Client, Precondition};

fn client(endpoints: &str) -> Client {
    Client::builder().endpoint(endpoints).timeout(Duration::from_millis(1500)).connections(1).build().unwrap()
}

/// Starts a server that supports pipelines.
async fn with_pipelines(plan: Plan) -> Fake {
    let fake = Fake::with(plan).await;
    fake.state.has_pipelines.store(true, Ordering::SeqCst);
    fake
}

/// Returns a client that has opened a pipeline to the server.
async fn client_with_pipeline(fake: &Fake) -> Client {
    let client = client(&fake.address);
    open_pipeline(&client, fake).await;
    client
}

async fn open_pipeline(client: &Client, fake: &Fake) {
    // A pipeline names its cluster, so the calls only count once the client knows it.
    client.get("warm").await.unwrap();
    let is_known = async {
        while client.inner.pool.cluster().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), is_known).await.expect("the client learns its cluster");
    for _ in 0..=CALLS_BEFORE_PIPELINE {
        client.get("warm").await.unwrap();
    }
    for _ in 0..4000 {
        let open = client.inner.pool.all().iter().any(|one| one.name == fake.address && one.has_pipeline());
        if open {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("the client did not open a pipeline");
}

/// Returns a plan that applies `act` to puts, and executes all other calls normally.
fn for_puts(act: fn() -> Act) -> Plan {
    Box::new(move |call, _| if call == "put" { act() } else { Act::Work })
}

#[tokio::test]
async fn calls_share_a_stream_after_the_first_few() {
    let fake = with_pipelines(Box::new(|_, _| Act::Work)).await;
    let client = client_with_pipeline(&fake).await;
    for n in 1..=100 {
        assert_eq!(client.put("k", "v").await.unwrap().version, n);
    }
    assert_eq!(client.get("k").await.unwrap().unwrap().version, 100);
    let conflict = client.put_if("k", "x", Precondition::Absent).await.unwrap_err();
    assert_eq!(
        (conflict.reason, conflict.metadata["current_version"].as_str()),
        (Reason::PreconditionFailed, "100")
    );
    assert!(conflict.message.starts_with(&fake.address), "{conflict}");
    assert!(client.delete("k").await.unwrap().existed);
    let client = client.with_timeout(Duration::from_secs(30));
    let many = (0..500).map(|n| client.put(format!("k{n}"), "v"));
    for written in futures_util::future::join_all(many).await {
        assert_eq!(written.unwrap().version, 1);
    }
    assert_eq!(fake.count("pipeline"), 1);
}

#[tokio::test]
async fn a_server_without_pipelines_is_tried_once() {
    let fake = Fake::start().await;
    let client = client(&fake.address);
    for n in 1..=100 {
        assert_eq!(client.put("k", "v").await.unwrap().version, n);
    }
    assert_eq!(fake.count("pipeline"), 1);
}

#[tokio::test]
async fn writes_on_a_broken_pipeline_have_an_unknown_outcome() {
    let fake = with_pipelines(for_puts(|| Act::Break)).await;
    let client = super::with_revision(client_with_pipeline(&fake).await);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!((error.reason, error.happened()), (Reason::OutcomeUnknown, Happened::Unknown), "{error:?}");
    assert!(fake.count("put") > 1, "the first attempt should fail before its deadline");
}

#[tokio::test]
async fn reads_on_a_broken_pipeline_are_retried_on_another_node() {
    let plan: Plan =
        Box::new(|call, number| if number > 30 && call == "get" { Act::Break } else { Act::Work });
    let (fake, other) = (with_pipelines(plan).await, Fake::start().await);
    let client = client(&format!("{},{}", fake.address, other.address));
    open_pipeline(&client, &fake).await;
    while fake.calls().len() <= 30 {
        client.put("k", "v").await.unwrap();
    }
    assert_eq!(client.get("k").await.unwrap(), None, "the response comes from the other server");
}

#[tokio::test]
async fn calls_that_a_stopping_server_did_not_read_are_retried() {
    let fake = with_pipelines(Box::new(|_, _| Act::Work)).await;
    fake.state.closed_before.store(4, Ordering::SeqCst);
    let client = client_with_pipeline(&fake).await;
    for n in 1..=10 {
        assert_eq!(client.put("k", "v").await.unwrap().version, n, "every put is applied once");
    }
}

/// If a pipeline ends as planned, the client does not consider the server unhealthy, so no call is sent to the other
/// server.
#[tokio::test]
async fn unread_calls_are_sent_to_the_same_server_without_a_pipeline() {
    let (fake, other) = (with_pipelines(Box::new(|_, _| Act::Work)).await, Fake::start().await);
    fake.state.closed_before.store(4, Ordering::SeqCst);
    let client = client(&format!("{},{}", fake.address, other.address));
    open_pipeline(&client, &fake).await;
    let many = (0..30).map(|n| client.put(format!("k{n}"), "v"));
    for written in futures_util::future::join_all(many).await {
        assert_eq!(written.unwrap().version, 1);
    }
    assert_eq!((fake.count("put"), other.count("put")), (30, 0));
    assert!(client.inner.pool.all()[0].should_try());
}

#[tokio::test]
async fn calls_on_a_pipeline_time_out() {
    let fake = with_pipelines(for_puts(|| Act::Hang)).await;
    let client = super::with_revision(client_with_pipeline(&fake).await);
    let mut cancelled = Box::pin(client.put("k", "v"));
    while fake.count("put") == 0 {
        tokio::time::timeout(Duration::from_millis(1), &mut cancelled).await.unwrap_err();
    }
    drop(cancelled);
    assert_eq!(client.inner.pool.all()[0].pipelined_calls(), 1, "the call counts until its response");

    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.reason, Reason::OutcomeUnknown, "{error:?}");
    assert!(!client.inner.pool.all()[0].has_pipeline(), "a connection that stays silent is replaced");
    assert_eq!(client.get("k").await.unwrap(), None, "other calls still work");
}

#[tokio::test]
async fn writes_with_an_unknown_outcome_take_effect_once() {
    let fake = with_pipelines(for_puts(|| Act::ExecuteThenFail(Status::unavailable("proxy")))).await;
    fake.state.requests.are_recognized.store(true, Ordering::SeqCst);
    let client = super::with_revision(client_with_pipeline(&fake).await);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.happened(), Happened::Unknown, "{error:?}");
    assert_eq!(fake.state.records.lock()[&b"k"[..]].version, 1);
}
