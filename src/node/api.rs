//! Request and result types of [`super::Node`]. The services translate them to and from the wire format.

use std::collections::BTreeSet;

use bytes::Bytes;
pub use rushkv_client::write::Attempt;
use tokio::time::Instant;

use crate::error::{Error, Reason, Result};
use crate::kv;
use crate::proto::v1;
use crate::transport::Leader;
use crate::types::PartitionId;

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
#[derive(Debug, Clone, PartialEq, Eq)]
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanPage {
    pub records: Vec<(Bytes, kv::Record)>,
    /// Whether the range has more records. The next page starts after the last key (before it, in reverse order).
    pub more: bool,
}

/// A problem that an operator should know about. `reason` is stable, so scripts can match it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub reason: &'static str,
    pub message: String,
    /// The affected partitions, if the problem concerns specific ones.
    pub partitions: Vec<PartitionId>,
}

/// Finds the problems of the gRPC port, which only the server knows.
pub trait ProblemSource: std::fmt::Debug + Send + Sync {
    fn problems(&self) -> Vec<Problem>;
}

impl Problem {
    /// Creates a problem that does not concern specific partitions.
    pub fn new(reason: &'static str, message: impl Into<String>) -> Problem {
        Problem { reason, message: message.into(), partitions: Vec::new() }
    }

    /// Returns this problem as one of the cluster. `node` is the name of the node that has it.
    pub fn on_node(self, node: &str, since_unix_ms: u64) -> v1::Problem {
        v1::Problem {
            reason: self.reason.into(),
            message: self.message,
            nodes: vec![node.into()],
            since_unix_ms,
            partitions: self.partitions.iter().map(|id| id.0).collect(),
        }
    }

    /// Returns whether this problem means that the node is still starting. Other problems don't keep the node from
    /// serving requests while an operator fixes them. For example, clients can still delete keys when disk space is
    /// low.
    pub fn blocks_startup(&self) -> bool {
        !matches!(
            self.reason,
            NODE_FENCED
                | "DISK_LOW"
                | "DISK_STALLED"
                | "REPLICA_QUARANTINED"
                | "REPLICA_SUSPECT"
                | "PARTITION_HALTED"
        )
    }
}

/// The state of the cluster, as one node knows it.
#[derive(Debug, Clone)]
pub struct ClusterInfo {
    pub summary: v1::InfoResponse,
    pub nodes: Vec<v1::Node>,
    pub partitions: Vec<v1::Partition>,
}

impl ClusterInfo {
    /// Returns the information unless the node that responded was removed or is fenced. Such a node does not know the
    /// current members.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`], so that clients ask another node.
    pub fn of_member(self) -> Result<ClusterInfo> {
        match rushkv_client::removed(&self.summary) {
            Some(problem) => {
                Err(Error::new(Reason::Unavailable, &problem.message)
                    .with(rushkv_client::rpc::HAS_HINT, true))
            }
            None => Ok(self),
        }
    }
}

/// The reasons of the problems that a removed and a fenced node report about themselves.
pub(super) const NODE_REMOVED: &str = "NODE_REMOVED";
pub(super) const NODE_FENCED: &str = "NODE_FENCED";

/// The time at which the caller stops waiting.
pub type Deadline = Instant;
