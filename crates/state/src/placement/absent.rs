//! Placement while members are absent.

use std::collections::BTreeMap;

use rushkv_base::types::NodeId;

use super::{Candidate, Placement, RoutingTable, place};

/// Places partitions like [`place`], but takes absent members into account: they keep their replicas, and receive no
/// others. An absent member therefore never reduces the number of replicas. If `replicas` has been reduced, the
/// replicas of absent members are removed first. `absent` contains the zone of each absent member.
///
/// Like [`place`], this must return the same result on all nodes.
pub fn place_around(
    previous: &Placement,
    routes: &RoutingTable,
    present: &[Candidate],
    absent: &BTreeMap<NodeId, &str>,
    replicas: u32,
) -> Placement {
    let mut placement = place(previous, routes, present, replicas);
    let copies = (replicas as usize).min(present.len() + absent.len());
    let mut zones = absent.clone();
    zones.extend(present.iter().map(|candidate| (candidate.number, candidate.zone.as_str())));
    for (partition, nodes) in &mut placement {
        let before: &[NodeId] = previous.get(partition).map_or(&[], |nodes| nodes);
        let mut kept: Vec<NodeId> = before.iter().copied().filter(|node| absent.contains_key(node)).collect();
        let is_present = |node: &&NodeId| present.iter().any(|candidate| candidate.number == **node);
        let surplus = (kept.len() + before.iter().filter(is_present).count()).saturating_sub(copies);
        kept.truncate(kept.len().saturating_sub(surplus));
        while nodes.len() + kept.len() > copies {
            // Make room in the fullest zone. Prefer nodes that have no replica yet, so that no data has to be copied.
            let in_zone = |node: &NodeId| {
                nodes.iter().chain(&kept).filter(|other| zones[*other] == zones[node]).count()
            };
            let Some(extra) =
                nodes.iter().copied().max_by_key(|node| (in_zone(node), !before.contains(node)))
            else {
                break;
            };
            nodes.retain(|node| *node != extra);
        }
        nodes.extend(kept);
    }
    placement
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn members(numbers: impl Iterator<Item = u32>) -> Vec<Candidate> {
        let member = |number| Candidate {
            number: NodeId(number),
            name: format!("node{number}"),
            zone: String::new(),
            weight: 1,
        };
        numbers.map(member).collect()
    }

    fn without_zones(nodes: &BTreeSet<NodeId>) -> BTreeMap<NodeId, &str> {
        nodes.iter().map(|node| (*node, "")).collect()
    }

    #[test]
    fn with_three_nodes_and_one_absent_nothing_moves() {
        let routes = RoutingTable::equal(16);
        let before = place(&Placement::new(), &routes, &members(1..=3), 3);
        let absent = BTreeSet::from([NodeId(2)]);
        let present: Vec<Candidate> = members([1, 3].into_iter());
        let mut after = place_around(&before, &routes, &present, &without_zones(&absent), 3);
        let mut sorted = before.clone();
        after.values_mut().chain(sorted.values_mut()).for_each(|nodes| nodes.sort());
        assert_eq!(after, sorted);
    }

    #[test]
    fn absent_members_lose_their_replicas_first_if_there_are_fewer() {
        let routes = RoutingTable::equal(16);
        let before = place(&Placement::new(), &routes, &members(1..=5), 5);
        let (absent, present) = (BTreeSet::from([2, 3].map(NodeId)), members([1, 4, 5].into_iter()));
        for (replicas, of_absent) in [(5, 2), (4, 1), (3, 0), (1, 0)] {
            let after = place_around(&before, &routes, &present, &without_zones(&absent), replicas);
            for nodes in after.values() {
                let kept = nodes.iter().filter(|node| absent.contains(*node)).count();
                assert_eq!((nodes.len(), kept), (replicas as usize, of_absent));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

        #[test]
        fn absent_members_keep_their_replicas_and_get_no_others(
            count in 2u32..12,
            joining in 0u32..3,
            mask: u16,
            exponent in 0u32..7,
            replicas in 1u32..=7,
        ) {
            let routes = RoutingTable::equal(1 << exponent);
            let before = place(&Placement::new(), &routes, &members(1..=count), replicas);
            let is_absent = |number: u32| number <= count && mask >> number & 1 == 1;
            let all = count + joining;
            let present = members((1..=all).filter(|number| !is_absent(*number)));
            let absent: BTreeSet<NodeId> = (1..=all).filter(|number| is_absent(*number)).map(NodeId).collect();
            let after = place_around(&before, &routes, &present, &without_zones(&absent), replicas);
            for (partition, nodes) in &after {
                let held: BTreeSet<NodeId> = before[partition].iter().copied().collect();
                let holds: BTreeSet<NodeId> = nodes.iter().copied().collect();
                prop_assert_eq!(holds.len(), nodes.len(), "two replicas on one node");
                prop_assert!(nodes.len() >= held.len(), "{partition} has fewer replicas than before");
                let of_absent = |nodes: &BTreeSet<NodeId>| nodes & &absent;
                prop_assert_eq!(of_absent(&holds), of_absent(&held), "{}", partition);
            }
            if absent.is_empty() {
                prop_assert_eq!(after, place(&before, &routes, &present, replicas));
            }
        }
    }
}
