//! Finds the replicas in the [salvaged](rushkv_storage::salvage) copy of an engine, and assigns the losses to them.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::RangeBounds as _;
use std::sync::Arc;

use bytes::Bytes;
use rushkv_base::types::LogKey;
use rushkv_storage::{Batch, Engine, KeyRange, Loss};

use super::keyspace::{DATA, Keyspace, KeyspaceId, keyspace_of, next_keyspace, prefix};
use super::replica_store::{StoreError, damage_key, initial_states};

/// A keyspace in the copy.
#[derive(Debug)]
pub struct SalvagedKeyspace {
    /// `None` if the list of replicas is lost.
    pub key: Option<LogKey>,
    pub keyspace: Keyspace,
    /// The keys in these don't have the prefix of the keyspace.
    pub losses: Vec<Loss>,
}

/// Returns whether the node's own keys are intact, which say how far each replica has applied its log.
pub fn has_intact_state(losses: &[Loss]) -> bool {
    let is_in_keyspace =
        |bound: &Bound<Bytes>| matches!(bound, Included(key) | Excluded(key) if key.starts_with(&[DATA]));
    losses.iter().all(|loss| match loss {
        Loss::Value(key) | Loss::Outdated(key) => keyspace_of(key).is_some(),
        Loss::Range((low, high)) => is_in_keyspace(low) && is_in_keyspace(high),
        // The replay notices if the log does not fit.
        Loss::Unknown(_) => true,
    })
}

/// Returns the keyspaces of the replicas, and lifts their quarantines, so that their logs can be applied. If the list of
/// replicas may be incomplete, returns all other keyspaces, too.
pub fn salvaged_keyspaces(
    engine: &Arc<dyn Engine>,
    losses: &[Loss],
) -> Result<Vec<SalvagedKeyspace>, StoreError> {
    let listed = initial_states(engine.as_ref()).unwrap_or_default();
    let mut keys: BTreeMap<KeyspaceId, Option<LogKey>> =
        listed.iter().map(|(key, initial)| (initial.keyspace, Some(*key))).collect();
    let mut batch = Batch::default();
    listed.keys().for_each(|key| batch.delete(damage_key(*key)));
    engine.apply(batch)?;

    let may_be_incomplete =
        !has_intact_state(losses) || losses.iter().any(|loss| matches!(loss, Loss::Unknown(_)));
    let view = engine.view()?;
    let mut from = may_be_incomplete.then_some(KeyspaceId(0));
    while let Some(found) = from.map(|from| next_keyspace(view.as_ref(), from)).transpose()?.flatten() {
        keys.entry(found).or_insert(None);
        from = found.0.checked_add(1).map(KeyspaceId);
    }
    let salvaged = |(id, key)| SalvagedKeyspace {
        key,
        keyspace: Keyspace::new(engine.clone(), id),
        losses: losses.iter().filter_map(|loss| within(&prefix(id), loss)).collect(),
    };
    Ok(keys.into_iter().map(salvaged).collect())
}

/// Returns the part of a loss that is in a keyspace.
fn within(prefix: &Bytes, loss: &Loss) -> Option<Loss> {
    let strip = |key: &Bytes| key.starts_with(prefix).then(|| key.slice(prefix.len()..));
    match loss {
        Loss::Value(key) => strip(key).map(Loss::Value),
        Loss::Outdated(key) => strip(key).map(Loss::Outdated),
        Loss::Range(range) => strip_range(prefix, range).map(Loss::Range),
        Loss::Unknown(_) => Some(loss.clone()),
    }
}

/// Returns the keys of a range that start with `prefix`, without it. Returns `None` if there are none.
pub fn strip_range(prefix: &Bytes, range: &KeyRange) -> Option<KeyRange> {
    let strip = |bound: &Bound<Bytes>| match bound {
        Included(key) | Excluded(key) if key.starts_with(prefix) => {
            bound.clone().map(|key| key.slice(prefix.len()..))
        }
        _ => Unbounded,
    };
    let stripped = (strip(&range.0), strip(&range.1));
    // A range that does not contain the first key with the prefix has to start among the others.
    (range.contains(prefix) || stripped.0 != Unbounded).then_some(stripped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_cut_to_a_prefix() {
        let key = Bytes::from_static;
        let cases = [
            ((Unbounded, Unbounded), Some((Unbounded, Unbounded))),
            ((Excluded(key(b"a")), Included(key(b"mx"))), Some((Unbounded, Included(key(b"x"))))),
            ((Excluded(key(b"mx")), Included(key(b"z"))), Some((Excluded(key(b"x")), Unbounded))),
            ((Excluded(key(b"a")), Excluded(key(b"m"))), None),
            ((Included(key(b"n")), Unbounded), None),
        ];
        for (range, expected) in cases {
            assert_eq!(strip_range(&key(b"m"), &range), expected, "{range:?}");
        }
    }
}
