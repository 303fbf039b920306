//! Runs a transaction on the leader of its home: the partition of its highest hash. `crates/state/src/kv/txn/mod.rs` explains the protocol.
//!
//! This file routes transactions. With several tags, the [`coordinator`] takes over, and the [`resolver`] ends what
//! it has begun. A transaction that only reads uses [`passes`] instead, as snapshots and cuts do. A follower can run it, too.

mod coordinator;
mod passes;
mod patience;
mod resolver;
mod step;
mod windows;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub(super) use passes::Part;
pub(crate) use resolver::Resolver;

use super::leaders::Leaders;
use super::metadata::MetadataGroup;
use super::metrics::Metrics;
use super::retry::Rule;
use crate::budget::Call;
use crate::error::{Error, Reason, Refusal, Result, refused};
use crate::kv::txn::snapshot::{Content, Reading, Scope};
use crate::kv::txn::{AttemptId, Merger, Slice};
use crate::kv::{self, Txn};
use crate::peer;
use crate::peer::Peers;
use crate::proto::v1::TxnResponse;
use crate::replicas::serve::errors::LEADER;
use crate::replicas::{Commit, Replicas};
use crate::request::{Attempt, Routed};
use crate::transport::Kind;
use crate::types::PartitionId;
use crate::view::ClusterView;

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
        let txn = Arc::new(txn);
        let request = |home| peer::Txn { home, txn: txn.clone(), attempt };
        let routed = match self.metadata.enter_at_version(kv::needed_version_of(&txn), call).await {
            Ok(_running) => match self.read_as_follower(&txn, call).await {
                Some(routed) => routed,
                None => self.leaders.call_by_key(self, &txn.key(), request, call).await,
            },
            Err(error) => Err(error).into(),
        };
        self.metrics.count_txn(&routed.result);
        routed
    }

    /// Runs a transaction that only reads, if this node follows the leader of its home.
    async fn read_as_follower(&self, txn: &Arc<Txn>, call: &Call) -> Option<Routed<TxnResponse>> {
        let key = txn.is_read_only().then(|| txn.key())?;
        let (_, home) = self.view.locate(&key).ok()?;
        let read = || async {
            if txn.tags().len() == 1 {
                return self.replicas.participant(home, call)?.following().read(txn.clone()).await.map(Ok);
            }
            // Each step goes to its leader if it has to, so that of the home could do no better.
            Ok(self.leaders.repeat(Rule::Key(Kind::Read), call, || self.read(txn, call)).await)
        };
        let routed = self.leaders.routed(&key, self.leaders.try_as_follower(home, call, read).await?);
        self.metrics.count_attempt(true);
        Some(routed.and_then(|result| result))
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
            // The caller takes this node for the leader of the home if it succeeds.
            self.replicas.led_replica(home)?;
            return Box::pin(self.read(&txn, call)).await;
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
    async fn read(&self, txn: &Txn, call: &Call) -> Result<TxnResponse> {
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
        let report = |content| if let Content::Report(report) = content { Some(report) } else { None };
        let passed = self.read_at_instant(&parts, txn.otherwise.is_empty(), report, call).await?;
        let mut results = Merger::default();
        for (slice, (_, report)) in slices.iter().zip(passed.contents) {
            results.add(&slice.positions, report);
        }
        results.into_response()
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
