//! The requests and results that pass between the API, the router and the replicas. They know no protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use tokio::time::Instant;

use crate::error::{Error, Result, excerpt, invalid};
use crate::kv;
use crate::kv::feed::{Detail, Query, Read};
use crate::limits::{KEY_BYTES_MAX, MEMBERS_MAX, check_size};
use crate::transport::Leader;
use crate::types::{NodeId, PartitionId};

pub use rushkv_protocol::write::Attempt;

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Consistency {
    Linearizable,
    /// Reads any replica, preferably a local one, without checking that it is up to date.
    Stale,
}

/// Which state a read sees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Current(Consistency),
    Snapshot(SnapshotId),
}

/// Writes to several keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteBatch {
    pub ops: Vec<kv::Write>,
    /// One attempt for each operation, all with the same id. Empty if the client does not retry the batch.
    pub attempts: Vec<Attempt>,
}

impl From<Vec<kv::Write>> for WriteBatch {
    fn from(ops: Vec<kv::Write>) -> WriteBatch {
        WriteBatch { ops, attempts: Vec::new() }
    }
}

/// The result of a call for one key, with a hint about where to send the next call.
#[derive(Debug)]
pub struct Routed<T> {
    pub result: Result<T>,
    /// The leader of the key's partition, if this node had to forward the call to it.
    pub leader: Option<Leader>,
}

impl<T> From<Result<T>> for Routed<T> {
    fn from(result: Result<T>) -> Routed<T> {
        Routed { result, leader: None }
    }
}

impl<T> Routed<T> {
    /// Converts a successful result, and keeps the hint.
    pub fn and_then<U>(self, convert: impl FnOnce(T) -> Result<U>) -> Routed<U> {
        Routed { result: self.result.and_then(convert), leader: self.leader }
    }

    /// Like [`Routed::and_then`], for a conversion that can't fail.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Routed<U> {
        self.and_then(|value| Ok(convert(value)))
    }
}

/// The results of a batch, with a leader hint for its first key.
#[derive(Debug)]
pub struct RoutedBatch<T> {
    pub results: Vec<Result<T>>,
    /// See [`Routed::leader`].
    pub leader: Option<Leader>,
}

/// A scan request. `start` is inclusive, `end` is exclusive, and `None` means unbounded.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ScanQuery {
    pub start: Option<Bytes>,
    pub end: Option<Bytes>,
    pub reverse: bool,
    /// Maximum number of records in the page. The page has fewer if it reaches its size limit.
    pub limit: usize,
    pub keys_only: bool,
    pub consistency: Consistency,
    /// Partitions whose records are omitted.
    pub skip: BTreeSet<PartitionId>,
    /// The snapshot to read. `consistency` and `skip` then have no effect.
    pub snapshot: Option<SnapshotId>,
}

impl ScanQuery {
    pub fn keys(&self) -> kv::Keys {
        kv::Keys { start: self.start.clone().unwrap_or_default(), end: self.end.clone().unwrap_or_default() }
    }
}

/// Names a snapshot. Clients get it as text.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SnapshotId {
    /// A random number.
    pub number: u64,
    /// The nodes that have its pins, in ascending order.
    pub nodes: Arc<[NodeId]>,
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.number)?;
        self.nodes.iter().try_for_each(|node| write!(f, "-{}", node.0))
    }
}

impl FromStr for SnapshotId {
    type Err = Error;

    fn from_str(text: &str) -> Result<SnapshotId> {
        let parse = || {
            let (number, nodes) = text.split_once('-')?;
            let nodes = nodes.splitn(MEMBERS_MAX, '-').map(|node| node.parse().ok().map(NodeId));
            let nodes: Arc<[NodeId]> = nodes.collect::<Option<_>>()?;
            let id = SnapshotId { number: u64::from_str_radix(number, 16).ok()?, nodes };
            id.nodes.is_sorted_by(|one, next| one < next).then_some(id)
        };
        match parse() {
            Some(id) => Ok(id),
            None => invalid(format!("{:?} is not the id of a snapshot; open one first", excerpt(text))),
        }
    }
}

/// Makes a snapshot readable on one of its nodes, after a pass has succeeded.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct KeepSnapshot {
    pub id: SnapshotId,
    /// The log index of each pin that the node must have.
    pub indexes: BTreeMap<PartitionId, u64>,
}

/// One page of a scan, in key order across all partitions.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ScanPage {
    pub records: Vec<(Bytes, kv::Record)>,
    pub rest: Rest,
}

/// Where the next page of a scan starts. In reverse order, "after" means "before".
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Rest {
    /// The page ends the range.
    None,
    AfterLastRecord,
    /// The page has ended among keys that it does not show, so it may have no record. This needs cluster version 6.
    After(Bytes),
}

impl ScanPage {
    /// Returns the key after which the next page starts, unless this is the last one.
    pub fn end(&self) -> Option<&Bytes> {
        match &self.rest {
            Rest::None => None,
            Rest::AfterLastRecord => self.records.last().map(|(key, _)| key),
            Rest::After(key) => Some(key),
        }
    }

    /// Drops the last records, so that at most `count` are left.
    pub fn truncate(&mut self, count: usize) {
        if count < self.records.len() {
            self.records.truncate(count);
            self.rest = Rest::AfterLastRecord;
        }
    }
}

/// The keys of one partition that a count or a deletion has not passed yet.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Stretch {
    pub partition: PartitionId,
    /// The generation that the partition must have, or else it holds other keys than the caller assumes.
    pub generation: u64,
    pub keys: kv::Keys,
}

/// Says under which prefix a count lists each key.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Grouping {
    /// The length of the prefix that all keys have.
    pub common_bytes: usize,
    pub separator: Bytes,
    /// The number of further separators.
    pub depth: u32,
}

impl Grouping {
    pub fn check(&self) -> Result<()> {
        if self.separator.is_empty() {
            return invalid("depth needs a separator, such as \"/\"");
        }
        check_size("the separator is", self.separator.len(), KEY_BYTES_MAX, "bytes")
    }

    pub fn prefix_of<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        let mut end = self.common_bytes.min(key.len());
        for _ in 0..self.depth {
            let Some(at) = memchr::memmem::find(&key[end..], &self.separator) else { break };
            end += at + self.separator.len();
        }
        &key[..end]
    }
}

/// A number of keys, and the size of these keys and their values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Amount {
    pub keys: u64,
    pub bytes: u64,
}

impl Amount {
    /// Returns whether the keys or the bytes have reached their limit.
    pub fn reaches(self, limit: Amount) -> bool {
        self.keys >= limit.keys || self.bytes >= limit.bytes
    }
}

impl std::ops::AddAssign for Amount {
    /// Saturates, because an amount can come from a client's token.
    fn add_assign(&mut self, other: Amount) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// What one step through a [`Stretch`] has counted or deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Stride {
    pub amount: Amount,
    /// With a [`Grouping`], the parts of the amount.
    pub prefixes: Vec<(Bytes, Amount)>,
    /// The first key of the next step, unless this was the last one.
    pub next: Option<Bytes>,
    /// Where the next step ends, if this one has also taken the last keys.
    pub end: Option<Bytes>,
    /// Whether the step of a deletion is in the log, which uses up its request id.
    pub is_logged: bool,
}

/// A read of the [feed](kv::feed) of a partition's leader.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct FeedRequest {
    pub partition: PartitionId,
    pub span: Span,
    pub detail: Detail,
    pub query: Query,
    /// Whether to wait for the transactions that have locked some of the keys. They may have committed, so a watcher that is
    /// catching up needs their changes.
    pub awaits_locks: bool,
}

/// The part of a partition's history that a reader follows. Its changes stop where that part ends.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Span {
    /// The generation that the partition has when the read starts.
    Current,
    /// One [generation](kv::Assignment::generation) of the partition's range.
    Generation(u64),
    /// The keys with these hashes, until the partition hands them over. Their pages can be read even after that. The
    /// partition must have reached the generation.
    Hashes { generation: u64, hashes: RangeInclusive<u64> },
}

impl Span {
    /// Returns the generation that the partition must have reached.
    pub fn generation(&self) -> Option<u64> {
        match self {
            Span::Current => None,
            Span::Generation(generation) | Span::Hashes { generation, .. } => Some(*generation),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct FeedResponse {
    pub read: Read,
    /// The generation of the partition after the read.
    pub generation: u64,
    /// The partition time after the read.
    pub time: u64,
    /// The keys that transactions have locked for long, each with the home that they wait for. These may have committed,
    /// although the feed lacks their changes.
    pub blocked: Vec<(kv::Keys, PartitionId)>,
}

/// A request for the changes after one revision and up to another, from a replica whose ring lacks them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct BackfillRequest {
    pub partition: PartitionId,
    pub after: u64,
    pub until: u64,
}

/// The time at which the caller stops waiting.
pub type Deadline = Instant;
