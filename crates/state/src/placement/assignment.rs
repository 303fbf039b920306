//! Computes the nodes that hold each partition. `docs/internals/placement.md` explains the method and its results.
//!
//! [`place`] solves a minimum-cost flow problem in which every partition sends its replicas through zones to nodes. The
//! placement rules are the bounds of the edges, and moving a replica has a cost. A second flow distributes the
//! preferred leaders in the same way.
//!
//! There is always a placement that satisfies every rule. If each partition is divided in proportion to the shares of
//! the nodes, the result is a fractional flow within all bounds. A flow problem with integer bounds that has a
//! fractional solution also has an integer one.
//!
//! Every node computes the placement independently when it applies a command of the metadata group, and all nodes must
//! get the same result. **Any change that affects a result needs a new cluster version.**

use std::collections::{BTreeMap, BTreeSet};

use rushkv_base::types::{NodeId, PartitionId};

use super::min_cost_flow::{Edge, Network};
use super::quota::Shares;
use super::ring::{Candidate, Ring};
use super::{Route, RoutingTable};

/// The nodes of each partition, starting with the preferred leader.
pub type Placement = BTreeMap<PartitionId, Vec<NodeId>>;

/// Places `replicas` replicas of every partition on `members`, with at most one per node.
///
/// This is a pure function, and the order of `members` does not matter. Within the rules of [`check`], it chooses nodes
/// as follows:
///
/// - The replicas of a new partition go to the nodes that follow clockwise from the first hash of its range.
/// - If there is a previous placement, as few replicas as possible move. They move to the next nodes clockwise.
/// - Replicas that stay keep their order, and new ones are added at the end. The preferred leader always comes first,
///   even if it is new.
///
/// If `members` is empty, the partitions have no replicas. The names and numbers of the members must be unique.
pub fn place(previous: &Placement, routes: &RoutingTable, members: &[Candidate], replicas: u32) -> Placement {
    let members = sorted(members);
    let routes = routes.routes();
    if members.is_empty() {
        return routes.iter().map(|route| (route.partition, Vec::new())).collect();
    }
    let shares = Shares::new(&members, routes.len(), replicas);
    let ring = Ring::new(&members);
    let index: BTreeMap<NodeId, usize> =
        members.iter().enumerate().map(|(at, member)| (member.number, at)).collect();
    let preferences: Vec<Preference> =
        routes.iter().map(|route| Preference::new(route, previous, &index, &ring)).collect();
    let held = spread_replicas(&preferences, &shares);
    let led = spread_leaders(&preferences, &held, members.len(), shares.copies);
    let number = |at: &usize| members[*at].number;
    (routes.iter().zip(held.iter().zip(&led)))
        .map(|(route, (held, leader))| {
            let mut nodes: Vec<usize> = held.clone();
            if let Some(at) = nodes.iter().position(|node| node == leader) {
                nodes[..=at].rotate_right(1);
            }
            (route.partition, nodes.iter().map(number).collect())
        })
        .collect()
}

/// Checks whether a placement follows these rules, and returns all violations:
///
/// - Each partition has min(replicas, members) replicas, on distinct members.
/// - The replicas of a partition are spread over the zones as evenly as the zone sizes allow.
/// - Each node holds its share of all replicas, rounded down or up. Shares are proportional to weights, as far as the
///   rules above allow.
/// - A node with n replicas is the preferred leader of n / (replicas per partition) partitions, rounded down or up.
pub fn check(
    placement: &Placement,
    routes: &RoutingTable,
    members: &[Candidate],
    replicas: u32,
) -> Result<(), Vec<String>> {
    let members = sorted(members);
    let shares = Shares::new(&members, routes.routes().len(), replicas);
    let mut violations = Vec::new();
    let partitions: BTreeSet<PartitionId> = routes.routes().iter().map(|route| route.partition).collect();
    if !placement.keys().eq(partitions.iter()) {
        violations.push("the partitions differ from those in the routing table".to_string());
    }
    let index: BTreeMap<NodeId, usize> =
        members.iter().enumerate().map(|(at, member)| (member.number, at)).collect();
    let mut held = vec![0u64; members.len()];
    let mut led = vec![0u64; members.len()];
    for (partition, nodes) in placement {
        if nodes.len() != shares.copies as usize {
            violations.push(format!("{partition} has {} replicas instead of {}", nodes.len(), shares.copies));
        }
        if nodes.iter().collect::<BTreeSet<_>>().len() != nodes.len() {
            violations.push(format!("{partition} has two replicas on one node"));
        }
        let mut zones = vec![0u32; shares.spreads.len()];
        for (at, node) in nodes.iter().enumerate() {
            let Some(&member) = index.get(node) else {
                violations.push(format!("{partition} is on {node}, which is not a member"));
                continue;
            };
            held[member] += 1;
            led[member] += u64::from(at == 0);
            zones[shares.zone_of[member]] += 1;
        }
        for (spread, copies) in shares.spreads.iter().zip(zones) {
            if !(spread.least..=spread.most).contains(&copies) {
                let (least, most) = (spread.least, spread.most);
                violations.push(format!(
                    "{partition} has {copies} replicas in a zone instead of {least} to {most}"
                ));
            }
        }
    }
    for (at, member) in members.iter().enumerate() {
        let (least, most) = (shares.shares[at].floor(), shares.shares[at].ceil());
        if !(least..=most).contains(&held[at]) {
            violations
                .push(format!("{} holds {} replicas instead of {least} to {most}", member.number, held[at]));
        }
        let copies = u64::from(shares.copies.max(1));
        let (least, most) = (held[at] / copies, held[at].div_ceil(copies));
        if !(least..=most).contains(&led[at]) {
            violations.push(format!(
                "{} is the preferred leader of {} partitions instead of {least} to {most}",
                member.number, led[at]
            ));
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

/// Sorts the members by name, so that their original order does not matter.
fn sorted(members: &[Candidate]) -> Vec<&Candidate> {
    let mut sorted: Vec<&Candidate> = members.iter().collect();
    sorted.sort_by_key(|member| (&member.name, member.number));
    sorted
}

/// The placement preferences of one partition, regardless of all others. Nodes are identified by their index in the
/// sorted members.
struct Preference {
    /// The nodes that already hold the partition and are still members, in their previous order.
    kept: Vec<usize>,
    /// Whether the partition has been placed before.
    placed: bool,
    /// The position of each member in clockwise order from the start of the partition's range.
    rank: Vec<i64>,
}

impl Preference {
    fn new(route: &Route, previous: &Placement, index: &BTreeMap<NodeId, usize>, ring: &Ring) -> Preference {
        let before = previous.get(&route.partition);
        let mut kept = Vec::new();
        for node in before.into_iter().flatten().filter_map(|node| index.get(node)) {
            if !kept.contains(node) {
                kept.push(*node);
            }
        }
        let mut rank = vec![0; index.len()];
        for (at, node) in (0..).zip(ring.clockwise(route.first)) {
            rank[node] = at;
        }
        Preference { kept, placed: before.is_some_and(|nodes| !nodes.is_empty()), rank }
    }

    /// Returns the cost of placing a replica on this node. `move_cost` must be greater than the sum of all ranks, so
    /// that avoiding moves takes precedence.
    fn cost(&self, node: usize, copies: i64, move_cost: i64) -> i64 {
        match (self.placed, self.kept.contains(&node)) {
            (true, true) => -move_cost,
            (true, false) => self.rank[node] + 1,
            // The cost is negative for the next `copies` nodes clockwise and positive for the others, so the initial
            // flow already uses the next nodes. The offset does not affect the final result, because the number of
            // replicas is fixed.
            (false, _) => 2 * self.rank[node] - (2 * copies - 1),
        }
    }
}

/// Returns the nodes that hold each partition: first those that keep their replica, in their previous order, and then
/// new ones in clockwise order.
fn spread_replicas(preferences: &[Preference], shares: &Shares) -> Vec<Vec<usize>> {
    let (partitions, zones, nodes) = (preferences.len(), shares.spreads.len(), shares.shares.len());
    let copies = i64::from(shares.copies);
    let move_cost = (partitions * nodes * (nodes + 1) * 4) as i64;
    // The vertices are numbered in this order: the partitions, the zones of each partition, the nodes, and the sink.
    let zone_vertex = |partition: usize, zone: usize| partitions + partition * zones + zone;
    let node_vertex = |node: usize| partitions * (1 + zones) + node;
    let sink = node_vertex(nodes);
    let mut network = Network::new(sink + 1);
    let mut edges: Vec<Vec<Edge>> = Vec::with_capacity(partitions);
    let mut load = vec![0i64; nodes];
    for (partition, preference) in preferences.iter().enumerate() {
        network.supply(partition, copies);
        let mut in_zone = vec![0i64; zones];
        let mut node_edges = Vec::with_capacity(nodes);
        for (node, load) in load.iter_mut().enumerate() {
            let zone = shares.zone_of[node];
            let cost = preference.cost(node, copies, move_cost);
            let edge = network.edge(zone_vertex(partition, zone), node_vertex(node), (0, 1), cost, 0);
            let flow = network.flow(edge);
            *load += flow;
            in_zone[zone] += flow;
            node_edges.push(edge);
        }
        for (zone, spread) in shares.spreads.iter().enumerate() {
            let bounds = (i64::from(spread.least), i64::from(spread.most));
            network.edge(partition, zone_vertex(partition, zone), bounds, 0, in_zone[zone]);
        }
        edges.push(node_edges);
    }
    for (node, share) in shares.shares.iter().enumerate() {
        let bounds = (share.floor() as i64, share.ceil() as i64);
        network.edge(node_vertex(node), sink, bounds, 0, load[node]);
    }
    network.supply(sink, -copies * partitions as i64);
    let solved = network.solve();
    debug_assert!(solved, "the shares are a fractional solution, so there is an integer one");
    (preferences.iter().zip(edges))
        .map(|(preference, edges)| {
            let mut held: Vec<usize> = (0..nodes).filter(|node| network.flow(edges[*node]) == 1).collect();
            let stays = |node: &usize| preference.kept.iter().position(|kept| kept == node).unwrap_or(nodes);
            held.sort_by_key(|node| (stays(node), preference.rank[*node]));
            held
        })
        .collect()
}

/// Returns the preferred leader of each partition. Leaders change only where this is necessary to distribute them
/// evenly. Nodes that come first in `held` are preferred as new leaders.
fn spread_leaders(preferences: &[Preference], held: &[Vec<usize>], nodes: usize, copies: u32) -> Vec<usize> {
    let partitions = held.len();
    let sink = partitions + nodes;
    let move_cost = (partitions * (nodes + 1) * 4) as i64;
    let mut network = Network::new(sink + 1);
    let mut load = vec![0i64; nodes];
    let mut led = vec![0i64; nodes];
    let mut edges: Vec<Vec<(usize, Edge)>> = Vec::with_capacity(partitions);
    for (partition, (preference, held)) in preferences.iter().zip(held).enumerate() {
        network.supply(partition, 1);
        let mut holder_edges = Vec::with_capacity(held.len());
        for (at, &node) in held.iter().enumerate() {
            load[node] += 1;
            // Keep the previous leader or, if it is no longer a member, use the next previous holder. For a new
            // partition, use the first holder.
            let leads = preference.kept.first().map_or(at == 0, |first| *first == node);
            let cost = if leads { -move_cost } else { at as i64 + 1 };
            let edge = network.edge(partition, partitions + node, (0, 1), cost, 0);
            led[node] += network.flow(edge);
            holder_edges.push((node, edge));
        }
        edges.push(holder_edges);
    }
    for (node, (load, led)) in load.into_iter().zip(led).enumerate() {
        let copies = i64::from(copies.max(1));
        let bounds = (load / copies, (load + copies - 1) / copies);
        network.edge(partitions + node, sink, bounds, 0, led);
    }
    network.supply(sink, -(partitions as i64));
    let solved = network.solve();
    debug_assert!(
        solved,
        "equal parts for all holders are a fractional solution, so there is an integer one"
    );
    (edges.iter())
        .map(|edges| {
            let leader = edges.iter().find(|(_, edge)| network.flow(*edge) == 1);
            leader.or(edges.first()).map_or(0, |(node, _)| *node)
        })
        .collect()
}
