//! Tests how a cluster prepares for a restore. `../backup.rs` restores real backups on single nodes.

use std::time::{Duration, Instant};

use rushkv::proto::v1;
use rushkv_client::Client;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX};

/// With more nodes, the majority of a new partition could be on those that are down.
#[tokio::test(flavor = "multi_thread")]
async fn partitions_are_created_only_while_all_nodes_are_up() {
    let automatic = |node: rushkv_testkit::process::Daemon| node.env("RUSHKV__CLUSTER__PARTITIONS", "auto");
    let mut cluster = Cluster::start_with(Vec::new(), 3, "fjall", automatic).await;
    let client = Client::connect(&cluster.nodes[0].address()).unwrap().with_timeout(WAIT_MAX);
    let partitions = async |data_bytes| {
        let restore = Some(v1::Restore { id: 1, point: "a large point".into(), ..Default::default() });
        let begin = v1::BeginRestoreRequest { restore, data_bytes, ..Default::default() };
        Some(client.begin_restore(begin).await.ok()?.cluster?.partitions.len())
    };
    let until = async |data_bytes, count| {
        let started = Instant::now();
        while partitions(data_bytes).await != Some(count) {
            assert!(started.elapsed() < WAIT_MAX, "the cluster does not have {count} partitions");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };

    cluster.nodes[2].kill();
    until(0, 1).await;
    until(9 << 30, 1).await;
    cluster.nodes[2].start();
    until(9 << 30, 4).await;
    cluster.wait_until_serving().await;
}
