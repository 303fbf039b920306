//! Tests a cluster of three real processes. Any node must serve any key. No acknowledged write may be lost when one
//! node or all nodes are killed, or when nodes join and leave under load. `RUSHKV_KILLS` sets the number of kills per
//! engine.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use prost::Message as _;
use rushkv::error::{Reason, Refusal};
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::txn_operation::Operation;
use rushkv::proto::v1::{AddRequest, GetRequest, InfoResponse, LeaveRequest, TxnOperation, TxnRequest};
use rushkv_testkit::bootstrap::wait_for_log;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, get, info, put_until_known};
use rushkv_testkit::failover::{PauseLimits, kill_all_nodes, kill_one_at_a_time, rolling_restart};
use rushkv_testkit::load::Load;
use rushkv_testkit::peer::Peer;
use rushkv_testkit::process::Daemon;
use tonic::transport::Channel;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

fn kills(default: usize) -> usize {
    std::env::var("RUSHKV_KILLS").map_or(default, |kills| kills.parse().expect("RUSHKV_KILLS is a number"))
}

/// Limits for a machine that is building and testing at the same time. `cluster_long.rs` checks the documented limits.
const PAUSE_LIMITS: PauseLimits =
    PauseLimits { median: Duration::from_secs(10), worst: Duration::from_secs(10) };

async fn serve_any_key(engine: &'static str) {
    let cluster = Cluster::start(3, engine).await;
    let channels = cluster.channels();
    for key in 0..40 {
        let key = format!("k{key}");
        put_until_known(&channels[0], &key, &format!("v-{key}")).await.unwrap();
        for channel in &channels {
            assert_eq!(get(channel, &key).await.unwrap(), Some(format!("v-{key}")));
        }
    }
    serve_large_values(&channels).await;
    write_and_return_large_values(&channels).await;
    let started = Instant::now();
    for channel in &channels {
        loop {
            let response = info(channel.clone()).await;
            let fits = |response: &InfoResponse| {
                (response.node_count, response.partitions_with_leader, response.problems.len()) == (3, 8, 0)
            };
            if response.as_ref().is_ok_and(fits) {
                break;
            }
            // Retry, because a peer may respond slowly or a leader may be changing.
            assert!(started.elapsed() < WAIT_MAX, "{response:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// The leader refuses a response that exceeds its allowance, and the node that has forwarded the read hides that.
async fn serve_large_values(channels: &[Channel]) {
    let value = "v".repeat(500_000);
    put_until_known(&channels[0], "large", &value).await.unwrap();
    let cluster_id = info(channels[0].clone()).await.unwrap().cluster_id;
    let get_in_txn = Operation::Get(GetRequest { key: "large".into(), ..Default::default() });
    let txn = TxnRequest { then: vec![TxnOperation { operation: Some(get_in_txn) }], ..Default::default() };

    for channel in channels {
        let gets = join_all((0..12).map(|_| get(channel, "large")));
        let txns = join_all((0..12).map(|_| async { KvClient::new(channel.clone()).txn(txn.clone()).await }));
        let (gets, txns) = tokio::join!(gets, txns);
        for found in gets {
            assert!(found.unwrap().as_ref() == Some(&value));
        }
        for response in txns {
            assert!(response.unwrap().get_ref().encoded_len() > value.len());
        }
    }
    // A follower may not have the value yet, but the leader does.
    let reads = channels.iter().map(async |channel| {
        let mut peer = Peer::new(channel.clone(), &cluster_id);
        peer.header.allowance.0 = 4096;
        peer.get_stale("large").await
    });
    let refusals: Vec<_> = join_all(reads).await.into_iter().filter_map(Result::err).collect();
    assert!(!refusals.is_empty());
    for error in refusals {
        assert_eq!(error.reason, Reason::TooLarge, "{error}");
        assert!(matches!(error.refusal, Some(Refusal::NeedsRoom { bytes }) if bytes >= value.len()));
    }
}

/// Transactions that exceed their allowance run again. Each must take effect once, and return all its results.
async fn write_and_return_large_values(channels: &[Channel]) {
    const PER_NODE: usize = 12;
    put_until_known(&channels[0], "{t}large", &"v".repeat(500_000)).await.unwrap();
    for counter in ["{t}same-tag", "other-tag"] {
        let add = Operation::Add(AddRequest { key: counter.into(), delta: 1, ..Default::default() });
        let read = Operation::Get(GetRequest { key: "{t}large".into(), ..Default::default() });
        let then = [add, read].map(|operation| TxnOperation { operation: Some(operation) }).to_vec();
        for (node, channel) in channels.iter().enumerate() {
            let txns = (0..PER_NODE).map(|number| {
                let mut txn = TxnRequest { then: then.clone(), ..Default::default() };
                // Every other one has a request id, under which its refusal must not be remembered.
                if number % 2 == 1 {
                    txn.request_id = format!("{counter:.8}{node:04}{number:04}").into();
                    txn.known_revision = 1;
                }
                async { KvClient::new(channel.clone()).txn(txn).await }
            });
            for response in join_all(txns).await {
                assert!(response.unwrap().get_ref().encoded_len() > 500_000);
            }
        }
        let expected = (PER_NODE * channels.len()).to_string();
        assert_eq!(get(&channels[0], counter).await.unwrap(), Some(expected));
    }
}

/// Grows the cluster from 1 to 3 and 4 nodes under load, then removes the first member.
async fn change_members_under_load(engine: &'static str) {
    let mut cluster = Cluster::start(1, engine).await;
    let mut load = Load::new("members", 8);
    for _ in 0..3 {
        load.run_on(&cluster.channels());
        load.advance(3).await;
        cluster.grow().await;
        load.stop().await;
        load.verify(&[cluster.nodes.last().expect("the cluster has a node").channel()]).await;
    }
    cluster.wait_for_members(3, &["node1", "node2", "node3", "node4"], |replicas| replicas == 6).await;

    let channels: Vec<Channel> = (1..4).map(|at| cluster.nodes[at].channel()).collect();
    load.run_on(&channels);
    load.advance(3).await;
    for _ in 0..2 {
        // Repeating the request has no effect.
        let mut client = ClusterClient::new(cluster.nodes[1].channel());
        client.leave(LeaveRequest { node: "node1".into() }).await.unwrap();
    }
    cluster.wait_for_members(2, &["node2", "node3", "node4"], |replicas| replicas == 8).await;
    load.stop().await;
    assert_eq!(cluster.nodes[0].stop(), Some(0), "{}", cluster.nodes[0].log());
    load.verify(&[cluster.nodes[3].channel()]).await;
}

/// How two of the three nodes fail.
#[derive(Debug, Clone, Copy)]
enum Outage {
    Killed,
    /// The processes are paused: their connections stay open, but they send nothing.
    Paused,
}

/// Returns the status of `/livez` and of `/readyz`, the reason why the node is not ready, and the status that
/// `grpc.health.v1` reports.
async fn probes(node: &Daemon) -> (u16, u16, String, ServingStatus) {
    let (live, _) = node.http("/livez").await;
    let (ready, why) = node.http("/readyz").await;
    let mut health = HealthClient::new(node.channel());
    let answer = health.check(HealthCheckRequest { service: String::new() }).await.unwrap();
    (live, ready, why, answer.into_inner().status())
}

/// Waits until all probes of a node report that it is ready, or not ready if `wanted` is false. The node must stay live
/// throughout. Returns the reason why the node is not ready.
async fn wait_for_readiness(cluster: &Cluster, at: usize, wanted: bool) -> String {
    let node = &cluster.nodes[at];
    let started = Instant::now();
    let expected = if wanted { (200, ServingStatus::Serving) } else { (503, ServingStatus::NotServing) };
    loop {
        let (live, ready, why, health) = probes(node).await;
        assert_eq!(
            live,
            200,
            "{}: the node must stay live, since a restart would not help:\n{}",
            node.name,
            node.log()
        );
        if (ready, health) == expected {
            println!("  {}: {ready} {health:?} after {:?}", node.name, started.elapsed());
            return why;
        }
        assert!(started.elapsed() < WAIT_MAX, "{ready} {health:?} {why}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// A node that can't reach the other two must reject calls in every partition, whether it was the leader or a follower,
/// and must not serve stale data. It stays live but not ready, and reports why, until the others return.
async fn a_node_without_a_majority(engine: &'static str, outage: Outage) {
    println!("{engine}, {outage:?}");
    let mut cluster = Cluster::start_with(Vec::new(), 3, engine, Daemon::with_http).await;
    let channels = cluster.channels();
    put_until_known(&channels[0], "k", "old").await.unwrap();
    for at in 0..3 {
        wait_for_readiness(&cluster, at, true).await;
    }
    for node in &mut cluster.nodes[1..] {
        match outage {
            Outage::Killed => node.kill(),
            Outage::Paused => node.pause(),
        }
    }
    // The node led some partitions and was a follower in the others. Now it must not report a leader for any of them.
    let isolated_at = Instant::now();
    loop {
        let response = info(channels[0].clone()).await.unwrap();
        if response.partitions_with_leader == 0 && response.leader.is_empty() && !response.problems.is_empty()
        {
            break;
        }
        assert!(
            isolated_at.elapsed() < WAIT_MAX,
            "the node does not notice that it is isolated: {response:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("  isolation detected after {:?}", isolated_at.elapsed());
    let why = wait_for_readiness(&cluster, 0, false).await;
    assert!(why.contains("GROUP0_WITHOUT_LEADER: the metadata group (group 0) has no leader"), "{why}");
    // Start some reads. They wait for a leader until they time out.
    let reads = (0..3).map(|key| {
        let channel = channels[0].clone();
        tokio::spawn(async move { get(&channel, &format!("k{key}")).await })
    });
    let reads: Vec<_> = reads.collect();
    // The node keeps starting elections. They must not change its status.
    let alone = Instant::now();
    while alone.elapsed() < Duration::from_secs(3) {
        let (live, ready, why, health) = probes(&cluster.nodes[0]).await;
        let seen = (live, ready, health);
        assert_eq!(seen, (200, 503, ServingStatus::NotServing), "{why}\n{}", cluster.nodes[0].log());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for read in reads {
        let answer = read.await.unwrap();
        assert!(answer.is_err(), "{answer:?}");
    }
    for node in &mut cluster.nodes[1..] {
        match outage {
            Outage::Killed => node.start(),
            Outage::Paused => node.resume(),
        }
    }
    cluster.wait_until_serving().await;
    for at in 0..3 {
        wait_for_readiness(&cluster, at, true).await;
    }
    assert_eq!(get(&channels[0], "k").await.unwrap().as_deref(), Some("old"), "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configured_setting_that_differs_is_logged_with_both_values() {
    let mut cluster = Cluster::start(1, "fjall").await;
    let (node, warning) = (&mut cluster.nodes[0], "cluster.replicas has no effect");
    assert_eq!(node.stop(), Some(0));
    assert!(!node.log().contains(warning), "{}", node.log());
    node.set("RUSHKV__CLUSTER__REPLICAS", Some("5"));
    node.start();
    wait_for_log(node, warning).await;
    let log = node.log().replace('"', "");
    let has_values = |line: &str| line.contains("configured=5") && line.contains("actual=3");
    assert!(log.lines().any(|line| line.contains(warning) && has_values(line)), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_killed_once_on_fjall() {
    kill_one_at_a_time("fjall", 1, PAUSE_LIMITS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_are_killed_once_on_sled() {
    kill_all_nodes("sled", 1).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_is_killed_under_load_on_sled() {
        kill_one_at_a_time("sled", kills(3), PAUSE_LIMITS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nodes_join_and_leave_under_load_on_fjall() {
        change_members_under_load("fjall").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn any_node_serves_any_key_on_sled() {
        serve_any_key("sled").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_nodes_are_killed_simultaneously_on_fjall() {
        kill_all_nodes("fjall", kills(2)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn planned_stop_transfers_leaderships_on_fjall() {
        rolling_restart("fjall", 6, PAUSE_LIMITS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn planned_stop_transfers_leaderships_on_sled() {
        rolling_restart("sled", 3, PAUSE_LIMITS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nodes_join_and_leave_under_load_on_sled() {
        change_members_under_load("sled").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_whose_majority_is_killed_is_live_and_not_ready_on_fjall() {
        a_node_without_a_majority("fjall", Outage::Killed).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_whose_majority_is_killed_is_live_and_not_ready_on_sled() {
        a_node_without_a_majority("sled", Outage::Killed).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_whose_majority_is_paused_is_live_and_not_ready_on_fjall() {
        a_node_without_a_majority("fjall", Outage::Paused).await;
    }

    /// Each node forwards more large gets than its budget holds, while it serves those of the others.
    #[tokio::test(flavor = "multi_thread")]
    async fn nodes_that_forward_large_gets_dont_block_each_other() {
        const CLIENTS: usize = 48;
        let prepare = |node: Daemon| node.env("RUSHKV__MEMORY", "256MiB");
        let cluster = Cluster::start_with(Vec::new(), 3, "fjall", prepare).await;
        let channels = cluster.channels();
        let keys = cluster.keys_of_all_partitions().await;
        let value = "v".repeat(1_000_000);
        for key in &keys {
            put_until_known(&channels[0], key, &value).await.unwrap();
        }
        let client = async |channel: &Channel, first| {
            for key in keys.iter().cycle().skip(first).take(16) {
                let mut request =
                    tonic::Request::new(GetRequest { key: key.clone().into(), ..Default::default() });
                // A deadlock lasts until the deadline, so this can be long enough for a slow machine.
                request.set_timeout(Duration::from_secs(30));
                let response = KvClient::new(channel.clone()).get(request).await.unwrap().into_inner();
                assert!(response.record.is_some_and(|record| record.value == value));
            }
        };
        let client = &client;
        join_all(channels.iter().flat_map(|channel| (0..CLIENTS).map(move |first| client(channel, first))))
            .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn any_node_serves_any_key_on_fjall() {
        serve_any_key("fjall").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_is_killed_under_load_on_fjall() {
        kill_one_at_a_time("fjall", kills(3), PAUSE_LIMITS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn all_nodes_are_killed_simultaneously_on_sled() {
        kill_all_nodes("sled", kills(2)).await;
    }
}
