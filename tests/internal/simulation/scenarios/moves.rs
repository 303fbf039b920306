//! Simulates an operator who pauses, resumes and cancels moves while faults occur.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep, sleep_until};

use super::healing;
use crate::meta::{Command, MoveControl, Partition, State};
use crate::simulation::world::client::Client;
use crate::simulation::world::faults;
use crate::simulation::world::operator::propose;
use crate::simulation::world::rng::Rng;
use crate::simulation::{CALLS, CLIENTS, DURATION, sim};
use crate::types::{Epoch, NodeId, PartitionId};

const NODES: u32 = 5;

/// With this weight, a node gets a replica of each partition.
const WEIGHT: u32 = 100;

const ROUNDS: usize = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// An operator raises the weight of one node after another, and cancels each change before the replicas move or while
/// they are moving. If all replicas have already moved, the operator lowers the weight again. While moves are paused,
/// none of them starts.
pub async fn control_moves(seed: u64) {
    let rng = Rng::new(seed, "moves");
    healing::start_nodes(NODES, rng.chance(50), Duration::ZERO).await;
    let end = Instant::now() + DURATION;
    sim().spawn_outside(faults::run(Rng::new(seed, "faults"), end - Duration::from_secs(5)));
    let clients = (1..=CLIENTS).map(|number| {
        let client = Client::new(number, Rng::new(seed ^ u64::from(number) << 40, "client"));
        client.run(CALLS / u64::from(CLIENTS), end)
    });
    let operator = async {
        for _ in 0..ROUNDS {
            let before = state_with(is_settled).await.placement();
            let lacks_replica = |node: &NodeId| before.values().any(|nodes| !nodes.contains(node));
            let candidates: Vec<NodeId> = (1..=NODES).map(NodeId).filter(lacks_replica).collect();
            let number = *rng.pick(&candidates);
            propose(&rng, Command::ControlMoves(MoveControl::Pause)).await;
            propose(&rng, Command::SetWeight { number, weight: WEIGHT }).await;
            let change = check_pause(number).await;
            propose(&rng, Command::ControlMoves(MoveControl::Resume)).await;
            sleep(rng.ms(0, 6000)).await;
            if let Some(epoch) = change {
                propose(&rng, Command::ControlMoves(MoveControl::Cancel(epoch))).await;
            }
            let state = state_with(|state| state.last_change().is_none()).await;
            if state.weight_of(number) == WEIGHT {
                propose(&rng, Command::SetWeight { number, weight: 1 }).await;
                state_with(|state| state.weight_of(number) == 1).await;
            } else {
                assert_eq!(state.placement(), before, "the change is not undone");
            }
            sim().changes.set(sim().changes.get() + 1);
        }
    };
    join(join_all(clients), operator).await;
    sleep_until(end).await;
    faults::heal();
    sim().converge().await;
    Client::new(CLIENTS + 1, Rng::new(seed, "reader")).read_all().await;
    sim().summarize();
}

/// An operator cancels the removal of a node after one of its two replicas has moved. Afterwards, each node must hold
/// the same partitions as before.
pub async fn cancel_after_first_move() {
    let rng = Rng::new(1, "moves");
    sim().is_healing.send_replace(false);
    healing::start_nodes(NODES, true, Duration::ZERO).await;
    healing::await_healthy().await;
    Client::new(1, Rng::new(1, "client")).run(30, Instant::now()).await;
    let before = held_partitions();
    let (leaving, partitions) =
        before.iter().find(|(_, held)| held.len() == 2).expect("five nodes hold six replicas");
    let first = partitions[0];
    propose(&rng, Command::Leave(*leaving)).await;
    // Nothing else starts moves yet, so the second partition keeps waiting.
    propose(&rng, Command::StartMoves(vec![first])).await;
    while held_partitions()[leaving].contains(&first) {
        sleep(CHECK_INTERVAL).await;
    }
    let state = state_with(|state| state.partitions[&first].is_settled()).await;
    let epoch = state.last_change().expect("the second partition has not moved");
    propose(&rng, Command::ControlMoves(MoveControl::Cancel(epoch))).await;
    sim().changes.set(2);
    sim().is_healing.send_replace(true);
    sim().converge().await;
    assert_eq!(held_partitions(), before, "the change is not undone");
    Client::new(2, Rng::new(1, "reader")).read_all().await;
    sim().summarize();
}

/// Returns the partitions that each node holds, regardless of the placement in group 0.
fn held_partitions() -> BTreeMap<NodeId, Vec<PartitionId>> {
    let held = |node| sim().data_replicas(node).into_iter().map(|(id, _)| id).collect();
    sim().members().into_iter().map(|node| (node, held(node))).collect()
}

fn is_settled(state: &State) -> bool {
    state.waiting.is_empty() && state.partitions.values().all(Partition::is_settled)
}

/// Checks for a while that no partition starts moving after the weight of node `number` changes. Returns the epoch of
/// the change if it can be cancelled.
async fn check_pause(number: NodeId) -> Option<Epoch> {
    let before = state_with(|state| state.weight_of(number) == WEIGHT).await;
    let mut change = before.last_change();
    for _ in 0..20 {
        sleep(CHECK_INTERVAL).await;
        if let Some((_, state)) = healing::leader()
            && state.epoch >= before.epoch
        {
            let (waiting, expected) = (&state.waiting, &before.waiting);
            assert_eq!(waiting, expected, "a partition starts to move although all moves are paused");
            change = state.last_change();
        }
    }
    change
}

/// Waits until the leader of group 0 has applied a state for which `is_reached` holds, and returns this state.
pub async fn state_with(is_reached: impl Fn(&State) -> bool) -> Arc<State> {
    loop {
        if let Some((_, state)) = healing::leader().filter(|(_, state)| is_reached(state)) {
            return state;
        }
        sleep(CHECK_INTERVAL).await;
    }
}
