//! Simulates failures that the cluster must not heal automatically. Each scenario violates one condition for healing,
//! and checks the state of group 0, without using the decision logic.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::healing::{self, REACTS_WITHIN};
use super::moves::state_with;
use crate::meta::{Command, Presence, State};
use crate::simulation::world::operator::change;
use crate::simulation::{PARTITIONS, REPLICAS, sim};
use crate::types::{NodeId, PartitionId};

/// A node that is down must count as away within this time, which allows for a few elections.
const AWAY_WITHIN: Duration = Duration::from_secs(20);

/// Shorter than the interval between two decisions, so that no wrong decision is corrected before it is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// A node loses its connection to the leader of group 0, and later its connections to all other nodes instead. It must
/// not count as away until it has lost both.
pub async fn cut_links() {
    healing::start(4, true).await;
    healing::await_healthy().await;
    // This node has no vote in group 0, so it can't cause an election.
    let node = NodeId(4);
    let cut = |peer| {
        sim().network.cut(node, peer);
        sim().network.cut(peer, node);
    };
    let is_present = |state: &State| state.presence(node) == Presence::Present;
    let leader = leader();
    cut(leader);
    assert_stays(is_present, "a node is away although a majority can reach it").await;
    sim().network.heal();
    (1..=3).map(NodeId).filter(|peer| *peer != leader).for_each(cut);
    assert_stays(is_present, "a node is away although the leader can reach it").await;
    cut(leader);
    await_absence(&[node]).await;
}

/// A zone with three of ten nodes fails. Only two of them have replicas, so the limit of one node in five does not
/// apply.
pub async fn lose_zone() {
    let zones = ["a", "a", "a", "a", "b", "b", "b", "c", "c", "c"];
    healing::start_in_zones(&zones, REPLICAS, PARTITIONS, healing::REPLACE_AFTER).await;
    healing::await_healthy().await;
    let down = [8, 9, 10].map(NodeId);
    let with_replicas = down.iter().filter(|node| !sim().data_replicas(**node).is_empty());
    assert_eq!(with_replicas.count(), 2);
    crash_without_healing(&down, "healing starts although a whole zone is away").await;
}

/// Two of five nodes fail, and with them the majority of a partition. Nothing must move until an operator replaces one
/// of them. Even then, this partition must not move before it has a majority again.
pub async fn lose_majority() {
    healing::start(5, true).await;
    healing::await_healthy().await;
    let id = PartitionId(0);
    let nodes = state_with(|_| true).await.placement()[&id].clone();
    let (replaced, other) = (nodes[0], nodes[1]);
    crash_without_healing(&[replaced, other], "healing starts although two of five nodes are away").await;
    let replace = Command::SetPresence { number: replaced, from: None, to: Presence::Lost };
    change(leader(), &replace, COMMAND_TIMEOUT).await.unwrap();
    assert_stays(|state| state.placement()[&id] == nodes, "a partition moves without a majority").await;
    if let Some(node) = sim().nodes.borrow_mut().get_mut(&replaced) {
        node.is_member = false;
    }
    sim().start(other);
    healing::await_healthy().await;
}

/// Crashes these nodes, and checks that they count as away but keep their votes and replicas.
async fn crash_without_healing(nodes: &[NodeId], violation: &str) {
    let before = state_with(|_| true).await.placement();
    for node in nodes {
        sim().crash(*node, true);
    }
    await_absence(nodes).await;
    let is_waiting = |state: &State| {
        state.placement() == before && nodes.iter().all(|node| state.presence(*node) == Presence::Away)
    };
    assert_stays(is_waiting, violation).await;
}

async fn await_absence(nodes: &[NodeId]) {
    let absent = state_with(|state| nodes.iter().all(|node| state.presence(*node) != Presence::Present));
    assert!(timeout(AWAY_WITHIN, absent).await.is_ok(), "{nodes:?} do not count as away");
}

/// Checks that the state of group 0 meets a condition for longer than it takes to start healing.
async fn assert_stays(holds: impl Fn(&State) -> bool, violation: &str) {
    let end = Instant::now() + REACTS_WITHIN;
    while Instant::now() < end {
        let state = state_with(|_| true).await;
        assert!(holds(&state), "{violation}: {:?} {:?}", state.absent, state.placement());
        sleep(CHECK_INTERVAL).await;
    }
}

fn leader() -> NodeId {
    let (meta, _) = healing::leader().expect("group 0 has a leader");
    meta.group.key().replica.node()
}
