//! Simulates clusters that lose nodes. This module corresponds to `node/healing/mod.rs`, and uses its decision logic.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all, pending, select};
use tokio::time::{Instant, sleep};

use super::client::Client;
use super::node::{DISK_RESERVE_BYTES, Meta, Node};
use super::replicas::change;
use super::rng::Rng;
use super::{CLIENTS, PARTITIONS, Summary, faults, operator, sim};
use crate::meta::{Presence, State};
use crate::node::healing::plan::{Copies, Decision, Report, View, decide};
use crate::raft::{Role, Status};
use crate::types::{GroupId, NodeId, PartitionId, ReplicaId};

/// A node that is unreachable for this long counts as away.
pub(super) const REPLACE_AFTER: Duration = Duration::from_secs(3);

/// The cluster must replace a failed node within this time.
const HEALS_WITHIN: Duration = Duration::from_secs(60);

/// Faults occur for at most this long per failed node. The rest of [`HEALS_WITHIN`] is free of faults.
const FAULTS_PER_LOSS: Duration = Duration::from_secs(25);

/// Healing takes only seconds, so a single injector would rarely interrupt it.
const FAULT_INJECTORS: usize = 2;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica counts as complete if it has responded within `SILENCE_MAX`, has received data, and lacks at most
/// `LACKING_ENTRIES_MAX` entries.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const LACKING_ENTRIES_MAX: u64 = 10;

/// The nodes of a cluster of seven fail one after another until three are left. The cluster replaces each of them
/// before the next one fails, and all responses to clients are linearizable.
pub(super) async fn lose_nodes(seed: u64) -> Summary {
    lose_nodes_with(seed, REPLACE_AFTER, Duration::ZERO).await
}

/// Does the same as [`lose_nodes`] while faults occur. Many faults last long enough that the cluster starts to replace
/// a node that then returns.
pub(super) async fn lose_nodes_during_faults(seed: u64) -> Summary {
    let replace_after = Rng::new(seed, "replace_after").ms(500, 3000);
    lose_nodes_with(seed, replace_after, FAULTS_PER_LOSS).await
}

async fn lose_nodes_with(seed: u64, replace_after: Duration, faults_per_loss: Duration) -> Summary {
    let rng = Rng::new(seed, "healing");
    start_nodes(7, rng.chance(50)).await;
    sim().spawn_outside(heal(Some(replace_after)));
    let end = Instant::now() + Duration::from_secs(60);
    let clients = (1..=CLIENTS).map(|number| {
        let client = Client::new(number, Rng::new(seed ^ u64::from(number) << 40, "client"));
        client.run(60, end)
    });
    let failures = async {
        while sim().members().len() > 3 {
            let faults_end = Instant::now() + faults_per_loss;
            let inject = |_| faults::run(Rng::new(rng.draw(), "faults"), faults_end);
            let faults = join_all((0..FAULT_INJECTORS).map(inject));
            // The faults stop when the cluster has healed, or earlier so that it can heal.
            select(pin!(faults.then(|_| pending::<()>())), pin!(lose_voter(&rng))).await;
            sim().changes.set(sim().changes.get() + 1);
        }
    };
    join(join_all(clients), failures).await;
    faults::heal();
    await_healthy().await;
    sim().converge().await;
    Client::new(CLIENTS + 1, Rng::new(seed, "reader")).read_all().await;
    sim().summarize()
}

/// Lets a node fail permanently, and waits until it is replaced. The node is a voter of group 0, because this is the
/// first group that would lose its majority.
async fn lose_voter(rng: &Rng) {
    sleep(rng.ms(0, 4000)).await;
    await_healthy().await;
    let (_, state) = leader().expect("the cluster is healthy");
    let up = sim().members();
    let voters = state.desired(GroupId::META).unwrap().voters.into_iter().map(ReplicaId::node);
    let voters: Vec<NodeId> = voters.filter(|node| up.contains(node)).collect();
    let lost = *rng.pick(&voters);
    sim().log(format!("{lost} fails permanently"));
    if let Some(node) = sim().nodes.borrow_mut().get_mut(&lost) {
        node.is_member = false;
    }
    sim().crash(lost, true);
    await_healthy().await;
}

/// One of three nodes is down for a while. No other node can take over its replicas, so all replicas must stay where
/// they are.
pub(super) async fn miss_one_of_three() {
    start(3, true).await;
    await_healthy().await;
    let (_, before) = leader().unwrap();
    let missing = NodeId(2);
    sim().crash(missing, true);
    let mut presence = Presence::Present;
    for _ in 0..100 {
        sleep(REPLACE_AFTER / 20).await;
        let Some((_, state)) = leader() else { continue };
        assert_eq!(state.placement(), before.placement(), "a replica has moved");
        for group in (0..=PARTITIONS).map(GroupId) {
            let voters =
                |state: &State| state.desired(group).unwrap().voters.into_iter().collect::<BTreeSet<_>>();
            assert_eq!(voters(&state), voters(&before), "{group} has other voters");
        }
        presence = state.presence(missing);
    }
    assert_eq!(presence, Presence::Lost);
    sim().start(missing);
    await_healthy().await;
    assert_eq!(leader().unwrap().1.presence(missing), Presence::Present);
}

/// Starts a cluster that heals itself.
pub(super) async fn start(nodes: u32, recovers_prefix: bool) {
    start_nodes(nodes, recovers_prefix).await;
    sim().spawn_outside(heal(Some(REPLACE_AFTER)));
}

/// Starts a cluster that heals itself, with a node in each of these zones.
pub(super) async fn start_in_zones(zones: &[&'static str], replicas: u32, partitions: u32) {
    for (number, zone) in (1..).map(NodeId).zip(zones) {
        let mut node = Node::new(number, true);
        node.zone = zone;
        sim().nodes.borrow_mut().insert(number, node);
        sim().start(number);
    }
    sleep(Duration::from_millis(200)).await;
    operator::bootstrap_with(zones.len() as u32, replicas, partitions).await;
    sim().spawn_outside(heal(Some(REPLACE_AFTER)));
}

pub(super) async fn start_nodes(nodes: u32, recovers_prefix: bool) {
    for number in (1..=nodes).map(NodeId) {
        sim().nodes.borrow_mut().insert(number, Node::new(number, recovers_prefix));
        sim().start(number);
    }
    sleep(Duration::from_millis(200)).await;
    operator::bootstrap(nodes).await;
}

/// Returns the leader of group 0 and the state that it has applied.
pub(super) fn leader() -> Option<(Meta, Arc<State>)> {
    let metas = sim().members().into_iter().filter_map(|node| sim().meta(node));
    let leaders = metas.filter(|meta| meta.group.status().role == Role::Leader);
    let newest = leaders.max_by_key(|meta| meta.group.status().term)?;
    let state = newest.state.borrow().clone();
    Some((newest, state))
}

/// Waits until all partitions have their replicas on running nodes, and group 0 has as many running voters as possible.
pub(super) async fn await_healthy() {
    let deadline = Instant::now() + HEALS_WITHIN;
    loop {
        sleep(CHECK_INTERVAL).await;
        match problem() {
            None => return,
            Some(why) => assert!(Instant::now() < deadline, "the cluster does not heal itself: {why}"),
        }
    }
}

fn problem() -> Option<String> {
    let Some((_, state)) = leader() else { return Some("group 0 has no leader".into()) };
    let up = sim().members();
    let mut statuses: Vec<(GroupId, Status)> = Vec::new();
    for node in &up {
        let Some(meta) = sim().meta(*node) else { return Some(format!("{node} is not running")) };
        statuses.push((GroupId::META, meta.group.status()));
        statuses.extend(sim().data_replicas(*node).iter().map(|(id, group)| (id.group(), group.status())));
    }
    if !state.moves.is_empty() || !state.waiting.is_empty() {
        return Some(format!("{:?} {:?}", state.moves, state.waiting));
    }
    let is_settled = |node: &NodeId| match up.contains(node) {
        true => state.presence(*node) == Presence::Present,
        false => state.presence(*node) == Presence::Lost && !state.has_replicas(*node),
    };
    if !state.members.keys().all(is_settled) {
        return Some(format!("{:?}", state.absent));
    }
    for group in [GroupId::META].into_iter().chain(state.partitions.keys().map(|id| id.group())) {
        let mut desired = state.desired(group)?;
        let leaders = statuses.iter().filter(|(of, status)| *of == group && status.role == Role::Leader);
        if let Some((_, status)) = leaders.max_by_key(|(_, status)| status.term) {
            desired.keep_lost_voters(&status.next_voters);
        }
        let voters: BTreeSet<ReplicaId> = desired.voters.into_iter().collect();
        let running = voters.iter().filter(|voter| up.contains(&voter.node())).count();
        let is_led = |(of, status): &(GroupId, Status)| {
            *of == group && status.role == Role::Leader && status.voters.iter().eq(&voters)
        };
        if running < voters.len().min(up.len()) || !statuses.iter().any(is_led) {
            return Some(format!(
                "{group} should have the voters {voters:?}, and {up:?} are up: {statuses:?}"
            ));
        }
    }
    None
}

/// The time at which one node lost its connection to another, keyed by `(node, peer)`.
type Silence = BTreeMap<(NodeId, NodeId), Instant>;

/// Heals the cluster like `node/healing/mod.rs`, on the leader of group 0. If `replace_after` is `None`, no node counts
/// as away.
pub(super) async fn heal(replace_after: Option<Duration>) {
    let mut silence = Silence::new();
    let mut elected: Option<(NodeId, u64, Instant)> = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        update(&mut silence);
        let Some((meta, state)) = leader() else { continue };
        let (status, number) = (meta.group.status(), meta.group.key().replica.node());
        let since = elected.filter(|(node, term, _)| (*node, *term) == (number, status.term));
        let since = since.map_or_else(Instant::now, |(.., since)| since);
        elected = Some((number, status.term, since));
        let is_up = |node: &NodeId| *node == number || !silence.contains_key(&(number, *node));
        let reports =
            state.members.keys().filter(|node| is_up(node)).map(|node| (*node, report(*node, &silence)));
        let Decision { commands, .. } = decide(&View {
            state: &state,
            leader: number,
            elected: since.elapsed(),
            replace_after,
            voters: &status.voters,
            reports: &reports.collect(),
        });
        for command in commands {
            sim().log(format!("{command:?}"));
            // If this fails, the next decision takes the current state into account.
            let _ = change(number, &command, COMMAND_TIMEOUT).await;
        }
    }
}

fn update(silence: &mut Silence) {
    let sim = sim();
    let nodes = sim.nodes.borrow();
    let is_running = |node: &NodeId| nodes[node].running.is_some();
    for from in nodes.keys() {
        for to in nodes.keys() {
            let is_cut = sim.network.is_cut(*from, *to) || sim.network.is_cut(*to, *from);
            if from == to || is_running(from) && is_running(to) && !is_cut {
                silence.remove(&(*from, *to));
            } else {
                silence.entry((*from, *to)).or_insert_with(Instant::now);
            }
        }
    }
}

fn report(node: NodeId, silence: &Silence) -> Report {
    let own = silence.iter().filter(|((from, _), _)| *from == node);
    let mut totals = BTreeMap::new();
    sim().with_running(node, |running| totals.clone_from(&running.totals));
    let replicas = sim().data_replicas(node);
    let Node { disk_free_bytes, padding_bytes, .. } = sim().nodes.borrow()[&node];
    let bytes = |id: PartitionId| totals[&id.group()].bytes() + padding_bytes;
    let led = replicas.iter().filter_map(|(id, group)| Some((*id, copies(&group.status(), bytes(*id))?)));
    Report {
        unreachable: own.map(|((_, to), since)| (*to, since.elapsed())).collect(),
        disk_free_bytes,
        disk_reserve_bytes: DISK_RESERVE_BYTES,
        led: led.collect::<BTreeMap<PartitionId, Copies>>(),
    }
}

/// Returns which nodes have copies of a partition. Returns `None` unless this is the status of a leader with a
/// majority.
fn copies(status: &Status, bytes: u64) -> Option<Copies> {
    let is_leader = status.role == Role::Leader && status.live_leader().is_some();
    let committed = status.committed?.index;
    let is_complete = |(replica, silent): &&(ReplicaId, Duration)| {
        let matched = status.matched(*replica);
        *silent <= SILENCE_MAX && matched > 0 && matched + LACKING_ENTRIES_MAX >= committed
    };
    let others = status.answered.iter().filter(is_complete).map(|(replica, _)| *replica);
    let complete: BTreeSet<NodeId> = others.chain(status.leader).map(ReplicaId::node).collect();
    let learners = status.learners.iter().map(|replica| replica.node());
    let copying = learners.filter(|node| !complete.contains(node)).collect();
    is_leader.then_some(Copies { complete, copying, bytes, ..Copies::default() })
}
