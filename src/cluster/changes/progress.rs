//! Describes the moves of partitions, as seen by their leaders.

use crate::cluster::status::replicas::missing_entries;
use crate::meta::{MemberState, Presence, Split, State};
use crate::proto::v1;
use crate::raft::{Status, Transfer};
use crate::types::{NodeId, PartitionId, ReplicaId};

/// A new replica counts as a complete copy once it lacks at most this many entries.
const LACKING_ENTRIES_MAX: u64 = 1000;

/// The problem of a move that waits for a node, after the name of the node. `healing/plan.rs` uses the same text.
const NOT_RESPONDING: &str = " does not respond; start it";

/// Corrects a problem that asks the operator to start a node that is running. A leader's information can be seconds
/// old, and a node restarts when it joins.
pub fn correct_problem(problem: &mut String, running: &[&str]) {
    if let Some(name) = problem.strip_suffix(NOT_RESPONDING).filter(|name| running.contains(name)) {
        *problem = format!("{name} is running, but has not responded to the leader yet");
    }
}

/// Returns the move of a partition, or `None` if none of its replicas move. `status` is the status of its leader, and
/// `bytes` is the size of a replica. `is_halted` means that the replicas differ and no majority agrees. `transfer`
/// returns the progress of the snapshot for a replica, and `is_connected` returns whether a node is reachable.
pub fn describe(
    state: &State,
    id: PartitionId,
    status: &Status,
    bytes: u64,
    is_halted: bool,
    transfer: impl Fn(ReplicaId) -> Option<Transfer>,
    is_connected: impl Fn(NodeId) -> bool,
) -> Option<v1::Move> {
    let wanted = &state.partitions.get(&id)?.replicas;
    let members: Vec<ReplicaId> = status.members().collect();
    // Voters count as complete, because they had a complete copy when they were promoted.
    let is_incomplete = |replica: &ReplicaId| {
        let has_data = status.matched(*replica) > 0;
        !status.voters.contains(replica)
            && (!has_data || missing_entries(status, *replica) > LACKING_ENTRIES_MAX)
    };
    let to: Vec<ReplicaId> = wanted.iter().copied().filter(is_incomplete).collect();
    let mut from: Vec<ReplicaId> =
        members.iter().copied().filter(|replica| !wanted.contains(replica)).collect();
    if to.is_empty() && from.is_empty() {
        return None;
    }
    // An old replica that can stay will take the place of a lost one (see `replace_node` in `healing/plan.rs`), so it
    // is the lost one that moves, as in the plan.
    let is_lost = |node: NodeId| state.presence(node) == Presence::Lost;
    let can_stay = |node: NodeId| {
        let is_active = state.members.get(&node).is_some_and(|member| member.state == MemberState::Active);
        let is_wanted = wanted.iter().any(|replica| replica.node() == node);
        is_active && !is_wanted && state.presence(node) == Presence::Present && is_connected(node)
    };
    let lost = members.iter().filter(|replica| wanted.contains(replica) && is_lost(replica.node()));
    for (old, lost) in from.iter_mut().filter(|replica| can_stay(replica.node())).zip(lost) {
        *old = *lost;
    }
    let move_state = match state.waiting.contains_key(&id) {
        true => v1::MoveState::Waiting,
        false if to.is_empty() => v1::MoveState::Finishing,
        false => v1::MoveState::Copying,
    };
    // The old replicas stay until all wanted ones are complete, so each node that is down blocks the move. A lost
    // node is replaced, and the leader of group 0 knows the reason if this is impossible.
    let down =
        wanted.iter().map(|replica| replica.node()).find(|node| !is_connected(*node) && !is_lost(*node));
    let transfers: Vec<Transfer> = to.iter().filter_map(|replica| transfer(*replica)).collect();
    let rate = |it: &Transfer| it.bytes as f64 / it.elapsed.as_secs_f64().max(1.0);
    let copied = |replica: &ReplicaId| match transfer(*replica) {
        Some(transfer) => transfer.bytes.min(bytes),
        // The replica has received the snapshot, but not all later entries.
        None if status.matched(*replica) > 0 => bytes,
        None => 0,
    };
    let problem = match down {
        // The leader of group 0 knows why the move does not start.
        _ if move_state == v1::MoveState::Waiting => String::new(),
        _ if is_halted => "its replicas differ, and no majority agrees; see rushkvctl partition check".into(),
        Some(node) => {
            let name = state.members.get(&node).map_or("", |member| &member.name);
            format!("{name}{NOT_RESPONDING}")
        }
        None => transfers.iter().find_map(|it| it.error.clone()).unwrap_or_default(),
    };
    Some(v1::Move {
        state: move_state.into(),
        total_bytes: bytes.saturating_mul(to.len() as u64),
        copied_bytes: to.iter().map(copied).sum(),
        bytes_per_second: transfers.iter().map(rate).sum::<f64>() as u64,
        problem,
        ..between(state, id, &from, &to)
    })
}

/// Returns the move of a partition that no leader has reported.
pub fn describe_without_leader(state: &State, id: PartitionId) -> Option<v1::Move> {
    let partition = state.partitions.get(&id)?;
    let (wanted, held) = (&partition.replicas, &partition.holders.replicas);
    let difference = |some: &[ReplicaId], others: &[ReplicaId]| -> Vec<ReplicaId> {
        some.iter().copied().filter(|replica| !others.contains(replica)).collect()
    };
    let (from, to) = (difference(held, wanted), difference(wanted, held));
    let is_moving = !from.is_empty() || !to.is_empty();
    let problem = "the partition has no leader; start the nodes with its replicas".into();
    is_moving.then(|| v1::Move { problem, ..between(state, id, &from, &to) })
}

/// Returns the move that a partition needs because some of its replicas are on nodes that are away or lost, or `None`
/// if there are none.
pub fn describe_lost(state: &State, id: PartitionId) -> Option<v1::Move> {
    let is_lost =
        |replica: &&ReplicaId| matches!(state.presence(replica.node()), Presence::Away | Presence::Lost);
    let lost: Vec<ReplicaId> = state.current_replicas(id).iter().filter(is_lost).copied().collect();
    let waiting = v1::MoveState::Waiting.into();
    (!lost.is_empty()).then(|| v1::Move { state: waiting, ..between(state, id, &lost, &[]) })
}

/// Returns a split that has not started.
pub fn describe_waiting_split(state: &State, parent: PartitionId) -> v1::Move {
    v1::Move {
        is_split: true,
        state: v1::MoveState::Waiting.into(),
        ..between(state, parent, &[], state.current_replicas(parent))
    }
}

/// Returns a split in progress, and the partition whose leader knows more about it.
pub fn describe_split(state: &State, parent: PartitionId, split: &Split) -> (v1::Move, PartitionId) {
    let driver = split.driver(parent);
    let step = if driver == parent { v1::MoveState::Finishing } else { v1::MoveState::Copying };
    (
        v1::Move { state: step.into(), total_bytes: split.bytes, ..describe_waiting_split(state, parent) },
        driver,
    )
}

fn between(state: &State, id: PartitionId, from: &[ReplicaId], to: &[ReplicaId]) -> v1::Move {
    let names = |replicas: &[ReplicaId]| -> Vec<String> {
        replicas.iter().filter_map(|replica| state.name_of(replica.node())).collect()
    };
    let move_state =
        if state.waiting.contains_key(&id) { v1::MoveState::Waiting } else { v1::MoveState::Copying };
    v1::Move {
        partition: id.0,
        from: names(from),
        to: names(to),
        state: move_state.into(),
        ..v1::Move::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::meta::Command;
    use crate::meta::testing::{member, new_cluster};
    use crate::raft::testing::leader_status;
    use crate::types::LogId;

    const ID: PartitionId = PartitionId(0);

    /// Returns the state after a node with a replica has started to leave, and the old and the new replicas.
    fn moving() -> (State, Vec<ReplicaId>, Vec<ReplicaId>) {
        let mut state = new_cluster(1, ["a", "b", "c", "d"].map(member));
        let old = state.partitions[&ID].replicas.clone();
        state.apply(Command::Leave(old[0].node())).unwrap();
        state.apply(Command::StartMoves(vec![ID])).unwrap();
        let new = state.partitions[&ID].replicas.clone();
        (state, old, new)
    }

    /// Returns the status of a leader whose new replica has acknowledged the entries up to `matched`.
    fn status(old: &[ReplicaId], added: ReplicaId, matched: u64) -> Status {
        Status {
            last_index: 5000,
            committed: Some(LogId { term: 1, index: 5000 }),
            voters: old.to_vec(),
            learners: vec![added],
            matched: old.iter().map(|replica| (*replica, 5000)).chain([(added, matched)]).collect(),
            ..leader_status(old[1])
        }
    }

    #[test]
    fn a_replica_has_to_move_as_soon_as_its_node_is_away() {
        let (mut state, _, new) = moving();
        assert_eq!(describe_lost(&state, ID), None);
        let number = new[0].node();
        for presence in [Presence::Away, Presence::Lost] {
            state.absent.insert(number, presence);
            let it = describe_lost(&state, ID).unwrap();
            assert_eq!(it.state(), v1::MoveState::Waiting);
            assert_eq!(it.from, [state.members[&number].name.clone()]);
        }
    }

    #[test]
    fn a_lost_replica_moves_instead_of_one_that_can_stay() {
        let (mut state, old, new) = moving();
        let added = *new.iter().find(|replica| !old.contains(replica)).unwrap();
        let (source, lost) = (old[0].node(), old[2].node());
        state.absent.insert(lost, Presence::Lost);
        for (source_state, from) in [(MemberState::Leaving, source), (MemberState::Active, lost)] {
            state.members.get_mut(&source).unwrap().state = source_state;
            let status = status(&old, added, 0);
            let it = describe(&state, ID, &status, 100, false, |_| None, |node| node != lost).unwrap();
            assert_eq!(it.from, [state.members[&from].name.clone()]);
            assert_eq!(it.problem, "");
        }
    }

    #[test]
    fn the_operator_is_not_asked_to_start_a_running_node() {
        let corrected = |problem: &str| {
            let mut problem = problem.to_string();
            correct_problem(&mut problem, &["a", "e"]);
            problem
        };
        assert_eq!(
            corrected("e does not respond; start it"),
            "e is running, but has not responded to the leader yet"
        );
        for problem in ["", "b does not respond; start it", "e has too little disk space"] {
            assert_eq!(corrected(problem), problem);
        }
    }

    #[test]
    fn a_move_that_makes_no_progress_has_a_reason() {
        let (state, old, new) = moving();
        let added = *new.iter().find(|replica| !old.contains(replica)).unwrap();
        let name = |replica: ReplicaId| state.members[&replica.node()].name.clone();
        let failed = || Transfer { bytes: 0, elapsed: Duration::ZERO, error: Some("no space".into()) };
        let describe = |matched, is_halted, transfer: Option<Transfer>, down: Option<ReplicaId>| {
            let is_connected = |node: NodeId| down.is_none_or(|down| down.node() != node);
            let status = status(&old, added, matched);
            let it =
                describe(&state, ID, &status, 100, is_halted, |_| transfer.clone(), is_connected).unwrap();
            assert_eq!(
                (it.from.as_slice(), it.total_bytes),
                (&[name(old[0])][..], if matched == 0 { 100 } else { 0 })
            );
            (it.state(), it.problem)
        };
        let (copying, finishing) = (v1::MoveState::Copying, v1::MoveState::Finishing);
        assert_eq!(describe(0, false, None, None), (copying, String::new()));
        assert_eq!(describe(0, false, Some(failed()), None), (copying, "no space".into()));
        let is_down = |replica| format!("{} does not respond; start it", name(replica));
        assert_eq!(describe(0, false, Some(failed()), Some(added)), (copying, is_down(added)));
        assert_eq!(describe(5000, false, None, Some(old[2])), (finishing, is_down(old[2])));
        assert_eq!(describe(5000, false, None, Some(old[0])), (finishing, String::new()), "it leaves anyway");
        assert!(describe(0, true, None, None).1.contains("rushkvctl partition check"));
    }
}
