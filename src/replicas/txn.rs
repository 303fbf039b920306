//! Makes one attempt at a transaction, in a partition that this node leads.
//!
//! All other writes to the partition wait while the leader evaluates a transaction, and nobody knows before how much it will
//! read. So it first runs with a small allowance. If that is not enough, it has no effect, and runs again once the
//! [work budget](super::work) has room for the worst case.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::work::Kind;
use super::{Replica, Replicas, costs, read_budget};
use crate::error::Result;
use crate::kv::txn::Allowance;
use crate::kv::{self, Txn};
use crate::proto::v1::TxnResponse;
use crate::raft::{self, Draft};
use crate::request::{Attempt, Consistency, Deadline};
use crate::types::PartitionId;

impl Replicas {
    /// Runs a transaction that has been [checked](Txn::check).
    pub(crate) async fn txn_local(
        &self,
        partition: PartitionId,
        txn: Arc<Txn>,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<TxnResponse> {
        if txn.is_read_only() {
            return self.read_txn(partition, txn, deadline).await;
        }
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        self.check_writable(partition, &replica, txn.writes())?;
        let charge = self.charge_txn(&replica, &txn, deadline).await?;
        let result =
            self.write_txn(partition, &replica, txn.clone(), Allowance::Small, attempt, deadline).await;
        charge.settle(&result);
        if !result.as_ref().is_err_and(kv::txn::exceeds_allowance) {
            return result;
        }

        Box::pin(self.rehearse(&replica, txn.clone(), deadline)).await?;
        let charge = self.charge_large_txn(&replica, &txn, deadline).await?;
        let result = self.write_txn(partition, &replica, txn, Allowance::Large, attempt, deadline).await;
        charge.settle(&result);
        result
    }

    async fn write_txn(
        &self,
        partition: PartitionId,
        replica: &Replica,
        txn: Arc<Txn>,
        allowance: Allowance,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<TxnResponse> {
        let (key, request) = (txn.key(), kv::txn::encode_request(&txn));
        let (checksum, totals, reserve) =
            (raft::checksum(&request), replica.totals.clone(), read_budget::current());
        let (sender, mut evaluated) = oneshot::channel();
        let program = move |draft: &mut Draft| {
            let (decided, result) =
                kv::txn::decide(&txn, checksum, draft, totals.assignment(), allowance, reserve);
            // Ignore a failed send: the caller has stopped waiting.
            let _ = sender.send((decided.index != draft.index, result));
            kv::encode_command(&kv::Command::Decided(decided))
        };
        let answer = self.replicate(replica, request, Some(Box::new(program)), attempt, deadline).await?;
        match (kv::decode_response(&answer), evaluated.try_recv()) {
            // Either the command has taken effect, or it was void from the start and the result says why.
            (Ok(kv::Response::Decided(_)), Ok((_, result))) | (_, Ok((true, result))) => {
                result.map_err(|error| self.read_error(partition, &error))?
            }
            // The program did not run, because an earlier attempt has.
            (Ok(kv::Response::Decided(reply)), Err(_)) => kv::txn::decode_reply(&reply),
            (other, _) => Err(self.refusal(partition, other, [&key].into_iter())),
        }
    }

    /// Evaluates a transaction without an effect, where it holds up no write. fjall then knows which deleted keys the next
    /// scans can jump over. With sled, they are tombstones until the next checkpoint. Overwritten values also go away here.
    async fn rehearse(&self, replica: &Replica, txn: Arc<Txn>, deadline: Deadline) -> Result<()> {
        if !self.store.engine().recovers_prefix() {
            self.wants_checkpoint.store(true, Ordering::Relaxed);
        }
        // The real attempt reports any problem.
        let Ok(space) = replica.group.stale() else { return Ok(()) };
        let permit = self.work.start(Kind::Scan, usize::MAX, deadline).await?;
        let rehearse = move || {
            drop(space.drop_old_values());
            drop(kv::txn::read(&txn, &mut Draft::new(space, None, 0), None, |_| Ok(())));
        };
        permit.run(rehearse).await
    }

    async fn read_txn(
        &self,
        partition: PartitionId,
        txn: Arc<Txn>,
        deadline: Deadline,
    ) -> Result<TxnResponse> {
        let (replica, space) = self.readable_replica(partition, Consistency::Linearizable, deadline).await?;
        // Like a page of a scan, the results can be large before they are counted.
        let permit = self.work.start(Kind::Scan, costs::PAGE, deadline).await?;
        let (view, index) = self.leader_view(partition, &replica, deadline).await?;
        let (key, assignment, reserve) = (txn.key(), replica.totals.assignment(), read_budget::current());
        let read =
            move || kv::txn::read(&txn, &mut Draft::new(space, Some(view), index), assignment, reserve);
        let read = permit.run(read).await?;
        self.check_key_range(partition, &replica, &[key])?;
        read.map_err(|error| self.read_error(partition, &error))?
    }
}
