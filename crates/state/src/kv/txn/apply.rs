//! Stores intents and decisions, and keeps the tables in memory equal to what is stored.
//!
//! All writes are blind, and no key is used twice. A replay therefore ends with the right keys, whichever it starts with.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use rushkv_raft::{ApplyBatch, Keyspace, StateError};

use super::entries::{Item, Stored, decision_key, encode_value, hash_of, intent_key, read_all};
use super::{AttemptId, Decision, Intent, Pending};

/// A change of the tables that must not be visible before the records of its batch are.
#[derive(Debug)]
enum Update {
    Unlock(u64),
    /// Otherwise, the other partitions could show their writes before the home does.
    Decide(Decision),
    Forget(AttemptId),
}

/// The part of a state machine that handles intents and decisions.
#[derive(Debug)]
pub(in crate::kv) struct Keeper {
    pending: Arc<Pending>,
    /// The hash of each stored intent and decision by its key, which saves a read from the engine for each deletion.
    hashes: BTreeMap<Bytes, u64>,
    /// The sum of these hashes.
    hash: u64,
    unpublished: Vec<Update>,
}

impl Keeper {
    pub fn new(pending: Arc<Pending>) -> Keeper {
        Keeper { pending, hashes: BTreeMap::new(), hash: 0, unpublished: Vec::new() }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Replaces the tables with the contents of `keyspace`.
    pub fn load(&mut self, keyspace: &Keyspace) -> Result<(), StateError> {
        let (mut locks, mut decisions) = (Vec::new(), Vec::new());
        self.hashes.clear();
        self.hash = read_all(&keyspace.view()?, |Stored { key, hash, item }| {
            self.hashes.insert(key, hash);
            match item {
                Item::Intent { index, intent, bytes } => locks.push((index, intent.lock, bytes)),
                Item::Decision(decision) => decisions.push(decision),
            }
        })?;
        self.unpublished.clear();
        self.pending.locks.replace(keyspace, locks);
        self.pending.home.replace(decisions);
        Ok(())
    }

    pub fn prepare(&mut self, index: u64, intent: Intent, batch: &mut ApplyBatch<'_>) {
        let key = intent_key(index);
        let stored = encode_value(&key, &intent);
        // The lock comes before the batch, so that a reader that sees a later time also sees the lock.
        self.pending.locks.add(index, intent.lock, stored.len());
        self.put(key, stored, batch);
    }

    pub fn release(&mut self, intent: u64, batch: &mut ApplyBatch<'_>) {
        self.unpublished.push(Update::Unlock(intent));
        self.delete(&intent_key(intent), batch);
    }

    pub fn decide(&mut self, decision: Decision, batch: &mut ApplyBatch<'_>) {
        let key = decision_key(decision.attempt);
        let stored = encode_value(&key, &decision);
        self.unpublished.push(Update::Decide(decision));
        self.put(key, stored, batch);
    }

    pub fn forget(&mut self, attempt: AttemptId, batch: &mut ApplyBatch<'_>) {
        self.unpublished.push(Update::Forget(attempt));
        self.delete(&decision_key(attempt), batch);
    }

    /// Call this once the engine and the feed have the changes of the batch.
    pub fn publish(&mut self) {
        if self.unpublished.is_empty() {
            return;
        }
        let Pending { locks, home, .. } = &*self.pending;
        for update in self.unpublished.drain(..) {
            match update {
                Update::Unlock(index) => locks.remove(index),
                Update::Decide(decision) => home.add(decision),
                Update::Forget(attempt) => home.remove(attempt),
            }
        }
        locks.wake_readers();
        locks.gate_changed.notify_one();
    }

    fn put(&mut self, key: Bytes, stored: Bytes, batch: &mut ApplyBatch<'_>) {
        let hash = hash_of(&stored);
        batch.put(batch.key([&key[..]]), stored);
        // A replay can find the key already there.
        let replaced = self.hashes.insert(key, hash).unwrap_or(0);
        self.hash = self.hash.wrapping_add(hash).wrapping_sub(replaced);
    }

    fn delete(&mut self, key: &[u8], batch: &mut ApplyBatch<'_>) {
        if let Some(hash) = self.hashes.remove(key) {
            self.hash = self.hash.wrapping_sub(hash);
            batch.delete(batch.key([key]));
        }
    }
}
