//! RushKV's ids. Each kind of id has its own type, so that the compiler catches mix-ups.

use std::fmt;

/// The cluster version of the first release.
pub const FIRST_VERSION: u32 = 2;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[cfg_attr(feature = "server", derive(borsh::BorshSerialize, borsh::BorshDeserialize))]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id! {
    /// The number of a node. Group 0 assigns it when the node joins, and never reuses it.
    NodeId(u32), "n"
}
id! {
    /// The id of a Raft group. Group 0 is the metadata group, and partition `p` is group `p + 1`.
    GroupId(u32), "g"
}
id! {
    /// The id of a partition (shard) in the routing table.
    PartitionId(u32), "p"
}
id! {
    /// The id of a replica, which is also its node id in Raft. The upper 32 bits are the number of the node, and the
    /// lower 32 bits are the incarnation. Ids are never reused within a group: if a node's disk is wiped, its new
    /// replica gets a new id.
    ReplicaId(u64), "r"
}
id! {
    /// The version of the routing table. Every change increases it.
    Epoch(u64), "e"
}

impl GroupId {
    /// The metadata group, which replicates the members, the placement and the routing table.
    pub const META: GroupId = GroupId(0);
}

impl PartitionId {
    /// Returns the Raft group that replicates this partition.
    pub fn group(self) -> GroupId {
        GroupId(self.0 + 1)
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
