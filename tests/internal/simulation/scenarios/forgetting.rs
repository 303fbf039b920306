//! Lets nodes forget votes and entries, through a damaged tail or a rollback, while the nodes that know them are away.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::{healing, watch};
use crate::kv::Write;
use crate::simulation::world::client::Client;
use crate::simulation::world::faults;
use crate::simulation::world::host::{StoppedNode, client_call};
use crate::simulation::world::rng::Rng;
use crate::simulation::{CLIENTS, CONVERGES_WITHIN, Summary, sim};
use crate::types::NodeId;

const ROUNDS: u64 = 2;

/// About as long as the rounds take.
const LOAD_FOR: Duration = Duration::from_secs(20);

/// No acknowledged write is lost, and the cluster needs no operator once all nodes are back.
pub async fn forget(seed: u64) -> Summary {
    let rng = Rng::new(seed, "forgetting");
    // With more than three nodes, replicas move, so a node also forgets which ones it has.
    healing::start_nodes(*rng.pick(&[3, 3, 4, 5]), rng.chance(50), Duration::from_secs(1)).await;
    let end = Instant::now() + LOAD_FOR;
    let clients = (1..=CLIENTS)
        .map(|number| Client::new(number, Rng::new(seed ^ u64::from(number) << 40, "client")).run(50, end));
    let rounds = async {
        for _ in 0..ROUNDS {
            await_recovery().await;
            forget_once(&rng).await;
            sim().faults.set(sim().faults.get() + 1);
            sim().changes.set(sim().changes.get() + 1);
        }
    };
    join(join_all(clients), rounds).await;
    await_recovery().await;
    sim().converge().await;
    Client::new(CLIENTS + 1, Rng::new(seed, "reader")).read_all().await;
    sim().summarize()
}

async fn forget_once(rng: &Rng) {
    let sim = sim();
    let mut informed = sim.members();
    let mut draw = || informed.swap_remove(rng.below(informed.len() as u64) as usize);
    let victim = draw();
    let lagging: Vec<NodeId> = (0..(sim.members().len() - 1) / 2).map(|_| draw()).collect();
    let snapshot = if rng.chance(50) { witnessed_snapshot(rng, victim).await } else { None };

    sim.log(format!("{lagging:?} miss what {victim} is going to forget"));
    remove(rng, &lagging);
    sleep(rng.ms(300, 5000)).await;
    sim.crash(victim, false);
    sim.network.heal();
    remove(rng, &informed);

    sim.log(format!("{victim} forgets; rollback: {}", snapshot.is_some()));
    sim.invariants.borrow_mut().votes.forgetful = Some(victim);
    if let Some(snapshot) = snapshot {
        sim.nodes.borrow_mut().get_mut(&victim).unwrap().roll_back(snapshot);
        sim.invariants.borrow_mut().replica_ids.rolled_back(victim);
    } else {
        sim.nodes.borrow_mut().get_mut(&victim).unwrap().damage_tail();
    }
    lagging.iter().chain([&victim]).for_each(|node| sim.start(*node));
    // The doubt has to survive restarts.
    for _ in 0..rng.below(3) {
        sleep(rng.ms(0, 1000)).await;
        sim.crash(victim, rng.chance(50));
        sim.start(victim);
    }
    sleep(rng.ms(1500, 4000)).await;
    faults::heal();
}

/// All nodes are killed in the middle of their writes. A majority then serves without an operator.
pub async fn kill_during_writes(seed: u64) {
    let rng = Rng::new(seed, "kills");
    watch::start_calm().await;
    let nodes = sim().members();
    for _ in 0..5 {
        nodes.iter().for_each(|node| faults::set_disk_slowness(*node, 300));
        // The value spans several sectors, so a kill can tear it.
        let write = Write::put("large", vec![7; 3000]);
        drop(sim().run_on(nodes[0], async |node| {
            node.router.write(write, None, &client_call(Instant::now() + LOAD_FOR)).await.result
        }));
        sleep(rng.ms(20, 200)).await;
        for node in &nodes {
            sim().crash(*node, false);
            faults::set_disk_slowness(*node, 1);
        }
        let absent = *rng.pick(&nodes[1..]);
        nodes.iter().filter(|node| **node != absent).for_each(|node| sim().start(*node));
        put(nodes[0], "large").await;
        faults::heal();
        await_recovery().await;
    }
}

/// A majority is rolled back, and continues without a write. The replica that has applied it is stopped and kept.
pub async fn roll_back_majority(seed: u64) {
    watch::start_calm().await;
    let sim = sim();
    let mut majority = sim.members();
    let keeper = majority.swap_remove(seed as usize % 3);
    let snapshots: Vec<_> = majority.iter().map(|node| sim.nodes.borrow()[node].snapshot()).collect();
    put(keeper, "key").await;
    sleep(Duration::from_secs(1)).await;
    let (_, partition) = sim.process(keeper).unwrap().view.locate(b"key").unwrap();
    let (_, replica) = sim.data_replicas(keeper).into_iter().find(|(id, _)| *id == partition).unwrap();
    let applied = replica.status().applied;

    watch::isolate(keeper);
    for (node, snapshot) in majority.iter().zip(snapshots) {
        sim.crash(*node, false);
        sim.nodes.borrow_mut().get_mut(node).unwrap().roll_back(snapshot);
    }
    // The majority begins another history.
    sim.invariants.take();
    sim.expects_contradiction.set(true);
    majority.iter().for_each(|node| sim.start(*node));
    put(majority[0], "key").await;
    faults::heal();
    sleep(Duration::from_secs(15)).await;

    assert!(
        replica.condition().log == crate::raft::Log::Contradicted,
        "the replica follows the other history"
    );
    let log = sim.process(keeper).unwrap().replicas.wal.log(replica.key());
    assert_eq!(log.id_at(applied.unwrap().index), applied, "the entry is kept");
    put(majority[0], "key").await;
}

/// Repeats a put until it succeeds.
async fn put(node: NodeId, key: &'static str) {
    let deadline = Instant::now() + CONVERGES_WITHIN;
    let attempt = || {
        sim().run_on(node, async move |node| {
            node.router.write(Write::put(key, "1"), None, &client_call(deadline)).await.result
        })
    };
    while let Err(error) = attempt().await.expect("the node is running") {
        assert!(Instant::now() < deadline, "the majority does not serve: {error}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Crashes or isolates each node. An isolated leader does not learn that it was replaced.
fn remove(rng: &Rng, nodes: &[NodeId]) {
    for node in nodes {
        if rng.chance(50) {
            sim().crash(*node, rng.chance(50));
            continue;
        }
        for other in sim().members() {
            sim().network.cut(*node, other);
            sim().network.cut(other, *node);
        }
    }
}

/// Takes a snapshot, and returns it if all other nodes have soon witnessed a later state. Otherwise, nobody could notice
/// the rollback.
async fn witnessed_snapshot(rng: &Rng, node: NodeId) -> Option<StoppedNode> {
    let lineage = |node| sim().process(node).expect("all nodes are running").replicas.lineage.clone();
    let snapshot = sim().nodes.borrow()[&node].snapshot();
    // The snapshot may include a batch that is not durable yet.
    let batch = lineage(node).last_batch() + 1;
    if rng.chance(30) {
        sim().crash(node, false);
        sim().start(node);
    }
    sleep(Duration::from_millis(1500)).await;
    let mut others = sim().members().into_iter().filter(|other| *other != node);
    let is_witnessed = others.all(|other| lineage(other).has_witnessed(node, &lineage(node), batch));
    // The witnesses need a moment to write it down.
    sleep(Duration::from_millis(200)).await;
    is_witnessed.then_some(snapshot)
}

/// Waits until the cluster is healthy, and all doubts have ended.
async fn await_recovery() {
    healing::await_healthy().await;
    let deadline = Instant::now() + CONVERGES_WITHIN;
    let is_doubtful = |node: &NodeId| {
        sim().process(*node).is_none_or(|process| process.replicas.store.doubts().is_raised())
    };
    while let Some(node) = sim().members().into_iter().find(is_doubtful) {
        assert!(Instant::now() < deadline, "the doubt of {node} does not end");
        sleep(Duration::from_millis(100)).await;
    }
}
