//! Tests for the lifecycle of segments: they are created, released and reused, and logs that are rarely written to are
//! copied forward.

use super::*;
use crate::wal::format::{SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::wal::group_log::Location;
use crate::wal::segments::segment_name;

/// Repeatedly appends to a log and purges it, so that segments fill up and are released.
fn churn(wal: &Wal, group: u32, indexes: std::ops::Range<u64>) {
    let log = wal.log(key(group));
    for index in indexes {
        append(&log, &[entry(1, index, &"c".repeat(3000))]);
        if index % 4 == 0 {
            sync(|done| log.purge(id(1, index), done)).unwrap();
        }
    }
}

/// Waits until the writer has released old segments, which happens only after a batch's callbacks have run.
fn settle(wal: &Wal) {
    let log = wal.log(key(9999));
    for _ in 0..20 {
        sync(|done| log.barrier(done)).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

#[test]
fn the_vote_of_an_idle_group_survives_the_release_of_its_segment() {
    let sim = Sim::new();
    let wal = open(&sim);
    for group in 1..=50 {
        let log = wal.log(key(group));
        sync(|done| log.save_vote(format!("vote of {group}").into(), done)).unwrap();
    }
    let idle = wal.log(key(1));
    append(&idle, &[entry(1, 1, "idle a"), entry(1, 2, "idle b")]);
    sync(|done| idle.purge(id(1, 1), done)).unwrap();
    let destroyed = wal.log(key(50));
    sync(|done| destroyed.destroy(done)).unwrap();
    churn(&wal, 100, 1..400);
    settle(&wal);
    assert!(sim.segments().len() <= 3, "{:?}", sim.segments());
    assert!(wal.disk_bytes() <= 5 * options().segment_bytes, "{}", wal.disk_bytes());
    for wal in [wal, open(&sim.kill()), open(&sim.power_loss(|| false))] {
        for group in 1..=49 {
            assert_eq!(wal.log(key(group)).vote(), Some(format!("vote of {group}").into()));
        }
        assert_eq!(wal.log(key(50)).vote(), None);
        assert_eq!(wal.log(key(1)).purged(), Some(id(1, 1)));
        assert_eq!(wal.log(key(1)).entries(2, 3, 0).unwrap(), [entry(1, 2, "idle b")]);
    }
}

#[test]
fn slow_logs_are_copied_forward_under_load() {
    let sim = Sim::new();
    // Disable the cache, so that the entries to copy have to be read from the old segment.
    let options = Options { cache_bytes: 0, ..options() };
    let wal = open_with(&sim, options.clone()).unwrap();
    let slow_logs = [1, 2, 3].map(|group| wal.log(key(group)));
    std::thread::scope(|scope| {
        let churning = scope.spawn(|| churn(&wal, 100, 1..300));
        for index in 1..=40 {
            for slow_log in &slow_logs {
                append(slow_log, &[entry(1, index, &format!("slow_log {index}"))]);
            }
        }
        // Change the logs while the writer is copying them.
        sync(|done| slow_logs[0].truncate_from(31, done)).unwrap();
        append(&slow_logs[0], &[entry(2, 31, "instead")]);
        sync(|done| slow_logs[1].purge(id(1, 20), done)).unwrap();
        churning.join().unwrap();
    });
    settle(&wal);
    assert!(sim.segments().len() <= 4, "{:?}", sim.segments());
    for slow_log in &slow_logs {
        // Check that no entry refers to a released file.
        let cell = wal.shared().cell(slow_log.key());
        for slot in cell.lock().slots() {
            let Location::Durable { segment, .. } = &slot.location else { panic!("{slot:?} is not durable") };
            let name = segment_name(segment.salt.segment);
            assert!(sim.segments().iter().any(|path| path.ends_with(&name)), "{name} was released");
        }
    }
    for wal in [wal, open_with(&sim.kill(), options).unwrap()] {
        let expected = |from: u64, to: u64| -> Vec<Entry> {
            (from..=to).map(|index| entry(1, index, &format!("slow_log {index}"))).collect()
        };
        let mut first = expected(1, 30);
        first.push(entry(2, 31, "instead"));
        assert_eq!(wal.log(key(1)).entries(1, 99, usize::MAX).unwrap(), first);
        assert_eq!(wal.log(key(2)).entries(21, 99, usize::MAX).unwrap(), expected(21, 40));
        assert_eq!(wal.log(key(3)).entries(1, 99, usize::MAX).unwrap(), expected(1, 40));
    }
}

#[test]
fn a_log_too_large_to_copy_keeps_its_segments_until_it_is_purged() {
    let sim = Sim::new();
    let wal = open(&sim);
    let large = wal.log(key(1));
    for index in 1..=20 {
        append(&large, &[entry(1, index, &"l".repeat(4000))]);
    }
    churn(&wal, 2, 1..200);
    settle(&wal);
    let pinned = sim.segments().len();
    assert!(pinned > 10, "the large log must keep its segments: {pinned}");
    assert_eq!(open(&sim.kill()).log(key(1)).entries(1, 99, usize::MAX).unwrap().len(), 20);
    sync(|done| large.purge(id(1, 20), done)).unwrap();
    settle(&wal);
    assert!(sim.segments().len() <= 2, "{:?}", sim.segments());
}

#[test]
fn files_are_reused_and_their_old_records_are_ignored() {
    let sim = Sim::new();
    let wal = open(&sim);
    churn(&wal, 1, 1..200);
    settle(&wal);
    assert!(sim.creates() <= 4, "{} files were created", sim.creates());
    let last = sim.segments().pop().unwrap();
    let content = sim.read(&last);
    let salt = SegmentHeader::decode(&content).unwrap().salt;
    assert!(salt.segment > 10, "{salt:?}");
    // After the end of the log, the reused file still contains old batches. Recovery must not mistake them for new
    // ones.
    let old_frames = content[SEGMENT_HEADER_BYTES..].windows(4).filter(|window| window == b"RKVB").count();
    assert!(old_frames >= 3);
    for crashed in [sim.kill(), sim.power_loss(|| false)] {
        let recovered = open(&crashed);
        assert_eq!(recovered.log(key(1)).last(), wal.log(key(1)).last());
        churn(&recovered, 1, 200..260);
        let log = open(&crashed.kill()).log(key(1));
        assert_eq!(log.last(), Some(id(1, 259)));
    }
}

#[test]
fn spare_files_are_deleted_while_the_disk_is_low() {
    let sim = Sim::new();
    let wal = open(&sim);
    let segments = || sim.segments().len() as u64 * options().segment_bytes;
    let keeps_spares = |round: &u64| {
        churn(&wal, 1, round * 20 + 1..round * 20 + 21);
        settle(&wal);
        wal.disk_bytes() > segments()
    };
    let next = ((0..100).find(keeps_spares).unwrap() + 1) * 20 + 1;
    wal.set_disk_low(true);
    block_on(wal.probe(std::time::Duration::from_secs(1))).unwrap();
    settle(&wal);
    assert_eq!(wal.disk_bytes(), segments());
    churn(&wal, 1, next..next + 200);
    settle(&wal);
    assert_eq!(wal.disk_bytes(), segments());
    assert_eq!(open(&sim.power_loss(|| false)).log(key(1)).last(), Some(id(1, next + 199)));
}

#[test]
fn a_partly_prepared_file_is_deleted_once_a_release_is_on_time() {
    let sim = Sim::new();
    let wal = open_with(&sim, Options { segment_bytes: 4 << 20, ..options() }).unwrap();
    let log = wal.log(key(1));
    let payload = "a".repeat(100_000);
    // A segment takes 40 entries, so the first one is released while the third one is being prepared.
    for index in 1..=90 {
        append(&log, &[entry(1, index, &payload)]);
        if index == 68 {
            sync(|done| log.purge(id(1, index), done)).unwrap();
        }
    }
    settle(&wal);
    let file_bytes = || sim.paths().iter().map(|path| sim.read(path).len()).sum::<usize>();
    assert!(file_bytes() > 8 << 20, "the next release may be late, too");

    sync(|done| log.purge(id(1, 90), done)).unwrap();
    settle(&wal);
    assert_eq!(file_bytes(), 8 << 20);
}

#[test]
fn a_batch_larger_than_a_segment_gets_its_own_segment() {
    let sim = Sim::new();
    let wal = open(&sim);
    let log = wal.log(key(1));
    append(&log, &[entry(1, 1, "small")]);
    let large = [entry(1, 2, &"a".repeat(100_000)), entry(1, 3, &"b".repeat(50_000))];
    append(&log, &large);
    append(&log, &[entry(1, 4, "small again")]);
    assert_eq!(open(&sim.kill()).log(key(1)).entries(2, 4, usize::MAX).unwrap(), large);
    sync(|done| log.purge(id(1, 4), done)).unwrap();
    churn(&wal, 1, 5..40);
    settle(&wal);
    assert!(wal.disk_bytes() < 150_000, "{}", wal.disk_bytes());
}

#[test]
fn thousands_of_groups_share_the_log() {
    let sim = Sim::new();
    let wal = open_with(&sim, Options { segment_bytes: 256 * 1024, ..options() }).unwrap();
    let groups = 2000;
    let mut last = None;
    for round in 1..=3 {
        for group in 0..groups {
            let log = wal.log(key(group));
            let (done, called) = done();
            block_on(log.append(vec![entry(1, round, &format!("{group}/{round}"))], done)).unwrap();
            if group % 2 == 0 {
                block_on(log.purge(id(1, round - 1), Box::new(drop))).unwrap();
            }
            last = Some(called);
        }
    }
    last.unwrap().recv().unwrap().unwrap();
    settle(&wal);
    let wal = open(&sim.kill());
    assert_eq!(wal.keys().len(), groups as usize);
    for group in 0..groups {
        let log = wal.log(key(group));
        let from = if group % 2 == 0 { 3 } else { 1 };
        let expected: Vec<_> = (from..=3).map(|round| entry(1, round, &format!("{group}/{round}"))).collect();
        assert_eq!(log.entries(from, 9, usize::MAX).unwrap(), expected);
    }
}

#[test]
fn segments_do_not_accumulate_over_many_crashes() {
    let mut sim = Sim::new();
    for round in 1..=30 {
        let wal = open(&sim);
        let log = wal.log(key(1));
        append(&log, &[entry(round, round, "one per run")]);
        settle(&wal);
        sim = sim.kill();
    }
    let wal = open(&sim);
    assert_eq!(wal.log(key(1)).entries(1, 99, usize::MAX).unwrap().len(), 30);
    assert!(sim.segments().len() <= 4, "{:?}", sim.segments());
}

#[test]
fn small_batches_do_not_each_wait_for_the_next_segment() {
    let sim = Sim::new();
    let wal = open_with(&sim, Options { segment_bytes: 2 << 20, ..options() }).unwrap();
    let log = wal.log(key(1));
    (1..=2).for_each(|index| append(&log, &[entry(1, index, &"c".repeat(512 << 10))]));
    append(&log, &[entry(1, 3, "small")]);
    let before = sim.syncs();
    (4..=6).for_each(|index| append(&log, &[entry(1, index, "small")]));
    assert_eq!((sim.syncs() - before, sim.paths().len()), (3, 2));
}

#[test]
fn a_start_does_not_wait_for_an_fsync_per_small_step() {
    let syncs = |segment_bytes| {
        let sim = Sim::new();
        let _wal = open_with(&sim, Options { segment_bytes, ..options() }).unwrap();
        sim.syncs()
    };
    assert_eq!(syncs(4 << 20), syncs(32 << 10));
}

#[test]
fn a_start_begins_with_a_short_segment_and_prepares_the_next_one_in_time() {
    const MIB: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let options = || Options { segment_bytes: 12 * MIB, ..Options::new(dir.path()) };
    let size = |name: &str| std::fs::metadata(dir.path().join(name)).map_or(0, |file| file.len());
    let payload = "x".repeat(MIB as usize);
    let entries: Vec<Entry> = (1..=4).map(|index| entry(1, index, &payload)).collect();

    let wal = Wal::open(options(), metrics()).unwrap();
    let log = wal.log(key(1));
    let append_and_prepare = |at: usize| {
        append(&log, &entries[at..=at]);
        settle(&wal);
    };
    append_and_prepare(0);
    assert_eq!((size("0000000000000001.wal"), size("next.new")), (4 * MIB, 0));
    (1..3).for_each(append_and_prepare);
    assert!(size("next.new") >= 6 * MIB, "half of the second half is used");
    append_and_prepare(3);
    assert_eq!(size("0000000000000002.wal"), 12 * MIB);
}
