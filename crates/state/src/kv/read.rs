//! Reads and verifies the records that the state machine has written.

use std::ops::Bound;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use rushkv_base::codec::Malformed;
use rushkv_protocol::proto::v1::PartitionState;
use rushkv_raft::{Keyspace, KeyspaceView, StateError};
use rushkv_storage::{self as storage, KeyRange, Order};

use super::Command;
#[cfg(test)]
use super::assignment::Assignment;
use super::assignment::Assignments;
use super::checksums::RecentHashes;
use super::codec::{HEADER_BYTES, decode_command, decode_stored, decode_value};
use super::expiry::Time;
use super::machine::{ASSIGNMENTS, HALTS, HASHES, RECORD, SEALS, TIME, TOTALS};
use super::seals::Seals;
use super::totals::{Summary, count};
use super::txn::{self, Frozen, Locks};
use super::{Imported, Keys, Record};

pub(super) fn record_key(key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + key.len());
    out.put_u8(RECORD);
    out.put_slice(key);
    out.freeze()
}

/// Decodes a stored record, which may have expired. Returns `None` for a tombstone.
pub(super) fn live(key: &[u8], bytes: Option<Bytes>) -> Result<Option<Record>, StateError> {
    Ok(bytes.map(|bytes| decode_stored(key, &bytes)).transpose()?.and_then(|stored| stored.record))
}

/// Describes the partition in `view`, whose last entry is at `index`. Returns `None` before its first assignment.
pub fn state(view: &KeyspaceView, partition: u32, index: u64) -> Result<Option<PartitionState>, StateError> {
    let assignments = decode_value(view.get(ASSIGNMENTS)?, Assignments::decode)?.unwrap_or_default();
    let Some(assignment) = assignments.newest() else { return Ok(None) };
    let (summary, _) = decode_value(view.get(TOTALS)?, Summary::decode)?.unwrap_or_default();
    let Imported { position, moved, .. } = Imported::read(view)?.during(assignment.generation);
    Ok(Some(PartitionState {
        partition,
        generation: assignment.generation,
        first_hash: assignment.first,
        last_hash: assignment.last,
        revision: assignments.revision(index),
        time_ms: time_in(view)?,
        key_count: summary.keys.saturating_sub(moved.keys),
        data_bytes: summary.bytes.saturating_sub(moved.bytes),
        set_hash: (summary.hash as u64).wrapping_sub(moved.hash),
        import_position: position,
    }))
}

/// Returns whether the totals in `view` still include the records that a split has just moved.
pub fn is_splitting(view: &KeyspaceView) -> Result<bool, StateError> {
    let assignments = decode_value(view.get(ASSIGNMENTS)?, Assignments::decode)?.unwrap_or_default();
    let Some(assignment) = assignments.newest().filter(|it| it.child.is_some()) else { return Ok(false) };
    Ok(Imported::read(view)?.during(assignment.generation).position.is_empty())
}

/// Returns the partition time in `view`.
pub fn time_in(view: &KeyspaceView) -> Result<u64, StateError> {
    decode_now(view.get(TIME)?)
}

pub(super) fn has_expiring_records(view: &KeyspaceView) -> Result<bool, StateError> {
    Ok(decode_value(view.get(TIME)?, Time::decode)?.is_some_and(|time| time.expiring > 0))
}

/// Reads the stored record of a key, which may have expired.
pub fn stored_in(view: &KeyspaceView, key: &[u8]) -> Result<Option<Record>, StateError> {
    live(key, view.get(&record_key(key))?)
}

/// Returns the newest assignment in `keyspace`.
#[cfg(test)]
pub fn assignment(keyspace: &Keyspace) -> Result<Option<Assignment>, StateError> {
    let assignments = decode_value(keyspace.get(ASSIGNMENTS)?, Assignments::decode)?;
    Ok(assignments.and_then(|assignments| assignments.newest().copied()))
}

/// Returns the hash that this replica recorded at log index `check_index`, or `None` if it recorded none or has dropped it
/// since.
pub fn hash_at(keyspace: &Keyspace, check_index: u64) -> Result<Option<u128>, StateError> {
    let recent_hashes = decode_value(keyspace.get(HASHES)?, RecentHashes::decode)?;
    Ok(recent_hashes.and_then(|recent_hashes| recent_hashes.at(check_index)))
}

/// Reads every record in `view` from the engine and compares the totals with the stored ones.
///
/// `pace` is called with the size of each record in bytes, and may block to limit the read rate. If it returns false,
/// the verification stops and returns `None`.
///
/// # Errors
/// [`StateError::Malformed`] if a record is corrupted or the totals differ, [`StateError::Unsupported`] if a newer
/// version wrote a record.
pub fn verify(view: &KeyspaceView, pace: impl FnMut(usize) -> bool) -> Result<Option<Summary>, StateError> {
    // A long view can only be read in key order.
    let expiring = decode_value(view.get(TIME)?, Time::decode)?.unwrap_or_default().expiring;
    decode_value(view.get(HALTS)?, Seals::decode)?;
    decode_value(view.get(HASHES)?, RecentHashes::decode)?;
    let assignments = decode_value(view.get(ASSIGNMENTS)?, Assignments::decode)?.unwrap_or_default();
    let Some(counted) = count(view, pace)? else { return Ok(None) };
    decode_value(view.get(SEALS)?, Seals::decode)?;
    let stored = decode_value(view.get(TOTALS)?, Summary::decode)?;
    check_assigned(&assignments, stored.is_none())?;
    let (stored, bookkeeping) = stored.unwrap_or_default();
    bookkeeping.check_txn_hash(txn::entries::read_all(view, drop)?)?;
    let stored = Summary { expiring, ..stored };
    if counted.summary != stored {
        return Err(stored.mismatch(&counted.summary).into());
    }
    Ok(Some(stored))
}

/// Reads the record of a key from `keyspace`.
///
/// A record that is not cached is read from the engine on the caller's thread. In the meantime, the thread's other
/// tasks can continue on other threads.
pub fn get_current(keyspace: &Keyspace, key: &[u8], locks: &Locks) -> Result<Option<Record>, StateError> {
    get_through(|key| keyspace.get_in_task(key), key, locks)
}

/// Like [`get_current`]. Entries can be applied between any two calls of `read`.
pub(super) fn get_through(
    mut read: impl FnMut(&[u8]) -> rushkv_storage::Result<Option<Bytes>>,
    key: &[u8],
    locks: &Locks,
) -> Result<Option<Record>, StateError> {
    let record_key = record_key(key);
    let record = live(key, read(&record_key)?)?;
    if record.as_ref().is_none_or(|record| record.expiry == 0) {
        return Ok(record);
    }
    // Read the time first. Otherwise, a record that was locked or renewed between the reads would appear to have expired.
    let now = locks.time_of(key, decode_now(read(TIME)?)?);
    Ok(live(key, read(&record_key)?)?.and_then(|record| record.at(now)))
}

/// Reads the record of a key as if nothing were locked.
#[cfg(test)]
pub fn get(keyspace: &Keyspace, key: &[u8]) -> Result<Option<Record>, StateError> {
    get_current(keyspace, key, &Locks::default())
}

/// Returns the keys in the keyspace of the records that a command of clients replaces.
pub(super) fn replaced_records(command: &[u8]) -> Vec<Bytes> {
    match decode_command(command) {
        Ok(Command::Writes(ops)) => ops.iter().map(|op| record_key(&op.key)).collect(),
        // The leader has just read the records of a transaction, a deletion scans its own, and an error is left to the apply.
        _ => Vec::new(),
    }
}

/// Returns whether the record of a key is in the record cache.
pub fn is_cached(keyspace: &Keyspace, key: &[u8]) -> bool {
    keyspace.is_cached(&record_key(key))
}

/// Returns about how large the stored value of a key is. If the key can't be read, this returns 0, and leaves it to the real
/// read to report that.
pub fn value_bytes(keyspace: &Keyspace, key: &[u8]) -> usize {
    keyspace.value_bytes(&record_key(key)).unwrap_or(0).saturating_sub(HEADER_BYTES)
}

/// Reads the record of a key from `view`, in which the tags of `frozen` are locked.
pub fn get_in(view: &KeyspaceView, key: &[u8], frozen: &Frozen) -> Result<Option<Record>, StateError> {
    match stored_in(view, key)? {
        Some(record) if record.expiry != 0 => Ok(record.at(frozen.time_of(key, time_in(view)?))),
        record => Ok(record),
    }
}

/// Decodes the stored partition time.
pub(super) fn decode_now(time: Option<Bytes>) -> Result<u64, StateError> {
    Ok(decode_value(time, Time::decode)?.unwrap_or_default().now)
}

/// A key that a scan has to step over, with its record if the scan may show that.
pub type Entry = (Bytes, Option<Record>);

/// Iterates over the records in a range, and over its deleted and expired keys. So each step takes a bounded time. The tags of
/// `frozen` are locked in the view.
pub fn entries<'a>(
    view: &'a KeyspaceView,
    keys: &Keys,
    order: Order,
    frozen: Frozen,
) -> impl Iterator<Item = Result<Entry, StateError>> + use<'a> {
    // The partition time. It is read only if a record has an expiry.
    let mut time = None;
    view.entries(record_range(keys), order).map(move |entry| {
        let (key, mut record) = decode_entry(entry?)?;
        if record.as_ref().is_some_and(|record| record.expiry != 0) {
            let now = match time {
                Some(now) => now,
                None => *time.insert(time_in(view)?),
            };
            record = record.and_then(|record| record.at(frozen.time_of(&key, now)));
        }
        Ok((key, record))
    })
}

/// Decodes what the engine has for a key. The record may have expired.
pub(super) fn decode_entry((mut key, stored): storage::Entry) -> Result<Entry, StateError> {
    key.advance(1);
    let record = live(&key, stored)?;
    Ok((key, record))
}

/// Returns all records that a scan would show.
#[cfg(any(test, feature = "testing"))]
pub fn all_records(view: &KeyspaceView) -> Result<Vec<(Bytes, Record)>, StateError> {
    let all = entries(view, &Keys::default(), Order::Ascending, Frozen::default());
    all.filter_map(|entry| entry.map(|(key, record)| Some((key, record?))).transpose()).collect()
}

/// Returns where the records of `keys` are in a keyspace.
pub(super) fn record_range(keys: &Keys) -> KeyRange {
    let end = keys.upper().map_or(Bytes::from_static(&[RECORD + 1]), record_key);
    (Bound::Included(record_key(&keys.start)), Bound::Excluded(end))
}

/// Passes the first stored records of `keys` to `visit`. Stops after `bytes_max`, including tombstones, and then returns the
/// key to continue with.
pub fn page(
    view: &KeyspaceView,
    keys: &Keys,
    bytes_max: usize,
    mut visit: impl FnMut(Bytes, Record),
) -> Result<Option<Bytes>, StateError> {
    let mut bytes = 0;
    for pair in view.scan(record_range(keys), Order::Ascending) {
        let (key, value) = pair?;
        let key = Bytes::copy_from_slice(&key[1..]);
        if bytes >= bytes_max {
            return Ok(Some(key));
        }
        bytes += key.len() + value.len() + size_of::<Record>();
        if let Some(record) = live(&key, Some(value))? {
            visit(key, record);
        }
    }
    Ok(None)
}

/// Checks that a partition with writes has an assignment. A partition accepts no writes before its first assignment, so
/// if there is none, it was lost.
pub(super) fn check_assigned(assignments: &Assignments, may_be_missing: bool) -> Result<(), Malformed> {
    match assignments.newest().is_some() || may_be_missing {
        true => Ok(()),
        false => Err(Malformed::new("partition", "its range of the hash space is missing")),
    }
}
