//! Tests how nodes forward calls to the leaders of partitions. Generated gRPC clients depend on this, because they send
//! all calls to the node that they are connected to.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rushkv::error::{Happened, from_status};
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::{OverviewRequest, Partition, Replica, ReplicaRole};
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, get, put};
use rushkv_testkit::http::Http;

/// Number of clients that write at the same time. Nodes open a pipeline after the first few calls.
const WRITERS: usize = 32;

/// Number of times that the leader of some partitions is killed, and how long it stays down.
const KILLS: usize = 3;
const DOWN_FOR: Duration = Duration::from_millis(500);

/// Every acknowledged write must be present, and every write that was reported as having no effect must be absent.
#[tokio::test(flavor = "multi_thread")]
async fn outcomes_are_correct_when_connections_break_under_load() {
    let mut cluster = Cluster::start(3, "fjall").await;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (channel, stop) = (cluster.nodes[0].channel(), stop.clone());
            tokio::spawn(async move {
                let mut writes = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let key = format!("{writer}-{}", writes.len());
                    let written = put(&channel, &key, "v").await;
                    let outcome =
                        written.map_err(|status| from_status(&status, Happened::Unknown).happened());
                    writes.push((key, outcome));
                }
                writes
            })
        })
        .collect();
    for _ in 0..KILLS {
        cluster.wait_until_leading(1).await;
        cluster.nodes[1].kill();
        tokio::time::sleep(DOWN_FOR).await;
        cluster.nodes[1].start();
        cluster.wait_until_serving().await;
    }
    stop.store(true, Ordering::Relaxed);
    let (mut acknowledged, mut failed) = (0, 0);
    for writer in writers {
        for (key, outcome) in writer.await.unwrap() {
            match outcome {
                Ok(()) => {
                    acknowledged += 1;
                    let found = get(&cluster.nodes[0].channel(), &key).await.unwrap();
                    assert!(found.is_some(), "acknowledged write {key} is lost");
                }
                Err(Happened::No) => {
                    failed += 1;
                    let found = get(&cluster.nodes[0].channel(), &key).await.unwrap();
                    assert_eq!(found, None, "{key} was written, but was reported as not written");
                }
                Err(Happened::Unknown) => {}
            }
        }
    }
    println!("{acknowledged} acknowledged, {failed} failed without effect");
    assert!(acknowledged > 0);
}

/// When two of five nodes hang, a partition with replicas on both of them can't commit writes. Its leader also leads a
/// healthy partition.
#[tokio::test(flavor = "multi_thread")]
async fn a_stuck_partition_does_not_delay_a_healthy_one() {
    let cluster =
        Cluster::start_with(Vec::new(), 5, "fjall", |node| node.env("RUSHKV__CLUSTER__PARTITIONS", "16"));
    let cluster = cluster.await;
    let keys = cluster.keys_of_all_partitions().await;
    let partitions = wait_for_voters(&cluster).await;
    let followers = |partition: &Partition| -> BTreeSet<String> {
        let nodes = partition.replicas.iter().map(|replica| replica.node.clone());
        nodes.filter(|node| *node != partition.leader).collect()
    };
    let pairs = partitions.iter().flat_map(|stuck| partitions.iter().map(move |healthy| (stuck, healthy)));
    let (stuck, healthy) = pairs
        .filter(|(stuck, healthy)| stuck.leader == healthy.leader)
        .find(|(stuck, healthy)| followers(stuck) != followers(healthy))
        .expect("some node leads two partitions with different followers");
    let hung = followers(stuck);
    let entry = cluster.nodes.iter().find(|node| node.name != stuck.leader && !hung.contains(&node.name));
    let channel = entry.expect("two nodes have no replica of the partition").channel();
    let key = |partition: &Partition| keys[partition.id as usize].clone();
    let (stuck, healthy) = (key(stuck), key(healthy));
    for _ in 0..WRITERS {
        put(&channel, &healthy, "before").await.unwrap();
    }

    let hung: Vec<_> = cluster.nodes.iter().filter(|node| hung.contains(&node.name)).collect();
    hung.iter().for_each(|node| node.pause());
    let waiting: Vec<_> = (0..500)
        .map(|_| {
            let (channel, stuck) = (channel.clone(), stuck.clone());
            tokio::spawn(async move { put(&channel, &stuck, "v").await })
        })
        .collect();
    let started = Instant::now();
    for _ in 0..WRITERS {
        put(&channel, &healthy, "after").await.unwrap();
    }
    let took = started.elapsed();
    let still_waiting = waiting.iter().filter(|write| !write.is_finished()).count();
    println!("{WRITERS} writes took {took:?} while {still_waiting} writes were waiting");
    assert!(still_waiting > 0, "the partition was not stuck");
    hung.iter().for_each(|node| node.resume());
    for write in waiting {
        // The outcome depends on whether the partition recovers before the deadline.
        let _ = write.await.unwrap();
    }
}

/// Waits until every partition has three voters, and returns the partitions. New replicas start as learners.
async fn wait_for_voters(cluster: &Cluster) -> Vec<Partition> {
    let mut client = ClusterClient::new(cluster.nodes[0].channel());
    let started = Instant::now();
    loop {
        let response = client.overview(OverviewRequest {}).await.unwrap();
        let partitions = response.into_inner().partitions;
        let is_voter =
            |replica: &Replica| matches!(replica.role(), ReplicaRole::Leader | ReplicaRole::Follower);
        let is_complete =
            |partition: &Partition| partition.replicas.iter().filter(|one| is_voter(one)).count() == 3;
        if partitions.iter().all(is_complete) {
            return partitions;
        }
        assert!(started.elapsed() < WAIT_MAX, "replicas do not become voters: {partitions:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_repeats_the_writes_of_http_clients_exactly_once() {
    let mut cluster = Cluster::start(3, "fjall").await;
    cluster.wait_until_leading(1).await;
    let (http, stop) = (Http::new(cluster.nodes[0].address(), false), AtomicBool::new(false));
    let (progress, mut highest_sum) = tokio::sync::watch::channel(0);
    let count = async |writer: usize| {
        let add = |tag| format!(r#"{{"add":{{"key":"{tag}{writer}","delta":1}}}}"#);
        let (route, body, additions) = match writer % 3 {
            0 => (format!("add/{writer}"), String::new(), 1),
            1 => ("txn".into(), format!(r#"{{"then":[{}]}}"#, add("a")), 1),
            _ => (
                "batch-write".into(),
                format!(r#"{{"operations":[{}]}}"#, ["a", "b", "c"].map(add).join(",")),
                3,
            ),
        };
        for sum in (1_u32..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let reply = http.call(&format!("POST /v1/{route}?timeout=60s"), &body).await.json().to_string();
            assert_eq!(reply.matches(&format!(r#""value":{sum},"#)).count(), additions, "{sum}: {reply}");
            progress.send_modify(|highest| *highest = sum.max(*highest));
        }
    };
    let kill = async {
        tokio::time::timeout(WAIT_MAX, highest_sum.wait_for(|sum| *sum >= 10)).await.unwrap().unwrap();
        cluster.nodes[1].kill();
        stop.store(true, Ordering::Relaxed);
    };
    tokio::join!(futures_util::future::join_all((0..WRITERS).map(count)), kill);
}
