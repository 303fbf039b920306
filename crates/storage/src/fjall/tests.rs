//! Tests for the fjall engine: recovery of the journal after a simulated power loss, and compaction.

mod damage;
mod queues;

use std::fs;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use fjall::AbstractTree as _;

use super::*;
use crate::{Batch, Order, prefix_range};

const PAGE: usize = 4096;
const OPTIONS: Options =
    Options { record_cache_bytes: 0, engine_cache_bytes: 1 << 20, write_buffer_bytes: 128 << 20 };

/// Returns batch number `n`, which contains one small and one large value. It takes up about 9 KiB in the journal.
fn batch(n: u32) -> Batch {
    let mut batch = Batch::default();
    batch.put(format!("small {n}"), n.to_le_bytes().to_vec());
    batch.put(format!("large {n}"), vec![0x40_u8.wrapping_add(n as u8); 9000]);
    batch
}

fn journal(dir: &Path) -> PathBuf {
    let mut journals: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "jnl"))
        .collect();
    assert_eq!(journals.len(), 1);
    journals.remove(0)
}

/// Creates a database with eight batches. Batches 1 to 3 were checkpointed by an earlier run, batches 4 to 8 were not.
/// Returns the database's directory and the length of the checkpointed part of the journal.
fn database() -> (tempfile::TempDir, usize) {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    for n in 1..=3 {
        engine.apply(batch(n)).unwrap();
    }
    engine.close().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    let durable = fs::metadata(journal(dir.path())).unwrap().len() as usize;
    for n in 4..=8 {
        engine.apply(batch(n)).unwrap();
    }
    drop(engine);
    (dir, durable)
}

/// Returns the number of batches in the engine. Panics if a batch is incomplete or if an earlier one is missing.
fn prefix(engine: &Fjall) -> u32 {
    let count = (1..).find(|n| engine.get(format!("small {n}").as_bytes()).unwrap().is_none()).unwrap() - 1;
    for n in 1..=8 {
        for write in batch(n).writes {
            let Write::Put(key, value) = write else { unreachable!() };
            assert_eq!(engine.get(&key).unwrap(), (n <= count).then_some(value), "batch {n} of {count}");
        }
    }
    count
}

#[test]
fn any_page_that_was_not_fsynced_may_be_missing() {
    let (original, durable) = database();
    let whole = fs::read(journal(original.path())).unwrap();
    assert!(whole.len() - durable > 10 * PAGE);
    let mut refused_by_fjall = 0;
    for page in durable.div_ceil(PAGE)..whole.len() / PAGE {
        let (dir, _) = database();
        let mut torn = whole.clone();
        torn[page * PAGE..(page + 1) * PAGE].fill(0);
        fs::write(journal(dir.path()), &torn).unwrap();
        if let Err(error) = Database::builder(dir.path()).open() {
            assert!(matches!(error, FjallError::JournalRecovery(_)), "{error}");
            refused_by_fjall += 1;
        }
        fs::write(journal(dir.path()), &torn).unwrap();
        let engine = Fjall::open(dir.path(), &OPTIONS).unwrap_or_else(|error| panic!("page {page}: {error}"));
        let count = prefix(&engine);
        assert!((3..8).contains(&count), "page {page}: {count} batches");
        // Check that the engine accepts a new batch and recovers it.
        engine.apply(batch(count + 1)).unwrap();
        engine.close().unwrap();
        assert_eq!(prefix(&Fjall::open(dir.path(), &OPTIONS).unwrap()), count + 1);
    }
    assert!(refused_by_fjall > 0, "fjall repairs this itself now: cut_torn_batch can be removed");
}

#[test]
fn the_journal_may_end_anywhere() {
    let (original, durable) = database();
    let whole = fs::read(journal(original.path())).unwrap();
    for len in (durable..whole.len()).step_by(1499) {
        let (dir, _) = database();
        // Test the journal without trailing zeros, as after a process crash, and with them, as after a power loss.
        for zeros in [0, 3 * PAGE] {
            let torn = [&whole[..len], &vec![0; zeros]].concat();
            fs::write(journal(dir.path()), &torn).unwrap();
            let rewritten = journal::rewrite_undurable(dir.path(), 0).unwrap();
            assert!((durable as u64..=len as u64).contains(&rewritten), "{rewritten} of {len}");
            assert!(fs::read(journal(dir.path())).unwrap() == torn, "the same bytes");
            assert!((3..8).contains(&prefix(&Fjall::open(dir.path(), &OPTIONS).unwrap())));
        }
    }
}

/// An item has the length of its value twice, and a page can end between the two.
#[test]
fn the_journal_may_end_within_the_head_of_an_item() {
    const FIRST_LENGTH_END: usize = 13 + 17;
    let (dir, durable) = database();
    let mut torn = fs::read(journal(dir.path())).unwrap();
    torn[durable + FIRST_LENGTH_END..].fill(0);
    fs::write(journal(dir.path()), torn).unwrap();
    assert_eq!(prefix(&Fjall::open(dir.path(), &OPTIONS).unwrap()), 3);
}

/// After a failed fsync, the kernel considers the pages clean, so an fsync alone would not write them again.
#[test]
fn the_end_of_the_journal_is_rewritten_unless_it_was_checkpointed() {
    let (dir, durable) = database();
    let path = journal(dir.path());
    let whole = fs::read(&path).unwrap();
    let long_ago = std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
    let age = || fs::File::options().write(true).open(&path).unwrap().set_modified(long_ago).unwrap();
    let is_old = || fs::metadata(&path).unwrap().modified().unwrap() == long_ago;
    let mark = DurableMark::read(dir.path()).unwrap();
    let rewritten = journal::rewrite_undurable(dir.path(), mark).unwrap();
    assert_eq!(rewritten, (whole.len() - durable) as u64, "batches 4 to 8");

    age();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    assert!(!is_old(), "the journal was not rewritten");
    assert!(fs::read(&path).unwrap() == whole, "the same bytes");
    assert_eq!(prefix(&engine), 8);
    engine.close().unwrap();

    age();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    assert!(is_old(), "the journal was rewritten after a clean stop");
    assert_eq!(prefix(&engine), 8);
}

#[test]
fn corruption_of_a_checkpointed_batch_is_not_mistaken_for_a_torn_tail() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    for n in 1..=5 {
        engine.apply(batch(n)).unwrap();
        if n == 4 {
            engine.checkpoint().unwrap();
        }
    }
    drop(engine);
    let path = journal(dir.path());
    let whole = fs::read(&path).unwrap();
    let value_of = |n: u8| whole.windows(9000).position(|bytes| bytes == [0x40 + n; 9000]).unwrap();

    let mut damaged = whole.clone();
    damaged[value_of(4) + 100] ^= 1;
    fs::write(&path, &damaged).unwrap();
    for _ in 0..2 {
        match check::check(dir.path()) {
            Err(Error::Corrupt { message, .. }) => assert!(message.contains("was durable"), "{message}"),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(fs::metadata(&path).unwrap().len(), whole.len() as u64, "the journal must not be cut");

    let mut torn = whole.clone();
    torn[value_of(5) + 100] ^= 1;
    fs::write(&path, &torn).unwrap();
    assert_eq!(prefix(&Fjall::open(dir.path(), &OPTIONS).unwrap()), 4);
}

#[test]
fn a_smaller_size_of_memtables_applies_to_existing_databases() {
    const MEMTABLE_BYTES: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    Fjall::open(dir.path(), &OPTIONS).unwrap().close().unwrap();
    let options = Options { write_buffer_bytes: 4 * MEMTABLE_BYTES, ..OPTIONS };
    let engine = Fjall::open(dir.path(), &options).unwrap();
    let open = engine.handle.get().unwrap();
    for n in 1..=300 {
        engine.apply(batch(n)).unwrap();
        let bytes = open.trees().root().memtable_bytes();
        assert!(bytes < MEMTABLE_BYTES, "the memtable has {bytes} bytes after batch {n}");
    }
}

/// While the view is open, fjall keeps a version of the tree for each flush. All of them share their memtables.
#[test]
fn the_reported_memory_does_not_grow_with_the_number_of_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    let open = engine.handle.get().unwrap();
    engine.apply(batch(1)).unwrap();
    let _view = engine.view().unwrap();
    for n in 2..=30 {
        engine.apply(batch(n)).unwrap();
        open.flush().unwrap();
    }
    let memory_bytes = engine.sizes().unwrap().memory_bytes;
    let memtable_bytes = memory_bytes.saturating_sub(open.database.cache_size());
    // fjall may not have subtracted the last memtable yet.
    assert!(memtable_bytes < 30_000, "{memtable_bytes}");
}

/// A scrub or a snapshot transfer can keep its view open for minutes.
#[test]
fn flushed_memtables_are_freed_while_a_long_view_is_open() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    let open = engine.handle.get().unwrap();
    engine.apply(batch(1)).unwrap();
    let view = engine.long_view_of(Bytes::new()).unwrap();
    let mut memtables = Vec::new();
    for n in 2..=30 {
        engine.apply(batch(n)).unwrap();
        memtables.push(Arc::downgrade(&open.trees().root().keyspace.tree.active_memtable()));
        open.flush().unwrap();
    }
    let in_memory = memtables.iter().filter(|memtable| memtable.strong_count() > 0).count();
    // The view still holds the first memtable, and fjall does not free the last few until later.
    assert!(in_memory <= 5, "{in_memory} of {}", memtables.len());
    assert_eq!(view.scan((Bound::Unbounded, Bound::Unbounded), Order::Ascending).count(), 2);
}

/// The upper bound for the live data that the tests pass to compaction. It is more than half of the data that was
/// written, so that compaction merges in small steps if possible.
const LIVE_BYTES: u64 = 50_000_000;

/// Each merge rewrites the next level, so merges have to be rare.
#[test]
fn seven_flushed_memtables_are_not_merged() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    let open = engine.handle.get().unwrap();
    for _ in 0..7 {
        engine.apply(batch(1)).unwrap();
        open.flush().unwrap();
    }
    // fjall may have moved the first table to the last level without rewriting it.
    let tables = open.trees().root().level0_runs();
    assert!(tables >= 6, "{tables} tables");
}

/// Returns the total size of all tables and blob files.
fn table_bytes(dir: &Path) -> u64 {
    engine_dir::disk_bytes(&dir.join("keyspaces")).unwrap()
}

/// A file is deleted by the last thread that uses it, which may be a background thread.
#[track_caller]
fn assert_tables_shrink(dir: &Path, limit: u64) {
    let started = std::time::Instant::now();
    while table_bytes(dir) >= limit {
        assert!(started.elapsed().as_secs() < 30, "{} bytes are left, not {limit}", table_bytes(dir));
        std::thread::sleep(WAIT_STEP);
    }
}

/// Returns a put with a value that can't be compressed, in the keyspace with the prefix `d1`.
fn record(n: u32, bytes: u32) -> Write {
    let value =
        (0..bytes / 8).flat_map(|i| xxhash_rust::xxh3::xxh3_64(&(n * bytes + i).to_le_bytes()).to_le_bytes());
    Write::Put(format!("d1{n:06}").into(), value.collect())
}

fn records_in(engine: &Fjall, prefix: &[u8]) -> Vec<Write> {
    let view = engine.view().unwrap();
    view.scan(prefix_range(prefix), Order::Ascending)
        .map(Result::unwrap)
        .map(|(key, value)| Write::Put(key, value))
        .collect()
}

#[test]
fn a_thorough_compaction_returns_the_space_of_scattered_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    let mut records: Vec<Write> = (0..400).map(|n| record(n, 10_000)).collect();
    records.chunks(40).for_each(|piece| engine.load(b"d1", piece, false).unwrap());
    engine.load(b"d1", &[], true).unwrap();
    let full = table_bytes(dir.path());
    for n in (0..400).step_by(4).rev() {
        engine.write(&[Write::Delete(records.remove(n).key().clone())]).unwrap();
    }
    assert_eq!(engine.compact(u64::MAX, Effort::Economical).unwrap(), None);
    assert!(table_bytes(dir.path()) > full / 10 * 9);
    assert_eq!(engine.compact(u64::MAX, Effort::Thorough).unwrap(), None);
    assert_tables_shrink(dir.path(), full / 10 * 8);
    engine.close().unwrap();
    assert!(records_in(&Fjall::open(dir.path(), &OPTIONS).unwrap(), b"") == records);
}

#[test]
fn a_keyspace_is_written_once_and_leaves_no_file_behind() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    for piece in 0..20 {
        engine.load(b"d1", &[record(2 * piece, 100), record(2 * piece + 1, 50_000)], piece == 19).unwrap();
    }
    assert_eq!(
        engine.handle.get().unwrap().trees().of(b"d1").lsm.keyspace.tree.level_table_count(6),
        Some(20)
    );
    engine.write(&[record(40, 50_000)]).unwrap();
    assert_eq!(records_in(&engine, b"d1").len(), 41);
    assert!(engine.drop_keyspace(b"d1").unwrap());
    let files = dir.path().join("keyspaces/2");
    let is_open = || {
        fs::read_dir("/dev/fd")
            .unwrap()
            .flatten()
            .any(|it| fs::read_link(it.path()).is_ok_and(|path| path.starts_with(&files)))
    };
    let started = std::time::Instant::now();
    while files.exists() || is_open() {
        assert!(started.elapsed() < Duration::from_secs(30), "the files are still there");
        std::thread::sleep(WAIT_STEP);
    }
}

/// The second tree gets the id of the first one.
#[test]
fn an_earlier_deletion_does_not_remove_a_new_tree() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Fjall::open(dir.path(), &OPTIONS).unwrap();
    let engine = open();
    engine.load(b"d1", &[record(1, 8)], true).unwrap();
    let db = engine.handle.get().unwrap();
    // As if the power had failed in `drop_keyspace`, after flushes had used some sequence numbers.
    let tree = Arc::make_mut(&mut db.trees.write()).0.remove(&b"d1"[..]).unwrap();
    db.touch(&db.committing.lock(), []).unwrap();
    internals::skip_sequence_numbers(&db.database, 100);
    db.database.delete_keyspace(tree.lsm.keyspace.clone()).unwrap();
    drop((tree, db, engine));
    let records = [record(2, 8), Write::Put("d2".into(), "".into()), Write::Put("d3".into(), "".into())];
    let engine = open();
    records.chunks(1).for_each(|one| engine.load(&one[0].key()[..2], one, true).unwrap());
    drop(engine);
    assert_eq!(records_in(&open(), b""), records);
}

#[test]
fn the_engine_is_not_ready_while_merges_are_behind() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    let db = engine.handle.get().unwrap();
    let merging = db.merging.lock();
    while db.measure_backlog() < BACKLOG_DELAYED {
        engine.apply(batch(1)).unwrap();
        db.flush().unwrap();
    }
    assert!(!engine.is_ready());
    drop(merging);
    db.wait_while(|| !engine.is_ready()).unwrap();
}

#[test]
fn compaction_returns_the_space_when_everything_was_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    engine.load(b"d1", &[], true).unwrap();
    (1..=100).for_each(|n| engine.write(&[record(n, 20_000)]).unwrap());
    engine.compact(LIVE_BYTES, Effort::Economical).unwrap();
    let full = table_bytes(dir.path());
    let mut delete = Batch::default();
    delete.delete("a key before all others");
    (1..=100).map(|n| record(n, 0)).for_each(|write| delete.delete(write.key().clone()));
    engine.apply(delete).unwrap();
    // The size of the live data can exceed the free space, because it is measured before compression. The merge needs
    // no more space than the current tables take up.
    engine.compact(u64::MAX, Effort::Economical).unwrap();
    assert_tables_shrink(dir.path(), full / 10);
}

#[test]
fn a_slow_read_does_not_make_a_compaction_useless() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    let records: Vec<Write> = (0..100).map(|n| record(n, 20_000)).collect();
    engine.load(b"d1", &records, true).unwrap();
    let (full, view) = (table_bytes(dir.path()), engine.view().unwrap());
    records.iter().for_each(|it| engine.write(&[Write::Delete(it.key().clone())]).unwrap());
    std::thread::scope(|scope| {
        scope.spawn(|| engine.compact(u64::MAX, Effort::Economical).unwrap());
        std::thread::sleep(Duration::from_millis(500));
        drop(view);
    });
    assert_tables_shrink(dir.path(), full / 10);
}

#[test]
fn a_flushed_memtable_is_freed_before_the_next_seal() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    engine.apply(batch(1)).unwrap();
    let db = engine.handle.get().unwrap();
    let memtable = Arc::downgrade(&db.trees().root().keyspace.tree.active_memtable());
    db.flush().unwrap();
    let started = std::time::Instant::now();
    db.wait_while(|| memtable.strong_count() > 0 && started.elapsed().as_secs() < 30).unwrap();
    assert_eq!(memtable.strong_count(), 0);
}

mod slow {
    use super::*;

    #[test]
    fn compaction_returns_the_space_of_deleted_records() {
        // Blob files, a tree that is merged in one step, and one that is too large for that.
        for (bytes, step_bytes) in [(2000, u64::MAX), (400, u64::MAX), (400, 0)] {
            let dir = tempfile::tempdir().unwrap();
            let engine =
                Fjall::open(dir.path(), &Options { write_buffer_bytes: 1 << 20, ..OPTIONS }).unwrap();
            let mut records: Vec<Write> = (0..10_000).map(|n| record(n, bytes)).collect();
            records.chunks(100).for_each(|piece| engine.load(b"d1", piece, false).unwrap());
            engine.load(b"d1", &[], true).unwrap();
            for _ in 0..2 {
                let full = table_bytes(dir.path());
                let deletes: Vec<Write> =
                    records.iter().skip(1).step_by(2).map(|it| Write::Delete(it.key().clone())).collect();
                records = records.into_iter().step_by(2).collect();
                engine.write(&deletes).unwrap();
                engine.handle.get().unwrap().compact(u64::MAX, Effort::Economical, step_bytes).unwrap();
                println!("values of {bytes} bytes, steps of {step_bytes}");
                assert_tables_shrink(dir.path(), full / 4 * 3);
                assert!(records_in(&engine, b"") == records);
            }
        }
    }

    #[test]
    fn a_view_still_reads_deleted_records_after_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
        engine.apply(batch(1)).unwrap();
        engine.compact(LIVE_BYTES, Effort::Economical).unwrap();
        let views = [engine.view().unwrap(), engine.long_view_of(Bytes::new()).unwrap()];
        let mut delete = Batch::default();
        delete.delete("large 1");
        engine.apply(delete).unwrap();
        for effort in [Effort::Economical, Effort::Thorough] {
            assert_eq!(engine.compact(LIVE_BYTES, effort).unwrap(), Some(Obstacle::Readers));
        }
        for view in &views {
            assert_eq!(view.get(b"large 1").unwrap().map(|value| value.len()), Some(9000));
        }
        assert_eq!(engine.get(b"large 1").unwrap(), None);
        drop(views);
        engine.compact(LIVE_BYTES, Effort::Economical).unwrap();
        engine.close().unwrap();
        assert!(matches!(engine.compact(LIVE_BYTES, Effort::Economical), Err(Error::Refused(_))));
    }

    #[test]
    fn a_keyspace_that_has_started_in_the_root_stays_there() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
        (1..keyspaces::TREES_MAX as u8).for_each(|n| engine.load(&[b'd', b'1' + n], &[], true).unwrap());
        let records = [record(1, 8), record(2, 8)];
        engine.load(b"d1", &records[..1], false).unwrap();
        assert!(engine.drop_keyspace(b"d2").unwrap());
        engine.load(b"d1", &records[1..], true).unwrap();
        assert!(!engine.drop_keyspace(b"d1").unwrap());
        assert_eq!(records_in(&engine, b""), records);
    }
}
