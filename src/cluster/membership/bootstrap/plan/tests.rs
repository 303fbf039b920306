//! Tests the decisions of a bootstrap.

use super::*;

fn peer_state(name: &str, seen: &[&str]) -> v1::PeerState {
    v1::PeerState {
        node: Some(v1::Member {
            update_number: 0,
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
        seen: seen.iter().map(|name| leads_to(&format!("{name}:8080"), name)).collect(),
        members: vec![v1::Member::default()],
        protocol_min: 1,
        protocol_max: 1,
        asks_for_cluster: true,
        ..v1::PeerState::default()
    }
}

const ALL: [&str; 3] = ["a", "b", "c"];

fn response(peer_state: v1::PeerState) -> PeerResponse {
    PeerResponse { peer_state: Some(peer_state.clone()), ..silent(&member_of(&peer_state).address) }
}

fn silent(address: &str) -> PeerResponse {
    PeerResponse { entry: address.into(), address: address.into(), peer_state: None }
}

fn leads_to(entry: &str, name: &str) -> v1::SeenPeer {
    v1::SeenPeer { entry: entry.into(), node: format!("disk-{name}") }
}

fn decide_with(me: &str, change: impl Fn(&mut v1::PeerState)) -> BootstrapStep {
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

fn wait(step: BootstrapStep) -> String {
    match step {
        BootstrapStep::Wait(what) => what,
        other => panic!("{other:?}"),
    }
}

fn refusal(step: BootstrapStep) -> String {
    match step {
        BootstrapStep::Refuse(why) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_the_node_with_the_lowest_name_bootstraps_and_numbers_follow_names() {
    let BootstrapStep::Bootstrap { members, replaces: None } = decide_with("a", |_| {}) else { panic!() };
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
fn a_peer_whose_last_round_is_outdated_is_not_blamed_for_its_list() {
    let me = peer_state("a", &ALL);
    let without = |address: &str| {
        let mut seen = peer_state("c", &ALL).seen;
        seen.retain(|one| one.entry != address);
        seen.push(silent(address).seen());
        seen
    };
    for seen in [Vec::new(), without("a:8080"), without("b:8080")] {
        let peers =
            [response(peer_state("b", &ALL)), response(v1::PeerState { seen, ..peer_state("c", &[]) })];
        assert_eq!(wait(decide(&me, &peers)), "\"c\" to get a response from each of its peers");
    }
}

#[test]
fn its_own_address_in_peers_is_ignored_and_a_copy_of_its_disk_is_rejected() {
    let me = peer_state("a", &["a", "b"]);
    let mut peers = vec![response(peer_state("a", &["a", "b"])), response(peer_state("b", &["a", "b"]))];
    assert!(matches!(decide(&me, &peers), BootstrapStep::Bootstrap { .. }));
    peers[0].peer_state.as_mut().unwrap().node.as_mut().unwrap().address = "elsewhere:8080".into();
    assert!(refusal(decide(&me, &peers)).contains("copy of this node's data directory"));
}

#[test]
fn a_node_whose_only_peer_is_itself_bootstraps_alone() {
    let me = peer_state("a", &["a"]);
    let itself = response(peer_state("a", &["a"]));
    let BootstrapStep::Bootstrap { members, replaces: None } = decide(&me, &[itself.clone(), itself.clone()])
    else {
        panic!()
    };
    assert_eq!(members.iter().map(|one| (one.number, one.name.as_str())).collect::<Vec<_>>(), [(1, "a")]);
    // A peer that does not respond may be another node.
    let silent = silent("b:8080");
    assert!(wait(decide(&me, &[itself, silent])).contains("b:8080"));
    let forbidden = v1::PeerState { never_bootstraps: true, ..me };
    assert!(wait(decide(&forbidden, &[])).contains("list one of its members in peers"));
}

#[test]
fn a_shared_name_that_leads_only_to_the_node_itself_creates_no_cluster() {
    let itself = PeerResponse { peer_state: Some(peer_state("a", &["a"])), ..silent("all:8080") };
    assert!(wait(decide(&peer_state("a", &["a"]), &[itself])).contains("another node at all:8080"));
}

#[test]
fn a_name_for_several_nodes_serves_only_to_join() {
    let behind_name = |peer_state| PeerResponse { entry: "all:8080".into(), ..response(peer_state) };
    let (me, mut b) = (peer_state("a", &[]), peer_state("b", &[]));
    b.seen = vec![leads_to("all:8080", "a"), leads_to("all:8080", "b")];
    let is_refused = |responses: &[PeerResponse]| {
        let what = wait(decide(&me, responses));
        what.contains("all:8080 is a name for several nodes") && what.contains(LIST_EACH_NODE)
    };
    assert!(is_refused(&[behind_name(me.clone()), behind_name(b.clone())]), "both addresses of the name");
    assert!(is_refused(&[response(b.clone())]), "only the other node has the name in its peers");
    let down = PeerResponse { entry: "all:8080".into(), ..silent("10.0.0.2:8080") };
    assert!(is_refused(&[behind_name(me.clone()), down]), "one address does not respond");
    b.seen = vec![leads_to("all:8080", "a")];
    assert!(is_refused(&[behind_name(b.clone())]), "a load balancer sends each node to the other");

    b.cluster_id = "c1".into();
    assert!(matches!(decide(&me, &[behind_name(me.clone()), behind_name(b)]), BootstrapStep::Join { .. }));
}

#[test]
fn a_host_name_counts_as_one_node_only_if_it_is_its_own() {
    let decide_with_entry = |entry: &str| {
        let b = PeerResponse { peer_state: Some(peer_state("b", &["a"])), ..silent(entry) };
        decide(&peer_state("a", &[]), &[b])
    };
    for entry in ["b:8080", "B.example.com:8080", "10.0.0.2:8080", "[fd00::2]:8080"] {
        assert!(matches!(decide_with_entry(entry), BootstrapStep::Bootstrap { .. }), "{entry}");
    }
    // The other nodes of the zone may be down.
    assert!(wait(decide_with_entry("zone-1:8080")).ends_with("in peers, here b:8080"));
}

#[test]
fn a_load_balancer_on_loopback_creates_no_cluster() {
    let through_proxy =
        |peer_state| PeerResponse { peer_state: Some(peer_state), ..silent("127.0.0.1:9000") };
    let me = peer_state("a", &[]);
    assert!(wait(decide(&me, &[through_proxy(me.clone())])).contains("another node at 127.0.0.1:9000"));
    let b = v1::PeerState { seen: vec![leads_to("127.0.0.1:9000", "a")], ..peer_state("b", &[]) };
    assert!(wait(decide(&me, &[through_proxy(b)])).contains("several nodes"));
}

#[test]
fn localhost_is_no_shared_name() {
    let me = peer_state("a", &[]);
    let mut b = peer_state("b", &["a"]);
    b.seen.push(leads_to("localhost:8080", "b"));
    let itself = PeerResponse { entry: "localhost:8080".into(), ..response(me.clone()) };
    assert!(matches!(decide(&me, &[itself, response(b)]), BootstrapStep::Bootstrap { .. }));
}

#[test]
fn a_new_cluster_needs_one_node_that_asks_for_it() {
    let quiet = |name, seen| v1::PeerState { asks_for_cluster: false, ..peer_state(name, seen) };
    let a = quiet("a", &["a", "b"]);
    let b = quiet("b", &["a", "b"]);
    assert_eq!(decide(&a, &[response(b.clone())]), BootstrapStep::AwaitInit);
    assert_eq!(decide(&b, &[response(a.clone())]), BootstrapStep::AwaitInit);
    assert_eq!(decide(&quiet("a", &[]), &[]), BootstrapStep::AwaitInit);
    let is_created = |step| matches!(step, BootstrapStep::Bootstrap { .. });
    assert!(is_created(decide(&peer_state("a", &[]), &[])));
    assert!(is_created(decide(&a, &[response(peer_state("b", &["a", "b"]))])));
    // Only the first node knows that its bootstrap has never completed.
    let prepared = |node: &v1::PeerState| v1::PeerState { prepared_id: "p".into(), ..node.clone() };
    assert!(is_created(decide(&prepared(&a), &[response(b.clone())])));
    assert_eq!(decide(&a, &[response(prepared(&b))]), BootstrapStep::AwaitInit);
}

#[test]
fn one_node_that_never_bootstraps_prevents_a_new_cluster_but_no_join() {
    let forbid = |one: &mut v1::PeerState| one.never_bootstraps = member_of(one).name == "c";
    assert!(wait(decide_with("a", forbid)).contains("\"c\" has bootstrap = false"));
    let me = v1::PeerState { never_bootstraps: true, ..peer_state("a", &["a", "b"]) };
    let mut b = peer_state("b", &["a", "b"]);
    assert!(wait(decide(&me, &[response(b.clone())])).contains("\"a\" has bootstrap = false"));
    b.cluster_id = "c1".into();
    assert!(matches!(decide(&me, &[response(b)]), BootstrapStep::Join { .. }));
}

#[test]
fn a_silent_address_of_a_name_is_a_node_unless_it_is_a_second_address() {
    let silent = |name: &str, addresses: &[(&str, bool)]| {
        let one = |(address, responds): &(&str, bool)| PeerResponse {
            entry: name.to_string(),
            address: address.to_string(),
            peer_state: responds.then(|| peer_state("a", &[])),
        };
        let responses = nodes_behind(addresses.iter().map(one).collect());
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
    assert!(matches!(decide_with("a", joined), BootstrapStep::Join { .. }));
    let two = |one: &mut v1::PeerState| one.cluster_id = member_of(one).name;
    assert!(refusal(decide_with("a", two)).contains("different clusters"));
    let mut me = peer_state("a", &ALL);
    me.prepared_id = "c1".into();
    let mut member = peer_state("b", &ALL);
    member.cluster_id = "c1".into();
    assert_eq!(decide(&me, &[response(member)]), BootstrapStep::Bootstrapped);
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
    assert!(matches!(decide(&me, &twice), BootstrapStep::Bootstrap { .. }));
}

#[test]
fn one_of_two_clusters_dissolves_unless_both_are_in_use() {
    let member = |name: &str, id: &str, members: usize, written: bool| v1::PeerState {
        cluster_id: id.into(),
        members: vec![v1::Member::default(); members],
        written,
        ..peer_state(name, &[])
    };
    let meet = |me: &v1::PeerState, other: &v1::PeerState| compare_clusters(me, &[response(other.clone())]);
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
    let of_cluster =
        |name: &str, id: &str| response(v1::PeerState { cluster_id: id.into(), ..peer_state(name, &ALL) });
    let silent = silent("s:8080");
    assert!(wait(decide_after_dissolution(&join_intent, &me, &[silent])).contains("cluster c1 to respond"));
    assert!(wait(decide_after_dissolution(&join_intent, &me, &[of_cluster("a", "")])).contains("cluster c1"));
    let there = [of_cluster("a", "c2"), of_cluster("b", "c1")];
    assert_eq!(
        decide_after_dissolution(&join_intent, &me, &there),
        BootstrapStep::Join { address: "b:8080".into() }
    );
    assert_eq!(
        decide_after_dissolution(&join_intent, &me, &there[..1]),
        BootstrapStep::Join { address: "a:8080".into() }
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
    let BootstrapStep::Bootstrap { replaces, .. } = decide_with("a", prepared) else { panic!() };
    assert_eq!(replaces.as_deref(), Some("old"));
    let with_log = |one: &mut v1::PeerState| {
        one.prepared_id = "old".into();
        one.has_log = true;
    };
    assert!(refusal(decide_with("a", with_log)).contains("another bootstrap (old)"));
}
