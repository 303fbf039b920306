//! Tests the checker with small histories. With random histories, compares its results to those of an exhaustive
//! search.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::linearizability::{Verdict, search};
use super::model::State;
use super::*;

const BUDGET: u64 = 1_000_000;

fn operation(client: u32, times: (u64, u64), call: Call, answer: Answer) -> Operation {
    Operation { client, call, answer, invoked_ns: times.0, answered_ns: times.1 }
}

fn put(value: u64) -> Call {
    Call::Put { value, condition: Condition::None }
}

fn put_if(value: u64, condition: Condition) -> Call {
    Call::Put { value, condition }
}

const DELETE: Call = Call::Delete { condition: Condition::None };

fn written(version: u64, revision: u64) -> Answer {
    Answer::Written { version, revision }
}

fn found(value: u64, version: u64, revision: u64) -> Answer {
    Answer::Found { value, version, revision }
}

fn is_linearizable(operations: &[Operation]) -> bool {
    match search(operations, BUDGET) {
        Verdict::Linearizable => true,
        Verdict::Violated(_) => false,
        Verdict::Undecided => panic!("the budget was exhausted"),
    }
}

#[test]
fn checks_sequential_operations() {
    let valid = [
        operation(1, (0, 1), Call::Get, Answer::Missing),
        operation(1, (2, 3), put(7), written(1, 5)),
        operation(2, (4, 5), Call::Get, found(7, 1, 5)),
        operation(1, (6, 7), put_if(8, Condition::Absent), Answer::Refused { current_version: 1 }),
        operation(1, (8, 9), put_if(9, Condition::Version(1)), written(2, 8)),
        operation(1, (10, 11), DELETE, Answer::Deleted { existed: true, revision: 9 }),
        operation(1, (12, 13), DELETE, Answer::Deleted { existed: false, revision: 10 }),
        operation(1, (14, 15), put(10), written(1, 11)),
    ];
    assert!(is_linearizable(&valid));
    let is_violation = |at: usize, answer: Answer| {
        let mut operations = valid.to_vec();
        operations[at].answer = answer;
        !is_linearizable(&operations)
    };
    assert!(is_violation(2, Answer::Missing), "lost write");
    assert!(is_violation(2, found(9, 1, 5)), "value from the future");
    assert!(is_violation(2, found(7, 2, 5)), "wrong version");
    assert!(is_violation(2, found(7, 1, 6)), "wrong revision");
    assert!(is_violation(3, written(2, 6)), "ignored precondition");
    assert!(is_violation(3, Answer::Refused { current_version: 2 }));
    assert!(is_violation(4, written(3, 8)), "duplicate write");
    assert!(is_violation(4, written(2, 5)), "revision did not increase");
    assert!(is_violation(6, Answer::Deleted { existed: true, revision: 10 }));
    assert!(is_violation(7, written(3, 11)), "version not reset after a delete");
}

#[test]
fn overlapping_operations_may_take_effect_in_any_order() {
    let reads = |first: Answer, second: Answer| {
        is_linearizable(&[
            operation(1, (0, 1), put(1), written(1, 1)),
            operation(1, (2, 9), put(2), written(2, 2)),
            operation(2, (3, 4), Call::Get, first),
            operation(2, (5, 6), Call::Get, second),
        ])
    };
    assert!(reads(found(1, 1, 1), found(1, 1, 1)));
    assert!(reads(found(1, 1, 1), found(2, 2, 2)));
    assert!(reads(found(2, 2, 2), found(2, 2, 2)));
    assert!(!reads(found(2, 2, 2), found(1, 1, 1)), "stale read after a newer one");
    // One operation ends at the same time as the other one starts, so they may overlap.
    assert!(is_linearizable(&[
        operation(1, (0, 5), put(1), written(1, 1)),
        operation(2, (5, 6), Call::Get, Answer::Missing),
    ]));
}

#[test]
fn writes_with_unknown_outcome_may_take_effect_late_or_never() {
    let unknown = operation(1, (0, 1), put(1), Answer::Unknown);
    let is_valid_with =
        |rest: &[Operation]| is_linearizable(&[std::slice::from_ref(&unknown), rest].concat());
    assert!(is_valid_with(&[operation(2, (2, 3), Call::Get, Answer::Missing)]));
    assert!(is_valid_with(&[operation(2, (2, 3), Call::Get, found(1, 1, 9))]));
    let late = [
        operation(2, (2, 3), put(2), written(1, 1)),
        operation(2, (4, 5), Call::Get, found(2, 1, 1)),
        operation(2, (6, 7), Call::Get, found(1, 2, 2)),
    ];
    assert!(is_valid_with(&late), "the write may take effect much later");
    let twice =
        [operation(2, (8, 9), put(3), written(3, 3)), operation(2, (10, 11), Call::Get, found(1, 4, 4))];
    assert!(!is_valid_with(&[&late[..], &twice].concat()), "the write took effect twice");
    assert!(is_valid_with(&[operation(2, (2, 3), put(2), written(2, 7))]), "the write took no effect");
    assert!(!is_valid_with(&[operation(2, (2, 3), put(2), written(3, 7))]));
}

#[test]
fn records_may_expire_late_but_never_early() {
    let expiring = operation(1, (10, 20), Call::PutExpiring { value: 1, lives_ns: 100 }, written(1, 1));
    let touch = |answer| operation(1, (100, 101), Call::Touch { lives_ns: 100 }, answer);
    let touched = touch(Answer::Touched { existed: true, revision: 2 });
    let get = |at, answer| operation(2, (at, at + 1), Call::Get, answer);
    let is_valid = |rest: &[Operation]| is_linearizable(&[std::slice::from_ref(&expiring), rest].concat());
    assert!(!is_valid(&[get(108, Answer::Missing)]), "early");
    assert!(is_valid(&[get(109, Answer::Missing)]));
    assert!(is_valid(&[get(5000, found(1, 1, 1)), get(5002, Answer::Missing)]), "late");
    assert!(!is_valid(&[get(200, Answer::Missing), get(202, found(1, 1, 1))]), "the record came back");
    assert!(is_valid(&[get(200, Answer::Missing), operation(2, (202, 203), put(2), written(1, 2))]));
    assert!(is_valid(&[operation(2, (202, 203), put(2), written(1, 2))]), "nobody saw that it had expired");

    assert!(!is_valid(&[touched.clone(), get(198, Answer::Missing)]));
    assert!(is_valid(&[touched.clone(), get(150, found(1, 1, 1)), get(199, Answer::Missing)]));
    assert!(!is_valid(&[touched.clone(), get(150, found(1, 1, 2))]), "a touch keeps the revision");
    assert!(!is_valid(&[touch(Answer::Touched { existed: false, revision: 2 })]));
    assert!(is_valid(&[touch(Answer::Unknown), get(150, Answer::Missing)]), "the touch had no effect");
    assert!(is_valid(&[touch(Answer::Unknown), get(150, found(1, 1, 1))]));
    let (unknown, late) =
        (operation(2, (30, 31), put(2), Answer::Unknown), Answer::Touched { existed: true, revision: 5 });
    for (revision, expected) in [(1, false), (3, true)] {
        assert_eq!(is_valid(&[unknown.clone(), touch(late), get(150, found(2, 2, revision))]), expected);
    }
    let put_again = operation(2, (30, 31), put(2), written(2, 2));
    assert!(!is_valid(&[put_again, get(5000, Answer::Missing)]), "a put removes the expiry");
}

#[test]
fn additions_are_never_lost_or_repeated() {
    let add = |client, times, answer| operation(client, times, Call::Add { delta: 5 }, answer);
    let added = |value, version, revision| Answer::Added { value, version, revision };
    let get = |at, answer| operation(9, (at, at + 1), Call::Get, answer);
    let first = add(1, (0, 9), added(5, 1, 1));
    let is_valid = |rest: &[Operation]| is_linearizable(&[std::slice::from_ref(&first), rest].concat());
    let second = add(2, (1, 8), added(10, 2, 2));
    assert!(is_valid(&[second.clone(), get(20, found(10, 2, 2))]));
    assert!(!is_valid(&[second.clone(), get(20, found(5, 1, 1))]), "lost");
    assert!(!is_valid(&[add(2, (1, 8), added(5, 1, 2))]), "the same sum twice");
    assert!(is_valid(&[
        second.clone(),
        operation(3, (20, 21), DELETE, Answer::Deleted { existed: true, revision: 3 }),
        add(2, (22, 23), added(5, 1, 4))
    ]));

    let unknown = add(2, (1, 0), Answer::Unknown);
    assert!(is_valid(&[unknown.clone(), get(20, found(5, 1, 1)), get(30, found(10, 2, 2))]));
    assert!(!is_valid(&[unknown, get(20, found(15, 3, 3))]), "repeated");
}

#[test]
fn many_unknown_outcomes_do_not_multiply_the_states() {
    let mut operations: Vec<Operation> = (0..60)
        .map(|at| operation(at, (u64::from(at), 0), put(1000 + u64::from(at)), Answer::Unknown))
        .collect();
    operations.push(operation(99, (100, 101), put(1), written(31, 50)));
    operations.push(operation(99, (102, 103), Call::Get, found(1, 31, 50)));
    assert_eq!(search(&operations, 100_000), Verdict::Linearizable);
    operations.push(operation(99, (104, 105), put(2), written(63, 60)));
    assert!(
        matches!(search(&operations, 1_000_000), Verdict::Violated(_)),
        "there are too few writes for this version"
    );
    assert_eq!(search(&operations, 10), Verdict::Undecided);
}

/// The operations with an unknown outcome can take effect before any of the deletes without being observed, so there
/// are many possible orders. The search must still be fast.
#[test]
fn unobserved_writes_are_cheap() {
    let mut operations = Vec::new();
    for at in 0..3 {
        let condition = Condition::Version(1 + 3 * at);
        operations.push(operation(50, (at, 0), Call::Delete { condition }, Answer::Unknown));
        operations.push(operation(51, (at, 0), put_if(900 + at, condition), Answer::Unknown));
        operations.push(operation(52, (at, 0), put(800 + at), Answer::Unknown));
    }
    for round in 0..500 {
        let (time, revision) = (100 + 40 * round, 10 * round);
        for version in 1..=8 {
            let answer = written(version, revision + version);
            operations.push(operation(1, (time + 2 * version, time + 2 * version + 1), put(version), answer));
        }
        let deleted = Answer::Deleted { existed: true, revision: revision + 9 };
        operations.push(operation(1, (time + 20, time + 21), DELETE, deleted));
    }
    assert_eq!(search(&operations, 2_000_000), Verdict::Linearizable);
}

/// Both additions lead to the same value and version. Only the revision shows that the read saw the second one.
#[test]
fn a_read_may_belong_to_a_later_write_with_the_same_result() {
    let operations = [
        operation(1, (0, 0), Call::Add { delta: 1 }, Answer::Unknown),
        operation(2, (1, 0), Call::Add { delta: 1 }, Answer::Unknown),
        operation(3, (2, 9), DELETE, Answer::Deleted { existed: true, revision: 2 }),
        operation(4, (3, 8), Call::Get, found(1, 1, 3)),
    ];
    assert!(is_linearizable(&operations));
}

#[test]
fn violation_describes_the_operations() {
    let operations = vec![
        operation(1, (1_000_000, 2_500_000), put(7), written(1, 5)),
        operation(3, (2_000_000, 0), put_if(8, Condition::Version(1)), Answer::Unknown),
        operation(2, (3_000_000, 4_000_000), Call::Get, Answer::Missing),
    ];
    let valid = vec![operation(1, (0, 1), Call::Get, Answer::Missing)];
    let report = check(&BTreeMap::from([("a".to_string(), valid), ("b".to_string(), operations)]), BUDGET);
    assert_eq!((report.keys, report.operations, report.unknown), (2, 4, 1));
    assert!(!report.is_linearizable() && report.undecided.is_empty());
    insta::assert_snapshot!(report.violations[0].text, @r#"
    key "b": no order of operations explains
      [3.000 - 4.000 ms] client 2: get -> not found
    possible states before this response: a value that was never read, version 1, revision 5
    completed before:
      [1.000 - 2.500 ms] client 1: put 7 -> ok, version 1, revision 5
    in flight at the time:
      [2.000 ms -] client 3: put 8 if version is 1 -> outcome unknown
    "#);
}

/// Tries every order of the operations that their times allow. This is slow, but simple enough to be obviously correct.
fn is_linearizable_exhaustive(operations: &[Operation]) -> bool {
    fn has_valid_order(operations: &[Operation], taken: u32, state: State) -> bool {
        let open = |at: usize| taken >> at & 1 == 0;
        let is_known = |at: usize| operations[at].answer != Answer::Unknown;
        if (0..operations.len()).all(|at| !open(at) || !is_known(at)) {
            return true;
        }
        (0..operations.len()).filter(|at| open(*at)).any(|at| {
            let one = &operations[at];
            let precedes = |other: usize| {
                open(other) && is_known(other) && operations[other].answered_ns < one.invoked_ns
            };
            let next = state.after(one.call, one.answer);
            !(0..operations.len()).any(precedes)
                && next.is_some_and(|next| has_valid_order(operations, taken | 1 << at, next))
        })
    }
    has_valid_order(operations, 0, State::default())
}

/// A counter has no puts, because additions would force the search to distinguish every put.
fn any_call(is_counter: bool) -> impl Strategy<Value = Call> {
    let condition = prop_oneof![
        3 => Just(Condition::None),
        1 => Just(Condition::Absent),
        2 => (1u64..3).prop_map(Condition::Version),
    ];
    let write = match is_counter {
        true => (1u64..3).prop_map(|delta| Call::Add { delta }).boxed(),
        false => condition.clone().prop_map(|condition| Call::Put { value: 0, condition }).boxed(),
    };
    prop_oneof![Just(Call::Get), write, condition.prop_map(|condition| Call::Delete { condition })]
}

/// Simulates a store without failures. Each request takes effect at some time between its invocation and its response.
/// Some responses are lost.
fn real_history(calls: &[(Call, u64, u64, u64, bool)]) -> Vec<Operation> {
    let mut order: Vec<usize> = (0..calls.len()).collect();
    order.sort_by_key(|at| calls[*at].1 + calls[*at].2);
    let mut operations: Vec<Option<Operation>> = vec![None; calls.len()];
    let mut state = State::default();
    for (revision, at) in order.into_iter().enumerate() {
        let (call, invoked, until, more, response_lost) = calls[at];
        let call = match call {
            Call::Put { condition, .. } => Call::Put { value: at as u64 + 1, condition },
            other => other,
        };
        let version = state.record.map_or(0, |record| record.version);
        let revision = revision as u64 + 1;
        let delta = if let Call::Add { delta } = call { delta } else { 0 };
        let sum = state.record.map_or(0, |record| record.value) + delta;
        let candidates = [
            state.record.map_or(Answer::Missing, |record| {
                found(record.value, record.version, record.revision.unwrap())
            }),
            Answer::Refused { current_version: version },
            written(version + 1, revision),
            Answer::Deleted { existed: version > 0, revision },
            Answer::Added { value: sum, version: version + 1, revision },
        ];
        let fits = |answer: &&Answer| state.after(call, **answer).is_some();
        let answer = *candidates.iter().find(fits).unwrap();
        state = state.after(call, answer).unwrap();
        let answer = if response_lost && call != Call::Get { Answer::Unknown } else { answer };
        let times = (invoked, invoked + until + more);
        operations[at] = Some(operation(at as u32, times, call, answer));
    }
    operations.into_iter().map(Option::unwrap).collect()
}

fn any_calls(count: usize) -> impl Strategy<Value = Vec<(Call, u64, u64, u64, bool)>> {
    any::<bool>().prop_flat_map(move |is_counter| {
        let one = (any_call(is_counter), 0..5 * count as u64, 0u64..10, 0u64..10, prop::bool::weighted(0.2));
        prop::collection::vec(one, 1..count)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn accepts_histories_of_a_correct_store(calls in any_calls(60)) {
        prop_assert!(is_linearizable(&real_history(&calls)));
    }

    #[test]
    fn agrees_with_the_exhaustive_search(
        calls in any_calls(8),
        at: prop::sample::Index,
        wrong in prop_oneof![
            Just(Answer::Missing),
            (0u64..8, 1u64..3, 0u64..8).prop_map(|(value, version, revision)| found(value, version, revision)),
            (1u64..4, 0u64..8).prop_map(|(version, revision)| written(version, revision)),
            (any::<bool>(), 0u64..8).prop_map(|(existed, revision)| Answer::Deleted { existed, revision }),
            (0u64..3).prop_map(|current_version| Answer::Refused { current_version }),
            (0u64..8, 1u64..4, 0u64..8)
                .prop_map(|(value, version, revision)| Answer::Added { value, version, revision }),
        ],
    ) {
        let mut operations = real_history(&calls);
        let at = at.index(operations.len());
        operations[at].answer = wrong;
        prop_assert_eq!(is_linearizable(&operations), is_linearizable_exhaustive(&operations), "{:?}", operations);
    }
}
