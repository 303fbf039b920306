//! Reads that respect the locks of transactions, and transactions that only read one tag.

use std::sync::Arc;

use rushkv_protocol::txn::Access;

use super::Participant;
use crate::budget::work::{Kind, Permit};
use crate::error::Result;
use crate::kv::txn::{Evaluated, Frozen, Waited, Wanted};
use crate::kv::{self, Txn};
use crate::proto::v1::TxnResponse;
use crate::raft::{Keyspace, KeyspaceView, Overlay};
use crate::replicas::{Replica, Replicas, costs};
use crate::request::Deadline;
use crate::types::PartitionId;
use crate::waits::Wait;

/// Up to this many small records are read on the caller's thread, which takes less time than handing them to another one.
const INLINE_READS_MAX: usize = 16;

/// A read that has waited for the locks in its way. The default is for stale reads, which ignore locks.
#[derive(Debug, Default)]
pub(in crate::replicas) struct Cleared(Option<(Replica, Waited)>);

impl Cleared {
    /// Returns the times of the tags that are locked in `view`.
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
        // Only a leader can hurry the Finish, and it is the first to apply it.
        if locks.has_writers(wanted) && !replica.group.leads() {
            return Err(self.not_leader(partition.group(), replica.group.live_leader()));
        }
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
        let Participant { replicas, partition, call, source, .. } = *self;
        let tags = txn.tags();
        let confirmed = replicas.readable_replica(partition, source, call.deadline);
        let (replica, keyspace) = call.waits.during(Wait::Replication, confirmed).await?;
        let cleared =
            replicas.await_locks(partition, (&replica, &keyspace), Wanted::Tags(&tags), call.deadline);
        call.waits.during(Wait::Lock, cleared).await?;
        let permit = self.wait_unless_cheap(&replica, &txn).await?;
        let totals = replica.totals.clone();
        let look = move |index| {
            let assignment = totals.assignment().filter(|range| tags.iter().all(|tag| range.serves(*tag)));
            (index, assignment, totals.pending.locks.frozen_among(&tags, &[]))
        };
        let (view, (index, assignment, frozen)) =
            replicas.view_as(source, partition, &replica, look, call.deadline).await?;
        if assignment.is_none() {
            return Err(replicas.view.moved_error(partition, [].iter()));
        }
        let reserve = call.reserver();
        let read = move || {
            kv::txn::read(&txn, &frozen, &mut Overlay::new(keyspace, Some(view), index), assignment, reserve)
        };
        self.evaluate(permit, read).await
    }

    /// Waits for the turn of a transaction that only reads. Returns `None` if it needs no thread of its own.
    pub(super) async fn wait_unless_cheap(&self, replica: &Replica, txn: &Txn) -> Result<Option<Permit>> {
        let Participant { replicas, call, .. } = *self;
        let is_short = |(at, access)| at < INLINE_READS_MAX && matches!(access, Access::Read(_));
        if txn.accesses().enumerate().all(is_short) && !replica.has_large_values() && replicas.is_disk_fast()
        {
            return Ok(None);
        }
        // Like a page of a scan, the results can be large before they are counted.
        replicas.work.wait_for_turn(Kind::Scan, costs::PAGE, call).await.map(Some)
    }

    pub(super) async fn evaluate<T: Send + 'static>(
        &self,
        permit: Option<Permit>,
        read: impl FnOnce() -> Evaluated<T> + Send + 'static,
    ) -> Result<T> {
        let _reading = self.call.waits.begin(Wait::Disk);
        let result = match permit {
            Some(permit) => permit.run(read).await?,
            None => read(),
        };
        result.map_err(|failure| self.evaluation_error(failure))
    }
}
