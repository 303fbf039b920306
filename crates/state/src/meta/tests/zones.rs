//! Tests how voters are spread over zones. A layout such as `aab` has a letter for the zone of each member.

use super::*;

fn cluster(layout: &str, replicas: u32) -> State {
    let in_zone = |(at, zone): (usize, char)| Member {
        zone: zone.to_string().replace('-', ""),
        ..member(&format!("n{at}"))
    };
    let members = number_members(layout.chars().enumerate().map(in_zone));
    let mut state = State::default();
    let form = CreateCluster { replicas, partitions: 8, members, ..form("a", &[]) };
    state.apply(Command::CreateCluster(form)).unwrap();
    state
}

fn set(state: &mut State, number: u32, to: Presence) {
    apply(state, Command::SetPresence { number: NodeId(number), from: None, to }).unwrap();
}

#[test]
fn zones_that_a_majority_depends_on_are_named() {
    let all = "would stop the metadata group and 8 of 8 partitions";
    for (layout, replicas, expected) in [
        ("aaabbbccc", 3, vec![]),
        ("aaabbc", 5, vec![]),
        ("aabc", 4, vec![]),
        ("---", 3, vec![]),
        ("aaaabc", 3, vec!["the loss of zone \"a\" would stop the metadata group".to_string()]),
        ("--a", 3, vec![format!("the loss of the nodes without a zone {all}")]),
        ("ab", 3, ["a", "b"].map(|zone| format!("the loss of zone \"{zone}\" {all}")).to_vec()),
    ] {
        assert_eq!(cluster(layout, replicas).critical_zones(), expected, "{layout}");
    }
    assert_eq!(cluster("aabb", 3).critical_zones()[1], "the loss of zone \"b\" would stop 4 of 8 partitions");
}

#[test]
fn the_vote_of_a_lost_member_moves_to_the_zone_with_the_fewest() {
    let mut state = cluster("aaabbbccc", 3);
    let voters = |state: &State| group0_voters(state).iter().map(|number| number.0).collect::<BTreeSet<_>>();
    assert_eq!(voters(&state), [1, 2, 4, 5, 7].into());
    set(&mut state, 7, Presence::Lost);
    assert_eq!(voters(&state), [1, 2, 4, 5, 8].into());
}

#[test]
fn a_change_respects_the_zone_of_an_absent_member() {
    for (absent, leaving) in [(1, 3), (1, 5), (3, 1), (3, 6), (6, 1), (6, 4)] {
        let mut state = cluster("aabbcc", 3);
        set(&mut state, absent, Presence::Away);
        apply(&mut state, Command::Leave(NodeId(leaving))).unwrap();
        reconcile_all(&mut state);
        assert_eq!(state.critical_zones(), [""; 0], "{absent} is away");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn every_group_survives_the_loss_of_a_zone_if_the_sizes_allow(
        layout in "[a-d]{2,9}",
        replicas in 1u32..=7,
        zone in "[a-d]",
        leaving in 1u32..=3,
        weight in 1u32..=4,
    ) {
        let mut state = cluster(&layout, replicas);
        for command in [
            Command::SetWeight { number: NodeId(1), weight },
            Command::Join(Join { zone, ..join("new") }),
            Command::Leave(NodeId(leaving)),
        ] {
            state.apply(command).unwrap();
            reconcile_all(&mut state);
            let active: Vec<NodeId> = state.active().map(|(number, _)| number).collect();
            let sizes = |nodes: &[NodeId]| {
                ["a", "b", "c", "d"].map(|zone| nodes.iter().filter(|it| state.members[it].zone == zone).count())
            };
            for (group, voters) in state.voters() {
                let copies = active.len().min(if group == GroupId::META { 5 } else { replicas as usize });
                prop_assert_eq!(voters.len(), [0, 1, 2, 3, 3, 5, 5, 7][copies]);
                let minority = (voters.len() - 1) / 2;
                let room: usize = sizes(&active).iter().map(|size| minority.min(*size)).sum();
                let survives = sizes(&voters).iter().all(|size| *size <= minority);
                prop_assert_eq!(survives, room >= voters.len(), "{}: {:?}", group, voters);
            }
        }
    }
}
