//! Rebuilds a storage engine that contains corrupted pages or blocks, by copying everything readable to a new engine.
//!
//! Corrupted data is never served, and corrupted replicas are replaced from healthy ones. But the corrupted data
//! remains in the engine's files, and can terminate the process when the engine writes next to it or merges it. So the
//! engine is rebuilt at startup in two cases: if a write has run into corrupted data, or if there are corrupted records
//! that no replica uses.
//!
//! If a replica can't be read completely, it is quarantined in the new engine before the new engine replaces the old
//! one (invariant 15).

use std::ops::Bound;

use bytes::Bytes;
use rushkv_base::types::{GroupId, LogKey};
use rushkv_storage::{self as storage, Batch, Engine, Error, KeyRange};

use super::gc;
use super::keyspace::{DATA, prefix, whole};
use super::replica_store::{InitialState, StoreError, damage_key, initial_states, membership_key};
use crate::codec::decode_stored_membership;

/// The result of a rebuild.
#[derive(Debug, Default)]
pub struct RebuildReport {
    pub records: u64,
    /// Replicas that are now quarantined because their records are unreadable.
    pub damaged: Vec<LogKey>,
}

/// Returns why the engine has to be rebuilt, or `None` if it does not. Set `is_suspect` if a write may have run into
/// corrupted data. In that case, this reads the whole engine to check it.
pub fn is_due(engine: &dyn Engine, is_suspect: bool) -> Result<Option<String>, StoreError> {
    if gc::has_unreadable_keyspaces(engine)? {
        return Ok(Some("it contains corrupted records that no replica uses".into()));
    }
    if !is_suspect {
        return Ok(None);
    }
    let all = (Bound::Unbounded, Bound::Unbounded);
    match storage::chunks(engine, all).try_for_each(|chunk| chunk.map(drop)) {
        Err(error @ Error::Corrupt { .. }) => Ok(Some(error.to_string())),
        read => Ok(read.map(|()| None)?),
    }
}

/// Copies everything readable from `old` to `new`, which must be empty, and makes the copy durable. Data that does not
/// belong to any replica is left out. The inner error explains why the engine can't be rebuilt: either the list of
/// replicas is unreadable, or a replica is unreadable and can't be replaced from others.
///
/// # Errors
/// Fails if `new` can't be written.
pub fn rebuild(old: &dyn Engine, new: &dyn Engine) -> Result<Result<RebuildReport, String>, StoreError> {
    new.set_cluster_version(old.cluster_version());
    let mut report = RebuildReport::default();
    let others = [
        (Bound::Unbounded, Bound::Excluded(Bytes::from_static(&[DATA]))),
        (Bound::Included(Bytes::from_static(&[DATA + 1])), Bound::Unbounded),
    ];
    for range in others {
        match copy(old, new, range)? {
            Ok(records) => report.records += records,
            Err(error) => return Ok(Err(format!("the list of replicas is unreadable: {error}"))),
        }
    }
    for (key, initial) in initial_states(new)? {
        if new.get(&damage_key(key))?.is_some() {
            if !can_be_rebuilt(new, key, &initial)? {
                return Ok(Err(format!("{key} is quarantined and can't be replaced from other replicas")));
            }
            // Skip the replica's records, because it was already quarantined.
            continue;
        }
        new.load(&prefix(initial.keyspace), &[], true)?;
        match copy(old, new, whole(initial.keyspace))? {
            Ok(records) => report.records += records,
            Err(error) if !can_be_rebuilt(new, key, &initial)? => {
                return Ok(Err(format!(
                    "{key} is unreadable and can't be replaced from other replicas: {error}"
                )));
            }
            Err(error @ Error::Corrupt { .. }) => {
                new.delete_range(whole(initial.keyspace))?;
                let mut batch = Batch::default();
                batch.put(damage_key(key), error.to_string());
                new.apply(batch)?;
                report.damaged.push(key);
            }
            Err(error) => return Ok(Err(error.to_string())),
        }
    }
    new.checkpoint()?;
    Ok(Ok(report))
}

/// Returns whether this replica can be replaced from other replicas. That requires the remaining voters, as far as this
/// node knows them, to form a majority, so the group needs at least three voters. Replicas of group 0 are never
/// replaced.
fn can_be_rebuilt(engine: &dyn Engine, key: LogKey, initial: &InitialState) -> Result<bool, StoreError> {
    let membership = match engine.get(&membership_key(key))? {
        Some(bytes) => decode_stored_membership(bytes)?,
        None => initial.membership.clone(),
    };
    let voters = membership.membership().get_joint_config();
    Ok(key.group != GroupId::META && voters.iter().all(|voters| voters.len() >= 3))
}

/// Copies a range and returns the number of copied records. An inner error means that `old` could not be read.
fn copy(old: &dyn Engine, new: &dyn Engine, range: KeyRange) -> Result<storage::Result<u64>, StoreError> {
    let mut records = 0;
    for chunk in storage::chunks(old, range) {
        let pairs = match chunk {
            Ok(pairs) => pairs,
            Err(error) => return Ok(Err(error)),
        };
        let mut batch = Batch::default();
        for (key, value) in pairs {
            // Skip notes about unused keyspaces, because the new engine does not contain these keyspaces.
            if !gc::is_note(&key) {
                batch.put(key, value);
                records += 1;
            }
        }
        new.apply(batch)?;
    }
    Ok(Ok(records))
}

#[cfg(test)]
mod tests;
