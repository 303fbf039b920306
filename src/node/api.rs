//! Request and result types of [`super::Node`]. The services translate them to and from the wire format.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::error::{Error, Reason, Result};
use crate::kv;
use crate::proto::v1;
use crate::raft::RequestId;
use crate::transport::Leader;
use crate::types::{Epoch, NodeId, PartitionId, ReplicaId};

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    Linearizable,
    /// Reads any replica, preferably a local one, without checking that it is up to date.
    Stale,
}

/// Identifies a write that the client may send again, so that it takes effect only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    pub id: RequestId,
    /// A revision of the partition from before the first attempt, or 0 if the client knows none.
    pub known_revision: u64,
}

/// A write to one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub op: kv::Op,
    /// `None` if the client does not retry the write.
    pub attempt: Option<Attempt>,
}

impl From<kv::Op> for Write {
    fn from(op: kv::Op) -> Write {
        Write { op, attempt: None }
    }
}

/// Writes to several keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteBatch {
    pub ops: Vec<kv::Op>,
    /// One attempt for each operation, all with the same id. Empty if the client does not retry the batch.
    pub attempts: Vec<Attempt>,
}

impl From<Vec<kv::Op>> for WriteBatch {
    fn from(ops: Vec<kv::Op>) -> WriteBatch {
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Learner,
    Candidate,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    pub name: String,
    pub number: NodeId,
    /// The `host:port` that other nodes and clients connect to.
    pub address: String,
    pub zone: String,
    pub weight: u32,
    pub is_group0_leader: bool,
    pub version: String,
    pub engine: String,
    pub started_at_unix_ms: u64,
    pub disk_free_bytes: u64,
    pub disk_total_bytes: u64,
    pub replica_count: u32,
    pub leader_count: u32,
    pub engine_disk_bytes: u64,
    pub wal_bytes: u64,
    pub state: v1::NodeState,
    /// Whether the node responded when this information was collected. Always true for the collecting node itself.
    pub is_reachable: bool,
    /// The node's role in group 0, or `None` if the reporting node does not know it.
    pub group0_role: Option<Role>,
    /// How the node protects its connections, or `None` if it did not respond.
    pub security: Option<v1::NodeSecurity>,
    pub is_unoptimised: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaInfo {
    pub id: ReplicaId,
    pub node: String,
    pub role: Role,
    pub match_index: u64,
    /// Time since the replica last responded to its leader, as reported by the leader. `None` for the leader itself.
    pub silent: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionInfo {
    pub id: PartitionId,
    /// The hash range of the partition, inclusive at both ends.
    pub first_hash: u64,
    pub last_hash: u64,
    pub replicas: Vec<ReplicaInfo>,
    pub leader: Option<String>,
    pub term: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub key_count: u64,
    pub data_bytes: u64,
    /// Whether a replica is missing, unresponsive or far behind.
    pub is_degraded: bool,
    /// Whether the voters are changing, so that both the old and the new ones need a majority.
    pub is_joint: bool,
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

/// A problem in the cluster, with the nodes involved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterProblem {
    pub reason: String,
    pub message: String,
    /// Names of the nodes that have the problem or cause it.
    pub nodes: Vec<String>,
    /// When the problem started, in milliseconds since the Unix epoch.
    pub since_unix_ms: u64,
    /// See [`Problem::partitions`].
    pub partitions: Vec<PartitionId>,
}

impl Problem {
    /// Creates a problem that does not concern specific partitions.
    pub fn new(reason: &'static str, message: impl Into<String>) -> Problem {
        Problem { reason, message: message.into(), partitions: Vec::new() }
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

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterInfo {
    pub cluster_id: String,
    pub cluster_name: String,
    pub cluster_version: u32,
    pub epoch: Epoch,
    /// Name of the node that leads group 0.
    pub leader: Option<String>,
    pub replicas: u32,
    pub settings: Vec<v1::Setting>,
    pub nodes: Vec<NodeInfo>,
    pub partitions: Vec<PartitionInfo>,
    pub answered_by: String,
    pub problems: Vec<ClusterProblem>,
    /// The URL for clients, without a token. Empty if clients can't connect with TLS.
    pub url: String,
}

impl ClusterInfo {
    /// Returns the information unless the node that responded was removed or is fenced. Such a node does not know the
    /// current members.
    ///
    /// # Errors
    /// Returns [`Reason::Unavailable`], so that clients ask another node.
    pub fn of_member(self) -> Result<ClusterInfo> {
        let is_removal = |it: &&ClusterProblem| {
            [NODE_REMOVED, NODE_FENCED].contains(&it.reason.as_str()) && it.nodes.contains(&self.answered_by)
        };
        match self.problems.iter().find(is_removal) {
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

/// The result of a join request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    pub node: String,
    /// Whether the node is already a member. If not, it will become one without another request.
    pub is_member: bool,
}

/// The time at which the caller stops waiting.
pub type Deadline = Instant;
