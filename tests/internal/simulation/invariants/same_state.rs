//! Replicas that have applied the same entries have the same records.

use std::collections::HashMap;
use std::ops::Bound;

use crate::kv;
use crate::raft::Keyspace;
use crate::simulation::world::trace::hash_of;
use crate::storage::Order;
use crate::types::{GroupId, LogKey, ReplicaId};

/// For each group and index, the hash of the records and the first replica that reported it.
#[derive(Debug, Default)]
pub struct SameState {
    seen: HashMap<(GroupId, u64), (u64, ReplicaId)>,
    pub compared: u64,
}

impl SameState {
    pub fn published(&mut self, key: LogKey, index: u64, keyspace: &Keyspace) {
        let hash = set_hash(key.group, keyspace);
        let (first, by) = *self.seen.entry((key.group, index)).or_insert((hash, key.replica));
        self.compared += u64::from(by != key.replica);
        assert!(first == hash, "same state: {key} and {by} differ after entry {index}");
    }
}

/// Hashes the records. Ignores tombstones, because replicas may drop them at different times.
fn set_hash(group: GroupId, keyspace: &Keyspace) -> u64 {
    let view = keyspace.view().unwrap();
    if group == GroupId::META {
        let records =
            view.scan((Bound::Unbounded, Bound::Unbounded), Order::Ascending).map(|pair| pair.unwrap());
        return records.fold(0, |sum, (key, value)| sum ^ hash_of(&key) ^ hash_of(&value).rotate_left(1));
    }
    // Scans hide expired records, but replicas must remove these at the same index, too.
    let totals = kv::verify(&view, |_| true).unwrap().expect("nothing stops the verification");
    let records = kv::all_records(&view).unwrap().into_iter();
    records.fold(hash_of(&totals.hash.to_le_bytes()), |sum, (key, record)| {
        let numbers = [
            record.version,
            record.create_revision,
            record.mod_revision,
            record.etag.to_bits(),
            record.expiry,
        ];
        let numbers = numbers.into_iter().flat_map(u64::to_le_bytes);
        let bytes: Vec<u8> = key.iter().chain(&record.value).copied().chain(numbers).collect();
        sum ^ hash_of(&bytes)
    })
}
