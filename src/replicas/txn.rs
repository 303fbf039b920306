//! Makes one attempt at a transaction, in a partition that this node leads.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::requests::wait_to_read;
use super::{Replicas, read_budget};
use crate::error::{Error, Reason, Result};
use crate::kv::{self, Txn};
use crate::proto::v1::TxnResponse;
use crate::raft::{self, Draft};
use crate::request::{Attempt, Consistency, Deadline};
use crate::runtime;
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
        let (key, request) = (txn.key(), kv::txn::encode_request(&txn));
        let (checksum, totals, reserve) =
            (raft::checksum(&request), replica.totals.clone(), read_budget::current());
        let (sender, mut evaluated) = oneshot::channel();
        let program = move |draft: &mut Draft| {
            let (decided, result) = kv::txn::decide(&txn, checksum, draft, totals.revision_base(), reserve);
            // Ignore a failed send: the caller has stopped waiting.
            let _ = sender.send((decided.index != draft.index, result));
            kv::encode_command(&kv::Command::Decided(decided))
        };
        let answer = self.replicate(&replica, request, Some(Box::new(program)), attempt, deadline).await?;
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

    async fn read_txn(
        &self,
        partition: PartitionId,
        txn: Arc<Txn>,
        deadline: Deadline,
    ) -> Result<TxnResponse> {
        let (replica, space) = self.readable_replica(partition, Consistency::Linearizable, deadline).await?;
        // Like a page of a scan, the results can be large before they are counted.
        let permit = wait_to_read(&self.page_readers, deadline).await?;
        let (view, index) = self.leader_view(partition, &replica, deadline).await?;
        let (key, base, reserve) = (txn.key(), replica.totals.revision_base(), read_budget::current());
        let read = runtime::spawn_blocking(move || {
            (kv::txn::read(&txn, &mut Draft::new(space, Some(view), index), base, reserve), permit).0
        });
        let read = read.await.map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
        self.check_key_range(partition, &replica, &[key])?;
        read.map_err(|error| self.read_error(partition, &error))?
    }
}
