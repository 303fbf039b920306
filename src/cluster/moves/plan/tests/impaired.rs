//! Tests the rules for nodes whose disks or links are much worse than those of others.

use super::*;

#[test]
fn impaired_nodes_do_not_lead() {
    let led_by = |here: u32, levels: &[(u32, u32)]| Observed {
        here: r(here),
        impairments: levels
            .iter()
            .map(|(node, level)| (NodeId(*node), Rank { level: *level, is_recovering: false }))
            .collect(),
        ..observed(&[1, 2, 3], &[])
    };
    let goal = desired(&[1, 2, 3], &[]);
    let step = |here, levels: &[(u32, u32)]| decide(&goal, &led_by(here, levels));
    let to = |node| MoveStep::TransferLeader(r(node));
    assert_eq!(step(1, &[(1, 1), (2, 0), (3, 0)]), MoveStep::Nothing, "the difference is small");
    assert_eq!(step(1, &[(1, 10), (2, 10), (3, 10)]), MoveStep::Nothing, "no node is better");
    assert_eq!(step(1, &[(1, 2), (2, 0), (3, 1)]), to(2));
    assert_eq!(step(1, &[(1, 6), (2, 6), (3, 0)]), to(3));
    assert_eq!(step(3, &[(1, 6), (2, 6), (3, 0)]), MoveStep::Nothing, "the leadership does not return");
    assert_eq!(step(3, &[(1, 6), (2, 0), (3, 0)]), MoveStep::Nothing, "any sound node may lead");
    assert_eq!(step(3, &[(1, 0), (2, 0), (3, 0)]), to(1), "it returns after the impairment");

    let without_two = Observed { matched: [(r(3), 100)].into(), ..led_by(1, &[(1, 10), (3, 3)]) };
    assert_eq!(decide(&goal, &without_two), to(3), "a node that is down is not the best one");
    let stuck = Observed { membership_committed: false, joint: true, ..led_by(1, &[(1, 8), (2, 0)]) };
    assert_eq!(decide(&goal, &stuck), to(2), "the transfer does not wait for a commit");
    let drained = Desired { leaders: rs(&[1]), ..goal.clone() };
    assert_eq!(decide(&drained, &led_by(1, &[(1, 10), (2, 0), (3, 0)])), MoveStep::Nothing);
    let group0 = Desired { preferred_leader: None, ..goal.clone() };
    assert_eq!(decide(&group0, &led_by(1, &[(1, 8), (2, 0), (3, 0)])), to(2));
    assert_eq!(decide(&group0, &led_by(3, &[(1, 8), (2, 0), (3, 0)])), MoveStep::Nothing);
}

#[test]
fn a_recovering_node_leads_only_if_the_others_are_recovering_or_impaired() {
    let step = |here: u32, level_of_third| {
        let rank = |level, is_recovering| Rank { level, is_recovering };
        let ranks = [rank(0, true), rank(0, true), rank(level_of_third, false)];
        let impairments = (1..).map(NodeId).zip(ranks).collect();
        decide(
            &desired(&[1, 2, 3], &[]),
            &Observed { here: r(here), impairments, ..observed(&[1, 2, 3], &[]) },
        )
    };
    assert_eq!(step(1, 1), MoveStep::TransferLeader(r(3)));
    assert_eq!(step(3, 1), MoveStep::Nothing);
    assert_eq!(step(3, 2), MoveStep::TransferLeader(r(1)));
    assert_eq!(step(1, 2), MoveStep::Nothing);
}
