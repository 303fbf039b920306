//! Tests what happens to a database with a flipped bit or a lost file.

use std::collections::BTreeMap;
use std::ops::RangeBounds as _;

use super::*;
use crate::Loss;

type Records = BTreeMap<Bytes, Bytes>;

/// Creates a database with each kind of file. Its keyspace has blobs and small records in the last level, newer values and
/// deletes in level 0, and yet newer ones in the journal. Returns the records.
fn fill(dir: &Path) -> Records {
    let engine = Fjall::open(dir, &OPTIONS).unwrap();
    let mut records = Records::new();
    let mut note = |writes: Vec<Write>| {
        for write in &writes {
            match write.clone() {
                Write::Put(key, value) => records.insert(key, value),
                Write::Delete(key) => records.remove(&key),
            };
        }
        writes
    };
    let size = |n: u32, bytes| if n.is_multiple_of(50) { 2000 + bytes } else { bytes };
    engine.load(b"d1", &note((0..300).map(|n| record(n, size(n, 80))).collect()), true).unwrap();
    for (step, bytes) in [(3, 96), (20, 104)] {
        engine.handle.get().unwrap().flush().unwrap();
        engine.write(&note((0..300).step_by(step).map(|n| record(n, size(n, bytes))).collect())).unwrap();
        let deletes = (1..300).step_by(7 * step).map(|n| Write::Delete(record(n, 0).key().clone()));
        engine.write(&note(deletes.collect())).unwrap();
    }
    engine.write(&note(vec![Write::Put("a key of the root".into(), "".into())])).unwrap();
    engine.close().unwrap();
    // fjall reserves 64 MiB for a journal, and returns the rest at its next start.
    Fjall::open(dir, &OPTIONS).unwrap().close().unwrap();
    records
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => files.extend(contents(&path)),
            false => drop(files.insert(path.clone(), fs::read(path).unwrap())),
        }
    }
    files
}

fn restore(dir: &Path, files: &BTreeMap<PathBuf, Vec<u8>>) {
    fs::remove_dir_all(dir).unwrap();
    for (path, content) in files {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

/// Calls `each` with a description after each kind of damage to each file. The metadata is at the end of a file, so that
/// gets more of the flipped bits.
fn for_each_damage(dir: &Path, flips: usize, mut each: impl FnMut(&str)) {
    let whole = contents(dir);
    for (path, content) in whole.iter().filter(|(_, content)| !content.is_empty()) {
        let name = path.strip_prefix(dir).unwrap().display();
        let spread = (0..content.len()).step_by(content.len() / flips + 1);
        let end = (content.len().saturating_sub(400)..content.len()).step_by(400 / flips + 1);
        for at in spread.chain(end) {
            restore(dir, &whole);
            let mut flipped = content.clone();
            flipped[at] ^= 1 << (at % 8);
            fs::write(path, flipped).unwrap();
            each(&format!("byte {at} of {name}"));
        }
        restore(dir, &whole);
        fs::remove_file(path).unwrap();
        each(&format!("{name} is lost"));
    }
}

/// Checks that each record is saved or reported, and that one bad byte costs only the records next to it.
fn check_salvage(dir: &Path, records: &Records, damage: &str) {
    let (before, copy) = (contents(dir), crate::open(Kind::Memory, dir, &OPTIONS).unwrap());
    let losses = crate::salvage(Kind::Fjall, dir, copy.as_ref()).unwrap();
    assert!(contents(dir) == before, "{damage}: the files have changed");
    let mut wrong = 0;
    for key in (0..300).map(|n| record(n, 0).key().clone()) {
        let saved = copy.get(&key).unwrap();
        let explains = |loss: &Loss| match loss {
            Loss::Value(lost) | Loss::Outdated(lost) => *lost == key,
            Loss::Range(range) => saved.is_none() && range.contains(&key),
            Loss::Unknown(_) => true,
        };
        if saved.as_ref() != records.get(&key) {
            assert!(losses.iter().any(explains), "{damage}: {key:?} is not in {losses:?}");
            wrong += 1;
        }
    }
    assert!(wrong <= 60 || damage.ends_with("is lost"), "{damage}: {wrong} records: {losses:?}");
}

#[test]
fn a_salvage_of_intact_files_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (records, copy) = (fill(dir.path()), crate::open(Kind::Memory, dir.path(), &OPTIONS).unwrap());
    assert_eq!(crate::salvage(Kind::Fjall, dir.path(), copy.as_ref()).unwrap(), []);
    let view = copy.view().unwrap();
    assert!(view.scan(prefix_range(b""), Order::Ascending).map(Result::unwrap).eq(records));
}

/// Returns whether the start was refused.
fn check_start(dir: &Path, records: &Records, damage: &str) -> bool {
    let before = contents(dir);
    let engine = match crate::check(Kind::Fjall, dir) {
        // A node writes to its other files before it opens the engine, so it is too late to refuse then.
        Ok(checked) => checked.open(&OPTIONS).expect(damage),
        Err(error) => {
            assert!(contents(dir) == before, "{damage}: the files have changed: {error}");
            return true;
        }
    };
    for key in (0..300).map(|n| record(n, 0).key().clone()) {
        match engine.get(&key) {
            // The stored length of a blob has no checksum. That of the record covers it.
            Ok(Some(value)) => {
                assert!(records.get(&key).is_some_and(|it| value.starts_with(it)), "{damage}: {key:?}")
            }
            Ok(None) => assert!(!records.contains_key(&key), "{damage}: {key:?}"),
            Err(error) => assert!(matches!(error, Error::Corrupt { .. }), "{damage}: {error}"),
        }
    }
    false
}

fn damage_is_refused_or_reported(flips: usize) {
    let dir = tempfile::tempdir().unwrap();
    let (records, mut refused) = (fill(dir.path()), Vec::new());
    for_each_damage(dir.path(), flips, |damage| {
        check_salvage(dir.path(), &records, damage);
        if check_start(dir.path(), &records, damage) {
            refused.push(damage.to_string());
        }
    });
    for expected in
        ["byte 0 of 0.jnl", "keyspaces/2/current is lost", "keyspaces/2/blobs/0 is lost", "version is lost"]
    {
        assert!(refused.iter().any(|damage| damage == expected), "{expected}");
    }
}

#[test]
fn a_refused_start_changes_nothing_and_no_read_returns_an_older_value() {
    damage_is_refused_or_reported(1);
}

#[test]
fn a_lost_tree_is_not_taken_for_an_empty_one() {
    let dir = tempfile::tempdir().unwrap();
    let records = fill(dir.path());
    fs::remove_dir_all(dir.path().join("keyspaces/2")).unwrap();
    assert!(check_start(dir.path(), &records, "the tree is lost"));
}

#[test]
fn an_impossible_sequence_number_is_refused() {
    let (dir, durable) = database();
    let path = journal(dir.path());
    let mut whole = fs::read(&path).unwrap();
    let first = &mut &whole[durable..];
    let Ok(journal::Batch::Whole { bytes, .. }) = journal::read_batch(first, &mut Vec::new()) else {
        panic!()
    };
    whole.truncate(durable + bytes as usize);
    whole[durable + 12] ^= 0x80;
    fs::write(&path, whole).unwrap();
    assert!(matches!(check::check(dir.path()), Err(Error::Corrupt { .. })));
}

/// No earlier batch shows that this number is wrong.
#[test]
fn a_lower_sequence_number_of_the_very_first_batch_is_refused() {
    let (dir, _) = database();
    let path = journal(dir.path());
    let first = journal::first_sequence_number(&path).unwrap().unwrap();
    let mut whole = fs::read(&path).unwrap();
    whole[5..13].copy_from_slice(&(first - 1).to_le_bytes());
    fs::write(&path, whole).unwrap();
    assert!(matches!(check::check(dir.path()), Err(Error::Corrupt { .. })));

    journal_starts::record(dir.path(), u64::MAX).unwrap();
    assert!(check::check(dir.path()).is_err(), "a checkpoint must not accept the wrong number");
    fs::remove_file(dir.path().join("journals.rushkv")).unwrap();
    check::check(dir.path()).expect("nothing else reveals it");
}

/// fjall would skip the rest of the first journal, and continue with the second one.
#[test]
fn a_sealed_journal_must_be_intact_to_its_end() {
    let (dir, durable) = database();
    let path = journal(dir.path());
    let mut whole = fs::read(&path).unwrap();
    fs::write(dir.path().join("1.jnl"), "").unwrap();
    check::check(dir.path()).unwrap();
    whole[durable] ^= 0x10;
    fs::write(&path, whole).unwrap();
    assert!(matches!(check::check(dir.path()), Err(Error::Corrupt { .. })));
}

#[test]
fn a_merge_that_finds_corruption_stops_only_its_tree() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path());
    let path = dir.path().join("keyspaces/2/tables/0");
    let path = if path.exists() { path } else { path.with_file_name("1") };
    let mut table = fs::read(&path).unwrap();
    table[100] ^= 1;
    fs::write(path, table).unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    assert_eq!(engine.compact(u64::MAX, Effort::Thorough).unwrap(), Some(Obstacle::Corruption));
    assert!(engine.merge_failure(b"d1").is_some());
    let fails = |_| {
        engine.handle.get().unwrap().flush().unwrap();
        engine.write(&[record(1, 8)]).is_err()
    };
    assert!((0..BACKLOG_MAX).any(fails), "writes must fail before they would stall");
    engine.apply(batch(1)).unwrap();
    assert!(engine.get(record(299, 0).key()).unwrap().is_some());
    engine.close().unwrap();
    assert_eq!(crate::suspicion(dir.path()).unwrap(), None);
}

#[test]
fn a_compaction_does_not_make_a_wrong_size_of_a_blob_permanent() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    engine.load(b"d1", &(0..100).map(|n| record(n, 2048)).collect::<Vec<_>>(), true).unwrap();
    engine.close().unwrap();
    let Write::Put(key, value) = record(51, 2048) else { panic!() };
    let path = dir.path().join("keyspaces/2/blobs/0");
    let mut blobs = fs::read(&path).unwrap();
    // The header ends with the size of the value, and with its size in the file.
    let header_end = blobs.windows(key.len()).position(|window| window == key).unwrap();
    blobs[header_end - 6] ^= 1;
    fs::write(path, blobs).unwrap();

    let engine = Fjall::open(dir.path(), &OPTIONS).unwrap();
    let deletes = (0..100).step_by(5).map(|n| Write::Delete(record(n, 0).key().clone()));
    engine.write(&deletes.collect::<Vec<_>>()).unwrap();
    engine.compact(u64::MAX, Effort::Thorough).unwrap();
    engine.close().unwrap();
    assert!(dir.path().join("keyspaces/2/blobs").read_dir().unwrap().count() > 1, "no value has moved");
    let copy = crate::open(Kind::Memory, dir.path(), &OPTIONS).unwrap();
    assert_eq!(crate::salvage(Kind::Fjall, dir.path(), copy.as_ref()).unwrap(), []);
    assert!(copy.get(&key).unwrap() == Some(value));
}

mod slow {
    #[test]
    fn many_flipped_bits_are_refused_or_reported() {
        super::damage_is_refused_or_reported(40);
    }
}
