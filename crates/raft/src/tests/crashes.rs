//! Tests in which one of three replicas crashes. If its disk is stalled at that moment, the replica restarts from a
//! copy of the disk that was made before the stall.

use std::sync::Arc;
use std::time::Duration;

use rushkv_base::types::ReplicaId;
use rushkv_storage::Kind;
use tokio::time::sleep;

use super::cluster::*;
use super::stalled_disk::*;
use crate::*;

/// The file systems of the replicas, indexed by replica id. Dropping this value ends all stalls. It is dropped before
/// the cluster, even if a test fails, because a stalled log can't be closed.
struct Disks(Vec<Stalling>);

impl Disks {
    fn stall(&self, id: u64, stalled: bool) {
        self.0[id as usize].stall(stalled);
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        self.0.iter().for_each(|disk| disk.stall(false));
    }
}

/// Starts three replicas whose logs can be stalled.
async fn stalling(kind: Kind) -> (Cluster, Disks) {
    let mut cluster = Cluster::empty(kind);
    let disks = Disks((0..4).map(|_| Stalling::default()).collect());
    for id in 1..=3 {
        let dir = cluster.path(id);
        std::fs::create_dir_all(&dir).unwrap();
        cluster.start_on(id, open_stalling(&dir, kind, &disks.0[id as usize])).await;
    }
    cluster.bootstrap(3).await;
    (cluster, disks)
}

/// Checks invariant 1: if a leader restarts immediately and has lost entries that it had already sent to a follower, it
/// must not use their log ids again.
async fn leader_killed_between_submit_and_fsync(kind: Kind) {
    let (mut cluster, disks) = stalling(kind).await;
    cluster.write("acknowledged ").await;
    cluster.converge("acknowledged ").await;
    let old = cluster.leader().await;
    let (one, other) = (old % 3 + 1, (old + 1) % 3 + 1);
    let term = cluster.group(old).status().term;
    let left = cluster.path(100 + old);
    copy(&cluster.path(old), &left);

    // Write an entry that reaches the disk of one follower, but no other disk.
    disks.stall(old, true);
    cluster.net.cut_one_way(old, other);
    let before = cluster.nodes[&one].log().last();
    let submitted = tokio::spawn({
        let group = cluster.group(old).clone();
        async move { group.propose("submitted ".into(), soon()).await }
    });
    cluster.wait("the follower has it", |c| c.nodes[&one].log().last() > before).await;
    let id = cluster.nodes[&one].log().last().unwrap();
    assert_eq!(id.term, term);
    assert!(!submitted.is_finished(), "acknowledged with the entry on only one disk");
    cluster.kill(old);
    cluster.net.heal();
    cluster.start_in(old, &left).await;

    let led_again = cluster.group(old).status();
    assert!(led_again.role != Role::Leader || led_again.term > term, "{led_again:?}");
    cluster.write("after ").await;
    let leader = cluster.leader().await;
    assert!(cluster.group(leader).status().term > term);
    let keyspace = cluster.group(leader).read(soon()).await.unwrap();
    let content = super::storage_suite::content(&keyspace);
    assert!(
        ["acknowledged after ", "acknowledged submitted after "].contains(&content.as_str()),
        "{content}"
    );
    cluster.converge(&content).await;
    // Check that all replicas have the same log.
    for index in 0..=cluster.group(leader).status().last_index {
        let ids: Vec<_> = cluster.nodes.values().map(|node| node.log().id_at(index)).collect();
        assert!(ids.iter().all(|id| *id == ids[0]), "{index}: {ids:?}");
    }
    disks.stall(old, false);
    submitted.abort();
    for killed in &cluster.killed {
        killed.group.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_killed_between_submit_and_fsync_on_fjall() {
    leader_killed_between_submit_and_fsync(Kind::Fjall).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_killed_between_submit_and_fsync_on_sled() {
    leader_killed_between_submit_and_fsync(Kind::Sled).await;
}

/// Checks invariant 20. The followers alone commit the entry, but the leader can't apply it before its own fsync.
#[tokio::test(flavor = "multi_thread")]
async fn no_follower_applies_an_entry_before_its_leader() {
    let (cluster, disks) = stalling(Kind::Memory).await;
    cluster.write("before ").await;
    cluster.converge("before ").await;
    let leader = cluster.group(cluster.leader().await).clone();
    let before = leader.status();
    disks.stall(leader.key().replica.0, true);
    let submitted = tokio::spawn({
        let leader = leader.clone();
        async move { leader.propose("after ".into(), soon()).await }
    });
    // On a very busy machine, there can be an election instead.
    let is_deposed = |c: &Cluster| c.statuses().iter().any(|(_, status)| status.term > before.term);
    cluster
        .wait("the entry is committed", |c| leader.status().committed > before.committed || is_deposed(c))
        .await;
    sleep(Duration::from_millis(200)).await;
    let applied = Vec::from_iter(cluster.statuses().into_iter().map(|(_, status)| status.applied));
    assert!(applied.iter().all(|id| *id <= before.committed) || is_deposed(&cluster), "{applied:?}");
    disks.stall(leader.key().replica.0, false);
    if submitted.await.unwrap().is_ok() {
        cluster.converge("before after ").await;
    }
}

async fn follower_killed_with_an_unfsynced_tail(kind: Kind) {
    let (mut cluster, disks) = stalling(kind).await;
    cluster.write("acknowledged ").await;
    cluster.converge("acknowledged ").await;
    let leader = cluster.leader().await;
    let (stalls, away) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.kill(away);
    let left = cluster.path(100 + stalls);
    copy(&cluster.path(stalls), &left);

    disks.stall(stalls, true);
    let before = cluster.nodes[&stalls].log().last();
    let submitted = tokio::spawn({
        let group = cluster.group(leader).clone();
        async move { group.propose("submitted ".into(), soon()).await }
    });
    cluster.wait("the follower has it in memory", |c| c.nodes[&stalls].log().last() > before).await;
    sleep(Duration::from_millis(100)).await;
    assert!(!submitted.is_finished(), "acknowledged before the follower's fsync");
    cluster.kill(stalls);
    cluster.start_in(stalls, &left).await;
    // If the same leader is elected again, the submitted entry is committed, because it is on the leader's disk.
    cluster.write("after ").await;
    let outcome = submitted.await.unwrap();
    let now = cluster.leader().await;
    let keyspace = cluster.group(now).read(soon()).await.unwrap();
    let content = super::storage_suite::content(&keyspace);
    match outcome {
        Ok(_) => assert_eq!(content, "acknowledged submitted after "),
        Err(error) => {
            assert!(matches!(error, ProposeError::Unknown(_)), "{error}");
            assert!(
                content == "acknowledged after " || content == "acknowledged submitted after ",
                "{content}"
            );
        }
    }
    cluster.converge(&content).await;
    disks.stall(stalls, false);
    for killed in &cluster.killed {
        killed.group.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_killed_with_an_unfsynced_tail_on_fjall() {
    follower_killed_with_an_unfsynced_tail(Kind::Fjall).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_killed_with_an_unfsynced_tail_on_sled() {
    follower_killed_with_an_unfsynced_tail(Kind::Sled).await;
}

/// Simulates a crash after the engine has switched to a snapshot, but before the log was purged up to the snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_installation_is_completed_at_the_next_start() {
    let mut cluster = Cluster::new(Kind::Fjall, 3).await;
    cluster.write("a ").await;
    cluster.converge("a ").await;
    let leader = cluster.leader().await;
    let away = leader % 3 + 1;
    cluster.stop(away).await;
    // Save the log from before the snapshot. Later, the test combines it with the engine's files from after the
    // snapshot.
    let left = cluster.path(100 + away);
    let lost = cluster.path(200 + away);
    for copied in [&left, &lost] {
        copy(&cluster.path(away).join("wal"), &copied.join("wal"));
    }
    cluster.group(leader).set_retention(crate::log::retention::Retention {
        tail_bytes: 0,
        lag_bytes: 0,
        snapshot_bytes: 0,
    });
    cluster.write("b ").await;
    cluster.nodes[&leader].checkpoint().await;
    let applied = cluster.group(leader).status().applied;
    cluster.wait("the log is purged", |c| c.nodes[&leader].log().purged() == applied).await;
    cluster.start(away).await;
    cluster.wait_until_applied(away, "a b ").await;
    assert_eq!(cluster.nodes[&away].metrics.snapshots_installed.get(), 1);
    // Wait until the leader knows that the replica has the snapshot. Otherwise, the leader would send the snapshot
    // again.
    let at = applied.unwrap().index;
    cluster
        .wait("the leader knows about the snapshot", |c| {
            c.group(leader).status().matched(ReplicaId(away)) >= at
        })
        .await;
    cluster.stop(away).await;
    copy(&cluster.path(away).join("engine"), &left.join("engine"));

    cluster.start_in(away, &left).await;
    assert_eq!(cluster.nodes[&away].log().purged(), applied);
    cluster.write("c ").await;
    cluster.converge("a b c ").await;
    assert_eq!(
        cluster.nodes[&away].metrics.snapshots_installed.get(),
        0,
        "the snapshot was already installed"
    );

    // Combine the same log with an engine that has applied more entries. The log must now be reported as incomplete.
    cluster.stop(away).await;
    copy(&left.join("engine"), &lost.join("engine"));
    let disk = super::storage_suite::open(&lost, Kind::Fjall, false);
    let metrics = Metrics::register(&prometheus::Registry::new()).unwrap();
    let (store, log) = (disk.store.clone(), disk.wal.log(key(away)));
    let opened = Group::open(
        key(away),
        store,
        log,
        super::storage_suite::Journal::default(),
        &metrics,
        Arc::new(NoPeers),
    );
    let error = opened.await.unwrap_err().to_string();
    assert!(error.contains("the log is incomplete"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quarantined_replica_does_not_respond() {
    let mut cluster = Cluster::new(Kind::Fjall, 3).await;
    cluster.write("a ").await;
    cluster.converge("a ").await;
    let away = cluster.leader().await % 3 + 1;
    cluster.nodes[&away].disk.store.mark_damaged(key(away), "a test").unwrap();
    cluster.stop(away).await;
    cluster.start(away).await;
    let other = cluster.leader_except(away).await;
    let route = Route { group: GROUP, from: ReplicaId(other), to: ReplicaId(away) };
    let answer = cluster.group(away).receive(route, Class::Control, crate::encode_report_request()).await;
    assert!(answer.unwrap_err().contains("a test"));
    cluster.write_except(away, "b ").await;
    cluster.wait_until_applied(other, "a b ").await;
    assert_eq!(cluster.group(away).status().applied, None, "the quarantined replica is running");
}
