//! Faults after which a node still runs and sends heartbeats, but works badly. The cluster has to recover while they last.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rushkv::proto::v1::OverviewRequest;
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv_client::Client;
use rushkv_testkit::process::Daemon;
use rushkv_testkit::time_limits::scaled;

use super::testbed::{NODES, Testbed};

/// The time after which the calls of a library must succeed again.
const RECOVERY_MAX: Duration = Duration::from_secs(30);

/// Longer than any test.
const STUCK: Duration = Duration::from_secs(3600);

/// A value that needs more than one packet.
const VALUE: &[u8] = &[7; 2000];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limp {
    LargePacketsDropped,
    /// The link to the next node is cut.
    LinkCut,
    SlowReads,
}

/// Lets a node limp until it leads nothing, health names the cause, and a library is served.
pub async fn limp(testbed: &Testbed<'_>, node: usize, limp: Limp) {
    let nodes = &testbed.cluster.nodes;
    let (next, sound) = ((node + 1) % NODES, &nodes[(node + 2) % NODES]);
    let servers: Vec<String> = [node, next].map(|at| nodes[at].address()).into();
    let client =
        Client::builder().endpoint(&servers.join(",")).timeout(Duration::from_secs(5)).build().unwrap();
    let (impaired, reason) = match limp {
        Limp::LargePacketsDropped => {
            testbed.network.drop_large_packets(node + 1);
            (vec![node], "LINK_BAD")
        }
        Limp::LinkCut => {
            testbed.network.cut_link(node + 1, next + 1);
            (vec![node, next], "LINK_BAD")
        }
        Limp::SlowReads => {
            testbed.slow_calls.delay(&nodes[node].name, "reads", Duration::from_secs(3));
            (vec![node], "DISK_SLOW")
        }
    };
    let names: Vec<&str> = impaired.iter().map(|at| nodes[*at].name.as_str()).collect();
    let started = Instant::now();
    loop {
        let waits_for = match is_avoided(sound, &names, reason).await {
            Ok(()) => is_served(&client, &testbed.keys).await.err(),
            Err(why) => Some(why),
        };
        let Some(why) = waits_for else { break };
        assert!(started.elapsed() < scaled(RECOVERY_MAX), "{limp:?}: {why}\n{}", testbed.cluster.logs());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    println!("{limp:?}: served again after {} ms", started.elapsed().as_millis());
    for at in impaired {
        let (status, body) = nodes[at].http("/readyz").await;
        assert_eq!(status, 200, "{limp:?}: {body}");
    }
    match limp {
        Limp::LargePacketsDropped | Limp::LinkCut => testbed.network.heal_all(),
        Limp::SlowReads => testbed.slow_calls.restore(&nodes[node].name, "reads"),
    }
}

/// Checks that these nodes lead no group, and that a problem names them.
async fn is_avoided(asked: &Daemon, names: &[&str], reason: &str) -> Result<(), String> {
    let overview = ClusterClient::new(asked.channel()).overview(OverviewRequest {}).await;
    let overview = overview.map_err(|status| status.to_string())?.into_inner();
    let info = overview.info.unwrap_or_default();
    let leaders: Vec<&str> =
        overview.partitions.iter().map(|it| &it.leader).chain([&info.leader]).map(String::as_str).collect();
    if leaders.iter().any(|leader| leader.is_empty() || names.contains(leader)) {
        return Err(format!("the leaders are {leaders:?}"));
    }
    let is_named =
        |name: &&str| info.problems.iter().any(|it| it.reason == reason && it.message.contains(name));
    if names.iter().all(is_named) { Ok(()) } else { Err(format!("the problems are {:?}", info.problems)) }
}

async fn is_served(client: &Client, keys: &[String]) -> Result<(), String> {
    let put_and_get = async |key: &String| {
        let key = format!("{{{key}}}limp");
        client.put(key.clone(), VALUE).await?;
        client.get(key).await.map(drop)
    };
    let results = join_all(keys.iter().map(put_and_get)).await;
    results.into_iter().collect::<Result<(), _>>().map_err(|error| error.to_string())
}

/// Nobody reads the logs of the other nodes. Then this one restarts, which makes them log.
pub async fn stall_logs(testbed: &mut Testbed<'_>, node: usize) {
    let others: Vec<String> =
        (1..NODES).map(|step| testbed.cluster.nodes[(node + step) % NODES].name.clone()).collect();
    others.iter().for_each(|name| testbed.slow_calls.delay(name, "logs", STUCK));
    testbed.cluster.nodes[node].kill();
    testbed.cluster.nodes[node].start();
    testbed.wait_until_serving().await;
    others.iter().for_each(|name| testbed.slow_calls.restore(name, "logs"));
}
