//! Tests which changes a ring keeps. The simulation tests how they reach watchers.

use rushkv_protocol::Etag;

use super::*;
use crate::kv::Keys;

const KIB: usize = 1024;

fn started(memory: &Arc<FeedMemory>) -> (Arc<Ring>, Recorder) {
    let ring = memory.ring();
    let mut recorder = Recorder::new(ring.clone());
    recorder.resume(0, 0);
    (ring, recorder)
}

fn record(create_revision: u64, bytes: usize, expiry: u64) -> Record {
    Record {
        value: vec![1; bytes].into(),
        version: 1,
        create_revision,
        mod_revision: create_revision,
        etag: Etag::from_bits(create_revision),
        expiry,
    }
}

fn put(recorder: &mut Recorder, index: u64, key: &str, bytes: usize) {
    recorder.record(
        key.as_bytes(),
        None,
        Some(&record(index, bytes, 0)),
        index,
        Moment { revision: index, ..Moment::default() },
    );
    recorder.publish(index);
}

/// Reads the changes of some keys after a revision. Returns the revision of a gap as an error.
fn read(ring: &Ring, keys: Keys, after: u64, detail: Detail) -> Result<Batch, u64> {
    match ring.read(&[keys], after, u64::MAX, detail) {
        Read::Batch(batch) => Ok(batch),
        Read::Gap { revision } => Err(revision),
    }
}

#[test]
fn a_write_to_an_expired_record_reports_the_expiry() {
    let kind = |change: &Change| match change.effect {
        Effect::Put(_) => "put",
        Effect::Touch(_) => "touch",
        Effect::Delete => "delete",
        Effect::Expire => "expire",
    };
    let (live, expired, new) = (record(1, 1, 20), record(1, 1, 5), record(2, 1, 0));
    for (old, new, kinds) in [
        (Some(&expired), Some(&new), &["expire", "put"][..]),
        (Some(&expired), None, &["expire"]),
        (Some(&live), None, &["delete"]),
        (Some(&live), Some(&live), &["touch"]),
        (Some(&live), Some(&new), &["put"]),
        (None, None, &[]),
    ] {
        let (ring, mut recorder) = started(&FeedMemory::new(KIB));
        let changes = || read(&ring, Keys::default(), 0, Detail::Events).unwrap().changes;
        recorder.record(b"k", old.map(|old| (old, 1)), new, 2, Moment { revision: 2, now: 10, etag_seed: 0 });
        assert_eq!(changes(), [], "the engine does not have it yet");
        recorder.publish(2);
        assert_eq!(changes().iter().map(kind).collect::<Vec<_>>(), kinds);
    }
}

#[test]
fn each_reader_gets_only_the_detail_that_it_needs() {
    let (ring, mut recorder) = started(&FeedMemory::new(64 * KIB));
    let old = record(1, 3, 20);
    let new = Record { expiry: 30, ..old.clone() };
    recorder.record(b"k", Some((&old, 77)), Some(&new), 2, Moment { revision: 2, now: 10, etag_seed: 0 });
    recorder.publish(2);
    let touch = |value, replaced| {
        let written =
            Written { value, version: 1, create_revision: 1, etag: old.etag, expiry: 30, ttl_ms: 20 };
        Change { key: "k".into(), revision: 2, mod_revision: 1, effect: Effect::Touch(written), replaced }
    };
    let stored = touch(Value::Present(new.value.clone()), Some(Replaced { hash: 77, expiry: 20 }));
    assert_eq!(stored.clone().into_record(), ("k".into(), Some(new)));
    let event = touch(Value::Omitted { bytes: 3 }, None);
    for (detail, expected) in
        [(Detail::Stored, stored), (Detail::Events, event.clone()), (Detail::Keys, event)]
    {
        assert_eq!(read(&ring, Keys::default(), 0, detail).unwrap().changes, [expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_partition_evicts_only_its_own_changes() {
    let memory = FeedMemory::new(64 * KIB);
    let (mut quiet, mut busy) = (started(&memory), started(&memory));
    put(&mut quiet.1, 1, "k", 100);
    for index in 1..1000 {
        put(&mut busy.1, index, "k", 100);
        assert!(memory.bytes() <= 64 * KIB);
        tokio::time::advance(std::time::Duration::from_millis(10)).await;
    }
    let read = |ring: &Ring, after| read(ring, Keys::default(), after, Detail::Events);
    let floor = read(&busy.0, 0).unwrap_err();
    assert!(read(&busy.0, floor - 1).is_err() && read(&busy.0, 1000).is_err());
    assert_eq!(read(&busy.0, floor).unwrap().changes[0].revision, floor + 1);
    assert_eq!(read(&quiet.0, 0).unwrap().changes.len(), 1);
    (2..5).for_each(|index| put(&mut quiet.1, index, "burst", 12 * KIB));
    assert!(read(&quiet.0, 1).is_ok(), "a burst stays readable, although its ring is now the largest");
    drop((quiet, busy));
    assert_eq!(memory.bytes(), 0);
}

#[test]
fn large_values_displace_no_other_change() {
    let memory = FeedMemory::new(256 * KIB);
    let (ring, mut recorder) = started(&memory);
    put(&mut recorder, 1, "small", chunk::INLINE_BYTES_MAX);
    (2..=20).for_each(|index| put(&mut recorder, index, "large", 50 * KIB));
    assert!(memory.bytes() <= 256 * KIB);
    let events = |key: &'static str, after| read(&ring, Keys::one(key), after, Detail::Events);
    assert_eq!(events("small", 0).unwrap().changes.len(), 1);
    assert_eq!(events("small", 1).unwrap().revision, 20);
    assert!(events("large", 19).unwrap().changes[0].bytes() > 50 * KIB);
    assert_eq!(read(&ring, Keys::one("large"), 0, Detail::Keys).unwrap().changes.len(), 19);
    for detail in [Detail::Events, Detail::Stored] {
        let batch = read(&ring, Keys::one("large"), 0, detail).unwrap();
        assert_eq!(batch.changes[0].effect.written().unwrap().value, Value::Omitted { bytes: 50 * KIB });
        assert_eq!(batch.stop, Stop::Full, "the omitted value counts");
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_large_value_stays_while_there_is_room() {
    let (ring, mut recorder) = started(&FeedMemory::new(256 * KIB));
    put(&mut recorder, 1, "old", 50 * KIB);
    tokio::time::advance(std::time::Duration::from_secs(3600)).await;
    put(&mut recorder, 2, "new", 50 * KIB);
    assert!(read(&ring, Keys::one("old"), 0, Detail::Events).unwrap().changes[0].bytes() > 50 * KIB);
}

#[tokio::test(start_paused = true)]
async fn a_reader_wakes_only_for_its_keys_or_a_restart() {
    use futures_util::FutureExt as _;
    let (ring, mut recorder) = started(&FeedMemory::new(KIB));
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(1);
    let wait = |key: &'static str| Box::pin(ring.wait([Keys::one(key)].into(), 0, deadline));
    let (mut a, mut b) = (wait("a"), wait("b"));
    for index in 1..100 {
        assert_eq!((a.as_mut().now_or_never(), b.as_mut().now_or_never()), (None, None));
        put(&mut recorder, index, "other", 100);
    }
    put(&mut recorder, 100, "a", 1);
    put(&mut recorder, 101, "other", 1);
    assert_eq!((a.now_or_never(), wait("late").now_or_never()), (Some(99), Some(0)));
    recorder.resume(200, 200);
    assert_eq!(b.now_or_never(), Some(101));
}
