//! Chooses the member that takes over a single replica, for example from a dead node.

use std::collections::BTreeMap;

use rushkv_base::types::NodeId;

use super::Candidate;

/// Returns the best of the members that could take over a replica: one from the zone with the fewest other replicas of
/// the partition and, within this zone, the one with the fewest replicas relative to its weight.
///
/// `in_zone` returns the number of other replicas in a zone, and `held` contains the number of replicas of each member.
/// Only the leader of group 0 calls this function, so its result may change without a new cluster version.
pub fn substitute<'a>(
    members: impl Iterator<Item = &'a Candidate>,
    in_zone: impl Fn(&str) -> usize,
    held: &BTreeMap<NodeId, u64>,
) -> Option<NodeId> {
    let load = |member: &Candidate| held.get(&member.number).copied().unwrap_or(0) + 1;
    let best = members.min_by(|one, other| {
        let zones = in_zone(&one.zone).cmp(&in_zone(&other.zone));
        // Compare the ratios of load to weight by cross-multiplication, which avoids rounding.
        let (of_one, of_other) =
            (load(one) * u64::from(other.weight()), load(other) * u64::from(one.weight()));
        zones.then(of_one.cmp(&of_other)).then(one.number.cmp(&other.number))
    });
    best.map(|member| member.number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_come_before_loads_and_loads_depend_on_weights() {
        let member = |number, zone: &str, weight| Candidate {
            number: NodeId(number),
            name: format!("node{number}"),
            zone: zone.into(),
            weight,
        };
        let members = [member(1, "a", 1), member(2, "b", 1), member(3, "b", 4)];
        let choose = |in_b: usize, held: [u64; 3]| {
            let held = (1..).map(NodeId).zip(held).collect();
            let in_zone = |zone: &str| if zone == "b" { in_b } else { 1 };
            substitute(members.iter(), in_zone, &held).map(|number| number.0)
        };
        assert_eq!(choose(0, [0, 9, 99]), Some(2), "zone b has no replica yet");
        assert_eq!(
            choose(0, [0, 9, 38]),
            Some(3),
            "a member with four times the weight holds four times as much"
        );
        assert_eq!(choose(1, [0, 9, 99]), Some(1));
        assert_eq!(choose(1, [5, 5, 23]), Some(1), "the lowest number decides");
        assert_eq!(substitute([].iter(), |_| 0, &BTreeMap::new()), None);
    }
}
