//! Tests for engine rebuilds, with simulated corruption and with corrupted files from both engines.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use rushkv_base::types::{LogId, ReplicaId};
use rushkv_storage::testing::Damaged;
use rushkv_storage::{Kind, Options, Order};

use super::*;
use crate::Store;
use crate::state::keyspace::{Keyspace, KeyspaceId};
use crate::types::{Membership, StoredMembership};

const META: LogKey = LogKey { group: GroupId::META, replica: ReplicaId(1) };
const FIRST: LogKey = LogKey { group: GroupId(1), replica: ReplicaId(1) };
const SECOND: LogKey = LogKey { group: GroupId(2), replica: ReplicaId(1) };
const THIRD: LogKey = LogKey { group: GroupId(3), replica: ReplicaId(1) };

/// Enough records for several chunks.
const RECORDS: u32 = 3000;

const OPTIONS: Options =
    Options { record_cache_bytes: 1 << 20, engine_cache_bytes: 1 << 20, write_buffer_bytes: 4 << 20 };

fn open(kind: Kind, dir: &Path) -> Arc<dyn Engine> {
    storage::open(kind, dir, &OPTIONS).unwrap()
}

fn fill(engine: &dyn Engine, keyspace: &Keyspace) {
    let mut batch = Batch::default();
    for number in 0..RECORDS {
        batch.put(keyspace.key(&number.to_be_bytes()), "value");
    }
    engine.apply(batch).unwrap();
}

fn of_voters(count: u64) -> StoredMembership {
    let voters: BTreeSet<u64> = (1..=count).collect();
    StoredMembership::new(
        None,
        Membership::new(vec![voters], BTreeMap::from_iter((1..=count).map(|id| (id, ())))).unwrap(),
    )
}

/// Fills an engine with the four replicas above and an unused keyspace. Returns the replicas' keyspaces.
fn populated(engine: &Arc<dyn Engine>, dir: &Path) -> BTreeMap<LogKey, Keyspace> {
    let store = Store::open(engine.clone(), dir, true).unwrap();
    let mut keyspaces = BTreeMap::new();
    for key in [META, FIRST, SECOND, THIRD] {
        let keyspace = store.replica(key).unwrap().keyspace;
        fill(engine.as_ref(), &keyspace);
        let mut batch = Batch::default();
        Store::record_applied(&mut batch, key, LogId { term: 1, index: 7 });
        Store::record_membership(&mut batch, key, &of_voters(3));
        engine.apply(batch).unwrap();
        keyspaces.insert(key, keyspace);
    }
    store.mark_damaged(THIRD, "corrupted before the test").unwrap();
    let unknown = Keyspace::new(engine.clone(), store.new_keyspace());
    fill(engine.as_ref(), &unknown);
    let mut batch = Batch::default();
    gc::note(&mut batch, unknown.id());
    engine.apply(batch).unwrap();
    keyspaces
}

fn records(engine: &dyn Engine, keyspace: &Keyspace) -> usize {
    let view = engine.view().unwrap();
    view.scan(whole(keyspace.id()), Order::Ascending).map(Result::unwrap).count()
}

fn damaged(engine: &Arc<dyn Engine>, keyspace: &Keyspace) -> Damaged {
    let from = Bytes::copy_from_slice(&(RECORDS / 2).to_be_bytes());
    Damaged::new(engine.clone(), Bound::Included(keyspace.key(&from)), whole(keyspace.id()).1)
}

#[test]
fn readable_records_are_copied_and_unreadable_replicas_are_quarantined() {
    for kind in [Kind::Fjall, Kind::Sled] {
        let root = tempfile::tempdir().unwrap();
        let (old, new) = (open(kind, &root.path().join("old")), open(kind, &root.path().join("new")));
        let keyspaces = populated(&old, root.path());
        let report = rebuild(&damaged(&old, &keyspaces[&SECOND]), new.as_ref()).unwrap().unwrap();
        assert_eq!(report.damaged, [SECOND]);
        let counts: Vec<usize> = keyspaces.values().map(|keyspace| records(new.as_ref(), keyspace)).collect();
        let all = RECORDS as usize;
        assert_eq!(counts, [all, all, 0, 0], "{kind}: one replica is corrupted, another one was before");
        assert_eq!(initial_states(new.as_ref()).unwrap().len(), 4);
        assert!(!gc::has_unreadable_keyspaces(new.as_ref()).unwrap());
        assert_eq!(is_due(new.as_ref(), true).unwrap(), None);

        let store = Store::open(new.clone(), root.path(), true).unwrap();
        assert!(store.has_damage().unwrap());
        for (key, keyspace) in &keyspaces {
            let found = store.replica(*key).unwrap();
            assert_eq!((found.keyspace.id(), found.applied.unwrap().index), (keyspace.id(), 7));
            assert_eq!(found.damage.is_some(), [SECOND, THIRD].contains(key), "{key}");
        }
    }
}

#[test]
fn no_rebuild_if_a_corrupted_replica_can_not_be_replaced() {
    let root = tempfile::tempdir().unwrap();
    let (old, new) = (open(Kind::Memory, root.path()), open(Kind::Memory, root.path()));
    let keyspaces = populated(&old, root.path());
    let obstacle = |engine: &dyn Engine| rebuild(engine, new.as_ref()).unwrap().unwrap_err();
    assert!(obstacle(&damaged(&old, &keyspaces[&META])).contains("g0/"));
    let list = Damaged::new(old.clone(), Bound::Included(Bytes::from_static(b"s")), Bound::Unbounded);
    assert!(obstacle(&list).contains("list of replicas"));
    // A replica can't be replaced if its group has only one or two voters.
    for voters in [1, 2] {
        let mut batch = Batch::default();
        Store::record_membership(&mut batch, SECOND, &of_voters(voters));
        old.apply(batch).unwrap();
        assert!(obstacle(&damaged(&old, &keyspaces[&SECOND])).contains("g2/"));
    }
    // The records of a quarantined last copy must not be left behind either.
    let mut batch = Batch::default();
    batch.put(damage_key(SECOND), "a test");
    old.apply(batch).unwrap();
    assert!(obstacle(old.as_ref()).contains("is quarantined"));
}

#[test]
fn a_rebuild_is_due_after_unused_corruption_or_a_confirmed_suspicion() {
    let root = tempfile::tempdir().unwrap();
    let engine = open(Kind::Memory, root.path());
    let keyspaces = populated(&engine, root.path());
    let damaged = damaged(&engine, &keyspaces[&FIRST]);
    assert_eq!(is_due(&damaged, false).unwrap(), None, "the engine was not read");
    assert!(is_due(&damaged, true).unwrap().is_some());
    assert_eq!(is_due(engine.as_ref(), true).unwrap(), None);
    // Replace a corrupted replica. Its corrupted keyspace remains in the engine.
    let store = Store::open(engine.clone(), root.path(), true).unwrap();
    store.mark_damaged(FIRST, "corrupted by the test").unwrap();
    store.destroy(FIRST, keyspaces[&FIRST].clone()).unwrap();
    gc::delete(&damaged, keyspaces[&FIRST].id()).unwrap();
    assert!(is_due(engine.as_ref(), false).unwrap().is_some());
}

/// Returns the size and the modification time of every file under `dir`.
fn files(dir: &Path) -> BTreeMap<std::path::PathBuf, (u64, std::time::SystemTime)> {
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries
        .flat_map(|entry| match entry.file_type().unwrap().is_dir() {
            true => files(&entry.path()),
            false => {
                let stat = entry.metadata().unwrap();
                BTreeMap::from([(entry.path(), (stat.len(), stat.modified().unwrap()))])
            }
        })
        .collect()
}

/// Waits until the files no longer change. Engines write in background threads, even for a while after a write has
/// failed. A copy that is made during that time would contain files from different points in time, which can't happen
/// in a real crash.
fn wait_until_quiet(dir: &Path) {
    let is_quiet = || {
        let before = files(dir);
        std::thread::sleep(std::time::Duration::from_millis(200));
        files(dir) == before
    };
    assert!((0..100).any(|_| is_quiet()), "the files in {} keep changing", dir.display());
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        match entry.file_type().unwrap().is_dir() {
            true => copy_dir(&entry.path(), &to.join(entry.file_name())),
            false => drop(std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

const PARTS: usize = 16;

/// The first bytes of every large value. [`flip_bits`] searches for them.
const NEEDLE: [u8; 16] = *b"a value to flip ";

/// Flips a bit in some of the large values, in the files that the engines read from. The values in each file are
/// divided into [`PARTS`] equal parts, and only the values in part number `part` are changed.
fn flip_bits(dir: &Path, part: usize) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let is_read = path.ends_with("db") || dir.ends_with("tables");
        if path.is_dir() {
            flip_bits(&path, part);
        } else if is_read {
            let mut content = std::fs::read(&path).unwrap();
            let found: Vec<usize> = content
                .windows(16)
                .enumerate()
                .filter(|(_, there)| *there == NEEDLE)
                .map(|(at, _)| at)
                .collect();
            let some = found.len() * part / PARTS..found.len() * (part + 1) / PARTS;
            found[some].iter().for_each(|at| content[*at] ^= 1);
            std::fs::write(&path, &content).unwrap();
        }
    }
}

/// Returns a copy of the engine that contains corrupted data but still opens without an error. Whether corruption goes
/// unnoticed depends on when the engine wrote that part of the files, so this function tries each part in turn.
fn with_latent_damage(
    kind: Kind,
    dir: &Path,
    copies: &Path,
) -> Option<(std::path::PathBuf, Arc<dyn Engine>)> {
    for part in 0..PARTS {
        let copy = copies.join(part.to_string());
        copy_dir(dir, &copy);
        flip_bits(&copy, part);
        if let Ok(engine) = storage::open(kind, &copy, &OPTIONS)
            && is_due(engine.as_ref(), true).unwrap().is_some()
        {
            return Some((copy, engine));
        }
    }
    None
}

/// Writes large values between the records of [`FIRST`]. The engines store these values in separate pages and blocks.
fn put_large(
    engine: &dyn Engine,
    keyspace: &Keyspace,
    words: u64,
    seeds: std::ops::Range<u64>,
) -> storage::Result<()> {
    for seed in seeds {
        // Use incompressible data.
        let words = (0..words).map(|word| xxhash_rust::xxh3::xxh3_64_with_seed(&word.to_le_bytes(), seed));
        let value: Vec<u8> = NEEDLE.into_iter().chain(words.flat_map(u64::to_le_bytes)).collect();
        let key = [&(RECORDS / 2).to_be_bytes()[..], &(seed % 100).to_be_bytes()].concat();
        let mut batch = Batch::default();
        batch.put(keyspace.key(&key), value);
        engine.apply(batch)?;
    }
    engine.checkpoint()
}

/// Returns the keyspaces that can't be read completely, with the error for each.
fn unreadable(engine: &dyn Engine, ids: &BTreeMap<LogKey, KeyspaceId>) -> BTreeMap<LogKey, String> {
    let view = engine.view().unwrap();
    let error_of = |id| view.scan(whole(id), Order::Ascending).find_map(Result::err);
    ids.iter().filter_map(|(key, id)| Some((*key, error_of(*id)?.to_string()))).collect()
}

mod slow {
    use super::*;

    /// A write or a merge that runs into corrupted data must report it, and the next start must be able to rebuild the engine.
    #[test]
    fn a_write_that_hits_corruption_causes_a_rebuild() {
        for (kind, puts, words) in [(Kind::Sled, 1000, 128), (Kind::Fjall, 5000, 100)] {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path().join("engine");
            let engine = open(kind, &dir);
            let ids: BTreeMap<LogKey, KeyspaceId> = populated(&engine, root.path())
                .into_iter()
                .map(|(key, keyspace)| (key, keyspace.id()))
                .collect();
            let first = ids[&FIRST];
            // Write enough values for fjall to create a table.
            put_large(engine.as_ref(), &Keyspace::new(engine.clone(), first), words, 0..puts).unwrap();
            engine.close().unwrap();
            drop(engine);
            // Reopen the engine until some of its data can be corrupted without detection. When sled opens, it reads its
            // log and drops any corrupted parts, unless it already read them during an earlier start.
            let mut latent = (1..10).find_map(|attempt| {
                let engine = open(kind, &dir);
                fill(engine.as_ref(), &Keyspace::new(engine.clone(), KeyspaceId(attempt * 100)));
                engine.close().unwrap();
                drop(engine);
                with_latent_damage(kind, &dir, &root.path().join(attempt.to_string()))
            });
            let (dir, engine) = latent.take().expect("no copy has undetected corruption");
            assert_eq!(storage::suspicion(&dir).unwrap(), None);
            let keyspace = Keyspace::new(engine.clone(), first);
            let failed = (1..8).find_map(|round| {
                put_large(engine.as_ref(), &keyspace, words, round * puts..(round + 1) * puts).err()
            });
            // fjall only stops the merges of this keyspace.
            let why =
                storage::suspicion(&dir).unwrap().map(|why| why.to_string()).or(keyspace.merge_failure());
            assert!(why.is_some(), "{kind}: {failed:?}");
            // Simulate a restart with a copy of the files, because the failed engine may still hold its lock.
            let after = root.path().join("after");
            wait_until_quiet(&dir);
            copy_dir(&dir, &after);
            let engine = open(kind, &after);
            assert!(is_due(engine.as_ref(), true).unwrap().is_some(), "{kind}");
            let new = open(kind, &root.path().join("new"));
            let before = unreadable(engine.as_ref(), &ids);
            assert!(before.contains_key(&FIRST), "{kind}: {before:?}");
            match rebuild(engine.as_ref(), new.as_ref()).unwrap() {
                Ok(report) => {
                    // A sled page that made one read fail may not affect the next read: see `READ_ATTEMPTS_MAX` in
                    // `crates/storage/src/sled/mod.rs`.
                    let after = unreadable(engine.as_ref(), &ids);
                    let is_marked = |key| report.damaged.contains(key);
                    let can_be = |key: &LogKey| [FIRST, SECOND].contains(key) && before.contains_key(key);
                    assert!(report.damaged.iter().all(can_be), "{kind}: {report:?}, {before:?}");
                    assert!(
                        after.keys().filter(|key| **key != THIRD).all(is_marked),
                        "{kind}: {report:?}, {after:?}"
                    );
                    assert_eq!(is_due(new.as_ref(), true).unwrap(), None);
                }
                // A rebuild can also fail, because an engine that reads a corrupted log can lose more than the corrupted
                // records.
                Err(obstacle) => assert!(before.contains_key(&META), "{kind}: {obstacle}"),
            }
        }
    }
}
