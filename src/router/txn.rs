//! Runs a transaction where the partition of its tag is led.

use std::sync::Arc;

use super::forward_limit::CallKind;
use super::peers::kind_of;
use super::{Router, Target};
use crate::error::Result;
use crate::kv::{self, Txn};
use crate::placement;
use crate::proto::v1::TxnResponse;
use crate::request::{Attempt, Deadline, Routed};
use crate::types::PartitionId;
use crate::version::FIRST_VERSION;

impl Router {
    /// Runs a transaction that has been [checked](Txn::check). Returns once its writes are durable and applied.
    pub async fn txn(&self, txn: Txn, attempt: Option<Attempt>, deadline: Deadline) -> Routed<TxnResponse> {
        let (key, txn, mut last_target) = (&txn.key(), &Arc::new(txn), None);
        let result = async {
            let _call = self.enter()?;
            loop {
                let partition = self.locate_txn(txn, deadline).await?;
                let send = |target| async move {
                    let Target::Remote(node) = target else {
                        return self.replicas.txn_local(partition, txn.clone(), attempt, deadline).await;
                    };
                    let _forward = self.forward_limit.reserve(node, CallKind::SingleKey, partition)?;
                    let result = self.peers.txn(self.hop(node, deadline)?, txn, attempt).await;
                    result.map_err(|error| self.unless_moved(error, partition, key))
                };
                match self
                    .call_leader(partition.group(), kind_of(txn), deadline, send, &mut last_target)
                    .await
                {
                    Err(error) if self.wait_to_reroute(&error, deadline).await => {}
                    result => return result,
                }
            }
        };
        let result = result.await;
        self.routing_metrics.count_txn(&result);
        self.routed(key, result, last_target)
    }

    /// Like [`Router::txn`], for another node. The partition must be led by this node.
    pub async fn txn_forwarded(
        &self,
        txn: Txn,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<TxnResponse> {
        let _call = self.enter()?;
        let partition = self.locate_txn(&txn, deadline).await?;
        self.routing_metrics
            .count_refusal(self.replicas.txn_local(partition, Arc::new(txn), attempt, deadline).await)
    }

    async fn locate_txn(&self, txn: &Txn, deadline: Deadline) -> Result<PartitionId> {
        let version = txn.writes().map(kv::needed_version).max().unwrap_or(FIRST_VERSION);
        Ok(self
            .cluster_at_version(version, deadline)
            .await?
            .routing
            .partition_of(placement::hash(&txn.key())))
    }
}
