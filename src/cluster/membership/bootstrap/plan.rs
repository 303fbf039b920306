//! Decides on the next step of a bootstrap, based on the states of the nodes. This module has no side effects:
//! [`super::join`] contacts the peers and carries out the steps.
//!
//! Nodes that list each other in `peers` exchange `Hello` requests until all agree on the initial members of the
//! cluster: they see the same nodes, with the same settings, and no name occurs twice. Then the node whose name comes
//! first in alphabetical order generates the bootstrap. No other node may do so (`docs/decisions/bootstrap.md`).
//!
//! Each entry of `peers` must be one node. The nodes that a shared name leads to right now may be only the new ones,
//! while the members of the real cluster are down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use rushkv_protocol::address::{HostPort, canonical, is_localhost};

use crate::cluster::options::is_own_address;
use crate::proto::v1;

/// What to set if a cluster should be created although `peers` has a name for several nodes.
const LIST_EACH_NODE: &str = "to create a cluster, list the address of each of its first nodes in peers";

/// The next step of a node without a cluster.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum BootstrapStep {
    /// The node has to wait. The text says what it is waiting for.
    Wait(String),
    /// The nodes could create a cluster, but none of them asks for one.
    AwaitInit,
    /// The node can't continue until an operator fixes the problem. The text says what is wrong, and how to fix it.
    Refuse(String),
    /// All nodes agree, and this node creates the cluster.
    Bootstrap { members: Vec<v1::Member>, replaces: Option<String> },
    /// A cluster exists already, and this node is not a member of it.
    Join { address: String },
    /// The cluster described by this node's bootstrap already exists. Its leader will send the log to this node.
    Bootstrapped,
}

/// A peer's response to `Hello`. `peer_state` is `None` if it did not respond.
#[derive(Debug, Clone)]
pub(in crate::cluster::membership) struct PeerResponse {
    /// The entry of `peers` that has led to the node.
    pub entry: String,
    pub address: String,
    pub peer_state: Option<v1::PeerState>,
}

impl PeerResponse {
    /// A peer that does not respond is listed with its address, so that no node bootstraps a cluster without it.
    pub fn seen(&self) -> v1::SeenPeer {
        let node = self.peer_state.as_ref().map_or_else(|| self.address.clone(), |it| member_of(it).disk_id);
        v1::SeenPeer { entry: self.entry.clone(), node }
    }
}

fn member_of(peer_state: &v1::PeerState) -> v1::Member {
    peer_state.node.clone().unwrap_or_default()
}

/// Returns whether a node belongs to a cluster, and knows its members.
fn speaks_for_cluster(node: &v1::PeerState) -> bool {
    !node.cluster_id.is_empty() && !node.members.is_empty() && !node.is_excluded
}

/// Returns one response per node, given the responses from all addresses of a host name in `peers`. A silent address
/// counts as a node, unless it probably is a second address of a node that has responded.
pub(in crate::cluster::membership) fn nodes_behind(mut responses: Vec<PeerResponse>) -> Vec<PeerResponse> {
    let has_name = |one: &PeerResponse| {
        one.peer_state.as_ref().is_some_and(|it| canonical(&member_of(it).address) == canonical(&one.entry))
    };
    let (v6, v4): (Vec<_>, Vec<_>) = responses.iter().partition(|one| one.address.starts_with('['));
    let is_complete = |family: &[&PeerResponse], other: &[&PeerResponse]| {
        !family.is_empty() && family.len() >= other.len() && family.iter().all(|one| one.peer_state.is_some())
    };
    if responses.iter().any(has_name) || is_complete(&v4, &v6) || is_complete(&v6, &v4) {
        responses.retain(|one| one.peer_state.is_some());
    }
    if let [only] = &mut responses[..] {
        only.address = only.entry.clone();
    }
    responses
}

/// Decides on the next step, based on this node's own state and its peers' responses.
pub(in crate::cluster::membership) fn decide(
    me: &v1::PeerState,
    responses: &[PeerResponse],
) -> BootstrapStep {
    let my = member_of(me);
    let mut others: BTreeMap<String, (&str, &v1::PeerState)> = BTreeMap::new();
    let mut silent = Vec::new();
    for PeerResponse { address, peer_state, .. } in responses {
        let Some(peer_state) = peer_state.as_ref().filter(|it| !it.is_excluded) else {
            silent.push(address.as_str());
            continue;
        };
        let node = member_of(peer_state);
        if node.disk_id == my.disk_id {
            if canonical(&node.address) != canonical(&my.address) || node.name != my.name {
                return BootstrapStep::Refuse(format!(
                    "\"{}\" at {} runs on a copy of this node's data directory: stop one of the two, and \
                     start it with a new data_dir",
                    node.name, node.address
                ));
            }
            // Skip this response. It is from this node itself, because its own address is among its peers.
            continue;
        }
        if let Some((_, twin)) = others.insert(node.disk_id.clone(), (address, peer_state))
            && canonical(&member_of(twin).address) != canonical(&node.address)
        {
            return BootstrapStep::Refuse(format!(
                "{} and {} run on copies of one data directory: stop one of the two, and start it with a \
                 new data_dir",
                member_of(twin).address,
                node.address
            ));
        }
    }
    let peer_states = || others.values().map(|(_, peer_state)| *peer_state);

    let clusters: BTreeSet<&str> =
        peer_states().map(|one| one.cluster_id.as_str()).filter(|id| !id.is_empty()).collect();
    if clusters.len() > 1 {
        let list: Vec<&str> = clusters.into_iter().collect();
        return BootstrapStep::Refuse(format!(
            "the peers belong to different clusters ({}): list peers of one cluster only",
            list.join(", ")
        ));
    }
    if let Some(cluster) = clusters.first() {
        if *cluster == me.prepared_id {
            return BootstrapStep::Bootstrapped;
        }
        let members =
            others.values().filter(|(_, one)| one.cluster_id == *cluster && speaks_for_cluster(one));
        let member = members.min_by_key(|(_, one)| !one.has_leader);
        return match member {
            Some((_, one)) if cluster_name(one) != cluster_name(me) => BootstrapStep::Refuse(format!(
                "\"{}\" is a member of a cluster named \"{}\", but cluster.name is \"{}\" here: list peers \
                 of the right cluster",
                member_of(one).name,
                cluster_name(one),
                cluster_name(me)
            )),
            Some((_, one)) if one.sealed => BootstrapStep::Wait(format!(
                "\"{}\", whose cluster is being dissolved to join another",
                member_of(one).name
            )),
            Some((address, _)) => BootstrapStep::Join { address: (*address).to_string() },
            None => BootstrapStep::Wait("a member of the cluster to respond".into()),
        };
    }
    for peer_state in peer_states() {
        let node = member_of(peer_state);
        if node.name == my.name {
            return BootstrapStep::Refuse(format!(
                "{} has the node_id \"{}\", too: give each node its own node_id",
                node.address, node.name
            ));
        }
        let twins = peer_states().filter(|other| member_of(other).name == node.name).count();
        if twins > 1 {
            return BootstrapStep::Refuse(format!(
                "{twins} peers have the node_id \"{}\": give each node its own node_id",
                node.name
            ));
        }
    }
    if responses.is_empty() && me.never_bootstraps {
        return BootstrapStep::Wait(
            "a cluster to join: list one of its members in peers, or set bootstrap = true".into(),
        );
    }
    if let Some(node) = [me].into_iter().chain(peer_states()).find(|one| one.never_bootstraps) {
        return BootstrapStep::Wait(format!(
            "a member of a cluster to respond: \"{}\" has bootstrap = false; to create a cluster, set it to true",
            member_of(node).name
        ));
    }
    if let Some(entry) = shared_entry(&my.address, responses, peer_states()) {
        return BootstrapStep::Wait(format!(
            "a member of a cluster to respond: {entry} is a name for several nodes, which serves only to join; \
             {LIST_EACH_NODE}"
        ));
    }
    // A bootstrap that this node has persisted was asked for.
    let is_wanted =
        !me.prepared_id.is_empty() || [me].into_iter().chain(peer_states()).any(|one| one.asks_for_cluster);
    if !silent.is_empty() {
        let then = if is_wanted { "" } else { "; a new cluster then needs rushkvctl cluster init" };
        return BootstrapStep::Wait(format!("{} to respond{then}", silent.join(", ")));
    }
    // An entry may lead to more nodes later, or to another node with each connection.
    let is_foreign = |one: &&PeerResponse| !is_own_address(&one.entry, &my.address);
    if let Some(one) = responses.iter().find(is_foreign).filter(|_| others.is_empty()) {
        return BootstrapStep::Wait(format!(
            "another node at {}; {LIST_EACH_NODE}; to run this node alone, set peers = []",
            one.address
        ));
    }
    // Check the entries of all nodes, because only the first one decides.
    let nodes: Vec<v1::Member> = peer_states().map(member_of).chain([my.clone()]).collect();
    let own: Vec<v1::SeenPeer> = responses.iter().map(PeerResponse::seen).collect();
    for v1::SeenPeer { entry, node } in own.iter().chain(peer_states().flat_map(|other| &other.seen)) {
        if let Some(node) = nodes.iter().find(|it| it.disk_id == *node && !is_name_of(entry, it)) {
            return BootstrapStep::Wait(format!(
                "a member of a cluster to respond: {entry} leads to \"{}\", but is not its name, so it may stand for several \
                 nodes, and serves only to join; {LIST_EACH_NODE}, here {}",
                node.name, node.address
            ));
        }
    }
    for peer_state in peer_states() {
        if let Some(problem) = differing_settings(me, peer_state) {
            return BootstrapStep::Wait(problem);
        }
        if peer_state.protocol_max < me.protocol_min || me.protocol_max < peer_state.protocol_min {
            return BootstrapStep::Wait(format!(
                "\"{}\" to run a compatible version",
                member_of(peer_state).name
            ));
        }
    }
    let all_nodes: BTreeSet<&str> = others.keys().map(String::as_str).chain([my.disk_id.as_str()]).collect();
    for peer_state in peer_states() {
        let itself = peer_state.node.iter().map(|node| node.disk_id.as_str());
        let seen: BTreeSet<&str> =
            peer_state.seen.iter().map(|one| one.node.as_str()).chain(itself).collect();
        if seen == all_nodes {
            continue;
        }
        let name = member_of(peer_state).name;
        // Its list is from its last round, in which some of our common peers may not have been running yet.
        let is_common =
            |address: &str| address == my.address || responses.iter().any(|one| one.address == address);
        if peer_state.seen.is_empty() || peer_state.seen.iter().any(|one| is_common(&one.node)) {
            return BootstrapStep::Wait(format!("\"{name}\" to get a response from each of its peers"));
        }
        let missing: Vec<String> = peer_states()
            .map(member_of)
            .chain([my.clone()])
            .filter(|node| !seen.contains(node.disk_id.as_str()))
            .map(|node| format!("\"{}\"", node.name))
            .collect();
        return BootstrapStep::Wait(match missing.is_empty() {
            true => format!(
                "\"{name}\", which has a peer that this node does not have: configure the same peers on both"
            ),
            false => format!("\"{name}\" to see {} (its peers must contain it)", missing.join(", ")),
        });
    }
    if !is_wanted {
        return BootstrapStep::AwaitInit;
    }
    let mut members = nodes;
    members.sort_by(|a, b| a.name.cmp(&b.name));
    for (at, member) in members.iter_mut().enumerate() {
        member.number = u32::try_from(at + 1).unwrap_or(u32::MAX);
    }
    if members[0].name != my.name {
        return BootstrapStep::Wait(format!("\"{}\" to create the cluster", members[0].name));
    }
    // A node with a log may have taken part in a bootstrap that completed.
    if let Some(peer_state) = peer_states().find(|one| one.has_log) {
        return BootstrapStep::Refuse(format!(
            "\"{}\" has a log from another bootstrap ({}): start the nodes that took part in it, or start \
             it with a new data_dir",
            member_of(peer_state).name,
            peer_state.prepared_id
        ));
    }
    let prepared: BTreeSet<&str> = peer_states()
        .map(|one| one.prepared_id.as_str())
        .filter(|id| !id.is_empty() && *id != me.prepared_id)
        .collect();
    BootstrapStep::Bootstrap { members, replaces: prepared.first().map(|id| (*id).to_string()) }
}

/// Returns whether an entry of `peers` that has led to this node can't have meant any other: it is an IP address, or it starts
/// like the node's own name or advertised host name.
fn is_name_of(entry: &str, node: &v1::Member) -> bool {
    let host = |address: &str| HostPort::parse(address, None).map(|it| it.host).unwrap_or_default();
    let first_label = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let entry = host(entry);
    let is_address = is_localhost(&entry) || entry.contains(':') || entry.parse::<IpAddr>().is_ok();
    is_address || [&node.name, &host(&node.address)].iter().any(|own| first_label(own) == first_label(&entry))
}

/// Returns an entry of `peers` that leads to several nodes. Either its name has several addresses, or a load balancer
/// has sent different nodes to different targets.
fn shared_entry<'a>(
    own_address: &str,
    responses: &[PeerResponse],
    others: impl Iterator<Item = &'a v1::PeerState>,
) -> Option<String> {
    // Each node may list itself as localhost.
    let mut own: Vec<v1::SeenPeer> = responses.iter().map(PeerResponse::seen).collect();
    let is_localhost_of = |one: &v1::SeenPeer, address: &str| {
        is_own_address(&one.entry, address) && canonical(&one.entry) != canonical(address)
    };
    own.retain(|one| !is_localhost_of(one, own_address));
    let mut all = own.clone();
    for other in others {
        let address = member_of(other).address;
        all.extend(other.seen.iter().filter(|one| !is_localhost_of(one, &address)).cloned());
    }
    // A node that is starting has responded to one peer, and not yet to another. That does not make it two nodes. Only
    // addresses contain a colon.
    all.retain(|one| !one.node.contains(':'));
    entry_with_two_nodes(&own).or_else(|| entry_with_two_nodes(&all))
}

fn entry_with_two_nodes(seen: &[v1::SeenPeer]) -> Option<String> {
    let mut nodes: BTreeMap<String, &str> = BTreeMap::new();
    for v1::SeenPeer { entry, node } in seen {
        if *nodes.entry(canonical(entry)).or_insert(node) != node {
            return Some(entry.clone());
        }
    }
    None
}

/// How the peers' clusters relate to this node's cluster.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::cluster::membership) enum PeerCheck {
    /// All peers that responded belong to this cluster, or to none.
    SameCluster,
    /// The peers belong to another cluster, and this node's cluster has to dissolve to join it.
    DissolveToJoin(v1::DissolveRequest),
    /// The peer at this address belongs to a cluster that has to dissolve to join this one.
    WillJoinUs(String),
    /// Both clusters are in use and can't be merged.
    Conflict(String),
}

/// Decides what a member does if its peers belong to another cluster. If two clusters list each other's nodes as peers,
/// they become one cluster, provided that one of them can dissolve. If both can, the one with the greater id dissolves.
pub(in crate::cluster::membership) fn compare_clusters(
    me: &v1::PeerState,
    responses: &[PeerResponse],
) -> PeerCheck {
    let is_spare = |one: &v1::PeerState| one.members.len() == 1 && !one.written;
    let answers = responses.iter().filter_map(|one| Some((&one.address, one.peer_state.as_ref()?)));
    let mut others = answers.filter(|(_, one)| speaks_for_cluster(one) && one.cluster_id != me.cluster_id);
    let Some((address, other)) = others.next() else { return PeerCheck::SameCluster };
    if other.sealed {
        return PeerCheck::WillJoinUs(address.clone());
    }
    let same_name = cluster_name(me) == cluster_name(other);
    let asked = || v1::DissolveRequest {
        cluster_id: other.cluster_id.clone(),
        cluster_name: cluster_name(other).to_string(),
        addresses: other.members.iter().map(|member| member.address.clone()).collect(),
    };
    match (is_spare(me) && same_name, is_spare(other) && same_name) {
        (true, false) => PeerCheck::DissolveToJoin(asked()),
        (true, true) if me.cluster_id > other.cluster_id => PeerCheck::DissolveToJoin(asked()),
        (_, true) => PeerCheck::WillJoinUs(address.clone()),
        (false, false) => PeerCheck::Conflict(format!(
            "peers: {address} belongs to cluster {} (\"{}\"), this node belongs to cluster {} (\"{}\"), and \
             neither cluster can join the other: remove {address} from peers",
            other.cluster_id,
            cluster_name(other),
            me.cluster_id,
            cluster_name(me)
        )),
    }
}

/// Decides on the next step of a node that has dissolved its own cluster. The node joins the cluster that its join
/// intent names. If that cluster has dissolved in the meantime, the node follows that cluster's members to their new
/// one.
pub(in crate::cluster::membership) fn decide_after_dissolution(
    join_intent: &v1::JoinIntent,
    me: &v1::PeerState,
    responses: &[PeerResponse],
) -> BootstrapStep {
    let answers =
        || responses.iter().filter_map(|one| Some((one.address.as_str(), one.peer_state.as_ref()?)));
    let members = || answers().filter(|(_, one)| speaks_for_cluster(one) && !one.sealed);
    let there = members()
        .filter(|(_, one)| one.cluster_id == join_intent.cluster_id)
        .min_by_key(|(_, one)| !one.has_leader);
    // If no member of that cluster responds, it may have dissolved, too.
    let Some((address, one)) = there.or_else(|| members().next()) else {
        return BootstrapStep::Wait(format!("a member of cluster {} to respond", join_intent.cluster_id));
    };
    if cluster_name(one) != cluster_name(me) {
        return BootstrapStep::Refuse(format!(
            "{address} belongs to a cluster named \"{}\", but cluster.name is \"{}\" here: use the same \
             name, or start this node with a new data_dir to create its own cluster",
            cluster_name(one),
            cluster_name(me)
        ));
    }
    BootstrapStep::Join { address: address.to_string() }
}

fn cluster_name(peer_state: &v1::PeerState) -> &str {
    peer_state.settings.as_ref().map_or("", |settings| &settings.cluster_name)
}

/// Compares the cluster settings of the two nodes. If a setting differs, returns what this node has to wait for.
fn differing_settings(me: &v1::PeerState, other: &v1::PeerState) -> Option<String> {
    let (Some(mine), Some(theirs)) = (&me.settings, &other.settings) else {
        return Some(format!("\"{}\" to send its settings", member_of(other).name));
    };
    let name = member_of(other).name;
    let differs = |key: &str, mine: &dyn std::fmt::Display, theirs: &dyn std::fmt::Display| {
        format!("cluster.{key} to be the same on all nodes: it is {theirs} on \"{name}\" and {mine} here")
    };
    if mine.cluster_name != theirs.cluster_name {
        return Some(differs("name", &mine.cluster_name, &theirs.cluster_name));
    }
    if mine.replicas != theirs.replicas {
        return Some(differs("replicas", &mine.replicas, &theirs.replicas));
    }
    if mine.partitions != theirs.partitions {
        let show = |count: u32| crate::meta::Setting::Partitions.show(count.into());
        return Some(differs("partitions", &show(mine.partitions), &show(theirs.partitions)));
    }
    if mine.awaits_restore != theirs.awaits_restore {
        return Some(differs("await_restore", &mine.awaits_restore, &theirs.awaits_restore));
    }
    None
}

#[cfg(test)]
mod tests;
