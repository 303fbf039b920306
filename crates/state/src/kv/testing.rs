//! Test helpers for other crates.

#![allow(clippy::unwrap_used)] // a panic fails the test

use bytes::Bytes;

use super::{HashAt, Record, Response, decode_response};

/// Decodes the response to [`Command::ComputeHash`](super::Command::ComputeHash).
pub fn computed_hash(response: Bytes) -> HashAt {
    match decode_response(&response) {
        Ok(Response::Hash(check_index)) => check_index,
        other => panic!("ComputeHash returned {other:?}"),
    }
}

/// Returns the log index of the newest entry with a stamp, as it is stored.
pub fn last_stamped_index(keyspace: &rushkv_raft::Keyspace) -> u64 {
    keyspace
        .get(super::machine::TIME)
        .unwrap()
        .map_or(0, |stored| super::expiry::Time::decode(stored).unwrap().index)
}

/// Returns a record that the write at revision 1 has created, and that does not expire.
pub fn first_record(value: Bytes) -> Record {
    Record { value, version: 1, create_revision: 1, mod_revision: 1, etag: Default::default(), expiry: 0 }
}
