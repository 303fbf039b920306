//! Tests the sending side of requests between nodes, and the format of their replies.

use rushkv_protocol::Etag;
use rushkv_protocol::txn::Op;

use super::reply::{for_version, to_reply};
use super::*;
use crate::budget::work::Kind;
use crate::codec::{assert_each_variant, hex_lines};
use crate::kv::feed::{Batch, Read, Stop};
use crate::kv::txn::steps::{Answer, Fate, Prepare};
use crate::kv::txn::{AttemptId, is_locked_error};
use crate::kv::{Outcome, Record, Txn};
use crate::replicas::Confirmed;
use crate::request::{FeedResponse, Rest, ScanPage};
use crate::types::{PartitionId, ReplicaId};

/// Checks that a result arrives unchanged, and returns its reply.
fn round_trip<T: Response + Clone + std::fmt::Debug>(result: Result<T>) -> Vec<u8> {
    let reply = to_reply(1, result.clone().and_then(T::into_wire));
    assert_eq!(format!("{:?}", from_reply::<T>(reply.clone())), format!("{result:?}"));
    prost::Message::encode_to_vec(&reply)
}

#[test]
fn the_format_of_replies_never_changes() {
    let etag = Etag::from_bits(1);
    let record =
        Record { value: "v".into(), version: 2, create_revision: 3, mod_revision: 4, etag, expiry: 5 };
    let mut outcome = Outcome::default();
    outcome.revision = 2;
    outcome.version = 3;
    outcome.etag = Some(etag);
    outcome.sum = Some(-4);
    let read = Read::Batch(Batch { changes: Vec::new(), revision: 1, stop: Stop::Full, page: None });
    let mut replies = vec![
        round_trip(Ok(())),
        round_trip(Ok(7u128)),
        round_trip(Ok(Bytes::from("reply"))),
        round_trip(Ok(outcome)),
        round_trip(Ok(vec![Ok(None), Ok(Some(record.clone()))])),
        round_trip(Ok(ScanPage { records: vec![("k".into(), record)], rest: Rest::AfterLastRecord })),
        round_trip(Ok(Answer::Fates(vec![None, Some(Fate::Commit { succeeded: true }), Some(Fate::Abort)]))),
        round_trip(Ok(Answer::Valid(false))),
        round_trip(Ok(FeedResponse { read, generation: 2, time: 3, blocked: Vec::new() })),
        round_trip(Ok(Read::Gap { revision: 1 })),
        round_trip(Ok(Confirmed { members: vec![ReplicaId(1)], term: 2, index: 3 })),
    ];
    let refusals = [
        Refusal::NotLeader { leader: 1 },
        Refusal::Locked,
        Refusal::ReadLimit,
        Refusal::NeedsRoom { bytes: 2 },
        Refusal::UsersOutdated { revision: 3 },
        Refusal::KeptAlive,
    ];
    assert_each_variant(&refusals);
    let mut error = Error::new(Reason::Moved, "m").with("partition", 4);
    error.partition = Some(PartitionId(4));
    replies.extend(refusals.map(|refusal| round_trip::<()>(Err(error.clone().because(refusal)))));
    insta::assert_snapshot!(hex_lines(&replies));
}

#[test]
fn an_older_cluster_gets_errors_that_say_the_same_about_a_write() {
    let newest = crate::meta::supported_version();
    for row in crate::error::TABLE {
        let error = Error::new(row.reason, "m").because(Refusal::Locked);
        let current = for_version(error.clone(), newest);
        assert_eq!((current.reason, current.refusal), (error.reason, error.refusal));
        let older = for_version(error, row.reason.needed_version() - 1);
        assert_eq!(
            (older.reason.row().happened, older.message.as_str()),
            (row.happened, "m"),
            "{}",
            row.name
        );
        assert!(
            [Reason::OutcomeUnknown, Reason::Unavailable, Reason::ClusterRefused].contains(&older.reason)
        );
    }
    let locked = Error::new(Reason::Unavailable, "m").because(Refusal::Locked);
    assert_eq!(for_version(locked, Refusal::Locked.needed_version() - 1).refusal, None);
}

/// Larger than the allowance of a first attempt.
const LARGE: usize = 3 << 20;

/// A node whose responses are too large for each allowance.
#[derive(Debug, Default)]
struct NeedsRoom(UsersRevision, Impairments);

impl Network for NeedsRoom {
    fn is_connected(&self, _: NodeId) -> bool {
        true
    }

    fn address(&self, _: NodeId) -> Option<String> {
        None
    }

    fn impairments(&self) -> &Impairments {
        &self.1
    }

    fn users_revision(&self) -> &UsersRevision {
        &self.0
    }

    fn send<'a>(
        &'a self,
        _: NodeId,
        _: Bytes,
        _: Properties,
        _: &'a Call,
    ) -> BoxFuture<'a, Result<v1::PeerReply>> {
        Box::pin(async { Ok(to_reply(0, Allowance(1).check(LARGE).map(|()| Bytes::new()))) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepare_waits_no_longer_for_an_allowance_than_for_a_lock() {
    let dir = tempfile::tempdir().unwrap();
    let node = crate::router::tests::start(dir.path(), &prometheus::Registry::new()).await;
    let local = Local {
        view: node.view.clone(),
        supervisor: node.supervisor.clone(),
        replicas: node.replicas.clone(),
    };
    let peers = Peers::new(&local, NeedsRoom::default(), node.users.tokens());
    let call = Call::internal(Instant::now() + Duration::from_secs(20));
    let keep_turn = peers.step_allowances.call(Kind::Get, &call, async |allowance: Allowance| {
        allowance.check(1 << 30)?;
        std::future::pending::<Result<()>>().await
    });
    let slice = Arc::new(Txn::default().then(Op::Get("k".into())));
    let prepare = Prepare { patience_ms: 10, ..Prepare::new(AttemptId::default(), PartitionId(0), slice) };
    let request = Step { partition: PartitionId(1), step: steps::Step::Prepare(prepare) };
    let error = tokio::select! {
        biased;
        ended = keep_turn => panic!("{ended:?}"),
        answer = peers.send(NodeId(2), request, &call) => answer.unwrap_err(),
    };
    assert!(is_locked_error(&error) && Instant::now() < call.deadline, "{error}");
    node.shutdown(call.deadline).await.unwrap();
}
