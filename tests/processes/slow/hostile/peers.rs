//! Tests peers that send invalid data after a valid handshake, or false data in the handshake. A handshake contains no
//! secret, so the server's checks protect against faulty nodes, not against attackers in the network.

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use rushkv::error::{Happened, Reason, from_status};
use rushkv::kv::{self, Write};
use rushkv::limits::{BATCH_OPERATIONS_MAX, KEY_BYTES_MAX, PARTITIONS_MAX, VALUE_BYTES_MAX};
use rushkv::peer::{Get, Scan};
use rushkv::proto::v1;
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::peer_client::PeerClient;
use rushkv::request::{Consistency, ScanQuery};
use rushkv::types::{NodeId, PartitionId, ReplicaId};

use super::{ATTACK, for_a_while};
use rushkv_testkit::attack_target::{AttackTarget, Rng};
use rushkv_testkit::http2::*;
use rushkv_testkit::peer::Peer;
use rushkv_testkit::process::Daemon;

const EXCHANGE: &str = "/rushkv.v1.Transport/Exchange";
const SEED: u64 = 0x0bad_9ee5;

fn handshake(cluster_id: &str, from: u32, class: i32) -> v1::Frame {
    let handshake = v1::Handshake {
        cluster_id: cluster_id.into(),
        from_node: from,
        to_node: 1,
        class,
        protocol_min: rushkv::transport::PROTOCOL_MIN,
        protocol_max: rushkv::transport::PROTOCOL_MAX,
        // The greeting of a directory without a past.
        greeting: vec![0; 26].into(),
    };
    v1::Frame { handshake: Some(handshake), messages: Vec::new(), ..v1::Frame::default() }
}

fn data(stream: u32, frame_of_messages: &v1::Frame) -> Vec<u8> {
    let bytes = message(&frame_of_messages.encode_to_vec());
    bytes.chunks(16 * 1024).flat_map(|part| frame(DATA, 0, stream, part)).collect()
}

fn to_replica(request: u64, group: u32, from: u32, body: Vec<u8>) -> v1::Message {
    v1::Message {
        request,
        group,
        from: ReplicaId::new(NodeId(from), 1).0,
        to: ReplicaId::new(NodeId(1), 1).0,
        body: body.into(),
        refusal: String::new(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_messages_after_a_valid_handshake() {
    let mut target = AttackTarget::start().await;
    let (port, cluster) = (target.port(), target.cluster_id().await);
    let attack = move || {
        for_a_while(3, |number| {
            let class = 1 + number as i32;
            let mut rng = Rng(SEED + number);
            let mut connection = Connection::open(port);
            let from = 2 + number as u32;
            let _ =
                connection.send(&[open(1, EXCHANGE), data(1, &handshake(&cluster, from, class))].concat());
            for request in 0..200 {
                // Send each kind of message with a random tail, to existing and unknown groups.
                let mut body = vec![1, rng.below(10) as u8];
                let length = rng.below(100) as usize;
                body.extend(rng.bytes(length));
                let messages = vec![to_replica(request, rng.below(7) as u32, from, body)];
                if connection
                    .send(&data(1, &v1::Frame { handshake: None, messages, ..v1::Frame::default() }))
                    .is_err()
                {
                    break;
                }
            }
        });
    };
    target.run_attack("invalid peer messages", 48, attack).await;
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_with_changing_ids() {
    let mut target = AttackTarget::start().await;
    let (port, cluster) = (target.port(), target.cluster_id().await);
    let attack = move || {
        for_a_while(2, |number| {
            let mut connection = Connection::open(port);
            for at in 0..500 {
                let from = 2 + at + 1_000_000 * number as u32;
                let stream = 2 * at + 1;
                let opening = data(stream, &handshake(&cluster, from, 2));
                if connection.send(&[open(stream, EXCHANGE), opening].concat()).is_err() {
                    break;
                }
            }
        });
    };
    target.run_attack("peer with changing ids", 96, attack).await;
    let (_, metrics) = target.daemon.http("/metrics").await;
    let series = metrics.lines().filter(|line| line.starts_with("rushkv_transport")).count();
    assert!(series < 50, "unknown peers created {series} series");
    target.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_that_never_reads() {
    let mut target = AttackTarget::start().await;
    let (port, cluster) = (target.port(), target.cluster_id().await);
    let attack = move || {
        let end = Instant::now() + ATTACK;
        let mut connections = Vec::new();
        for class in 1..=3 {
            let mut connection = Connection::open_with(port, &[(WINDOW, 0)]);
            connection.0.set_write_timeout(Some(Duration::from_millis(200))).unwrap();
            let _ = connection.send(&[open(1, EXCHANGE), data(1, &handshake(&cluster, 2, class))].concat());
            // Send messages until the server stops reading or the time is up.
            for request in 0..4000 {
                let messages = vec![to_replica(request, 1, 2, vec![7; 64 * 1024])];
                let sent = connection
                    .send(&data(1, &v1::Frame { handshake: None, messages, ..v1::Frame::default() }));
                if sent.is_err() || Instant::now() > end {
                    break;
                }
            }
            connections.push(connection);
        }
        std::thread::sleep(end.saturating_duration_since(Instant::now()));
    };
    target.run_attack("peer that reads nothing", 96, attack).await;
    target.stop();
}

/// An undecodable command must not reach a log: it would permanently stop the group on every node that applied it.
#[tokio::test(flavor = "multi_thread")]
async fn undecodable_commands_are_not_logged() {
    let mut target = AttackTarget::start().await;
    let cluster_id = target.cluster_id().await;
    let channel = target.daemon.channel();
    for group in 0..=4 {
        for command in [&b""[..], b"\0", b"\xFF\xFF\xFF\xFF", b"\x01", b"\x01\x01\xFF\xFF\xFF\xFF"] {
            let error =
                Peer::new(channel.clone(), &cluster_id).propose(group, command.into()).await.unwrap_err();
            let what = format!("group {group}, {command:?}: {error}");
            assert_eq!((error.reason, error.happened()), (Reason::InvalidArgument, Happened::No), "{what}");
        }
    }
    target.run_attack("undecodable commands", 32, || ()).await;
    target.daemon.stop();
    // The rejected commands must not affect the next start.
    target.daemon.start();
    target.daemon.wait_until_serving().await;
    target.stop();
}

/// Writes a key, and returns the number of its partition. Also waits until every partition has been assigned its range.
async fn write_and_locate(daemon: &Daemon, key: &str) -> u32 {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let mut client = KvClient::new(daemon.channel());
    let request = v1::PutRequest { key: key.clone(), value: "1".into(), ..Default::default() };
    client.put(request).await.unwrap();
    // A scan waits for the ranges of all partitions.
    let mut pages = client.scan(v1::ScanRequest::default()).await.unwrap().into_inner();
    while pages.message().await.unwrap().is_some() {}
    let request = v1::LocateKeyRequest { key };
    let located = ClusterClient::new(daemon.channel()).locate_key(request).await.unwrap();
    located.into_inner().partition.unwrap().id
}

/// A node with an outdated routing table sends requests to partitions that no longer hold the keys. The error names the
/// partition that does, because the node can't find it in its own table.
#[tokio::test(flavor = "multi_thread")]
async fn requests_for_moved_keys_are_rejected() {
    let target = AttackTarget::start().await;
    let cluster_id = target.cluster_id().await;
    let partition = write_and_locate(&target.daemon, "k").await;
    let peer = Peer::new(target.daemon.channel(), &cluster_id);
    let op = Write::put("k", "2");
    let command = kv::encode_command(&kv::Command::Writes(vec![op]));
    for other in (0..4).filter(|other| *other != partition) {
        let error = peer.propose(other + 1, command.clone()).await.unwrap_err();
        assert_eq!((error.reason, error.happened()), (Reason::Moved, Happened::No), "{error}");
        assert_eq!(error.metadata["partition"], partition.to_string(), "{error}");
    }
    for (generation, expected) in [(1, Ok(1)), (2, Err(Reason::Moved))] {
        for consistency in [Consistency::Linearizable, Consistency::Stale] {
            let partitions = [(PartitionId(partition), generation)].into();
            let read = peer.call(Scan { partitions, query: all_keys(consistency) }).await;
            let found = read.map(|page| page.records.len()).map_err(|error| error.reason);
            assert_eq!(found, expected, "generation {generation}, {consistency:?}");
        }
    }
    target.stop();
}

/// Requests from peers have the same limits as requests from clients. fjall panics on a key of 64 KiB, so a logged
/// write with such a key would crash every node that applies it, at every start.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_requests_are_rejected() {
    let mut target = AttackTarget::start().await;
    let cluster_id = target.cluster_id().await;
    let peer = Peer::new(target.daemon.channel(), &cluster_id);
    let put = |key: usize, value: usize| Write::put(vec![b'k'; key], vec![b'v'; value]);
    let delete = |key: usize| Write::delete(vec![b'k'; key]);
    // Write a valid key first, because an empty engine does not look at keys at all.
    write_and_locate(&target.daemon, &"k".repeat(KEY_BYTES_MAX)).await;
    for group in 1..=4 {
        for (ops, reason) in [
            (vec![put(0, 1)], Reason::InvalidArgument),
            (vec![put(KEY_BYTES_MAX + 1, 1)], Reason::TooLarge),
            (vec![put(1, 1), put(70_000, 1)], Reason::InvalidArgument),
            (vec![delete(70_000)], Reason::InvalidArgument),
            (vec![put(1, VALUE_BYTES_MAX + 1)], Reason::TooLarge),
            (vec![put(1, 1); BATCH_OPERATIONS_MAX + 1], Reason::TooLarge),
        ] {
            let error = peer.propose(group, kv::encode_command(&kv::Command::Writes(ops))).await.unwrap_err();
            assert_eq!((error.reason, error.happened()), (reason, Happened::No), "{error}");
        }
    }
    // Long names must be rejected, because every node stores the members in group 0 and sends them in a single message.
    let long = "n".repeat(3 << 20);
    let node = v1::Member {
        cluster_version_max: 2,
        update_number: 0,
        number: 0,
        name: long,
        address: "localhost:1".into(),
        zone: String::new(),
        weight: 1,
        disk_id: "d15c".into(),
    };
    let admit = v1::AdmitRequest { node: Some(node), ..Default::default() };
    let status = PeerClient::new(target.daemon.channel()).admit(admit).await.unwrap_err();
    let error = from_status(&status, Happened::Unknown);
    assert_eq!((error.reason, error.happened()), (Reason::InvalidArgument, Happened::No), "{error:.200}");
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        for (asked, reason) in [
            (vec![vec![b'k'; 70_000]], Reason::TooLarge),
            (vec![vec![b'k'; 1], vec![b'k'; KEY_BYTES_MAX + 1]], Reason::TooLarge),
            (vec![Vec::new()], Reason::InvalidArgument),
            (vec![vec![b'k']; BATCH_OPERATIONS_MAX + 1], Reason::InvalidArgument),
        ] {
            let keys = asked.into_iter().map(Bytes::from).collect();
            let error = peer.call(Get { partition: PartitionId(0), keys, consistency }).await.unwrap_err();
            assert_eq!(error.reason, reason, "{error}");
        }
        let scan = |partitions: u32, start: usize, end: usize| {
            let mut query = all_keys(consistency);
            query.start = Some(vec![b'a'; start].into());
            query.end = Some(vec![b'z'; end].into());
            let partitions = (0..partitions).map(|id| (PartitionId(id), 1)).collect();
            peer.call(Scan { partitions, query })
        };
        let page = scan(4, KEY_BYTES_MAX + 1, KEY_BYTES_MAX + 1).await.unwrap();
        assert_eq!(page.records.len(), 1, "only one partition contains the key");
        for asked in [
            scan(1, 70_000, 70_000),
            scan(1, 1, KEY_BYTES_MAX + 2),
            scan(1, KEY_BYTES_MAX + 2, 1),
            scan(1_000_000, 1, 1),
            scan(PARTITIONS_MAX + 1, 1, 1),
        ] {
            assert_eq!(asked.await.unwrap_err().reason, Reason::TooLarge);
        }
    }
    target.run_attack("requests over the limits", 96, || ()).await;
    target.daemon.stop();
    target.daemon.start();
    target.daemon.wait_until_serving().await;
    target.stop();
}

fn all_keys(consistency: Consistency) -> Box<ScanQuery> {
    Box::new(ScanQuery {
        start: None,
        end: None,
        reverse: false,
        limit: 10,
        keys_only: false,
        consistency,
        skip: [].into(),
        snapshot: None,
    })
}
