//! Tests for membership changes, leadership transfers and snapshots with three replicas.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rushkv_base::types::{LogId, ReplicaId};
use rushkv_storage::Kind;
use tokio::time::{Instant, sleep};

use super::cluster::*;
use super::storage_suite::NEWER;
use crate::log::retention::Retention;
use crate::network::message::{SnapshotAnswer, SnapshotRequest, decode_snapshot_answer, encode_snapshot};
use crate::state::keyspace::keyspace_of;
use crate::types::{SnapshotMeta, Vote, raft_log_id};
use crate::*;

fn expect(cluster: &Cluster, leader: u64) -> LogId {
    cluster.group(leader).status().membership.unwrap()
}

fn ids(ids: &[u64]) -> Vec<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_added_promoted_and_removed() {
    let mut cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    let leader = cluster.leader().await;
    cluster.start(4).await;
    let group = cluster.group(leader).clone();
    let initial = expect(&cluster, leader);

    let added = group.add_learner(ReplicaId(4), initial, soon()).await.unwrap();
    assert_eq!(group.status().learners, ids(&[4]));
    let committed = |cluster: &Cluster| cluster.group(leader).status().membership_committed;
    cluster.wait("the change is committed", committed).await;
    assert_eq!(group.add_learner(ReplicaId(4), initial, soon()).await, Ok(added), "repeated call");
    let stale = group.add_learner(ReplicaId(5), initial, soon()).await;
    assert_eq!(stale, Err(MembershipError::Changed { actual: Some(added) }));
    let unknown = group.change_voters(&ids(&[1, 2, 9]), Removed::Leave, added, soon()).await;
    assert!(matches!(unknown, Err(MembershipError::Invalid(_))), "{unknown:?}");
    cluster.wait_until_applied(4, "before ").await;
    assert_eq!(cluster.group(4).status().role, Role::Learner);

    let away = leader % 3 + 1;
    let stays: Vec<u64> = (1..=4).filter(|id| *id != away).collect();
    let changed = group.change_voters(&ids(&stays), Removed::StayLearners, added, soon()).await.unwrap();
    let status = group.status();
    assert_eq!((&status.voters, &status.learners), (&ids(&stays), &ids(&[away])));
    assert!(!status.joint);
    cluster.wait("the change is committed", committed).await;
    let again = group.change_voters(&ids(&stays), Removed::StayLearners, added, soon()).await;
    assert_eq!(again, Ok(changed), "repeated call");

    let removed = group.remove(ReplicaId(away), changed, soon()).await.unwrap();
    cluster.wait("the change is committed", committed).await;
    assert_eq!(group.remove(ReplicaId(away), changed, soon()).await, Ok(removed), "repeated call");
    assert!(!group.status().is_member(ReplicaId(away)));
    let follower = stays.iter().copied().find(|id| *id != leader).unwrap();
    let elsewhere = cluster.group(follower).remove(ReplicaId(4), removed, soon()).await;
    assert_eq!(elsewhere, Err(MembershipError::NotLeader { leader: Some(ReplicaId(leader)) }));
    cluster.stop(away).await;
    cluster.write("after ").await;
    cluster.converge("before after ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_stays_available_when_its_leader_is_removed() {
    let mut cluster = Cluster::new(Kind::Memory, 3).await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader).clone();
    group.remove(ReplicaId(leader), expect(&cluster, leader), soon()).await.unwrap();
    let started = Instant::now();
    cluster.write_except(leader, "after ").await;
    assert!(started.elapsed() < Duration::from_secs(15), "{:?}", started.elapsed());
    drop(group);
    cluster.stop(leader).await;
    cluster.converge("after ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_without_a_majority_returns_by_its_deadline() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    let leader = cluster.leader().await;
    cluster.net.cut_off(leader);
    let deadline = Instant::now() + Duration::from_millis(300);
    let initial = expect(&cluster, leader);
    let changed = cluster.group(leader).add_learner(ReplicaId(4), initial, deadline).await;
    assert!(matches!(changed, Err(MembershipError::Unknown(_))), "{changed:?}");
    assert!(!cluster.group(leader).status().membership_committed);
    let again =
        cluster.group(leader).add_learner(ReplicaId(5), initial, deadline + Duration::from_secs(9)).await;
    assert!(
        matches!(
            again,
            Err(MembershipError::Changed { .. }
                | MembershipError::InProgress
                | MembershipError::NotLeader { .. })
        ),
        "{again:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_handed_over() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    let old = cluster.leader().await;
    let new = old % 3 + 1;
    cluster
        .wait("the target has responded", |c| {
            c.group(old).status().answered.iter().any(|(id, _)| *id == ReplicaId(new))
        })
        .await;
    assert_eq!(cluster.group(old).transfer_leader(ReplicaId(new), soon()).await, Ok(true));
    assert_eq!(cluster.leader().await, new);
    cluster.write("after ").await;
    cluster.converge("before after ").await;

    cluster.wait("all followers have responded", |c| c.group(new).status().answered.len() == 2).await;
    assert_eq!(cluster.group(new).step_down(soon()).await, Ok(true));
    assert_ne!(cluster.leader().await, new);
    let nobody = cluster.group(cluster.leader().await).transfer_leader(ReplicaId(9), soon()).await;
    assert!(matches!(nobody, Err(MembershipError::NotReady(_))), "{nobody:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_accepts_writes_after_a_failed_transfer() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    let old = cluster.leader().await;
    let new = old % 3 + 1;
    cluster.wait("all followers have responded", |c| c.group(old).status().answered.len() == 2).await;
    // Drop everything that the target sends, including its vote requests. The old leader does not notice that the
    // target is disconnected.
    for other in 1..=3 {
        cluster.net.cut_one_way(new, other);
    }
    assert_eq!(cluster.group(old).transfer_leader(ReplicaId(new), soon()).await, Ok(false));
    let deadline = soon();
    cluster.net.heal();
    cluster.write("after ").await;
    assert!(Instant::now() < deadline);
    cluster.converge("before after ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_can_deliver_no_entries_is_replaced_by_a_transfer() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    cluster.converge("before ").await;
    let old = cluster.leader().await;
    *cluster.net.loses_appends.lock() = Some(old);
    let stuck = cluster.group(old).propose("lost ".into(), Instant::now() + Duration::from_secs(1)).await;
    assert!(stuck.is_err());
    cluster.group(old).step_down(soon()).await.unwrap();
    assert!(!cluster.group(old).leads());
    cluster.write_except(old, "after ").await;
    cluster.converge("before after ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_loses_its_majority_right_after_its_election_is_not_live_for_long() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    cluster.net.silences_leaders.store(true, Ordering::SeqCst);
    let mut elected = 0;
    let cut_off_new_leader = |cluster: &Cluster| {
        let is_new = |status: &Status| status.role == Role::Leader && status.quorum_acked.is_none();
        let Some((id, _)) = cluster.statuses().into_iter().find(|(_, status)| is_new(status)) else {
            return false;
        };
        cluster.net.cut_off(id);
        elected = id;
        true
    };
    cluster.wait("a new leader is elected", cut_off_new_leader).await;
    let group = cluster.group(elected);
    cluster.wait("it no longer counts as live", |_| group.live_leader().is_none()).await;
    assert_eq!(group.status().live_leader(), None);
}

/// Retention settings that keep no log entries for other replicas.
const NONE: Retention = Retention { tail_bytes: 0, lag_bytes: 0, snapshot_bytes: 0 };

async fn behind_a_purge(kind: Kind) {
    let mut cluster = Cluster::new(kind, 3).await;
    cluster.write("a ").await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    cluster.stop(away).await;
    cluster.write("b ").await;
    // The stopped replica is still a member, so the entries that it lacks are kept.
    cluster.nodes[&leader].checkpoint().await;
    let lacks = cluster.group(leader).status().matched(ReplicaId(away));
    sleep(Duration::from_millis(300)).await;
    let purged = cluster.nodes[&leader].log().purged();
    assert!(
        purged.is_none_or(|purged| purged.index <= lacks),
        "purged up to {purged:?}, but the replica lacks the entries after {lacks}"
    );

    cluster.group(leader).set_retention(NONE);
    cluster.write("c ").await;
    cluster.nodes[&leader].checkpoint().await;
    let applied = cluster.group(leader).status().applied.unwrap();
    cluster.wait("the log is purged", |c| c.nodes[&leader].log().purged() == Some(applied)).await;

    cluster.start(away).await;
    cluster.wait_until_applied(away, "a b c ").await;
    let metrics = &cluster.nodes[&away].metrics;
    assert_eq!(metrics.snapshots_installed.get(), 1);
    assert!(metrics.snapshot_records_received.get() > 0);
    cluster
        .wait("the log starts after the snapshot", |c| c.nodes[&away].log().purged() >= Some(applied))
        .await;
    cluster
        .wait("the sender counts the snapshot", |c| c.nodes[&leader].metrics.snapshots_sent.get() == 1)
        .await;
    cluster.write("d ").await;
    cluster.converge("a b c d ").await;
    // Check that an installed snapshot survives a restart without a checkpoint.
    cluster.stop(away).await;
    cluster.start(away).await;
    cluster.converge("a b c d ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_a_purge_gets_a_snapshot_on_fjall() {
    behind_a_purge(Kind::Fjall).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_a_purge_gets_a_snapshot_on_sled() {
    behind_a_purge(Kind::Sled).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_from_a_newer_version_stops_the_replica_without_a_quarantine() {
    let mut cluster = Cluster::new(Kind::Fjall, 3).await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    cluster.stop(away).await;
    cluster.write(NEWER).await;
    cluster.group(leader).set_retention(NONE);
    cluster.nodes[&leader].checkpoint().await;
    let applied = cluster.group(leader).status().applied;
    cluster.wait("the log is purged", |c| c.nodes[&leader].log().purged() == applied).await;
    cluster.start(away).await;
    let why = cluster.group(away).stopped().await;
    assert!(why.contains("start the newer version"), "{why}");
    assert_eq!(cluster.group(away).condition().stop_reason(), None);
    assert!(!cluster.nodes[&away].disk.store.has_damage().unwrap());
}

async fn interrupted_snapshot(kind: Kind) {
    let mut cluster = Cluster::new(kind, 3).await;
    cluster.write("a ").await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    cluster.stop(away).await;
    let bulk = format!("#{}", "x".repeat(200_000));
    for _ in 0..12 {
        cluster.write(&bulk).await;
    }
    cluster.group(leader).set_retention(NONE);
    cluster.nodes[&leader].checkpoint().await;
    let applied = cluster.group(leader).status().applied;
    cluster.wait("the log is purged", |c| c.nodes[&leader].log().purged() == applied).await;

    // Deliver only the start of the snapshot and two chunks.
    cluster.net.limit_snapshot_parts(Some(3));
    cluster.start(away).await;
    cluster
        .wait("two chunks have arrived", |c| c.nodes[&away].metrics.snapshot_records_received.get() >= 4)
        .await;
    let lost = |c: &Cluster| c.net.lost_snapshot_parts.load(Ordering::SeqCst) > 0;
    cluster.wait("the next chunk is lost", lost).await;
    cluster.write("b ").await;
    assert_eq!(cluster.nodes[&away].metrics.snapshots_installed.get(), 0);
    cluster.net.limit_snapshot_parts(None);
    cluster.wait_until_applied(away, "a b ").await;
    let metrics = &cluster.nodes[&away].metrics;
    assert_eq!((metrics.snapshots_installed.get(), metrics.snapshots_abandoned.get()), (1, 1));
    // Check that the records of the aborted transfer are deleted, and only the keyspace in use remains.
    let engine = cluster.nodes[&away].disk.store.engine().clone();
    cluster.nodes[&away].checkpoint().await;
    let deadline = soon();
    loop {
        let view = engine.view().unwrap();
        let range = rushkv_storage::prefix_range(b"d");
        let keys: Vec<_> =
            view.scan(range, rushkv_storage::Order::Ascending).map(|pair| pair.unwrap().0).collect();
        let keyspaces: std::collections::BTreeSet<_> = keys.iter().map(|key| keyspace_of(key)).collect();
        if keyspaces.len() == 1 {
            assert_eq!(keys.len(), 13);
            return;
        }
        assert!(Instant::now() < deadline, "{} keyspaces", keyspaces.len());
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_snapshot_is_sent_again_on_fjall() {
    interrupted_snapshot(Kind::Fjall).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_snapshot_is_sent_again_on_sled() {
    interrupted_snapshot(Kind::Sled).await;
}

/// Sends a part of a snapshot to replica `to`, in the name of the leader with this vote.
async fn send_part(
    cluster: &Cluster,
    vote: Vote,
    to: u64,
    part: SnapshotRequest,
) -> Result<SnapshotAnswer, String> {
    let route = Route { group: GROUP, from: ReplicaId(vote.leader_id.voted_for), to: ReplicaId(to) };
    let answer = cluster.group(to).receive(route, Class::Snapshot, encode_snapshot(&part)).await?;
    Ok(decode_snapshot_answer(answer).unwrap())
}

fn begin(vote: Vote, last: LogId) -> SnapshotRequest {
    let meta = SnapshotMeta { last_log_id: Some(raft_log_id(last)), last_membership: Default::default() };
    SnapshotRequest::Begin { session: 1, vote, meta }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_contradicts_committed_entries_is_rejected() {
    let cluster = Cluster::new(Kind::Memory, 1).await;
    cluster.write("a ").await;
    let term = cluster.group(1).status().term;
    let liar = Vote::new_committed(term + 1, 2);
    // The replica commits another entry at this index while the snapshot arrives.
    let last = LogId { term: term + 1, index: cluster.nodes[&1].log().last().unwrap().index + 1 };
    assert_eq!(send_part(&cluster, liar, 1, begin(liar, last)).await, Ok(SnapshotAnswer::Accepted));
    cluster.write("b ").await;
    let end = send_part(&cluster, liar, 1, SnapshotRequest::End { session: 1, messages: 0 }).await;
    assert!(end.unwrap_err().contains("contradicts"));
    cluster.converge("a b ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_a_replica_has_is_not_transferred_again() {
    let cluster = Cluster::new(Kind::Memory, 1).await;
    cluster.write("a ").await;
    cluster.wait("the status shows an applied entry", |c| c.group(1).leads()).await;
    let status = cluster.group(1).status();
    let (vote, applied) = (Vote::new_committed(status.term, 1), status.applied.unwrap());
    assert_eq!(send_part(&cluster, vote, 1, begin(vote, applied)).await, Ok(SnapshotAnswer::Ended(vote)));
    let later = LogId { index: applied.index + 10, ..applied };
    assert_eq!(send_part(&cluster, vote, 1, begin(vote, later)).await, Ok(SnapshotAnswer::Accepted));
}
