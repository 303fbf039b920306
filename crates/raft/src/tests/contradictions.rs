//! Tests which messages of a leader contradict a replica.

use bytes::Bytes;
use openraft::EntryPayload;
use rushkv_base::types::{LogId, ReplicaId};
use rushkv_storage::Kind;

use super::cluster::*;
use crate::network::message::{Append, SnapshotRequest, encode_append, encode_snapshot};
use crate::types::{Entry, SnapshotMeta, Vote, raft_log_id};
use crate::{Class, Route};

/// Sends a message from replica 2 to a replica that has applied a command. `message` gets the id of that entry.
async fn contradicts(message: impl FnOnce(LogId) -> Bytes) -> bool {
    let cluster = Cluster::new(Kind::Memory, 1).await;
    cluster.write("a ").await;
    let log = cluster.nodes[&1].log();
    let last = log.last();
    cluster.wait("the status shows the entry", |cluster| cluster.group(1).status().applied == last).await;
    let route = Route { group: GROUP, from: ReplicaId(2), to: ReplicaId(1) };
    let response = cluster.group(1).receive(route, Class::Append, message(last.unwrap())).await;
    assert_eq!(log.last(), last, "the entry is kept");
    assert_eq!(response.is_err(), cluster.group(1).condition().log == crate::Log::Contradicted);
    response.is_err()
}

fn append(term: u64, previous: LogId, blank: Option<LogId>) -> Bytes {
    encode_append(&Append {
        vote: Vote::new_committed(term, 2),
        prev_log_id: Some(raft_log_id(previous)),
        entries: Vec::from_iter(
            blank.map(|id| Entry { log_id: raft_log_id(id), payload: EntryPayload::Blank }),
        ),
        leader_commit: None,
    })
}

fn snapshot(last: LogId) -> Bytes {
    let meta = SnapshotMeta { last_log_id: Some(raft_log_id(last)), last_membership: Default::default() };
    encode_snapshot(&SnapshotRequest::Begin { session: 1, vote: Vote::new_committed(9, 2), meta })
}

#[tokio::test(flavor = "multi_thread")]
async fn another_history_contradicts_a_replica() {
    let before = |id: LogId| LogId { index: id.index - 1, ..id };
    assert!(contradicts(|id| append(9, LogId { term: 9, ..id }, None)).await, "a later term");
    assert!(contradicts(|id| append(9, LogId { term: 0, ..before(id) }, None)).await, "an earlier term");
    assert!(contradicts(|id| append(9, before(id), Some(id))).await, "another payload");
    assert!(contradicts(|id| append(id.term, id, None)).await, "a second leader in one term");
    assert!(contradicts(|_| snapshot(LogId { term: 9, index: 1 })).await);
    assert!(contradicts(|_| snapshot(LogId { term: 0, index: 1_000_000 })).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_and_a_deposed_leader_do_not() {
    assert!(!contradicts(|id| append(9, id, None)).await);
    assert!(!contradicts(|id| append(0, LogId { term: 0, ..id }, None)).await);
}
