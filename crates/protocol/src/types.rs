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
    /// The id of a Raft group. Group 0 is the metadata group, and partition `p` is group `p + 1`.
    GroupId(u32), "g"
}
id! {
    /// The id of a partition (shard) in the routing table.
    PartitionId(u32), "p"
}
id! {
    /// The version of the routing table. Every change increases it.
    Epoch(u64), "e"
}

impl GroupId {
    /// The metadata group, which replicates the members, the placement and the routing table.
    pub const META: GroupId = GroupId(0);

    /// Returns the partition that this group replicates, or `None` for the metadata group.
    pub fn partition(self) -> Option<PartitionId> {
        self.0.checked_sub(1).map(PartitionId)
    }

    /// Returns the name of this group in messages.
    pub fn name(self) -> String {
        self.partition().map_or_else(|| "group 0".into(), |partition| format!("partition {partition}"))
    }
}

impl PartitionId {
    /// Returns the Raft group that replicates this partition.
    pub fn group(self) -> GroupId {
        GroupId(self.0 + 1)
    }
}
