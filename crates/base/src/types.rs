//! The ids of nodes, replicas and log entries. Those that clients know, too, come from `rushkv-protocol`.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
pub use rushkv_protocol::types::{Epoch, FIRST_VERSION, GroupId, PartitionId};

/// The number of a node. Group 0 assigns it when the node joins, and never reuses it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, BorshSerialize, BorshDeserialize,
)]
pub struct NodeId(pub u32);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

/// The id of a replica, which is also its node id in Raft. The upper 32 bits are the number of the node, and the
/// lower 32 bits are the incarnation. Ids are never reused within a group: if a node's disk is wiped, its new
/// replica gets a new id.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, BorshSerialize, BorshDeserialize,
)]
pub struct ReplicaId(pub u64);

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

impl ReplicaId {
    /// Returns the id of the replica with this incarnation on `node`.
    pub fn new(node: NodeId, incarnation: u32) -> ReplicaId {
        ReplicaId((u64::from(node.0) << 32) | u64::from(incarnation))
    }

    /// Returns the node that stores the replica.
    pub fn node(self) -> NodeId {
        NodeId((self.0 >> 32) as u32)
    }

    /// Returns the incarnation: 1 for the node's first replica of the group, 2 for the second, and so on.
    pub fn incarnation(self) -> u32 {
        (self.0 & u64::from(u32::MAX)) as u32
    }
}

/// Identifies the Raft log that a record in the write-ahead log belongs to.
///
/// The group alone is not enough: a node can store a replica of a group, delete it, and get another one later. The
/// second replica must not use the log of the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct LogKey {
    pub group: GroupId,
    pub replica: ReplicaId,
}

impl fmt::Display for LogKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.group, self.replica)
    }
}

/// The position of an entry in its group's log, ordered by term and index as in Raft. A term has at most one leader, so
/// two entries with the same log id are identical.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogId {
    pub term: u64,
    pub index: u64,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "t{}@{}", self.term, self.index)
    }
}
