//! One test for each assumption about the hidden parts of fjall. They use a bare database, without the engine around it.

use std::ops::Bound::Unbounded;
use std::time::{Duration, Instant};

use fjall::Readable as _;

use super::*;
use crate::engine_dir::disk_bytes;
use crate::fjall::merge_plan::{MergeStep, Shape};
use crate::fjall::trees::Tree;
use crate::fjall::version::Version;

/// Values of this size are stored in blob files.
const LARGE: usize = 4000;

struct Bare {
    lsm: Lsm,
    database: Database,
    dir: tempfile::TempDir,
}

fn key(number: u32) -> String {
    format!("{number:06}")
}

/// Returns a value that can't be compressed.
fn value(number: u32, bytes: usize) -> Vec<u8> {
    let word = |at: usize| xxhash_rust::xxh3::xxh3_64_with_seed(&at.to_le_bytes(), number.into());
    (0..bytes / 8).flat_map(|at| word(at).to_le_bytes()).collect()
}

impl Bare {
    fn new() -> Bare {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::builder(dir.path()).worker_threads(1).open().unwrap();
        let lsm = Tree::open(&database, b"d1").unwrap().lsm.clone();
        Bare { lsm, database, dir }
    }

    fn put(&self, numbers: impl Iterator<Item = u32>, bytes: usize) {
        for number in numbers {
            self.lsm.keyspace.insert(key(number), value(number, bytes)).unwrap();
        }
    }

    fn flush(&self) {
        self.lsm.seal().unwrap();
        let started = Instant::now();
        while self.lsm.sealed_memtables() > 0 || is_worker_merging(&self.database) {
            assert!(started.elapsed().as_secs() < 30, "fjall does not flush");
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Fills the last level, so that fjall does not move later tables there by itself.
    fn load(&self, count: u32, bytes: usize) {
        let pairs = (0..count).map(|number| (key(number), value(number, bytes)));
        self.lsm.ingest(pairs, 0).unwrap();
    }

    fn now(&self) -> u64 {
        next_sequence_number(&self.database)
    }

    fn run(&self, step: MergeStep) -> bool {
        let shape = Shape { files: self.lsm.files(), free: 1 << 40, is_pinned: false };
        self.lsm.merge(shape.merge(step), self.now()).unwrap()
    }

    /// Returns the levels that have tables.
    fn levels(&self) -> Vec<usize> {
        let levels = self.lsm.files().levels;
        (0..=LAST).filter(|level| levels[*level] > 0).collect()
    }

    fn disk_bytes(&self) -> u64 {
        disk_bytes(&self.dir.path().join("keyspaces")).unwrap()
    }
}

#[test]
fn a_snapshot_sees_the_writes_below_its_sequence_number() {
    let bare = Bare::new();
    let before = bare.now();
    skip_sequence_numbers(&bare.database, 1000);
    bare.put(0..1, 8);
    let written = bare.lsm.last_write_to(key(0).as_bytes()).unwrap().unwrap();
    assert_eq!(written, before + 1000);
    assert_eq!(sequence_number_of(&bare.database.snapshot()), written + 1);
}

#[test]
fn a_sealed_memtable_is_flushed_and_no_longer_counts_as_memory() {
    let bare = Bare::new();
    bare.put(0..100, 800);
    assert_eq!((bare.lsm.memtable_entries(), bare.lsm.flushed_until()), (100, None));
    assert!(bare.lsm.memtable_bytes() > 80_000 && memory_bytes(&bare.database) > 80_000);
    let last = bare.now() - 1;
    bare.flush();
    assert_eq!((bare.lsm.memtable_bytes(), bare.lsm.flushed_until()), (0, Some(last)));
    assert_eq!(bare.lsm.table_count(), 1);
}

#[test]
fn fjall_merges_nothing_by_itself() {
    let bare = Bare::new();
    bare.load(10, 8);
    for _ in 0..10 {
        bare.put(0..10, 8);
        bare.flush();
    }
    assert_eq!(bare.lsm.level0_runs(), 10);
}

#[test]
fn merges_keep_the_sequence_number_of_a_write() {
    let bare = Bare::new();
    bare.put(0..1, 8);
    let written = bare.lsm.last_write_to(key(0).as_bytes()).unwrap();
    bare.flush();
    assert!(bare.run(MergeStep::Whole));
    assert_eq!(bare.lsm.last_write_to(key(0).as_bytes()).unwrap(), written);
    assert_eq!(bare.lsm.flushed_until(), written);
}

#[test]
fn ingested_pieces_go_straight_to_the_last_level() {
    let bare = Bare::new();
    for piece in 0..5 {
        bare.lsm.ingest([(key(piece), value(piece, LARGE))].into_iter(), 0).unwrap();
    }
    assert_eq!((bare.levels(), bare.lsm.table_count()), (vec![LAST], 5));
}

#[test]
fn an_iterator_outlives_its_snapshot_and_its_files() {
    let bare = Bare::new();
    bare.load(100, LARGE);
    let pairs = bare.lsm.range(&bare.database.snapshot(), (Unbounded, Unbounded));
    bare.put(0..100, 8);
    bare.flush();
    assert!(bare.run(MergeStep::Whole) && bare.run(MergeStep::Cleanup));
    bare.lsm.release(bare.now()).unwrap();
    assert_eq!(pairs.filter(|pair| pair.as_ref().unwrap().1.len() == LARGE).count(), 100);
}

#[test]
fn replaced_files_stay_until_the_watermark_has_passed() {
    let bare = Bare::new();
    bare.load(1000, 800);
    let (full, snapshot) = (bare.disk_bytes(), bare.database.snapshot());
    let watermark = sequence_number_of(&snapshot);
    bare.put(0..1000, 8);
    bare.flush();
    bare.lsm.merge(Merge::Levels { from: 0, into: LAST }, watermark).unwrap();
    bare.lsm.merge(Merge::Levels { from: 0, into: LAST }, watermark).unwrap();
    bare.lsm.release(watermark).unwrap();
    assert_eq!(snapshot.get(&bare.lsm.keyspace, key(7)).unwrap().unwrap().len(), 800);
    assert!(bare.disk_bytes() > full / 2);
    drop(snapshot);
    assert!(bare.run(MergeStep::Whole));
    bare.lsm.release(bare.now()).unwrap();
    assert!(bare.disk_bytes() < full / 4, "{} of {full}", bare.disk_bytes());
}

#[test]
fn a_regular_step_waits_for_eight_tables() {
    let bare = Bare::new();
    bare.load(10, 8);
    for tables in 1..=8 {
        bare.put(0..10, 8);
        bare.flush();
        assert_eq!(bare.run(MergeStep::Regular), tables == 8, "{tables} tables");
    }
    assert_eq!(bare.levels(), [LAST]);
}

#[test]
fn a_shallow_step_leaves_the_last_level_and_its_garbage_alone() {
    let bare = Bare::new();
    bare.load(100, LARGE);
    bare.put(0..100, 8);
    bare.flush();
    assert!(bare.run(MergeStep::Shallow));
    assert_eq!((bare.levels(), bare.lsm.files().garbage), (vec![LAST - 1, LAST], 0));
}

/// This relies on a threshold of 0 and on an absurd growth of the levels.
#[test]
fn dividing_and_draining_empty_the_upper_levels() {
    let bare = Bare::new();
    bare.load(4000, 400);
    for half in 0..2 {
        bare.put((half..4000).step_by(2), 400);
        bare.flush();
    }
    assert!(bare.run(MergeStep::Divide));
    assert_eq!(bare.levels(), [LAST - 1, LAST]);
    assert!(bare.lsm.table_count() > 8, "the new tables are narrow");
    for _ in 0..100 {
        bare.run(MergeStep::Drain);
    }
    assert_eq!((bare.levels(), bare.lsm.files().entries), (vec![LAST], 4000));
}

#[test]
fn a_dead_blob_file_is_deleted_by_the_next_merge_even_of_empty_levels() {
    let bare = Bare::new();
    bare.load(100, LARGE);
    bare.put(0..100, 8);
    bare.flush();
    assert!(bare.run(MergeStep::Whole));
    let files = bare.lsm.files();
    assert!(files.blobs > 0 && files.garbage == files.blobs, "{files:?}");
    assert!(bare.run(MergeStep::Cleanup));
    assert_eq!(bare.lsm.files().blobs, 0);
}

#[test]
fn dropped_tables_free_their_space() {
    let bare = Bare::new();
    bare.load(100, LARGE);
    let full = bare.disk_bytes();
    bare.lsm.drop_tables().unwrap();
    bare.lsm.release(bare.now()).unwrap();
    assert!(bare.disk_bytes() < full / 4, "{} of {full}", bare.disk_bytes());
}

#[test]
fn each_blob_file_knows_its_garbage_and_its_keys() {
    let bare = Bare::new();
    for piece in 0..2 {
        let pairs = (10 * piece..10 * piece + 10).map(|number| (key(number), value(number, LARGE)));
        bare.lsm.ingest(pairs, 0).unwrap();
    }
    bare.put(10..12, 8);
    bare.flush();
    assert!(bare.run(MergeStep::Whole));
    let [file] = bare.lsm.blob_files_with_garbage().unwrap()[..] else { panic!("not one file") };
    assert_eq!((file.garbage / LARGE as u64, file.bytes / LARGE as u64), (2, 10));
    let mut keys = Vec::new();
    bare.lsm.keys_in_blob_files(&[file.id].into(), |key, _| keys.push(key.to_vec())).unwrap();
    assert_eq!(keys, (12..20).map(|number| key(number).into_bytes()).collect::<Vec<_>>());
}

#[test]
fn tables_and_the_catalog_can_be_read_without_the_database() {
    let bare = Bare::new();
    bare.load(10, LARGE);
    bare.put(3..4, 8);
    bare.flush();
    let tables = |id: u64| {
        let version = Version::read(&bare.dir.path().join(format!("keyspaces/{id}"))).unwrap();
        version.tables.iter().map(|table| TableFile::open(table).unwrap()).collect::<Vec<_>>()
    };
    let catalog: Vec<Stored> = tables(0).iter().flat_map(|table| table.entries().unwrap()).collect();
    let names: Vec<_> = catalog.iter().filter_map(keyspace_in_catalog).collect();
    assert_eq!(names, [(1, Some("records-64-31".into()))]);
    let found: Vec<Stored> =
        tables(1).iter().map(|table| table.get(key(3).as_bytes()).unwrap().unwrap()).collect();
    let [newer, older] = &found[..] else { panic!("{found:?}") };
    assert!(matches!(&newer.value, StoredValue::Inline(value) if value.len() == 8), "{newer:?}");
    assert!(matches!(older.value, StoredValue::Blob(address) if address.bytes == LARGE as u64), "{older:?}");
    assert!(newer.sequence_number > older.sequence_number);
}
