//! Tests which changes a ring keeps. The simulation tests how they reach watchers.

use super::*;
use crate::kv::Keys;

const KIB: usize = 1024;

fn started(memory: &Arc<FeedMemory>) -> (Arc<Ring>, Recorder) {
    let ring = memory.ring();
    let mut recorder = Recorder::new(ring.clone());
    recorder.resume(0);
    (ring, recorder)
}

fn record(create_revision: u64, bytes: usize, expiry: u64) -> Record {
    Record {
        value: vec![1; bytes].into(),
        version: 1,
        create_revision,
        mod_revision: create_revision,
        expiry,
    }
}

fn put(recorder: &mut Recorder, index: u64, key: &str, bytes: usize) {
    recorder.record(
        key.as_bytes(),
        None,
        Some(&record(index, bytes, 0)),
        Moment { revision: index, ..Moment::default() },
    );
    recorder.publish(index);
}

#[test]
fn a_write_to_an_expired_record_reports_the_expiry() {
    use EventKind::*;
    let (live, expired, new) = (record(1, 1, 20), record(1, 1, 5), record(2, 1, 0));
    for (old, new, kinds) in [
        (Some(&expired), Some(&new), &[Expire, Put][..]),
        (Some(&expired), None, &[Expire]),
        (Some(&live), None, &[Delete]),
        (Some(&live), Some(&live), &[Touch]),
        (Some(&live), Some(&new), &[Put]),
        (None, None, &[]),
    ] {
        let (ring, mut recorder) = started(&FeedMemory::new(KIB));
        recorder.record(b"k", old.map(|old| (old, 1)), new, Moment { revision: 2, now: 10 });
        assert_eq!(
            ring.read(&[Keys::default()], 0, 2, Detail::Events).events,
            [],
            "the engine does not have it yet"
        );
        recorder.publish(2);
        assert_eq!(
            ring.read(&[Keys::default()], 0, 2, Detail::Events)
                .events
                .iter()
                .map(Event::kind)
                .collect::<Vec<_>>(),
            kinds
        );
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
    let read = |ring: &Ring, after| ring.read(&[Keys::default()], after, u64::MAX, Detail::Events);
    let floor = read(&busy.0, 0).revision;
    assert!(read(&busy.0, floor - 1).gap && read(&busy.0, 1000).gap);
    assert_eq!((subject(&read(&busy.0, floor).events[0]).1, read(&quiet.0, 0).events.len()), (floor + 1, 1));
    (2..5).for_each(|index| put(&mut quiet.1, index, "burst", 12 * KIB));
    assert!(!read(&quiet.0, 1).gap, "a burst stays readable, although its ring is now the largest");
    drop((quiet, busy));
    assert_eq!(memory.bytes(), 0);
}

#[test]
fn large_values_reset_only_their_own_watchers() {
    let memory = FeedMemory::new(256 * KIB);
    let (ring, mut recorder) = started(&memory);
    put(&mut recorder, 1, "small", chunk::INLINE_BYTES_MAX);
    (2..=20).for_each(|index| put(&mut recorder, index, "large", 50 * KIB));
    assert!(memory.bytes() <= 256 * KIB);
    let read = |key: &'static str, after| ring.read(&[Keys::one(key)], after, u64::MAX, Detail::Events);
    assert_eq!(
        (read("small", 0).events.len(), read("small", 1).revision, read("large", 0).gap),
        (1, 20, true)
    );
    assert!(event_bytes(&read("large", 19).events[0]) > 50 * KIB);
    assert_eq!(ring.read(&[Keys::one("large")], 0, u64::MAX, Detail::Keys).events.len(), 19);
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
    recorder.resume(200);
    assert_eq!(b.now_or_never(), Some(101));
}
