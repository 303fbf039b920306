//! Runs each request where its partition is led: on this node's [`Replicas`], or on one of its [`Peers`]. A request is
//! forwarded at most once, and is retried until its deadline as long as it certainly had no effect. A write with an unknown
//! outcome is never repeated here; the client can do that safely, with its request id.

pub mod cluster_version;
mod copy;
mod cut;
mod deposed_leader;
pub mod feed;
mod leader;
mod metadata;
pub mod metrics;
mod scan;
pub mod serve;
mod stale_read;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod txn;
pub mod watcher;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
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
use crate::supervisor::Supervisor;
use crate::transport::{Kind, Leader};
use crate::types::{GroupId, NodeId, PartitionId};
use cluster_version::Refusal;
use metrics::Metrics;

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

/// Maximum number of concurrent calls. Each call holds a permit, so that a shutdown can wait until all calls have
/// finished.
const CALLS_MAX: u32 = 1 << 20;

/// Runs each request where its partition is led.
#[derive(Debug)]
pub struct Router {
    view: Arc<ClusterView>,
    supervisor: Arc<Supervisor>,
    replicas: Arc<Replicas>,
    pub(crate) peers: Arc<Peers>,
    routing_metrics: Metrics,
    /// Has one unit for each scan that collects a page. The budget of the replicas can't cover these: two nodes would each
    /// hold all of it while they wait for the other's.
    scan_turns: Arc<WorkBudget>,
    tails: watcher::Tails,
    /// Last known leaders of partitions without a replica on this node.
    hints: Mutex<HashMap<GroupId, NodeId>>,
    /// Has one permit per concurrent call. Closed during a shutdown.
    calls: Arc<Semaphore>,
    /// The last failed attempt to raise the cluster version. Locked during each attempt.
    version_refusal: tokio::sync::Mutex<Option<Refusal>>,
    pub(crate) started_at_unix_ms: u64,
}

impl Router {
    /// # Errors
    /// Returns an error if `registry` already has the metrics of a router.
    pub fn new(
        local: &Local,
        peers: Arc<Peers>,
        registry: &prometheus::Registry,
    ) -> prometheus::Result<Arc<Router>> {
        Ok(Arc::new(Router {
            view: local.view.clone(),
            supervisor: local.supervisor.clone(),
            replicas: local.replicas.clone(),
            peers,
            routing_metrics: Metrics::register(registry)?,
            scan_turns: WorkBudget::new(local.replicas.memory.scans_max),
            tails: watcher::Tails::default(),
            hints: Mutex::default(),
            calls: Arc::new(Semaphore::new(CALLS_MAX as usize)),
            version_refusal: tokio::sync::Mutex::default(),
            started_at_unix_ms: crate::runtime::unix_ms(),
        }))
    }

    /// Rejects new calls, and waits for those in flight. Returns false if some are left at the deadline.
    pub(crate) async fn close(&self, deadline: Deadline) -> bool {
        // New calls are rejected because no permit is free, and later because the semaphore is closed.
        let drained = tokio::time::timeout_at(deadline, self.calls.acquire_many(CALLS_MAX)).await;
        self.calls.close();
        drained.is_ok()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.calls.is_closed()
    }

    /// Writes one key. Returns once the write is durable and applied.
    pub async fn write(&self, write: Write, call: &Call) -> Result<Outcome> {
        self.write_routed(write, None, call).await.result
    }

    /// Like [`Router::write`], but also returns the leader if the request was forwarded to it.
    pub async fn write_routed(&self, op: Write, attempt: Option<Attempt>, call: &Call) -> Routed<Outcome> {
        let mut last_target = None;
        let result = async {
            let _running = self.enter()?;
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
                let written = self.call_leader(group, Kind::Write, call, send, &mut last_target).await;
                match written.flatten() {
                    Err(error) if self.wait_to_reroute(&error, call.deadline).await => {}
                    Err(Error { reason: Reason::OutcomeUnknown, .. })
                        if injected!(UnknownOutcomeRepeated)
                            && attempt.is_none()
                            && Instant::now() < call.deadline => {}
                    result => return result,
                }
            }
        };
        let result = result.await;
        self.routed(&op.key, result, last_target)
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
        let _running = match self.enter() {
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
            && self.wait_to_reroute(error, call.deadline).await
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
        let leader = results.first().and_then(|result| self.leader_hint(&first, result, batch.last_target));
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
            let _running = self.enter()?;
            loop {
                let (_, partition) = self.view.locate(&key)?;
                let keys = std::slice::from_ref(&key);
                match self.read_partition(partition, keys, consistency, call, &mut last_target).await {
                    Err(error) if self.wait_to_reroute(&error, call.deadline).await => {}
                    Err(error) => return Err(error),
                    Ok(mut found) => return found.pop().unwrap_or_else(|| Err(missing_results(partition))),
                }
            }
        };
        let result = result.await;
        let last_target = last_target.filter(|_| consistency == Consistency::Linearizable);
        self.routed(&key, result, last_target)
    }

    fn routed<T>(&self, key: &[u8], result: Result<T>, last_target: Option<Target>) -> Routed<T> {
        let leader = self.leader_hint(key, &result, last_target);
        Routed { result, leader }
    }

    /// Returns the leader hint for a key. The node that handled the request must be the leader if the request
    /// succeeded, or if it failed for a reason that only the leader can determine.
    fn leader_hint<T>(&self, key: &[u8], result: &Result<T>, last_target: Option<Target>) -> Option<Leader> {
        let done = match result {
            Ok(_) => true,
            Err(error) => matches!(error.reason, Reason::PreconditionFailed | Reason::RequestForgotten),
        };
        last_target.filter(|_| done).and_then(|target| self.leader_at(placement::hash(key), target))
    }

    fn leader_at(&self, hash: u64, target: Target) -> Option<Leader> {
        let Target::Remote(node) = target else { return None };
        let cluster = self.view.cluster()?;
        Some(Leader {
            cluster_id: cluster.state.cluster_id.clone(),
            epoch: cluster.state.epoch,
            partition: cluster.routing.partition_of(hash),
            address: self.peers.address(node)?,
        })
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
        let _running = match self.enter() {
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
            && self.wait_to_reroute(error, call.deadline).await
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
        let leader = leader.and_then(|(key, result)| self.leader_hint(key, result, last_target));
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
        let cluster = self.cluster_at_version(kv::needed_version(op), deadline).await?;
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
        let answer = self.propose_routed(group, command, attempt, call, last_target).await?;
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

    /// Proposes a command to a group's leader, on this node or another one.
    pub(crate) async fn propose_to(&self, group: GroupId, command: Bytes, call: &Call) -> Result<Bytes> {
        self.propose_routed(group, command, None, call, &mut None).await
    }

    async fn propose_routed(
        &self,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
        call: &Call,
        last_target: &mut Option<Target>,
    ) -> Result<Bytes> {
        let send = |target| {
            let command = command.clone();
            async move {
                match target {
                    Target::Local => self.replicas.propose_local(group, command, attempt, call).await,
                    Target::Remote(node) => {
                        self.peers.call(node, &PeerRequest::Propose { group, command, attempt }, call).await
                    }
                }
            }
        };
        self.call_leader(group, Kind::Write, call, send, last_target).await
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
                self.call_leader(partition.group(), Kind::Read, call, attempt, last_target).await
            }
            Consistency::Stale => self.call_replicas(partition, call.deadline, attempt).await,
        }
    }

    /// Sends a request to the leader of a group. Retries until the request succeeds, an error is not retryable, or the
    /// deadline is near. `last_target` receives the target of the last attempt.
    pub(crate) async fn call_leader<T, F>(
        &self,
        group: GroupId,
        kind: Kind,
        call: &Call,
        attempt: impl Fn(Target) -> F,
        last_target: &mut Option<Target>,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut previous = None;
        loop {
            self.peers.authorize_again(call)?;
            let target = self.leader_target(group);
            *last_target = target.as_ref().ok().copied();
            if let Some(target) = last_target.filter(|_| group != GroupId::META) {
                self.routing_metrics.count_attempt(target);
            }
            let result = match &target {
                Ok(Target::Local) => attempt(Target::Local).await,
                Ok(remote @ Target::Remote(node)) => tokio::select! {
                    biased;
                    result = attempt(*remote) => result,
                    error = self.wait_until_deposed(group, *node, kind) => Err(error),
                },
                Err(error) => Err(error.clone()),
            };
            let error = match result {
                Err(error) if is_worth_repeating(&error) => error,
                done => return done.map_err(|error| with_cause(error, previous)),
            };
            self.update_leader_hint(group, target.ok(), &error);
            if Instant::now() + PAUSE >= call.deadline || self.calls.is_closed() {
                return Err(error);
            }
            previous = Some(error);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Returns whether to route a call again because its key has moved to another partition. If so, first waits
    /// briefly, so that the routing table can change.
    async fn wait_to_reroute(&self, error: &Error, deadline: Deadline) -> bool {
        let can_reroute =
            error.reason == Reason::Moved && Instant::now() + PAUSE < deadline && !self.calls.is_closed();
        if can_reroute {
            tokio::time::sleep(PAUSE).await;
        }
        can_reroute
    }

    /// Registers a call, so that a shutdown waits for it. Returns an error if the node is already stopping, or
    /// was removed. A removed node must not forward calls, because it no longer learns which tokens are revoked.
    pub(crate) fn enter(&self) -> Result<OwnedSemaphorePermit> {
        self.view.require_member()?;
        self.calls.clone().try_acquire_owned().map_err(|_| {
            Error::new(Reason::ShuttingDown, format!("node \"{}\" is stopping", self.view.name()))
        })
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
