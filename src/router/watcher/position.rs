//! How far a watcher has read, and what it has to request next. This is all the state that a watch needs to resume.
//!
//! Invariant: the watcher's copy of each started partition is exactly that partition at its revision. Partitions are
//! copied one after the other, so only the last started one can be incomplete: it has the keys below the cursor.

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::codec::{decode, encode};
use crate::error::{Error, Reason, Result};
use crate::kv::Keys;
use crate::proto::v1::read_feed_request::Mode;
use crate::proto::v1::{ReadFeedRequest, ReadFeedResponse};
use crate::types::PartitionId;

/// What a position is valid for. After a recovery, revisions are used again, and only the id of the cluster differs.
#[derive(Debug, Clone)]
pub(super) struct Scope {
    pub keys: Keys,
    /// Each with the generation of its assignment.
    pub partitions: Vec<(PartitionId, u64)>,
    changes_only: bool,
    hash: u64,
}

impl Scope {
    pub fn new(
        cluster_id: &str,
        keys: Keys,
        partitions: Vec<(PartitionId, u64)>,
        changes_only: bool,
    ) -> Scope {
        let hash = xxh3_64(&encode(&(cluster_id, &keys, &partitions, changes_only)));
        Scope { keys, partitions, changes_only, hash }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, borsh::BorshSerialize, borsh::BorshDeserialize)]
pub(super) struct Position {
    /// One for each started partition, in the order of the scope.
    pub revisions: Vec<u64>,
    /// Empty if the last started partition is complete.
    cursor: Bytes,
}

impl Position {
    pub fn encode(&self, scope: &Scope) -> Bytes {
        encode(&(self.checksum(scope), self))
    }

    fn checksum(&self, scope: &Scope) -> u64 {
        xxh3_64_with_seed(&encode(self), scope.hash)
    }

    /// Returns `None` for a position of another scope.
    pub fn decode(bytes: &[u8], scope: &Scope) -> Result<Option<Position>> {
        if bytes.is_empty() {
            return Ok(Some(Position::default()));
        }
        let message = "the position is malformed; use one from a response, or none to start again";
        let (checksum, it): (u64, Position) =
            decode("position", bytes).map_err(|_| Error::new(Reason::InvalidArgument, message))?;
        // Anyone can compute the checksum, and the cursor must not widen the keys that the user may read.
        let has_valid_cursor = it.cursor.is_empty()
            || (!it.revisions.is_empty()
                && scope.keys.contains(&it.cursor)
                && it.cursor.len() <= crate::limits::KEY_BYTES_MAX);
        let is_valid = checksum == it.checksum(scope) && it.revisions.len() <= scope.partitions.len();
        Ok((is_valid && has_valid_cursor).then_some(it))
    }

    /// Returns the number of partitions that have been copied. Those after the next one have to wait.
    pub fn complete(&self) -> usize {
        self.revisions.len() - usize::from(!self.cursor.is_empty())
    }

    /// Returns the next request for a partition, which is complete or the next one to copy.
    pub fn request(&self, at: usize, scope: &Scope) -> ReadFeedRequest {
        let (keys, (partition, generation)) = (scope.keys.clone(), scope.partitions[at]);
        let (copied, rest) = match &self.cursor {
            _ if at < self.complete() || scope.changes_only => (Some(keys), None),
            cursor if cursor.is_empty() => (None, Some(keys)),
            cursor => (
                Some(Keys { end: cursor.clone(), ..keys.clone() }),
                Some(Keys { start: cursor.clone(), ..keys }),
            ),
        };
        ReadFeedRequest {
            partition: partition.0,
            generation,
            ranges: Vec::from_iter(copied.map(Keys::into)),
            after: self.revisions.get(at).copied(),
            mode: rest.map(|rest| Mode::Page(rest.into())),
            ..ReadFeedRequest::default()
        }
    }

    /// Moves past the response to [`Position::request`]. Returns whether the copy of the partition is now current.
    pub fn advance(&mut self, at: usize, response: &ReadFeedResponse) -> bool {
        if at == self.complete() && !response.more {
            self.cursor = Bytes::copy_from_slice(&response.cursor);
        }
        match self.revisions.get_mut(at) {
            Some(revision) => *revision = response.revision,
            None => self.revisions.push(response.revision),
        }
        at < self.complete() && !response.more
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(cluster_id: &str, prefix: &'static str, generation: u64) -> Scope {
        Scope::new(cluster_id, Keys::prefix(prefix), vec![(PartitionId(0), generation)], false)
    }

    #[test]
    fn a_position_of_another_cluster_range_or_layout_causes_a_reset() {
        let position = Position { revisions: vec![7], cursor: "a/5".into() };
        let bytes = position.encode(&scope("c1", "a/", 1));
        assert_eq!(Position::decode(&bytes, &scope("c1", "a/", 1)), Ok(Some(position)));
        for other in [scope("c2", "a/", 1), scope("c1", "a", 1), scope("c1", "a/", 2)] {
            assert_eq!(Position::decode(&bytes, &other), Ok(None));
            assert_eq!(Position::decode(&bytes[1..], &other).unwrap_err().reason, Reason::InvalidArgument);
        }
    }

    #[test]
    fn a_forged_position_reaches_no_other_keys_or_partitions() {
        let scope = scope("c1", "b/", 1);
        for (revisions, cursor) in [(vec![7], "a"), (vec![7], "z"), (vec![], "b/1"), (vec![7, 7], "")] {
            let forged = Position { revisions, cursor: cursor.into() }.encode(&scope);
            assert_eq!(Position::decode(&forged, &scope), Ok(None));
        }
    }
}
