//! Tests for replication, failover and network partitions with three replicas.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::error::ClientWriteError;
use rushkv_base::types::ReplicaId;
use rushkv_storage::Kind;
use tokio::time::{Instant, sleep};

use super::cluster::*;
use crate::codec::encode_vote;
use crate::group::batching::write_option;
use crate::group::read_index::{Claim, Verdict, verdict};
use crate::types::{Command, Vote};
use crate::*;

#[tokio::test(flavor = "multi_thread")]
async fn three_replicas_replicate() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.net.set_delay(Duration::from_millis(20));
    let mut expected = String::new();
    for number in 0..5 {
        let command = format!("{number} ");
        cluster.write(&command).await;
        expected += &command;
    }
    cluster.converge(&expected).await;
    let leader = cluster.leader().await;
    let status = cluster.group(leader).status();
    assert_eq!(status.voters, [ReplicaId(1), ReplicaId(2), ReplicaId(3)]);
    assert!(status.membership.is_some() && status.membership_committed && !status.joint, "{status:?}");
    assert!(status.quorum_acked.unwrap() < Duration::from_secs(1), "{status:?}");
    assert_eq!(status.matched.len(), 2, "{status:?}");
    cluster.wait("heartbeats", |c| c.nodes[&leader].metrics.heartbeats_sent.get() > 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_writes_are_pipelined_to_slow_followers() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    let leader = cluster.leader().await;
    cluster.net.set_delay(Duration::from_millis(50));
    let group = cluster.group(leader);
    let writes = (0..40).map(|number| async move {
        sleep(Duration::from_millis(5 * number)).await;
        group.propose(format!("{number} ").into(), soon()).await.unwrap();
    });
    futures_util::future::join_all(writes).await;
    let in_flight = cluster.net.appends_max.load(std::sync::atomic::Ordering::SeqCst);
    assert!(in_flight > 4, "only {in_flight} appends in flight to two followers");
}

async fn failover(kind: Kind) {
    let mut cluster = Cluster::new(kind, 3).await;
    cluster.write("before ").await;
    let old = cluster.leader().await;
    let mut changes = cluster.group(old % 3 + 1).changes();
    cluster.stop(old).await;
    let started = Instant::now();
    assert!(changes.changed().await);
    cluster.write("after ").await;
    assert!(started.elapsed() < Duration::from_secs(15), "failover took {:?}", started.elapsed());
    cluster.start(old).await;
    cluster.converge("before after ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_is_replaced_on_fjall() {
    failover(Kind::Fjall).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_is_replaced_on_sled() {
    failover(Kind::Sled).await;
}

async fn send(cluster: &Cluster, request: Request) -> Result<bytes::Bytes, ProposeError> {
    let leader = cluster.leader().await;
    cluster
        .group(leader)
        .propose_request("once ".into(), None, Some(request), Default::default(), soon())
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_request_takes_effect_once() {
    let mut cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    let leader = cluster.leader().await;
    let known = cluster.group(leader).status().applied.unwrap().index;
    let request = Request { id: [1; 16], known };
    for _ in 0..2 {
        assert_eq!(send(&cluster, request).await, Ok("once ".into()));
    }
    cluster.stop(leader).await;
    assert_eq!(send(&cluster, request).await, Ok("once ".into()), "the next leader remembers it");
    cluster.converge("before once ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_from_before_a_restart_is_rejected() {
    let mut cluster = Cluster::new(Kind::Fjall, 1).await;
    cluster.write("before ").await;
    let known = cluster.group(1).status().applied.unwrap().index;
    let request = Request { id: [1; 16], known };
    send(&cluster, request).await.unwrap();
    cluster.stop(1).await;
    cluster.start(1).await;
    let Err(ProposeError::Forgotten { applied }) = send(&cluster, request).await else { panic!("repeated") };
    cluster.converge("before once ").await;
    send(&cluster, Request { id: [2; 16], known: applied }).await.unwrap();
    cluster.converge("before once once ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_majority_neither_commits_nor_answers_reads() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    let old = cluster.leader().await;
    cluster.net.cut_off(old);
    let deadline = Instant::now() + Duration::from_secs(1);
    let (read, write) =
        tokio::join!(cluster.group(old).read(deadline), cluster.group(old).propose("lost ".into(), deadline));
    assert!(read.is_err());
    assert!(matches!(write, Err(ProposeError::Unknown(_) | ProposeError::NotLeader { .. })), "{write:?}");
    cluster.write_except(old, "after ").await;
    cluster.net.heal();
    cluster.converge("before after ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_confirmed_without_the_core() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    let leader = cluster.leader().await;
    let unconfirmed = || cluster.nodes[&leader].metrics.read_rounds_unconfirmed.get();
    let before = unconfirmed();
    for _ in 0..20 {
        cluster.group(leader).read(soon()).await.unwrap();
    }
    assert_eq!(unconfirmed(), before);
    // A confirmation from one other voter is enough.
    cluster.net.cut_off(leader % 3 + 1);
    cluster.group(leader).read(soon()).await.unwrap();
    assert_eq!(unconfirmed(), before);
    cluster.net.cut_off((leader + 1) % 3 + 1);
    cluster.group(leader).read(Instant::now() + Duration::from_secs(1)).await.unwrap_err();
    assert!(unconfirmed() > before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_replaced_is_not_confirmed() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    let old = cluster.leader().await;
    let claim = |id: u64| {
        let group = cluster.group(id);
        let metrics = group.raft.metrics();
        let claim: Option<Claim> = Claim::of(&metrics.borrow_watched(), &group.log_store);
        drop(metrics);
        claim
    };
    // The metrics are published after the response to a write.
    cluster.wait("the leader reports what it has applied", |_| claim(old).is_some()).await;
    let of_old = claim(old).expect("the leader has applied an entry of its term");
    assert!(claim(old % 3 + 1).is_none(), "a follower has no claim");
    cluster.net.cut_off(old);
    cluster.write_except(old, "after ").await;
    assert!(claim(old).is_some(), "the old leader has not noticed yet");
    let new = cluster.leader_except(old).await;
    assert_eq!(verdict(&cluster.group(new).log, &of_old.vote), Verdict::Superseded);
    cluster.group(old).read(Instant::now() + Duration::from_secs(1)).await.unwrap_err();
    cluster.net.heal();
    cluster.wait("the old leader notices the new one", |_| claim(old).is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_reads_from_a_leader_whose_followers_granted_newer_votes() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    let leader = cluster.leader().await;
    cluster.group(leader).read(soon()).await.unwrap();
    let unconfirmed = || cluster.nodes[&leader].metrics.read_rounds_unconfirmed.get();
    let before = unconfirmed();
    // Write newer votes directly to the followers' logs. The followers' cores do not notice them and keep following the
    // leader. So only the votes in the logs show that the leader is outdated.
    for follower in (1..=3).filter(|id| *id != leader) {
        let newer = encode_vote(&Vote::new(cluster.group(leader).status().term + 1000, follower));
        cluster.group(follower).log.save_vote(newer, Box::new(drop)).await.unwrap();
    }
    let read = cluster.group(leader).read(soon()).await.map(|_| ());
    assert_eq!(read, Err(ReadError::NotLeader { leader: None }));
    assert_eq!(unconfirmed(), before, "the followers responded, and the round did not time out");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_was_disconnected_does_not_disturb_the_leader() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    // The replica can send to all the others but receives nothing. This would be the worst case without pre-vote.
    for other in (1..=3).filter(|other| *other != away) {
        cluster.net.cut_one_way(other, away);
    }
    let term = cluster.group(leader).status().term;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.group(away).status().term, term, "the disconnected replica started an election");
    // If the test machine was too slow, the other follower may rightly have started an election.
    let is_undisturbed = cluster.group(leader).status().term == term;
    cluster.net.heal();
    cluster.write("after ").await;
    cluster.converge("after ").await;
    if is_undisturbed {
        assert_eq!(cluster.group(away).status().term, term, "the disconnected replica started an election");
        assert_eq!(cluster.leader().await, leader);
    }
    assert!(
        cluster.nodes.values().any(|node| node.metrics.votes_received.get() > 0),
        "no replica has requested a vote"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_names_the_leader() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    cluster
        .wait("the follower knows the leader", |c| {
            c.group(follower).status().leader == Some(ReplicaId(leader))
        })
        .await;
    let leader = Some(ReplicaId(leader));
    let read = cluster.group(follower).read(soon()).await.map(|_| ());
    assert_eq!(read, Err(ReadError::NotLeader { leader }));
    let written = cluster.group(follower).propose("x".into(), soon()).await;
    assert_eq!(written, Err(ProposeError::NotLeader { leader }));
}

#[tokio::test(flavor = "multi_thread")]
async fn misdirected_and_malformed_messages_are_rejected() {
    let cluster = Cluster::new(Kind::Memory, 1).await;
    let route = Route { group: GROUP, from: ReplicaId(2), to: ReplicaId(3) };
    let answer = cluster.group(1).receive(route, Class::Control, bytes::Bytes::new()).await;
    assert!(answer.unwrap_err().contains("this is g1/r1"));
    let route = Route { group: GROUP, from: ReplicaId(2), to: ReplicaId(1) };
    let answer = cluster.group(1).receive(route, Class::Control, bytes::Bytes::from_static(b"junk")).await;
    assert!(answer.unwrap_err().contains("malformed"));
    assert_eq!(cluster.nodes[&1].metrics.refused.get(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_confirmed_by_the_voters_in_the_log_even_if_the_metrics_lag() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("a ").await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    cluster.wait("the leader has applied an entry of its term", |_| group.leads()).await;
    let outdated = group.raft.metrics().borrow_watched().clone();
    let is_alone = || Claim::of(&outdated, &group.log_store).unwrap().is_alone(ReplicaId(leader));
    assert!(!is_alone());
    // This appends two memberships, and the majorities of the first and the last one need not overlap.
    let membership = group.status().membership.unwrap();
    group.change_voters(&[ReplicaId(leader)], Removed::StayLearners, membership, soon()).await.unwrap();
    assert!(is_alone());
}

#[tokio::test(flavor = "multi_thread")]
async fn appends_are_not_reported_as_changes() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("a ").await;
    cluster.converge("a ").await;
    let follower = cluster.group(cluster.leader().await % 3 + 1);
    let (term, mut changes) = (follower.status().term, follower.changes());
    cluster.write("b ").await;
    cluster.converge("a b ").await;
    let is_reported = changes.changed().now_or_never().is_some();
    assert!(!is_reported || follower.status().term > term, "there was no election");
}

/// Another leader may have written a record that has since expired, or may have carried out the same request.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_was_checked_in_another_term_is_not_logged() {
    let cluster = Cluster::new(Kind::Memory, 1).await;
    cluster.write("before ").await;
    let group = cluster.group(1);
    let write = async |bytes: &'static str, checked_in| {
        let command = Command { stamp: None, request: None, bytes: bytes.into() };
        let results = group.raft.client_write_many([command], write_option(Some(checked_in))).await;
        results.unwrap().next().await.unwrap().unwrap()
    };
    let term = group.status().term;
    let outdated = write("outdated ", term - 1).await;
    assert!(matches!(outdated, Err(ClientWriteError::ForwardToLeader(_))));
    assert!(write("current ", term).await.is_ok());
    cluster.converge("before current ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restart_of_all_replicas_the_former_leader_needs_no_timeout() {
    let mut cluster = Cluster::new(Kind::Fjall, 3).await;
    cluster.write("before ").await;
    cluster.converge("before ").await;
    let leader = cluster.leader().await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.start(id).await;
        cluster.group(id).campaign_if_former_leader();
        // Only the campaign can elect a leader now.
        cluster.group(id).raft.runtime_config().elect(false);
    }
    assert_eq!(cluster.leader().await, leader);
}

/// It has forgotten the request ids, so writes whose responses were lost in its crash could not be repeated.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_restarts_alone_gets_no_head_start() {
    let mut cluster = Cluster::new(Kind::Fjall, 3).await;
    cluster.write("before ").await;
    cluster.converge("before ").await;
    let leader = cluster.leader().await;
    let followers = Vec::from_iter((1..=3).filter(|id| *id != leader));
    for &id in &followers {
        cluster.group(id).raft.runtime_config().elect(false);
    }
    cluster.write("last ").await;
    let (term, stopped_at) = (cluster.group(leader).status().term, tokio::time::Instant::now());
    cluster.stop(leader).await;
    cluster.start(leader).await;
    cluster.group(leader).campaign_if_former_leader();
    // Without a rival, it wins in the end.
    while cluster.group(followers[0]).status().term == term {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        assert!(stopped_at.elapsed().as_secs() < 60, "the group has no leader");
    }
    assert!(stopped_at.elapsed().as_millis() > 1200, "it has won after {:?}", stopped_at.elapsed());
}
