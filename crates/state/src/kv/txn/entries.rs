//! What transactions across partitions write to the log and to the engine. `docs/internals/formats/engine.md` describes the
//! layout.

use std::collections::BTreeMap;
use std::ops::Bound;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_base::codec::{Malformed, decode, encode};
use rushkv_base::types::PartitionId;
use rushkv_protocol::txn::effect::Changed;
use rushkv_raft::KeyspaceView;
use rushkv_storage::{Order, prefix_range};

use crate::kv::{Keys, StateError};

/// The first bytes of the keys of intents and decisions. No such key is used twice.
const INTENT: u8 = b'x';
const DECISION: u8 = b'y';

/// Names one attempt at a transaction. A retry is a new attempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct AttemptId {
    /// A hash of the cluster's id. A recovery changes that id, and only a recovery can lose a partition.
    pub cluster: u64,
    /// Each replica counts up from a random number.
    pub number: u64,
}

/// Where an intent is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct IntentId {
    pub partition: PartitionId,
    /// The log index of its Prepare.
    pub index: u64,
}

/// The part of an intent that replicas keep in memory.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Lock {
    pub attempt: AttemptId,
    pub home: PartitionId,
    /// Whose share the intent uses.
    pub user: u64,
    /// The revision and the partition time at which the slice was evaluated.
    pub revision: u64,
    pub stamp: u64,
    /// The hash of each locked tag, with a range around the keys that the slice writes in it. Without any, the tag is shared.
    pub tags: BTreeMap<u64, Option<Keys>>,
}

impl Lock {
    /// Returns ranges that contain all keys that the intent may change.
    pub(super) fn spans(&self) -> impl Iterator<Item = &Keys> {
        self.tags.values().flatten()
    }
}

/// A slice that is prepared: it can take effect with either branch, or not at all.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Intent {
    pub lock: Lock,
    /// The final records of each branch.
    pub then: Changed,
    pub otherwise: Changed,
}

/// Says that an attempt has committed.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Decision {
    pub attempt: AttemptId,
    /// Whether all conditions held.
    pub succeeded: bool,
    pub intents: Vec<IntentId>,
}

/// The entry of a Prepare.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Prepared {
    /// The log index for which the leader has computed the entry. At any other, it has no effect.
    pub index: u64,
    pub intent: Intent,
}

/// The entry of a Finish. Without intents, it only proves that its leader was current, as an Ask needs.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Finished {
    /// As in [`Prepared`].
    pub index: u64,
    pub intents: Vec<Released>,
}

/// The end of an intent. It repeats all that it needs from the intent, because a replay may find that deleted already.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Released {
    /// The log index of the Prepare.
    pub intent: u64,
    /// As in [`Lock`].
    pub revision: u64,
    pub stamp: u64,
    /// Empty after an abort.
    pub records: Changed,
}

pub(super) fn intent_key(index: u64) -> Bytes {
    [&[INTENT], &index.to_be_bytes()[..]].concat().into()
}

pub(super) fn decision_key(attempt: AttemptId) -> Bytes {
    [&[DECISION], &attempt.number.to_be_bytes()[..]].concat().into()
}

/// Encodes an intent or a decision for the engine. The checksum at the end also covers the key.
pub(super) fn encode_value(key: &[u8], value: &impl BorshSerialize) -> Bytes {
    let body = encode(value);
    let sum = crc32c::crc32c_append(crc32c::crc32c(key), &body);
    [&body[..], &sum.to_le_bytes()].concat().into()
}

pub(super) fn decode_value<T: BorshDeserialize>(key: &[u8], stored: &[u8]) -> Result<T, StateError> {
    match stored.split_last_chunk() {
        Some((body, sum)) if crc32c::crc32c_append(crc32c::crc32c(key), body) == u32::from_le_bytes(*sum) => {
            // The value is intact, so a newer version has written it if it can't be decoded.
            decode("transaction", body).map_err(StateError::Unsupported)
        }
        _ => Err(Malformed::new("transaction", "checksum mismatch").into()),
    }
}

/// Returns what a stored value adds to the sum with which replicas detect a lost intent or decision.
pub(super) fn hash_of(stored: &[u8]) -> u64 {
    stored.last_chunk().map_or(0, |sum| u32::from_le_bytes(*sum).into())
}

/// An intent or a decision in a keyspace.
#[derive(Debug)]
pub(in crate::kv) enum Item {
    Intent { index: u64, intent: Intent, bytes: usize },
    Decision(Decision),
}

/// An [`Item`] with its key and its [hash](hash_of).
#[derive(Debug)]
pub(in crate::kv) struct Stored {
    pub key: Bytes,
    pub hash: u64,
    pub item: Item,
}

/// Passes all intents and decisions to `visit`, and returns the sum of their [hashes](hash_of).
pub(in crate::kv) fn read_all(view: &KeyspaceView, mut visit: impl FnMut(Stored)) -> Result<u64, StateError> {
    let range = (prefix_range(&[INTENT]).0, prefix_range(&[DECISION]).1);
    let mut sum = 0u64;
    for pair in view.scan(range, Order::Ascending) {
        let (key, stored) = pair?;
        let hash = hash_of(&stored);
        sum = sum.wrapping_add(hash);
        let item = match key.split_last_chunk() {
            Some(([INTENT], index)) => {
                let intent = decode_value(&key, &stored)?;
                Item::Intent { index: u64::from_be_bytes(*index), intent, bytes: stored.len() }
            }
            Some(([DECISION], _)) => Item::Decision(decode_value(&key, &stored)?),
            _ => return Err(Malformed::new("transaction", "its key has the wrong length").into()),
        };
        // The engine's key may keep a whole block in memory.
        visit(Stored { key: Bytes::copy_from_slice(&key), hash, item });
    }
    Ok(sum)
}

/// Returns the locks of the intents in `view` that were logged after `index`.
pub(super) fn locks_after(view: &KeyspaceView, index: u64) -> Result<Vec<Lock>, StateError> {
    let range = (Bound::Excluded(intent_key(index)), prefix_range(&[INTENT]).1);
    let lock = |pair: rushkv_storage::Result<(Bytes, Bytes)>| {
        let (key, stored) = pair?;
        Ok(decode_value::<Intent>(&key, &stored)?.lock)
    };
    view.scan(range, Order::Ascending).map(lock).collect()
}
