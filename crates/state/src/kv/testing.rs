//! Test helpers for other crates.

#![allow(clippy::unwrap_used)] // a panic fails the test

use bytes::Bytes;

use super::{Mark, Response, decode_response};

/// Decodes the response to [`Command::Mark`](super::Command::Mark).
pub fn mark_of(response: Bytes) -> Mark {
    match decode_response(&response) {
        Ok(Response::Mark(mark)) => mark,
        other => panic!("a mark returned {other:?}"),
    }
}

/// Returns the log index of the newest entry with a stamp, as it is stored.
pub fn last_stamped_index(space: &rushkv_raft::Space) -> u64 {
    space
        .get(super::machine::TIME)
        .unwrap()
        .map_or(0, |stored| super::expiry::Time::decode(stored).unwrap().index)
}
