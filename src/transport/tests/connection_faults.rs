//! Tests how the transport handles connections that break, stall, are rejected or change their address.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::Instant;

use super::support::*;
use crate::raft::{CarrierError, Class};
use crate::transport::Options;
use crate::types::NodeId;

/// Returns options with short delays, for tests in which the delays don't matter.
fn quick() -> Options {
    Options { backoff_max: Duration::from_millis(100), ..Options::default() }
}

/// Sends messages until one arrives. Returns how long that took.
async fn send_until_delivered(from: &Host, to: u32, class: Class) -> Duration {
    let began = Instant::now();
    while within_deadline(from.send(to, class, number(u64::MAX, 8))).await.is_err() {
        assert!(began.elapsed() < Duration::from_secs(10), "no message was delivered");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    began.elapsed()
}

#[tokio::test]
async fn a_broken_connection_fails_its_callers_and_is_replaced() {
    let (one, two) = (Host::start(1, quick()), Host::start(2, quick()));
    let proxy = Proxy::start(two.address).await;
    one.set_peers(&[(2, proxy.address)]);
    one.wait_until_connected(2).await;
    two.inbox.hold(Class::Append);
    let calls: Vec<_> = (0..10).map(|i| one.send(2, Class::Append, number(i, 8))).collect();
    wait_until("the messages have arrived", || two.inbox.count() == 10).await;
    proxy.cut();
    for outcome in within_deadline(join_all(calls)).await {
        assert!(matches!(outcome, Err(CarrierError::Broken(_))), "{outcome:?}");
    }
    two.inbox.release();
    send_until_delivered(&one, 2, Class::Append).await;
    assert!(one.peer_metric("connects_total", 2, "append").unwrap() >= 2.0);
    wait_until("the old streams are gone", || two.transport.incoming.len() <= 4).await;
}

#[tokio::test]
async fn unsent_messages_fail_as_unreachable_and_sent_ones_as_broken() {
    let (one, two) = (Host::start(1, quick()), Host::start(2, quick()));
    let proxy = Proxy::start(two.address).await;
    one.set_peers(&[(2, proxy.address)]);
    one.wait_until_connected(2).await;
    proxy.stall();
    // Send much more data than fits into HTTP/2's window of about 1 MiB.
    let calls: Vec<_> = (0..200).map(|i| one.send(2, Class::Append, number(i, 100 * 1024))).collect();
    wait_until("the window is full", || one.peer_metric("sent_messages_total", 2, "append").unwrap() > 0.0)
        .await;
    proxy.resume();
    let outcomes = within_deadline(join_all(calls)).await;
    let broken =
        outcomes.iter().take_while(|outcome| matches!(outcome, Err(CarrierError::Broken(_)))).count();
    let unreachable = outcomes[broken..]
        .iter()
        .filter(|outcome| matches!(outcome, Err(CarrierError::Unreachable(_))))
        .count();
    assert!(broken > 0 && unreachable > 0, "{broken} broken, {unreachable} unreachable");
    assert_eq!(broken + unreachable, 200);
    send_until_delivered(&one, 2, Class::Append).await;
    let arrived = two.inbox.numbers(Class::Append);
    let first = arrived.iter().position(|number| *number == u64::MAX).expect("the last one has arrived");
    assert!(
        arrived[first..].iter().all(|number| *number == u64::MAX),
        "no old message arrived after a newer one"
    );
}

#[tokio::test]
async fn messages_to_a_peer_that_is_down_fail_immediately() {
    let (one, two) = pair(quick()).await;
    two.kill();
    wait_until("the failure is detected", || one.peer_metric("connected", 2, "control") == Some(0.0)).await;
    for _ in 0..100 {
        let outcome = one.send(2, Class::Control, number(0, 8)).now_or_never();
        unreachable_reason(outcome.expect("the failure is known immediately"));
    }
}

#[tokio::test]
async fn snapshots_for_a_peer_that_is_down_do_not_count_as_copies() {
    let (one, two) = pair(quick()).await;
    assert!(one.send(2, Class::Snapshot, number(0, 100)).await.is_ok());
    assert_eq!(one.transport.take_snapshot_bytes(), 100);
    two.kill();
    wait_until("the failure is detected", || one.peer_metric("connected", 2, "snapshot") == Some(0.0)).await;
    assert!(one.send(2, Class::Snapshot, number(0, 100)).await.is_err());
    assert_eq!(one.transport.take_snapshot_bytes(), 0);
}

#[tokio::test]
async fn a_message_reconnects_to_a_restarted_peer_immediately() {
    // The backoff is so long that only a message to send can trigger an attempt to connect during the test.
    let long = Duration::from_secs(60);
    let options = Options { backoff_min: long, backoff_max: long, ..Options::default() };
    let (one, two) = pair(options).await;
    let address = two.kill();
    wait_until("the failure is detected", || one.peer_metric("connected", 2, "control") == Some(0.0)).await;
    let two = Host::start_at(2, options, address);
    let took = send_until_delivered(&one, 2, Class::Control).await;
    assert!(took < Duration::from_secs(2), "{took:?}");
    drop(two);
}

#[tokio::test]
async fn established_connections_are_counted() {
    let options = Options::default();
    let (one, two) = pair(options).await;
    let reached = one.transport.reached();
    let times = || reached.borrow().get(&NodeId(2)).copied();
    wait_until("the first connection is counted", || times() == Some(1)).await;
    let address = two.kill();
    wait_until("the failure is detected", || one.peer_metric("connected", 2, "append") == Some(0.0)).await;
    assert_eq!(times(), Some(1));
    let _two = Host::start_at(2, options, address);
    wait_until("the second connection is counted", || times() == Some(2)).await;
}

#[tokio::test]
async fn an_incoming_connection_triggers_a_reconnect() {
    let long = Duration::from_secs(60);
    let options = Options { backoff_min: long, backoff_max: long, ..Options::default() };
    let (one, two) = pair(options).await;
    let address = two.kill();
    wait_until("the failure is detected", || one.peer_metric("connected", 2, "append") == Some(0.0)).await;
    let two = Host::start_at(2, options, address);
    two.set_peers(&[(1, one.address)]);
    one.wait_until_connected(2).await;
}

#[tokio::test]
async fn a_connection_without_responses_is_closed() {
    let stall = Duration::from_millis(200);
    let options = Options { stall: [stall; 4], ..quick() };
    let (one, two) = pair(options).await;
    two.inbox.hold(Class::Control);
    let began = Instant::now();
    let outcome = within_deadline(one.send(2, Class::Control, number(0, 8))).await;
    assert!(
        matches!(&outcome, Err(CarrierError::Broken(why)) if why.contains("no response for")),
        "{outcome:?}"
    );
    assert!(began.elapsed() >= stall);
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    assert!(two.inbox.count() == 1, "only the response was missing");
}

#[tokio::test]
async fn slow_and_idle_connections_stay_open() {
    let stall = Duration::from_millis(400);
    let options = Options { stall: [stall; 4], ..quick() };
    let (one, two) = pair(options).await;
    let began = Instant::now();
    while began.elapsed() < 3 * stall {
        assert!(within_deadline(one.send(2, Class::Control, number(0, 8))).await.is_ok());
        tokio::time::sleep(stall / 8).await;
    }
    assert_eq!(one.peer_metric("connects_total", 2, "control"), Some(1.0));
    assert_eq!(one.peer_metric("connects_total", 2, "append"), Some(1.0));
    drop(two);
}

#[tokio::test]
async fn a_vanished_peer_is_detected_by_keepalives() {
    let options = Options {
        keepalive_interval: Duration::from_millis(100),
        keepalive_timeout: Duration::from_millis(200),
        ..quick()
    };
    let (one, two) = (Host::start(1, options), Host::start(2, options));
    let proxy = Proxy::start(two.address).await;
    one.set_peers(&[(2, proxy.address)]);
    one.wait_until_connected(2).await;
    proxy.stall();
    let began = Instant::now();
    let calls: Vec<_> = (0..100).map(|i| one.send(2, Class::Append, number(i, 100 * 1024))).collect();
    let outcomes = within_deadline(join_all(calls)).await;
    assert!(outcomes.iter().all(Result::is_err));
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    // Idle connections must be closed, too.
    wait_until("the idle connection is closed", || one.peer_metric("connected", 2, "control") == Some(0.0))
        .await;
    proxy.resume();
    send_until_delivered(&one, 2, Class::Append).await;
}

#[tokio::test]
async fn a_new_address_replaces_the_old_connection() {
    let (one, two) = pair(quick()).await;
    assert!(within_deadline(one.send(2, Class::Append, number(1, 8))).await.is_ok());
    two.inbox.hold(Class::Append);
    let waiting = one.send(2, Class::Append, number(2, 8));
    wait_until("the message has arrived", || two.inbox.count() == 2).await;
    let moved = Host::start(2, quick());
    one.set_peers(&[(2, moved.address)]);
    let outcome = within_deadline(waiting).await;
    assert!(matches!(&outcome, Err(CarrierError::Broken(why)) if why.contains("address")), "{outcome:?}");
    one.wait_until_connected(2).await;
    send_until_delivered(&one, 2, Class::Append).await;
    assert_eq!(moved.inbox.count(), 1);
    wait_until("the old connections are gone", || two.transport.incoming.len() == 0).await;
    assert_eq!(two.inbox.count(), 2);
}

#[tokio::test]
async fn connections_are_replaced_after_a_secret_was_removed() {
    let (one, two) = pair(quick()).await;
    let removals = watch::Sender::new(0);
    tokio::spawn(one.transport.clone().replace_connections_after(removals.subscribe()));
    removals.send_replace(1);
    wait_until("the connection is replaced", || one.peer_metric("connects_total", 2, "append") == Some(2.0))
        .await;
    assert!(within_deadline(one.send(2, Class::Append, number(1, 8))).await.is_ok());
    wait_until("the old connections are gone", || two.transport.incoming.len() == 4).await;
}

#[tokio::test]
async fn a_removed_peer_loses_its_connections_and_series() {
    let (one, two) = pair(quick()).await;
    assert!(within_deadline(one.send(2, Class::Append, number(1, 8))).await.is_ok());
    assert_eq!(one.peer_metric("sent_messages_total", 2, "append"), Some(1.0));
    one.remove_peers();
    wait_until("its connections are gone", || two.transport.incoming.len() == 0).await;
    assert_eq!(one.metric("connected", &[("peer", "2")]), None);
    assert_eq!(one.metric("sent_messages_total", &[("peer", "2")]), None);
    let why = unreachable_reason(one.send(2, Class::Append, number(1, 8)).await);
    assert!(why.contains("n2 is not a peer"), "{why}");
}

#[tokio::test]
async fn a_changed_identity_requires_a_new_handshake() {
    let (one, two) = pair(quick()).await;
    two.set_peers(&[(1, one.address)]);
    two.wait_until_connected(1).await;
    one.transport.set_local("cluster-2", NodeId(1));
    wait_until("the nodes are disconnected", || {
        one.peer_metric("connected", 2, "control") == Some(0.0)
            && two.peer_metric("connected", 1, "control") == Some(0.0)
    })
    .await;
    wait_until("the error contains the reason", || {
        let outcome = one.send(2, Class::Control, number(1, 8)).now_or_never();
        matches!(outcome, Some(Err(CarrierError::Unreachable(why)))
            if why.contains("n1 is in cluster cluster-2, but n2 is in cluster-1"))
    })
    .await;
    assert!(two.metric("handshakes_refused_total", &[("reason", "cluster")]).unwrap() > 0.0);
    two.transport.set_local("cluster-2", NodeId(2));
    send_until_delivered(&one, 2, Class::Control).await;
    send_until_delivered(&two, 1, Class::Control).await;
}
