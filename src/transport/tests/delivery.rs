//! Tests message delivery over intact connections, including slow receivers and full queues.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::support::*;
use crate::limits::{PEER_FRAME_BYTES, PEER_FRAME_MESSAGES_MAX, PEER_MESSAGE_BYTES_MAX};
use crate::raft::{Carrier as _, CarrierError, Class};
use crate::transport::handshake::{CLASSES, name};
use crate::transport::{Metrics, Options, Transport};
use crate::types::NodeId;

#[tokio::test]
async fn messages_arrive_in_order_and_share_frames() {
    let (one, two) = pair(Options::default()).await;
    for class in CLASSES {
        let calls: Vec<_> = (0..5000).map(|i| one.send(2, class, number(i, 100))).collect();
        let answers = within_deadline(join_all(calls)).await;
        for (i, answer) in answers.into_iter().enumerate() {
            assert_eq!(answer, Ok(number(i as u64, 100)));
        }
        assert_eq!(two.inbox.numbers(class), (0..5000).collect::<Vec<u64>>());
        let sent = |what| one.peer_metric(&format!("sent_{what}_total"), 2, name(class)).unwrap();
        assert_eq!((sent("messages"), sent("bytes")), (5000.0, 500_000.0));
        assert!(sent("frames") < 1000.0, "{} frames", sent("frames"));
        assert!(sent("frames") >= (5000 / PEER_FRAME_MESSAGES_MAX) as f64);
    }
    let (route, class, _) = two.inbox.received.lock()[0].clone();
    assert_eq!((route, class), (super::support::route(1, 2, 1), Class::Control));
    // Node 1 is not a peer of node 2, so node 2 counts its messages under "unknown".
    let received = two.metric("received_messages_total", &[("peer", "unknown"), ("class", "append")]);
    assert_eq!(received, Some(5000.0));
}

#[tokio::test]
async fn messages_wait_for_the_first_connection() {
    let options = Options { first_messages_max: 3, ..Options::default() };
    let (one, two) = (Host::start(1, options), Host::start(2, options));
    one.set_peers(&[(2, two.address)]);
    let calls: Vec<_> = (0..4).map(|i| one.send(2, Class::Append, number(i, 8))).collect();
    let answers = within_deadline(join_all(calls)).await;
    for (i, answer) in answers[..3].iter().enumerate() {
        assert_eq!(*answer, Ok(number(i as u64, 8)));
    }
    let why = unreachable_reason(answers[3].clone());
    assert!(why.contains("full: 3 messages"), "{why}");
}

#[tokio::test]
async fn messages_share_a_frame_only_if_they_fit() {
    let (one, two) = (Host::start(1, Options::default()), Host::start(2, Options::default()));
    one.set_peers(&[(2, two.address)]);
    // All messages are in the queue before the connection is established.
    let part = |divisor: usize| PEER_FRAME_BYTES / divisor;
    let sizes = [part(2), part(2), part(2), 2 * PEER_FRAME_BYTES, part(4), part(4)];
    let calls = sizes.map(|bytes| one.send(2, Class::Append, Bytes::from(vec![7; bytes])));
    let answers = within_deadline(join_all(calls)).await;
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    assert_eq!(one.peer_metric("sent_frames_total", 2, "append"), Some(4.0));
}

#[tokio::test]
async fn a_refusal_reaches_its_caller_and_keeps_the_connection() {
    let (one, two) = pair(Options::default()).await;
    two.inbox.refuse.store(true, Ordering::SeqCst);
    let answer = within_deadline(one.send(2, Class::Control, number(1, 8))).await;
    assert_eq!(answer, Err(CarrierError::Refused("no replica r8589934593".to_string())));
    two.inbox.refuse.store(false, Ordering::SeqCst);
    assert!(within_deadline(one.send(2, Class::Control, number(1, 8))).await.is_ok());
    assert_eq!(one.peer_metric("connects_total", 2, "control"), Some(1.0));
}

#[tokio::test]
async fn a_message_that_the_protocol_of_the_peer_lacks_is_not_sent() {
    let (one, two) = pair(Options::default()).await;
    let (report, next_kind) = (Bytes::from_static(&[1, 9, 0, 0, 0, 0, 0, 0]), Bytes::from_static(&[1, 11]));
    within_deadline(one.send(2, Class::Control, report)).await.unwrap();
    let why = unreachable_reason(one.send(2, Class::Control, next_kind).await);
    assert!(why.contains("newer protocol than version 3"), "{why}");
    assert_eq!(two.inbox.numbers(Class::Control).len(), 1);
}

#[tokio::test]
async fn messages_up_to_the_limit_are_delivered() {
    let (one, two) = pair(Options::default()).await;
    let largest = Bytes::from(vec![7; PEER_MESSAGE_BYTES_MAX]);
    let answer = within_deadline(one.send(2, Class::Append, largest)).await;
    assert_eq!(answer.as_ref().map(Bytes::len), Ok(PEER_MESSAGE_BYTES_MAX));
    let larger = Bytes::from(vec![7; PEER_MESSAGE_BYTES_MAX + 1]);
    let error = one.send(2, Class::Append, larger).await.unwrap_err();
    assert!(matches!(&error, CarrierError::Refused(why) if why.contains("limit")), "{error}");
    two.inbox.answer_bytes.store(PEER_MESSAGE_BYTES_MAX + 1, Ordering::SeqCst);
    let error = within_deadline(one.send(2, Class::Append, number(1, 8))).await.unwrap_err();
    assert!(matches!(&error, CarrierError::Refused(why) if why.contains("limit")), "{error}");
    assert_eq!(one.peer_metric("connects_total", 2, "append"), Some(1.0), "the connection stayed open");
}

#[tokio::test]
async fn a_slow_inbox_limits_the_bytes_in_flight() {
    const MIB: usize = 1024 * 1024;
    let options = Options { in_flight_bytes_max: [MIB; 4], ..Options::default() };
    let (one, two) = pair(options).await;
    two.inbox.hold(Class::Append);
    let calls: Vec<_> = (0..400).map(|i| one.send(2, Class::Append, number(i, 64 * 1024))).collect();
    wait_until_stable("no more messages arrive", || two.inbox.count() as u64).await;
    assert!(two.inbox.held_bytes_most.load(Ordering::SeqCst) >= MIB);
    two.inbox.release();
    for answer in within_deadline(join_all(calls)).await {
        assert!(answer.is_ok());
    }
    assert_eq!(two.inbox.numbers(Class::Append), (0..400).collect::<Vec<u64>>());
    let most = two.inbox.held_bytes_most.load(Ordering::SeqCst);
    assert!(
        most <= 2 * MIB + 64 * 1024,
        "{most} bytes were in flight, which exceeds the limit and one frame"
    );
}

#[tokio::test]
async fn a_slow_inbox_limits_the_messages_in_flight() {
    let options = Options { in_flight_messages_max: 50, ..Options::default() };
    let (one, two) = pair(options).await;
    two.inbox.hold(Class::Control);
    let calls: Vec<_> = (0..8000).map(|i| one.send(2, Class::Control, number(i, 8))).collect();
    wait_until_stable("no more messages arrive", || two.inbox.count() as u64).await;
    two.inbox.release();
    assert!(within_deadline(join_all(calls)).await.iter().all(Result::is_ok));
    let most = two.inbox.held_most.load(Ordering::SeqCst);
    assert!(most <= 50 + PEER_FRAME_MESSAGES_MAX, "{most}");
}

#[tokio::test]
async fn a_full_queue_rejects_messages_and_recovers() {
    let options = Options {
        queue_messages_max: 10,
        queue_bytes_max: [512 * 1024; 4],
        in_flight_messages_max: 1,
        ..Options::default()
    };
    let (one, two) = pair(options).await;
    two.inbox.hold(Class::Snapshot);
    let mut calls = Vec::new();
    let deadline = Instant::now() + Duration::from_secs(10);
    // Send messages until the queue is full. Their number is not known in advance, because the connection's windows
    // also hold some of them.
    let why = loop {
        assert!(Instant::now() < deadline, "the queue never gets full");
        let mut call = one.send(2, Class::Snapshot, number(calls.len() as u64, 100 * 1024));
        match (&mut call).now_or_never() {
            Some(outcome) => break unreachable_reason(outcome),
            None => calls.push(call),
        }
        tokio::task::yield_now().await;
    };
    assert!(why.contains("queue is full"), "{why}");
    assert!(one.peer_metric("queued_messages", 2, "snapshot").unwrap() >= 4.0);
    assert_eq!(one.peer_metric("dropped_messages_total", 2, "snapshot"), Some(1.0));
    two.inbox.release();
    assert!(within_deadline(join_all(calls)).await.iter().all(Result::is_ok));
    assert_eq!(one.peer_metric("queued_messages", 2, "snapshot"), Some(0.0));
    assert!(within_deadline(one.send(2, Class::Snapshot, number(0, 8))).await.is_ok());
}

/// When a node returns, all groups send it the entries or the snapshots that it lacks.
#[tokio::test]
async fn messages_that_wait_for_room_are_never_rejected() {
    const MIB: usize = 1024 * 1024;
    let options =
        Options { queue_bytes_max: [4 * MIB; 4], in_flight_bytes_max: [MIB; 4], ..Options::default() };
    for class in [Class::Append, Class::Snapshot] {
        let (one, two) = pair(options).await;
        // The rate limit delays all snapshots except the first until the same moment.
        one.transport.set_snapshot_rates(100 << 20, 0);
        two.inbox.hold(class);
        let calls = (0..100).map(|group| {
            let transport = one.transport.clone();
            async move {
                if let Some(room) = transport.wait_for_room(route(1, 2, group), class) {
                    room.await;
                }
                transport.send(route(1, 2, group), class, number(group.into(), 512 * 1024)).await
            }
        });
        let release = async {
            wait_until_stable("no more messages arrive", || two.inbox.count() as u64).await;
            two.inbox.release();
        };
        let (answers, ()) = within_deadline(futures_util::future::join(join_all(calls), release)).await;
        assert!(answers.iter().all(Result::is_ok), "{class:?}");
        assert_eq!(one.peer_metric("dropped_messages_total", 2, name(class)), Some(0.0));
    }
}

#[tokio::test]
async fn heartbeats_are_delivered_while_snapshots_are_stuck() {
    let (one, two) = pair(Options::default()).await;
    two.inbox.hold(Class::Snapshot);
    let mut stuck = Vec::new();
    let deadline = Instant::now() + Duration::from_secs(10);
    while stuck.len() < 1000 && Instant::now() < deadline {
        let mut call = one.send(2, Class::Snapshot, number(0, 512 * 1024));
        if (&mut call).now_or_never().is_some() {
            break;
        }
        stuck.push(call);
        tokio::task::yield_now().await;
    }
    assert!(one.peer_metric("dropped_messages_total", 2, "snapshot").unwrap() >= 1.0, "the queue is full");
    for i in 0..20 {
        let began = Instant::now();
        assert!(within_deadline(one.send(2, Class::Control, number(i, 8))).await.is_ok());
        assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    }
}

#[tokio::test]
async fn messages_of_dropped_callers_still_arrive() {
    let (one, two) = pair(Options { callers_max: 10, ..Options::default() }).await;
    two.inbox.hold(Class::Append);
    for round in 0..5 {
        let calls: Vec<_> = (0..10).map(|i| one.send(2, Class::Append, number(round * 10 + i, 8))).collect();
        let why = unreachable_reason(one.send(2, Class::Append, number(0, 8)).await);
        assert!(why.contains("10 messages are unanswered"), "{why}");
        drop(calls);
    }
    wait_until("all messages have arrived", || two.inbox.count() == 50).await;
    let link = one.transport.peers.read()[&NodeId(2)].links[1].clone();
    assert_eq!(link.waiting(), (0, 0));
    two.inbox.release();
    assert!(within_deadline(one.send(2, Class::Append, number(50, 8))).await.is_ok());
    assert_eq!(two.inbox.numbers(Class::Append), (0..51).collect::<Vec<u64>>());
}

#[tokio::test]
async fn a_node_without_a_cluster_sends_nothing() {
    let two = Host::start(2, Options::default());
    let transport = Transport::new(
        Options::default(),
        Metrics::register(&prometheus::Registry::new()).unwrap(),
        None,
        crate::lineage::Lineage::unchanging(),
    );
    transport.set_peers([(NodeId(2), two.address.to_string()), (NodeId(1), two.address.to_string())].into());
    let send = || transport.send(route(1, 2, 1), Class::Control, number(1, 8));
    let why = unreachable_reason(send().await);
    assert!(why.contains("no cluster yet"), "{why}");
    transport.set_local(CLUSTER, NodeId(1));
    let deadline = Instant::now() + Duration::from_secs(10);
    while within_deadline(send()).await.is_err() {
        assert!(Instant::now() < deadline);
        tokio::task::yield_now().await;
    }
    let own = unreachable_reason(transport.send(route(1, 1, 1), Class::Control, number(1, 8)).await);
    assert!(own.contains("n1 is not a peer"), "a node is not its own peer: {own}");
    assert!(
        transport.channel(NodeId(2), crate::transport::Traffic::Own).is_some()
            && transport.channel(NodeId(1), crate::transport::Traffic::Own).is_none()
    );
    transport.shutdown();
    assert!(unreachable_reason(send().await).contains("stopping"));
}
