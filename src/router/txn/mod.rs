//! Runs a transaction on the leader of its home: the partition of its highest hash. `crates/state/src/kv/txn/mod.rs` explains the protocol.
//!
//! This file routes transactions and their steps. With several tags, the [`coordinator`] takes over, and the [`resolver`] ends what
//! it has begun. A transaction that only reads uses [`passes`] instead, as snapshots and cuts do.

mod coordinator;
mod passes;
mod patience;
mod resolver;
mod windows;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

pub(super) use passes::Part;
pub(crate) use resolver::Resolver;

use super::leaders::Leaders;
use super::metadata::MetadataGroup;
use super::metrics::Metrics;
use super::{PAUSE, Target, is_worth_repeating};
use crate::budget::Call;
use crate::error::{Error, Reason, Refusal, Result, refused};
use crate::kv::txn::snapshot::{Content, Reading, Scope};
use crate::kv::txn::steps::{Answer, Step};
use crate::kv::txn::{AttemptId, Merger, Slice, is_locked_error};
use crate::kv::{self, Txn};
use crate::peer::{PeerRequest, Peers};
use crate::placement;
use crate::proto::v1::TxnResponse;
use crate::replicas::serve::errors::LEADER;
use crate::replicas::{Commit, Replicas};
use crate::request::{Attempt, Deadline, Routed};
use crate::types::{NodeId, PartitionId};
use crate::view::ClusterView;
use crate::waits::Wait;

/// Routes transactions, and coordinates those whose home this node leads.
#[derive(Debug)]
pub struct Transactions {
    pub(super) view: Arc<ClusterView>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) peers: Arc<Peers>,
    pub(super) leaders: Arc<Leaders>,
    pub(super) metadata: Arc<MetadataGroup>,
    pub(super) metrics: Arc<Metrics>,
    /// The partitions whose last Prepare has got no response.
    pub(super) silent: Mutex<BTreeSet<PartitionId>>,
}

impl Transactions {
    /// Runs a transaction that has been [checked](Txn::check). Returns once its writes are durable and applied.
    pub async fn txn(&self, txn: Txn, attempt: Option<Attempt>, call: &Call) -> Routed<TxnResponse> {
        let (key, txn, mut last_target) = (&txn.key(), &Arc::new(txn), None);
        let result = async {
            let _running = self.leaders.enter()?;
            loop {
                let partition = self.locate_txn(txn, key, call.deadline).await?;
                let request = &PeerRequest::Txn { home: partition, txn: txn.clone(), attempt };
                let send = |target| async move {
                    match target {
                        Target::Local => {
                            self.txn_here(partition, txn.clone(), attempt, &call.collecting()).await
                        }
                        Target::Remote(node) => self.peers.call(node, request, call).await,
                    }
                };
                match self
                    .leaders
                    .call_leader(partition.group(), request.properties().kind, call, send, &mut last_target)
                    .await
                {
                    Err(error) if self.leaders.wait_to_reroute(&error, call.deadline).await => {}
                    result => return result,
                }
            }
        };
        let result = result.await;
        self.metrics.count_txn(&result);
        self.leaders.routed(key, result, last_target)
    }

    pub(super) async fn locate_txn(&self, txn: &Txn, key: &[u8], deadline: Deadline) -> Result<PartitionId> {
        let version = kv::needed_version_of(txn);
        Ok(self
            .metadata
            .cluster_at_version(version, deadline)
            .await?
            .routing
            .partition_of(placement::hash(key)))
    }

    pub(super) async fn txn_here(
        &self,
        home: PartitionId,
        txn: Arc<Txn>,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<TxnResponse> {
        let tags = txn.tags();
        // The futures are boxed, because each transaction would otherwise need memory for them.
        if tags.len() > 1 && txn.is_read_only() {
            return Box::pin(self.read(home, &txn, call)).await;
        }
        if tags.len() > 1 {
            return Box::pin(self.coordinate(home, &txn, attempt, call)).await;
        }
        if txn.is_read_only() {
            return Box::pin(self.replicas.participant(home, call)?.read(txn)).await;
        }
        let request = kv::txn::encode_request(&txn, false);
        let commit = Commit { request, attempt, txn, tags, others: None, until: None };
        self.replicas.participant(home, call)?.commit(commit).await?.result
    }

    /// Runs a transaction with several tags and without writes.
    async fn read(&self, home: PartitionId, txn: &Txn, call: &Call) -> Result<TxnResponse> {
        // The caller takes this node for the leader of the home if it succeeds.
        self.replicas.led_replica(home)?;
        let cluster = self.view.require_cluster()?;
        let generations = cluster.state.generations();
        let slices = kv::txn::divide(txn, |hash| cluster.routing.partition_of(hash));
        let part = |Slice { partition, txn, .. }: &Slice| Part {
            partition: *partition,
            generation: generations.get(partition).copied().unwrap_or(0),
            scope: Scope::of(txn),
            reading: Reading::Slice(txn.clone()),
        };
        let parts = Vec::from_iter(slices.iter().map(part));
        let passed = self.read_at_instant(&parts, txn.otherwise.is_empty(), call).await?;
        let mut results = Merger::default();
        for (slice, opened) in slices.iter().zip(passed.opened) {
            let Content::Report(report) = opened.content else { return Err(mismatched(slice.partition)) };
            results.add(&slice.positions, report);
        }
        results.into_response()
    }

    /// Sends a step to the leader of a partition. It is repeated only while it has certainly had no effect, and not if it has
    /// given up on a lock.
    async fn step(&self, partition: PartitionId, step: Step, call: &Call) -> Result<Answer> {
        let group = partition.group();
        loop {
            let target = self.leaders.leader_target(group);
            let result = match &target {
                Ok(Target::Local) => {
                    // This reserves the answer only until it is returned, as on another node.
                    async {
                        self.replicas.participant(partition, &call.collecting())?.step(step.clone()).await
                    }
                    .await
                }
                Ok(Target::Remote(node)) => self.step_remote(*node, partition, &step, call).await,
                Err(error) => Err(error.clone()),
            };
            match result {
                Err(error) if is_worth_repeating(&error) && !is_locked_error(&error) => {
                    self.leaders.update_leader_hint(group, target.ok(), &error);
                    if Instant::now() + PAUSE >= call.deadline || self.leaders.is_closed() {
                        return Err(error);
                    }
                }
                result => return result,
            }
            let _waiting = call.waits.begin(Wait::Replication);
            sleep(PAUSE).await;
        }
    }

    async fn step_remote(
        &self,
        node: NodeId,
        partition: PartitionId,
        step: &Step,
        call: &Call,
    ) -> Result<Answer> {
        let request = PeerRequest::Step { partition, step: step.clone() };
        let kind = request.properties().kind;
        tokio::select! {
            biased;
            result = self.peers.call(node, &request, call) => result,
            error = self.leaders.wait_until_deposed(partition.group(), node, kind) => Err(error),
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

pub(super) fn mismatched(partition: PartitionId) -> Error {
    Error::new(Reason::Internal, format!("partition {partition} has answered another step of a transaction"))
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

/// Converts the error of a step before the commit. Whatever has become of the step, the call has had no effect.
fn without_effect(partition: PartitionId, mut error: Error) -> Error {
    // This names the leader of the other partition, and the caller would take it for that of the home.
    error.refusal.take_if(|refusal| matches!(refusal, Refusal::NotLeader { .. }));
    error.metadata.remove(LEADER);
    match error.reason {
        Reason::OutcomeUnknown | Reason::DeadlineExceeded | Reason::ShuttingDown => {
            refused(format!("partition {partition} has not responded in time; the call had no effect"))
        }
        _ => error,
    }
}
