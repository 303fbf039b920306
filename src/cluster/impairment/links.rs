//! Decides which links to probe, and which end of a bad link is impaired.
//!
//! A link counts against this node only if another node has a much better
//! link to the same peer. So a peer that is down or overloaded, or has a wrong MTU, impairs nobody else. If a single link is
//! cut, both of its ends are impaired.

use std::collections::BTreeMap;

use super::level::{CUT, MARGIN, is_much_worse};
use crate::proto::v1::{Impairment, LinkLevel};
use crate::types::NodeId;

/// A faster link is never bad: a round trip of less than 160 ms is normal between regions.
const BAD_FROM: u32 = 3;

/// Number of good links that are probed at a time, so that the traffic of a node does not grow with its cluster.
const TURNS: usize = 4;

/// Returns the peers to probe in this round: those whose turn it is, and all whose last probe was slow.
pub(super) fn due(peers: &[NodeId], last: &[LinkLevel], round: usize) -> Vec<NodeId> {
    let groups = peers.len().div_ceil(TURNS);
    let is_due =
        |at: usize, peer: NodeId| at % groups == round % groups || last.iter().any(|it| it.peer == peer.0);
    peers.iter().enumerate().filter(|(at, peer)| is_due(*at, **peer)).map(|(_, peer)| *peer).collect()
}

/// The links that count against this node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct BadLinks {
    /// The peers at their other ends.
    pub peers: Vec<NodeId>,
    /// The level of the worst one. It is higher if most links are bad, because the node then can't even commit.
    pub level: u32,
    /// Whether one of them carries no probe at all.
    pub is_cut: bool,
}

/// Compares the links of `me` with those of its peers. `reports` has the nodes whose impairment is known, including `me`.
pub(super) fn judge(me: NodeId, peers: &[NodeId], reports: &BTreeMap<NodeId, Impairment>) -> BadLinks {
    let probed = |from: NodeId, to: NodeId| {
        let links = &reports.get(&from)?.links;
        Some(links.iter().find(|link| link.peer == to.0).map_or(0, |link| link.level))
    };
    // A probe is large in only one direction, so a link is as bad as the worse of its two probes.
    let level_between = |one, other| probed(one, other).max(probed(other, one));
    let mut bad = BadLinks::default();
    for &peer in peers {
        let Some(own) = level_between(me, peer).filter(|level| *level >= BAD_FROM) else { continue };
        let others = peers.iter().filter(|other| **other != peer);
        if others.filter_map(|other| level_between(*other, peer)).any(|level| is_much_worse(own, level)) {
            bad.peers.push(peer);
            bad.level = bad.level.max(own.min(CUT));
        }
    }
    bad.is_cut = bad.level == CUT;
    // Reports are small. If they arrive although no probe does anywhere, there is nothing to compare with. Overload can
    // look the same, so these links don't count as cut.
    let running = || reports.keys().copied();
    let has_no_link = |one| running().all(|other| one == other || level_between(one, other) >= Some(CUT));
    if reports.len() > 1 && running().all(has_no_link) {
        return BadLinks { peers: running().filter(|peer| *peer != me).collect(), level: CUT, is_cut: false };
    }
    if bad.peers.len() * 2 > peers.len() {
        bad.level += MARGIN;
    }
    bad
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the level of each node that is up. Each probe is `(from, to, level)`.
    fn levels(count: u32, down: &[u32], probes: &[(u32, u32, u32)]) -> Vec<u32> {
        let up = || (1..=count).filter(|node| !down.contains(node));
        let report = |node| {
            let own = probes.iter().filter(|(from, ..)| *from == node).map(|(_, to, level)| (*to, *level));
            let links = own.chain(down.iter().map(|peer| (*peer, CUT)));
            let links = links.map(|(peer, level)| LinkLevel { peer, level }).collect();
            (NodeId(node), Impairment { links, ..Impairment::default() })
        };
        let reports = up().map(report).collect();
        let level = |me| {
            let peers: Vec<NodeId> = (1..=count).filter(|peer| *peer != me).map(NodeId).collect();
            judge(NodeId(me), &peers, &reports).level
        };
        up().map(level).collect()
    }

    #[test]
    fn good_links_take_turns() {
        let peers: Vec<NodeId> = (1..=9).map(NodeId).collect();
        let slow = [LinkLevel { peer: 9, level: 1 }];
        let rounds = [0, 1, 2].map(|round| Vec::from_iter(due(&peers, &slow, round).iter().map(|it| it.0)));
        assert_eq!(rounds, [vec![1, 4, 7, 9], vec![2, 5, 8, 9], vec![3, 6, 9]]);
        assert_eq!(due(&peers[..4], &[], 1), peers[..4]);
        assert_eq!(due(&[], &[], 1), []);
    }

    #[test]
    fn both_ends_of_a_single_bad_link_are_impaired() {
        assert_eq!(levels(3, &[], &[(1, 2, CUT), (2, 1, CUT)]), [CUT, CUT, 0]);
        assert_eq!(levels(3, &[], &[(1, 2, CUT)]), [CUT, CUT, 0], "only one of them can connect");
        assert_eq!(levels(5, &[5], &[(1, 2, 3)]), [3, 3, 0, 0]);
    }

    #[test]
    fn a_node_whose_links_are_all_bad_impairs_only_itself() {
        assert_eq!(levels(3, &[], &[(1, 2, CUT), (1, 3, CUT)]), [CUT + MARGIN, 0, 0], "it can't send");
        assert_eq!(levels(3, &[], &[(2, 1, CUT), (3, 1, CUT)]), [CUT + MARGIN, 0, 0], "it can't receive");
        assert_eq!(levels(3, &[], &[(1, 2, 3), (1, 3, 4)]), [4 + MARGIN, 0, 0]);
    }

    #[test]
    fn a_node_with_more_bad_links_than_good_ones_is_the_worst() {
        let probes = [(1, 2, CUT), (1, 3, CUT), (1, 4, CUT)];
        assert_eq!(levels(5, &[], &probes), [CUT + MARGIN, CUT, CUT, CUT, 0]);
    }

    #[test]
    fn nobody_is_impaired_unless_another_node_does_better() {
        assert_eq!(levels(3, &[1], &[]), [0, 0]);
        assert_eq!(levels(5, &[1, 2], &[]), [0, 0, 0]);
        assert_eq!(levels(2, &[2], &[]), [0]);
        assert_eq!(levels(2, &[], &[(1, 2, 4)]), [0, 0]);
        assert_eq!(levels(3, &[], &[(1, 2, 4), (2, 3, 3), (3, 1, 4)]), [0, 0, 0], "all are overloaded");
        assert_eq!(levels(3, &[], &[(1, 3, 2), (2, 3, 2)]), [0, 0, 0], "one is in another region");
    }

    #[test]
    fn no_report_raises_a_level_above_that_of_cut_links() {
        assert_eq!(levels(3, &[], &[(2, 1, u32::MAX), (3, 1, u32::MAX)]), [CUT + MARGIN, 0, 0]);
    }

    #[test]
    fn if_no_link_carries_a_probe_all_running_nodes_are_equally_impaired() {
        assert_eq!(levels(2, &[], &[(1, 2, CUT)]), [CUT, CUT]);
        assert_eq!(levels(3, &[3], &[(1, 2, CUT)]), [CUT, CUT]);
        assert_eq!(levels(3, &[], &[(1, 2, CUT), (2, 3, CUT), (3, 1, CUT)]), [CUT; 3]);
    }
}
