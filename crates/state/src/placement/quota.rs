//! Computes each node's share of all replicas from its weight. The shares respect the limits of the zones, and no node
//! gets more than one replica of a partition. They are exact fractions, which avoids rounding errors.

use std::collections::BTreeMap;

use super::ring::Candidate;

/// Minimum and maximum number of replicas of one partition in a zone, if the replicas are distributed as evenly as the
/// zone sizes allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Spread {
    pub(super) least: u32,
    pub(super) most: u32,
}

/// The number of replicas that a node should hold, as a fraction. The actual number is rounded down or up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    numerator: u128,
    denominator: u128,
}

impl Share {
    pub(super) fn floor(self) -> u64 {
        u64::try_from(self.numerator / self.denominator).unwrap_or(u64::MAX)
    }

    pub(super) fn ceil(self) -> u64 {
        u64::try_from(self.numerator.div_ceil(self.denominator)).unwrap_or(u64::MAX)
    }
}

/// Limits for the placement of all partitions on the members.
#[derive(Debug)]
pub(super) struct Shares {
    /// Number of replicas per partition: the configured number or the number of members, whichever is lower.
    pub(super) copies: u32,
    /// The zone of each member, as an index into `spreads`.
    pub(super) zone_of: Vec<usize>,
    pub(super) spreads: Vec<Spread>,
    /// The share of each member. Together, the shares add up to `partitions x copies`.
    pub(super) shares: Vec<Share>,
}

impl Shares {
    /// Returns whether each member gets enough replicas to lead one, and at most a quarter more than its share.
    pub(super) fn are_even(&self) -> bool {
        self.shares.iter().all(|it| {
            it.floor() >= self.copies.into() && 4 * u128::from(it.ceil()) * it.denominator <= 5 * it.numerator
        })
    }

    pub(super) fn new(members: &[&Candidate], partitions: usize, replicas: u32) -> Shares {
        let copies = replicas.min(u32::try_from(members.len()).unwrap_or(u32::MAX));
        let mut zones: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (member, candidate) in members.iter().enumerate() {
            zones.entry(&candidate.zone).or_default().push(member);
        }
        let mut zone_of = vec![0; members.len()];
        for (zone, nodes) in zones.values().enumerate() {
            for node in nodes {
                zone_of[*node] = zone;
            }
        }
        let sizes: Vec<u32> =
            zones.values().map(|nodes| u32::try_from(nodes.len()).unwrap_or(u32::MAX)).collect();
        let spreads = spread(&sizes, copies);
        let weights: Vec<u128> = members.iter().map(|member| u128::from(member.weight())).collect();
        let shares = divide(&weights, &zone_of, &spreads, partitions as u128, copies);
        Shares { copies, zone_of, spreads, shares }
    }
}

/// Returns the limits of each zone. Let q be the smallest per-zone cap that still lets the zones together hold `copies`
/// replicas. Each zone then holds q or q - 1 replicas, or one per node if it has fewer nodes.
fn spread(sizes: &[u32], copies: u32) -> Vec<Spread> {
    let within = |most: u32| sizes.iter().map(|size| u64::from((*size).min(most))).sum::<u64>();
    let most = (0..=copies).find(|most| within(*most) >= u64::from(copies)).unwrap_or(copies);
    sizes
        .iter()
        .map(|size| Spread { least: (*size).min(most.saturating_sub(1)), most: (*size).min(most) })
        .collect()
}

/// Computes the shares by water-filling. Shares are proportional to weights, but no node holds more than one replica of
/// each partition, and every zone stays within its limits. Replicas beyond these limits go to the other nodes.
fn divide(
    weights: &[u128],
    zone_of: &[usize],
    spreads: &[Spread],
    partitions: u128,
    copies: u32,
) -> Vec<Share> {
    let mut shares = vec![Share { numerator: 0, denominator: 1 }; weights.len()];
    let mut free: Vec<bool> = vec![true; spreads.len()];
    let mut total = partitions * u128::from(copies);
    let nodes_in =
        |zone: usize| -> Vec<usize> { (0..weights.len()).filter(|n| zone_of[*n] == zone).collect() };
    loop {
        let nodes: Vec<usize> = (0..weights.len()).filter(|node| free[zone_of[*node]]).collect();
        fill(weights, &nodes, total, partitions, &mut shares);
        // The zones above their maximum and below their minimum, each with the size of the deviation. The deviations
        // are comparable, because the shares in all free zones have the same denominator.
        let mut over = Vec::new();
        let mut under = Vec::new();
        for zone in (0..spreads.len()).filter(|zone| free[*zone]) {
            let nodes = nodes_in(zone);
            let denominator = shares[nodes[0]].denominator;
            let held: u128 = nodes.iter().map(|node| shares[*node].numerator).sum();
            let most = partitions * u128::from(spreads[zone].most) * denominator;
            let least = partitions * u128::from(spreads[zone].least) * denominator;
            if held > most {
                over.push((zone, held - most));
            } else if held < least {
                under.push((zone, least - held));
            }
        }
        if over.is_empty() && under.is_empty() {
            return shares;
        }
        let sum = |zones: &[(usize, u128)]| zones.iter().map(|(_, by)| by).sum::<u128>();
        // If the total excess is at least as large as the total shortfall, fix the zones above their maximum at that
        // maximum. Otherwise, fix the zones below their minimum at that minimum. The other zones absorb the difference.
        // This can't bring the fixed zones back within their limits, so they don't have to be reconsidered.
        let (fixed, at_most) = if sum(&over) >= sum(&under) { (over, true) } else { (under, false) };
        for (zone, _) in fixed {
            let per_partition = if at_most { spreads[zone].most } else { spreads[zone].least };
            let zone_total = partitions * u128::from(per_partition);
            fill(weights, &nodes_in(zone), zone_total, partitions, &mut shares);
            free[zone] = false;
            total -= zone_total;
        }
    }
}

/// Divides `total` among `nodes` by weight, with at most `cap` per node. All shares get the same denominator.
fn fill(weights: &[u128], nodes: &[usize], total: u128, cap: u128, shares: &mut [Share]) {
    let mut capped = vec![false; nodes.len()];
    loop {
        let weight: u128 = (0..nodes.len()).filter(|at| !capped[*at]).map(|at| weights[nodes[at]]).sum();
        let denominator = weight.max(1);
        let full = capped.iter().filter(|capped| **capped).count() as u128;
        let left = total.saturating_sub(full * cap);
        let mut again = false;
        for (at, node) in nodes.iter().enumerate() {
            if !capped[at] && left * weights[*node] > cap * denominator {
                capped[at] = true;
                again = true;
            }
            let numerator = if capped[at] { cap * denominator } else { left * weights[*node] };
            shares[*node] = Share { numerator, denominator };
        }
        if !again {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rushkv_base::types::NodeId;

    use super::*;

    fn members(nodes: &[(&str, u32)]) -> Vec<Candidate> {
        nodes
            .iter()
            .zip(1..)
            .map(|((zone, weight), i)| Candidate {
                number: NodeId(i),
                name: format!("node{i}"),
                zone: (*zone).into(),
                weight: *weight,
            })
            .collect()
    }

    fn shares(nodes: &[(&str, u32)], partitions: usize, replicas: u32) -> Vec<f64> {
        let members = members(nodes);
        let shares = Shares::new(&members.iter().collect::<Vec<_>>(), partitions, replicas);
        shares.shares.iter().map(|share| share.numerator as f64 / share.denominator as f64).collect()
    }

    #[test]
    fn shares_follow_weights_within_the_limits_of_zones() {
        assert_eq!(shares(&[("", 1), ("", 1), ("", 2)], 16, 1), [4.0, 4.0, 8.0]);
        // No node holds a partition twice: the node with the highest weight is full, and the others hold the rest.
        assert_eq!(shares(&[("", 1), ("", 1), ("", 10)], 16, 2), [8.0, 8.0, 16.0]);
        // Two replicas in two zones: each zone holds one replica of every partition, even if the zone is small.
        assert_eq!(shares(&[("a", 1), ("a", 1), ("a", 1), ("b", 1)], 12, 2), [4.0, 4.0, 4.0, 12.0]);
        // Three replicas in two zones: each zone holds one or two replicas of every partition.
        assert_eq!(shares(&[("a", 1), ("a", 1), ("b", 1), ("b", 1)], 16, 3), [12.0; 4]);
        // A zone with a high weight still holds at most one replica of every partition.
        assert_eq!(shares(&[("a", 8), ("b", 1), ("c", 1), ("d", 2)], 16, 2), [16.0, 4.0, 4.0, 8.0]);
        assert_eq!(shares(&[("", 1)], 16, 3), [16.0]);
    }

    #[test]
    fn copies_spread_evenly_over_zones() {
        let of = |sizes: &[u32], copies| {
            spread(sizes, copies).iter().map(|spread| (spread.least, spread.most)).collect::<Vec<_>>()
        };
        assert_eq!(of(&[3, 3, 3], 3), [(0, 1); 3]);
        assert_eq!(of(&[3, 3], 3), [(1, 2); 2]);
        assert_eq!(of(&[5, 1], 4), [(2, 3), (1, 1)]);
        assert_eq!(of(&[4], 3), [(2, 3)]);
        assert_eq!(of(&[1, 1, 1, 1], 3), [(0, 1); 4]);
    }

    proptest! {
        #[test]
        fn shares_add_up_and_are_within_the_limits(
            nodes in prop::collection::vec((0u8..5, 1u32..1000), 1..50),
            exponent in 0u32..9,
            replicas in 1u32..8,
        ) {
            let zones = ["a", "b", "c", "d", "e"];
            let nodes: Vec<_> = nodes.iter().map(|(zone, weight)| (zones[*zone as usize], *weight)).collect();
            let partitions = 1usize << exponent;
            let members = members(&nodes);
            let shares = Shares::new(&members.iter().collect::<Vec<_>>(), partitions, replicas);
            let real: Vec<f64> =
                shares.shares.iter().map(|share| share.numerator as f64 / share.denominator as f64).collect();
            let total = (partitions * shares.copies as usize) as f64;
            let near = |a: f64, b: f64| (a - b).abs() < 1e-6 * total;
            prop_assert!(near(real.iter().sum(), total));
            // Node `a` may only have a smaller share per unit of weight than node `b` if `a` is full, the zone of `a`
            // is full, or the zone of `b` is at its minimum.
            let held = |zone: usize| {
                (0..nodes.len()).filter(|n| shares.zone_of[*n] == zone).map(|n| real[n]).sum::<f64>()
            };
            for (zone, spread) in shares.spreads.iter().enumerate() {
                let most = (partitions * spread.most as usize) as f64;
                let least = (partitions * spread.least as usize) as f64;
                prop_assert!(held(zone) <= most || near(held(zone), most));
                prop_assert!(held(zone) >= least || near(held(zone), least));
            }
            for a in 0..nodes.len() {
                prop_assert!(real[a] <= partitions as f64);
                for b in 0..nodes.len() {
                    let less = real[a] / f64::from(nodes[a].1) + 1e-6 < real[b] / f64::from(nodes[b].1);
                    if !less || near(real[a], partitions as f64) {
                        continue;
                    }
                    let (za, zb) = (shares.zone_of[a], shares.zone_of[b]);
                    let full = near(held(za), (partitions * shares.spreads[za].most as usize) as f64);
                    let bare = near(held(zb), (partitions * shares.spreads[zb].least as usize) as f64);
                    prop_assert!(za != zb && (full || bare), "{nodes:?} {real:?} {a} {b}");
                }
            }
        }
    }
}
