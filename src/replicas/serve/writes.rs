//! Checks writes and other commands, and proposes them to a group that this node leads.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::time::Instant;

use crate::budget::Call;
use crate::codec::Malformed;
use crate::error::{Error, Reason, Result, invalid, refused};
use crate::kv::{self, Outcome, Write};
use crate::meta;
use crate::raft::{Demand, Needs, Procedure, ProposeError, Recalled, Request};
use crate::replicas::costs::Charge;
use crate::replicas::serve::txn::demand;
use crate::replicas::{Replica, Replicas};
use crate::request::Attempt;
use crate::runtime::unix_ms;
use crate::types::{GroupId, PartitionId};
use crate::view::clock::set_time;
use crate::waits::Wait;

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
        allowed.map_err(refused)?;
        set_time(&mut decoded, unix_ms());
        let answer = local_member.meta.propose(meta::encode_command(&decoded), call.deadline).await;
        answer.map_err(|error| self.proposal_error(group, error))
    }

    /// Writes one key in a partition that this node leads.
    pub(crate) async fn write_local(
        &self,
        partition: PartitionId,
        write: Write,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<Outcome> {
        let key = write.key.clone();
        let command = kv::Command::Writes(vec![write]);
        let encoded = kv::encode_command(&command);
        let answer = self.propose_to_partition(partition, command, encoded, attempt, call).await?;
        self.outcomes(partition, [key].iter(), &answer)?.remove(0)
    }

    /// Decodes a partition's response to the writes of `keys`, which has an outcome for each.
    pub(crate) fn outcomes<'a>(
        &self,
        partition: PartitionId,
        keys: impl ExactSizeIterator<Item = &'a Bytes>,
        answer: &Bytes,
    ) -> Result<Vec<Result<Outcome>>> {
        match kv::decode_response(answer) {
            Ok(kv::Response::Outcomes(all)) if all.len() == keys.len() => {
                Ok(all.into_iter().map(|one| Ok(one?)).collect())
            }
            other => Err(self.refusal(partition, other, keys)),
        }
    }

    /// Checks a command, and proposes its encoded form to a partition that this node leads.
    async fn propose_to_partition(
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
            return invalid(message);
        }
        if let kv::Command::RemoveExpired(_) | kv::Command::Delete(_) = command {
            let message = "only the leader of a partition chooses the records to remove";
            return invalid(message);
        }
        if let kv::Command::Decided(_)
        | kv::Command::Prepared(_)
        | kv::Command::Finished(_)
        | kv::Command::Forget(_) = command
        {
            return invalid("only the leader of a partition decides a transaction");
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
        let child = child.group.key().group.partition().map(|partition| partition.0);
        let recalled = self.all().into_iter().find_map(|(_, parent)| {
            let (since, _) =
                parent.totals.assignments().generations().find(|(_, range)| range.child == child)?;
            let request = Request { id: attempt.id, known: parent.totals.index_at(attempt.known_revision) };
            Some(parent.group.recall(request, command, since))
        });
        recalled.unwrap_or(Recalled::Unknown)
    }
}
