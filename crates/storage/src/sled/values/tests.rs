//! Tests the file of large values through the engine.

use std::ops::Bound::Unbounded;
use std::sync::Arc;

use super::*;
use crate::{Batch, Engine, Loss, Options, Order, engine_dir};

const LARGE: usize = 100_000;

fn open(dir: &Path) -> Result<Arc<dyn Engine>> {
    crate::open(Kind::Sled, dir, &Options { record_cache_bytes: 0, ..Options::default() })
}

fn open_at(dir: &Path, cluster_version: u32) -> Arc<dyn Engine> {
    let engine = open(dir).unwrap();
    engine.set_cluster_version(cluster_version);
    engine
}

/// Gives each key a large value that consists of `byte`, or deletes it.
fn write(engine: &dyn Engine, keys: Range<u8>, byte: Option<u8>) {
    let mut batch = Batch::default();
    for key in keys.map(|key| vec![b'k', key]) {
        match byte {
            Some(byte) => batch.put(key, vec![byte; LARGE]),
            None => batch.delete(key),
        }
    }
    engine.apply(batch).unwrap();
}

fn first_bytes(engine: &dyn Engine) -> Vec<u8> {
    let view = engine.view().unwrap();
    view.scan((Unbounded, Unbounded), Order::Ascending).map(|pair| pair.unwrap().1[0]).collect()
}

#[test]
fn values_stay_in_sled_until_the_cluster_version_allows_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_at(dir.path(), FIRST_VERSION);
    write(&*engine, 0..4, Some(1));
    engine.checkpoint().unwrap();
    assert!(!dir.path().join(FILE).exists());

    engine.set_cluster_version(VERSION_3);
    let before = engine.view().unwrap();
    write(&*engine, 2..6, Some(2));
    assert_eq!(before.get(b"k\x02").unwrap().unwrap(), vec![1; LARGE]);
    drop(before);
    engine.close().unwrap();
    assert_eq!(ValueFile::length_in(dir.path()).unwrap() / LARGE as u64, 4);
    let engine = open(dir.path()).unwrap();
    assert_eq!(first_bytes(&*engine), [1, 1, 2, 2, 2, 2]);
    assert_eq!(engine.cluster_version(), VERSION_3);
    assert_eq!(engine.value_bytes(b"k\x05").unwrap(), LARGE);
}

#[test]
fn sled_gets_none_of_the_large_values() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_at(dir.path(), VERSION_3);
    write(&*engine, 0..40, Some(1));
    engine.close().unwrap();
    let files = engine_dir::files(dir.path()).unwrap();
    let of_sled = files.iter().filter(|(path, _)| !path.ends_with(FILE)).map(|(_, bytes)| bytes);
    assert!(of_sled.sum::<u64>() < 10 * LARGE as u64, "{files:?}");
}

#[test]
fn space_is_used_again_only_after_a_checkpoint_and_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let slots = || ValueFile::length_in(dir.path()).unwrap() / LARGE as u64;
    let engine = open_at(dir.path(), VERSION_3);
    (1..=3).for_each(|byte| write(&*engine, 0..4, Some(byte)));
    assert_eq!(slots(), 12);
    engine.checkpoint().unwrap();
    write(&*engine, 4..8, Some(4));
    engine.close().unwrap();

    let engine = open(dir.path()).unwrap();
    write(&*engine, 8..12, Some(5));
    assert_eq!((slots(), first_bytes(&*engine)), (12, [[3; 4], [4; 4], [5; 4]].concat()));
    write(&*engine, 0..12, None);
    engine.checkpoint().unwrap();
    let files = engine_dir::files(dir.path()).unwrap();
    assert!(files.iter().any(|(path, bytes)| path.ends_with(FILE) && *bytes < LARGE as u64), "{files:?}");
}

#[test]
fn a_value_that_looks_like_a_reference_is_returned_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let value = Reference { offset: 0, bytes: 1, checksum: 2 }.encode();
    let mut batch = Batch::default();
    batch.put("k", value.clone());
    engine.apply(batch).unwrap();
    engine.checkpoint().unwrap();
    assert_eq!(engine.get(b"k").unwrap(), Some(value));
}

#[test]
fn damage_costs_only_its_value_and_a_missing_file_refuses_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_at(dir.path(), VERSION_3);
    write(&*engine, 0..3, Some(1));
    engine.close().unwrap();
    File::options().write(true).open(dir.path().join(FILE)).unwrap().write_all_at(&[9], 10).unwrap();

    let engine = open(dir.path()).unwrap();
    assert!(matches!(engine.get(b"k\x00"), Err(Error::Corrupt { .. })));
    assert_eq!(engine.get(b"k\x01").unwrap().unwrap(), vec![1; LARGE]);
    engine.close().unwrap();
    let copy = crate::open(Kind::Memory, dir.path(), &Options::default()).unwrap();
    let losses = crate::salvage(Kind::Sled, dir.path(), &*copy).unwrap();
    assert_eq!((losses, first_bytes(&*copy)), (vec![Loss::Value("k\x00".into())], vec![1, 1]));

    std::fs::remove_file(dir.path().join(FILE)).unwrap();
    assert!(matches!(open(dir.path()), Err(Error::Corrupt { .. })));
}

#[test]
fn free_extents_are_joined_and_never_overlap_used_ones() {
    let blocks = |start: u64, end: u64| start * BLOCK_BYTES..end * BLOCK_BYTES;
    let mut space = Space::around(vec![blocks(5, 6), blocks(2, 3), blocks(3, 4)], 8 * BLOCK_BYTES - 1);
    assert_eq!(Vec::from_iter(space.extents()), [blocks(0, 2), blocks(4, 5), blocks(6, 8)]);
    space.free(blocks(5, 6));
    let starts = [3, 1, 2, 1].map(|count| space.allocate(count * BLOCK_BYTES) / BLOCK_BYTES);
    assert_eq!((starts, space.extents().count()), ([4, 7, 0, 8], 0));
    // The references count even if the end of the file is lost.
    assert_eq!(Space::around(vec![blocks(0, 1), blocks(1, 9)], 1).allocate(BLOCK_BYTES), 9 * BLOCK_BYTES);
}
