//! Tests that a forwarded call keeps its user: it does not take effect with an outdated authorization, and it does not wait
//! for the expensive calls of others.

use std::time::Duration;

use futures_util::FutureExt as _;
use rushkv::access::{Rule, Rules};
use rushkv::budget::{Call, User, work};
use rushkv::error::{Reason, Result};
use rushkv::kv::{Txn, Write};
use rushkv::meta::{Actor, Login, Token, UserChange};
use rushkv::node::Node;
use rushkv::request::{Consistency, ScanQuery};
use rushkv::runtime::unix_ms;
use rushkv::storage::Kind;
use rushkv_protocol::token::TokenHash;
use rushkv_protocol::txn::Op;
use rushkv_testkit::in_process::TestNode;
use tokio::time::Instant;

fn after(millis: u64) -> Instant {
    Instant::now() + Duration::from_millis(millis)
}

fn call_of(login: Option<Login>, millis: u64) -> Call {
    let mut call = Call::internal(after(millis));
    call.user = User::Client(login);
    call
}

fn put() -> Write {
    Write::put("k", "v")
}

fn first_record() -> ScanQuery {
    let (consistency, skip) = (Consistency::Linearizable, [].into());
    ScanQuery {
        start: None,
        end: None,
        reverse: false,
        limit: 1,
        keys_only: false,
        consistency,
        skip,
        snapshot: None,
    }
}

fn rules() -> Rules {
    Rules(vec![Rule::parse(b"admin").unwrap()])
}

fn alices_token() -> TokenHash {
    TokenHash::from_bytes([7; 32])
}

/// Adds the user alice. Returns a node that has to forward her calls, and her login there.
async fn follower_with_alice(nodes: &[TestNode]) -> (&Node, Option<Login>) {
    let (hash, root) = (alices_token(), Actor::local(0));
    let add = UserChange::Add {
        rules: rules(),
        token: Some(Token { hash, created_at: 1, expires_at: None, is_declared: false }),
    };
    nodes[0].node.users.change_user("alice", add, &root, after(30_000)).await.unwrap();
    let leader = nodes[0].node.status.cluster_info().await.unwrap().partitions[0].leader.clone();
    assert!(!leader.is_empty());
    let sender = &nodes.iter().find(|one| one.node.view.name() != leader).unwrap().node;
    let login = sender
        .users
        .tokens()
        .wait_for(|it| it.users().revision == 1)
        .await
        .unwrap()
        .find(&hash, unix_ms())
        .ok();
    (sender, login)
}

/// Makes a call of each kind that is forwarded in its own way.
async fn calls(node: &Node, call: &Call) -> [Result<()>; 5] {
    let consistency = Consistency::Linearizable;
    let (write, mut batch, get, mut gets, scan) = tokio::join!(
        node.router.write(put(), None, call).map(|routed| routed.result),
        node.router.write_batch(vec![put()].into(), call).map(|routed| routed.results),
        node.router.get("k".into(), consistency, call).map(|routed| routed.result),
        node.router.get_batch(vec!["k".into(), "l".into()], consistency, call).map(|routed| routed.results),
        node.router.scans.scan(first_record(), call),
    );
    [write.map(drop), batch.remove(0).map(drop), get.map(drop), gets.remove(0).map(drop), scan.map(drop)]
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_users_on_the_leader_and_in_group_0_decide() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = TestNode::start_cluster(dir.path(), Kind::Fjall).await;
    let (sender, login) = follower_with_alice(&nodes).await;
    let (hash, root) = (alices_token(), Actor::local(0));
    // After these calls, those for single keys use the pipeline.
    for _ in 0..10 {
        assert_eq!(calls(sender, &call_of(login.clone(), 30_000)).await, [const { Ok(()) }; 5]);
    }

    // Both other nodes act as if they had applied another change.
    let others = nodes.iter().filter(|one| one.node.view.name() != sender.view.name());
    others.for_each(|other| other.node.transport.users_revision().set_own(2));
    for result in calls(sender, &call_of(login.clone(), 300)).await {
        result.unwrap_err();
    }
    assert_eq!(*sender.transport.users_revision().newest().borrow(), 2);
    assert_eq!(
        calls(sender, &call_of(None, 30_000)).await,
        [const { Ok(()) }; 5],
        "these calls need no token"
    );

    let remove = sender.users.change_user("alice", UserChange::Remove, &root, after(30_000));
    let call = call_of(login, 30_000);
    let (waiting, removed) = tokio::join!(calls(sender, &call), remove);
    removed.unwrap();
    assert_eq!(waiting.map(|result| result.unwrap_err().reason), [Reason::Unauthenticated; 5]);

    let alice = Actor { token: Some(hash), ..Actor::named("alice") };
    let back = UserChange::Add { rules: rules(), token: None };
    let denied = sender.users.change_user("back", back, &alice, after(30_000)).await.unwrap_err();
    assert_eq!(denied.reason, Reason::PermissionDenied, "{denied}");
    for node in nodes {
        node.stop().await;
    }
}

/// Makes calls that cost this kind of work, if the key has a large value.
async fn expensive_calls(node: &Node, kind: work::Kind, call: &Call) -> Vec<Result<()>> {
    let consistency = Consistency::Linearizable;
    let touch = || Write::touch("k", Duration::from_hours(1));
    match kind {
        work::Kind::Write => {
            let (write, mut batch, txn) = tokio::join!(
                node.router.write(touch(), None, call).map(|routed| routed.result),
                node.router.write_batch(vec![touch()].into(), call).map(|routed| routed.results),
                node.router.transactions.txn(Txn::default().then(Op::Write(touch())), None, call),
            );
            vec![write.map(drop), batch.remove(0).map(drop), txn.result.map(drop)]
        }
        work::Kind::Get => {
            let (get, mut gets) = tokio::join!(
                node.router.get("k".into(), consistency, call).map(|routed| routed.result),
                node.router
                    .get_batch(vec!["k".into(), "l".into()], consistency, call)
                    .map(|routed| routed.results),
            );
            vec![get.map(drop), gets.remove(0).map(drop)]
        }
        _ => vec![node.router.scans.scan(first_record(), call).await.map(drop)],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_call_waits_in_the_queue_of_its_user() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = TestNode::start_cluster(dir.path(), Kind::Fjall).await;
    let (sender, login) = follower_with_alice(&nodes).await;
    sender
        .router
        .write(Write::put("k", vec![7; 200_000]), None, &Call::internal(after(30_000)))
        .await
        .result
        .unwrap();
    for kind in [work::Kind::Write, work::Kind::Get, work::Kind::Scan] {
        // Callers without a token have used up their share on all nodes.
        let mut permits = Vec::new();
        for one in &nodes {
            permits.push(
                one.node
                    .replicas
                    .work
                    .wait_for_turn(kind, usize::MAX, &Call::internal(after(30_000)))
                    .await
                    .unwrap(),
            );
        }
        assert!(
            expensive_calls(sender, kind, &call_of(None, 100)).await.iter().all(Result::is_err),
            "{kind:?}"
        );
        // The later calls for single keys use the pipeline.
        for _ in 0..5 {
            let results = expensive_calls(sender, kind, &call_of(login.clone(), 30_000)).await;
            assert!(results.iter().all(Result::is_ok), "{kind:?}: {results:?}");
        }
    }
    for node in nodes {
        node.stop().await;
    }
}
