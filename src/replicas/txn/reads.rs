//! Reads that respect the locks of transactions, and transactions that only read.

use std::sync::Arc;

use super::Participant;
use crate::budget::work::Kind;
use crate::error::{Result, invalid};
use crate::kv::feed::{Detail, Read, Stop};
use crate::kv::txn::steps::{self, Answer, Validity};
use crate::kv::txn::{Evaluated, Frozen, Waited, Wanted};
use crate::kv::{self, Assignment, Keys, Txn};
use crate::placement;
use crate::proto::v1::TxnResponse;
use crate::raft::{Keyspace, KeyspaceView, Needs, Overlay};
use crate::replicas::{Replica, Replicas, costs};
use crate::request::{Consistency, Deadline};
use crate::types::PartitionId;
use crate::waits::Wait;

/// A read that has waited for the locks in its way. The default is for stale reads, which ignore locks.
#[derive(Debug, Default)]
pub(in crate::replicas) struct Cleared(Option<(Replica, Waited)>);

impl Cleared {
    /// Returns the tags that were locked after the wait, and still are in `view`.
    pub fn frozen_in(&self, view: &KeyspaceView) -> Result<Frozen, kv::StateError> {
        match &self.0 {
            Some((replica, waited)) => replica.pending.locks.frozen_in(view, *waited),
            None => Ok(Frozen::default()),
        }
    }
}

impl Replicas {
    /// Waits for the transactions that have locked what a linearizable read wants from `keyspace`, because they may have
    /// committed. Call this after the leadership was confirmed.
    pub(in crate::replicas) async fn await_locks(
        &self,
        partition: PartitionId,
        (replica, keyspace): (&Replica, &Keyspace),
        wanted: Wanted<'_>,
        deadline: Deadline,
    ) -> Result<Cleared> {
        let locks = &replica.pending.locks;
        let waited = locks.wait(wanted, deadline).await?;
        match locks.belong_to(keyspace) {
            true => Ok(Cleared(Some((replica.clone(), waited)))),
            false => Err(self.view.no_leader(partition.group())),
        }
    }
}

impl Participant<'_> {
    /// Runs a transaction that has one tag, and no writes.
    pub(crate) async fn read(&self, txn: Arc<Txn>) -> Result<TxnResponse> {
        let Participant { call, .. } = *self;
        let tags = txn.tags();
        let reserve = call.reserver();
        let read = move |frozen: &Frozen, assignment, overlay: &mut Overlay| {
            kv::txn::read(&txn, frozen, overlay, assignment, reserve)
        };
        self.read_tags(&tags, read).await
    }

    pub(super) async fn read_slice(&self, slice: Arc<Txn>) -> Result<Answer> {
        let Participant { call, .. } = *self;
        slice.check()?;
        if !slice.is_read_only() {
            return invalid("a slice with a write has to be prepared");
        }
        let tags = slice.tags();
        let reserve = call.reserver();
        let read = move |frozen: &Frozen, assignment, overlay: &mut Overlay| {
            let answer = steps::read_slice(&slice, frozen, assignment, overlay)?;
            reserve(answer.bytes())?;
            Ok(answer)
        };
        self.read_tags(&tags, read).await
    }

    /// Evaluates something on a view, once the earlier locks of its tags are gone.
    async fn read_tags<T: Send + 'static>(
        &self,
        tags: &[u64],
        read: impl FnOnce(&Frozen, Option<Assignment>, &mut Overlay) -> Evaluated<T> + Send + 'static,
    ) -> Result<T> {
        let Participant { replicas, partition, call, .. } = *self;
        let confirmed = replicas.readable_replica(partition, Consistency::Linearizable, call.deadline);
        let (replica, keyspace) = call.waits.during(Wait::Replication, confirmed).await?;
        let cleared =
            replicas.await_locks(partition, (&replica, &keyspace), Wanted::Tags(tags), call.deadline);
        let cleared = call.waits.during(Wait::Lock, cleared).await?;
        // Like a page of a scan, the results can be large before they are counted.
        let permit = replicas.work.wait_for_turn(Kind::Scan, costs::PAGE, call).await?;
        let (view, index) = replicas.leader_view(partition, &replica, call.deadline).await?;
        let assignment = replica.totals.assignment();
        let read = move || {
            let frozen = cleared.frozen_in(&view)?;
            read(&frozen, assignment, &mut Overlay::new(keyspace, Some(view), index))
        };
        let result = call.waits.during(Wait::Disk, permit.run(read)).await?;
        self.check_tags(&replica, tags)?;
        result.map_err(|failure| self.evaluation_error(failure))
    }

    /// Checks that the result of a Read has been true ever since, and that no transaction is about to change it.
    pub(super) async fn validate(&self, validity: Validity) -> Result<Answer> {
        let Participant { replicas, partition, call, .. } = *self;
        let Validity { tags, revision, alive_until } = validity;
        let confirmed = replicas.readable_replica(partition, Consistency::Linearizable, call.deadline);
        let (replica, _) = call.waits.during(Wait::Replication, confirmed).await?;
        // Look at the locks first. One that is gone has left its changes in the feed.
        let is_locked = replica.pending.locks.blocker(&Needs::Write(tags.clone())).is_some();
        // With this view, the feed has all that any reader can have seen.
        let (view, _) = replicas.leader_view(partition, &replica, call.deadline).await?;
        let now = replicas.read_view(partition, view, kv::time_in).await?;
        self.check_tags(&replica, &tags)?;
        // Comparing the records would miss a key that was created and deleted again.
        let is_unchanged = match replica.feed.read(&[Keys::default()], revision, u64::MAX, Detail::Keys) {
            Read::Batch(batch) if batch.stop == Stop::Current => {
                batch.changes.iter().all(|change| !tags.contains(&placement::hash(&change.key)))
            }
            Read::Batch(_) | Read::Gap { .. } => false,
        };
        Ok(if is_unchanged && !is_locked && now <= alive_until { Answer::Valid } else { Answer::Conflict })
    }

    /// Checks after a read that the partition still holds the tags.
    fn check_tags(&self, replica: &Replica, tags: &[u64]) -> Result<()> {
        let Participant { replicas, partition, .. } = *self;
        match replica
            .totals
            .assignment()
            .is_some_and(|assignment| tags.iter().all(|tag| assignment.serves(*tag)))
        {
            true => Ok(()),
            false => Err(replicas.view.moved_error(partition, [].iter())),
        }
    }
}
