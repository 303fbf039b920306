//! Tests when group 0 lets the parent of a split remove the moved records.

use super::*;
use crate::placement::Tally;

const PARENT: PartitionId = PartitionId(0);
const CHILD: PartitionId = PartitionId(16);
const COPIED: Tally = Tally { keys: 2, bytes: 20, hash: 7 };
const OTHER: Tally = Tally { hash: 8, ..COPIED };
const FINISH: Command = Command::ControlMoves(MoveControl::FinishSplit(CHILD));

/// Applies a step, and returns the phase after it.
fn step(state: &mut State, command: SplitCommand) -> Option<SplitPhase> {
    apply(state, Command::Split(command)).unwrap();
    state.splits.get(&PARENT).map(|split| split.phase)
}

/// Returns a cluster with a split whose child has just opened.
fn comparing() -> State {
    let mut state = new_cluster(&["a"]);
    state.want_partitions(32).unwrap();
    let generation = state.partitions[&PARENT].generation;
    step(&mut state, SplitCommand::Begin { parent: PARENT, generation, bytes: 0 });
    step(&mut state, SplitCommand::Switch(CHILD));
    step(&mut state, SplitCommand::Opened(CHILD, COPIED));
    state
}

#[test]
fn cleaning_starts_only_after_equal_totals() {
    let mut state = comparing();
    assert_eq!(step(&mut state, SplitCommand::Done(CHILD)), Some(SplitPhase::Comparing { copied: COPIED }));
    assert_rejected(&mut state, FINISH, "no split into partition");
    assert_eq!(step(&mut state, SplitCommand::Compared(CHILD, COPIED)), Some(SplitPhase::Cleaning));
    assert_eq!(step(&mut state, SplitCommand::Compared(CHILD, OTHER)), Some(SplitPhase::Cleaning), "late");
    assert_eq!(step(&mut state, SplitCommand::Done(CHILD)), None);
    assert_rejected(&mut state, FINISH, "no split into partition");
}

#[test]
fn only_an_operator_ends_a_mismatch() {
    let mut state = comparing();
    let mismatch = Some(SplitPhase::Mismatch { copied: COPIED, found: OTHER });
    for command in [
        SplitCommand::Compared(CHILD, OTHER),
        SplitCommand::Compared(CHILD, COPIED),
        SplitCommand::Opened(CHILD, OTHER),
        SplitCommand::Done(CHILD),
    ] {
        assert_eq!(step(&mut state, command), mismatch);
    }
    apply(&mut state, FINISH).unwrap();
    assert_eq!(state.splits[&PARENT].phase, SplitPhase::Cleaning);
    assert_eq!(step(&mut state, SplitCommand::Done(CHILD)), None);
}

#[test]
fn a_repeated_command_does_not_end_the_next_mismatch() {
    let mut state = comparing();
    state.want_partitions(64).unwrap();
    step(&mut state, SplitCommand::Compared(CHILD, OTHER));
    apply(&mut state, FINISH).unwrap();
    step(&mut state, SplitCommand::Done(CHILD));

    let generation = state.partitions[&PARENT].generation;
    step(&mut state, SplitCommand::Begin { parent: PARENT, generation, bytes: 0 });
    let next = state.splits[&PARENT].child;
    step(&mut state, SplitCommand::Switch(next));
    step(&mut state, SplitCommand::Opened(next, COPIED));
    let phase = step(&mut state, SplitCommand::Compared(next, OTHER));
    assert_eq!(phase, Some(SplitPhase::Mismatch { copied: COPIED, found: OTHER }));
    assert_rejected(&mut state, FINISH, "no split into partition");
}

#[test]
fn a_recovery_skips_the_comparison_unless_it_has_failed() {
    for (found, phase) in [
        (None, SplitPhase::Recovering),
        (Some(COPIED), SplitPhase::Recovering),
        (Some(OTHER), SplitPhase::Recounting { copied: COPIED, found: OTHER }),
    ] {
        let mut state = comparing();
        if let Some(found) = found {
            step(&mut state, SplitCommand::Compared(CHILD, found));
        }
        state.recover_splits();
        assert_eq!(state.splits[&PARENT].phase, phase);
    }
}

#[test]
fn no_recovery_ends_a_mismatch() {
    let mut state = comparing();
    step(&mut state, SplitCommand::Compared(CHILD, OTHER));
    for _ in 0..2 {
        state.recover_splits();
        assert!(state.splits[&PARENT].mismatch(PARENT).is_some(), "health must still report it");
    }
    assert!(apply(&mut state, FINISH).unwrap_err().contains("still counting"));
    let mismatch = Some(SplitPhase::Mismatch { copied: COPIED, found: OTHER });
    assert_eq!(step(&mut state, SplitCommand::Compared(CHILD, COPIED)), mismatch);
}

#[test]
fn members_that_all_hold_all_data_need_one_partition_once_followers_serve_reads() {
    use rushkv_base::version::{VERSION_3, VERSION_4};
    let needed = |version, nodes: usize, gib: u64| {
        let members = ["a", "b", "c", "d", "e", "f"][..nodes].iter().map(|name| testing::member(name));
        State { version, ..testing::new_cluster(1, members) }.partitions_needed(gib << 30)
    };
    assert_eq!([1, 2, 3, 4, 6].map(|nodes| needed(VERSION_4, nodes, 0)), [1, 1, 1, 4, 8]);
    assert_eq!([4, 5, 20].map(|gib| needed(VERSION_4, 3, gib)), [1, 2, 8]);
    assert_eq!([2, 3].map(|nodes| needed(VERSION_3, nodes, 0)), [2, 4]);
    assert_eq!(
        State { version: VERSION_4, ..new_cluster(&["a"]) }.partitions_needed(0),
        16,
        "it never falls"
    );
}

#[test]
fn a_restore_divides_its_partitions_in_one_step() {
    let mut state =
        State { version: rushkv_base::version::VERSION_5, ..new_cluster(&["a", "b", "c", "d", "e"]) };
    let divide = |id, partitions| Command::Backup(BackupCommand::Divide { id, partitions });
    let open = state.clone();
    apply(&mut state, divide(1, 64)).unwrap();
    assert_eq!(state, open, "an open cluster may have keys");

    let restore = Restore { id: 1, point: "p".into(), ..Restore::default() };
    apply(&mut state, Command::Backup(BackupCommand::BeginRestore { restore, revision_base: 0 })).unwrap();
    let closed = state.clone();
    apply(&mut state, divide(2, 64)).unwrap();
    assert_eq!(state, closed, "another restore may have imported keys");

    apply(&mut state, divide(1, 64)).unwrap();
    let routing = state.routing().unwrap();
    assert!(routing.routes().iter().all(|route| route.last - route.first == u64::MAX / 64));
    assert!(state.partitions.len() == 64 && !state.is_splitting());
    // The old partitions have to log their smaller ranges.
    assert!(closed.partitions.iter().all(|(id, old)| state.partitions[id].generation > old.generation));
    for number in state.members.keys() {
        let led = state.partitions.values().filter(|it| it.replicas[0].node() == *number).count();
        assert!((12..=13).contains(&led), "{number} leads {led} partitions");
    }
    let divided = state.clone();
    apply(&mut state, divide(1, 64)).unwrap();
    assert_eq!(state, divided, "the command was repeated");
}
