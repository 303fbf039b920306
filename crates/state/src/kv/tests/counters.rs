//! Tests of additions, and of preconditions on the create revision.

use super::*;

fn add(delta: i64) -> Write {
    Write::new("k", Action::Add { delta, ttl_ms: None })
}

fn value(bench: &Bench) -> Bytes {
    get(&bench.keyspace(), b"k").unwrap().unwrap().value
}

#[test]
fn additions_change_the_number_in_the_value() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    for (index, (delta, sum)) in (1..).zip([(5, 5), (-7, -2), (0, -2), (i64::MAX, i64::MAX - 2)]) {
        let added = added(sum, index, index);
        assert_eq!(run(&mut bench, &mut machine, index, &[add(delta)]), [added]);
        assert_eq!(value(&bench), sum.to_string());
    }
    let overflow = Err(Rejection { current_version: 4, cause: Cause::Overflow });
    assert_eq!(run(&mut bench, &mut machine, 5, &[add(3), add(i64::MAX)]), [overflow, overflow]);
    assert_eq!(value(&bench), (i64::MAX - 2).to_string());
}

#[test]
fn nothing_is_added_to_a_value_that_is_not_a_number() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    let texts = ["", "-", "five", "5\n", " 5", "5.0", "0x5", "9223372036854775808"];
    for (index, text) in (1..).zip(texts) {
        let outcomes = run(&mut bench, &mut machine, index, &[put("k", text, Precondition::None), add(1)]);
        assert_eq!(
            outcomes[1],
            Err(Rejection { current_version: index, cause: Cause::NotANumber }),
            "{text:?}"
        );
        assert_eq!(value(&bench), text);
    }
    let outcomes = run(&mut bench, &mut machine, 20, &[put("k", "+07", Precondition::None), add(1)]);
    assert!(matches!(outcomes[1], Ok(Outcome { sum: Some(8), .. })), "{outcomes:?}");
}

#[test]
fn an_addition_keeps_the_expiry() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    let expiring = Write::new("k", Action::Put { value: "1".into(), ttl_ms: Some(50) });
    bench.time = Some(1000);
    run(&mut bench, &mut machine, 1, &[expiring]);
    bench.time = Some(1030);
    run(&mut bench, &mut machine, 2, &[add(1)]);
    assert_eq!(get(&bench.keyspace(), b"k").unwrap().unwrap().expiry, 20);
    assert!(expiry::is_indexed(&bench));
    bench.time = Some(1051);
    let outcomes = run(&mut bench, &mut machine, 3, &[add(1)]);
    assert_eq!(outcomes, [added(1, 1, 3)], "the key had expired");
    assert_eq!(get(&bench.keyspace(), b"k").unwrap().unwrap().expiry, 0);
}

#[test]
fn a_create_revision_identifies_a_key_until_it_is_deleted() {
    use Precondition::{Absent, CreateRevision, None};
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = Machine::new(true);
    bench.load(&mut machine, false);
    bench.apply(
        &mut machine,
        0,
        encode_command(&Command::Assign(Assignment { revision_base: 100, ..WHOLE })),
    );
    let mut run = |index, op| run(&mut bench, &mut machine, index, &[op]).remove(0);
    let refused = |current_version| Err(Rejection { current_version, cause: Cause::CreateRevision });
    assert_eq!(run(1, put("k", "first", Absent)), written(1, 101));
    assert_eq!(run(2, put("k", "again", None)), written(2, 102));
    assert_eq!(run(3, put("k", "x", CreateRevision(102))), refused(2));
    assert_eq!(run(4, put("k", "x", CreateRevision(101))), written(3, 104));
    assert_eq!(run(5, delete("k", CreateRevision(101))), found(true, 105));
    assert_eq!(run(6, put("k", "next", Absent)), written(1, 106));
    // A late release by the first holder of a lock.
    assert_eq!(run(7, delete("k", CreateRevision(101))), refused(1));
    assert_eq!(run(8, delete("k", CreateRevision(106))), found(true, 108));
    assert_eq!(run(9, delete("k", CreateRevision(106))), refused(0));
}
