//! Sends every kind of request to a real node. A new variant fails these tests until it has an example.

use std::time::Duration;

use rushkv_protocol::txn::Op;
use tokio::time::Instant;

use super::*;
use crate::access::{Rule, Rules};
use crate::budget::fair_share::tests::pools;
use crate::budget::hash_of;
use crate::codec::{assert_each_variant, encode, hex_lines};
use crate::error::{Reason, Refusal};
use crate::kv::feed::{Detail, Query};
use crate::kv::txn::AttemptId;
use crate::kv::txn::snapshot::{Hold, Open, Reading, Scope, Validity};
use crate::kv::txn::steps::{Answer, Prepare, Step};
use crate::kv::{Keys, Txn, Write};
use crate::meta::{Actor, UserChange};
use crate::node::Node;
use crate::request::{
    BackfillRequest, Consistency, FeedRequest, Grouping, KeepSnapshot, ScanQuery, SnapshotId, Span, Stretch,
};
use crate::types::{PartitionId, ReplicaId};

/// A key in the same partition as "k".
const NEIGHBOUR: &str = "mqx";

const TIMEOUT: Duration = Duration::from_secs(20);
const POOL_BYTES: usize = 100 << 20;
/// Only a response with the value of the key is larger.
const ALLOWANCE: u32 = 4096;

/// Returns requests that return the key "k" if they can. It was written to `partition` at `revision`, and is in the snapshot `id`.
fn examples(partition: PartitionId, revision: u64, id: SnapshotId) -> Vec<PeerRequest> {
    let consistency = Consistency::Linearizable;
    let write = Write::put("{k}other", "v");
    let read = Arc::new(Txn::default().then(Op::Get("k".into())));
    let update = Arc::new(Txn::clone(&read).then(write.clone()));
    let command = kv::encode_command(&kv::Command::Writes(vec![write.clone()]));
    let query = ScanQuery {
        start: None,
        end: None,
        reverse: false,
        limit: 9,
        keys_only: false,
        consistency,
        skip: [].into(),
        snapshot: None,
    };
    let page = Query::Page { copied: None, rest: Keys::default() };
    let feed = FeedRequest {
        partition,
        span: Span::Current,
        detail: Detail::Events,
        query: page,
        awaits_locks: false,
    };
    let attempt = Some(Attempt { id: [1; 16], known_revision: revision });
    let keep = KeepSnapshot { id: SnapshotId { number: 0, ..id.clone() }, indexes: [(partition, 6)].into() };
    let mut requests = vec![
        peer::Write { partition, write, attempt }.into_wire(),
        peer::Propose { group: partition.group(), command, attempt: None }.into_wire(),
        peer::Get { partition, keys: vec!["k".into()], consistency }.into_wire(),
        peer::Get { partition, keys: vec!["k".into(); 2], consistency }.into_wire(),
        peer::Scan { partitions: [(partition, 1)].into(), query: Box::new(query) }.into_wire(),
        peer::Txn { home: partition, txn: read.clone(), attempt: None }.into_wire(),
        peer::Txn { home: partition, txn: update.clone(), attempt: None }.into_wire(),
        peer::Feed { request: Box::new(feed) }.into_wire(),
        peer::Backfill { request: BackfillRequest { partition, after: revision - 1, until: revision } }
            .into_wire(),
        peer::State { partition, generation: 1 }.into_wire(),
        peer::KeepPins { keep }.into_wire(),
        peer::GetPinned { id, keys: vec!["k".into()] }.into_wire(),
        peer::RemovePins { number: 0 }.into_wire(),
        peer::Membership { group: partition.group() }.into_wire(),
    ];
    let for_node = [
        NodeRequest::Describe(peer::Describe {}),
        NodeRequest::HashAt(peer::HashAt { partition, replica: ReplicaId(1), index: 2 }),
        NodeRequest::Compare(peer::Compare { partition }),
        NodeRequest::Scrub(peer::Scrub {}),
        NodeRequest::Compact(peer::Compact {}),
        NodeRequest::Usage(peer::Usage {}),
        NodeRequest::Top(peer::Top {}),
    ];
    let attempt = AttemptId { cluster: 1, number: 2 };
    let open = |reading, hold| {
        let scope = Scope::new(vec![Keys::one("k")]);
        Step::Open(Box::new(Open { scope, generation: 1, reading, confirms: true, hold, ended: vec![4] }))
    };
    let joining = Txn::default().then(Op::Get(NEIGHBOUR.into())).then(Write::delete(NEIGHBOUR));
    let steps = [
        Step::Finish(Vec::new()),
        Step::Ask(Vec::new()),
        open(Reading::Slice(read), None),
        open(Reading::Pin(0), None),
        open(Reading::State, Some(Hold { number: 3, limit_ms: 0 })),
        Step::Validate(Validity::default()),
        Step::Poll(vec![attempt]),
        Step::Release(3),
        // It waits for no lock, so it fails if a refused attempt has left one.
        Step::Prepare(Prepare::new(attempt, PartitionId(9), update)),
        Step::Join(Prepare::new(attempt, PartitionId(9), Arc::new(joining))),
    ];
    assert_each_variant(&for_node);
    assert_each_variant(&steps);
    requests.extend(for_node.map(PeerRequest::from));
    requests.extend(steps.map(|step| peer::Step { partition, step }.into_wire()));
    let stretch = Box::new(Stretch { partition, generation: 1, keys: Keys::prefix("/") });
    let grouping = Grouping { common_bytes: 1, separator: "/".into(), depth: 2 };
    requests.extend([
        peer::Count { stretch: stretch.clone(), grouping: Some(grouping) }.into_wire(),
        peer::Mark { stretch: stretch.clone() }.into_wire(),
        peer::Delete { stretch, mark: 3, id: [4; 16] }.into_wire(),
    ]);
    assert_each_variant(&requests);
    requests
}

#[test]
fn the_format_of_requests_never_changes() {
    let header =
        Header { cluster_id: "c".into(), users_revision: 1, client: Some(2), allowance: Allowance(3) };
    let requests = examples(PartitionId(4), 5, "7-1-2".parse().unwrap());
    let encoded: Vec<Vec<u8>> = requests.iter().map(|request| encode(&(&header, request)).into()).collect();
    insta::assert_snapshot!(hex_lines(&encoded));
}

/// Sends a request while the user "greedy" has used up a resource with direct calls. Returns the size of the response.
async fn send(node: &Node, header: Header, request: &PeerRequest, used_up: Resource) -> Result<usize> {
    let pools = pools(POOL_BYTES);
    let _held = pools.share(Some("greedy"), None).reserve_unchecked(used_up, POOL_BYTES);
    let connection = pools.share(None, None);
    let deadlines = Deadlines::new(Instant::now(), TIMEOUT);
    let (response, memory) = node
        .router
        .serve(encode(&(header, request)), &connection, deadlines, Default::default(), node)
        .await?;
    assert_eq!(memory.amount(), response.len());
    Ok(response.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_escapes_the_checks_or_its_budget() {
    let dir = tempfile::tempdir().unwrap();
    let node = crate::router::tests::start(dir.path(), &prometheus::Registry::new()).await;
    let soon = || Instant::now() + TIMEOUT;
    for name in ["greedy", "modest"] {
        let add = UserChange::Add { rules: Rules(vec![Rule::parse(b"admin").unwrap()]), token: None };
        node.users.change_user(name, add, &Actor::local(0), soon()).await.unwrap();
    }
    node.users.tokens().wait_for(|tokens| tokens.users().revision == 2).await.unwrap();
    node.router
        .write(Write::put(NEIGHBOUR, vec![7; 10_000]), None, &Call::internal(soon()))
        .await
        .result
        .unwrap();
    // A count returns this key as a prefix. The tag puts it into the partition of "k".
    let long_prefix = format!("/{{k}}{}/", "x".repeat(ALLOWANCE as usize - 5));
    node.router.write(Write::put(long_prefix, ""), None, &Call::internal(soon())).await.result.unwrap();
    let written = node
        .router
        .write(Write::put("k", vec![7; 10_000]), None, &Call::internal(soon()))
        .await
        .result
        .unwrap();
    let of = |user| Header {
        cluster_id: node.view.cluster_id().unwrap(),
        client: Some(hash_of(user)),
        ..Header::default()
    };

    // Both users need a snapshot with the same id.
    let partition = node.view.locate(b"k").unwrap().1;
    let id = SnapshotId { number: 7, nodes: [node.view.local_member().unwrap().number()].into() };
    for user in ["greedy", "modest"].map(hash_of) {
        let call = Call::new(User::Forwarded(user), pools(POOL_BYTES).share(None, None), soon());
        let scope = Scope::everything();
        let reading = Reading::Pin(id.number);
        let open = Open { scope, generation: 1, reading, confirms: true, hold: None, ended: Vec::new() };
        let answer =
            node.replicas.participant(partition, &call).unwrap().step(Step::Open(Box::new(open))).await;
        let Ok(Answer::Opened(opened)) = answer else { panic!("{answer:?}") };
        let keep = KeepSnapshot { id: id.clone(), indexes: [(partition, opened.seen.index)].into() };
        assert!(node.replicas.snapshots.keep(Some(user), keep));
    }

    for request in examples(partition, written.revision, id) {
        println!("{request:?}");
        let send = |header, used_up| send(&node, header, &request, used_up);
        let foreign = send(Header { cluster_id: "other".into(), ..of("modest") }, Resource::Calls).await;
        assert!(foreign.unwrap_err().message.contains("is for cluster other"));
        for resource in [Resource::Calls, Resource::Requests] {
            assert_eq!(send(of("greedy"), resource).await.unwrap_err().reason, Reason::Overloaded);
        }
        let outdated = send(Header { users_revision: 1, ..of("modest") }, Resource::Calls).await;
        assert_eq!(outdated.unwrap_err().refusal, Some(Refusal::UsersOutdated { revision: 2 }));

        let without_room = send(of("greedy"), Resource::Responses).await;
        let limited = send(Header { allowance: Allowance(ALLOWANCE), ..of("modest") }, Resource::Calls).await;
        let bytes = match send(of("modest"), Resource::Responses).await {
            Err(error) if error.message.contains("has no replica") => 0,
            served => served.unwrap(),
        };
        // The sender relies on this property to limit what arrives.
        assert_eq!(bytes > ALLOWANCE as usize, request.properties().records != Records::None);
        if bytes > ALLOWANCE as usize {
            assert_eq!(without_room.unwrap_err().reason, Reason::Overloaded);
            assert!(matches!(limited.unwrap_err().refusal, Some(Refusal::NeedsRoom { .. })));
        }
    }
    node.shutdown(soon()).await.unwrap();
}
