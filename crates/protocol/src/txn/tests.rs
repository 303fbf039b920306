//! Tests the meaning of transactions, on records in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use crate::Precondition;
use crate::error::Reason;
use crate::limits::{TXN_READS_MAX, VALUE_BYTES_MAX};
use crate::write::effect::{self, Moment};

const BASE: u64 = 100;

#[derive(Debug, Clone, Default)]
struct Store {
    records: BTreeMap<Bytes, effect::Record>,
    index: u64,
    now: u64,
}

impl Store {
    fn run(&mut self, txn: Txn) -> Result<TxnOutcome> {
        txn.check()?;
        assert_eq!(Txn::from_wire(txn.to_wire(None)), Ok((txn.clone(), None)));
        self.index += 1;
        let at = Moment { revision: BASE + self.index, now: self.now, etag_seed: 0 };
        Ok(txn.outcome(txn.evaluate(&mut self.records, at, |_, _| Ok(()))?.0).unwrap())
    }

    fn write(&mut self, write: Write) -> u64 {
        self.run(Txn::default().then(write)).unwrap().revision
    }

    fn holds(&mut self, condition: Condition) -> bool {
        self.run(Txn::default().when(condition)).unwrap().succeeded
    }
}

fn scan(prefix: &'static str) -> Op {
    Op::Scan { keys: Keys::prefix(prefix), limit: 0, keys_only: false, reverse: false }
}

#[test]
fn conditions_treat_missing_and_expired_keys_alike() {
    let (mut store, key) = (Store::default(), || Bytes::from("k"));
    let present = [
        Condition::Exists(key()),
        Condition::Value(key(), "".into()),
        Condition::Version(key(), 1),
        Condition::CreateRevision(key(), BASE + 1),
        Condition::ModRevision(key(), BASE + 1),
        Condition::Etag(key(), Etag::of_write(0, BASE + 1, 0)),
    ];
    let missing = [Condition::Absent(key()), Condition::Version(key(), 0), Condition::ModRevision(key(), 0)];
    store.write(Write::put(key(), ""));
    store.write(Write::touch(key(), Duration::from_millis(5)));
    for (mut store, exists) in
        [(store.clone(), true), (Store { now: 6, ..store }, false), (Store::default(), false)]
    {
        assert!(present.iter().all(|it| store.holds(it.clone()) == exists), "{store:?}");
        assert!(missing.iter().all(|it| store.holds(it.clone()) != exists), "{store:?}");
    }
}

#[test]
fn any_change_under_a_prefix_fails_its_condition() {
    let mut store = Store::default();
    let revision = store.write(Write::put("{t}/1", "v"));
    let unchanged = Condition::Unchanged { keys: Keys::prefix("{t}/"), count: 1, revision };
    let (delete, create) = (Write::delete("{t}/1"), Write::put("{t}/2", "v"));
    for (writes, holds) in [
        (vec![Write::put("{t}0", "v")], true),
        (vec![Write::touch("{t}/1", Duration::from_secs(1)), Write::persist("{t}/1")], true),
        (vec![Write::put("{t}/1", "v")], false),
        (vec![delete.clone()], false),
        (vec![create.clone()], false),
        (vec![delete, create], false),
    ] {
        let mut store = store.clone();
        for write in writes {
            store.write(write);
        }
        assert_eq!(store.holds(unchanged.clone()), holds, "{store:?}");
    }
}

#[test]
fn operations_see_earlier_ones_and_may_repeat_a_key() {
    let txn = Txn::default().then(Write::put("{t}n", "1")).then(Write::add("{t}n", 2)).then(scan("{t}"));
    let results = Store::default().run(txn).unwrap().results.unwrap();
    let [_, OpResult::Write(added), OpResult::Scan(found)] = &results[..] else { panic!("{results:?}") };
    assert_eq!((added.sum, &found[0].value[..], found[0].version), (Some(3), &b"3"[..], 2));
}

#[test]
fn a_key_that_is_created_twice_gets_two_etags() {
    let txn = Txn::default().then(Write::put("k", "a")).then(Write::delete("k")).then(Write::put("k", "b"));
    let results = Store::default().run(txn).unwrap().results.unwrap();
    let [OpResult::Write(first), _, OpResult::Write(second)] = &results[..] else { panic!("{results:?}") };
    assert_eq!((first.version, first.revision), (second.version, second.revision));
    assert_ne!(first.etag, second.etag);
}

#[test]
fn a_failed_operation_undoes_the_earlier_ones() {
    let mut store = Store::default();
    store.write(Write::put("{t}old", "v"));
    store.write(Write::put("{t}large", vec![b'x'; VALUE_BYTES_MAX]));
    for number in 0..=TXN_READS_MAX {
        store.write(Write::put(format!("{{t}}many/{number}"), ""));
    }
    let before = store.records.clone();
    for (op, reason) in [
        (Write::add("{t}large", 1).into(), Reason::PreconditionFailed),
        (Write::put("{t}new", "").only_if(Precondition::Absent).into(), Reason::PreconditionFailed),
        (Op::Get("{t}large".into()), Reason::TooLarge),
        (Write::persist("{t}large").into(), Reason::TooLarge),
        (scan("{t}many/"), Reason::TooLarge),
    ] {
        let mut txn = Txn::default().then(Write::put("{t}new", "v")).then(Write::delete("{t}old"));
        txn.then.extend(vec![op; 3]);
        assert_eq!(store.run(txn).unwrap_err().reason, reason);
        assert!(store.records == before);
    }
}

#[test]
fn a_range_needs_a_whole_tag_in_both_branches() {
    let with = |op: Op| Txn::default().then(Write::put("t", "")).otherwise(op).check();
    for op in [Op::Get("x{t}y".into()), Op::Get("u".into()), scan("{t}"), scan("{u}")] {
        assert_eq!(with(op), Ok(()));
    }
    for op in [scan("t"), scan("{t"), scan("")] {
        assert!(with(op).unwrap_err().message.contains(", as in app/{"));
    }
    Txn::default().check().unwrap_err();
}

#[test]
fn tags_are_limited_and_keys_are_not() {
    let with = |tags: usize| {
        let get = |number: usize| Op::Get(format!("{{{}}}{number}", number % tags).into());
        Txn { then: (0..1000).map(get).collect(), ..Txn::default() }
    };
    assert_eq!(with(TXN_TAGS_MAX).check(), Ok(()));
    assert_eq!(with(TXN_TAGS_MAX).tags().last(), Some(&hash(&with(TXN_TAGS_MAX).key())));
    let error = with(TXN_TAGS_MAX + 1).check().unwrap_err();
    assert_eq!(error.reason, Reason::TooLarge);
    assert!(error.message.contains("129 tags; the limit is 128; use fewer keys"), "{error}");
}

#[test]
fn both_branches_start_from_the_same_records_and_leave_them() {
    let mut store = Store::default();
    store.write(Write::put("n", "1"));
    let before = store.records.clone();
    let txn = Txn::default().then(Write::add("n", 10)).otherwise(Write::add("n", 100));
    let branches = txn.evaluate_both(&mut store.records, Moment::default());
    let value =
        |branch: Result<super::effect::Branch>| branch.unwrap().changed[&b"n"[..]].clone().unwrap().value;
    assert_eq!([value(branches.then), value(branches.otherwise)], ["11", "101"]);
    assert_eq!(store.records, before);
}

#[test]
fn single_steps_set_keep_and_remove_a_time_to_live() {
    let (mut store, add) = (Store::default(), Write::add_with("n", 1, Some(Duration::from_millis(10))));
    for (now, write, value, expiry) in [
        (0, add.clone(), "1", 10),
        (5, add.clone(), "2", 10),
        (6, Write::put_keeping_ttl("n", "7"), "7", 10),
        (11, add.clone(), "1", 21),
        (12, Write::persist("n"), "1", 0),
        (99, add, "2", 0),
    ] {
        store.now = now;
        store.write(write);
        let record = &store.records[&b"n"[..]];
        assert_eq!((&record.value[..], record.expiry), (value.as_bytes(), expiry), "at {now}");
    }
}
