//! Tests the check and the salvage of sled's files against sled itself.

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeBounds as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::log::{Body, SEGMENT_BYTES};
use super::pages::Pages;
use crate::{Batch, Engine, Error, Kind, Loss, Options, Order, prefix_range};

type Records = BTreeMap<Bytes, Bytes>;
type Files = BTreeMap<PathBuf, Vec<u8>>;

const OPTIONS: Options =
    Options { record_cache_bytes: 0, engine_cache_bytes: 1 << 20, write_buffer_bytes: 64 << 20 };

const KEYS: u32 = 600;

fn key(number: u32) -> Bytes {
    format!("key {number:04}").into()
}

/// Replaces every `step`th key, and deletes a run of keys, so that sled merges leaves. One value needs a blob.
fn write_round(engine: &dyn Engine, round: u32, step: usize) {
    for first in (0..KEYS).step_by(50) {
        let mut batch = Batch::default();
        for number in (first..first + 50).step_by(step) {
            let copies = if number == 300 { 10_000 } else { 20 };
            batch.put(key(number), format!("{number} in round {round}, ").repeat(copies));
        }
        engine.apply(batch).unwrap();
    }
    let mut batch = Batch::default();
    (0..40).for_each(|at| batch.delete(key((round * 70 + at) % 250)));
    engine.apply(batch).unwrap();
}

fn records_of(engine: &dyn Engine) -> Records {
    engine.view().unwrap().scan(prefix_range(b""), Order::Ascending).map(Result::unwrap).collect()
}

/// Creates an engine with writes before and after its last start. Returns the records.
fn fill(dir: &Path) -> Records {
    let mut records = Records::new();
    for (round, step) in [(0, 1), (1, 3)] {
        let engine = crate::open(Kind::Sled, dir, &OPTIONS).unwrap();
        write_round(engine.as_ref(), round, step);
        records = records_of(engine.as_ref());
        engine.close().unwrap();
    }
    records
}

fn files(dir: &Path) -> Files {
    let in_dir = |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let paths = in_dir(dir).chain(in_dir(&dir.join("blobs")));
    // Directories can't be read, and sled may have deleted a blob meanwhile.
    paths.filter_map(|path| Some((path.strip_prefix(dir).unwrap().into(), fs::read(&path).ok()?))).collect()
}

fn dir_with(files: &Files) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("blobs")).unwrap();
    for (name, content) in files {
        fs::write(dir.path().join(name), content).unwrap();
    }
    dir
}

fn salvage(dir: &Path) -> (Records, Vec<Loss>) {
    let copy = crate::open(Kind::Memory, dir, &OPTIONS).unwrap();
    let losses = crate::salvage(Kind::Sled, dir, copy.as_ref()).unwrap();
    (records_of(copy.as_ref()), losses)
}

/// Checks that each record is saved or reported, and that no read after a start returns an older value. Returns the losses, and
/// whether the start was refused.
fn check_damage(damaged: &Files, records: &Records, wrong_max: usize, damage: &str) -> (Vec<Loss>, bool) {
    let dir = dir_with(damaged);
    let (saved, losses) = salvage(dir.path());
    let mut wrong = 0;
    for key in (0..KEYS).map(key).filter(|key| saved.get(key) != records.get(key)) {
        let explains = |loss: &Loss| match loss {
            Loss::Value(lost) | Loss::Outdated(lost) => *lost == key,
            Loss::Range(range) => !saved.contains_key(&key) && range.contains(&key),
            Loss::Unknown(_) => true,
        };
        assert!(losses.iter().any(explains), "{damage}: {key:?} is not in {losses:?}");
        wrong += 1;
    }
    assert!(wrong <= wrong_max, "{damage}: {wrong} records: {losses:?}");

    let checked = crate::check(Kind::Sled, dir.path());
    assert!(files(dir.path()) == *damaged, "{damage}: the files have changed");
    let is_refused = checked.is_err();
    match checked.and_then(|checked| checked.open(&OPTIONS)) {
        Ok(engine) => {
            for key in (0..KEYS).map(key) {
                let Ok(value) = engine.get(&key) else { continue };
                assert_eq!(value.as_ref(), records.get(&key), "{damage}: {key:?}");
            }
        }
        Err(error) => {
            assert!(matches!(error, Error::Corrupt { .. } | Error::Refused(_)), "{damage}: {error}")
        }
    }
    (losses, is_refused)
}

fn flipped(whole: &Files, name: &Path, at: usize) -> Files {
    let mut damaged = whole.clone();
    damaged.get_mut(name).unwrap()[at] ^= 1 << (at % 8);
    damaged
}

/// Flips `flips` bits in the file `db`, and one in each other file.
fn flipped_bits_are_refused_or_reported(flips: usize) {
    let dir = tempfile::tempdir().unwrap();
    let records = fill(dir.path());
    let whole = files(dir.path());
    assert_eq!(salvage(dir.path()), (records.clone(), Vec::new()));
    let mut refusals = 0;
    for (name, content) in &whole {
        let flips = if name == Path::new("db") { flips } else { 1 };
        for at in (10..content.len()).step_by(content.len() / flips + 1) {
            let damage = format!("byte {at} of {}", name.display());
            let (_, is_refused) = check_damage(&flipped(&whole, name, at), &records, 40, &damage);
            assert!(is_refused || name != Path::new("conf"), "{damage}");
            refusals += usize::from(is_refused);
        }
    }
    assert!(refusals > 0);
}

#[test]
fn a_flipped_bit_costs_one_leaf_at_most() {
    flipped_bits_are_refused_or_reported(6);
}

#[test]
fn a_flipped_bit_in_a_header_costs_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let records = fill(dir.path());
    let whole = files(dir.path());
    let pages = Pages::read(dir.path()).unwrap();
    let newest = pages.parts.values().flatten().filter_map(|part| match &part.body {
        Body::Inline(bytes) if bytes.end - bytes.start > 100 => Some((part.position, bytes.start)),
        _ => None,
    });
    let (position, body_at) = newest.max().unwrap();
    let segment_at = body_at - body_at % SEGMENT_BYTES as u64;
    let header = segment_at + position % SEGMENT_BYTES as u64..body_at;
    for at in header.skip(3).chain([segment_at + 5]) {
        let damaged = flipped(&whole, Path::new("db"), usize::try_from(at).unwrap());
        assert_eq!(check_damage(&damaged, &records, 0, &format!("byte {at}")), (Vec::new(), true));
    }
}

#[test]
fn lost_files_and_a_lost_end_of_the_log_refuse_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let records = fill(dir.path());
    let whole = files(dir.path());

    let mut without_blobs = whole.clone();
    without_blobs.retain(|name, _| !name.starts_with("blobs"));
    assert!(check_damage(&without_blobs, &records, 40, "no blobs").1);

    let mut cut = whole.clone();
    let log = cut.get_mut(Path::new("db")).unwrap();
    log.truncate(log.iter().rposition(|byte| *byte != 0).unwrap() - 5000);
    assert!(check_damage(&cut, &records, 100, "cut").1);

    fs::write(dir.path().join("db"), "").unwrap();
    assert!(crate::check(Kind::Sled, dir.path()).is_err());
    fs::remove_file(dir.path().join("db")).unwrap();
    assert!(crate::check(Kind::Sled, dir.path()).is_err());
}

#[test]
fn a_torn_write_after_the_last_checkpoint_is_no_corruption() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path());
    let old_mark = fs::read(dir.path().join("checkpoint.rushkv")).unwrap();
    let engine = crate::open(Kind::Sled, dir.path(), &OPTIONS).unwrap();
    write_round(engine.as_ref(), 2, 7);
    engine.close().unwrap();
    let pages = Pages::read(dir.path()).unwrap();
    let last = pages.parts.values().flatten().max_by_key(|part| part.position).unwrap();
    let Body::Inline(last) = &last.body else { panic!("{last:?}") };
    let end = usize::try_from(last.end).unwrap();
    for sector in [end - 600, end - 9000] {
        let mut torn = files(dir.path());
        torn.insert("checkpoint.rushkv".into(), old_mark.clone());
        torn.get_mut(Path::new("db")).unwrap()[sector..sector + 512].fill(0);
        let torn = dir_with(&torn);
        let salvaged = salvage(torn.path());
        let recovered = crate::open(Kind::Sled, torn.path(), &OPTIONS).unwrap();
        assert!(salvaged == (records_of(recovered.as_ref()), Vec::new()), "{:?}", salvaged.1);
    }
}

#[test]
fn a_missing_blob_from_before_the_last_start_may_hide_any_loss() {
    let dir = tempfile::tempdir().unwrap();
    let records = fill(dir.path());
    crate::open(Kind::Sled, dir.path(), &OPTIONS).unwrap().close().unwrap();
    let mut damaged = files(dir.path());
    damaged.retain(|name, _| !name.starts_with("blobs"));
    let (losses, is_refused) = check_damage(&damaged, &records, 40, "no blobs");
    assert!(is_refused && matches!(losses[0], Loss::Unknown(_)), "{losses:?}");
}

/// sled would erase the segments before it, too.
#[test]
fn a_lost_durable_segment_after_the_last_checkpoint_refuses_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(Kind::Sled, dir.path(), &OPTIONS).unwrap();
    write_round(engine.as_ref(), 0, 1);
    engine.checkpoint().unwrap();
    (1..4).for_each(|round| write_round(engine.as_ref(), round, 1));
    drop(engine);
    let pages = Pages::read(dir.path()).unwrap();
    let number = (pages.durable_below - 1) / SEGMENT_BYTES as u64;
    let lost = pages.log.segments().unwrap().into_iter().find(|segment| segment.number == number).unwrap();
    let start = usize::try_from(lost.offset).unwrap();
    let mut damaged = files(dir.path());
    damaged.get_mut(Path::new("db")).unwrap()[start..start + SEGMENT_BYTES].fill(0);
    let refusal = crate::check(Kind::Sled, dir_with(&damaged).path()).map(drop).unwrap_err();
    assert!(refusal.to_string().ends_with("a part of the file db is missing"), "{refusal}");
}

/// Returns the files after a batch of several segments has failed at its only blob, and the records before that batch.
fn fail_a_batch() -> (Files, Records) {
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(Kind::Sled, dir.path(), &OPTIONS).unwrap();
    let batch_of = |value_bytes| {
        let mut batch = Batch::default();
        (0..KEYS).for_each(|number| batch.put(key(number), vec![7; value_bytes]));
        batch
    };
    engine.apply(batch_of(10)).unwrap();
    engine.checkpoint().unwrap();
    let records = records_of(engine.as_ref());

    let mut batch = batch_of(2000);
    batch.put("large", vec![7; SEGMENT_BYTES]);
    fs::remove_dir(dir.path().join("blobs")).unwrap();
    engine.apply(batch).unwrap_err();
    fs::create_dir(dir.path().join("blobs")).unwrap();

    // sled writes in the background.
    let deadline = Instant::now() + Duration::from_secs(30);
    while Pages::read(dir.path()).unwrap().failed_batch.is_none() {
        assert!(Instant::now() < deadline, "sled has not canceled the batch");
        std::thread::sleep(Duration::from_millis(10));
    }
    (files(dir.path()), records)
}

#[test]
fn a_batch_that_fails_halfway_is_rolled_back() {
    // sled applies a batch in a random order, so it can also fail before any of it is in the file.
    let is_half_written = |(failed, records): &(Files, Records)| {
        let dir = dir_with(failed);
        let db = sled::open(dir.path()).unwrap();
        records.iter().any(|(key, value)| db.get(key).unwrap().unwrap() != value)
    };
    let mut attempts = std::iter::repeat_with(fail_a_batch).take(30);
    let (failed, mut records) = attempts.find(is_half_written).expect("sled alone keeps a part of the batch");
    assert_eq!(check_damage(&failed, &records, 0, "a failed batch"), (Vec::new(), false));

    // The rest of the batch must not return when the log grows over it.
    let dir = dir_with(&failed);
    for round in 0..3 {
        let engine = crate::open(Kind::Sled, dir.path(), &OPTIONS).unwrap();
        assert!(records_of(engine.as_ref()) == records, "round {round}");
        write_round(engine.as_ref(), round, 3);
        records = records_of(engine.as_ref());
        engine.close().unwrap();
    }
}

mod slow {
    use super::*;

    #[test]
    fn many_flipped_bits_are_refused_or_reported() {
        flipped_bits_are_refused_or_reported(300);
    }

    #[test]
    fn lost_sectors_are_refused_or_reported() {
        let dir = tempfile::tempdir().unwrap();
        let records = fill(dir.path());
        let whole = files(dir.path());
        for at in (0..whole[Path::new("db")].len() - 4096).step_by(3 * 4096) {
            let mut damaged = whole.clone();
            damaged.get_mut(Path::new("db")).unwrap()[at..at + 4096].fill(0);
            check_damage(&damaged, &records, 100, &format!("the sector at byte {at}"));
        }
    }

    /// Such a segment has zeros, or what it had before sled reused it. Either looks like a segment that sled has freed.
    #[test]
    fn lost_segments_are_refused_or_harmless() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path());
        let earlier = fs::read(dir.path().join("db")).unwrap();
        let engine = crate::open(Kind::Sled, dir.path(), &OPTIONS).unwrap();
        // Each key is written only once, so that old segments stay in use.
        for number in (0..KEYS).step_by(3) {
            let mut batch = Batch::default();
            batch.put(key(number), vec![7; 15_000]);
            engine.apply(batch).unwrap();
        }
        let records = records_of(engine.as_ref());
        engine.close().unwrap();
        let whole = files(dir.path());
        let zeros = vec![0; SEGMENT_BYTES];
        let mut refusals = 0;
        for number in 0..whole[Path::new("db")].len() / SEGMENT_BYTES {
            let segment = number * SEGMENT_BYTES..(number + 1) * SEGMENT_BYTES;
            for content in earlier.get(segment.clone()).into_iter().chain([&zeros[..]]) {
                let mut damaged = whole.clone();
                damaged.get_mut(Path::new("db")).unwrap()[segment.clone()].copy_from_slice(content);
                let (_, is_refused) =
                    check_damage(&damaged, &records, KEYS as usize, &format!("segment {number}"));
                refusals += usize::from(is_refused);
            }
        }
        assert!(refusals > 3, "{refusals}");
    }

    /// The end of a reused segment can reach the disk before its header does.
    #[test]
    fn a_segment_that_is_half_overwritten_is_no_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let engine = crate::open(Kind::Sled, dir.path(), &OPTIONS).unwrap();
        (0..30).for_each(|round| write_round(engine.as_ref(), round, 1));
        let records = records_of(engine.as_ref());
        engine.close().unwrap();
        let pages = Pages::read(dir.path()).unwrap();
        let (segments, used) = (pages.log.segments().unwrap(), pages.used_segments());
        let unused = segments.iter().find(|segment| !used.contains(&segment.number)).unwrap();
        let later = segments[segments.len() - 2];
        assert!(unused.number < later.number);
        let [unused, later] = [unused.offset, later.offset].map(|offset| usize::try_from(offset).unwrap());
        let mut torn = files(dir.path());
        let log = torn.get_mut(Path::new("db")).unwrap();
        log.copy_within(later + 4096..later + SEGMENT_BYTES, unused + 4096);
        assert_eq!(check_damage(&torn, &records, 0, "torn"), (Vec::new(), false));
    }

    /// sled moves pages, reuses segments and deletes blobs only after many writes.
    #[test]
    fn intact_files_pass_after_many_writes_and_starts() {
        let dir = tempfile::tempdir().unwrap();
        for start in 0..12 {
            let engine = crate::open(Kind::Sled, dir.path(), &OPTIONS).unwrap();
            for round in 0..start {
                write_round(engine.as_ref(), start * 12 + round, 1 + round as usize % 3);
            }
            if start % 4 == 3 {
                engine.compact(0, crate::Effort::Thorough).unwrap();
            }
            let records = records_of(engine.as_ref());
            engine.close().unwrap();
            // sled's threads can still shorten the file after it is closed. They keep its lock until then.
            drop(engine);
            std::fs::File::open(dir.path().join("db")).unwrap().lock().unwrap();
            let salvaged = salvage(dir.path());
            assert!(salvaged == (records, Vec::new()), "start {start}: {:?}", salvaged.1);
        }
    }
}
