//! Reads that respect the locks of transactions, and transactions that only read one tag.

use std::sync::Arc;

use super::Participant;
use crate::budget::work::Kind;
use crate::error::Result;
use crate::kv::txn::{Frozen, Waited, Wanted};
use crate::kv::{self, Txn};
use crate::proto::v1::TxnResponse;
use crate::raft::{Keyspace, KeyspaceView, Overlay};
use crate::replicas::{Replica, Replicas, costs};
use crate::request::{Consistency, Deadline};
use crate::types::PartitionId;
use crate::waits::Wait;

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
        let Participant { replicas, partition, call, .. } = *self;
        let tags = txn.tags();
        let confirmed = replicas.readable_replica(partition, Consistency::Linearizable, call.deadline);
        let (replica, keyspace) = call.waits.during(Wait::Replication, confirmed).await?;
        let cleared =
            replicas.await_locks(partition, (&replica, &keyspace), Wanted::Tags(&tags), call.deadline);
        call.waits.during(Wait::Lock, cleared).await?;
        // Like a page of a scan, the results can be large before they are counted.
        let permit = replicas.work.wait_for_turn(Kind::Scan, costs::PAGE, call).await?;
        let totals = replica.totals.clone();
        let look = move |index| {
            let assignment = totals.assignment().filter(|range| tags.iter().all(|tag| range.serves(*tag)));
            (index, assignment, totals.pending.locks.frozen_among(&tags))
        };
        let (view, (index, assignment, frozen)) =
            replicas.leader_view(partition, &replica, look, call.deadline).await?;
        if assignment.is_none() {
            return Err(replicas.view.moved_error(partition, [].iter()));
        }
        let reserve = call.reserver();
        let read = move || {
            kv::txn::read(&txn, &frozen, &mut Overlay::new(keyspace, Some(view), index), assignment, reserve)
        };
        let result = call.waits.during(Wait::Disk, permit.run(read)).await?;
        result.map_err(|failure| self.evaluation_error(failure))
    }
}
