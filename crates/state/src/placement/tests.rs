//! Tests of placement while members join, leave and change their weights.

use std::collections::BTreeSet;

use proptest::prelude::*;
use rushkv_base::types::{NodeId, PartitionId};
use xxhash_rust::xxh3::xxh3_64;

use super::*;

fn node(number: u32, zone: &str, weight: u32) -> Candidate {
    Candidate { number: NodeId(number), name: format!("node{number}"), zone: zone.into(), weight }
}

fn plain(count: u32) -> Vec<Candidate> {
    (1..=count).map(|number| node(number, "", 1)).collect()
}

/// Counts the replicas that are on a different node in `after` than in `before`.
fn moved(before: &Placement, after: &Placement) -> usize {
    let new = |partition, nodes: &Vec<NodeId>| {
        let old: &[NodeId] = before.get(partition).map_or(&[], |nodes| nodes);
        nodes.iter().filter(|node| !old.contains(node)).count()
    };
    after.iter().map(|(partition, nodes)| new(partition, nodes)).sum()
}

fn loads(placement: &Placement, members: &[Candidate]) -> Vec<usize> {
    let held = |number| placement.values().filter(|nodes| nodes.contains(&number)).count();
    members.iter().map(|member| held(member.number)).collect()
}

#[test]
fn placements_never_change() {
    // Every node computes the placement independently, so if this hash changes, a new cluster version is needed.
    let routes = RoutingTable::equal(64);
    let mut members: Vec<Candidate> =
        (1..=9).map(|i| node(i, ["a", "b", "c"][i as usize % 3], 1 + i % 2)).collect();
    let mut numbers = Vec::new();
    let mut add = |placement: &Placement| {
        numbers.extend(placement.values().flatten().flat_map(|node| node.0.to_le_bytes()));
    };
    let first = place(&Placement::new(), &routes, &members, 3);
    add(&first);
    members.remove(4);
    let second = place(&first, &routes, &members, 3);
    add(&second);
    members.push(node(10, "d", 5));
    add(&place(&second, &routes, &members, 3));
    assert_eq!(xxh3_64(&numbers), 0xa00c_6b17_851e_9246);
}

#[test]
fn small_clusters_hold_as_many_replicas_as_possible() {
    let routes = RoutingTable::equal(4);
    let nothing = place(&Placement::new(), &routes, &[], 3);
    assert_eq!(nothing.len(), 4);
    assert!(nothing.values().all(Vec::is_empty));
    check(&nothing, &routes, &[], 3).unwrap();
    let two = place(&nothing, &routes, &plain(2), 3);
    check(&two, &routes, &plain(2), 3).unwrap();
    assert!(two.values().all(|nodes| nodes.len() == 2));
}

#[test]
fn a_join_moves_at_most_the_share_of_the_new_node() {
    for (count, exponent) in [(3, 4), (4, 6), (9, 8), (20, 8)] {
        let routes = RoutingTable::equal(1 << exponent);
        let before = place(&Placement::new(), &routes, &plain(count), 3);
        let after = place(&before, &routes, &plain(count + 1), 3);
        let share = (3usize << exponent).div_ceil(count as usize + 1);
        assert!(moved(&before, &after) <= share, "{count} nodes: {} > {share}", moved(&before, &after));
    }
}

#[test]
fn a_leave_usually_moves_only_the_replicas_of_the_node() {
    for (count, exponent) in [(4, 4), (5, 6), (10, 8), (21, 8)] {
        let (routes, members) = (RoutingTable::equal(1 << exponent), plain(count));
        let before = place(&Placement::new(), &routes, &members, 3);
        let after = place(&before, &routes, &members[1..], 3);
        assert_eq!(moved(&before, &after), loads(&before, &members)[0], "{count} nodes");
    }
}

#[test]
fn a_leave_moves_other_replicas_if_the_shares_require_it() {
    // Each remaining node must hold two replicas. Only node 2 has room, but it holds the partition of node 1 already.
    let nodes = [[1, 2], [3, 4], [3, 5], [4, 5]].map(|nodes| nodes.map(NodeId).to_vec());
    let before: Placement = (0..).map(PartitionId).zip(nodes).collect();
    let (routes, members) = (RoutingTable::equal(4), plain(5));
    let after = place(&before, &routes, &members[1..], 2);
    check(&after, &routes, &members[1..], 2).unwrap();
    assert_eq!(moved(&before, &after), 2);
}

#[test]
fn check_detects_every_violation() {
    let routes = RoutingTable::equal(16);
    let members: Vec<Candidate> = (1..=6).map(|i| node(i, ["a", "b", "c"][i as usize % 3], 1)).collect();
    let good = place(&Placement::new(), &routes, &members, 3);
    check(&good, &routes, &members, 3).unwrap();
    let broken = |what: &str, change: &dyn Fn(&mut Placement)| {
        let mut placement = good.clone();
        change(&mut placement);
        let violations = check(&placement, &routes, &members, 3).unwrap_err();
        assert!(violations.iter().any(|violation| violation.contains(what)), "{what}: {violations:?}");
    };
    let first = PartitionId(0);
    broken("routing table", &|placement| {
        placement.remove(&first);
    });
    broken("2 replicas instead of 3", &|placement| placement.get_mut(&first).unwrap().truncate(2));
    broken("one node", &|placement| placement.get_mut(&first).unwrap()[1] = placement[&first][0]);
    broken("not a member", &|placement| placement.get_mut(&first).unwrap()[1] = NodeId(99));
    broken("in a zone", &|placement| {
        let neighbour = NodeId((placement[&first][0].0 + 2) % 6 + 1);
        placement.get_mut(&first).unwrap()[1] = neighbour;
    });
    broken("holds", &|placement| {
        for nodes in placement.values_mut() {
            *nodes = vec![NodeId(1), NodeId(2), NodeId(3)];
        }
    });
    broken("preferred leader", &|placement| {
        for nodes in placement.values_mut() {
            nodes.sort();
        }
    });
}

/// A change to the cluster's members.
#[derive(Debug, Clone)]
enum Change {
    Join { zone: u8, weight: u32 },
    Leave(prop::sample::Index),
    Weigh(prop::sample::Index, u32),
}

fn change(zones: u8, weight_max: u32) -> impl Strategy<Value = Change> {
    prop_oneof![
        3 => (0..zones, 1..=weight_max).prop_map(|(zone, weight)| Change::Join { zone, weight }),
        2 => any::<prop::sample::Index>().prop_map(Change::Leave),
        1 => (any::<prop::sample::Index>(), 1..=weight_max).prop_map(|(node, weight)| Change::Weigh(node, weight)),
    ]
}

/// Starts with `start` nodes and applies the changes one by one. After each change, calls `see` with the placement and
/// members from before and after the change.
fn history(
    start: u32,
    changes: &[Change],
    routes: &RoutingTable,
    replicas: u32,
    mut see: impl FnMut(&Placement, &[Candidate], &Placement, &[Candidate]) -> Result<(), TestCaseError>,
) -> Result<(), TestCaseError> {
    let mut members: Vec<Candidate> = Vec::new();
    let mut placement = Placement::new();
    let mut next = 1;
    let starts = (0..start).map(|at| Change::Join { zone: (at % 3) as u8, weight: 1 });
    for (at, change) in starts.chain(changes.iter().cloned()).enumerate() {
        let before = members.clone();
        match change {
            Change::Join { zone, weight } => {
                members.push(node(next, &format!("zone{zone}"), weight));
                next += 1;
            }
            Change::Leave(which) if members.len() > 1 => drop(members.remove(which.index(members.len()))),
            Change::Leave(_) => {}
            Change::Weigh(which, weight) if !members.is_empty() => {
                let at = which.index(members.len());
                members[at].weight = weight;
            }
            Change::Weigh(..) => {}
        }
        if at + 1 < start as usize {
            continue;
        }
        let after = place(&placement, routes, &members, replicas);
        see(&placement, &before, &after, &members)?;
        placement = after;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn every_placement_satisfies_all_rules(
        start in 1u32..40,
        changes in prop::collection::vec(change(4, 20), 1..10),
        exponent in 0u32..7,
        replicas in 1u32..=7,
    ) {
        let routes = RoutingTable::equal(1 << exponent);
        history(start, &changes, &routes, replicas, |before, _, after, members| {
            prop_assert_eq!(check(after, &routes, members, replicas), Ok(()));
            // The order of the members does not affect the placement.
            let mut reversed = members.to_vec();
            reversed.reverse();
            prop_assert_eq!(&place(before, &routes, &reversed, replicas), after);
            // Placing the partitions again moves nothing.
            prop_assert_eq!(&place(after, &routes, members, replicas), after);
            Ok(())
        })?;
    }

    #[test]
    fn the_number_of_replicas_can_change(
        count in 1u32..20,
        exponent in 0u32..7,
        numbers in prop::collection::vec(1u32..=7, 2..6),
    ) {
        let routes = RoutingTable::equal(1 << exponent);
        let zones = ["a", "b", "c"];
        let members: Vec<Candidate> =
            (1..=count).map(|i| node(i, zones[i as usize % 3], 1 + i % 2)).collect();
        let mut placement = Placement::new();
        for replicas in numbers {
            placement = place(&placement, &routes, &members, replicas);
            prop_assert_eq!(check(&placement, &routes, &members, replicas), Ok(()));
        }
    }

    /// Checks the bound from `docs/internals/placement.md`. With one zone and equal weights, a join moves at most the
    /// new node's share, rounded up, and a leave at most twice as many replicas as the node held.
    #[test]
    fn movement_is_bounded(
        start in 2u32..30,
        changes in prop::collection::vec(change(1, 1), 1..8),
        exponent in 3u32..8,
        replicas in 1u32..=5,
    ) {
        let routes = RoutingTable::equal(1 << exponent);
        let one_zone = |members: &[Candidate]| {
            members.iter().map(|member| node(member.number.0, "", 1)).collect::<Vec<_>>()
        };
        let mut placement = Placement::new();
        history(start, &changes, &routes, replicas, |_, before, _, members| {
            let after = place(&placement, &routes, &one_zone(members), replicas);
            if placement.is_empty() {
                placement = after;
                return Ok(());
            }
            let numbers: BTreeSet<NodeId> = members.iter().map(|member| member.number).collect();
            let gone: usize = (before.iter().zip(loads(&placement, before)))
                .filter(|(member, _)| !numbers.contains(&member.number))
                .map(|(_, load)| load)
                .sum();
            let joined = members.iter().filter(|member| !before.contains(member));
            let share = (after.values().map(Vec::len).sum::<usize>()).div_ceil(members.len());
            let bound = 2 * gone + joined.count() * share;
            let moved = moved(&placement, &after);
            prop_assert!(moved <= bound, "{moved} > {bound}, {} nodes", members.len());
            placement = after;
            Ok(())
        })?;
    }
}

#[test]
fn the_number_of_partitions_follows_members_and_data() {
    let needed = |nodes, gib: u64| partitions_needed(&plain(nodes), 3, gib << 30, 1);
    assert_eq!([1, 2, 3, 4, 5, 6, 8, 9].map(|nodes| needed(nodes, 0)), [1, 2, 4, 4, 8, 8, 8, 16]);
    assert_eq!([4, 5, 20, 1 << 20].map(|gib| needed(1, gib)), [1, 2, 8, 4096]);
    assert_eq!(partitions_needed(&[node(1, "", 1), node(2, "", 1000)], 1, 0, 1), 16);
}

mod slow {
    use super::*;

    #[test]
    fn a_cluster_that_grows_to_100_nodes_stays_balanced_and_moves_little() {
        let mut placement = place(&Placement::new(), &RoutingTable::equal(4), &plain(3), 3);
        for nodes in 4..=100 {
            let (members, old) = (plain(nodes), placement.len() as u32);
            let joined = place(&placement, &RoutingTable::equal(old), &members, 3);
            let count = partitions_needed(&members, 3, 0, old);
            let split = (0..count)
                .map(|id| (PartitionId(id), joined[&PartitionId(id * old / count)].clone()))
                .collect();
            let balanced = place(&split, &RoutingTable::equal(count), &members, 3);
            let share = f64::from(3 * count) / f64::from(nodes);
            let steps = [moved(&placement, &joined) * (count / old) as usize, moved(&split, &balanced)];
            assert!(
                steps[0] as f64 <= 2.0 * share && (count > old || steps[1] == 0),
                "{nodes} nodes: {steps:?}"
            );
            assert!(
                loads(&balanced, &members).iter().all(|load| *load as f64 <= 1.25 * share),
                "{nodes} nodes"
            );
            assert_eq!(balanced.values().map(|nodes| nodes[0]).collect::<BTreeSet<_>>().len(), members.len());
            placement = balanced;
        }
    }
}
