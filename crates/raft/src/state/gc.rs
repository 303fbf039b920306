//! Deletes the key [keyspaces](super::keyspace) that no replica uses, and abandons those that are unreadable.
//!
//! Deleting corrupted records can fail, because sled reads the records that it deletes. In that case, the keyspace is
//! *abandoned*: it stays on the disk, its number is not reused, and nothing reads it.
//!
//! An error in the middle of a write terminates the process. To avoid this, a keyspace that may be corrupted is read
//! completely before any of it is deleted. The process may be terminated anyway, so a durable note counts the attempts
//! to delete the keyspace. After a few unfinished attempts, the keyspace is abandoned.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use rushkv_storage::{self as storage, Batch, Engine, Error, Order};

use super::keyspace::{KeyspaceId, next_keyspace, prefix, whole};

/// First byte of a note's key. A note marks an unused keyspace that may be corrupted.
const NOTE: u8 = b'u';

/// A keyspace is abandoned after this many unfinished attempts to delete it at startup.
const ATTEMPTS_MAX: u8 = 2;
/// Value of the note on an abandoned keyspace, which must not be read again.
const UNREADABLE: u8 = u8::MAX;

/// How many keyspace numbers to skip when it is unknown which ones are in use. Interrupted snapshot installations never
/// use up this many numbers within one process.
const GAP: u32 = 1 << 16;

/// Adds a note for `keyspace` to `batch`. This is required before deleting a keyspace that may be corrupted. [`delete`]
/// removes the note.
pub(crate) fn note(batch: &mut Batch, keyspace: KeyspaceId) {
    batch.put(note_key(keyspace), Bytes::from_static(&[0]));
}

fn note_key(keyspace: KeyspaceId) -> Bytes {
    let mut key = BytesMut::with_capacity(5);
    key.put_u8(NOTE);
    key.put_u32(keyspace.0);
    key.freeze()
}

/// Returns the keyspaces that have a note, and how many times the node has tried to delete each of them at startup.
fn noted(engine: &dyn Engine) -> storage::Result<BTreeMap<KeyspaceId, u8>> {
    let view = engine.view()?;
    let mut found = BTreeMap::new();
    for pair in view.scan(storage::prefix_range(&[NOTE]), Order::Ascending) {
        let (key, value) = pair?;
        // All of these keys contain a valid id, because only this module writes them.
        if let Some(id) = key.get(1..).and_then(|id| id.try_into().ok()) {
            found.insert(KeyspaceId(u32::from_be_bytes(id)), value.first().copied().unwrap_or(UNREADABLE));
        }
    }
    Ok(found)
}

/// Returns whether the engine contains unreadable records that no replica uses.
pub(crate) fn has_unreadable_keyspaces(engine: &dyn Engine) -> storage::Result<bool> {
    Ok(noted(engine)?.into_values().any(|attempts| attempts == UNREADABLE))
}

pub(super) fn is_note(key: &[u8]) -> bool {
    key.first() == Some(&NOTE)
}

/// Deletes a keyspace, or abandons it if it is unreadable.
pub(super) fn delete(engine: &dyn Engine, keyspace: KeyspaceId) -> storage::Result<()> {
    let note = note_key(keyspace);
    let is_noted = engine.get(&note)?.is_some();
    let deleted = engine.drop_keyspace(&prefix(keyspace)).and_then(|is_dropped| match is_dropped {
        true => Ok(()),
        false if is_noted => read_all(engine, keyspace).and_then(|()| engine.delete_range(whole(keyspace))),
        false => engine.delete_range(whole(keyspace)),
    });
    let mut batch = Batch::default();
    match deleted {
        Ok(()) if is_noted => batch.delete(note),
        Ok(()) => return Ok(()),
        Err(error @ Error::Corrupt { .. }) => {
            tracing::error!(
                keyspace = keyspace.0,
                %error,
                "unused records are corrupted; the next start rebuilds the engine without them"
            );
            batch.put(note, Bytes::from_static(&[UNREADABLE]));
        }
        Err(error) => return Err(error),
    }
    engine.apply(batch)
}

/// Reads a whole keyspace to check that it is readable. Uses many short-lived views, because a long-lived one is expensive
/// while other tasks write to the engine.
fn read_all(engine: &dyn Engine, keyspace: KeyspaceId) -> storage::Result<()> {
    storage::chunks(engine, whole(keyspace)).try_for_each(|chunk| chunk.map(drop))
}

/// Deletes every keyspace that is not in `used`. Such keyspaces have a note or were left behind by an interrupted snapshot
/// installation. Returns the lowest number that is available for a new keyspace.
pub(super) fn sweep(engine: &dyn Engine, used: &BTreeSet<KeyspaceId>) -> storage::Result<u32> {
    let mut swept = false;
    let mut abandoned = BTreeSet::new();
    for (keyspace, attempts) in noted(engine)? {
        // The keyspace can't be in use, because the batch that wrote the note also removed the keyspace from its replica.
        // Check anyway, because a mistake would destroy a replica.
        if attempts < ATTEMPTS_MAX && !used.contains(&keyspace) {
            swept = true;
            try_delete(engine, keyspace, attempts + 1)?;
        }
        if engine.get(&note_key(keyspace))?.is_some() {
            abandoned.insert(keyspace);
        }
    }
    if !abandoned.is_empty() {
        tracing::warn!(
            keyspaces = abandoned.len(),
            "the engine contains unused records that can't be deleted"
        );
    }
    let mut known: BTreeSet<KeyspaceId> = abandoned.union(used).copied().collect();
    let mut gap = 0;
    let mut from = Some(KeyspaceId(0));
    while let Some(at) = from {
        match next_unknown(engine, at, &known)? {
            Next::None => break,
            Next::Unreadable => {
                gap = GAP;
                tracing::error!(
                    "the last records of the engine are unreadable; records of unfinished snapshots may remain"
                );
                break;
            }
            Next::Keyspace(found) => {
                swept = true;
                tracing::info!(keyspace = found.0, "deleting the records of an unfinished snapshot");
                try_delete(engine, found, 1)?;
                if engine.get(&note_key(found))?.is_some() {
                    known.insert(found);
                }
                from = next_id(found);
            }
        }
    }
    if swept {
        // The keyspace numbers will be reused, so the deletions must be durable.
        engine.checkpoint()?;
    }
    Ok(known.last().map_or(0, |keyspace| keyspace.0.saturating_add(1)).saturating_add(gap))
}

/// Tries to delete a keyspace, after writing a durable note about the attempt.
fn try_delete(engine: &dyn Engine, keyspace: KeyspaceId, attempts: u8) -> storage::Result<()> {
    let mut batch = Batch::default();
    batch.put(note_key(keyspace), vec![attempts]);
    engine.apply(batch)?;
    engine.checkpoint()?;
    delete(engine, keyspace)
}

fn next_id(keyspace: KeyspaceId) -> Option<KeyspaceId> {
    keyspace.0.checked_add(1).map(KeyspaceId)
}

enum Next {
    Keyspace(KeyspaceId),
    /// The rest of the engine is unreadable. It may contain more unknown keyspaces, but no known ones.
    Unreadable,
    None,
}

/// Returns the first keyspace at or after `from` that contains records and is not in `known`.
fn next_unknown(
    engine: &dyn Engine,
    mut from: KeyspaceId,
    known: &BTreeSet<KeyspaceId>,
) -> storage::Result<Next> {
    loop {
        // Skip known keyspaces without reading them, because they may be corrupted.
        while known.contains(&from) {
            match next_id(from) {
                Some(next) => from = next,
                None => return Ok(Next::None),
            }
        }
        let view = engine.view()?;
        match next_keyspace(view.as_ref(), from) {
            Ok(Some(found)) if known.contains(&found) => from = found,
            Ok(found) => return Ok(found.map_or(Next::None, Next::Keyspace)),
            // Continue at the next known keyspace, because its first records may be on the unreadable page as well. Any
            // unknown records before that keyspace are abandoned.
            Err(Error::Corrupt { .. }) => match known.range(from..).next() {
                Some(next) => from = *next,
                None => return Ok(Next::Unreadable),
            },
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rushkv_storage::testing::Damaged;
    use rushkv_storage::{Kind, Options};

    use super::*;
    use crate::state::keyspace::Keyspace;

    fn put(engine: &Arc<dyn Engine>, keyspace: u32, key: &'static str) {
        let keyspace = Keyspace::new(engine.clone(), KeyspaceId(keyspace));
        let mut batch = Batch::default();
        batch.put(keyspace.key(key.as_bytes()), Bytes::from_static(b"value"));
        engine.apply(batch).unwrap();
    }

    fn keyspaces(engine: &dyn Engine) -> Vec<u32> {
        let view = engine.view().unwrap();
        let mut found = Vec::new();
        let mut from = KeyspaceId(0);
        while let Some(keyspace) = next_keyspace(view.as_ref(), from).unwrap() {
            found.push(keyspace.0);
            from = KeyspaceId(keyspace.0 + 1);
        }
        found
    }

    #[test]
    fn unreadable_keyspaces_are_abandoned_and_their_numbers_not_reused() {
        for kind in [Kind::Fjall, Kind::Sled] {
            let dir = tempfile::tempdir().unwrap();
            let inner = storage::open(kind, dir.path(), &Options::default()).unwrap();
            for keyspace in [1, 2, 4, 6, 9] {
                put(&inner, keyspace, "a");
                put(&inner, keyspace, "b");
            }
            // Keyspaces 1, 4 and 9 are unused. Keyspaces 4 and 6 are unreadable.
            let damaged = Damaged::new(inner.clone(), whole(KeyspaceId(4)).0, whole(KeyspaceId(6)).1);
            let used = BTreeSet::from([KeyspaceId(2), KeyspaceId(6)]);
            for _ in 0..2 {
                assert_eq!(sweep(&damaged, &used).unwrap(), 7);
                assert_eq!(keyspaces(inner.as_ref()), [2, 4, 6]);
            }
            // Simulate the destruction of the replica that uses keyspace 6.
            delete(&damaged, KeyspaceId(6)).unwrap();
            let used = BTreeSet::from([KeyspaceId(2)]);
            assert_eq!(sweep(&damaged, &used).unwrap(), 7);
            assert_eq!(noted(inner.as_ref()).unwrap(), [(KeyspaceId(6), UNREADABLE)].into());
            delete(&damaged, KeyspaceId(2)).unwrap();
            assert_eq!(sweep(&damaged, &BTreeSet::new()).unwrap(), 7);
            // If the last keyspace is unreadable, more keyspaces may follow. So the next numbers are skipped.
            let end = Damaged::new(inner.clone(), whole(KeyspaceId(9)).0, whole(KeyspaceId(9)).1);
            put(&inner, 9, "a");
            assert_eq!(sweep(&end, &BTreeSet::new()).unwrap(), 7 + GAP);
            assert_eq!(keyspaces(inner.as_ref()), [6, 9]);
            inner.close().unwrap();
        }
    }

    #[test]
    fn readable_keyspaces_with_a_note_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let engine = storage::open(Kind::Sled, dir.path(), &Options::default()).unwrap();
        for (attempts, goes) in [(0, true), (1, true), (2, false), (UNREADABLE, false)] {
            put(&engine, 3, "a");
            let mut batch = Batch::default();
            note(&mut batch, KeyspaceId(3));
            batch.put(note_key(KeyspaceId(3)), vec![attempts]);
            engine.apply(batch).unwrap();
            let next = if goes { 0 } else { 4 };
            assert_eq!(sweep(engine.as_ref(), &BTreeSet::new()).unwrap(), next, "{attempts}");
            assert_eq!(noted(engine.as_ref()).unwrap().is_empty(), goes, "{attempts}");
            assert_eq!(keyspaces(engine.as_ref()).is_empty(), goes, "{attempts}");
        }
        // A running node tries to delete the keyspace once more.
        delete(engine.as_ref(), KeyspaceId(3)).unwrap();
        assert!(noted(engine.as_ref()).unwrap().is_empty() && keyspaces(engine.as_ref()).is_empty());
        engine.close().unwrap();
    }
}
