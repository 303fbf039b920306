//! Totals of a partition: the number of records, their size, and a hash of all records.
//!
//! The hash is the sum of the hashes of all records. A write adds the hash of the new record and subtracts that of the
//! old one, so updating the hash takes the same time for any number of records. Replicas that have applied the same
//! commands have the same hash, even if their engines differ. The hash detects accidental corruption, not deliberate
//! forgery.

use bytes::{BufMut, Bytes, BytesMut};
use rushkv_base::codec::{Malformed, Reader};
use rushkv_raft::KeyspaceView;
use rushkv_storage::{self as storage, Order};
use xxhash_rust::xxh3::xxh3_128;

use super::Record;
use super::StateError;
use super::assignment::Assignment;
use super::codec::{FIRST_NUMBER_MAX, Stored, decode_stored};
use super::machine::RECORD;

/// A value above this size is large. Reading a smaller one costs no more than the rest of an operation. Changing this changes
/// the format of the totals.
pub const LARGE_VALUE_BYTES: usize = 8 * 1024;

/// Totals of the live records. Tombstones are not counted, because only some engines need them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Summary {
    pub keys: u64,
    /// Total size of all keys and values in bytes, without storage overhead.
    pub bytes: u64,
    /// The sum of the hashes of all records, modulo 2^128.
    pub hash: u128,
    /// Number of records with a large value. While there is none, no call has to look up the size of a value.
    pub large: u64,
    /// Number of records with an expiry. It is stored with the partition time and not with the other totals, so that
    /// partitions without such records store the same totals as before expiry was introduced.
    pub expiring: u64,
}

/// What a replica stores next to its [`Summary`]. It can differ between replicas with the same records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Bookkeeping {
    pub tombstones: u64,
    /// No record has changed after this log index. A watcher that has got this far needs nothing from before a restart.
    pub last_change: u64,
    /// The sum of the hashes of all intents and decisions. Backups add up [`Summary::hash`], so it is not part of that.
    pub txn_hash: u64,
}

impl Summary {
    pub(super) fn add(&mut self, key: &[u8], record: &Record) {
        self.keys += 1;
        self.bytes += (key.len() + record.value.len()) as u64;
        self.hash = self.hash.wrapping_add(record.hash(key));
        self.large += u64::from(record.value.len() > LARGE_VALUE_BYTES);
        self.expiring += u64::from(record.expiry != 0);
    }

    /// Subtracts a record. The totals of a corrupted replica may be too low. They then wrap around instead of causing a
    /// panic, and a consistency check detects the corruption later. Returns the hash of the record.
    pub(super) fn subtract(&mut self, key: &[u8], record: &Record) -> u128 {
        let hash = record.hash(key);
        self.keys = self.keys.wrapping_sub(1);
        self.bytes = self.bytes.wrapping_sub((key.len() + record.value.len()) as u64);
        self.hash = self.hash.wrapping_sub(hash);
        self.large = self.large.wrapping_sub(u64::from(record.value.len() > LARGE_VALUE_BYTES));
        self.expiring = self.expiring.wrapping_sub(u64::from(record.expiry != 0));
        hash
    }

    /// Returns the hash that consistency checks compare. It includes the assignment, so that replicas with different
    /// ranges never match. Like the hash of a record, it does not depend on how the assignment is stored.
    pub(super) fn hash_with(&self, assignment: Option<&Assignment>) -> u128 {
        let numbers = assignment.map(|it| [it.first, it.last, it.generation, it.revision_base]);
        let fields: Vec<u8> = numbers.into_iter().flatten().flat_map(u64::to_le_bytes).collect();
        self.hash.wrapping_add(xxh3_128(&fields))
    }

    /// Returns the error to report when the stored totals do not match the counted records.
    pub(super) fn mismatch(&self, counted: &Summary) -> Malformed {
        let describe = |summary: &Summary| {
            let Summary { keys, bytes, hash, large, expiring } = summary;
            format!(
                "{keys} keys, {large} of which are large and {expiring} expire, {bytes} bytes, hash {hash:032x}"
            )
        };
        let problem = format!("expected {}, found {}", describe(self), describe(counted));
        Malformed::new("records", problem)
    }

    pub(super) fn encode(&self, Bookkeeping { tombstones, last_change, txn_hash }: Bookkeeping) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        // The number may have wrapped around, see `subtract`.
        out.put_u64_le(self.keys & FIRST_NUMBER_MAX);
        out.put_u64_le(self.bytes);
        out.put_u64_le(tombstones);
        out.put_u128_le(self.hash);
        out.put_u64_le(self.large);
        out.put_u64_le(last_change);
        out.put_u64_le(txn_hash);
        out.freeze()
    }

    /// Decodes the totals without [`Summary::expiring`].
    pub(super) fn decode(bytes: Bytes) -> Result<(Summary, Bookkeeping), Malformed> {
        let mut input = Reader::new("totals", bytes);
        let (keys, bytes, tombstones) = (input.u64()?, input.u64()?, input.u64()?);
        let hash = input.u128()?;
        let (large, last_change, txn_hash) = (input.u64()?, input.u64()?, input.u64()?);
        input.end()?;
        Ok((
            Summary { keys, bytes, hash, large, expiring: 0 },
            Bookkeeping { tombstones, last_change, txn_hash },
        ))
    }
}

impl Bookkeeping {
    /// Fails if an intent or a decision is lost or surplus, given the sum of the hashes of those that were found.
    pub(super) fn check_txn_hash(&self, found: u64) -> Result<(), Malformed> {
        match self.txn_hash == found {
            true => Ok(()),
            false => Err(Malformed::new(
                "transactions",
                format!("expected the hash {:x}, found {found:x}", self.txn_hash),
            )),
        }
    }
}

/// The result of [`count`].
#[derive(Debug, Default)]
pub(super) struct RecordCount {
    pub summary: Summary,
    /// Log index of the newest write or delete, or 0 if there is none.
    pub newest: u64,
    /// Keys and log indexes of the tombstones.
    pub tombstones: Vec<(Bytes, u64)>,
}

/// Reads every record in `view` and computes the totals. `pace` is called with the size of each record in bytes, and
/// may block to limit the read rate. If it returns false, the scan stops and returns `None`.
pub(super) fn count(
    view: &KeyspaceView,
    mut pace: impl FnMut(usize) -> bool,
) -> Result<Option<RecordCount>, StateError> {
    let mut counted = RecordCount::default();
    for pair in view.scan(storage::prefix_range(&[RECORD]), Order::Ascending) {
        let (key, stored) = pair?;
        if !pace(key.len() + stored.len()) {
            return Ok(None);
        }
        let key = key.slice(1..);
        let Stored { index, record } = decode_stored(&key, &stored)?;
        counted.newest = counted.newest.max(index);
        match record {
            Some(record) => counted.summary.add(&key, &record),
            None => counted.tombstones.push((key, index)),
        }
    }
    Ok(Some(counted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::codec::decode_value;

    #[test]
    fn totals_that_have_wrapped_around_are_not_taken_for_a_newer_version() {
        let totals = Summary { keys: u64::MAX, ..Summary::default() };
        assert!(decode_value(Some(totals.encode(Bookkeeping::default())), Summary::decode).is_ok());
    }

    /// These hashes must never change, because consistency checks also compare replicas that run different releases.
    #[test]
    fn the_hashes_of_records_and_assignments_never_change() {
        let record = Record {
            value: "v".into(),
            version: 3,
            create_revision: 258,
            mod_revision: 772,
            etag: crate::kv::Etag::from_bits(7),
            expiry: 0,
        };
        assert_eq!(format!("{:032x}", record.hash(b"k")), "b64cefc6a112148bbd70c87a4eff9d7e");
        let expiring = Record { expiry: 1286, ..record };
        assert_eq!(format!("{:032x}", expiring.hash(b"k")), "28a558b4a97dd355c9d452c8238818ce");
        let assignment = Assignment {
            first: 1,
            last: u64::MAX >> 1,
            generation: 3,
            revision_base: 258,
            etag_seed: 0,
            is_open: true,
            child: None,
        };
        let totals = Summary { hash: 1, ..Summary::default() };
        let hash_with = |assignment| format!("{:032x}", totals.hash_with(assignment));
        assert_eq!(hash_with(Some(&assignment)), "f83ab48519dbcd1e8c7342c4f100a9a7");
        assert_eq!(hash_with(None), "99aa06d3014798d86001c324468d4980");
    }
}
