//! A problem that this node reports about itself.

use crate::proto::v1;
use crate::types::PartitionId;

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

/// The reasons of the problems that a removed and a fenced node report about themselves.
pub(crate) const NODE_REMOVED: &str = "NODE_REMOVED";
pub(crate) const NODE_FENCED: &str = "NODE_FENCED";
