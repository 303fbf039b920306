//! Tests the rules for replicas that are down or on lost members.

use super::*;

fn without(nodes: &[u32], mut observed: Observed) -> Observed {
    observed.matched.retain(|replica, _| !nodes.contains(&replica.node().0));
    observed
}

#[test]
fn a_replica_that_is_down_does_not_delay_the_replacement_of_another_one() {
    let cases: &[(&str, Desired, Observed, MoveStep)] = &[
        (
            "another replica moves",
            desired(&[1, 4, 3], &[]),
            without(&[3], observed(&[1, 2, 3], &[4])),
            MoveStep::ChangeVoters(rs(&[1, 4, 3])),
        ),
        (
            "the group tolerates one failure instead of none",
            desired(&[1, 2, 6, 4, 5], &[]),
            without(&[3, 4], observed(&[1, 2, 3, 4, 5], &[6])),
            MoveStep::ChangeVoters(rs(&[1, 2, 6, 4, 5])),
        ),
        (
            "a new voter must be complete",
            desired(&[1, 4, 3], &[]),
            without(&[3, 4], observed(&[1, 2, 3], &[4])),
            MoveStep::Nothing,
        ),
        (
            "a lost replica replaces another lost one, if there is no better one",
            Desired { lost: rs(&[3, 4]), ..desired(&[1, 2, 3], &[4]) },
            without(&[3, 4], observed(&[1, 2, 4], &[3])),
            MoveStep::ChangeVoters(rs(&[1, 2, 3])),
        ),
        (
            "a lost replica does not replace one that may only lag",
            Desired { lost: rs(&[3]), ..desired(&[1, 2, 3], &[]) },
            without(&[3, 4], observed(&[1, 2, 4], &[3])),
            MoveStep::Nothing,
        ),
        (
            "a lost target of one move does not delay the replacement of another lost replica",
            Desired { lost: rs(&[7, 5]), ..desired(&[1, 2, 3, 6, 7], &[]) },
            without(&[5, 7], observed(&[1, 2, 3, 4, 5], &[6, 7])),
            MoveStep::ChangeVoters(rs(&[1, 2, 3, 6, 7])),
        ),
        (
            "with three voters instead of five, the group would not tolerate a failure any more",
            desired(&[1, 2, 3], &[]),
            without(&[3], observed(&[1, 2, 3, 4, 5], &[])),
            MoveStep::Nothing,
        ),
        (
            "the new voters must be a majority",
            desired(&[1, 2, 3], &[]),
            without(&[2, 3], observed(&[1, 4, 5], &[2, 3])),
            MoveStep::Nothing,
        ),
        (
            "a voter that is down can't take over the leadership",
            desired(&[4, 5, 3], &[]),
            without(&[3], observed(&[1, 2, 3], &[4, 5])),
            MoveStep::ChangeVoters(rs(&[4, 5, 3, 1])),
        ),
    ];
    for (what, desired, observed, expected) in cases {
        assert_eq!(decide(desired, observed), *expected, "{what}");
    }
}

#[test]
fn complete_copies_stay_until_lost_replicas_have_been_replaced() {
    let lost = |nodes: &[u32], desired: Desired| Desired { lost: rs(nodes), ..desired };
    let goal = desired(&[1, 4, 3], &[]);
    let next_step =
        |desired: &Desired, down: &[u32]| decide(desired, &without(down, observed(&[1, 4, 3], &[2])));
    assert_eq!(next_step(&goal, &[]), MoveStep::RemoveLearner(r(2)));
    assert_eq!(next_step(&goal, &[2, 3]), MoveStep::Nothing, "both may return");
    assert_eq!(
        next_step(&lost(&[3], goal.clone()), &[3]),
        MoveStep::Nothing,
        "only two other copies are left"
    );
    assert_eq!(
        next_step(&lost(&[3], goal.clone()), &[2, 3]),
        MoveStep::Nothing,
        "the old replica may only lag"
    );
    assert_eq!(next_step(&lost(&[3, 2], goal.clone()), &[2, 3]), MoveStep::RemoveLearner(r(2)));
    // The metadata group has a copy on every node.
    let group0 = Desired { replaces_excluded: false, ..goal };
    assert_eq!(next_step(&group0, &[3]), MoveStep::RemoveLearner(r(2)));
    assert_eq!(next_step(&group0, &[3, 4]), MoveStep::Nothing);
}

#[test]
fn a_drained_leader_does_not_wait_until_replicas_have_moved() {
    let drained = Desired { leaders: rs(&[2]), preferred_leader: Some(r(2)), ..desired(&[1, 2, 4], &[]) };
    let copying = without(&[4], observed(&[1, 2, 3], &[4]));
    assert_eq!(decide(&drained, &copying), MoveStep::TransferLeader(r(2)));
    assert_eq!(decide(&drained, &without(&[2], copying)), MoveStep::Nothing, "no other replica can lead");
}
