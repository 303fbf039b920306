//! Runs each request where its partition is led: on this node's [`Replicas`], or on one of its [`Peers`]. A request is
//! forwarded at most once, and is retried until its deadline as long as it certainly had no effect. A write with an unknown
//! outcome is never repeated here; the client can do that safely, with its request id.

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
mod stale_read;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod txn;
pub mod watcher;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::budget::Call;
use crate::budget::work::WorkBudget;
use crate::error::{Error, Reason, Result};
use crate::kv::{self, Outcome, Write};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::peer::{PeerRequest, Peers};
use crate::placement;
use crate::replicas::{ClusterView, Local, Replicas};
use crate::request::{Attempt, Consistency, Deadline, Routed, RoutedBatch, WriteBatch};
use crate::runtime::injected;
use crate::transport::Kind;
use crate::types::{NodeId, PartitionId};
use copy::Copies;
use feed::Feeds;
use leaders::{CALLS_MAX, Leaders};
use metadata::MetadataGroup;
use metrics::Metrics;
use scan::Scans;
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
        });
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
        };
        Ok(Arc::new(Router {
            view,
            replicas,
            peers,
            leaders,
            metadata,
            scans,
            transactions,
            watches,
            feeds,
            copies,
        }))
    }

    /// Writes one key. Returns once the write is durable and applied.
    pub async fn write(&self, write: Write, call: &Call) -> Result<Outcome> {
        self.write_routed(write, None, call).await.result
    }

    /// Like [`Router::write`], but also returns the leader if the request was forwarded to it.
    pub async fn write_routed(&self, op: Write, attempt: Option<Attempt>, call: &Call) -> Routed<Outcome> {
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
                            self.peers.call(node, &request, call).await.map(Ok)
                        }
                    }
                };
                let group = partition.group();
                let written =
                    self.leaders.call_leader(group, Kind::Write, call, send, &mut last_target).await;
                match written.flatten() {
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

    /// Proposes a write to this node's replica. The outer result is an error if the write did not enter the log.
    async fn write_here(
        &self,
        partition: PartitionId,
        op: Write,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<Result<Outcome>> {
        let key = op.key.clone();
        let command = kv::Command::Writes(vec![op]);
        let encoded = kv::encode_command(&command);
        let answer = self.replicas.propose_to_partition(partition, command, encoded, attempt, call).await?;
        let outcomes = self.write_outcomes(partition, [key].iter(), answer);
        Ok(outcomes.and_then(|mut outcomes| outcomes.pop().ok_or_else(|| missing_results(partition))?))
    }

    /// Writes many keys and returns one outcome per operation, in order. The writes to each partition are atomic.
    pub async fn write_batch(&self, batch: impl Into<WriteBatch>, call: &Call) -> Vec<Result<Outcome>> {
        self.write_batch_routed(batch.into(), call).await.results
    }

    /// Like [`Router::write_batch`], but also returns the leader of the first key's partition if the request was
    /// forwarded to it.
    pub async fn write_batch_routed(&self, writes: WriteBatch, call: &Call) -> RoutedBatch<Outcome> {
        let WriteBatch { ops, attempts } = writes;
        let count = ops.len();
        let refused = |error: Error| RoutedBatch { results: vec![Err(error); count], leader: None };
        let _running = match self.leaders.enter() {
            Ok(running) => running,
            Err(error) => return refused(error),
        };
        let first = ops.first().map(|op| op.key.clone()).unwrap_or_default();
        let mut batch = BatchResults::new(count);
        let ops = ops.into_iter().enumerate();
        let mut moved = match self.write_parts(ops, &attempts, call, &mut batch).await {
            Ok(moved) => moved,
            Err(error) => return refused(error),
        };
        while let Some((at, _)) = moved.first()
            && let Some(Err(error)) = &batch.results[*at]
            && self.leaders.wait_to_reroute(error, call.deadline).await
        {
            match self.write_parts(moved.into_iter(), &attempts, call, &mut batch).await {
                Ok(again) => moved = again,
                // Keep the previous results, which report that the keys have moved.
                Err(_) => break,
            }
        }
        let missing = || Err(Error::new(Reason::Internal, "an operation of the batch has no result"));
        let results: Vec<Result<Outcome>> =
            batch.results.into_iter().map(|result| result.unwrap_or_else(missing)).collect();
        let leader =
            results.first().and_then(|result| self.leaders.leader_hint(&first, result, batch.last_target));
        RoutedBatch { results, leader }
    }

    /// Writes the operations, each paired with its position in the call. All operations on a partition are proposed as
    /// one command. So if a put is rejected because disk space is low, the deletes in the same partition are rejected,
    /// too. Returns the operations whose keys are no longer held by their partitions.
    async fn write_parts(
        &self,
        ops: impl Iterator<Item = (usize, Write)>,
        attempts: &[Attempt],
        call: &Call,
        batch: &mut BatchResults<Outcome>,
    ) -> Result<Vec<(usize, Write)>> {
        let mut parts: BTreeMap<PartitionId, (Vec<usize>, Vec<Write>)> = BTreeMap::new();
        for (position, op) in ops {
            let partition = self.locate_write(&op, call.deadline).await?;
            let part = parts.entry(partition).or_default();
            part.0.push(position);
            part.1.push(op);
        }
        let written = parts.into_iter().map(|(partition, (positions, ops))| async move {
            let mut last_target = None;
            // All operations on the partition are one request. Any of their known revisions can be used, and the newest
            // is the most likely to be accepted. But a client relies on a write with revision 0 having no effect.
            let attempts = positions.iter().filter_map(|position| attempts.get(*position));
            let attempt =
                attempts.max_by_key(|attempt| (attempt.known_revision == 0, attempt.known_revision)).copied();
            let written = self.write_partition(partition, &ops, attempt, call, &mut last_target);
            let results = match written.await {
                Ok(outcomes) if outcomes.len() == ops.len() => Ok(outcomes),
                Ok(_) => Err(missing_results(partition)),
                Err(error) => Err(error),
            };
            (PartitionResults { positions, last_target, results }, ops)
        });
        let mut moved = Vec::new();
        for (part, ops) in join_all(written).await {
            if part.has_moved() {
                moved.extend(part.positions.iter().copied().zip(ops));
            }
            batch.add(part);
        }
        Ok(moved)
    }

    pub async fn get(&self, key: Bytes, consistency: Consistency, call: &Call) -> Result<Option<kv::Record>> {
        self.get_routed(key, consistency, call).await.result
    }

    /// Like [`Router::get`], but also returns the leader if the request was forwarded to it.
    pub async fn get_routed(
        &self,
        key: Bytes,
        consistency: Consistency,
        call: &Call,
    ) -> Routed<Option<kv::Record>> {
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

    /// Reads many keys and returns one result per key, in order. Each partition is read from one consistent view. Stops
    /// when the records fill a message, so the last keys may have no results.
    pub async fn get_batch(
        &self,
        keys: Vec<Bytes>,
        consistency: Consistency,
        call: &Call,
    ) -> Vec<Result<Option<kv::Record>>> {
        self.get_batch_routed(keys, consistency, call).await.results
    }

    /// Like [`Router::get_batch`], but also returns the leader of the first key's partition if the request was forwarded
    /// to it.
    pub async fn get_batch_routed(
        &self,
        keys: Vec<Bytes>,
        consistency: Consistency,
        call: &Call,
    ) -> RoutedBatch<Option<kv::Record>> {
        let refused = |error: Error| {
            let results = keys.iter().map(|_| Err(error.clone())).collect();
            RoutedBatch { results, leader: None }
        };
        let _running = match self.leaders.enter() {
            Ok(running) => running,
            Err(error) => return refused(error),
        };
        let call = &call.collecting();
        let mut batch = BatchResults::new(keys.len());
        let all = 0..keys.len();
        let mut moved = match self.read_parts(&keys, all, consistency, call, &mut batch).await {
            Ok(moved) => moved,
            Err(error) => return refused(error),
        };
        while let Some(at) = moved.first()
            && let Some(Err(error)) = &batch.results[*at]
            && self.leaders.wait_to_reroute(error, call.deadline).await
        {
            match self.read_parts(&keys, moved.into_iter(), consistency, call, &mut batch).await {
                Ok(again) => moved = again,
                // Keep the previous results, which report that the keys have moved.
                Err(_) => break,
            }
        }
        let results = results_that_fit(&keys, batch.results);
        let last_target = batch.last_target.filter(|_| consistency == Consistency::Linearizable);
        let leader = keys.first().zip(results.first());
        let leader = leader.and_then(|(key, result)| self.leaders.leader_hint(key, result, last_target));
        RoutedBatch { results, leader }
    }

    /// Reads the keys at `positions`. Returns the positions of keys that are no longer held by their partitions.
    async fn read_parts(
        &self,
        keys: &[Bytes],
        positions: impl Iterator<Item = usize>,
        consistency: Consistency,
        call: &Call,
        batch: &mut BatchResults<Option<kv::Record>>,
    ) -> Result<Vec<usize>> {
        let mut parts: BTreeMap<PartitionId, (Vec<usize>, Vec<Bytes>)> = BTreeMap::new();
        for position in positions {
            let (_, partition) = self.view.locate(&keys[position])?;
            let part = parts.entry(partition).or_default();
            part.0.push(position);
            part.1.push(keys[position].clone());
        }
        let reads = parts.into_iter().map(|(partition, (positions, keys))| async move {
            let mut last_target = None;
            let results = self.read_partition(partition, &keys, consistency, call, &mut last_target).await;
            PartitionResults { positions, last_target, results }
        });
        let mut moved = Vec::new();
        for part in join_all(reads).await {
            if part.has_moved() {
                moved.extend(&part.positions);
            }
            batch.add(part);
        }
        Ok(moved)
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

    async fn write_partition(
        &self,
        partition: PartitionId,
        ops: &[Write],
        attempt: Option<Attempt>,
        call: &Call,
        last_target: &mut Option<Target>,
    ) -> Result<Vec<Result<Outcome>>> {
        let (group, command) = (partition.group(), kv::encode_command(&kv::Command::Writes(ops.to_vec())));
        let answer = self.leaders.propose_routed(group, command, attempt, call, last_target).await?;
        self.write_outcomes(partition, ops.iter().map(|op| &op.key), answer)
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
        let attempt = |target| async move {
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
                self.leaders.call_leader(partition.group(), Kind::Read, call, attempt, last_target).await
            }
            Consistency::Stale => self.leaders.call_replicas(partition, call.deadline, attempt).await,
        }
    }
}

/// One partition's results in a call for several keys.
struct PartitionResults<T> {
    /// The positions of the partition's keys in the call.
    positions: Vec<usize>,
    /// The node that the request was sent to.
    last_target: Option<Target>,
    results: Result<Vec<Result<T>>>,
}

impl<T> PartitionResults<T> {
    fn has_moved(&self) -> bool {
        self.results.as_ref().is_err_and(|error| error.reason == Reason::Moved)
    }
}

/// The results of a call for several keys, in the order of the keys.
struct BatchResults<T> {
    /// `None` if the partition returned fewer results than requested.
    results: Vec<Option<Result<T>>>,
    /// The node that the request for the first key was sent to.
    last_target: Option<Target>,
}

impl<T: Clone> BatchResults<T> {
    fn new(count: usize) -> BatchResults<T> {
        BatchResults { results: vec![None; count], last_target: None }
    }

    fn add(&mut self, part: PartitionResults<T>) {
        let PartitionResults { positions, last_target, results } = part;
        if positions.first() == Some(&0) {
            self.last_target = last_target;
        }
        match results {
            Ok(part) => {
                for (position, result) in positions.into_iter().zip(part) {
                    self.results[position] = Some(result);
                }
            }
            Err(error) => {
                for position in positions {
                    self.results[position] = Some(Err(error.clone()));
                }
            }
        }
    }
}

/// Returns as many results as fit into a message, starting with the first key.
fn results_that_fit(
    keys: &[Bytes],
    found: Vec<Option<Result<Option<kv::Record>>>>,
) -> Vec<Result<Option<kv::Record>>> {
    let mut bytes = 0;
    let mut results = Vec::with_capacity(found.len());
    for (key, found) in keys.iter().zip(found) {
        // Stop at the first missing result: if a partition's records filled a message, its later keys have no results.
        let Some(found) = found else { break };
        // The records of this very call may have used up the memory. The client then asks for the rest.
        let is_refused = found.as_ref().is_err_and(|error| error.reason == Reason::Overloaded);
        if bytes >= MESSAGE_BYTES_MAX || (is_refused && bytes > 0) {
            break;
        }
        if let Ok(Some(record)) = &found {
            bytes += key.len() + record.value.len();
        }
        results.push(found);
    }
    results
}

fn missing_results(partition: PartitionId) -> Error {
    Error::new(Reason::Internal, format!("partition {partition} returned fewer results than requested"))
}
