//! Runs a transaction on the leader of its home: the partition of its highest hash. `crates/state/src/kv/txn/mod.rs` explains the protocol.
//!
//! This file routes transactions and their steps. With several tags, the [`coordinator`] takes over. The [`resolver`] ends what
//! it has begun.

mod coordinator;
mod patience;
mod resolver;

use std::sync::Arc;

use rushkv_protocol::txn::Op;
use tokio::time::{Instant, sleep};

pub(crate) use resolver::Resolver;

use super::peers::{Hop, kind_of, kind_of_step};
use super::{PAUSE, Router, Target, is_worth_repeating};
use crate::budget::allowance::Allowance;
use crate::budget::current_user;
use crate::budget::forward_limit::CallKind;
use crate::budget::work::Kind;
use crate::error::{Error, Reason, Result};
use crate::kv::txn::steps::{Answer, Step};
use crate::kv::txn::{AttemptId, is_locked_error};
use crate::kv::{self, Txn};
use crate::placement;
use crate::proto::v1::TxnResponse;
use crate::replicas::Commit;
use crate::request::{Attempt, Deadline, Routed};
use crate::types::{NodeId, PartitionId};
use crate::version::FIRST_VERSION;

impl Router {
    /// Runs a transaction that has been [checked](Txn::check). Returns once its writes are durable and applied.
    pub async fn txn(&self, txn: Txn, attempt: Option<Attempt>, deadline: Deadline) -> Routed<TxnResponse> {
        let (key, txn, mut last_target) = (&txn.key(), &Arc::new(txn), None);
        let result = async {
            let _call = self.enter()?;
            loop {
                let partition = self.locate_txn(txn, key, deadline).await?;
                let send = |target| async move {
                    let Target::Remote(node) = target else {
                        return self.txn_here(partition, txn.clone(), attempt, deadline).await;
                    };
                    let forward = |allowance| async move {
                        let _forward = self.forward_limit.reserve(node, CallKind::SingleKey, partition)?;
                        self.peers.txn(Hop { allowance, ..self.hop(node, deadline)? }, txn, attempt).await
                    };
                    let result = match queue_of(txn) {
                        Some(kind) => self.allowances.call(kind, deadline, forward).await,
                        None => forward(Allowance::UNLIMITED).await,
                    };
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
        let partition = self.locate_txn(&txn, &txn.key(), deadline).await?;
        self.routing_metrics.count_refusal(self.txn_here(partition, Arc::new(txn), attempt, deadline).await)
    }

    /// Runs a step of a transaction for another node. The partition must be led by this node.
    pub async fn peer_step(
        &self,
        cluster_id: &str,
        partition: PartitionId,
        step: Step,
        deadline: Deadline,
    ) -> Result<Answer> {
        // A node that is stopping still runs steps, because the calls that it waits for may need their locks released.
        self.view.require_member()?;
        self.view.check_cluster_id(cluster_id)?;
        self.replicas.step_local(partition, step, deadline).await
    }

    async fn locate_txn(&self, txn: &Txn, key: &[u8], deadline: Deadline) -> Result<PartitionId> {
        let version = txn.writes().map(kv::needed_version).max().unwrap_or(FIRST_VERSION);
        Ok(self.cluster_at_version(version, deadline).await?.routing.partition_of(placement::hash(key)))
    }

    async fn txn_here(
        &self,
        home: PartitionId,
        txn: Arc<Txn>,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<TxnResponse> {
        let tags = txn.tags();
        // The futures are boxed, because each transaction would otherwise need memory for them.
        if tags.len() > 1 {
            return Box::pin(self.coordinate(home, &txn, attempt, deadline)).await;
        }
        if txn.is_read_only() {
            return Box::pin(self.replicas.read_txn(home, txn, deadline)).await;
        }
        let request = kv::txn::encode_request(&txn, false);
        let commit = Commit { request, attempt, txn, tags, others: None, until: None };
        self.replicas.commit(home, commit, deadline).await?.result
    }

    /// Sends a step to the leader of a partition. It is repeated only while it has certainly had no effect, and not if it has
    /// given up on a lock.
    async fn step(&self, partition: PartitionId, step: Step, deadline: Deadline) -> Result<Answer> {
        let group = partition.group();
        loop {
            let target = self.leader_target(group);
            let result = match &target {
                Ok(Target::Local) => self.replicas.step_local(partition, step.clone(), deadline).await,
                Ok(Target::Remote(node)) => self.step_remote(*node, partition, &step, deadline).await,
                Err(error) => Err(error.clone()),
            };
            match result {
                Err(error) if is_worth_repeating(&error) && !is_locked_error(&error) => {
                    self.update_leader_hint(group, target.ok(), &error);
                    if Instant::now() + PAUSE >= deadline || self.is_closed() {
                        return Err(error);
                    }
                }
                result => return result,
            }
            sleep(PAUSE).await;
        }
    }

    async fn step_remote(
        &self,
        node: NodeId,
        partition: PartitionId,
        step: &Step,
        deadline: Deadline,
    ) -> Result<Answer> {
        // The steps that release locks are few, and must get through however many others are waiting.
        let _forward = match step {
            Step::Finish(_) | Step::Ask(_) => None,
            _ => Some(self.forward_limit.reserve(node, CallKind::Step, partition)?),
        };
        // Only the commit has an effect, and its node checks the rights.
        let hop = Hop { user_hash: current_user::hash(), ..Hop::new(node, deadline) };
        tokio::select! {
            biased;
            result = self.peers.step(hop, partition, step) => result,
            error = self.wait_until_deposed(partition.group(), node, kind_of_step(step)) => Err(error),
        }
    }

    /// See [`AttemptId::cluster`].
    fn cluster_hash(&self) -> Result<u64> {
        Ok(self.view.require_cluster()?.state.etag_seed())
    }

    /// Returns whether a recovery has dropped a partition since these attempts began. Without one, a partition that this node
    /// does not know is a new one.
    fn is_lost<'a>(&self, partition: PartitionId, mut attempts: impl Iterator<Item = &'a AttemptId>) -> bool {
        self.view.cluster().is_some_and(|cluster| {
            !cluster.state.partitions.contains_key(&partition)
                && attempts.all(|attempt| attempt.cluster != cluster.state.etag_seed())
        })
    }
}

/// Returns where a forwarded transaction waits if its response exceeds its allowance, or `None` if it returns no records.
fn queue_of(txn: &Txn) -> Option<Kind> {
    let returns_records = txn.then.iter().chain(&txn.otherwise).any(|op| !matches!(op, Op::Write(_)));
    returns_records.then(|| if txn.is_read_only() { Kind::Get } else { Kind::Write })
}

fn mismatched(partition: PartitionId) -> Error {
    Error::new(Reason::Internal, format!("partition {partition} has answered another step of a transaction"))
}
