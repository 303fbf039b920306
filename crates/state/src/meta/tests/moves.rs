//! Tests of partitions that wait before they move, and of changes that are cancelled.

use super::presence::cluster;
use super::*;

fn control(state: &mut State, control: MoveControl) {
    apply(state, Command::ControlMoves(control)).unwrap();
}

/// Cancels the last change if its replicas are still moving.
fn cancel(state: &mut State) {
    control(state, MoveControl::Cancel(state.last_change().unwrap_or_default()));
}

/// Returns the replicas that each partition should have now.
fn current(state: &State) -> BTreeMap<PartitionId, BTreeSet<ReplicaId>> {
    state.partitions.keys().map(|id| (*id, state.current_replicas(*id).iter().copied().collect())).collect()
}

/// Returns the replicas that each partition should have in the end.
fn wanted(state: &State) -> BTreeMap<PartitionId, BTreeSet<ReplicaId>> {
    let replicas = |partition: &Partition| partition.replicas.iter().copied().collect();
    state.partitions.iter().map(|(id, partition)| (*id, replicas(partition))).collect()
}

#[test]
fn a_partition_keeps_its_old_replicas_until_its_move_starts() {
    let mut state = cluster(&["a", "b", "c"], 3);
    let before = current(&state);
    apply(&mut state, Command::Join(join("d"))).unwrap();
    check(&state.placement(), &state.routing().unwrap(), &state.candidates(), 3).unwrap();
    assert_eq!(current(&state), before);
    let moving: Vec<PartitionId> = state.waiting.keys().copied().collect();
    assert_eq!(moving.len(), 12, "the share of the new member");
    apply(&mut state, Command::StartMoves(vec![moving[0], moving[1]])).unwrap();
    for id in &moving {
        let Desired { voters, .. } = state.desired(id.group()).unwrap();
        let has_new = voters.iter().any(|voter| voter.node() == NodeId(4));
        assert_eq!(has_new, moving[..2].contains(id), "{id}");
        // The old replica is still needed, so its node does not ask whether it can destroy it.
        let old = before[id].iter().find(|replica| !state.partitions[id].replicas.contains(replica)).unwrap();
        assert_eq!(state.has_discarded(*id, *old), has_new);
    }
    reconcile_all(&mut state);
    assert_eq!((state.waiting.len(), current(&state)), (0, wanted(&state)));
}

#[test]
fn a_member_has_replicas_until_they_have_left_their_groups() {
    let mut state = cluster(&["a", "b", "c", "d"], 3);
    apply(&mut state, Command::Leave(NodeId(2))).unwrap();
    assert!(!state.waiting.is_empty() && state.has_replicas(NodeId(2)));
    reconcile_all(&mut state);
    assert!(!state.has_replicas(NodeId(2)));
}

#[test]
fn only_moves_that_copy_data_wait() {
    let mut state = cluster(&["a", "b", "c", "d", "e"], 5);
    let fewer = Command::ChangeSetting { setting: Setting::Replicas, from: Some(5), to: 3 };
    apply(&mut state, fewer).unwrap();
    assert!(state.waiting.is_empty(), "no replica is new");
    let more = Command::ChangeSetting { setting: Setting::Replicas, from: Some(3), to: 5 };
    apply(&mut state, more).unwrap();
    assert!(state.waiting.is_empty(), "the old replicas have not left yet");
}

#[test]
fn a_partition_stops_waiting_when_it_loses_an_old_replica() {
    let mut state = cluster(&["a", "b", "c"], 3);
    apply(&mut state, Command::Join(join("d"))).unwrap();
    let id = *state.waiting.keys().next().unwrap();
    let stays = state.partitions[&id].replicas.iter().find(|replica| replica.node() != NodeId(4)).copied();
    let replace = Command::ReplaceCorrupted { partition: id, replica: stays.unwrap(), at: 10_000 };
    apply(&mut state, replace).unwrap();
    assert!(!state.waiting.contains_key(&id) && !state.waiting.is_empty());
    let Desired { voters, .. } = state.desired(id.group()).unwrap();
    assert!(!voters.contains(&stays.unwrap()));

    // A replica that is already due to leave is not replaced on the same node.
    let id = *state.waiting.keys().next().unwrap();
    let is_leaving = |replica: &&ReplicaId| !state.partitions[&id].replicas.contains(replica);
    let leaves = state.current_replicas(id).iter().find(is_leaving).copied().unwrap();
    apply(&mut state, Command::ReplaceCorrupted { partition: id, replica: leaves, at: 10_000 }).unwrap();
    assert!(!state.waiting.contains_key(&id) && !state.waiting.is_empty());
    let Desired { voters, .. } = state.desired(id.group()).unwrap();
    assert!(voters.iter().any(|voter| voter.node() == NodeId(4)) && !voters.contains(&leaves));
}

#[test]
fn a_cancelled_change_copies_nothing_that_its_groups_still_have() {
    let mut original = cluster(&["a", "b", "c", "d", "e"], 3);
    apply(&mut original, Command::SetWeight { number: NodeId(1), weight: 3 }).unwrap();
    reconcile_all(&mut original);
    for command in [
        Command::Join(join("f")),
        Command::Leave(NodeId(2)),
        Command::ChangeSetting { setting: Setting::Replicas, from: Some(3), to: 5 },
        Command::SetWeight { number: NodeId(1), weight: 1 },
    ] {
        let mut state = original.clone();
        apply(&mut state, command.clone()).unwrap();
        assert!(state.last_change().is_some() && state.placement() != original.placement(), "{command:?}");
        let started = state.waiting.keys().copied().take(3).collect();
        apply(&mut state, Command::StartMoves(started)).unwrap();
        assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
        cancel(&mut state);
        assert_eq!(wanted(&state), wanted(&original), "{command:?}");
        assert!(state.waiting.is_empty() && state.last_change().is_none(), "{command:?}");
        assert_eq!((state.replicas, &state.weights), (original.replicas, &original.weights));
        let stays = |(number, _): (NodeId, &Member)| original.members.contains_key(&number);
        assert!(state.active().all(stays) && state.active().count() == 5, "{command:?}");
    }
}

#[test]
fn a_member_that_does_not_leave_keeps_its_replicas() {
    let original = cluster(&["a", "b", "c", "d", "e"], 3);
    for number in (1..=5).map(NodeId) {
        let mut state = original.clone();
        apply(&mut state, Command::Leave(number)).unwrap();
        apply(&mut state, Command::CancelLeave(number)).unwrap();
        assert_eq!((wanted(&state), state.waiting.len()), (wanted(&original), 0), "{number}");
    }
}

#[test]
fn a_cancelled_change_also_undoes_its_finished_moves() {
    let mut state = cluster(&["a", "b", "c", "d"], 3);
    let before = state.placement();
    apply(&mut state, Command::Join(join("e"))).unwrap();
    let id = *state.waiting.keys().next().unwrap();
    apply(&mut state, Command::StartMoves(vec![id])).unwrap();
    let (group, holders) = (id.group(), state.partitions[&id].replicas.clone());
    let index = state.holders(group).unwrap().index + 1;
    apply(&mut state, Command::ReportHolders { group, holders, index }).unwrap();
    assert!(state.partitions[&id].is_settled() && state.last_change().is_some());
    cancel(&mut state);
    assert_eq!(state.placement(), before);
    assert!(state.waiting.keys().eq([&id]), "its data has to be copied again");
    reconcile_all(&mut state);
    assert_eq!(state.removable(), [NodeId(5)]);
}

#[test]
fn a_change_can_no_longer_be_cancelled_after_all_replicas_have_moved() {
    let mut state = cluster(&["a", "b", "c"], 3);
    apply(&mut state, Command::Join(join("d"))).unwrap();
    assert!(state.last_change().is_some());
    reconcile_all(&mut state);
    assert!(state.last_change().is_none());
    let before = state.clone();
    cancel(&mut state);
    assert_eq!(state, before, "d must not leave weeks later");
}

/// If the outcome of a cancellation is unknown, it is repeated.
#[test]
fn a_repeated_cancellation_does_not_undo_a_later_change() {
    let mut state = cluster(&["a", "b", "c", "d", "e"], 3);
    apply(&mut state, Command::Leave(NodeId(2))).unwrap();
    let first = MoveControl::Cancel(state.last_change().unwrap());
    control(&mut state, first);
    apply(&mut state, Command::Leave(NodeId(2))).unwrap();
    assert_rejected(&mut state, Command::ControlMoves(first), "another change");
    cancel(&mut state);
    assert_eq!(state.active().count(), 5);
}

#[test]
fn the_replacement_of_a_lost_member_starts_no_other_moves() {
    let mut state = cluster(&["a", "b", "c", "d", "e"], 3);
    apply(&mut state, Command::ChangeSetting { setting: Setting::Replicas, from: Some(3), to: 4 }).unwrap();
    let (id, old) = state.waiting.iter().next().map(|(id, old)| (*id, old.clone())).unwrap();
    let lost = old[0].node();
    apply(&mut state, Command::SetPresence { number: lost, from: None, to: Presence::Lost }).unwrap();
    let to = (1..=5).map(NodeId).find(|node| !state.partitions[&id].wants(*node)).unwrap();
    apply(&mut state, Command::MoveReplica { partition: id, from: lost, to }).unwrap();
    assert!(state.partitions[&id].wants(to) && !state.partitions[&id].wants(lost));
    assert_eq!((state.current_replicas(id), state.moves[&id]), (&old[..], Move { from: lost, to }));
    assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
    reconcile_all(&mut state);
    assert!(state.waiting.is_empty() && state.moves.is_empty());
}

#[test]
fn a_change_can_no_longer_be_cancelled_after_a_failure() {
    let mut state = cluster(&["a", "b", "c", "d", "e"], 3);
    apply(&mut state, Command::Leave(NodeId(2))).unwrap();
    apply(&mut state, Command::SetPresence { number: NodeId(4), from: None, to: Presence::Drained }).unwrap();
    assert!(state.last_change().is_some());
    apply(&mut state, Command::SetPresence { number: NodeId(3), from: None, to: Presence::Away }).unwrap();
    assert!(state.last_change().is_none());
    let before = state.clone();
    cancel(&mut state);
    assert_eq!(state, before);
}

#[test]
fn no_move_starts_while_all_are_paused() {
    let mut state = cluster(&["a", "b", "c", "d"], 3);
    apply(&mut state, Command::Join(join("e"))).unwrap();
    apply(&mut state, Command::SetPresence { number: NodeId(1), from: None, to: Presence::Lost }).unwrap();
    control(&mut state, MoveControl::Pause);
    assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
    let waiting: Vec<PartitionId> = state.waiting.keys().copied().collect();
    assert!(!waiting.is_empty());
    assert_rejected(&mut state, Command::StartMoves(waiting.clone()), "rushkvctl moves resume");
    let (id, partition) = state.partitions.iter().find(|(_, partition)| partition.wants(NodeId(1))).unwrap();
    let to = (2..=5).map(NodeId).find(|node| !partition.wants(*node)).unwrap();
    let lost = Command::MoveReplica { partition: *id, from: NodeId(1), to };
    assert_rejected(&mut state, lost.clone(), "rushkvctl moves resume");
    control(&mut state, MoveControl::Resume);
    apply(&mut state, lost).unwrap();
    apply(&mut state, Command::StartMoves(waiting)).unwrap();
    assert!(state.waiting.is_empty());
}

#[test]
fn a_rebalancing_restores_the_shares_of_all_members() {
    let mut state = cluster(&["a", "b", "c", "d", "e"], 3);
    let balanced = state.clone();
    control(&mut state, MoveControl::Rebalance);
    assert_eq!(state, balanced, "nothing to do");
    for id in (0..16).map(PartitionId) {
        let partition = &state.partitions[&id];
        if partition.wants(NodeId(1)) && !partition.wants(NodeId(2)) {
            let command = Command::MoveReplica { partition: id, from: NodeId(1), to: NodeId(2) };
            apply(&mut state, command).unwrap();
        }
    }
    reconcile_all(&mut state);
    let follows_rules =
        |state: &State| check(&state.placement(), &state.routing().unwrap(), &state.candidates(), 3).is_ok();
    assert!(!follows_rules(&state));
    control(&mut state, MoveControl::Rebalance);
    assert!(follows_rules(&state) && !state.waiting.is_empty());
}

#[test]
fn the_weight_of_an_operator_takes_precedence() {
    let mut state = cluster(&["a", "b", "c", "d"], 1);
    let share = |state: &State| state.placement().values().filter(|nodes| **nodes == [NodeId(2)]).count();
    assert_eq!(share(&state), 4);
    apply(&mut state, Command::SetWeight { number: NodeId(2), weight: 5 }).unwrap();
    assert_eq!((share(&state), state.weight_of(NodeId(2))), (10, 5));
    let Member { address, zone, .. } = state.members[&NodeId(2)].clone();
    let (number, update_number) = (NodeId(2), 1);
    let update = Command::UpdateMember { number, update_number, address, zone, weight: 2 };
    apply(&mut state, update).unwrap();
    assert_eq!(share(&state), 10);
    assert_rejected(&mut state, Command::SetWeight { number, weight: 0 }, "between 1 and");
    assert_rejected(&mut state, Command::SetWeight { number: NodeId(9), weight: 1 }, "no member");
}

#[test]
fn the_basis_changes_with_the_goal_and_not_with_the_progress() {
    let mut state = cluster(&["a", "b", "c", "d"], 3);
    let before = state.basis();
    apply(&mut state, Command::Join(join("e"))).unwrap();
    let joined = state.basis();
    assert_ne!(before, joined);
    reconcile_all(&mut state);
    assert_eq!(state.basis(), joined);
    apply(&mut state, Command::SetPresence { number: NodeId(3), from: None, to: Presence::Away }).unwrap();
    assert_ne!(state.basis(), joined);
}

#[test]
fn only_the_first_of_two_changes_with_the_same_basis_takes_effect() {
    let mut state = cluster(&["a", "b", "c", "d"], 3);
    let basis = state.basis();
    let leave = |number| Command::Planned { basis, command: Box::new(Command::Leave(NodeId(number))) };
    apply(&mut state, leave(4)).unwrap();
    assert_rejected(&mut state, leave(3), "has changed since the plan");
    let before = state.clone();
    assert_eq!((state.apply(leave(4)), &state), (Ok(Response::Done), &before), "a repetition has no effect");
    let nested = Command::Planned { basis, command: Box::new(leave(4)) };
    assert_eq!(decode_command(&encode_command(&leave(4))), Ok(leave(4)));
    decode_command(&encode_command(&nested)).unwrap_err();
}

#[test]
fn commands_for_moves_round_trip() {
    for command in [
        Command::SetWeight { number: NodeId(3), weight: 7 },
        Command::StartMoves(vec![PartitionId(9), PartitionId(1)]),
        Command::ControlMoves(MoveControl::Pause),
        Command::ControlMoves(MoveControl::Resume),
        Command::ControlMoves(MoveControl::Cancel(Epoch(9))),
        Command::ControlMoves(MoveControl::Rebalance),
    ] {
        assert_eq!(decode_command(&encode_command(&command)).unwrap(), command);
        assert_eq!(check_bounds(&command), Ok(()));
    }
    assert!(check_bounds(&Command::StartMoves(vec![PartitionId(0); 4097])).is_err());
}

#[derive(Debug, Clone)]
enum Step {
    Apply(Command),
    Join,
    Cancel,
    /// Starts the moves of this many partitions.
    Start(usize),
    Settle,
}

fn step() -> impl Strategy<Value = Step> {
    let number = || (1u32..=8).prop_map(NodeId);
    let set = |setting, to| Command::ChangeSetting { setting, from: None, to };
    prop_oneof![
        2 => Just(Step::Join),
        3 => number().prop_map(|number| Step::Apply(Command::Leave(number))),
        1 => number().prop_map(|number| Step::Apply(Command::CancelLeave(number))),
        1 => (1u64..=5).prop_map(move |to| Step::Apply(set(Setting::Replicas, to))),
        2 => (number(), 1u32..5)
            .prop_map(|(number, weight)| Step::Apply(Command::SetWeight { number, weight })),
        2 => Just(Step::Cancel),
        1 => Just(Step::Apply(Command::ControlMoves(MoveControl::Rebalance))),
        4 => (1usize..=16).prop_map(Step::Start),
        2 => Just(Step::Settle),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Whatever operators do, a waiting partition has a complete group, and no replica id is reused.
    #[test]
    fn waiting_partitions_keep_complete_groups(
        count in 1usize..=5,
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let mut state = cluster(&["a", "b", "c", "d", "e"][..count], 3);
        let mut members: BTreeMap<PartitionId, BTreeSet<ReplicaId>> = BTreeMap::new();
        for (at, step) in steps.into_iter().enumerate() {
            match step {
                Step::Apply(Command::ChangeSetting { setting, to, .. }) => {
                    let from = state.setting(setting);
                    apply(&mut state, Command::ChangeSetting { setting, from, to }).unwrap();
                }
                Step::Apply(command) => drop(apply(&mut state, command)),
                Step::Join => drop(apply(&mut state, Command::Join(join(&format!("j{at}"))))),
                Step::Cancel => cancel(&mut state),
                Step::Start(count) => {
                    let ids = state.waiting.keys().copied().take(count).collect();
                    apply(&mut state, Command::StartMoves(ids)).unwrap();
                }
                Step::Settle => {
                    reconcile_all(&mut state);
                    for number in state.removable() {
                        apply(&mut state, Command::RemoveMember(number)).unwrap();
                    }
                }
            }
            for (id, old) in &state.waiting {
                let held = &state.holders(id.group()).unwrap().replicas;
                prop_assert!(!old.is_empty() && old.iter().all(|replica| held.contains(replica)), "{id}");
                prop_assert!(!state.partitions[id].is_settled(), "{id} has nothing to wait for");
            }
            for (id, replicas) in current(&state) {
                let held: BTreeSet<ReplicaId> =
                    state.holders(id.group()).unwrap().replicas.iter().copied().collect();
                let known = members.entry(id).or_default();
                // A replica that has left its group never returns.
                let is_reused = |replica: &ReplicaId| known.contains(replica) && !held.contains(replica);
                prop_assert!(!replicas.iter().any(is_reused), "{id}: {replicas:?} {held:?}");
                known.extend(held);
            }
            prop_assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
        }
    }
}
