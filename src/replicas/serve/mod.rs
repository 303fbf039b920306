//! Makes one attempt at a call, using this node's replicas. This file checks whether a replica may take the call at all.

pub(crate) mod errors;
mod import;
mod reads;
mod scan;
mod state;
pub(super) mod txn;
mod writes;

use bytes::Bytes;

use crate::error::{Error, Reason, Result, refused};
use crate::kv::Write;
use crate::raft::{Group, Keyspace, KeyspaceView, Objection, ReadError, Service};
use crate::replicas::{LocalReplica, Replica, Replicas};
use crate::request::{Consistency, Deadline};
use crate::types::PartitionId;
use crate::{placement, storage};
use errors::{halted_error, suspect_error};

/// In which role a replica serves a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// As it is, without asking another node.
    Stale,
    /// Linearizable, once a majority has confirmed that it leads.
    Leader,
    /// Linearizable, once it has applied as much as its leader. After any error, the caller asks the leader instead.
    Follower,
}

/// A request that has been routed to a node expects it to lead.
impl From<Consistency> for Source {
    fn from(consistency: Consistency) -> Source {
        match consistency {
            Consistency::Stale => Source::Stale,
            Consistency::Linearizable => Source::Leader,
        }
    }
}

impl Replicas {
    pub(super) fn check_writable<'a>(
        &self,
        partition: PartitionId,
        replica: &Replica,
        writes: impl Iterator<Item = &'a Write>,
    ) -> Result<()> {
        // The replicas would reject the command anyway, but its stamp would advance the partition time. Records
        // could then expire before clients can renew them.
        if replica.totals.assignment().is_some() && !replica.group.condition().is_stopped() {
            self.check_open(partition, replica)?;
        }
        self.check_intact(partition, replica)?;
        writes.inspect(|_| replica.calls.add(1)).try_for_each(|write| self.disk.check(write))
    }

    fn check_open(&self, partition: PartitionId, replica: &Replica) -> Result<()> {
        match replica.totals.assignment().is_some_and(|assignment| assignment.is_open) {
            true => Ok(()),
            false => Err(self.view.moved_error(partition, [].iter())),
        }
    }

    pub(super) fn check_intact(&self, partition: PartitionId, replica: &Replica) -> Result<()> {
        if replica.totals.is_halted() {
            return Err(halted_error(partition));
        }
        // A suspect replica could check preconditions against corrupted records. A stopped one refuses the call by itself.
        if replica.group.condition().may_serve(Service::Current) == Err(Objection::Suspect) {
            return Err(suspect_error(partition));
        }
        Ok(())
    }

    /// Returns this node's replica of a partition, if it leads as far as it knows, and serves clients.
    pub(crate) fn led_replica(&self, partition: PartitionId) -> Result<Replica> {
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        self.check_writable(partition, &replica, [].iter())?;
        match replica.group.leads() {
            true => Ok(replica),
            false => Err(self.not_leader(partition.group(), replica.group.live_leader())),
        }
    }

    /// Opens a view of a partition that this node leads, and calls `look` as [`Group::view`] does.
    pub(crate) async fn leader_view<T: Send + 'static>(
        &self,
        partition: PartitionId,
        replica: &Replica,
        look: impl FnOnce(u64) -> T + Send + 'static,
        deadline: Deadline,
    ) -> Result<(KeyspaceView, T)> {
        self.view_as(Source::Leader, partition, replica, look, deadline).await
    }

    /// Like [`Replicas::leader_view`], in any role.
    async fn view_as<T: Send + 'static>(
        &self,
        source: Source,
        partition: PartitionId,
        replica: &Replica,
        look: impl FnOnce(u64) -> T + Send + 'static,
        deadline: Deadline,
    ) -> Result<(KeyspaceView, T)> {
        let view = replica.group.view(look, deadline).await;
        let view = view.filter(|_| source != Source::Leader || replica.group.leads());
        view.ok_or_else(|| self.view.no_leader(partition.group()))?
            .map_err(|error| self.read_error(partition, &error.into()))
    }

    /// Checks that the partition still holds `keys`. Call this after the read and not before it, because a partition
    /// may delete the records of keys that it no longer holds.
    pub(super) fn check_key_range(
        &self,
        partition: PartitionId,
        replica: &Replica,
        keys: &[Bytes],
    ) -> Result<()> {
        let assignment = replica.totals.assignment();
        let holds = |key: &Bytes| match assignment {
            Some(assignment) => assignment.serves(placement::hash(key)),
            // Such a replica no longer changes, so it can't delete anything.
            None if replica.has_lost_range() => {
                self.view.locate(key).is_ok_and(|(_, holder)| holder == partition)
            }
            None => false,
        };
        match keys.iter().all(holds) {
            true => Ok(()),
            false => Err(self.view.moved_error(partition, keys.iter())),
        }
    }

    /// Checks that a key that was not found does not exist. fjall reports what it can't read, but sled leaves it out. A
    /// replica that has lost its range may never have received all keys of it.
    pub(super) fn check_complete(&self, partition: PartitionId, replica: &Replica) -> Result<()> {
        let hides_losses = self.store.engine().kind() == storage::Kind::Sled || replica.has_lost_range();
        if !hides_losses || replica.group.condition().is_intact() {
            return Ok(());
        }
        let message = format!("this node's replica of partition {partition} is corrupted, and may lack keys");
        Err(Error::new(Reason::ReplicaCorrupted, message))
    }

    /// Returns this node's replica of a partition, and a [`Keyspace`] with its records.
    pub(crate) async fn readable_replica(
        &self,
        partition: PartitionId,
        source: Source,
        deadline: Deadline,
    ) -> Result<(Replica, Keyspace)> {
        let (replica, keyspace) = self.intact_replica(partition, source, deadline).await?;
        // The check after the read is not enough, because the partition could open in between.
        if !replica.has_lost_range() {
            self.check_open(partition, &replica)?;
        }
        Ok((replica, keyspace))
    }

    /// Like [`Replicas::readable_replica`], even if the partition is closed.
    pub(super) async fn intact_replica(
        &self,
        partition: PartitionId,
        source: Source,
        deadline: Deadline,
    ) -> Result<(Replica, Keyspace)> {
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        let keyspace = self.keyspace(partition, &replica.group, source, deadline).await?;
        // Check this after obtaining the keyspace. If the partition is not halted at this point, the records in the
        // keyspace are from before any halt.
        if source != Source::Stale {
            self.check_intact(partition, &replica)?;
        }
        Ok((replica, keyspace))
    }

    /// Returns a group's records, even if the partition is halted.
    pub(crate) async fn keyspace(
        &self,
        partition: PartitionId,
        group: &Group,
        source: Source,
        deadline: Deadline,
    ) -> Result<Keyspace> {
        let keyspace = match source {
            Source::Stale => group.stale(),
            Source::Leader => group.read(deadline).await,
            Source::Follower => group.read_as_follower(deadline).await,
        };
        keyspace.map_err(|error| match error {
            ReadError::NotLeader { leader } => self.not_leader(partition.group(), leader),
            ReadError::Damaged(_) => {
                Error::new(Reason::ReplicaCorrupted, format!("partition {partition}: {error}"))
            }
            ReadError::NoQuorum | ReadError::Lagging | ReadError::Stopped(_) => {
                refused(format!("partition {partition}: {error}"))
            }
            ReadError::Deadline => Error::new(
                Reason::DeadlineExceeded,
                format!("the deadline passed while partition {partition} was confirming its leader"),
            ),
        })
    }
}

impl LocalReplica {
    /// Returns whether the replica is quarantined, and can't read which keys it holds.
    fn has_lost_range(&self) -> bool {
        self.group.condition().is_stopped() && self.totals.assignment().is_none()
    }
}
