//! Tests of records that expire.

use std::sync::Arc;

use futures_util::FutureExt as _;
use rushkv_raft::Group;

use super::*;
use crate::kv::codec::decode_stored;
use crate::kv::expiry::{Due, Progress, find_expired, index_key, index_value};

fn put_for(ttl_ms: u64, precondition: Precondition) -> Write {
    Write::new("k", Action::Put { value: "v".into(), ttl_ms: (ttl_ms > 0).then_some(ttl_ms) })
        .only_if(precondition)
}

fn touch(ttl_ms: u64) -> Write {
    Write::new("k", Action::Touch { ttl_ms })
}

/// Returns `command`, or, if it is empty, the removal of all records that have expired so far.
pub(super) fn resolve(bench: &Bench, command: Bytes) -> Bytes {
    if let Ok(Command::Import(import)) = decode_command(&command) {
        // See `time_at`.
        return encode_command(&Command::Import(Import { index: bench.time.unwrap() / 10, ..import }));
    }
    if !command.is_empty() {
        return command;
    }
    let due = find_expired(&bench.keyspace(), bench.time.unwrap(), index_key(0, b""), 1, &Default::default())
        .unwrap();
    encode_command(&Command::RemoveExpired(due.expired.clone()))
}

/// Returns whether the expiry index contains every record that expires.
pub(super) fn is_indexed(bench: &Bench) -> bool {
    let content = bench.raw();
    content.iter().filter(|(key, _)| key.starts_with(b"r")).all(|(key, value)| {
        match decode_stored(&key[1..], value).unwrap().record {
            Some(record) if record.expiry != 0 => {
                content.get(&index_key(record.expiry, &key[1..])) == Some(&index_value(&record))
            }
            _ => true,
        }
    })
}

/// Returns the version of the key and its remaining time to live. Checks that all kinds of reads return the same
/// result.
fn read(bench: &Bench) -> Option<(u64, u64)> {
    let view = bench.keyspace().view().unwrap();
    let scanned = all_records(&view).unwrap().into_iter().map(|(_, record)| record).next();
    let found = get(&bench.keyspace(), b"k").unwrap();
    assert_eq!((&found, &found), (&scanned, &get_in(&view, b"k", &Default::default()).unwrap()));
    found.map(|record| (record.version, record.expiry))
}

/// A partition time, an operation that is applied at this time, its outcome, and the result of later reads.
type Step = (u64, Write, Applied, Option<(u64, u64)>);

fn check_steps(steps: &[Step]) {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    for (index, (now, op, outcome, expected)) in (1..).zip(steps) {
        bench.time = Some(*now);
        let outcomes = run(&mut bench, &mut machine, index, std::slice::from_ref(op));
        assert_eq!(outcomes, std::slice::from_ref(outcome), "entry {index}");
        assert_eq!(read(&bench), *expected, "after entry {index}");
        assert!(is_indexed(&bench), "after entry {index}");
    }
}

#[test]
fn an_expired_record_does_not_exist() {
    use Precondition::{Absent, Version};
    let always = Precondition::None;
    check_steps(&[
        (1000, put_for(50, Absent), written(1, 1), Some((1, 50))),
        (1050, put_for(50, Absent), refused(1), Some((1, 1))),
        (1051, put_for(50, Version(1)), refused(0), None),
        (1052, touch(50), found(false, 4), None),
        (1053, put_for(50, Absent), written(1, 5), Some((1, 50))),
        (1060, put_for(0, always), written(2, 6), Some((2, 0))),
        (9999, put_for(50, always), written(3, 7), Some((3, 50))),
        (10_050, delete("k", always), found(false, 8), None),
    ]);
}

#[test]
fn a_touch_changes_only_the_expiry() {
    let touched = |revision| found(true, revision);
    check_steps(&[
        (10, put_for(0, Precondition::None), written(1, 1), Some((1, 0))),
        (20, touch(100), touched(2), Some((1, 100))),
        (120, touch(30), touched(3), Some((1, 30))),
        (130, touch(5), touched(4), Some((1, 5))),
        (136, touch(5), found(false, 5), None),
    ]);
}

/// Without expiring records, a partition stores the same data as before expiry was introduced.
#[test]
fn records_that_do_not_expire_need_no_time() {
    let (bench, _) = machine_with_records();
    let keys: Vec<Bytes> = bench.raw().into_keys().collect();
    assert_eq!(keys, ["p", "ra", "rb", "rc", "t"]);
}

/// Writes are proposed without a stamp only if no record has an expiry. If one does anyway, it is kept.
#[test]
fn nothing_expires_without_a_stamp() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    bench.time = Some(1000);
    run(&mut bench, &mut machine, 1, &[put_for(10, Precondition::None)]);
    bench.time = None;
    let outcomes = run(&mut bench, &mut machine, 2, &[put_for(0, Precondition::Version(1))]);
    assert_eq!(outcomes, [written(2, 2)]);
}

/// A partition can apply a stamp before it is assigned a range. In a crash, its engine may keep the stamp but lose the
/// range.
#[test]
fn a_stamp_from_before_the_first_assignment_does_not_make_a_replay_fail() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = Machine::new(false);
    bench.load(&mut machine, false);
    bench.time = Some(1000);
    let early =
        bench.apply(&mut machine, 3, encode_command(&Command::Writes(vec![put_for(10, Precondition::None)])));
    assert_eq!(decode_response(&early).unwrap(), Response::Moved);
    let mut machine = Machine::new(false);
    bench.load(&mut machine, true);
    bench.apply(&mut machine, 4, encode_command(&Command::Assign(WHOLE)));
    run(&mut bench, &mut machine, 5, &[put_for(10, Precondition::None)]);
    assert_eq!(read(&bench), Some((1, 10)));
}

/// Returns a state machine with the records `k0`, `k1` and so on, which were written at partition time 1000. `ttls`
/// contains the time to live of each.
fn machine_with_ttls(ttls: &[u64]) -> (Bench, Machine) {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    bench.time = Some(1000);
    let op = |(number, ttl_ms): (usize, &u64)| Write {
        key: format!("k{number}").into(),
        ..put_for(*ttl_ms, Precondition::None)
    };
    run(&mut bench, &mut machine, 1, &ttls.iter().enumerate().map(op).collect::<Vec<Write>>());
    (bench, machine)
}

#[test]
fn expired_records_are_removed_in_the_order_of_their_expiry() {
    let (mut bench, mut machine) = machine_with_ttls(&[30, 0, 10, 20]);
    let find = |bench: &Bench, now, after| {
        find_expired(&bench.keyspace(), now, after, 1, &Default::default()).unwrap()
    };
    let due = find(&bench, 1021, index_key(0, b""));
    let keys: Vec<&Bytes> = due.expired.iter().map(|expired| &expired.key).collect();
    assert_eq!(keys, ["k2", "k3"]);
    assert_eq!((due.has_more, due.next_expiry), (false, Some(1030)));
    assert_eq!(find(&bench, 1021, index_key(1010, b"k2")).expired, due.expired[1..]);

    bench.time = Some(1021);
    assert_eq!(
        bench.apply(&mut machine, 2, encode_command(&Command::RemoveExpired(due.expired.clone()))),
        rushkv_base::codec::encode(&Response::Done)
    );
    assert_eq!((machine.totals().keys(), machine.totals().expiring_keys()), (2, 1));
    let keys: Vec<Bytes> = bench.raw().into_keys().filter(|key| key.starts_with(b"r")).collect();
    assert_eq!(keys, ["rk0", "rk1"]);
    assert_eq!(find(&bench, 1021, index_key(0, b"")), find(&bench, 1021, due.end));
}

/// If two stamps were more than a second apart, the partition time would fall behind, and records would live too long.
#[test]
fn a_tick_starts_within_a_second_of_the_previous_one_even_if_that_was_slow() {
    let removal = Due { has_more: true, ..Due::default() };
    for took in [0, 100, 400, 700].map(Duration::from_millis) {
        assert!(took + Due::default().pause(0, took) < Duration::from_secs(1), "{took:?}");
        let pause = removal.pause(0, took);
        assert!(pause >= Duration::from_millis(20) && took + pause < Duration::from_secs(1), "{took:?}");
    }
    let soon = Due { next_expiry: Some(1400), ..Due::default() };
    assert_eq!(soon.pause(1000, Duration::from_millis(10)), Duration::from_millis(401));
}

/// The rest of the index may contain many deleted entries that the engine has to skip.
#[test]
fn ticks_read_only_the_part_of_the_index_that_they_need() {
    let (bench, _) = machine_with_ttls(&[10, 500, 5000]);
    let due = find_expired(&bench.keyspace(), 1011, index_key(0, b""), 1, &Default::default()).unwrap();
    assert_eq!((due.expired.len(), due.next_expiry), (1, Some(1500)));
    assert_eq!(due.end, index_key(1011, b""), "the next tick starts here");
    let due = find_expired(&bench.keyspace(), 1501, due.end, 1, &Default::default()).unwrap();
    assert_eq!((&due.expired[0].key, due.next_expiry), (&Bytes::from("k1"), None));
}

/// Each replica reads the records that it removes, so their total size is limited.
#[test]
fn a_removal_contains_only_a_few_large_records() {
    let mut bench = Bench::new(Kind::Memory);
    let mut machine = assigned_machine(&mut bench, true);
    bench.time = Some(1000);
    for (index, key) in (1..).zip(["a", "b", "c"]) {
        let value = vec![0; 600 * 1024].into();
        let large = Write::new(key, Action::Put { value, ttl_ms: Some(10) });
        run(&mut bench, &mut machine, index, &[large]);
    }
    let first = find_expired(&bench.keyspace(), 1011, index_key(0, b""), 1, &Default::default()).unwrap();
    assert_eq!((first.expired.len(), first.has_more), (2, true));
    let second = find_expired(&bench.keyspace(), 1011, first.end, 1, &Default::default()).unwrap();
    assert_eq!((second.expired.len(), second.has_more), (1, false));
}

/// The disk would fill up if clients wrote expiring records faster than they are removed.
#[test]
fn late_removals_are_larger() {
    let (bench, _) = machine_with_ttls(&[10; 5000]);
    let find = |now, boost| {
        find_expired(&bench.keyspace(), now, index_key(0, b""), boost, &Default::default()).unwrap()
    };
    let (early, late) = (find(1011, 4), find(1011 + 55_000, 1));
    assert!(early.has_more && late.has_more);
    assert!(late.expired.len() >= 4 * early.expired.len(), "{}", late.expired.len());
    assert_eq!(find(1011 + 55_000, 4).expired.len(), 4 * late.expired.len());
}

#[test]
fn only_removals_that_are_not_late_wait_for_their_turn() {
    let needs_turn = |has_more, is_late| {
        let mut progress = Progress::new();
        progress.update(&Due { has_more, is_late, ..Due::default() }, 1, Duration::ZERO);
        progress.needs_turn
    };
    assert!(needs_turn(true, false) && !needs_turn(true, true) && !needs_turn(false, false));
}

#[test]
fn late_removals_grow_until_clients_write_more_slowly_than_they_remove() {
    let mut progress = Progress::new();
    let late = Due { is_late: true, has_more: true, ..Due::default() };
    let (quick, slow) = (Duration::from_millis(50), Duration::from_millis(400));
    let mut boosts = |steps: &[(&Due, u64, Duration)]| -> Vec<u32> {
        let boost = |(due, expiring, took): &(&Due, u64, Duration)| {
            progress.update(due, *expiring, *took);
            progress.boost
        };
        steps.iter().map(boost).collect()
    };
    // If a million records expire at the same time, their count falls with every removal, starting with the first.
    let early = Due { has_more: true, ..Due::default() };
    assert_eq!(boosts(&[(&early, 900, quick), (&late, 800, quick), (&late, 700, quick)]), [1, 1, 1]);
    assert_eq!(boosts(&[(&late, 800, quick), (&late, 900, quick), (&late, 850, quick)]), [2, 4, 4]);
    assert_eq!(boosts(&[(&late, 900, slow)]), [4], "all other writes have to wait");
    assert_eq!(boosts(&[(&late, 950, quick); 6]), [8, 16, 32, 64, 64, 64]);
    assert_eq!(boosts(&[(&early, 960, quick)]), [1]);
}

#[test]
fn a_removal_keeps_records_that_were_written_again() {
    let (mut bench, mut machine) = machine_with_ttls(&[10, 10, 10]);
    let due =
        find_expired(&bench.keyspace(), 1011, index_key(0, b""), 1, &Default::default()).unwrap().expired;
    bench.time = Some(1011);
    let again = [
        put("k0", "new", Precondition::None),
        Write::new("k1", Action::Put { value: "new".into(), ttl_ms: Some(10) }),
    ];
    run(&mut bench, &mut machine, 2, &again);
    bench.apply(&mut machine, 3, encode_command(&Command::RemoveExpired(due.clone())));
    assert_eq!(records(&bench).into_keys().collect::<Vec<Bytes>>(), ["k0", "k1"]);
    assert!(is_indexed(&bench));
}

#[test]
fn a_halted_partition_removes_nothing() {
    let (mut bench, mut machine) = machine_with_ttls(&[10]);
    let due =
        find_expired(&bench.keyspace(), 1011, index_key(0, b""), 1, &Default::default()).unwrap().expired;
    bench.time = Some(1011);
    bench.apply(&mut machine, 2, encode_command(&Command::Verdict(Verdict::NoMajority { check_index: 1 })));
    assert_eq!(
        decode_response(&bench.apply(&mut machine, 3, encode_command(&Command::RemoveExpired(due.clone()))))
            .unwrap(),
        Response::Halted
    );
    assert_eq!(machine.totals().expiring_keys(), 1);
}

/// Clients can't renew their records while the partition rejects all writes.
#[test]
fn the_time_of_a_halted_partition_stands_still() {
    let (mut bench, mut machine) = machine_with_ttls(&[10]);
    let totals = machine.totals();
    let is_running = || totals.clock.wait_until_running().now_or_never().is_some();
    assert!(is_running());
    bench.apply(&mut machine, 2, encode_command(&Command::Verdict(Verdict::NoMajority { check_index: 1 })));
    assert!(!is_running());
    bench.apply(
        &mut machine,
        3,
        encode_command(&Command::Verdict(Verdict::Majority { check_index: 1, hash: 0 })),
    );
    assert!(is_running());
}

/// Starts `replica` as the only replica of its partition.
async fn start(replica: &StoredReplica) -> (Group, Arc<Totals>) {
    let machine = Machine::new(true);
    let totals = machine.totals();
    let group = replica.open(machine).await.unwrap();
    group.initialize(&[group.key().replica]).await.unwrap();
    group.elect_if_alone().await;
    (group, totals)
}

/// Like a halted partition, a suspect leader rejects all writes.
#[tokio::test(flavor = "multi_thread")]
async fn the_time_of_a_suspect_leader_stands_still() {
    let (bench, _) = machine_with_ttls(&[100]);
    let replica = StoredReplica::new(&bench.raw());
    let (group, totals) = start(&replica).await;
    let deadline = Instant::now() + Duration::from_secs(30);
    while let Err(ProposeError::NotLeader { .. }) =
        group.propose(encode_command(&Command::ComputeHash), deadline).await
    {
        sleep(Duration::from_millis(5)).await;
    }
    group.mark_suspect(&group.stale().unwrap(), "a test").await.unwrap();
    let before = totals.clock.applied();
    let task = tokio::spawn(expire(group.clone(), totals.clone(), crate::kv::RemovalSchedule::default()));
    // A healthy leader would advance the time immediately, and again when the record expires.
    sleep(Duration::from_millis(400)).await;
    assert_eq!(totals.clock.applied(), before);
    group.shutdown().await;
    task.await.unwrap();
}

/// Reads hide expired records only because the leader advances the partition time.
#[tokio::test(flavor = "multi_thread")]
async fn records_expire_even_if_their_index_is_corrupted() {
    let (bench, _) = machine_with_ttls(&[100]);
    let mut content = bench.raw();
    content.insert(index_key(1, b"k"), Bytes::new());
    let replica = StoredReplica::new(&content);
    let (group, totals) = start(&replica).await;
    let task = tokio::spawn(expire(group.clone(), totals.clone(), crate::kv::RemovalSchedule::default()));
    let deadline = Instant::now() + Duration::from_secs(30);
    while get(&group.stale().unwrap(), b"k0").unwrap().is_some() {
        assert!(Instant::now() < deadline, "the record does not expire");
        sleep(Duration::from_millis(5)).await;
    }
    assert!(totals.is_expiry_index_corrupted());
    group.shutdown().await;
    task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_index_is_logged_every_few_minutes() {
    let mut progress = Progress::new();
    assert!(progress.may_log() && !progress.may_log());
    tokio::time::advance(Duration::from_secs(299)).await;
    assert!(!progress.may_log());
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(progress.may_log() && !progress.may_log());
}
