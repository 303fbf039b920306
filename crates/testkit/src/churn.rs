//! Changes the membership of a cluster under a checked load, and kills a random node during each step. No data may be
//! lost, no read may be stale, and calls may fail only within a few seconds after a kill. To repeat the random choices
//! of a run, set `RUSHKV_SEED`.

use std::time::{Duration, Instant};

use rushkv::proto::v1::LeaveRequest;
use rushkv::proto::v1::cluster_client::ClusterClient;

use crate::cluster::Cluster;
use crate::load::Load;

/// An xorshift random number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

struct Churn {
    cluster: Cluster,
    load: Load,
    random: Random,
    kills: Vec<Instant>,
}

impl Churn {
    /// Kills a random node after a random delay, and starts it again.
    async fn kill_one(&mut self) {
        tokio::time::sleep(Duration::from_millis(self.random.below(800))).await;
        let count = self.cluster.nodes.len() as u64;
        let victim = usize::try_from(self.random.below(count)).unwrap();
        println!("  killing {}", self.cluster.nodes[victim].name);
        self.kills.push(Instant::now());
        self.cluster.nodes[victim].kill();
        self.cluster.nodes[victim].start();
    }

    /// Adds a node, and kills a random node while the new one joins.
    async fn grow(&mut self) {
        let number = self.cluster.nodes.len() + 1;
        let peer = self.cluster.nodes.last().unwrap().address();
        let mut node = self.cluster.daemon(number).env("RUSHKV__PEERS", &peer);
        node.start();
        self.cluster.nodes.push(node);
        self.kill_one().await;
        self.cluster.wait_until_serving().await;
        self.load.run_on(&self.cluster.channels());
        self.load.advance(20).await;
    }

    /// Removes the first node, and kills a random node at the same time.
    async fn shrink(&mut self) {
        self.load.run_on(&self.cluster.channels()[1..]);
        let mut client = ClusterClient::new(self.cluster.nodes[1].channel());
        client.leave(LeaveRequest { node: "node1".into() }).await.unwrap();
        self.kill_one().await;
        self.load.advance(20).await;
    }
}

/// Grows a cluster from one node to four, then removes the first node. A random node is killed during each step. Calls
/// may fail for up to `tolerated` after a kill.
pub async fn churn(engine: &'static str, tolerated: Duration) {
    let drawn =
        || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_nanos() as u64;
    let seed = std::env::var("RUSHKV_SEED").map_or_else(|_| drawn(), |seed| seed.parse().unwrap());
    println!("{engine}: RUSHKV_SEED={seed}");
    let cluster = Cluster::start(1, engine).await;
    let mut load = Load::new("churn", 16);
    load.run_on(&cluster.channels());
    load.advance(20).await;
    let mut churn = Churn { cluster, load, random: Random(seed | 1), kills: Vec::new() };
    for _ in 0..3 {
        churn.grow().await;
    }
    churn.cluster.wait_for_members(3, &["node1", "node2", "node3", "node4"], |replicas| replicas == 6).await;
    churn.shrink().await;
    churn.cluster.wait_for_members(2, &["node2", "node3", "node4"], |replicas| replicas == 8).await;
    churn.load.advance(20).await;
    churn.load.stop().await;
    churn.load.verify(&churn.cluster.channels()[1..]).await;

    let excused = |at: Instant| churn.kills.iter().any(|kill| at > *kill && at - *kill < tolerated);
    let errors: Vec<(Instant, String)> =
        churn.load.calls().errors.iter().map(|(timing, error)| (timing.ended, error.to_string())).collect();
    let late: Vec<&(Instant, String)> = errors.iter().filter(|(at, _)| !excused(*at)).collect();
    let since_kill = |at: Instant| churn.kills.iter().filter(|kill| at > **kill).map(|kill| at - *kill).min();
    let latest = errors.iter().filter_map(|(at, _)| since_kill(*at)).max();
    let writes = churn.load.acknowledged();
    println!("{engine}: {writes} writes, {} errors, the last one {latest:?} after a kill", errors.len());
    let shown: Vec<_> = late.iter().map(|(at, error)| (since_kill(*at), error)).collect();
    let logs = churn.cluster.logs();
    assert!(late.is_empty(), "errors later than {tolerated:?} after a kill: {shown:?}\n{logs}");
}
