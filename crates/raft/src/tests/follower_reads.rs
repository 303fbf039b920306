//! Tests of linearizable reads on followers.

use std::time::Duration;

use rushkv_storage::Kind;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, soon};
use super::storage_suite::content;
use crate::ReadError;

async fn read(cluster: &Cluster, id: u64) -> Result<String, ReadError> {
    cluster.group(id).read_as_follower(soon()).await.map(|keyspace| content(&keyspace))
}

/// On a busy machine, a follower may rightly give up.
async fn read_patiently(cluster: &Cluster, id: u64) -> String {
    let deadline = soon();
    loop {
        let result = match cluster.group(id).leads() {
            true => cluster.group(id).read(soon()).await.map(|keyspace| content(&keyspace)),
            false => read(cluster, id).await,
        };
        match result {
            Ok(found) => return found,
            Err(error) => assert!(Instant::now() < deadline, "r{id}: {error}"),
        }
        sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_reads_each_acknowledged_write() {
    for count in [3, 5] {
        let cluster = Cluster::new(Kind::Memory, count).await;
        // With this many, the leader holds back its news of commits.
        for written in 1..=80 {
            cluster.write("x").await;
            assert_eq!(read_patiently(&cluster, written % count + 1).await.len() as u64, written);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_lacks_entries_refuses_until_it_has_them() {
    let cluster = Cluster::new(Kind::Memory, 3).await;
    cluster.write("before ").await;
    cluster.converge("before ").await;
    let behind = cluster.leader().await % 3 + 1;
    cluster.net.cut_one_way(cluster.leader().await, behind);
    cluster.write_except(behind, "after ").await;
    read(&cluster, behind).await.unwrap_err();
    read(&cluster, behind).await.unwrap_err();
    cluster.net.heal();
    assert_eq!(read_patiently(&cluster, behind).await, "before after ");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_leader_and_its_last_follower_serve_nothing() {
    let cluster = Cluster::new(Kind::Memory, 5).await;
    cluster.write("before ").await;
    cluster.converge("before ").await;
    let old = cluster.leader().await;
    let loyal = old % 5 + 1;
    for other in (1..=5).filter(|id| ![old, loyal].contains(id)) {
        for id in [old, loyal] {
            cluster.net.cut_one_way(id, other);
            cluster.net.cut_one_way(other, id);
        }
    }
    cluster.write_except(old, "after ").await;
    read(&cluster, loyal).await.unwrap_err();
    cluster.net.heal();
    assert_eq!(read_patiently(&cluster, loyal).await, "before after ");
}
