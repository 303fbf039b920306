//! Tests that scans stay fast and correct among many deleted keys. They count steps instead of measuring time.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU32;

use proptest::prelude::*;

use super::*;

fn job(number: u32) -> Bytes {
    format!("d1job{number:08}").into()
}

fn open(dir: &Path) -> Fjall {
    let engine = Fjall::open(dir, &Options { write_buffer_bytes: 1 << 20, ..OPTIONS }).unwrap();
    engine.load(b"d1", &[], true).unwrap();
    engine
}

fn put(engine: &Fjall, numbers: impl Iterator<Item = u32>) {
    engine.write(&numbers.map(|number| Write::Put(job(number), "todo".into())).collect::<Vec<_>>()).unwrap();
}

fn delete(engine: &Fjall, numbers: impl Iterator<Item = u32>) {
    engine.write(&numbers.map(|number| Write::Delete(job(number))).collect::<Vec<_>>()).unwrap();
}

/// Returns the first job, and the number of deleted keys that the scan has stepped over.
fn head(engine: &Fjall, order: Order) -> (Option<Bytes>, usize) {
    let (view, mut steps) = (engine.view().unwrap(), 0);
    for entry in view.entries(prefix_range(b"d1job"), order) {
        match entry.unwrap() {
            (key, Some(_)) => return (Some(key), steps),
            (_, None) => steps += 1,
        }
    }
    (None, steps)
}

fn jobs_in(view: &dyn View, order: Order) -> Vec<Bytes> {
    let mut jobs: Vec<Bytes> = view.scan(prefix_range(b"d1job"), order).map(|pair| pair.unwrap().0).collect();
    if order == Order::Descending {
        jobs.reverse();
    }
    jobs
}

#[test]
fn a_scan_that_is_cut_short_helps_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    // Without merges, all deleted keys stay.
    let db = engine.handle.get().unwrap();
    let _merging = db.merging.lock();
    delete(&engine, 0..10_000);
    put(&engine, 10_000..10_001);
    let reaches_job = |_| {
        let view = engine.view().unwrap();
        let mut entries = view.entries(prefix_range(b"d1job"), Order::Ascending).take(3000);
        entries.any(|entry| entry.unwrap().1.is_some())
    };
    // Each scan records two pieces of 1,024 keys.
    assert_eq!((0..10).position(reaches_job), Some(4));
    assert!(head(&engine, Order::Ascending).1 < 64);
}

#[test]
fn merges_into_the_last_level_remove_deleted_keys() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, 0..1000);
    delete(&engine, 0..999);
    engine.compact(u64::MAX, Effort::Economical).unwrap();
    assert_eq!(head(&engine, Order::Ascending), (Some(job(999)), 0));
}

/// The writer puts one job after another into the range that the readers keep finding empty.
#[test]
fn a_gap_never_hides_a_concurrent_put() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, rounds) = (open(dir.path()), AtomicU32::new(0));
    std::thread::scope(|scope| {
        for order in [Order::Ascending, Order::Descending] {
            let (engine, rounds) = (&engine, &rounds);
            scope.spawn(move || {
                let started = std::time::Instant::now();
                while rounds.load(Relaxed) < 200 && started.elapsed().as_secs() < 60 {
                    head(engine, order);
                }
            });
        }
        for round in 0..200 {
            let number = 100 * round + 50;
            delete(&engine, 100 * round..100 * round + 100);
            put(&engine, number..=number);
            let found = head(&engine, Order::Ascending).0;
            rounds.store(if found == Some(job(number)) { round + 1 } else { u32::MAX }, Relaxed);
            assert_eq!(found, Some(job(number)));
            delete(&engine, number..=number);
        }
    });
}

#[test]
fn old_values_are_dropped_only_if_there_may_be_many() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &Options { write_buffer_bytes: 64 << 20, ..OPTIONS }).unwrap();
    engine.load(b"d1", &[], true).unwrap();
    let lsm = engine.handle.get().unwrap().trees().of(b"d1").lsm.clone();
    put(&engine, 0..100);
    engine.drop_old_values(b"d1").unwrap();
    assert!(lsm.memtable_entries() >= 100);
    (0..50).for_each(|_| put(&engine, 0..100));
    engine.drop_old_values(b"d1").unwrap();
    let entries = lsm.memtable_entries() as u64 + lsm.files().entries;
    assert!(entries < 1000, "a scan of 100 keys steps over {entries} entries");
}

mod slow {
    use super::*;

    #[test]
    fn queues_and_stacks_stay_fast_however_many_jobs_they_have_finished() {
        for order in [Order::Ascending, Order::Descending] {
            let dir = tempfile::tempdir().unwrap();
            let engine = open(dir.path());
            let mut steps = 0;
            for number in 0..3000 {
                put(&engine, number..=number);
                let (found, taken) = head(&engine, order);
                assert_eq!(found, Some(job(number)));
                delete(&engine, number..=number);
                steps += taken + head(&engine, order).1;
            }
            assert!(steps / 6000 < 64, "{order:?}: {} steps per scan", steps / 6000);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]

        /// Each step changes a run of keys. Then old and new views are scanned, which records gaps and uses them.
        #[test]
        fn views_see_the_same_jobs_with_gaps_as_without(
            steps in prop::collection::vec((0..400u32, 1..200u32, any::<bool>(), any::<bool>()), 1..30),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let engine = open(dir.path());
            let (mut jobs, mut views) = (BTreeSet::new(), Vec::new());
            for (first, count, is_put, keeps_view) in steps {
                if is_put {
                    put(&engine, first..first + count.div_ceil(40));
                    jobs.extend((first..first + count.div_ceil(40)).map(job));
                } else {
                    delete(&engine, first..first + count);
                    jobs.retain(|key| !(job(first)..job(first + count)).contains(key));
                }
                views.push((engine.view().unwrap(), jobs.iter().cloned().collect::<Vec<_>>()));
                for (view, expected) in &views {
                    prop_assert_eq!(&jobs_in(&**view, Order::Ascending), expected);
                    prop_assert_eq!(&jobs_in(&**view, Order::Descending), expected);
                }
                views.pop_if(|_| !keeps_view);
            }
        }
    }
}
