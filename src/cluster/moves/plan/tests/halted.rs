//! Tests the rules for halted partitions, whose replicas differ without a majority.

use super::*;

#[test]
fn while_replicas_differ_only_those_on_leaving_nodes_are_removed() {
    type Case = (&'static str, Desired, Observed, &'static [u32], MoveStep);
    let silent = |mut observed: Observed, node| {
        observed.matched.remove(&r(node));
        observed
    };
    let newer = |node: u32| ReplicaId::new(NodeId(node), 2);
    let rebuilt = Desired { voters: vec![newer(1), r(3), r(4)], ..desired(&[1, 3, 4], &[]) };
    let cases: &[Case] = &[
        ("no replica is added", desired(&[1, 2, 4], &[]), observed(&[1, 2], &[]), &[], MoveStep::Nothing),
        (
            "a replica that could help to find the correct data stays",
            desired(&[1, 2, 4], &[]),
            observed(&[1, 2, 3], &[]),
            &[],
            MoveStep::Nothing,
        ),
        (
            "with two copies, the leaving learner is removed although another one is wanted",
            desired(&[1], &[4]),
            observed(&[1], &[2]),
            &[2],
            MoveStep::RemoveLearner(r(2)),
        ),
        (
            "with two copies, the leaving voter makes the other one a voter",
            desired(&[4], &[2]),
            observed(&[1], &[2]),
            &[1],
            MoveStep::ChangeVoters(rs(&[2, 1])),
        ),
        (
            "a lost replica is removed, and the two that differ stay",
            desired(&[1, 2, 4], &[]),
            silent(observed(&[1, 2, 3], &[]), 3),
            &[3],
            MoveStep::ChangeVoters(rs(&[1, 2])),
        ),
        (
            "then the wrong replica is removed",
            desired(&[1, 4, 5], &[]),
            silent(observed(&[1, 2, 3], &[]), 3),
            &[2, 3],
            MoveStep::ChangeVoters(rs(&[1])),
        ),
        (
            "a replica is removed while another one waits for its replacement",
            rebuilt,
            Observed { here: r(3), ..silent(observed(&[1, 2, 3], &[]), 1) },
            &[2],
            MoveStep::ChangeVoters(rs(&[3])),
        ),
    ];
    for (name, desired, observed, leaving, step) in cases {
        let leaves = |node: NodeId| leaving.contains(&node.0);
        let desired = desired_while_halted(desired.clone(), observed, leaves);
        assert_eq!(decide(&desired, observed), *step, "{name}: {desired:?}");
    }
}
