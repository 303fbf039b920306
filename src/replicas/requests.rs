//! Makes one attempt at a call, using this node's replicas.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::time::Instant;

use super::clock::set_time;
use super::costs::{self, Charge};
use super::txn::{Cleared, demand};
use super::{Replica, Replicas};
use crate::budget::Call;
use crate::budget::work::Kind;
use crate::codec::Malformed;
use crate::error::{Error, Reason, Refusal, Result};
use crate::kv::txn::{Wanted, locked_error};
use crate::kv::{self, Write};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::raft::{
    Demand, Group, Keyspace, KeyspaceView, Needs, Procedure, ProposeError, ReadError, Recalled, Request,
};
use crate::request::{Attempt, Consistency, Deadline};
use crate::runtime::{injected, unix_ms};
use crate::transport::KnownRevision;
use crate::types::{GroupId, PartitionId, ReplicaId};
use crate::waits::Wait;
use crate::{meta, placement, storage};

/// Error metadata key that holds the number of the affected partition.
pub(crate) const PARTITION: &str = "partition";

/// Key in an error's metadata for the node number of the group's leader.
pub(crate) const LEADER: &str = "leader_number";

/// A value up to this size is read on the caller's thread, which takes less time than handing it to another one.
const INLINE_VALUE_BYTES_MAX: usize = 128 * 1024;

impl Replicas {
    /// Proposes a command to a group that this node leads. For group 0, `attempt` has no effect, because only
    /// partitions recognize repeated commands.
    pub(crate) async fn propose_local(
        &self,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<Bytes> {
        // Decode the command before it enters the log, even if another node forwarded it. A replica that applies an
        // undecodable command stops permanently, and this would affect every replica of the group.
        let malformed = |error: Malformed| Error::new(Reason::InvalidArgument, error.to_string());
        if let Some(partition) = group.partition() {
            let decoded = kv::decode_command(&command).map_err(malformed)?;
            return self.propose_to_partition(partition, decoded, command, attempt, call).await;
        }
        let local_member = self.view.local_member().ok_or_else(|| self.view.no_leader(group))?;
        let mut decoded = meta::decode_command(&command).map_err(malformed)?;
        meta::check_bounds(&decoded).map_err(|why| Error::new(Reason::InvalidArgument, why))?;
        // The proposer has checked this, too. If the result differs, this node has not applied all entries yet, and
        // the proposer tries again.
        let allowed = local_member.state.borrow().allows(decoded.needed_version());
        allowed.map_err(|why| Error::new(Reason::Unavailable, why))?;
        set_time(&mut decoded, unix_ms());
        let answer = local_member.meta.propose(meta::encode_command(&decoded), call.deadline).await;
        answer.map_err(|error| self.proposal_error(group, error))
    }

    /// Checks a command, and proposes its encoded form to a partition that this node leads.
    pub(crate) async fn propose_to_partition(
        &self,
        partition: PartitionId,
        command: kv::Command,
        encoded: Bytes,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<Bytes> {
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        if self.view.require_cluster()?.check_version(command.needed_version()).is_err() {
            // The proposer has checked this, too, and may have applied a new cluster version earlier.
            self.view.wait_for_version(command.needed_version()).await?;
        }
        if let kv::Command::Import(import) = command {
            // The future is boxed, because each write would otherwise need memory for it.
            return Box::pin(self.import_local(partition, &replica, import, encoded, call)).await;
        }
        if let kv::Command::Assign(_) | kv::Command::RaiseRevisions(_) | kv::Command::Lift(_) = command {
            let message = "only the leader of a partition proposes its range";
            return Err(Error::new(Reason::InvalidArgument, message));
        }
        if let kv::Command::RemoveExpired(_) = command {
            let message = "only the leader of a partition removes its expired records";
            return Err(Error::new(Reason::InvalidArgument, message));
        }
        if let kv::Command::Decided(_)
        | kv::Command::Prepared(_)
        | kv::Command::Finished(_)
        | kv::Command::Forget(_) = command
        {
            return Err(Error::new(
                Reason::InvalidArgument,
                "only the leader of a partition decides a transaction",
            ));
        }
        let mut charge = Charge::default();
        if let kv::Command::Writes(ops) = &command {
            // Another node may have sent these writes.
            Write::check_batch(ops)?;
            self.check_writable(partition, &replica, ops.iter())?;
            if self.needs_quota_check(ops) {
                Box::pin(self.check_quotas(partition, ops, &encoded, attempt, call)).await?;
            }
            if replica.must_charge(ops) {
                charge = Box::pin(self.charge_writes(&replica, ops, call)).await?;
            }
        }
        // Don't hold a second copy of the values while the write waits.
        drop(command);
        let answer =
            self.replicate(&replica, encoded, None, attempt, demand(call, Needs::Unknown), call).await;
        charge.settle(&answer);
        answer
    }

    pub(super) fn check_writable<'a>(
        &self,
        partition: PartitionId,
        replica: &Replica,
        writes: impl Iterator<Item = &'a Write>,
    ) -> Result<()> {
        // The replicas would reject the command anyway, but its stamp would advance the partition time. Records
        // could then expire before clients can renew them.
        if replica.totals.assignment().is_some() && replica.group.damage().is_none() {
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
        // A suspect replica could check preconditions against corrupted records.
        if replica.group.is_suspect() {
            return Err(suspect_error(partition));
        }
        Ok(())
    }

    pub(super) async fn replicate(
        &self,
        replica: &Replica,
        encoded: Bytes,
        procedure: Option<Procedure>,
        attempt: Option<Attempt>,
        demand: Demand,
        call: &Call,
    ) -> Result<Bytes> {
        if self.needs_lift(replica) {
            // The future is boxed, because each write would otherwise need memory for it.
            Box::pin(self.lift(replica, call.deadline)).await?;
        }
        let mut request = attempt.map(|Attempt { id, known_revision }| Request {
            id,
            known: replica.totals.index_at(known_revision),
        });
        if let Some((request, attempt)) = request.as_mut().filter(|it| it.known == 0).zip(attempt) {
            match self.recall_from_parent(replica, attempt, &encoded) {
                Recalled::Reply(reply) => return Ok(reply),
                // Any attempt that took effect is in this partition's own log.
                Recalled::NeverApplied => request.known = 1,
                Recalled::Unknown => {}
            }
        }
        let started = Instant::now();
        let lock_before = call.waits.get(Wait::Lock);
        let disk_before = self.wal.slow_disk_ms();
        let answer = replica.group.propose_request(encoded, procedure, request, demand, call.deadline).await;
        let took = started.elapsed();
        self.copy_rate.record(took, &answer);
        // The log's disk and the other replicas work concurrently. While the disk is slow, it gets the blame.
        let unlocked =
            (took.as_millis() as u32).saturating_sub(call.waits.get(Wait::Lock).wrapping_sub(lock_before));
        replica.commit_ms.store(unlocked, Ordering::Relaxed);
        let disk = unlocked.min(self.wal.slow_disk_ms().saturating_sub(disk_before) as u32);
        call.waits.add(Wait::Disk, disk);
        call.waits.add(Wait::Replication, unlocked - disk);
        if let (Err(ProposeError::Reused), Some(attempt)) = (&answer, attempt)
            && let Some((since, range)) = replica.totals.assignments().generations().next_back()
            && range.child.is_some()
            && attempt.known_revision < range.revision_base + since
        {
            // The first attempt may have been the same batch, which was divided differently then.
            return Err(self.forgotten_error(replica.group.key().group, since));
        }
        answer.map_err(|error| self.proposal_error(replica.group.key().group, error))
    }

    /// Looks up a request from before the split that created `child`. The parent has its replicas on the same nodes.
    fn recall_from_parent(&self, child: &Replica, attempt: Attempt, command: &[u8]) -> Recalled {
        let child = child.group.key().group.0.checked_sub(1);
        let recalled = self.all().into_iter().find_map(|(_, parent)| {
            let (since, _) =
                parent.totals.assignments().generations().find(|(_, range)| range.child == child)?;
            let request = Request { id: attempt.id, known: parent.totals.index_at(attempt.known_revision) };
            Some(parent.group.recall(request, command, since))
        });
        recalled.unwrap_or(Recalled::Unknown)
    }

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
                Error::new(Reason::Unavailable, message)
            }
            Ok(kv::Response::Halted) => halted_error(partition),
            Ok(kv::Response::Moved) => self.view.moved_error(partition, keys),
            Ok(kv::Response::Misplaced) => Error::new(
                Reason::Unavailable,
                format!("partition {partition} is changing its leader or members"),
            ),
            Ok(_) => Error::new(Reason::Internal, format!("partition {partition} answered another command")),
            Err(error) => Error::new(Reason::Internal, error.to_string()),
        }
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
        let view = replica.group.view(look, deadline).await.filter(|_| replica.group.leads());
        view.ok_or_else(|| self.view.no_leader(partition.group()))?
            .map_err(|error| self.read_error(partition, &error.into()))
    }

    pub(super) fn proposal_error(&self, group: GroupId, error: ProposeError) -> Error {
        let what = match group {
            GroupId::META => "group 0".to_string(),
            GroupId(number) => format!("partition {}", PartitionId(number - 1)),
        };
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
    fn forgotten_error(&self, group: GroupId, applied: u64) -> Error {
        let partition = PartitionId(group.0.saturating_sub(1));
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

    /// Returns whether recent reads have hardly waited for the disk. If they have, an uncached read needs a thread of its own.
    pub(super) fn is_disk_fast(&self) -> bool {
        self.store.engine().reads_are_fast()
    }

    /// Reads keys of one partition from one consistent view. Stops when the records fill a message.
    pub(crate) async fn read_local(
        &self,
        partition: PartitionId,
        keys: &[Bytes],
        consistency: Consistency,
        call: &Call,
    ) -> Result<Vec<Result<Option<kv::Record>>>> {
        let confirming = call.waits.begin(Wait::Replication);
        let (replica, keyspace) = self.readable_replica(partition, consistency, call.deadline).await?;
        drop(confirming);
        replica.calls.add(keys.len());

        let locks = &replica.pending.locks;
        let is_linearizable = consistency == Consistency::Linearizable;
        // The future is boxed, because each get would otherwise need memory for it.
        let await_locks = || {
            Box::pin(async {
                let tags: Vec<u64> = keys.iter().map(|key| placement::hash(key)).collect();
                let _waiting = call.waits.begin(Wait::Lock);
                self.await_locks(partition, (&replica, &keyspace), Wanted::Tags(&tags), call.deadline).await
            })
        };
        if let [key] = keys {
            if is_linearizable
                && !(locks.is_empty() && locks.belong_to(&keyspace))
                && !injected!(GetIgnoresLocks)
            {
                await_locks().await?;
            }
            let record = match self.is_disk_fast() || kv::is_cached(&keyspace, key) {
                true => {
                    let _reading = call.waits.begin(Wait::Disk);
                    read_small(&replica, &keyspace, key)
                }
                false => Box::pin(self.read_small_on_thread(&replica, &keyspace, key, call)).await?,
            };
            if let Some(record) = record {
                let record = self.found(partition, &replica, record);
                self.check_key_range(partition, &replica, keys)?;
                call.reserve(record.iter().flatten().map(|record| record.value.len()).sum())?;
                return Ok(vec![record]);
            }
        }
        let cleared = if is_linearizable { await_locks().await? } else { Cleared::default() };
        // `reserve` counts each record as soon as it has been read, so the budget only has to cover one.
        let has_large_values = replica.has_large_values();
        let cost = if has_large_values { costs::LARGE_READ } else { costs::THREAD };
        let asked = keys.to_vec();
        let reserve = call.reserver();
        let read = Box::pin(async {
            let permit = self.work.wait_for_turn(Kind::Get, cost, call).await?;
            let _reading = call.waits.begin(Wait::Disk);
            permit.run(move || read_keys(&keyspace, &asked, &cleared, has_large_values, reserve)).await
        });
        let read = read.await?;
        let records = read.map_err(|error| self.read_error(partition, &error))??;
        self.check_key_range(partition, &replica, keys)?;
        Ok(records.into_iter().map(|record| self.found(partition, &replica, record)).collect())
    }

    /// Like [`read_small`]. Meanwhile, the caller's task can start other reads, so that their waits for the disk overlap.
    async fn read_small_on_thread(
        &self,
        replica: &Replica,
        keyspace: &Keyspace,
        key: &Bytes,
        call: &Call,
    ) -> Result<Option<Found>> {
        let permit = self.work.wait_for_turn(Kind::Get, costs::THREAD, call).await?;
        let replica = replica.clone();
        let keyspace = keyspace.clone();
        let key = key.clone();
        let _reading = call.waits.begin(Wait::Disk);
        // The permit limits the length of the queue, so it stays there if the caller gives up.
        let (found, _permit) =
            self.readers.run(move || (read_small(&replica, &keyspace, &key), permit)).await;
        Ok(found)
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
        let is_corrupted = replica.group.damage().is_some() || replica.group.is_suspect();
        let hides_losses = self.store.engine().kind() == storage::Kind::Sled || replica.has_lost_range();
        if !is_corrupted || !hides_losses {
            return Ok(());
        }
        let message = format!("this node's replica of partition {partition} is corrupted, and may lack keys");
        Err(Error::new(Reason::ReplicaCorrupted, message))
    }

    /// Converts the result of reading one key.
    fn found(&self, partition: PartitionId, replica: &Replica, found: Found) -> Result<Option<kv::Record>> {
        match found {
            Ok(None) => self.check_complete(partition, replica).map(|()| None),
            found => found.map_err(|error| self.read_error(partition, &error)),
        }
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

    /// Returns this node's replica of a partition, and a [`Keyspace`] with its records at the requested consistency level.
    pub(crate) async fn readable_replica(
        &self,
        partition: PartitionId,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<(Replica, Keyspace)> {
        let (replica, keyspace) = self.intact_replica(partition, consistency, deadline).await?;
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
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<(Replica, Keyspace)> {
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        let keyspace = self.keyspace(partition, &replica.group, consistency, deadline).await?;
        match consistency {
            // Check this after obtaining the keyspace. If the partition is not halted at this point, the records in the
            // keyspace are from before any halt.
            Consistency::Linearizable if replica.totals.is_halted() => Err(halted_error(partition)),
            Consistency::Linearizable if replica.group.is_suspect() => Err(suspect_error(partition)),
            _ => Ok((replica, keyspace)),
        }
    }

    /// Returns a group's records at the requested consistency level, even if the partition is halted.
    pub(crate) async fn keyspace(
        &self,
        partition: PartitionId,
        group: &Group,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Keyspace> {
        let keyspace = match consistency {
            Consistency::Stale => group.stale(),
            Consistency::Linearizable => group.read(deadline).await,
        };
        keyspace.map_err(|error| match error {
            ReadError::NotLeader { leader } => self.not_leader(partition.group(), leader),
            ReadError::Damaged(_) => {
                Error::new(Reason::ReplicaCorrupted, format!("partition {partition}: {error}"))
            }
            ReadError::NoQuorum | ReadError::Stopped(_) => {
                Error::new(Reason::Unavailable, format!("partition {partition}: {error}"))
            }
            ReadError::Deadline => Error::new(
                Reason::DeadlineExceeded,
                format!("the deadline passed while partition {partition} was confirming its leader"),
            ),
        })
    }

    pub(super) fn no_replica(&self, partition: PartitionId) -> Error {
        Error::new(
            Reason::Unavailable,
            format!("node \"{}\" holds no replica of partition {partition}", self.view.name()),
        )
        .with(PARTITION, partition.0)
    }

    /// Returns the error for a call to a replica that is not the leader. Its metadata names the leader, so that the
    /// node that forwarded the call can retry there.
    fn not_leader(&self, group: GroupId, leader: Option<ReplicaId>) -> Error {
        let mut error = self.view.no_leader(group);
        if let Some(partition) = group.0.checked_sub(1) {
            error = error.with(PARTITION, partition);
        }
        match leader {
            Some(leader) => {
                error.with(LEADER, leader.node().0).because(Refusal::NotLeader { leader: leader.node().0 })
            }
            None => error,
        }
    }
}

impl super::LocalReplica {
    /// Returns whether the replica is quarantined, and can't read which keys it holds.
    fn has_lost_range(&self) -> bool {
        self.group.damage().is_some() && self.totals.assignment().is_none()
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

type Found = std::result::Result<Option<kv::Record>, kv::StateError>;

/// Reads the record of a key, unless its value is larger than [`INLINE_VALUE_BYTES_MAX`].
fn read_small(replica: &Replica, keyspace: &Keyspace, key: &[u8]) -> Option<Found> {
    let is_small =
        replica.totals.large_values() == 0 || kv::value_bytes(keyspace, key) <= INLINE_VALUE_BYTES_MAX;
    is_small.then(|| kv::get_current(keyspace, key, &replica.pending.locks))
}

/// Reads records until they fill a message, or until `reserve` fails. The inner result is an error if it fails for the
/// first record.
fn read_keys(
    keyspace: &Keyspace,
    keys: &[Bytes],
    cleared: &Cleared,
    has_large_values: bool,
    reserve: impl Fn(usize) -> Result<()>,
) -> std::result::Result<Result<Vec<Found>>, kv::StateError> {
    // A client that reads no responses must not make the node read a large value for each call that it then refuses.
    let mut reserved =
        keys.first().filter(|_| has_large_values).map_or(0, |key| kv::value_bytes(keyspace, key));
    if let Err(error) = reserve(reserved) {
        return Ok(Err(error));
    }
    let view = keyspace.view()?;
    let frozen = cleared.frozen_in(&view)?;
    let mut results = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for key in keys {
        if bytes >= MESSAGE_BYTES_MAX {
            break;
        }
        let record = kv::get_in(&view, key, &frozen);
        if let Ok(Some(record)) = &record {
            bytes += key.len() + record.value.len();
            match reserve(record.value.len().saturating_sub(std::mem::take(&mut reserved))) {
                Err(error) if results.is_empty() => return Ok(Err(error)),
                Err(_) => break,
                Ok(()) => {}
            }
        }
        results.push(record);
    }
    Ok(Ok(results))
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
