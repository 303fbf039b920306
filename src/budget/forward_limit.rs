//! Limits the number of calls that this node forwards to another, so that a single partition can't block the others.
//!
//! If a partition can't commit writes, the calls for it wait until their deadlines. Without a limit, they would soon
//! take up the whole connection to the node that leads it, and the calls for its healthy partitions would have to wait.
//! A partition's in-flight calls are therefore limited to half of the slots that the other partitions leave.
//! Further calls are rejected immediately. A few calls of each user are exempt, so that none can lock the others out.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::UserHash;
use crate::error::{Error, Reason, Result};
use crate::fair_limit::{Fraction, Holdings};
use crate::limits::{FORWARDED_CALLS_MAX, FORWARDED_STREAMS_MAX};
use crate::types::{GroupId, NodeId, PartitionId};

/// Number of calls that a partition may always have in flight. A batch counts once for each of its partitions, so a few
/// batches can reach the total limit although no partition is stuck. The excess calls then wait for a stream.
const CALLS_MIN: usize = 128;

/// Number of calls that a user may always have in flight for a partition.
const USER_CALLS_MIN: usize = 16;

/// The calls that share a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Calls for single keys, which share a pipeline.
    SingleKey,
    /// Calls for several keys. Each has an HTTP/2 stream of its own.
    Batch,
    /// Steps of transactions. They share a pipeline on a connection of their own, because their transactions can occupy the
    /// other one. A step runs until its deadline even if its caller has left; the resolver frees what it then locks.
    Step,
    /// Steps with large answers, or that have to end with their caller. Each has a stream on the connection for steps.
    LongStep,
}

impl Lane {
    fn calls_max(self) -> usize {
        match self {
            Lane::SingleKey => FORWARDED_CALLS_MAX,
            // A user's queue gets half of the streams.
            Lane::Batch | Lane::Step | Lane::LongStep => FORWARDED_STREAMS_MAX / 2,
        }
    }
}

/// Counts the forwarded calls in flight.
#[derive(Debug, Default)]
pub struct ForwardLimit(Mutex<HashMap<(NodeId, Lane), InFlight>>);

#[derive(Debug, Default)]
struct InFlight {
    by_partition: Holdings<PartitionId>,
    by_user: Holdings<(PartitionId, UserHash)>,
}

/// A forwarded call. It counts as in flight until this value is dropped.
#[derive(Debug)]
pub struct Forward<'a> {
    limit: &'a ForwardLimit,
    to: (NodeId, Lane),
    partition: PartitionId,
    user: UserHash,
}

impl ForwardLimit {
    /// Counts a call to a partition that `node` leads.
    ///
    /// # Errors
    /// Returns [`Reason::Overloaded`] if too many calls to the partition are in flight.
    pub fn reserve(&self, node: NodeId, lane: Lane, group: GroupId, user: UserHash) -> Result<Forward<'_>> {
        let partition = group.partition().unwrap_or_default();
        let to = (node, lane);
        let mut all = self.0.lock();
        let calls = all.entry(to).or_default();
        let own = calls.by_partition.of(&partition);
        let limit = Fraction::Half.of_rest(lane.calls_max(), calls.by_partition.total() - own).max(CALLS_MIN);
        if own >= limit && calls.by_user.of(&(partition, user)) >= USER_CALLS_MIN {
            let message = format!(
                "{own} calls to partition {partition} are waiting for its leader; the limit is currently {limit}"
            );
            return Err(Error::new(Reason::Overloaded, message));
        }
        calls.by_partition.add(partition, 1);
        calls.by_user.add((partition, user), 1);
        Ok(Forward { limit: self, to, partition, user })
    }
}

impl Drop for Forward<'_> {
    fn drop(&mut self) {
        let mut all = self.limit.0.lock();
        let Some(calls) = all.get_mut(&self.to) else { return };
        calls.by_partition.remove(&self.partition, 1);
        calls.by_user.remove(&(self.partition, self.user), 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Happened;

    #[test]
    fn a_stuck_partition_leaves_half_of_the_calls_to_others() {
        let limit = ForwardLimit::default();
        let fill = |node, lane, partition| -> Vec<Forward> {
            let reserve = || limit.reserve(NodeId(node), lane, PartitionId(partition).group(), 0).ok();
            std::iter::from_fn(reserve).collect()
        };
        let stuck = fill(2, Lane::SingleKey, 1);
        assert_eq!(stuck.len(), FORWARDED_CALLS_MAX / 2);
        let error = limit.reserve(NodeId(2), Lane::SingleKey, PartitionId(1).group(), 0).unwrap_err();
        assert_eq!((error.reason, error.happened()), (Reason::Overloaded, Happened::No));
        let other = fill(2, Lane::SingleKey, 3);
        assert_eq!(other.len(), FORWARDED_CALLS_MAX / 4);
        assert_eq!(fill(3, Lane::SingleKey, 1).len(), FORWARDED_CALLS_MAX / 2, "each node has its own limit");
        assert_eq!(fill(2, Lane::Batch, 1).len(), FORWARDED_STREAMS_MAX / 4);
        let of_other_user = || limit.reserve(NodeId(2), Lane::SingleKey, PartitionId(1).group(), 7).ok();
        assert_eq!(Vec::from_iter(std::iter::from_fn(of_other_user)).len(), USER_CALLS_MIN);
        drop((stuck, other));
        assert_eq!(fill(2, Lane::SingleKey, 3).len(), FORWARDED_CALLS_MAX / 2);
        assert!(limit.0.lock().values().all(|calls| calls.by_partition.total() + calls.by_user.total() == 0));
    }
}
