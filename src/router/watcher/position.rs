//! How far a watcher has read, and what it has to request next. This is all the state that a watch needs to resume.

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::tail::TAILS_MAX;
use crate::codec::{decode, encode};
use crate::error::{Error, Reason, Result};
use crate::kv::Keys;
use crate::kv::feed::{Batch, Cursor, Detail, Query, Stop};
use crate::limits::KEY_BYTES_MAX;
use crate::meta::CHILD_GENERATION;
use crate::placement;
use crate::replicas::Cluster;
use crate::request::{FeedRequest, Span};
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
    pub cursor: Cursor,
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
                .map(|(partition, generation)| Part { partition, generation, cursor: Cursor::Start })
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
        let is_valid = |part: &Part| match &part.cursor {
            _ if part.generation == 0 => false,
            Cursor::Copying { next_key, .. } => {
                scope.keys.contains(next_key) && (1..=KEY_BYTES_MAX).contains(&next_key.len())
            }
            Cursor::Start | Cursor::Following { .. } => true,
        };
        let fits = checksum == it.checksum(scope) && (1..=TAILS_MAX).contains(&it.parts.len());
        Ok((fits && it.parts.iter().all(is_valid)).then_some(it))
    }

    /// Partitions are copied one after the other, so that a position rarely has more than one cursor.
    pub fn must_wait(&self, at: usize) -> bool {
        self.parts[at].cursor == Cursor::Start
            && !self.parts[..at].iter().rev().all(|part| part.cursor.is_following())
    }

    /// Returns the next request for a partition.
    pub fn request(&self, at: usize, scope: &Scope, detail: Detail) -> FeedRequest {
        let Part { partition, generation, ref cursor } = self.parts[at];
        let page: Option<Query> = cursor.next_page(&scope.keys).filter(|_| !scope.changes_only);
        let query = page.unwrap_or_else(|| cursor.changes(&scope.keys, false));
        FeedRequest { partition, span: Span::Generation(generation), detail, query }
    }

    /// Moves past the result of [`Position::request`]. Returns whether the copy of the partition is now current.
    pub fn advance(&mut self, at: usize, batch: &Batch, scope: &Scope) -> bool {
        let part = &mut self.parts[at];
        part.cursor.advance(batch);
        if scope.changes_only && batch.stop == Stop::Current {
            part.cursor = Cursor::Following { revision: batch.revision };
        }
        let Stop::Split(child) = batch.stop else {
            return part.cursor.is_following() && batch.stop == Stop::Current;
        };
        // The revisions of both partitions continue from here.
        let new = Part { partition: child.partition, generation: CHILD_GENERATION, ..part.clone() };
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

    fn copying(next_key: &'static str) -> Position {
        let cursor = Cursor::Copying { revision: 7, next_key: next_key.into() };
        Position { parts: vec![Part { partition: PartitionId(0), generation: 1, cursor }] }
    }

    #[test]
    fn a_position_of_another_cluster_or_range_causes_a_reset() {
        let position = copying("a/5");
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
        for forged in [copying("a"), copying("z"), copying(""), Position::default()] {
            assert_eq!(Position::decode(&forged.encode(&scope), &scope), Ok(None));
        }
        // As the end of the copied keys, an empty key would mean that they have no end.
        let scope = Scope::new("c1", Keys { start: Bytes::new(), end: "m".into() }, false);
        assert_eq!(Position::decode(&copying("").encode(&scope), &scope), Ok(None));
    }
}
