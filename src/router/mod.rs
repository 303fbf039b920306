//! Runs each request where its partition is led: on this node's [`Replicas`], or on one of its [`Peers`]. A request is
//! forwarded at most once, and is retried until its deadline as long as it certainly had no effect. A write with an unknown
//! outcome is never repeated here; the client can do that safely, with its request id.

mod batch;
pub mod cluster_version;
mod copy;
mod cut;
mod deposed_leader;
pub mod feed;
mod leaders;
mod metadata;
pub mod metrics;
mod scan;
pub mod serve;
mod snapshots;
mod stale_read;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod txn;
pub mod watcher;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::budget::Call;
use crate::budget::work::WorkBudget;
use crate::error::{Error, Reason, Result};
use crate::kv::{self, Outcome, Write};
use crate::peer::{PeerRequest, Peers};
use crate::placement;
use crate::replicas::{Local, Replicas};
use crate::request::{Attempt, Consistency, Deadline, Routed};
use crate::runtime::injected;
use crate::transport::Kind;
use crate::types::{NodeId, PartitionId};
use crate::view::ClusterView;
use copy::Copies;
use feed::Feeds;
use leaders::{CALLS_MAX, Leaders};
use metadata::MetadataGroup;
use metrics::Metrics;
use scan::Scans;
use snapshots::Snapshots;
use txn::Transactions;
use watcher::Watches;

/// Pause between attempts while no leader is known. An election takes about a second.
const PAUSE: Duration = Duration::from_millis(25);

/// The node that a request to a group is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Local,
    Remote(NodeId),
}

/// Returns whether to retry a failed call: it certainly had no effect, and may succeed a little later.
fn is_worth_repeating(error: &Error) -> bool {
    matches!(error.reason, Reason::Unavailable | Reason::ShuttingDown)
}

/// Returns the error of a call's last attempt, unless its deadline has merely cut short another wait for the same lock. The
/// caller should learn which partition that lock waits for.
fn with_cause(error: Error, previous: Option<Error>) -> Error {
    previous
        .filter(|it| error.reason == Reason::DeadlineExceeded && kv::txn::is_locked_error(it))
        .unwrap_or(error)
}

/// Runs gets and writes, and has a part for each other kind of request. No part knows the router.
#[derive(Debug)]
pub struct Router {
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) metadata: Arc<MetadataGroup>,
    pub scans: Scans,
    pub snapshots: Snapshots,
    pub transactions: Arc<Transactions>,
    pub watches: Arc<Watches>,
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) copies: Copies,
}

impl Router {
    /// # Errors
    /// Returns an error if `registry` already has the metrics of a router.
    pub fn new(
        local: &Local,
        peers: Arc<Peers>,
        registry: &prometheus::Registry,
    ) -> prometheus::Result<Arc<Router>> {
        let Local { view, supervisor, replicas } = local.clone();
        let metrics = Arc::new(Metrics::register(registry)?);
        let leaders = Arc::new(Leaders {
            view: view.clone(),
            replicas: replicas.clone(),
            peers: peers.clone(),
            metrics: metrics.clone(),
            hints: Mutex::default(),
            calls: Arc::new(Semaphore::new(CALLS_MAX as usize)),
        });
        let metadata = Arc::new(MetadataGroup {
            view: view.clone(),
            peers: peers.clone(),
            leaders: leaders.clone(),
            version_refusal: tokio::sync::Mutex::default(),
            started_at_unix_ms: crate::runtime::unix_ms(),
        });
        let feeds =
            Arc::new(Feeds { replicas: replicas.clone(), peers: peers.clone(), leaders: leaders.clone() });
        let scans = Scans {
            view: view.clone(),
            replicas: replicas.clone(),
            peers: peers.clone(),
            leaders: leaders.clone(),
            scan_permits: WorkBudget::new(replicas.memory.scans_max),
        };
        let transactions = Arc::new(Transactions {
            view: view.clone(),
            replicas: replicas.clone(),
            peers: peers.clone(),
            leaders: leaders.clone(),
            metadata: metadata.clone(),
            metrics: metrics.clone(),
            silent: Default::default(),
        });
        let snapshots = Snapshots {
            view: view.clone(),
            replicas: replicas.clone(),
            peers: peers.clone(),
            leaders: leaders.clone(),
            transactions: transactions.clone(),
        };
        let watches = Arc::new(Watches {
            view: view.clone(),
            leaders: leaders.clone(),
            feeds: feeds.clone(),
            supervisor,
            metrics,
            tails: watcher::Tails::default(),
            kept_bytes: replicas.feed_memory.response_bytes(),
        });
        let copies = Copies {
            view: view.clone(),
            replicas: replicas.clone(),
            peers: peers.clone(),
            leaders: leaders.clone(),
            feeds: feeds.clone(),
            transactions: transactions.clone(),
        };
        Ok(Arc::new(Router {
            view,
            replicas,
            peers,
            leaders,
            metadata,
            scans,
            snapshots,
            transactions,
            watches,
            feeds,
            copies,
        }))
    }

    /// Writes one key. Returns once the write is durable and applied.
    /// Also returns the leader if the request was forwarded to it.
    pub async fn write(&self, op: Write, attempt: Option<Attempt>, call: &Call) -> Routed<Outcome> {
        let mut last_target = None;
        let result = async {
            let _running = self.leaders.enter()?;
            loop {
                let partition = self.locate_write(&op, call.deadline).await?;
                let op = &op;
                let send = |target| async move {
                    match target {
                        Target::Local => self.write_here(partition, op.clone(), attempt, call).await,
                        Target::Remote(node) => {
                            let request = PeerRequest::Write { partition, write: op.clone(), attempt };
                            self.peers.call(node, &request, call).await
                        }
                    }
                };
                let group = partition.group();
                match self.leaders.call_leader(group, Kind::Write, call, send, &mut last_target).await {
                    Err(error) if self.leaders.wait_to_reroute(&error, call.deadline).await => {}
                    Err(Error { reason: Reason::OutcomeUnknown, .. })
                        if injected!(UnknownOutcomeRepeated)
                            && attempt.is_none()
                            && Instant::now() < call.deadline => {}
                    result => return result,
                }
            }
        };
        let result = result.await;
        self.leaders.routed(&op.key, result, last_target)
    }

    /// Proposes a write to this node's replica.
    async fn write_here(
        &self,
        partition: PartitionId,
        op: Write,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<Outcome> {
        let key = op.key.clone();
        let command = kv::Command::Writes(vec![op]);
        let encoded = kv::encode_command(&command);
        let answer = self.replicas.propose_to_partition(partition, command, encoded, attempt, call).await?;
        self.write_outcomes(partition, [key].iter(), answer)?
            .pop()
            .ok_or_else(|| missing_results(partition))?
    }

    /// Reads one key.
    /// Also returns the leader if the request was forwarded to it.
    pub async fn get(&self, key: Bytes, consistency: Consistency, call: &Call) -> Routed<Option<kv::Record>> {
        let mut last_target = None;
        let result = async {
            let _running = self.leaders.enter()?;
            loop {
                let (_, partition) = self.view.locate(&key)?;
                let keys = std::slice::from_ref(&key);
                match self.read_partition(partition, keys, consistency, call, &mut last_target).await {
                    Err(error) if self.leaders.wait_to_reroute(&error, call.deadline).await => {}
                    Err(error) => return Err(error),
                    Ok(mut found) => return found.pop().unwrap_or_else(|| Err(missing_results(partition))),
                }
            }
        };
        let result = result.await;
        let last_target = last_target.filter(|_| consistency == Consistency::Linearizable);
        self.leaders.routed(&key, result, last_target)
    }

    /// Returns the partition that holds the key of a write.
    ///
    /// # Errors
    /// Returns [`Reason::ClusterRefused`] if not all members support the operation. The partition's leader can't always
    /// detect this, because an older version ignores unknown fields in forwarded calls.
    async fn locate_write(&self, op: &Write, deadline: Deadline) -> Result<PartitionId> {
        let cluster = self.metadata.cluster_at_version(kv::needed_version(op), deadline).await?;
        Ok(cluster.routing.partition_of(placement::hash(&op.key)))
    }

    /// Decodes a partition's response to a write proposal.
    fn write_outcomes<'a>(
        &self,
        partition: PartitionId,
        keys: impl Iterator<Item = &'a Bytes>,
        answer: Bytes,
    ) -> Result<Vec<Result<Outcome>>> {
        match kv::decode_response(&answer) {
            Ok(kv::Response::Outcomes(outcomes)) => Ok(outcomes.into_iter().map(|it| Ok(it?)).collect()),
            other => Err(self.replicas.refusal(partition, other, keys)),
        }
    }

    async fn read_partition(
        &self,
        partition: PartitionId,
        keys: &[Bytes],
        consistency: Consistency,
        call: &Call,
        last_target: &mut Option<Target>,
    ) -> Result<Vec<Result<Option<kv::Record>>>> {
        let read = |target| async move {
            match target {
                Target::Local => self.replicas.read_local(partition, keys, consistency, call).await,
                Target::Remote(node) => {
                    let request = PeerRequest::Get { partition, keys: keys.to_vec(), consistency };
                    let records: Vec<Option<kv::Record>> = self.peers.call(node, &request, call).await?;
                    call.reserve(records.iter().flatten().map(|record| record.value.len()).sum())?;
                    Ok(records.into_iter().map(Ok).collect())
                }
            }
        };
        match consistency {
            Consistency::Linearizable => {
                self.leaders.call_leader(partition.group(), Kind::Read, call, read, last_target).await
            }
            Consistency::Stale => self.leaders.call_replicas(partition, call.deadline, read).await,
        }
    }
}

fn missing_results(partition: PartitionId) -> Error {
    Error::new(Reason::Internal, format!("partition {partition} returned fewer results than requested"))
}
