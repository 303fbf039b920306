//! Tests of absent members, and of moves of single replicas.

use super::*;

/// Creates a cluster whose version allows absent members.
pub(super) fn cluster(names: &[&str], replicas: u32) -> State {
    let mut state = State::default();
    let form = CreateCluster { replicas, ..form("a", names) };
    apply(&mut state, Command::CreateCluster(form)).unwrap();
    reconcile_all(&mut state);
    state
}

fn set(state: &mut State, number: u32, to: Presence) {
    apply(state, Command::SetPresence { number: NodeId(number), from: None, to }).unwrap();
}

fn move_replica(partition: PartitionId, from: u32, to: u32) -> Command {
    Command::MoveReplica { partition, from: NodeId(from), to: NodeId(to) }
}

/// Returns a partition with a replica on one node and none on the other.
fn partition_on(state: &State, on: u32, off: u32) -> PartitionId {
    let is_found = |partition: &Partition| partition.wants(NodeId(on)) && !partition.wants(NodeId(off));
    *state.partitions.iter().find(|(_, partition)| is_found(partition)).unwrap().0
}

/// Returns the number of voters and of replicas of each group.
fn sizes(state: &State) -> Vec<(usize, usize)> {
    let groups = [GroupId::META].into_iter().chain(state.partitions.keys().map(|id| id.group()));
    let size = |group| {
        let Desired { voters, learners, .. } = state.desired(group).unwrap();
        (voters.len(), voters.len() + learners.len())
    };
    groups.map(size).collect()
}

#[test]
fn nothing_moves_if_every_other_member_has_a_replica() {
    let mut state = cluster(&["a", "b", "c"], 3);
    let (placement, sizes_before) = (state.placement(), sizes(&state));
    for presence in [Presence::Away, Presence::Lost] {
        set(&mut state, 2, presence);
        assert_eq!((state.placement(), sizes(&state)), (placement.clone(), sizes_before.clone()));
    }
    assert_eq!(group0_voters(&state), [1, 3, 2].map(NodeId), "it keeps its vote");
    let partition = partition_on(&state, 2, 9);
    assert_rejected(&mut state, move_replica(partition, 2, 1), "can't move");
    // A new member takes over these replicas only through individual moves, which start one after another.
    apply(&mut state, Command::Join(join("d"))).unwrap();
    assert!(state.partitions.values().all(|partition| partition.wants(NodeId(2))));
    apply(&mut state, move_replica(partition, 2, 4)).unwrap();
    assert_eq!(sizes(&state)[1..], sizes_before[1..]);
}

#[test]
fn a_vote_moves_only_to_a_member_without_one() {
    let mut state = cluster(&["a", "b", "c", "d"], 4);
    let voters = |state: &State, group: GroupId| {
        let mut voters = state.desired(group).unwrap().voters;
        voters.sort_unstable();
        voters.iter().map(|replica| replica.node().0).collect::<Vec<_>>()
    };
    let group = PartitionId(0).group();
    let (of_partition, learner) = (voters(&state, group), state.desired(group).unwrap().learners[0]);
    assert_eq!(voters(&state, GroupId::META), [1, 2, 3]);
    let lost = if learner.node() == NodeId(2) { 1 } else { 2 };
    set(&mut state, lost, Presence::Away);
    assert_eq!((voters(&state, GroupId::META), voters(&state, group)), (vec![1, 2, 3], of_partition.clone()));
    set(&mut state, lost, Presence::Lost);
    assert_eq!(voters(&state, GroupId::META), if lost == 1 { [2, 3, 4] } else { [1, 3, 4] });
    let now = voters(&state, group);
    assert!(now.len() == 3 && !now.contains(&lost) && now.contains(&learner.node().0), "{now:?}");
    let desired = state.desired(group).unwrap();
    assert_eq!(desired.lost, desired.learners, "the lost member has no vote any more");
    set(&mut state, lost, Presence::Present);
    assert_eq!((voters(&state, GroupId::META), voters(&state, group)), (vec![1, 2, 3], of_partition));
}

#[test]
fn a_move_lasts_until_the_old_replica_has_left() {
    let mut state = cluster(&["a", "b", "c", "d", "e"], 3);
    set(&mut state, 2, Presence::Lost);
    let id = partition_on(&state, 2, 5);
    let position = state.partitions[&id].replicas.iter().position(|replica| replica.node() == NodeId(2));
    apply(&mut state, move_replica(id, 2, 5)).unwrap();
    let partition = &state.partitions[&id];
    assert_eq!(partition.replicas.iter().position(|replica| replica.node() == NodeId(5)), position);
    assert_eq!(state.moves, [(id, Move { from: NodeId(2), to: NodeId(5) })].into());
    assert_eq!(state.desired(id.group()).unwrap().lost, [replica(2, 1)], "it is still in the group");
    assert_rejected(&mut state, move_replica(id, 1, 2), "can't");
    // If the target fails, too, another member takes its place.
    let another = [1, 3, 4].into_iter().find(|node| !state.partitions[&id].wants(NodeId(*node))).unwrap();
    apply(&mut state, move_replica(id, 5, another)).unwrap();
    assert_eq!(state.moves[&id], Move { from: NodeId(2), to: NodeId(another) });
    assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
    reconcile_all(&mut state);
    assert!(state.moves.is_empty(), "{:?}", state.moves);
    assert!(!state.holders(id.group()).unwrap().contains_node(NodeId(2)));
}

/// Otherwise, its replicas would have to stay until those of the lost member are complete.
#[test]
fn the_replicas_of_a_member_that_is_removed_while_it_is_away_are_lost() {
    let mut state = cluster(&["a", "b", "c", "d", "e"], 5);
    set(&mut state, 5, Presence::Lost);
    set(&mut state, 4, Presence::Away);
    let lost = |state: &State| state.desired(PartitionId(0).group()).unwrap().lost;
    assert_eq!(lost(&state), [replica(5, 1)]);
    apply(&mut state, Command::Leave(NodeId(4))).unwrap();
    assert_eq!(lost(&state), [replica(5, 1), replica(4, 1)]);
}

#[test]
fn a_member_that_returns_keeps_the_replicas_that_it_still_has() {
    let mut state = cluster(&["a", "b", "c", "d", "e"], 3);
    let of_second = |state: &State| {
        let its = state.partitions.iter().filter(|(_, partition)| partition.wants(NodeId(2)));
        its.map(|(id, _)| *id).collect::<BTreeSet<PartitionId>>()
    };
    let before = of_second(&state);
    set(&mut state, 2, Presence::Lost);
    let id = partition_on(&state, 2, 5);
    let old = state.partitions[&id].replicas.iter().find(|replica| replica.node() == NodeId(2)).copied();
    apply(&mut state, move_replica(id, 2, 5)).unwrap();
    assert_rejected(&mut state, move_replica(id, 5, 2), "can't receive replicas");
    set(&mut state, 2, Presence::Present);
    assert!(state.moves.is_empty());
    assert_eq!(of_second(&state), before);
    assert!(state.partitions[&id].replicas.contains(&old.unwrap()), "no data is copied");
    check(&state.placement(), &state.routing().unwrap(), &state.candidates(), 3).unwrap();
}

#[test]
fn a_presence_changes_only_if_it_is_the_expected_one() {
    let mut state = cluster(&["a", "b"], 2);
    let change = |from, to| Command::SetPresence { number: NodeId(2), from, to };
    apply(&mut state, change(Some(Presence::Present), Presence::Away)).unwrap();
    assert_rejected(&mut state, change(Some(Presence::Present), Presence::Lost), "b is away, not present");
    assert_rejected(&mut state, Command::Leave(NodeId(1)), "last member");
    let unknown = Command::SetPresence { number: NodeId(9), from: None, to: Presence::Away };
    assert_rejected(&mut state, unknown, "no member");
    for command in [
        change(None, Presence::Lost),
        change(Some(Presence::Lost), Presence::Present),
        move_replica(PartitionId(3), 1, 2),
    ] {
        assert_eq!(decode_command(&encode_command(&command)).unwrap(), command);
    }
}

#[test]
fn no_member_leaves_while_an_absent_one_is_needed() {
    let mut state = cluster(&["a", "b", "c", "d"], 3);
    set(&mut state, 2, Presence::Drained);
    apply(&mut state, Command::Leave(NodeId(1))).unwrap();
    apply(&mut state, Command::CancelLeave(NodeId(1))).unwrap();
    set(&mut state, 2, Presence::Away);
    let why = "a can't leave while b is away";
    assert_rejected(&mut state, Command::Leave(NodeId(1)), why);
    set(&mut state, 3, Presence::Away);
    // The data of an absent member is not available anyway.
    apply(&mut state, Command::Leave(NodeId(2))).unwrap();
    apply(&mut state, Command::Leave(NodeId(3))).unwrap();
}

#[test]
fn a_member_that_is_away_can_be_neither_drained_nor_undrained() {
    let mut state = cluster(&["a", "b", "c", "d"], 3);
    let change = |from, to| Command::SetPresence { number: NodeId(2), from, to };
    for presence in [Presence::Away, Presence::Lost] {
        set(&mut state, 2, presence);
        assert_rejected(&mut state, change(None, Presence::Drained), "can't be drained");
        assert_rejected(&mut state, change(Some(Presence::Drained), Presence::Present), "not drained");
    }
}

#[test]
fn a_drained_member_leads_only_if_no_other_one_can() {
    let mut state = cluster(&["a", "b", "c"], 3);
    let leaders = |state: &State, group: GroupId| {
        let leaders = state.desired(group).unwrap().leaders.into_iter();
        leaders.map(|replica| replica.node().0).collect::<BTreeSet<u32>>()
    };
    let (placement, sizes_before) = (state.placement(), sizes(&state));
    set(&mut state, 2, Presence::Drained);
    for group in [GroupId::META, PartitionId(0).group()] {
        assert_eq!(leaders(&state, group), [1, 3].into());
        assert_ne!(state.desired(group).unwrap().preferred_leader.unwrap().node(), NodeId(2));
    }
    assert_eq!((state.placement(), sizes(&state)), (placement, sizes_before));
    assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
    set(&mut state, 1, Presence::Drained);
    set(&mut state, 3, Presence::Drained);
    assert_eq!(leaders(&state, GroupId::META), [1, 2, 3].into());
}

#[test]
fn votes_move_to_members_that_are_present() {
    let mut state = cluster(&["a", "b", "c", "d", "e", "f", "g"], 3);
    let voters = |state: &State| group0_voters(state).iter().map(|number| number.0).collect::<Vec<_>>();
    set(&mut state, 6, Presence::Drained);
    set(&mut state, 5, Presence::Drained);
    assert_eq!(voters(&state), [1, 2, 3, 4, 5], "a drain changes no votes");
    set(&mut state, 3, Presence::Lost);
    assert_eq!(voters(&state), [1, 2, 4, 5, 7]);
    set(&mut state, 2, Presence::Lost);
    assert_eq!(voters(&state), [1, 4, 5, 7, 6]);
}

#[test]
fn a_vote_does_not_move_from_one_lost_member_to_another() {
    let mut state = cluster(&["a", "b", "c", "d"], 3);
    let desired = |state: &State, current: [u32; 3]| {
        let mut desired = state.desired(GroupId::META).unwrap();
        desired.keep_lost_voters(&current.map(|node| replica(node, 1)));
        let nodes = |of: &[ReplicaId]| of.iter().map(|replica| replica.node().0).collect::<Vec<_>>();
        (nodes(&desired.voters), nodes(&desired.learners))
    };
    set(&mut state, 1, Presence::Lost);
    assert_eq!(desired(&state, [1, 2, 3]), (vec![2, 3, 4], vec![1]));
    set(&mut state, 4, Presence::Lost);
    assert_eq!(desired(&state, [2, 3, 4]), (vec![2, 3, 4], vec![1]));
    set(&mut state, 1, Presence::Present);
    assert_eq!(desired(&state, [2, 3, 4]), (vec![1, 2, 3], vec![4]));
}

#[derive(Debug, Clone)]
enum Step {
    Set(u32, u8),
    Move(prop::sample::Index, u32, u32),
    Join,
    Settle,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1u32..=7, 0u8..4).prop_map(|(number, presence)| Step::Set(number, presence)),
        6 => (any::<prop::sample::Index>(), 1u32..=9, 1u32..=9).prop_map(|(id, from, to)| Step::Move(id, from, to)),
        1 => Just(Step::Join),
        2 => Just(Step::Settle),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Members come and go, and replicas move in any order.
    #[test]
    fn absent_members_never_reduce_the_numbers_of_replicas_and_voters(
        count in 1usize..=7,
        replicas in 1u32..=5,
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let names = ["a", "b", "c", "d", "e", "f", "g"];
        let mut state = cluster(&names[..count], replicas);
        let mut before = sizes(&state);
        for (at, step) in steps.into_iter().enumerate() {
            let (placement, before_step) = (state.placement(), state.clone());
            let result = match step {
                Step::Set(number, presence) => {
                    let all = [Presence::Present, Presence::Drained, Presence::Away, Presence::Lost];
                    let to = all[usize::from(presence)];
                    state.apply(Command::SetPresence { number: NodeId(number), from: None, to })
                }
                Step::Move(which, from, to) => {
                    state.apply(move_replica(PartitionId(which.index(16) as u32), from, to))
                }
                Step::Join => state.apply(Command::Join(join(&format!("j{at}")))),
                Step::Settle => {
                    reconcile_all(&mut state);
                    Ok(Response::Done)
                }
            };
            let now = sizes(&state);
            let has_shrunk = before.iter().zip(&now).any(|(before, now)| now.0 < before.0 || now.1 < before.1);
            prop_assert!(!has_shrunk, "{result:?}: {before:?} {now:?}");
            before = now;
            for (id, nodes) in state.placement() {
                // A member that returns may keep a replica that it still has.
                let is_new = |node: &&NodeId| {
                    !placement[&id].contains(node) && state.partitions[&id].newest_held(**node).is_none()
                };
                let can_get = |node: &&NodeId| before_step.is_candidate(**node) || state.is_candidate(**node);
                let wrong = nodes.iter().filter(is_new).find(|node| !can_get(node));
                prop_assert!(wrong.is_none(), "{wrong:?} is away, and got a replica of {id}");
            }
            prop_assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
        }
    }
}
