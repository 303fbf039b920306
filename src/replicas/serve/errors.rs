//! Turns what a replica has refused, or failed to do, into the error of a call.

use bytes::Bytes;

use crate::codec::Malformed;
use crate::error::{Error, Reason, Refusal, Result, refused};
use crate::kv;
use crate::kv::txn::locked_error;
use crate::raft::ProposeError;
use crate::replicas::Replicas;
use crate::storage;
use crate::transport::KnownRevision;
use crate::types::{GroupId, PartitionId, ReplicaId};

/// Error metadata key that holds the number of the affected partition.
pub(crate) const PARTITION: &str = "partition";

/// Key in an error's metadata for the node number of the group's leader.
pub(crate) const LEADER: &str = "leader_number";

impl Replicas {
    /// Returns the error for a response that is not the result of the writes to `keys`.
    pub(crate) fn refusal<'a>(
        &self,
        partition: PartitionId,
        response: Result<kv::Response, Malformed>,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Error {
        match response {
            Ok(kv::Response::Sealed) => {
                let message = format!(
                    "node \"{}\" is dissolving its cluster to join another one; the write did not take place; try \
                     again shortly",
                    self.view.name()
                );
                refused(message)
            }
            Ok(kv::Response::Halted) => halted_error(partition),
            Ok(kv::Response::Moved) => self.view.moved_error(partition, keys),
            Ok(kv::Response::Misplaced) => {
                refused(format!("partition {partition} is changing its leader or members"))
            }
            Ok(_) => Error::new(Reason::Internal, format!("partition {partition} answered another command")),
            Err(error) => Error::new(Reason::Internal, error.to_string()),
        }
    }

    pub(in crate::replicas) fn proposal_error(&self, group: GroupId, error: ProposeError) -> Error {
        let what = group.name();
        match error {
            ProposeError::NotLeader { leader } => self.not_leader(group, leader),
            ProposeError::Damaged(_) => Error::new(Reason::ReplicaCorrupted, format!("{what}: {error}")),
            ProposeError::Overloaded => {
                Error::new(Reason::Overloaded, format!("too many writes are waiting for {what}"))
            }
            ProposeError::DeadlineBefore => {
                Error::new(Reason::DeadlineExceeded, "the deadline passed while the write was queued")
            }
            ProposeError::Locked(why) => locked_error(why),
            ProposeError::Reused => Error::new(Reason::InvalidArgument, error.to_string()),
            ProposeError::Forgotten { applied } => self.forgotten_error(group, applied),
            ProposeError::Unknown(why) => Error::new(
                Reason::OutcomeUnknown,
                format!("the write to {what} may have taken place, or may still take place: {why}"),
            ),
        }
    }

    /// Returns the error for a write that was not carried out, because an earlier attempt may have taken effect. If the
    /// client knows that there was no earlier attempt, it can send the write again with the revision in the metadata.
    pub(super) fn forgotten_error(&self, group: GroupId, applied: u64) -> Error {
        let partition = group.partition().unwrap_or_default();
        let assignments =
            self.replica(partition).map(|replica| replica.totals.assignments()).unwrap_or_default();
        // Without an assignment, the partition has never had any writes.
        let Some(range) = assignments.newest() else {
            return self.view.moved_error(partition, std::iter::empty());
        };
        let message =
            format!("partition {partition} no longer remembers whether an earlier attempt took effect");
        let (first_hash, last_hash) = (range.first, range.last);
        KnownRevision { revision: assignments.revision(applied), first_hash, last_hash }
            .write(Error::new(Reason::RequestForgotten, message))
    }

    /// Converts the error from a failed read. If a record is corrupted, also reports that as a problem and requests a check
    /// of the whole replica. If a newer version wrote the record, makes the process exit.
    pub(crate) fn read_error(&self, partition: PartitionId, error: &kv::StateError) -> Error {
        if let kv::StateError::Unsupported(_) = error {
            self.supervisor.fail(format!("partition {partition}: {error}"));
        }
        let converted = convert_read_error(partition, error);
        if converted.reason == Reason::ReplicaCorrupted {
            if let Some(replica) = self.replica(partition) {
                replica.read_failure.lock().get_or_insert_with(|| error.to_string());
            }
            self.request_check(partition);
        }
        converted
    }

    pub(in crate::replicas) fn no_replica(&self, partition: PartitionId) -> Error {
        refused(format!("node \"{}\" holds no replica of partition {partition}", self.view.name()))
            .with(PARTITION, partition.0)
    }

    /// Returns the error for a call to a replica that is not the leader. Its metadata names the leader, so that the
    /// node that forwarded the call can retry there.
    pub(super) fn not_leader(&self, group: GroupId, leader: Option<ReplicaId>) -> Error {
        let mut error = self.view.no_leader(group);
        if let Some(partition) = group.partition() {
            error = error.with(PARTITION, partition.0);
        }
        match leader {
            Some(leader) => {
                error.with(LEADER, leader.node().0).because(Refusal::NotLeader { leader: leader.node().0 })
            }
            None => error,
        }
    }
}

/// Names the partition that a read of several ones has failed in.
pub(crate) fn with_partition(mut error: Error, partition: PartitionId) -> Error {
    error.partition = Some(partition);
    error.with(PARTITION, partition.0)
}

/// Returns the error for reads and writes in a halted partition.
pub(crate) fn halted_error(partition: PartitionId) -> Error {
    let message = format!(
        "partition {partition} is halted: its replicas differ, and no majority shows which are correct; nothing was \
         changed; see rushkvctl partition check"
    );
    Error::new(Reason::PartitionHalted, message)
}

/// Returns the error for requests to a suspect replica.
pub(crate) fn suspect_error(partition: PartitionId) -> Error {
    let message = format!(
        "the leader's replica of partition {partition} failed verification, and no other replica is known to be \
         intact; nothing was changed; see rushkvctl cluster health"
    );
    Error::new(Reason::PartitionHalted, message)
}

fn convert_read_error(partition: PartitionId, error: &kv::StateError) -> Error {
    let reason = match error {
        kv::StateError::Storage(storage::Error::ViewExpired { .. }) => {
            let message =
                format!("partition {partition}: the view expired because of heavy writes; try again");
            return Error::new(Reason::Overloaded, message);
        }
        // The record is intact, and another node may be able to read it.
        kv::StateError::Unsupported(_) => Reason::Unavailable,
        kv::StateError::Storage(_) | kv::StateError::Malformed(_) => Reason::ReplicaCorrupted,
    };
    tracing::error!(%partition, %error, "failed to read a record");
    Error::new(reason, format!("this node's replica of partition {partition} can't be read: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    pub(crate) fn records_of_a_newer_version_are_unavailable_and_not_corrupted() {
        let malformed = || Malformed::new("record", "unknown format: kind 9");
        let error = convert_read_error(PartitionId(3), &kv::StateError::Unsupported(malformed()));
        assert_eq!(error.reason, Reason::Unavailable);
        assert!(error.message.contains("start the newer version"), "{error}");
        let error = convert_read_error(PartitionId(3), &kv::StateError::Malformed(malformed()));
        assert_eq!(error.reason, Reason::ReplicaCorrupted);
    }
}
