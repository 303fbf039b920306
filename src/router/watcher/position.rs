//! How far a watcher has read, and what it has to request next. This is all the state that a watch needs to resume.
//!
//! Invariant: the watcher's copy of each started partition is exactly that partition at its revision, for the keys below its
//! cursor.

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::tail::TAILS_MAX;
use crate::codec::{decode, encode};
use crate::error::{Error, Reason, Result};
use crate::kv::Keys;
use crate::limits::KEY_BYTES_MAX;
use crate::meta::CHILD_GENERATION;
use crate::placement;
use crate::proto::v1::read_feed_request::Mode;
use crate::proto::v1::{ReadFeedRequest, ReadFeedResponse};
use crate::replicas::Cluster;
use crate::runtime::injected;
use crate::types::PartitionId;

/// What a position is valid for.
#[derive(Debug, Clone)]
pub(super) struct Scope {
    pub keys: Keys,
    changes_only: bool,
    hash: u64,
}

impl Scope {
    pub fn new(cluster_id: &str, keys: Keys, changes_only: bool) -> Scope {
        Scope { hash: xxh3_64(&encode(&(cluster_id, &keys, changes_only))), keys, changes_only }
    }

    /// Returns the hash of all keys, if they share a tag.
    fn only_hash(&self) -> Option<u64> {
        self.keys.tag().map(|_| placement::hash(&self.keys.start))
    }
}

/// The position in one partition.
#[derive(Debug, Clone, PartialEq, Eq, borsh::BorshSerialize, borsh::BorshDeserialize)]
pub(super) struct Part {
    pub partition: PartitionId,
    pub generation: u64,
    /// `None` before the first page.
    pub revision: Option<u64>,
    /// Empty before the first page, and after the last one.
    cursor: Bytes,
}

impl Part {
    fn is_complete(&self) -> bool {
        self.revision.is_some() && self.cursor.is_empty()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, borsh::BorshSerialize, borsh::BorshDeserialize)]
pub(super) struct Position {
    pub parts: Vec<Part>,
}

impl Position {
    pub fn start(cluster: &Cluster, scope: &Scope) -> Position {
        let only = scope.only_hash().map(|hash| cluster.routing.partition_of(hash));
        let all =
            cluster.state.generations().into_iter().filter(|(id, _)| only.is_none_or(|only| only == *id));
        Position {
            parts: all
                .map(|(partition, generation)| Part {
                    partition,
                    generation,
                    revision: None,
                    cursor: Bytes::new(),
                })
                .collect(),
        }
    }

    pub fn encode(&self, scope: &Scope) -> Bytes {
        encode(&(self.checksum(scope), self))
    }

    fn checksum(&self, scope: &Scope) -> u64 {
        xxh3_64_with_seed(&encode(self), scope.hash)
    }

    /// Returns `None` for a position of another scope.
    pub fn decode(bytes: &[u8], scope: &Scope) -> Result<Option<Position>> {
        let message = "the position is malformed; use one from a response, or none to start again";
        let (checksum, it): (u64, Position) =
            decode("position", bytes).map_err(|_| Error::new(Reason::InvalidArgument, message))?;
        // Anyone can compute the checksum, and a cursor must not widen the keys that the user may read.
        let is_valid = |Part { generation, revision, cursor, .. }: &Part| {
            let is_inside =
                revision.is_some() && scope.keys.contains(cursor) && cursor.len() <= KEY_BYTES_MAX;
            *generation > 0 && (cursor.is_empty() || is_inside)
        };
        let fits = checksum == it.checksum(scope) && (1..=TAILS_MAX).contains(&it.parts.len());
        Ok((fits && it.parts.iter().all(is_valid)).then_some(it))
    }

    /// Partitions are copied one after the other, so that a position rarely has more than one cursor.
    pub fn must_wait(&self, at: usize) -> bool {
        self.parts[at].revision.is_none() && !self.parts[..at].iter().rev().all(Part::is_complete)
    }

    /// Returns the next request for a partition.
    pub fn request(&self, at: usize, scope: &Scope) -> ReadFeedRequest {
        let (keys, part) = (scope.keys.clone(), &self.parts[at]);
        let (copied, rest) = match &part.cursor {
            _ if part.is_complete() || scope.changes_only => (Some(keys), None),
            cursor if cursor.is_empty() => (None, Some(keys)),
            cursor => (
                Some(Keys { end: cursor.clone(), ..keys.clone() }),
                Some(Keys { start: cursor.clone(), ..keys }),
            ),
        };
        ReadFeedRequest {
            partition: part.partition.0,
            generation: part.generation,
            ranges: Vec::from_iter(copied.map(Keys::into)),
            after: part.revision,
            mode: rest.map(|rest| Mode::Page(rest.into())),
            ..ReadFeedRequest::default()
        }
    }

    /// Moves past the response to [`Position::request`]. Returns whether the copy of the partition is now current.
    pub fn advance(&mut self, at: usize, response: &ReadFeedResponse, scope: &Scope) -> bool {
        let part = &mut self.parts[at];
        if !response.more {
            part.cursor = Bytes::copy_from_slice(&response.cursor);
        }
        part.revision = Some(response.revision).filter(|_| part.revision.is_some() || !response.ended);
        let Some(child) = response.child else { return part.is_complete() && !response.more };
        // The revisions of both partitions continue from here.
        let new =
            Part { partition: PartitionId(child.partition), generation: CHILD_GENERATION, ..part.clone() };
        part.generation += 1;
        match scope.only_hash() {
            _ if injected!(ChildNotWatched) => {}
            Some(hash) if hash < child.first_hash => {}
            Some(_) => *part = new,
            None => self.parts.push(new),
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(cluster_id: &str, prefix: &'static str) -> Scope {
        Scope::new(cluster_id, Keys::prefix(prefix), false)
    }

    fn position(revision: Option<u64>, cursor: &'static str) -> Position {
        Position {
            parts: vec![Part { partition: PartitionId(0), generation: 1, revision, cursor: cursor.into() }],
        }
    }

    #[test]
    fn a_position_of_another_cluster_or_range_causes_a_reset() {
        let position = position(Some(7), "a/5");
        let bytes = position.encode(&scope("c1", "a/"));
        assert_eq!(Position::decode(&bytes, &scope("c1", "a/")), Ok(Some(position)));
        for other in [scope("c2", "a/"), scope("c1", "a")] {
            assert_eq!(Position::decode(&bytes, &other), Ok(None));
            assert_eq!(Position::decode(&bytes[1..], &other).unwrap_err().reason, Reason::InvalidArgument);
        }
    }

    #[test]
    fn a_forged_position_reaches_no_other_keys() {
        let scope = scope("c1", "b/");
        for forged in
            [position(Some(7), "a"), position(Some(7), "z"), position(None, "b/1"), Position::default()]
        {
            assert_eq!(Position::decode(&forged.encode(&scope), &scope), Ok(None));
        }
    }
}
