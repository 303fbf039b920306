//! The requests and results that pass between the API, the router and the replicas. They know no protocol.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use tokio::time::Instant;

use crate::error::Result;
use crate::kv;
use crate::kv::feed::{Detail, Query, Read};
use crate::transport::Leader;
use crate::types::PartitionId;

pub use rushkv_protocol::write::Attempt;

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Consistency {
    Linearizable,
    /// Reads any replica, preferably a local one, without checking that it is up to date.
    Stale,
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
}

/// One page of a scan, in key order across all partitions.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ScanPage {
    pub records: Vec<(Bytes, kv::Record)>,
    /// Whether the range has more records. The next page starts after the last key (before it, in reverse order).
    pub more: bool,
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

/// One round of a cut in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CutRequest {
    pub partition: PartitionId,
    pub generation: u64,
    pub round: CutRound,
}

/// What a leader does before it returns the state of its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum CutRound {
    /// Confirms the leadership.
    Probe,
    /// Confirms the leadership, and that a barrier is allowed now.
    Prepare,
    /// Pauses the commits of transactions across partitions, and waits until the committed ones are finished.
    Drain,
    /// Holds back new writes, and waits for those in flight.
    Barrier,
    /// Confirms the leadership, and then lets the writes continue.
    Release,
}

/// The time at which the caller stops waiting.
pub type Deadline = Instant;
