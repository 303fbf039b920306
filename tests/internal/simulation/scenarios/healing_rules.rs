//! Simulates failures that the cluster heals, and checks when and where replicas move. The checks
//! compare the state of group 0 with the simulated nodes, without using the decision logic or its reports.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::healing;
use super::moves::state_with;
use crate::meta::{Presence, State, group0_replica};
use crate::simulation::sim;
use crate::simulation::world::host::DISK_RESERVE_BYTES;
use crate::types::{NodeId, PartitionId};

/// Longer than two rounds of reports, so that a leader that does not wait after its election acts too soon.
const REPLACE_AFTER: Duration = Duration::from_secs(15);

/// A node needs this much free space to receive a replica.
const NEEDED_BYTES: u64 = 2 * DISK_RESERVE_BYTES;

/// Shorter than the interval between two decisions, so that each decision is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Each step of a scenario must complete within this time. The longest one is the wait of 30 s for a failed target.
const STEP_TIMEOUT: Duration = Duration::from_secs(50);

/// Two consecutive states of group 0.
struct Transition {
    before: Arc<State>,
    after: Arc<State>,
    /// An upper bound for the time since the leader of group 0 was elected.
    elected: Duration,
}

type Rule = fn(&Transition) -> bool;

/// The rules that each transition must follow, and the messages for their violations.
const RULES: [(Rule, &str); 2] = [
    (waits_after_election, "a node is away too soon after an election"),
    (keeps_disk_reserve, "a target falls below twice its disk reserve"),
];

fn waits_after_election(Transition { before, after, elected }: &Transition) -> bool {
    *elected >= REPLACE_AFTER || after.absent.keys().all(|node| before.absent.contains_key(node))
}

fn keeps_disk_reserve(Transition { after, .. }: &Transition) -> bool {
    after.moves.values().all(|it| *sim().nodes.borrow()[&it.to].volume.0.lock() >= NEEDED_BYTES)
}

/// Returns whether a node is running, and has a replica of the partition that has received data.
fn has_copy(node: NodeId, id: PartitionId) -> bool {
    sim().data_replicas(node).iter().any(|(held, group)| *held == id && group.status().last_index > 0)
}

/// Checks all [`RULES`] until the simulation ends.
async fn check_rules() {
    let mut before = state_with(|_| true).await;
    let (mut term, mut term_start) = (0, Instant::now());
    loop {
        let last_check = Instant::now();
        sleep(CHECK_INTERVAL).await;
        let Some((meta, after)) = healing::leader() else { continue };
        if meta.group.status().term != term {
            (term, term_start) = (meta.group.status().term, last_check);
        }
        let transition = Transition { before, after, elected: term_start.elapsed() };
        for (holds, violation) in RULES {
            assert!(holds(&transition), "{violation}: {:?}", transition.after.moves);
        }
        before = transition.after;
    }
}

/// A node fails, and the leader of group 0 changes shortly before the node would count as away. At first, all possible
/// targets lack one byte of disk space. The first one whose disk grows fails during the move.
pub async fn lose_target() {
    healing::start_in_zones(&[""; 5], 3, 1, REPLACE_AFTER).await;
    healing::await_healthy().await;
    let id = PartitionId(0);
    let holders = state_with(|_| true).await.placement()[&id].clone();
    let (meta, _) = healing::leader().expect("the cluster is healthy");
    let leader = meta.group.key().replica.node();
    let followers: Vec<NodeId> = holders.iter().copied().filter(|node| *node != leader).collect();
    let (lost, successor) = (followers[0], group0_replica(followers[1]));
    set_free_bytes(&sim().members(), NEEDED_BYTES - 1);
    sim().spawn_outside(check_rules());

    sleep(REPLACE_AFTER).await;
    sim().crash(lost, true);
    sleep(REPLACE_AFTER * 2 / 3).await;
    let transfer = async move |_| meta.group.transfer_leader(successor, Instant::now() + STEP_TIMEOUT).await;
    assert!(sim().run_on(leader, transfer).await.unwrap().unwrap(), "group 0 has the same leader");
    await_state(|state| state.presence(lost) == Presence::Lost, "the node is not lost").await;

    sleep(REPLACE_AFTER).await;
    let target = sim().members().into_iter().find(|node| !holders.contains(node)).unwrap();
    set_free_bytes(&[target], NEEDED_BYTES * 2);
    await_state(|state| state.moves.contains_key(&id), "no move starts").await;
    sim().crash(target, true);
    set_free_bytes(&sim().members(), NEEDED_BYTES * 2);
    let is_healed = |state: &State| {
        state.moves.is_empty() && state.placement()[&id].iter().all(|node| has_copy(*node, id))
    };
    await_state(is_healed, "a partition waits for a target that has failed").await;
}

fn set_free_bytes(nodes: &[NodeId], bytes: u64) {
    for node in nodes {
        *sim().nodes.borrow()[node].volume.0.lock() = bytes;
    }
}

async fn await_state(is_reached: impl Fn(&State) -> bool, violation: &str) -> Arc<State> {
    timeout(STEP_TIMEOUT, state_with(is_reached)).await.expect(violation)
}
