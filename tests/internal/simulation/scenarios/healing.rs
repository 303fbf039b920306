//! Simulates clusters that lose nodes.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all, pending, select};
use tokio::time::{Instant, sleep};

use crate::meta::{Presence, State};
use crate::raft::{Role, Status};
use crate::simulation::world::client::Client;
use crate::simulation::world::host::{Host, Meta};
use crate::simulation::world::rng::Rng;
use crate::simulation::world::{faults, operator};
use crate::simulation::{CLIENTS, PARTITIONS, Summary, sim};
use crate::types::{GroupId, NodeId, ReplicaId};

/// A node that is unreachable for this long counts as away.
pub const REPLACE_AFTER: Duration = Duration::from_secs(3);

/// A cluster that is going to replace a node has started to do so after this time. It includes an election, and the five
/// seconds between two rounds of reports.
pub const REACTS_WITHIN: Duration = Duration::from_secs(15);

/// The cluster must replace a failed node within this time.
const HEALS_WITHIN: Duration = Duration::from_secs(60);

/// Faults occur for at most this long per failed node. The rest of [`HEALS_WITHIN`] is free of faults.
const FAULTS_PER_LOSS: Duration = Duration::from_secs(25);

/// Healing takes only seconds, so a single injector would rarely interrupt it.
const FAULT_INJECTORS: usize = 2;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The nodes of a cluster of seven fail one after another until three are left. The cluster replaces each of them
/// before the next one fails, and all responses to clients are linearizable.
pub async fn lose_nodes(seed: u64) -> Summary {
    lose_nodes_with(seed, REPLACE_AFTER, Duration::ZERO).await
}

/// Does the same as [`lose_nodes`] while faults occur. Many faults last long enough that the cluster starts to replace
/// a node that then returns.
pub async fn lose_nodes_during_faults(seed: u64) -> Summary {
    let replace_after = Rng::new(seed, "replace_after").ms(1000, 3000);
    lose_nodes_with(seed, replace_after, FAULTS_PER_LOSS).await
}

async fn lose_nodes_with(seed: u64, replace_after: Duration, faults_per_loss: Duration) -> Summary {
    let rng = Rng::new(seed, "healing");
    start_nodes(7, rng.chance(50), replace_after).await;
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
pub async fn miss_one_of_three() {
    start(3, true).await;
    await_healthy().await;
    let (_, before) = leader().unwrap();
    let missing = NodeId(2);
    sim().crash(missing, true);
    let mut presence = Presence::Present;
    for _ in 0..100 {
        sleep(REACTS_WITHIN / 80).await;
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
pub async fn start(nodes: u32, recovers_prefix: bool) {
    start_nodes(nodes, recovers_prefix, REPLACE_AFTER).await;
}

/// Starts a cluster that heals itself, with a node in each of these zones.
pub async fn start_in_zones(zones: &[&'static str], replicas: u32, partitions: u32, replace_after: Duration) {
    for (number, zone) in (1..).map(NodeId).zip(zones) {
        let mut node = Host::new(number, true);
        (node.zone, node.replace_after) = (zone, replace_after);
        sim().nodes.borrow_mut().insert(number, node);
        sim().start(number);
    }
    sleep(Duration::from_millis(200)).await;
    operator::bootstrap_with(zones.len() as u32, replicas, partitions).await;
}

/// Starts a cluster. If `replace_after` is zero, no node ever counts as away.
pub async fn start_nodes(nodes: u32, recovers_prefix: bool, replace_after: Duration) {
    for number in (1..=nodes).map(NodeId) {
        let mut node = Host::new(number, recovers_prefix);
        node.replace_after = replace_after;
        sim().nodes.borrow_mut().insert(number, node);
        sim().start(number);
    }
    sleep(Duration::from_millis(200)).await;
    operator::bootstrap(nodes).await;
}

/// Returns the leader of group 0 and the state that it has applied.
pub fn leader() -> Option<(Meta, Arc<State>)> {
    let metas = sim().members().into_iter().filter_map(|node| sim().meta(node));
    let leaders = metas.filter(|meta| meta.group.status().role == Role::Leader);
    let newest = leaders.max_by_key(|meta| meta.group.status().term)?;
    let state = newest.state.borrow().clone();
    Some((newest, state))
}

/// Waits until all partitions have their replicas on running nodes, and group 0 has as many running voters as possible.
pub async fn await_healthy() {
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
