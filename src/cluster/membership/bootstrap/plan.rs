//! Decides on the next step of a bootstrap, based on the states of the nodes. This module has no side effects:
//! [`super::join`] contacts the peers and carries out the steps.
//!
//! Nodes that list each other in `peers` exchange `Hello` requests until all agree on the initial members of the
//! cluster: they see the same nodes, with the same settings, and no name occurs twice. Then the node whose name comes
//! first in alphabetical order generates the bootstrap. No other node may do so (`docs/decisions/0009`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use rushkv_protocol::address::{HostPort, canonical, is_localhost};

use crate::proto::v1;

/// The next step of a node without a cluster.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    /// The node has to wait. The text says what it is waiting for.
    Wait(String),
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
    pub address: String,
    pub peer_state: Option<v1::PeerState>,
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
pub(in crate::cluster::membership) fn nodes_behind(
    name: &str,
    mut responses: Vec<PeerResponse>,
) -> Vec<PeerResponse> {
    let has_name = |one: &PeerResponse| {
        one.peer_state.as_ref().is_some_and(|it| canonical(&member_of(it).address) == canonical(name))
    };
    let (v6, v4): (Vec<_>, Vec<_>) = responses.iter().partition(|one| one.address.starts_with('['));
    let is_complete = |family: &[&PeerResponse], other: &[&PeerResponse]| {
        !family.is_empty() && family.len() >= other.len() && family.iter().all(|one| one.peer_state.is_some())
    };
    if responses.iter().any(has_name) || is_complete(&v4, &v6) || is_complete(&v6, &v4) {
        responses.retain(|one| one.peer_state.is_some());
    }
    if let [only] = &mut responses[..] {
        only.address = name.to_string();
    }
    responses
}

/// Decides on the next step, based on this node's own state and its peers' responses.
pub(in crate::cluster::membership) fn decide(me: &v1::PeerState, responses: &[PeerResponse]) -> Step {
    let my = member_of(me);
    let mut others: BTreeMap<String, (&str, &v1::PeerState)> = BTreeMap::new();
    let mut silent = Vec::new();
    for PeerResponse { address, peer_state } in responses {
        let Some(peer_state) = peer_state.as_ref().filter(|it| !it.is_excluded) else {
            silent.push(address.as_str());
            continue;
        };
        let node = member_of(peer_state);
        if node.disk_id == my.disk_id {
            if canonical(&node.address) != canonical(&my.address) || node.name != my.name {
                return Step::Refuse(format!(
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
            return Step::Refuse(format!(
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
        return Step::Refuse(format!(
            "the peers belong to different clusters ({}): list peers of one cluster only",
            list.join(", ")
        ));
    }
    if let Some(cluster) = clusters.first() {
        if *cluster == me.prepared_id {
            return Step::Bootstrapped;
        }
        let members =
            others.values().filter(|(_, one)| one.cluster_id == *cluster && speaks_for_cluster(one));
        let member = members.min_by_key(|(_, one)| !one.has_leader);
        return match member {
            Some((_, one)) if cluster_name(one) != cluster_name(me) => Step::Refuse(format!(
                "\"{}\" is a member of a cluster named \"{}\", but cluster.name is \"{}\" here: list peers \
                 of the right cluster",
                member_of(one).name,
                cluster_name(one),
                cluster_name(me)
            )),
            Some((_, one)) if one.sealed => Step::Wait(format!(
                "\"{}\", whose cluster is being dissolved to join another",
                member_of(one).name
            )),
            Some((address, _)) => Step::Join { address: (*address).to_string() },
            None => Step::Wait("a member of the cluster to respond".into()),
        };
    }
    for peer_state in peer_states() {
        let node = member_of(peer_state);
        if node.name == my.name {
            return Step::Refuse(format!(
                "{} has the node_id \"{}\", too: give each node its own node_id",
                node.address, node.name
            ));
        }
        let twins = peer_states().filter(|other| member_of(other).name == node.name).count();
        if twins > 1 {
            return Step::Refuse(format!(
                "{twins} peers have the node_id \"{}\": give each node its own node_id",
                node.name
            ));
        }
    }
    if !silent.is_empty() {
        return Step::Wait(format!("{} to respond", silent.join(", ")));
    }
    if responses.is_empty() {
        return Step::Wait("peers: none are configured".into());
    }
    // A name may lead to more nodes later, or to another node with each connection.
    let is_own = |address: &str| {
        let is_local =
            |it: HostPort| is_localhost(&it.host) || it.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        canonical(address) == canonical(&my.address) || HostPort::parse(address, None).is_ok_and(is_local)
    };
    if let Some(one) = responses.iter().find(|one| others.is_empty() && !is_own(&one.address)) {
        return Step::Wait(format!(
            "another node at {}; to run this node alone, set peers = []",
            one.address
        ));
    }
    for peer_state in peer_states() {
        if let Some(problem) = differing_settings(me, peer_state) {
            return Step::Wait(problem);
        }
        if peer_state.protocol_max < me.protocol_min || me.protocol_max < peer_state.protocol_min {
            return Step::Wait(format!("\"{}\" to run a compatible version", member_of(peer_state).name));
        }
    }
    let all_nodes: BTreeSet<&str> = others.keys().map(String::as_str).chain([my.disk_id.as_str()]).collect();
    for peer_state in peer_states() {
        let seen: BTreeSet<&str> = peer_state.seen.iter().map(String::as_str).collect();
        if seen == all_nodes {
            continue;
        }
        let name = member_of(peer_state).name;
        let missing: Vec<String> = peer_states()
            .map(member_of)
            .chain([my.clone()])
            .filter(|node| !seen.contains(node.disk_id.as_str()))
            .map(|node| format!("\"{}\"", node.name))
            .collect();
        return Step::Wait(match missing.is_empty() {
            true => format!(
                "\"{name}\", which has a peer that this node does not have: configure the same peers on both"
            ),
            false => format!("\"{name}\" to see {} (its peers must contain it)", missing.join(", ")),
        });
    }
    let mut members: Vec<v1::Member> = peer_states().map(member_of).chain([my.clone()]).collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    for (at, member) in members.iter_mut().enumerate() {
        member.number = u32::try_from(at + 1).unwrap_or(u32::MAX);
    }
    if members[0].name != my.name {
        return Step::Wait(format!("\"{}\" to create the cluster", members[0].name));
    }
    // A node with a log may have taken part in a bootstrap that completed.
    if let Some(peer_state) = peer_states().find(|one| one.has_log) {
        return Step::Refuse(format!(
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
    Step::Bootstrap { members, replaces: prepared.first().map(|id| (*id).to_string()) }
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
) -> Step {
    let answers =
        || responses.iter().filter_map(|one| Some((one.address.as_str(), one.peer_state.as_ref()?)));
    let members = || answers().filter(|(_, one)| speaks_for_cluster(one) && !one.sealed);
    let there = members()
        .filter(|(_, one)| one.cluster_id == join_intent.cluster_id)
        .min_by_key(|(_, one)| !one.has_leader);
    // If no member of that cluster responds, it may have dissolved, too.
    let Some((address, one)) = there.or_else(|| members().next()) else {
        return Step::Wait(format!("a member of cluster {} to respond", join_intent.cluster_id));
    };
    if cluster_name(one) != cluster_name(me) {
        return Step::Refuse(format!(
            "{address} belongs to a cluster named \"{}\", but cluster.name is \"{}\" here: use the same \
             name, or start this node with a new data_dir to create its own cluster",
            cluster_name(one),
            cluster_name(me)
        ));
    }
    Step::Join { address: address.to_string() }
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
mod tests {
    use super::*;

    fn peer_state(name: &str, seen: &[&str]) -> v1::PeerState {
        v1::PeerState {
            node: Some(v1::Member {
                update_number: 0,
                impairment: 0,
                number: 0,
                cluster_version_max: crate::meta::FIRST_VERSION,
                name: name.into(),
                address: format!("{name}:8080"),
                zone: "default".into(),
                weight: 1,
                disk_id: format!("disk-{name}"),
            }),
            settings: Some(v1::ClusterSettings {
                cluster_name: "rushkv".into(),
                replicas: 3,
                partitions: 16,
                awaits_restore: false,
            }),
            seen: seen.iter().map(|name| format!("disk-{name}")).collect(),
            members: vec![v1::Member::default()],
            protocol_min: 1,
            protocol_max: 1,
            ..v1::PeerState::default()
        }
    }

    const ALL: [&str; 3] = ["a", "b", "c"];

    fn response(peer_state: v1::PeerState) -> PeerResponse {
        PeerResponse {
            address: format!("{}:8080", member_of(&peer_state).name),
            peer_state: Some(peer_state),
        }
    }

    fn decide_with(me: &str, change: impl Fn(&mut v1::PeerState)) -> Step {
        let peers: Vec<PeerResponse> = ALL
            .iter()
            .filter(|name| **name != me)
            .map(|name| {
                let mut one = peer_state(name, &ALL);
                change(&mut one);
                response(one)
            })
            .collect();
        decide(&peer_state(me, &ALL), &peers)
    }

    fn wait(step: Step) -> String {
        match step {
            Step::Wait(what) => what,
            other => panic!("{other:?}"),
        }
    }

    fn refusal(step: Step) -> String {
        match step {
            Step::Refuse(why) => why,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_the_node_with_the_lowest_name_bootstraps_and_numbers_follow_names() {
        let Step::Bootstrap { members, replaces: None } = decide_with("a", |_| {}) else { panic!() };
        let numbered: Vec<_> = members.iter().map(|one| (one.number, one.name.as_str())).collect();
        assert_eq!(numbered, [(1, "a"), (2, "b"), (3, "c")]);
        for other in ["b", "c"] {
            assert!(wait(decide_with(other, |_| {})).contains("\"a\" to create"));
        }
    }

    #[test]
    fn a_node_waits_for_silent_peers_and_for_peers_that_do_not_see_all_nodes() {
        let mut peers = vec![response(peer_state("b", &ALL)), response(peer_state("c", &["a", "c"]))];
        let me = peer_state("a", &ALL);
        assert!(wait(decide(&me, &peers)).contains("\"c\" to see \"b\""));
        peers[1].peer_state = None;
        assert!(wait(decide(&me, &peers)).contains("c:8080"));
        peers[1] = response(peer_state("c", &["a", "b", "c", "d"]));
        assert!(wait(decide(&me, &peers)).contains("the same peers"));
    }

    #[test]
    fn its_own_address_in_peers_is_ignored_and_a_copy_of_its_disk_is_rejected() {
        let me = peer_state("a", &["a", "b"]);
        let mut peers = vec![response(peer_state("a", &["a", "b"])), response(peer_state("b", &["a", "b"]))];
        assert!(matches!(decide(&me, &peers), Step::Bootstrap { .. }));
        peers[0].peer_state.as_mut().unwrap().node.as_mut().unwrap().address = "elsewhere:8080".into();
        assert!(refusal(decide(&me, &peers)).contains("copy of this node's data directory"));
    }

    #[test]
    fn a_node_whose_only_peer_is_itself_bootstraps_alone() {
        let me = peer_state("a", &["a"]);
        let itself = response(peer_state("a", &["a"]));
        let Step::Bootstrap { members, replaces: None } = decide(&me, &[itself.clone(), itself.clone()])
        else {
            panic!()
        };
        assert_eq!(members.iter().map(|one| (one.number, one.name.as_str())).collect::<Vec<_>>(), [(1, "a")]);
        // A peer that does not respond may be another node.
        let silent = PeerResponse { address: "b:8080".into(), peer_state: None };
        assert!(wait(decide(&me, &[itself, silent])).contains("b:8080"));
        assert!(wait(decide(&me, &[])).contains("none are configured"));
    }

    #[test]
    fn a_shared_name_that_leads_only_to_the_node_itself_creates_no_cluster() {
        let itself = PeerResponse { address: "all:8080".into(), ..response(peer_state("a", &["a"])) };
        assert!(wait(decide(&peer_state("a", &["a"]), &[itself])).contains("another node at all:8080"));
    }

    #[test]
    fn a_silent_address_of_a_name_is_a_node_unless_it_is_a_second_address() {
        let silent = |name: &str, addresses: &[(&str, bool)]| {
            let one = |(address, responds): &(&str, bool)| PeerResponse {
                address: address.to_string(),
                peer_state: responds.then(|| peer_state("a", &[])),
            };
            let responses = nodes_behind(name, addresses.iter().map(one).collect());
            responses.iter().filter(|one| one.peer_state.is_none()).count()
        };
        let two = [("10.0.0.1:8080", true), ("10.0.0.2:8080", false)];
        assert_eq!(silent("all:8080", &two), 1);
        assert_eq!(silent("a:8080", &two), 0, "the node advertises this name");
        assert_eq!(silent("all:8080", &[two[0], ("[fd00::1]:8080", false)]), 0);
        assert_eq!(silent("all:8080", &[two[0], two[1], ("[fd00::1]:8080", true)]), 1);
    }

    #[test]
    fn a_fenced_peer_is_neither_joined_nor_part_of_a_new_cluster() {
        let fenced = |one: &mut v1::PeerState| (one.cluster_id, one.is_excluded) = ("old".into(), true);
        assert!(wait(decide_with("a", fenced)).contains("to respond"));
    }

    #[test]
    fn duplicate_names_are_rejected() {
        let rename = |one: &mut v1::PeerState| one.node.as_mut().unwrap().name = "a".into();
        assert!(refusal(decide_with("a", rename)).contains("its own node_id"));
        let rename = |one: &mut v1::PeerState| one.node.as_mut().unwrap().name = "x".into();
        assert!(refusal(decide_with("a", rename)).contains("2 peers have the node_id \"x\""));
    }

    #[test]
    fn settings_must_match() {
        let change = |one: &mut v1::PeerState| one.settings.as_mut().unwrap().partitions = 32;
        assert!(wait(decide_with("a", change)).contains("cluster.partitions"));
    }

    #[test]
    fn one_existing_cluster_is_joined_but_two_are_rejected() {
        let joined = |one: &mut v1::PeerState| one.cluster_id = "c1".into();
        assert!(matches!(decide_with("a", joined), Step::Join { .. }));
        let two = |one: &mut v1::PeerState| one.cluster_id = member_of(one).name;
        assert!(refusal(decide_with("a", two)).contains("different clusters"));
        let mut me = peer_state("a", &ALL);
        me.prepared_id = "c1".into();
        let mut member = peer_state("b", &ALL);
        member.cluster_id = "c1".into();
        assert_eq!(decide(&me, &[response(member)]), Step::Bootstrapped);
        let other_name = |one: &mut v1::PeerState| {
            one.cluster_id = "c1".into();
            one.settings.as_mut().unwrap().cluster_name = "other".into();
        };
        assert!(refusal(decide_with("a", other_name)).contains("named \"other\""));
    }

    #[test]
    fn two_peers_on_copies_of_one_disk_are_rejected() {
        let me = peer_state("a", &["a", "b"]);
        let mut copy = response(peer_state("b", &["a", "b"]));
        copy.peer_state.as_mut().unwrap().node.as_mut().unwrap().address = "copy:8080".into();
        let why = refusal(decide(&me, &[response(peer_state("b", &["a", "b"])), copy]));
        assert!(why.contains("copies of one data directory"), "{why}");
        // One peer that is listed with two addresses counts once.
        let twice = [response(peer_state("b", &["a", "b"])), response(peer_state("b", &["a", "b"]))];
        assert!(matches!(decide(&me, &twice), Step::Bootstrap { .. }));
    }

    #[test]
    fn one_of_two_clusters_dissolves_unless_both_are_in_use() {
        let member = |name: &str, id: &str, members: usize, written: bool| v1::PeerState {
            cluster_id: id.into(),
            members: vec![v1::Member::default(); members],
            written,
            ..peer_state(name, &[])
        };
        let meet =
            |me: &v1::PeerState, other: &v1::PeerState| compare_clusters(me, &[response(other.clone())]);
        let (a, b) = (member("a", "c1", 1, false), member("b", "c2", 1, false));
        assert_eq!(meet(&a, &b), PeerCheck::WillJoinUs("b:8080".into()));
        let target = |check: PeerCheck| match check {
            PeerCheck::DissolveToJoin(request) => Some(request.cluster_id),
            _ => None,
        };
        assert_eq!(target(meet(&b, &a)).as_deref(), Some("c1"));
        for used in [member("u", "c3", 1, true), member("u", "c3", 3, false)] {
            assert_eq!(target(meet(&a, &used)).as_deref(), Some("c3"));
            assert_eq!(meet(&used, &a), PeerCheck::WillJoinUs("a:8080".into()));
            let other = member("w", "c4", 1, true);
            for (one, other) in [(&used, &other), (&other, &used)] {
                assert!(matches!(meet(one, other), PeerCheck::Conflict(why) if why.contains("from peers")));
            }
        }
        let mut named = a.clone();
        named.settings.as_mut().unwrap().cluster_name = "other".into();
        assert!(matches!(meet(&b, &named), PeerCheck::Conflict(_)));
        assert!(matches!(meet(&named, &b), PeerCheck::Conflict(_)));
        assert_eq!(meet(&a, &member("x", "c1", 2, true)), PeerCheck::SameCluster);
        assert_eq!(meet(&a, &peer_state("x", &[])), PeerCheck::SameCluster);
    }

    #[test]
    fn a_node_joins_the_cluster_that_it_dissolved_for() {
        let join_intent = v1::JoinIntent { cluster_id: "c1".into(), ..v1::JoinIntent::default() };
        let me = peer_state("z", &["z"]);
        let of_cluster = |name: &str, id: &str| {
            response(v1::PeerState { cluster_id: id.into(), ..peer_state(name, &ALL) })
        };
        let silent = PeerResponse { address: "s:8080".into(), peer_state: None };
        assert!(
            wait(decide_after_dissolution(&join_intent, &me, &[silent])).contains("cluster c1 to respond")
        );
        assert!(
            wait(decide_after_dissolution(&join_intent, &me, &[of_cluster("a", "")])).contains("cluster c1")
        );
        let there = [of_cluster("a", "c2"), of_cluster("b", "c1")];
        assert_eq!(
            decide_after_dissolution(&join_intent, &me, &there),
            Step::Join { address: "b:8080".into() }
        );
        assert_eq!(
            decide_after_dissolution(&join_intent, &me, &there[..1]),
            Step::Join { address: "a:8080".into() }
        );
        let mut sealed = of_cluster("a", "c1");
        sealed.peer_state.as_mut().unwrap().sealed = true;
        assert!(wait(decide_after_dissolution(&join_intent, &me, &[sealed.clone()])).contains("cluster c1"));
        assert!(wait(decide(&me, &[sealed])).contains("being dissolved"));
        let mut other = of_cluster("a", "c1");
        other.peer_state.as_mut().unwrap().settings.as_mut().unwrap().cluster_name = "other".into();
        assert!(refusal(decide_after_dissolution(&join_intent, &me, &[other])).contains("named \"other\""));
    }

    #[test]
    fn an_earlier_bootstrap_is_replaced_only_if_no_node_has_its_log() {
        let prepared = |one: &mut v1::PeerState| one.prepared_id = "old".into();
        let Step::Bootstrap { replaces, .. } = decide_with("a", prepared) else { panic!() };
        assert_eq!(replaces.as_deref(), Some("old"));
        let with_log = |one: &mut v1::PeerState| {
            one.prepared_id = "old".into();
            one.has_log = true;
        };
        assert!(refusal(decide_with("a", with_log)).contains("another bootstrap (old)"));
    }
}
