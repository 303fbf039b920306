//! Tests of the state machine for data partitions: outcomes of writes, replays, consistency checks and halts.

mod counters;
mod etags;
mod expiry;
mod salvage;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use rushkv_raft::ProposeError;
use rushkv_raft::testing::{Bench, StoredReplica};
use rushkv_storage::{Kind, Order};
use tokio::time::{Instant, sleep};

use super::testing::computed_hash;
use super::*;

fn put(key: &str, value: &str, precondition: Precondition) -> Write {
    Write::put(Bytes::copy_from_slice(key.as_bytes()), Bytes::copy_from_slice(value.as_bytes()))
        .only_if(precondition)
}

fn delete(key: &str, precondition: Precondition) -> Write {
    Write::delete(Bytes::copy_from_slice(key.as_bytes())).only_if(precondition)
}

type Applied = Result<Outcome, Rejection>;

fn written(version: u64, revision: u64) -> Applied {
    let mut outcome = Outcome::default();
    outcome.revision = revision;
    outcome.existed = version > 1;
    outcome.version = version;
    Ok(outcome)
}

fn added(sum: i64, version: u64, revision: u64) -> Applied {
    let mut outcome = written(version, revision)?;
    outcome.sum = Some(sum);
    Ok(outcome)
}

/// Returns the outcome of a delete or a touch.
fn found(existed: bool, revision: u64) -> Applied {
    let mut outcome = Outcome::default();
    outcome.revision = revision;
    outcome.existed = existed;
    Ok(outcome)
}

fn refused(current_version: u64) -> Applied {
    Err(Rejection { current_version, cause: Cause::Version })
}

/// An assignment of the whole hash space.
pub(super) const WHOLE: Assignment = Assignment {
    first: 0,
    last: u64::MAX,
    generation: 1,
    revision_base: 0,
    etag_seed: 0,
    is_open: true,
    child: None,
};

/// Returns a state machine without records, to which the whole hash space is assigned.
pub(super) fn assigned_machine(bench: &mut Bench, recovers_prefix: bool) -> Machine {
    let mut machine = Machine::new(recovers_prefix);
    bench.load(&mut machine, false);
    bench.apply(&mut machine, 0, encode_command(&Command::Assign(WHOLE)));
    machine
}

/// Returns the outcomes without their ETags, which have tests of their own.
fn run(bench: &mut Bench, machine: &mut Machine, index: u64, ops: &[Write]) -> Vec<Applied> {
    let mut outcomes = run_with_etags(bench, machine, index, ops);
    for outcome in outcomes.iter_mut().flatten() {
        outcome.etag = None;
    }
    outcomes
}

fn run_with_etags(bench: &mut Bench, machine: &mut Machine, index: u64, ops: &[Write]) -> Vec<Applied> {
    match decode_response(&bench.apply(machine, index, encode_command(&Command::Writes(ops.to_vec()))))
        .unwrap()
    {
        Response::Outcomes(outcomes) => outcomes,
        refused => panic!("{refused:?}"),
    }
}

#[test]
fn versions_revisions_and_preconditions() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    let mut run = |index, op| run(&mut bench, &mut machine, index, &[op]).remove(0);
    use Precondition::{Absent, None, Version};
    assert_eq!(run(5, put("k", "a", None)), written(1, 5));
    assert_eq!(run(6, put("k", "b", None)), written(2, 6));
    assert_eq!(run(7, put("k", "c", Absent)), refused(2));
    assert_eq!(run(8, put("k", "c", Version(1))), refused(2));
    assert_eq!(run(9, put("k", "c", Version(2))), written(3, 9));
    assert_eq!(run(10, delete("k", Version(1))), refused(3));
    assert_eq!(run(11, delete("k", Version(3))), found(true, 11));
    assert_eq!(run(12, delete("k", None)), found(false, 12));
    assert_eq!(run(13, put("k", "d", Version(3))), refused(0));
    assert_eq!(run(14, put("k", "e", Absent)), written(1, 14));
    let record = get(&bench.keyspace(), b"k").unwrap().unwrap();
    assert_eq!((record.version, record.create_revision, record.mod_revision), (1, 14, 14));
    assert_eq!(record.value, "e");
    assert_eq!((machine.totals().keys(), machine.totals().bytes()), (1, 2));
}

#[test]
fn a_transaction_has_no_effect_at_another_index() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, false);
    run(&mut bench, &mut machine, 1, &[put("k", "a", Precondition::None)]);
    let records = [("k".into(), None)].into();
    let delete = encode_command(&Command::Decided(Decided {
        checksum: 0,
        index: 3,
        decision: None,
        records,
        reply: "reply".into(),
    }));
    for (index, expected, keys) in [(2, Response::Misplaced, 1), (3, Response::Decided("reply".into()), 0)] {
        assert_eq!(decode_response(&bench.apply(&mut machine, index, delete.clone())).unwrap(), expected);
        assert_eq!(machine.totals().keys(), keys);
    }
}

#[test]
fn operations_of_one_command_see_each_other() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, false);
    let ops = [
        put("k", "a", Precondition::Absent),
        put("k", "b", Precondition::Version(1)),
        delete("k", Precondition::Version(2)),
        put("k", "c", Precondition::Absent),
    ];
    let outcomes = run(&mut bench, &mut machine, 3, &ops);
    assert_eq!(outcomes[3], written(1, 3));
    assert_eq!(get(&bench.keyspace(), b"k").unwrap().unwrap().value, "c");
}

#[test]
fn tombstones_are_invisible_and_deleted_after_a_checkpoint() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, false);
    run(&mut bench, &mut machine, 1, &[put("a", "1", Precondition::None), put("b", "2", Precondition::None)]);
    run(&mut bench, &mut machine, 2, &[delete("a", Precondition::None)]);
    assert_eq!(get(&bench.keyspace(), b"a").unwrap(), None);
    let keys = |bench: &Bench| {
        let view = bench.keyspace().view().unwrap();
        let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
        view.scan(all, Order::Ascending).count()
    };
    assert_eq!(keys(&bench), 4, "b, the tombstone of a, the totals and the assignment");
    bench.checkpoint(&mut machine, 1);
    assert_eq!(keys(&bench), 4, "a replay would need the tombstone");
    bench.checkpoint(&mut machine, 2);
    assert_eq!(keys(&bench), 3, "the tombstone is deleted without another command");
    rushkv_raft::Machine::checkpointed(&mut machine, 2);
    run(&mut bench, &mut machine, 3, &[put("b", "3", Precondition::None), delete("b", Precondition::None)]);
    rushkv_raft::Machine::checkpointed(&mut machine, 3);
    run(&mut bench, &mut machine, 4, &[put("b", "4", Precondition::None)]);
    assert_eq!(keys(&bench), 3);
    let view = bench.keyspace().view().unwrap();
    assert_eq!(all_records(&view).unwrap().len(), 1);
}

fn any_op() -> impl Strategy<Value = Write> {
    let key = prop_oneof![Just("a"), Just("b"), Just("c")];
    let precondition = prop_oneof![
        3 => Just(Precondition::None),
        2 => (1u64..4).prop_map(Precondition::Version),
        1 => Just(Precondition::Absent),
        1 => (1u64..10).prop_map(Precondition::CreateRevision),
    ];
    (key, 0..100i64, precondition, 0..9u8, 1..60u64).prop_map(|(key, number, precondition, kind, ttl_ms)| {
        let key = Bytes::from_static(key.as_bytes());
        let value = Bytes::from(number.to_string());
        match kind {
            0..3 => Write::put(key, value).only_if(precondition),
            3 | 4 => Write::new(key, Action::Put { value, ttl_ms: (ttl_ms > 0).then_some(ttl_ms) })
                .only_if(precondition),
            5 => Write::new(key, Action::Touch { ttl_ms }).only_if(precondition),
            6 => Write::new(key, Action::Add { delta: number, ttl_ms: None }).only_if(precondition),
            _ => Write::delete(key).only_if(precondition),
        }
    })
}

/// Returns the stamp of the entry at `index` in random logs. The stamps are so far apart that some records expire after
/// a few entries.
fn time_at(index: u64) -> Option<u64> {
    Some(10 * index)
}

#[test]
fn a_sealed_partition_rejects_writes_and_reports_earlier_ones() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    let op = encode_command(&Command::Writes(vec![put("a", "1", Precondition::None)]));
    let written = |answer: Bytes| decode_response(&answer).unwrap() != Response::WasWritten(false);
    run(&mut bench, &mut machine, 1, &[delete("a", Precondition::None)]);
    assert!(
        !written(bench.apply(&mut machine, 2, encode_command(&Command::Seal))),
        "deleting an absent key is not a write"
    );
    assert_eq!(decode_response(&bench.apply(&mut machine, 3, op.clone())).unwrap(), Response::Sealed);
    // The partition is still sealed after a restart, with or without a replay.
    for replay in [false, true] {
        let mut machine = Machine::new(true);
        bench.load(&mut machine, replay);
        assert!(!written(bench.apply(&mut machine, 4, encode_command(&Command::Seal))));
        assert_eq!(decode_response(&bench.apply(&mut machine, 5, op.clone())).unwrap(), Response::Sealed);
        assert!(!machine.totals().is_written());
    }
    let mut machine = Machine::new(true);
    bench.load(&mut machine, false);
    assert_eq!(get(&bench.keyspace(), b"a").unwrap(), None);
    bench.apply(&mut machine, 6, encode_command(&Command::Unseal));
    run(&mut bench, &mut machine, 7, &[put("a", "1", Precondition::None)]);
    run(&mut bench, &mut machine, 8, &[delete("a", Precondition::None)]);
    assert!(machine.totals().is_written());
    bench.load(&mut machine, false);
    assert!(machine.totals().is_written(), "deleted records count, too");
    assert!(written(bench.apply(&mut machine, 9, encode_command(&Command::Seal))));
}

/// Generates assignments of the lower half, the upper half or all of the hash space. Key `a` is in the upper half, and
/// keys `b` and `c` are in the lower half.
fn any_assignment() -> impl Strategy<Value = Assignment> {
    let range = prop_oneof![Just((0, u64::MAX)), Just((0, u64::MAX / 2)), Just((1 << 63, u64::MAX))];
    (range, 2u64..8).prop_map(|((first, last), generation)| Assignment {
        first,
        last,
        generation,
        revision_base: generation * 10,
        etag_seed: 0,
        is_open: true,
        child: None,
    })
}

#[test]
fn a_partition_rejects_keys_that_it_does_not_hold() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = Machine::new(true);
    bench.load(&mut machine, false);
    let totals = machine.totals();
    let mut apply = |index, command| decode_response(&bench.apply(&mut machine, index, command)).unwrap();
    let write = |keys: &[&str]| {
        encode_command(&Command::Writes(
            keys.iter().map(|key| put(key, "1", Precondition::None)).collect::<Vec<Write>>().to_vec(),
        ))
    };
    assert_eq!(apply(1, write(&["a"])), Response::Moved, "no range is assigned yet");
    apply(2, encode_command(&Command::Assign(Assignment { revision_base: 100, ..WHOLE })));
    assert!(matches!(apply(3, write(&["a", "b"])), Response::Outcomes(_)));
    let lower = Assignment { last: u64::MAX / 2, generation: 2, ..WHOLE };
    apply(4, encode_command(&Command::Assign(lower)));
    assert_eq!(apply(5, write(&["b", "a"])), Response::Moved, "all or nothing");
    let Response::Outcomes(outcomes) = apply(6, write(&["b"])) else { panic!("the key is held") };
    assert_eq!(outcomes[0].map(|outcome| (outcome.version, outcome.revision)), Ok((2, 106)));
    apply(7, encode_command(&Command::Assign(WHOLE)));
    assert_eq!(apply(8, write(&["a"])), Response::Moved, "an older assignment changes nothing");
    assert_eq!(totals.assignment(), Some(Assignment { revision_base: 100, ..lower }));
    let record = get(&bench.keyspace(), b"b").unwrap().unwrap();
    assert_eq!((record.create_revision, record.mod_revision), (103, 106));
}

#[test]
fn a_lost_assignment_is_reported_as_corruption() {
    let (bench, _) = machine_with_records();
    let mut content = bench.raw();
    content.remove(&b"p"[..]);
    let bench = Bench::with(Kind::Memory, &content);
    assert!(matches!(check(&bench), Err(StateError::Malformed(_))));
    let mut machine = Machine::new(false);
    let loaded = rushkv_raft::Machine::load(&mut machine, &bench.keyspace(), false).unwrap_err();
    assert!(loaded.to_string().contains("range"), "{loaded}");
    // During a replay, the assignment may still appear later in the log, so it is not reported as lost until the newest
    // write in the keyspace has been replayed.
    bench.load(&mut machine, true);
    let keyspace = bench.keyspace();
    let mut apply = |index| {
        let mut batch = rushkv_raft::testing::batch(&keyspace);
        rushkv_raft::Machine::apply(&mut machine, index, encode_command(&Command::Assign(WHOLE)), &mut batch)
    };
    let error = apply(4).unwrap_err();
    assert!(matches!(error, rushkv_raft::StateError::Malformed(_)), "{error}");
    apply(3).unwrap();
    apply(4).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn values_of_a_newer_version_stop_the_node_without_a_quarantine() {
    let (mut bench, mut machine) = machine_with_records();
    let halt = encode_command(&Command::Verdict(Verdict::NoMajority { check_index: 4 }));
    bench.time = Some(1);
    for (index, command) in
        (4..).zip([encode_command(&Command::ComputeHash), encode_command(&Command::Seal), halt])
    {
        bench.apply(&mut machine, index, command);
    }
    StoredReplica::new(&bench.raw()).open(Machine::new(true)).await.unwrap();
    for key in [&b"t"[..], b"p", b"s", b"h", b"m", b"c"] {
        let mut content = bench.raw();
        let mut newer = content[key].to_vec();
        newer[7] = 1;
        let sum = crc32c::crc32c(&newer);
        newer.extend(sum.to_le_bytes());
        content.insert(Bytes::from_static(key), newer.into());
        let replica = StoredReplica::new(&content);
        let error = replica.open(Machine::new(true)).await.unwrap_err();
        assert!(error.to_string().contains("start the newer version"), "{error}");
        assert!(!replica.is_quarantined());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_command_stops_the_node_without_a_quarantine() {
    let replica = StoredReplica::new(&BTreeMap::new());
    let group = replica.open(Machine::new(true)).await.unwrap();
    group.initialize(&[group.key().replica]).await.unwrap();
    group.elect_if_alone().await;
    let deadline = Instant::now() + Duration::from_secs(30);
    while let Err(ProposeError::NotLeader { .. }) =
        group.propose(Bytes::from_static(&[0, 99]), deadline).await
    {
        sleep(Duration::from_millis(5)).await;
    }
    let why = group.stopped().await;
    assert!(why.contains("99") && why.contains("start the newer version"), "{why}");
    assert_eq!(group.condition().stop_reason(), None);
    assert!(!replica.is_quarantined());
}

/// Generates random commands, most of which are writes. An empty one stands for the removal of all expired records: see
/// [`expiry::resolve`].
fn any_command() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        6 => proptest::collection::vec(any_op(), 1..4).prop_map(|ops| encode_command(&Command::Writes(ops.to_vec()))),
        1 => Just(encode_command(&Command::Seal)),
        1 => Just(encode_command(&Command::Unseal)),
        1 => Just(encode_command(&Command::ComputeHash)),
        1 => Just(encode_command(&Command::Verdict(Verdict::NoMajority { check_index: 1 }))),
        1 => Just(encode_command(&Command::Verdict(Verdict::Majority { check_index: 0, hash: 0 }))),
        1 => any_assignment().prop_map(|assignment| encode_command(&Command::Assign(assignment))),
        1 => Just(encode_command(&Command::RaiseRevisions(1000))),
        1 => (0..3000u64).prop_map(|revision| encode_command(&Command::Lift(Lift { revision, etag_seed: revision }))),
        2 => (any_op(), 0..3u64).prop_map(|(op, version)| {
            let record = Record { value: "1".into(), version, create_revision: 1, mod_revision: 2, etag: Default::default(), expiry: 100 * (version / 2) };
            let records = [(op.key, (version > 0).then_some(record))].into();
            encode_command(&Command::Import(Import { records, ..Import::default() }))
        }),
        2 => (0..30u64).prop_map(|revision| {
            encode_command(&Command::Delete(Deletion { revision, keys: vec!["a".into(), "b".into(), "c".into()] }))
        }),
        2 => Just(Bytes::new()),
    ]
}

/// Returns all records by key.
fn records(bench: &Bench) -> BTreeMap<Bytes, Record> {
    let view = bench.keyspace().view().unwrap();
    all_records(&view).unwrap().into_iter().collect()
}

proptest! {
    /// After a crash, an engine may contain an arbitrary mix of older and newer records. Replaying the log from the
    /// last checkpoint must lead to the same state as the first run.
    #[test]
    fn a_replay_over_any_mix_of_states_leads_to_the_same_state(
        commands in proptest::collection::vec(any_command(), 1..30),
        checkpoint in 0usize..30,
        survives in proptest::collection::vec(0usize..40, 9),
    ) {
        let mut bench = Bench::new(Kind::Memory);
        let mut machine = assigned_machine(&mut bench, false);
        let checkpoint = checkpoint.min(commands.len());
        let (mut snapshots, mut log) = (Vec::new(), Vec::new());
        for (at, command) in commands.into_iter().enumerate() {
            snapshots.push(bench.raw());
            bench.time = time_at(at as u64 + 1);
            log.push(expiry::resolve(&bench, command));
            bench.apply(&mut machine, at as u64 + 1, log[at].clone());
        }
        snapshots.push(bench.raw());
        let commands = log;
        let expected = records(&bench);
        let expected_totals = (machine.totals().keys(), machine.totals().bytes());
        let recent_hashes = |bench: &Bench| -> Vec<Option<u128>> {
            (1..=commands.len() as u64).map(|index| hash_at(&bench.keyspace(), index).unwrap()).collect()
        };
        let expected_marks = recent_hashes(&bench);
        let sums = |bench: &Bench| verify(&bench.keyspace().view().unwrap(), |_| true).unwrap();
        let expected_sums = sums(&bench);

        // Restore each key to its state at a different time, at or after the checkpoint.
        let mut mixed = BTreeMap::new();
        let state_at = |moment: &usize| &snapshots[(*moment).clamp(checkpoint, commands.len())];
        for (key, moment) in [&b"ra"[..], b"rb", b"rc", b"s", b"h", b"m", b"p", b"c"].iter().zip(&survives) {
            if let Some(value) = state_at(moment).get(&key[..]) {
                mixed.insert(Bytes::copy_from_slice(&key[..]), value.clone());
            }
        }
        let index = state_at(&survives[8]).iter().filter(|(key, _)| key.starts_with(b"e"));
        mixed.extend(index.map(|(key, value)| (key.clone(), value.clone())));
        let mut bench = Bench::with(Kind::Memory, &mixed);
        let mut machine = Machine::new(false);
        bench.load(&mut machine, true);
        for (at, command) in commands.iter().enumerate().skip(checkpoint) {
            bench.time = time_at(at as u64 + 1);
            bench.apply(&mut machine, at as u64 + 1, command.clone());
        }
        prop_assert_eq!(records(&bench), expected);
        prop_assert!(expiry::is_indexed(&bench));
        prop_assert_eq!((machine.totals().keys(), machine.totals().bytes()), expected_totals);
        // Apply one more entry to end the replay. In production, every new leader appends an entry.
        bench.apply(&mut machine, commands.len() as u64 + 1, encode_command(&Command::ComputeHash));
        prop_assert!(machine.totals().is_consistent());
        prop_assert_eq!(sums(&bench), expected_sums);
        for (found, expected) in recent_hashes(&bench).into_iter().zip(expected_marks) {
            prop_assert!(found.is_none() || found == expected, "a replay recorded {found:?} instead of {expected:?}");
        }
    }

    /// The totals that are updated with each write must match the records, and must not depend on the engine.
    #[test]
    fn replicas_of_one_log_have_the_same_totals(
        commands in proptest::collection::vec(any_command(), 1..30), restart in 0usize..30,
    ) {
        let mut found = Vec::new();
        for recovers_prefix in [true, false] {
            let mut bench = Bench::new(Kind::Memory);
            let mut machine = assigned_machine(&mut bench, recovers_prefix);
            for (at, command) in commands.iter().enumerate() {
                if at == restart {
                    machine = Machine::new(recovers_prefix);
                    bench.load(&mut machine, false);
                }
                bench.time = time_at(at as u64 + 1);
                let command = expiry::resolve(&bench, command.clone());
                bench.apply(&mut machine, at as u64 + 1, command);
            }
            prop_assert!(expiry::is_indexed(&bench));
            let sums = verify(&bench.keyspace().view().unwrap(), |_| true).unwrap();
            let marked = computed_hash(bench.apply(&mut machine, 99, encode_command(&Command::ComputeHash)));
            prop_assert_eq!(hash_at(&bench.keyspace(), 99).unwrap(), Some(marked.hash));
            found.push((sums, marked));
        }
        prop_assert_eq!(found[0], found[1]);
    }
}

#[test]
fn a_record_under_another_key_is_not_served() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    run(&mut bench, &mut machine, 1, &[put("a", "1", Precondition::None)]);
    let moved: BTreeMap<Bytes, Bytes> = bench
        .raw()
        .into_iter()
        .filter(|(key, _)| key == "ra")
        .map(|(_, value)| ("rb".into(), value))
        .collect();
    let bench = Bench::with(Kind::Memory, &moved);
    assert!(matches!(get(&bench.keyspace(), b"b"), Err(StateError::Malformed(_))));
}

/// Returns a state machine with three records.
fn machine_with_records() -> (Bench, Machine) {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    for (index, key) in (1..).zip(["a", "b", "c"]) {
        run(&mut bench, &mut machine, index, &[put(key, "value", Precondition::None)]);
    }
    (bench, machine)
}

fn check(bench: &Bench) -> Result<Option<Summary>, StateError> {
    verify(&bench.keyspace().view().unwrap(), |_| true)
}

#[test]
fn a_changed_record_with_a_valid_checksum_is_detected() {
    let (bench, _) = machine_with_records();
    assert_eq!(check(&bench).unwrap().unwrap().keys, 3);
    let record = Record {
        value: "other".into(),
        version: 1,
        create_revision: 2,
        mod_revision: 2,
        etag: Default::default(),
        expiry: 0,
    };
    let forged = super::codec::encode_stored(b"b", 2, Some(&record));
    let mut changed = bench.raw();
    changed.insert("rb".into(), forged);
    let mut lost = bench.raw();
    lost.remove(&b"rb"[..]);
    for content in [changed, lost] {
        let error = check(&Bench::with(Kind::Memory, &content)).unwrap_err();
        assert!(matches!(error, StateError::Malformed(_)), "{error}");
    }
    assert_eq!(
        verify(&bench.keyspace().view().unwrap(), |_| false).unwrap(),
        None,
        "the verification was stopped"
    );
}

#[test]
fn only_an_outvoted_replica_is_corrupted() {
    let (mut bench, mut machine) = machine_with_records();
    let HashAt { index, hash } =
        computed_hash(bench.apply(&mut machine, 4, encode_command(&Command::ComputeHash)));
    assert_eq!(index, 4);
    let mut apply_verdict = |index, verdict| {
        let keyspace = bench.keyspace();
        let mut batch = rushkv_raft::testing::batch(&keyspace);
        rushkv_raft::Machine::apply(
            &mut machine,
            index,
            encode_command(&Command::Verdict(verdict)),
            &mut batch,
        )
    };
    apply_verdict(5, Verdict::Majority { check_index: 4, hash }).unwrap();
    // The replica has recorded no hash at this check_index, so there is nothing to compare.
    apply_verdict(6, Verdict::Majority { check_index: 3, hash: hash ^ 1 }).unwrap();
    let error = apply_verdict(7, Verdict::Majority { check_index: 4, hash: hash ^ 1 }).unwrap_err();
    assert!(matches!(error, rushkv_raft::StateError::Malformed(_)), "{error}");
}

#[test]
fn a_halted_partition_rejects_writes_until_the_replicas_agree() {
    let (mut bench, mut machine) = machine_with_records();
    let op = encode_command(&Command::Writes(vec![put("a", "later", Precondition::None)]));
    bench.apply(&mut machine, 4, encode_command(&Command::Verdict(Verdict::NoMajority { check_index: 3 })));
    assert!(machine.totals().is_halted());
    assert_eq!(decode_response(&bench.apply(&mut machine, 5, op.clone())).unwrap(), Response::Halted);
    let mut machine = Machine::new(true);
    bench.load(&mut machine, false);
    assert!(machine.totals().is_halted(), "the partition is still halted after a restart");
    let HashAt { index, hash } =
        computed_hash(bench.apply(&mut machine, 6, encode_command(&Command::ComputeHash)));
    bench.apply(
        &mut machine,
        7,
        encode_command(&Command::Verdict(Verdict::Majority { check_index: index, hash })),
    );
    assert!(!machine.totals().is_halted());
    assert!(matches!(decode_response(&bench.apply(&mut machine, 8, op)).unwrap(), Response::Outcomes(_)));
    assert_eq!(get(&bench.keyspace(), b"a").unwrap().unwrap().mod_revision, 8);
}
