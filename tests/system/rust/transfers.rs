//! Generated clients move money between the accounts of one tag, and watchers add it up, while the leader is killed,
//! nodes are disconnected, and all nodes restart. `RUSHKV_LONG_NODE_KILLS` sets the number of kills.
//!
//! Needs root, ip, nft and nsenter.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use rushkv::proto::v1::kv_client::KvClient;
use rushkv::proto::v1::{Record, WatchRequest};
use rushkv_client::{Client, Txn, Write};
use rushkv_protocol::random::Random;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX};
use rushkv_testkit::network::{Cut, Network};
use rushkv_testkit::process::Daemon;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

const ACCOUNTS: u64 = 10;
const SECOND: Duration = Duration::from_secs(1);

/// The key that counts the transfers.
const COUNT: &str = "{bank}count";

/// Returns the number of acknowledged and of sent transfers.
async fn transfer(channel: Channel, seed: u64, stopping: watch::Receiver<bool>) -> (u64, u64) {
    let (mut kv, mut rng, mut counts) = (KvClient::new(channel), Random::new(seed), (0, 0));
    while !*stopping.borrow() {
        let (from, amount) = (rng.below(ACCOUNTS), 1 + rng.below(100).cast_signed());
        let to = (from + 1 + rng.below(ACCOUNTS - 1)) % ACCOUNTS;
        let add = |account, amount| Write::add(format!("{{bank}}/{account}"), amount);
        let txn = Txn::default().then(add(from, -amount)).then(add(to, amount)).then(Write::add(COUNT, 1));
        let result = timeout(3 * SECOND, kv.txn(txn.to_wire(None))).await;
        counts = (counts.0 + u64::from(matches!(result, Ok(Ok(_)))), counts.1 + 1);
        sleep(Duration::from_millis(5)).await;
    }
    counts
}

/// Follows one node after the other, and returns the number of transfers once it sees the key `end`. With a `pause`,
/// it disconnects for that long whenever it has caught up.
async fn add_up(channels: Vec<Channel>, first: usize, pause: Option<Duration>) -> u64 {
    let (mut position, mut records, mut is_complete) =
        (Bytes::new(), BTreeMap::<Bytes, Record>::new(), false);
    let mut received_at = Instant::now();
    for channel in channels.iter().cycle().skip(first) {
        sleep(Duration::from_millis(50)).await;
        let request =
            WatchRequest { prefix: "{bank}".into(), position: position.clone(), ..Default::default() };
        let Ok(Ok(mut stream)) = timeout(SECOND, KvClient::new(channel.clone()).watch(request)).await else {
            continue;
        };
        while let Ok(Some(message)) =
            timeout(8 * SECOND, stream.get_mut().message()).await.expect("the watch is silent")
        {
            assert!(!message.reset && !message.more, "a reset after {:?}", received_at.elapsed());
            let events: Vec<Record> = message.events.into_iter().filter_map(|event| event.record).collect();
            for transaction in events.chunk_by(|one, next| one.mod_revision == next.mod_revision) {
                for record in transaction {
                    let old = records.insert(record.key.clone(), record.clone()).unwrap_or_default();
                    assert!(!is_complete || record.version == old.version + 1, "{record:?} follows {old:?}");
                }
                let accounts = records.values().filter(|record| record.key.starts_with(b"{bank}/"));
                let sum: i64 =
                    accounts.map(|it| str::from_utf8(&it.value).unwrap().parse::<i64>().unwrap()).sum();
                assert!(!is_complete || sum == 0, "the sum differs: {records:?}");
            }
            (position, is_complete, received_at) =
                (message.position, is_complete || message.synced, Instant::now());
            if records.contains_key(&b"{bank}end"[..]) {
                return records[COUNT.as_bytes()].version;
            }
            if let Some(pause) = pause.filter(|_| message.synced) {
                drop(stream);
                sleep(pause).await;
                break;
            }
        }
    }
    unreachable!("the cycle has no end")
}

async fn leader(client: &Client, cluster: &Cluster) -> usize {
    let started = Instant::now();
    loop {
        let name = client.locate(COUNT).await.unwrap().partition.unwrap().leader;
        if let Some(at) = cluster.nodes.iter().position(|node| node.name == name) {
            return at;
        }
        assert!(started.elapsed() < WAIT_MAX, "no leader\n{}", cluster.logs());
        sleep(SECOND / 10).await;
    }
}

async fn run(network: &Network, engine: &'static str) {
    let hosts = network.hosts().map(|host| (network.namespace(host), network.address(host))).collect();
    let mut cluster = Cluster::start_on_hosts(hosts, 3, engine).await;
    let addresses: Vec<String> = cluster.nodes.iter().map(Daemon::address).collect();
    let client = Client::connect(&addresses.join(",")).unwrap().with_timeout(WAIT_MAX);
    let (channels, (stop, stopping)) = (cluster.channels(), watch::channel(false));
    let senders: Vec<_> = (0..9)
        .map(|at| tokio::spawn(transfer(channels[at % 3].clone(), at as u64, stopping.clone())))
        .collect();
    let watchers = [(0, None), (1, None), (2, Some(9 * SECOND))]
        .map(|(first, pause)| tokio::spawn(add_up(channels.clone(), first, pause)));

    let kills = std::env::var("RUSHKV_LONG_NODE_KILLS").map_or(20, |count| count.parse().unwrap());
    for _ in 0..kills {
        sleep(SECOND).await;
        let at = leader(&client, &cluster).await;
        cluster.nodes[at].kill();
        cluster.nodes[at].start();
        cluster.wait_until_serving().await;
    }
    for cut in [Cut::Both, Cut::Inbound, Cut::Outbound] {
        sleep(SECOND).await;
        let host = leader(&client, &cluster).await + 1;
        network.cut(host, cut);
        sleep(8 * SECOND).await;
        network.heal(host);
        cluster.wait_until_serving().await;
    }
    for at in 0..3 {
        assert_eq!(cluster.nodes[at].stop(), Some(0));
        cluster.nodes[at].start();
        cluster.wait_until_serving().await;
        cluster.wait_until_caught_up(at).await;
    }

    stop.send_replace(true);
    let counts = join_all(senders).await.into_iter().map(Result::unwrap);
    let (acknowledged, sent) = counts.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    client.put("{bank}end", "").await.unwrap();
    for watcher in watchers {
        let seen = timeout(WAIT_MAX, watcher).await.unwrap().unwrap();
        println!("{engine}: {kills} kills; {seen} transfers seen, {acknowledged} acknowledged, {sent} sent");
        assert!(acknowledged > 100 && (acknowledged..=sent).contains(&seen));
    }
    cluster.compare_replicas().await;
}

#[test]
fn watchers_always_see_the_same_sum() {
    for engine in ["fjall", "sled"] {
        let network = Network::new("transfers", 3);
        network.run(|| run(&network, engine));
    }
}
