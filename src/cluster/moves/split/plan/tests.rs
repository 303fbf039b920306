//! Tests the decisions of splits as tables. The simulation tests how they are carried out.

use super::*;

const CHILD: PartitionId = PartitionId(2);
const COPIED: Tally = Tally { keys: 2, bytes: 20, hash: 7 };
const FOUND: Tally = Tally { keys: 3, bytes: 30, hash: 9 };

const FREE: Obstacles = Obstacles { is_paused: false, lacks_space: false, lacks_replica: false };
const PAUSED: Obstacles = Obstacles { is_paused: true, ..FREE };
const NO_SPACE: Obstacles = Obstacles { lacks_space: true, ..FREE };
const NO_REPLICA: Obstacles = Obstacles { lacks_replica: true, ..FREE };
const ALL: Obstacles = Obstacles { is_paused: true, lacks_space: true, lacks_replica: true };

fn split(phase: SplitPhase) -> Split {
    Split { child: CHILD, last: u64::MAX, bytes: 0, phase }
}

fn record(value: &'static str) -> Record {
    crate::kv::testing::first_record(value.into())
}

#[test]
fn pages_wait_for_the_rate_and_for_obstacles_only_before_the_switch() {
    use ChildStep::{ReadChanges, ReadPage, Wait};
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let current = LastRead::Current(start);
    // The columns are the stage, the last read, the obstacles, when a page is due, the time, and the step.
    let cases = [
        (Stage::Copying, LastRead::Behind, FREE, 0, 0, ReadPage),
        (Stage::Copying, current, NO_REPLICA, 0, 0, ReadPage),
        (Stage::Copying, current, FREE, 20, 5, Wait(at(20))),
        (Stage::Copying, current, FREE, 900, 5, Wait(at(50))),
        (Stage::Copying, current, FREE, 900, 50, ReadChanges),
        (Stage::Copying, LastRead::Behind, FREE, 900, 5, ReadChanges),
        (Stage::Copying, current, PAUSED, 0, 5, Wait(at(50))),
        (Stage::Copying, current, NO_SPACE, 0, 5, Wait(at(50))),
        (Stage::Copying, current, PAUSED, 0, 50, ReadChanges),
        (Stage::Copying, LastRead::HandedOver(9), ALL, 900, 5, ReadPage),
        (Stage::Switching, current, ALL, 900, 5, ReadPage),
        (Stage::Switching, LastRead::HandedOver(9), FREE, 900, 5, ReadPage),
    ];
    for cursor in [Cursor::Start, Cursor::Copying { revision: 3, next_key: "m".into() }] {
        for (row, (stage, last_read, obstacles, page_ms, now_ms, step)) in cases.into_iter().enumerate() {
            let child = Child { stage, cursor: cursor.clone(), last_read, page_at: at(page_ms) };
            assert_eq!(decide_child(&child, obstacles, at(now_ms)), step, "row {row}");
            assert_eq!(child.needs_space(), stage == Stage::Copying);
        }
    }
}

#[test]
fn a_child_switches_when_it_is_current_and_opens_after_the_handover() {
    use ChildStep::{Open, ReadChanges, Switch, Wait};
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let current = LastRead::Current(start);
    let cases = [
        (Stage::Copying, LastRead::Behind, FREE, 5, ReadChanges),
        (Stage::Copying, current, FREE, 5, Switch),
        (Stage::Copying, current, PAUSED, 5, Wait(at(50))),
        (Stage::Copying, current, NO_REPLICA, 5, Wait(at(50))),
        (Stage::Copying, current, NO_REPLICA, 50, ReadChanges),
        (Stage::Copying, LastRead::HandedOver(9), FREE, 5, Open(9)),
        (Stage::Switching, LastRead::Behind, ALL, 5, ReadChanges),
        (Stage::Switching, current, FREE, 5, Wait(at(10))),
        (Stage::Switching, current, ALL, 10, ReadChanges),
        (Stage::Switching, LastRead::HandedOver(9), ALL, 5, Open(9)),
    ];
    for (row, (stage, last_read, obstacles, now_ms, step)) in cases.into_iter().enumerate() {
        let child = Child { stage, cursor: Cursor::Following { revision: 9 }, last_read, page_at: start };
        assert_eq!(decide_child(&child, obstacles, at(now_ms)), step, "row {row}");
        assert!(!child.needs_space());
    }
}

#[test]
fn a_parent_adjusts_its_totals_and_counts_before_it_removes() {
    use ParentStep::{AdjustTotals, Count, Nothing, Remove, Report};
    use SplitPhase::{Cleaning, Recovering};
    let comparing = SplitPhase::Comparing { copied: COPIED };
    let counting = Progress::Counting { next_key: "m".into(), found: FOUND };
    let removing = Progress::Removing { next_key: "m".into() };
    let compared = |found| Report(SplitCommand::Compared(CHILD, found));
    // The last column says whether a pause delays the step.
    for (phase, progress, step, can_pause) in [
        (comparing, None, AdjustTotals(COPIED), false),
        (comparing, Some(counting), Count { start: "m".into(), found: FOUND }, true),
        (comparing, Some(Progress::Counted(FOUND)), compared(FOUND), false),
        (comparing, Some(removing.clone()), compared(Tally::default()), false),
        (Cleaning, Some(Progress::Counted(FOUND)), Remove { start: Bytes::new() }, true),
        (Cleaning, Some(removing.clone()), Remove { start: "m".into() }, true),
        (Cleaning, Some(Progress::Removed), Report(SplitCommand::Done(CHILD)), false),
        (Recovering, None, Remove { start: Bytes::new() }, true),
        (Recovering, Some(removing), Remove { start: "m".into() }, true),
        (Recovering, Some(Progress::Removed), Report(SplitCommand::Done(CHILD)), false),
    ] {
        assert_eq!(decide_parent(&split(phase), progress.as_ref(), false), step);
        let paused = decide_parent(&split(phase), progress.as_ref(), true);
        assert_eq!(paused, if can_pause { Nothing } else { step });
    }
}

#[test]
fn a_parent_removes_nothing_until_group_0_allows_it() {
    let mismatch = SplitPhase::Mismatch { copied: COPIED, found: FOUND };
    for progress in [
        None,
        Some(Progress::Counting { next_key: "m".into(), found: COPIED }),
        Some(Progress::Counted(COPIED)),
        Some(Progress::Removing { next_key: "m".into() }),
        Some(Progress::Removed),
    ] {
        let step = |phase| decide_parent(&split(phase), progress.as_ref(), false);
        assert_eq!(step(SplitPhase::Copying), ParentStep::Nothing);
        assert_eq!(step(SplitPhase::Switching), ParentStep::Nothing);
        assert!(!matches!(step(SplitPhase::Comparing { copied: COPIED }), ParentStep::Remove { .. }));
        assert_eq!(step(mismatch), ParentStep::AwaitOperator);
    }
}

#[test]
fn a_child_that_was_open_before_a_recovery_copies_again_only_before_the_switch() {
    let assignment = |generation, is_open| Assignment {
        first: 1 << 63,
        last: u64::MAX,
        generation,
        revision_base: 0,
        etag_seed: 0,
        is_open,
        child: None,
    };
    for (known, phase, expected) in [
        (assignment(5, false), SplitPhase::Copying, false),
        (assignment(5, false), SplitPhase::Switching, false),
        (assignment(6, true), SplitPhase::Copying, true),
        (assignment(6, true), SplitPhase::Switching, true),
        (assignment(2, true), SplitPhase::Copying, false),
        (assignment(2, true), SplitPhase::Switching, true),
    ] {
        assert_eq!(has_opened(known, assignment(5, false), phase), expected, "{known:?} {phase:?}");
    }
}

#[test]
fn a_page_replaces_an_earlier_pass_with_few_writes() {
    let stored = ["changed", "deleted", "gone", "same"].map(|key| (Bytes::from(key), record("old")));
    let mut incoming = Changed::from([
        ("changed".into(), Some(record("new"))),
        ("deleted".into(), None),
        ("new".into(), Some(record("new"))),
        ("same".into(), Some(record("old"))),
    ]);
    assert_eq!(reconcile(stored.to_vec(), &mut incoming), Changed::from([("gone".into(), None)]));
    assert_eq!(incoming.into_keys().collect::<Vec<_>>(), ["changed", "deleted", "new"]);
}

#[test]
fn imports_keep_the_limits_of_a_batch() {
    for (count, value_bytes, full_sizes, last_size) in [
        (0, 0, vec![], 0),
        (BATCH_OPERATIONS_MAX, 0, vec![], BATCH_OPERATIONS_MAX),
        (BATCH_OPERATIONS_MAX + 1, 0, vec![BATCH_OPERATIONS_MAX], 1),
        (5, IMPORT_BYTES / 2, vec![2, 2], 1),
    ] {
        let record = Record { value: vec![0; value_bytes].into(), ..record("") };
        let records = (0..count).map(|number| (number.to_string().into(), Some(record.clone())));
        let (full, last) = divide(records.collect());
        assert_eq!(full.iter().map(Changed::len).collect::<Vec<_>>(), full_sizes);
        assert_eq!(last.len(), last_size);
    }
}

#[test]
fn totals_notice_another_value_of_the_same_size() {
    let of = |value| tally(&[("a".into(), record("1")), ("b".into(), record(value))]);
    assert_eq!((of("2").keys, of("2").bytes), (2, 4));
    assert_ne!(of("2"), of("3"));
    assert_eq!(of("2").minus(tally(&[("a".into(), record("1"))])), tally(&[("b".into(), record("2"))]));
}

#[test]
fn a_split_leaves_room_for_the_older_ones_on_its_nodes() {
    let need = |child, nodes: [u32; 2], bytes| Need {
        child: PartitionId(child),
        nodes: nodes.map(NodeId).into(),
        bytes,
    };
    let needs = [need(4, [1, 2], 100), need(5, [2, 3], 20), need(6, [1, 2], 3)];
    for (child, node, expected) in [(4, 2, 0), (5, 2, 100), (5, 3, 0), (6, 1, 100), (6, 2, 120)] {
        assert_eq!(promised(&needs, PartitionId(child), NodeId(node)), expected, "{child} on {node}");
    }
}
