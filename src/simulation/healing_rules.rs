//! Simulates failures that the cluster heals, and checks when, where and in which order replicas move. The checks
//! compare the state of group 0 with the simulated nodes, without using the decision logic or its reports.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::healing::{self, REPLACE_AFTER};
use super::moves::state_with;
use super::node::{DISK_RESERVE_BYTES, Node};
use super::replicas::change;
use super::sim;
use crate::meta::{Command, MoveControl, Presence, State, group0_replica};
use crate::types::{NodeId, PartitionId};

/// The size of each replica. Small replicas are exempt from the limit on concurrent moves.
const REPLICA_BYTES: u64 = 1 << 30;

/// A node needs this much free space to receive a replica.
const NEEDED_BYTES: u64 = 2 * DISK_RESERVE_BYTES + REPLICA_BYTES;

/// Shorter than the interval between two decisions, so that each decision is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Each step of a scenario must complete within this time. The longest one is the wait of 30 s for a failed target.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

/// Two consecutive states of group 0.
struct Transition {
    before: Arc<State>,
    after: Arc<State>,
    /// An upper bound for the time since the leader of group 0 was elected.
    elected: Duration,
}

type Rule = fn(&Transition) -> bool;

/// The rules that each transition must follow, and the messages for their violations.
const RULES: [(Rule, &str); 4] = [
    (waits_after_election, "a node is away too soon after an election"),
    (keeps_disk_reserve, "a target falls below twice its disk reserve"),
    (limits_moves, "a node receives more than two replicas at a time"),
    (starts_with_fewest_copies, "a partition moves before one with fewer copies"),
];

fn waits_after_election(Transition { before, after, elected }: &Transition) -> bool {
    *elected >= REPLACE_AFTER || after.absent.keys().all(|node| before.absent.contains_key(node))
}

fn keeps_disk_reserve(Transition { after, .. }: &Transition) -> bool {
    after.moves.values().all(|it| sim().nodes.borrow()[&it.to].disk_free_bytes >= NEEDED_BYTES)
}

fn limits_moves(Transition { after, .. }: &Transition) -> bool {
    let in_flight =
        |node: NodeId| after.moves.iter().filter(|(id, it)| it.to == node && !has_copy(node, **id)).count();
    after.members.keys().all(|node| in_flight(*node) <= 2)
}

/// This rule holds only if all replicas have the same target. Otherwise, a partition may wait for a busy node while
/// others move.
fn starts_with_fewest_copies(Transition { before, after, .. }: &Transition) -> bool {
    let (old, new) = (before.placement(), after.placement());
    let copies = |id: &PartitionId| old[id].iter().filter(|node| has_copy(**node, *id)).count();
    let is_waiting = |id: &&PartitionId| new[*id].iter().any(|node| after.presence(*node) == Presence::Lost);
    let fewest = new.keys().filter(is_waiting).map(copies).min().unwrap_or(usize::MAX);
    new.keys().filter(|id| new[*id] != old[*id]).all(|id| copies(id) <= fewest)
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
pub(super) async fn lose_target() {
    start(&[""; 5], 3, 1).await;
    let id = PartitionId(0);
    let holders = state_with(|_| true).await.placement()[&id].clone();
    let (meta, _) = healing::leader().expect("the cluster is healthy");
    let leader = meta.group.key().replica.node();
    let followers: Vec<NodeId> = holders.iter().copied().filter(|node| *node != leader).collect();
    let (lost, successor) = (followers[0], group0_replica(followers[1]));
    for_each_node(|node| node.disk_free_bytes = NEEDED_BYTES - 1);
    sim().spawn_outside(check_rules());

    sleep(REPLACE_AFTER).await;
    sim().crash(lost, true);
    sleep(REPLACE_AFTER * 2 / 3).await;
    let transfer = async move { meta.group.transfer_leader(successor, Instant::now() + STEP_TIMEOUT).await };
    assert!(sim().run_on(leader, transfer).await.unwrap().unwrap(), "group 0 has the same leader");
    await_state(|state| state.presence(lost) == Presence::Lost, "the node is not lost").await;

    sleep(REPLACE_AFTER).await;
    let target = sim().members().into_iter().find(|node| !holders.contains(node)).unwrap();
    // The stall keeps the move from completing before the target fails.
    sim().executor.stall(target);
    sim().nodes.borrow_mut().get_mut(&target).unwrap().disk_free_bytes *= 2;
    await_state(|state| state.moves.contains_key(&id), "no move starts").await;
    sim().crash(target, true);
    for_each_node(|node| node.disk_free_bytes *= 2);
    let is_healed = |state: &State| {
        state.moves.is_empty() && state.placement()[&id].iter().all(|node| has_copy(*node, id))
    };
    await_state(is_healed, "a partition waits for a target that has failed").await;
}

/// A node with four replicas fails, and only one other node can take them over. The last partition lacks another copy,
/// which is on a drained node. It needs five replicas to keep its majority.
pub(super) async fn share_one_target() {
    start(&["a", "b", "c", "d", "d", "e", "e"], 5, 4).await;
    let [running, drained, target, lost] = [4, 5, 6, 7].map(NodeId);
    let mut within_zone_d = [(drained, running); 4];
    within_zone_d[3] = (running, drained);
    for moves in [[(target, lost); 4], within_zone_d] {
        for (partition, (from, to)) in (0..).map(PartitionId).zip(moves) {
            propose(Command::MoveReplica { partition, from, to }).await;
        }
        healing::await_healthy().await;
    }
    propose(Command::SetPresence { number: drained, from: None, to: Presence::Drained }).await;
    sim().spawn_outside(check_rules());

    // Without the pause, partitions that have a leader could move while the others are still electing one.
    propose(Command::ControlMoves(MoveControl::Pause)).await;
    sim().crash(drained, true);
    sim().crash(lost, true);
    await_state(|state| state.presence(lost) == Presence::Lost, "the node is not lost").await;
    sleep(REPLACE_AFTER).await;

    // The stall keeps the first moves in flight during several decisions.
    sim().executor.stall(target);
    propose(Command::ControlMoves(MoveControl::Resume)).await;
    await_state(|state| state.moves.len() >= 2, "fewer than two moves start").await;
    sleep(Duration::from_secs(1)).await;
    sim().executor.resume(target);
    await_state(|state| state.partitions.keys().all(|id| has_copy(target, *id)), "a replica has not moved")
        .await;
}

async fn start(zones: &[&'static str], replicas: u32, partitions: u32) {
    healing::start_in_zones(zones, replicas, partitions).await;
    for_each_node(|node| node.padding_bytes = REPLICA_BYTES);
    healing::await_healthy().await;
}

fn for_each_node(update: impl Fn(&mut Node)) {
    sim().nodes.borrow_mut().values_mut().for_each(update);
}

async fn propose(command: Command) {
    change(NodeId(1), &command, STEP_TIMEOUT).await.unwrap();
}

async fn await_state(is_reached: impl Fn(&State) -> bool, violation: &str) -> Arc<State> {
    timeout(STEP_TIMEOUT, state_with(is_reached)).await.expect(violation)
}
