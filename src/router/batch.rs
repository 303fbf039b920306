//! Divides a batch of writes or gets among the partitions of its keys, and collects their results.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;

use super::{Router, Target, missing_results};
use crate::budget::Call;
use crate::error::{Error, Reason, Result};
use crate::kv::{self, Outcome};
use crate::limits::{CALL_BYTES, MESSAGE_BYTES_MAX};
use crate::request::{Consistency, RoutedBatch, WriteBatch};
use crate::types::PartitionId;

/// With more, the largest batch might never fit into the share of its connection.
const CHARGED_PARTS_MAX: usize = 512;

/// One partition's results in a call for several keys.
struct PartitionResults<T> {
    /// The positions of the partition's keys in the call.
    positions: Vec<usize>,
    /// The node that the request was sent to.
    last_target: Option<Target>,
    results: Result<Vec<Result<T>>>,
}

/// The results of a call for several keys, in the order of the keys.
struct BatchResults<T> {
    /// `None` if the partition returned fewer results than requested.
    results: Vec<Option<Result<T>>>,
    /// The node that the request for the first key was sent to.
    last_target: Option<Target>,
}

impl<T: Clone> BatchResults<T> {
    fn refused(error: Error, count: usize) -> BatchResults<T> {
        BatchResults { results: vec![Some(Err(error)); count], last_target: None }
    }

    fn add(&mut self, PartitionResults { positions, last_target, results }: PartitionResults<T>) {
        if positions.first() == Some(&0) {
            self.last_target = last_target;
        }
        let results = results.unwrap_or_else(|error| vec![Err(error); positions.len()]);
        for (position, result) in positions.into_iter().zip(results) {
            self.results[position] = Some(result);
        }
    }
}

impl Router {
    /// Writes many keys and returns one outcome per operation, in order. The writes to each partition are atomic.
    /// Also returns the leader of the first key's partition if the request was forwarded to it.
    pub async fn write_batch(&self, batch: WriteBatch, call: &Call) -> RoutedBatch<Outcome> {
        let keys: Vec<Bytes> = batch.ops.iter().map(|op| op.key.clone()).collect();
        let written = async {
            if let Some(newest) = batch.ops.iter().max_by_key(|op| kv::needed_version(op)) {
                self.locate_write(newest, call.deadline).await?;
            }
            let write = |partition, positions| self.write_part(&batch, partition, positions, call);
            self.run_batch(&keys, call, write).await
        };
        let written = written.await.unwrap_or_else(|error| BatchResults::refused(error, keys.len()));
        let missing = || Err(Error::new(Reason::Internal, "an operation of the batch has no result"));
        let results = written.results.into_iter().map(|result| result.unwrap_or_else(missing)).collect();
        self.with_first_leader(&keys, results, written.last_target)
    }

    /// Proposes all operations on a partition as one command. So if a put is rejected because disk space is low, the
    /// deletes in the same partition are rejected, too.
    async fn write_part(
        &self,
        batch: &WriteBatch,
        partition: PartitionId,
        positions: Vec<usize>,
        call: &Call,
    ) -> PartitionResults<Outcome> {
        // All operations on the partition are one request. Any of their known revisions can be used, and the newest
        // is the most likely to be accepted. But a client relies on a write with revision 0 having no effect.
        let attempts = positions.iter().filter_map(|position| batch.attempts.get(*position));
        let attempt =
            attempts.max_by_key(|attempt| (attempt.known_revision == 0, attempt.known_revision)).copied();
        let ops = positions.iter().map(|position| batch.ops[*position].clone()).collect();
        let command = kv::encode_command(&kv::Command::Writes(ops));
        let mut last_target = None;
        let answer =
            self.leaders.propose_routed(partition.group(), command, attempt, call, &mut last_target).await;
        let keys = positions.iter().map(|position| &batch.ops[*position].key);
        let results = match answer.and_then(|answer| self.write_outcomes(partition, keys, answer)) {
            Ok(outcomes) if outcomes.len() != positions.len() => Err(missing_results(partition)),
            results => results,
        };
        PartitionResults { positions, last_target, results }
    }

    /// Reads many keys and returns one result per key, in order. Each partition is read from one consistent view. Stops
    /// when the records fill a message, so the last keys may have no results.
    /// Also returns the leader of the first key's partition if the request was forwarded to it.
    pub async fn get_batch(
        &self,
        keys: Vec<Bytes>,
        consistency: Consistency,
        call: &Call,
    ) -> RoutedBatch<Option<kv::Record>> {
        let call = &call.collecting();
        let keys = &keys;
        let read = |partition, positions: Vec<usize>| async move {
            let keys: Vec<Bytes> = positions.iter().map(|position| keys[*position].clone()).collect();
            let mut last_target = None;
            let results = self.read_partition(partition, &keys, consistency, call, &mut last_target).await;
            PartitionResults { positions, last_target, results }
        };
        let found = self.run_batch(keys, call, read).await;
        let found = found.unwrap_or_else(|error| BatchResults::refused(error, keys.len()));
        let last_target = found.last_target.filter(|_| consistency == Consistency::Linearizable);
        self.with_first_leader(keys, results_that_fit(keys, found.results), last_target)
    }

    /// Calls `run` concurrently for each partition, with the positions of its keys. Repeats that for the keys that their
    /// partitions no longer hold. An error means that nothing has run.
    async fn run_batch<T: Clone, F: Future<Output = PartitionResults<T>>>(
        &self,
        keys: &[Bytes],
        call: &Call,
        run: impl Fn(PartitionId, Vec<usize>) -> F,
    ) -> Result<BatchResults<T>> {
        let _running = self.leaders.enter()?;
        let mut batch = BatchResults { results: vec![None; keys.len()], last_target: None };
        let mut parts = self.divide(keys, (0..keys.len()).collect())?;
        // Each part needs as much memory as a call of its own, however few keys it has.
        let _memory = call.reserve_for_request(parts.len().min(CHARGED_PARTS_MAX) * CALL_BYTES)?;
        while !parts.is_empty() {
            let running = parts.into_iter().map(|(partition, positions)| run(partition, positions));
            let mut moved: Vec<usize> = Vec::new();
            for part in join_all(running).await {
                if part.results.as_ref().is_err_and(|error| error.reason == Reason::Moved) {
                    moved.extend(&part.positions);
                }
                batch.add(part);
            }
            let Some(Some(Err(error))) = moved.first().map(|at| &batch.results[*at]) else { break };
            if !self.leaders.wait_to_reroute(error, call.deadline).await {
                break;
            }
            // After an error, keep the previous results, which report that the keys have moved.
            parts = self.divide(keys, moved).unwrap_or_default();
        }
        Ok(batch)
    }

    fn divide(&self, keys: &[Bytes], positions: Vec<usize>) -> Result<BTreeMap<PartitionId, Vec<usize>>> {
        let mut parts: BTreeMap<PartitionId, Vec<usize>> = BTreeMap::new();
        for position in positions {
            let (_, partition) = self.view.locate(&keys[position])?;
            parts.entry(partition).or_default().push(position);
        }
        Ok(parts)
    }

    fn with_first_leader<T>(
        &self,
        keys: &[Bytes],
        results: Vec<Result<T>>,
        last_target: Option<Target>,
    ) -> RoutedBatch<T> {
        let first = keys.first().zip(results.first());
        let leader = first.and_then(|(key, result)| self.leaders.leader_hint(key, result, last_target));
        RoutedBatch { results, leader }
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
