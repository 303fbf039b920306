//! Divides a batch of writes or gets among the partitions of its keys, and collects their results.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;

use super::Router;
use super::leaders::Delivery;
use super::retry::{Retry, Rule};
use crate::budget::Call;
use crate::error::{Error, Reason, Result};
use crate::kv::{self, Outcome};
use crate::limits::{CALL_BYTES, MESSAGE_BYTES_MAX};
use crate::peer;
use crate::request::{Consistency, RoutedBatch, WriteBatch};
use crate::types::{NodeId, PartitionId};

/// With more, the largest batch might never fit into the share of its connection.
const CHARGED_PARTS_MAX: usize = 512;

/// The results of a call for several keys, in the order of the keys.
struct BatchResults<T> {
    /// `None` if the partition returned fewer results than requested.
    results: Vec<Option<Result<T>>>,
    /// The node that the request for the first key was sent to.
    first_node: Option<NodeId>,
}

impl<T: Clone> BatchResults<T> {
    fn refused(error: Error, count: usize) -> BatchResults<T> {
        BatchResults { results: vec![Some(Err(error)); count], first_node: None }
    }

    /// Adds the results of the keys at `positions`.
    fn add(&mut self, positions: Vec<usize>, Delivery { result: results, node }: Delivery<Vec<Result<T>>>) {
        if positions.first() == Some(&0) {
            self.first_node = node;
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
        let needed_version = batch.ops.iter().map(kv::needed_version).max().unwrap_or_default();
        let write =
            |partition, positions: &[usize]| self.write_part(&batch, partition, positions.to_vec(), call);
        let written = self.run_batch(&keys, needed_version, call, write);
        let written = written.await.unwrap_or_else(|error| BatchResults::refused(error, keys.len()));
        let missing = || Err(Error::new(Reason::Internal, "an operation of the batch has no result"));
        let results = written.results.into_iter().map(|result| result.unwrap_or_else(missing)).collect();
        self.with_first_leader(&keys, results, written.first_node)
    }

    /// Proposes all operations on a partition as one command. So if a put is rejected because disk space is low, the
    /// deletes in the same partition are rejected, too.
    async fn write_part(
        &self,
        batch: &WriteBatch,
        partition: PartitionId,
        positions: Vec<usize>,
        call: &Call,
    ) -> Delivery<Vec<Result<Outcome>>> {
        // All operations on the partition are one request. Any of their known revisions can be used, and the newest
        // is the most likely to be accepted. But a client relies on a write with revision 0 having no effect.
        let attempts = positions.iter().filter_map(|position| batch.attempts.get(*position));
        let attempt =
            attempts.max_by_key(|attempt| (attempt.known_revision == 0, attempt.known_revision)).copied();
        let ops = positions.iter().map(|position| batch.ops[*position].clone()).collect();
        let command = kv::encode_command(&kv::Command::Writes(ops));
        let request = peer::Propose { group: partition.group(), command, attempt };
        let Delivery { result, node } = self.leaders.call(&*self.replicas, request, call).await;
        let keys = positions.iter().map(|position| &batch.ops[*position].key);
        Delivery { result: result.and_then(|answer| self.replicas.outcomes(partition, keys, &answer)), node }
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
        let read = |partition, positions: &[usize]| {
            let keys = positions.iter().map(|position| keys[*position].clone()).collect();
            let request = peer::Get { partition, keys, consistency };
            async move {
                match consistency {
                    Consistency::Linearizable => {
                        match self.leaders.get_as_follower(partition, &request.keys, call).await {
                            Some(found) => found,
                            None => self.leaders.call(&*self.replicas, request, call).await,
                        }
                    }
                    Consistency::Stale => {
                        Delivery { result: self.leaders.call_replicas(request, call).await, node: None }
                    }
                }
            }
        };
        let found = self.run_batch(keys, 0, call, read).await;
        let found = found.unwrap_or_else(|error| BatchResults::refused(error, keys.len()));
        self.with_first_leader(keys, results_that_fit(keys, found.results), found.first_node)
    }

    /// Calls `run` concurrently for each partition, with the positions of its keys. Repeats that for the keys that their
    /// partitions no longer hold. An error means that nothing has run.
    async fn run_batch<T: Clone, F: Future<Output = Delivery<Vec<Result<T>>>>>(
        &self,
        keys: &[Bytes],
        needed_version: u32,
        call: &Call,
        run: impl Fn(PartitionId, &[usize]) -> F,
    ) -> Result<BatchResults<T>> {
        let _running = self.metadata.enter_at_version(needed_version, call).await?;
        let mut batch = BatchResults { results: vec![None; keys.len()], first_node: None };
        let mut parts = self.divide(keys, (0..keys.len()).collect())?;
        // Each part needs as much memory as a call of its own, however few keys it has.
        let _memory = call.reserve_for_request(parts.len().min(CHARGED_PARTS_MAX) * CALL_BYTES)?;
        let mut retry = Retry::new(Rule::MovedKeys);
        while !parts.is_empty() {
            let running: Vec<F> =
                parts.iter().map(|(partition, positions)| run(*partition, positions)).collect();
            let mut moved: Vec<usize> = Vec::new();
            for (positions, part) in parts.into_values().zip(join_all(running).await) {
                if part.result.as_ref().is_err_and(|error| error.reason == Reason::Moved) {
                    moved.extend(&positions);
                }
                batch.add(positions, part);
            }
            let Some(Some(Err(error))) = moved.first().map(|at| &batch.results[*at]) else { break };
            if self.leaders.pause(&mut retry, error.clone(), call).await.is_err() {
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
        first_node: Option<NodeId>,
    ) -> RoutedBatch<T> {
        let first = keys.first().zip(results.first());
        let leader = first.and_then(|(key, result)| self.leaders.leader_hint(key, result, first_node));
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
