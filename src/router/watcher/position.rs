//! How far a watcher has read, and what it has to request next. This is all the state that a watch needs to resume.

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::tail::TAILS_MAX;
use crate::codec::encode;
use crate::error::{Error, Reason, Result};
use crate::kv::Keys;
use crate::kv::feed::{Batch, Child, Cursor, Detail, Stop};
use crate::limits::KEY_BYTES_MAX;
use crate::meta::CHILD_GENERATION;
use crate::placement;
use crate::request::{FeedRequest, Span};
use crate::runtime::injected;
use crate::types::PartitionId;
use crate::view::Cluster;

/// The maximum size of an encoded position. In Base64, and with the name of its header, it fits into the 8 KiB that nginx
/// allows for a line of a request.
const ENCODED_BYTES_MAX: usize = 5900;

/// The kinds of cursors in an encoded position.
const START: u64 = 0;
const COPYING: u64 = 1;
const FOLLOWING: u64 = 2;
const KINDS: u64 = 3;

/// What a position is valid for.
#[derive(Debug, Clone)]
pub(super) struct Scope {
    pub keys: Keys,
    changes_only: bool,
    /// Seeds the checksum of positions.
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Part {
    pub partition: PartitionId,
    /// The cursor is valid only for this generation of the partition's range.
    pub generation: u64,
    pub cursor: Cursor,
}

/// The positions in all partitions that can have keys of the scope.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Position {
    pub parts: Vec<Part>,
}

impl Position {
    pub fn start(cluster: &Cluster, scope: &Scope) -> Position {
        let only = scope.only_hash().map(|hash| cluster.routing.partition_of(hash));
        let mut parts = Vec::new();
        for (partition, generation) in cluster.state.generations() {
            if only.is_none_or(|only| only == partition) {
                parts.push(Part { partition, generation, cursor: Cursor::Start });
            }
        }
        Position { parts }
    }

    /// Returns a checksum, followed by the parts. They need about 6 bytes each, and one of them can have a key. If that
    /// is too long, they are left out, so that resuming causes a reset instead of an error in a proxy.
    pub fn encode(&self, scope: &Scope) -> Bytes {
        let mut body = encode_parts(&self.parts);
        if size_of::<u64>() + body.len() > ENCODED_BYTES_MAX {
            body = encode_parts(&[]);
        }
        [&xxh3_64_with_seed(&body, scope.hash).to_le_bytes()[..], &body].concat().into()
    }

    /// Returns `None` for a position of another scope.
    pub fn decode(bytes: &[u8], scope: &Scope) -> Result<Option<Position>> {
        let malformed = || {
            let message = "the position is malformed; use one from a response, or none to start again";
            Error::new(Reason::InvalidArgument, message)
        };
        let (checksum, body) =
            bytes.split_first_chunk().filter(|_| bytes.len() <= ENCODED_BYTES_MAX).ok_or_else(malformed)?;
        let position = Position { parts: decode_parts(body).ok_or_else(malformed)? };
        // Anyone can compute the checksum, and a cursor must not widen the keys that the user may read.
        let is_valid = |part: &Part| match &part.cursor {
            _ if part.generation == 0 => false,
            Cursor::Copying { next_key, .. } => {
                scope.keys.contains(next_key) && (1..=KEY_BYTES_MAX).contains(&next_key.len())
            }
            Cursor::Start | Cursor::Following { .. } => true,
        };
        let fits = u64::from_le_bytes(*checksum) == xxh3_64_with_seed(body, scope.hash)
            && (1..=TAILS_MAX).contains(&position.parts.len())
            && position.parts.iter().all(is_valid);
        Ok(fits.then_some(position))
    }

    /// Returns whether a part must not start yet. Partitions are copied one after the other, so that a position rarely
    /// contains more than one key.
    pub fn must_wait(&self, index: usize) -> bool {
        // Going backwards usually ends at the first part.
        let mut earlier = self.parts[..index].iter().rev();
        self.parts[index].cursor == Cursor::Start && !earlier.all(|part| part.cursor.is_following())
    }

    /// Returns the next request for a part.
    pub fn request(&self, index: usize, scope: &Scope, detail: Detail) -> FeedRequest {
        let Part { partition, generation, ref cursor } = self.parts[index];
        let query = match cursor.next_page(&scope.keys) {
            Some(page) if !scope.changes_only => page,
            _ => cursor.changes(&scope.keys, false),
        };
        FeedRequest { partition, span: Span::Generation(generation), detail, query, awaits_locks: true }
    }

    /// Moves past the result of [`Position::request`]. Returns whether the copy of the partition is now current.
    pub fn advance(&mut self, index: usize, batch: &Batch, scope: &Scope) -> bool {
        let cursor = &mut self.parts[index].cursor;
        cursor.advance(batch);
        match batch.stop {
            // Such a watch has no pages, and begins at the first revision that it sees.
            Stop::Current if scope.changes_only => {
                *cursor = Cursor::Following { revision: batch.revision };
                true
            }
            Stop::Current => cursor.is_following(),
            Stop::Full | Stop::HandedOver => false,
            Stop::Split(child) => {
                self.follow_split(index, child, scope);
                false
            }
        }
    }

    /// Continues a part in those halves of its partition that can have keys of the scope. Both start with the same cursor,
    /// because the revisions of both continue from the split.
    fn follow_split(&mut self, index: usize, child: Child, scope: &Scope) {
        let parent = &mut self.parts[index];
        parent.generation += 1;
        let cursor = parent.cursor.clone();
        let new = Part { partition: child.partition, generation: CHILD_GENERATION, cursor };
        match scope.only_hash() {
            _ if injected!(ChildNotWatched) => {}
            Some(hash) if hash < child.first_hash => {}
            Some(_) => *parent = new,
            None => self.parts.push(new),
        }
    }
}

/// All numbers are varints. Revisions are relative to the lowest one, because a restore makes all of them very large.
fn encode_parts(parts: &[Part]) -> Vec<u8> {
    let lowest = parts.iter().filter_map(|part| part.cursor.revision()).min().unwrap_or(0);
    let mut out = Vec::with_capacity(16 + 8 * parts.len());
    encode_varint(parts.len() as u64, &mut out);
    encode_varint(lowest, &mut out);
    for Part { partition, generation, cursor } in parts {
        let kind = match cursor {
            Cursor::Start => START,
            Cursor::Copying { .. } => COPYING,
            Cursor::Following { .. } => FOLLOWING,
        };
        encode_varint(partition.0.into(), &mut out);
        encode_varint(generation.saturating_mul(KINDS).saturating_add(kind), &mut out);
        if let Some(revision) = cursor.revision() {
            encode_varint(revision - lowest, &mut out);
        }
        if let Cursor::Copying { next_key, .. } = cursor {
            encode_varint(next_key.len() as u64, &mut out);
            out.extend_from_slice(next_key);
        }
    }
    out
}

fn decode_parts(mut input: &[u8]) -> Option<Vec<Part>> {
    let number = |input: &mut &[u8]| decode_varint(input).ok();
    let count = number(&mut input)?;
    let lowest = number(&mut input)?;
    let mut parts = Vec::new();
    for _ in 0..count {
        let partition = PartitionId(number(&mut input)?.try_into().ok()?);
        let packed = number(&mut input)?;
        let cursor = match packed % KINDS {
            START => Cursor::Start,
            COPYING => {
                let revision = lowest.checked_add(number(&mut input)?)?;
                let length = usize::try_from(number(&mut input)?).ok()?;
                Cursor::Copying { revision, next_key: Bytes::copy_from_slice(input.split_off(..length)?) }
            }
            _ => Cursor::Following { revision: lowest.checked_add(number(&mut input)?)? },
        };
        parts.push(Part { partition, generation: packed / KINDS, cursor });
    }
    input.is_empty().then_some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::feed::Query;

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
            assert_eq!(
                Position::decode(&bytes[..bytes.len() - 1], &other).unwrap_err().reason,
                Reason::InvalidArgument
            );
        }
    }

    fn part(partition: u32, generation: u64, cursor: Cursor) -> Part {
        Part { partition: PartitionId(partition), generation, cursor }
    }

    #[test]
    fn a_position_of_512_partitions_fits_into_a_header() {
        let scope = scope("c1", "");
        // The cluster was restored, and its partitions have had up to 2^41 writes since.
        let following = |id: u32| Cursor::Following { revision: (1 << 51) + (u64::from(id) << 32) };
        let mut position = Position { parts: (0..512).map(|id| part(id, 20, following(id))).collect() };
        for (key_bytes, is_resumable) in [(1024, true), (KEY_BYTES_MAX, false)] {
            position.parts[7].cursor =
                Cursor::Copying { revision: 1 << 51, next_key: vec![1; key_bytes].into() };
            let bytes = position.encode(&scope);
            assert!(bytes.len().div_ceil(3) * 4 < 8000);
            assert_eq!(Position::decode(&bytes, &scope), Ok(is_resumable.then(|| position.clone())));
        }
    }

    #[test]
    fn a_split_is_followed_into_the_halves_that_have_the_keys() {
        let hash = placement::hash(b"{a}");
        let cursor = Cursor::Copying { revision: 9, next_key: "{a}5".into() };
        let parent = part(0, 2, cursor.clone());
        let child = part(4, CHILD_GENERATION, cursor);
        for (prefix, first_hash, expected) in [
            ("{", hash, vec![parent.clone(), child.clone()]),
            ("{a}", hash, vec![child]),
            ("{a}", hash + 1, vec![parent]),
        ] {
            let mut position = copying("{a}5");
            let stop = Stop::Split(Child { partition: PartitionId(4), first_hash });
            assert!(!position.advance(0, &Batch { stop, ..Batch::empty(9) }, &scope("c1", prefix)));
            assert_eq!(position.parts, expected);
        }
    }

    #[test]
    fn a_watch_of_changes_only_needs_no_page() {
        for changes_only in [false, true] {
            let scope = Scope::new("c1", Keys::default(), changes_only);
            let mut position = Position { parts: vec![part(0, 1, Cursor::Start), part(1, 1, Cursor::Start)] };
            assert!(!position.must_wait(0) && position.must_wait(1));
            assert_eq!(position.request(0, &scope, Detail::Events).query == Query::Revision, changes_only);
            assert_eq!(position.advance(0, &Batch::empty(9), &scope), changes_only);
            assert_eq!(position.must_wait(1), !changes_only);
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
