//! From which cluster version on one node may send a part of an error to another.

use super::{Reason, Refusal};
use crate::types::FIRST_VERSION;

impl Reason {
    /// Returns the lowest cluster version at which every member knows this reason.
    #[doc(hidden)]
    pub fn needed_version(self) -> u32 {
        use Reason::*;
        match self {
            InvalidArgument | TooLarge | Unauthenticated | PermissionDenied | NotFound
            | PreconditionFailed | ClusterRefused | Unavailable | WrongCluster | Moved | Overloaded
            | DiskLow | QuotaExceeded | ShuttingDown | DeadlineExceeded | OutcomeUnknown
            | RequestForgotten | SnapshotExpired | ReplicaCorrupted | PartitionHalted | Unimplemented
            | Internal => FIRST_VERSION,
            // Only clients get this one.
            SinceRequired => FIRST_VERSION,
        }
    }
}

impl Refusal {
    /// Returns the lowest cluster version at which every member can decode this refusal.
    pub fn needed_version(self) -> u32 {
        use Refusal::*;
        match self {
            NotLeader { .. } | Locked | ReadLimit | NeedsRoom { .. } | UsersOutdated { .. } | KeptAlive => {
                FIRST_VERSION
            }
        }
    }
}
