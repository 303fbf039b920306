//! Runs a transaction with several tags, on the leader of its home.
//!
//! After any failure, an attempt releases all its locks before the next one starts. Retrying a step while holding locks
//! could wait for a split that waits for these locks.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt as _};
use tokio::time::Instant;

use super::mismatched;
use super::patience::Patience;
use crate::budget::Call;
use crate::error::{Error, Happened, Reason, Refusal, Result};
use crate::kv::Txn;
use crate::kv::txn::steps::{Answer, Others, Prepare, Step, Validity};
use crate::kv::txn::{self, AttemptId, IntentId, Merger, Slice, is_locked_error};
use crate::proto::v1::TxnResponse;
use crate::replicas::requests::LEADER;
use crate::replicas::{Commit, Replica, refused};
use crate::request::Attempt;
use crate::router::txn::Transactions;
use crate::runtime::injected;
use crate::types::PartitionId;

/// How many slices are read concurrently. Each can return a whole message.
const READS_MAX: usize = 8;

/// An attempt that may hold locks. Dropping it ends the attempt, also if the client has gone.
struct Running<'a> {
    replica: &'a Replica,
    id: AttemptId,
    intents: Vec<IntentId>,
    /// Whether a decision names the intents, or may do so later.
    may_have_decision: bool,
    aborted: &'a prometheus::IntCounter,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let home = &self.replica.pending.home;
        // If Decide has not ended the attempt, it now never will.
        let was_running = home.end(self.id).is_some();
        if was_running || !self.may_have_decision {
            home.abort(self.id, &self.intents);
        }
        if was_running {
            self.aborted.inc();
        }
    }
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

impl Transactions {
    pub(super) async fn coordinate(
        &self,
        home: PartitionId,
        txn: &Txn,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<TxnResponse> {
        let replica = self.replicas.led_replica(home)?;
        let cluster = self.view.require_cluster()?;
        let mut slices = txn::divide(txn, |hash| cluster.routing.partition_of(hash));
        if txn.is_read_only()
            && let Some(response) = self.read_without_locks(&slices, call).await?
        {
            return Ok(response);
        }
        let own = slices.pop().filter(|own| own.partition == home);
        let own = own.ok_or_else(|| self.view.moved_error(home, [txn.key()].iter()))?;
        let request = txn::encode_request(txn, true);
        let mut patience = Patience::new(call.deadline, Instant::now());
        let result = loop {
            let commit = Commit {
                request: request.clone(),
                // Reading again is harmless, and returns all results.
                attempt: attempt.filter(|_| !txn.is_read_only()),
                tags: own.txn.tags(),
                txn: own.txn.clone(),
                others: None,
                until: None,
            };
            if slices.is_empty() {
                let conclusion = self.replicas.participant(home, call)?.commit(commit).await;
                break conclusion.and_then(|conclusion| conclusion.result);
            }
            match self.commit_all(&replica, (&slices, &own), commit, &mut patience, call).await {
                Err(error) if is_locked_error(&error) && patience.restart(Instant::now()) => {}
                result => break result,
            }
        };
        match result {
            Err(error) if txn.is_read_only() && error.reason == Reason::OutcomeUnknown => {
                Err(without_effect(home, error))
            }
            result => result,
        }
    }

    /// Returns the result of a transaction without writes, or `None` if other transactions were in its way.
    ///
    /// Each slice is as it was read until it is validated, so all of them are at the instant between the two rounds.
    async fn read_without_locks(&self, slices: &[Slice], call: &Call) -> Result<Option<TxnResponse>> {
        let read = |at: usize| async move {
            let slice = &slices[at];
            (slice, self.step(slice.partition, Step::Read(slice.txn.clone()), call).await)
        };
        let mut reads = stream::iter(0..slices.len()).map(read).buffer_unordered(READS_MAX);
        let call = &call.collecting();
        let mut results = Merger::default();
        let mut validities = Vec::new();
        while let Some((slice, answer)) = reads.next().await {
            match answer.map_err(|error| without_effect(slice.partition, error))? {
                Answer::Read(validity, report) => {
                    call.reserve(report.bytes())?;
                    results.add(&slice.positions, report);
                    validities.push((slice.partition, validity));
                }
                Answer::Conflict => return Ok(None),
                _ => return Err(mismatched(slice.partition)),
            }
        }
        if slices.len() > 1 {
            let validations = validities.into_iter().map(|(partition, validity)| async move {
                let answer = self.step(partition, Step::Validate(validity), call).await;
                answer.map_err(|error| without_effect(partition, error))
            });
            if try_join_all(validations).await?.iter().any(|answer| *answer != Answer::Valid) {
                return Ok(None);
            }
        }
        results.into_response().map(Some)
    }

    /// Prepares the other slices, and then commits with the home's own.
    async fn commit_all(
        &self,
        replica: &Replica,
        (slices, own): (&[Slice], &Slice),
        commit: Commit,
        patience: &mut Patience,
        call: &Call,
    ) -> Result<TxnResponse> {
        let home = own.partition;
        if let Some(attempt) = commit.attempt
            && let Some(earlier) =
                self.replicas.participant(home, call)?.recall(&commit.request, attempt).await?
        {
            return Ok(earlier);
        }
        self.await_silent(slices, &call.until(patience.of_next_step(Instant::now()).response)).await?;
        let mut running = self.begin(home, replica)?;
        let call = &call.collecting();
        let mut results = Merger::default();
        for &Slice { partition, ref txn, ref positions } in slices {
            let now = Instant::now();
            let limits = patience.of_next_step(now);
            let prepare = Step::Prepare(Prepare {
                attempt: running.id,
                home,
                slice: Arc::clone(txn),
                patience_ms: millis(limits.lock.saturating_duration_since(now)),
                age_ms: millis(patience.age(now)),
            });
            let answer = self.step(partition, prepare, &call.until(limits.response)).await;
            if answer.as_ref().is_err_and(is_silence) {
                self.silent.lock().insert(partition);
            }
            let Answer::Prepared(index, report) = answer.map_err(|error| without_effect(partition, error))?
            else {
                return Err(mismatched(partition));
            };
            running.intents.push(IntentId { partition, index });
            patience.note_lock(Instant::now());
            call.reserve(report.bytes())?;
            results.add(positions, report);
        }

        // The user may have lost its rights while the attempt was waiting.
        self.peers.authorize_again(call)?;
        let others = Others {
            attempt: running.id,
            intents: running.intents.clone(),
            results,
            positions: own.positions.clone(),
        };
        let until = Some(patience.of_next_step(Instant::now()).lock);
        running.may_have_decision = true;
        match self
            .replicas
            .participant(home, call)?
            .commit(Commit { others: Some(others), until, ..commit })
            .await
        {
            Ok(conclusion) => {
                running.may_have_decision = conclusion.has_decision;
                conclusion.result
            }
            Err(error) => {
                // The other partitions will ask whoever leads the home then.
                running.may_have_decision =
                    error.happened() == Happened::Unknown && !injected!(AbortAfterUnknownDecide);
                Err(error)
            }
        }
    }

    /// Waits until the partitions respond that did not the last time. During an outage, only the first attempts then lock keys
    /// in healthy partitions.
    async fn await_silent(&self, slices: &[Slice], call: &Call) -> Result<()> {
        for &Slice { partition, .. } in slices {
            if self.silent.lock().contains(&partition) {
                // Any answer shows that the partition has a leader with a majority.
                let probe = Step::Validate(Validity { tags: Vec::new(), revision: 0, alive_until: 0 });
                self.step(partition, probe, call).await.map_err(|error| without_effect(partition, error))?;
                self.silent.lock().remove(&partition);
            }
        }
        Ok(())
    }

    fn begin<'a>(&'a self, home: PartitionId, replica: &'a Replica) -> Result<Running<'a>> {
        let term = replica.group.leading_term().ok_or_else(|| self.view.no_leader(home.group()))?;
        let attempts = &replica.pending.home;
        let number =
            attempts.next_number().ok_or_else(|| refused("the operating system has no random numbers"))?;
        let id = AttemptId { cluster: self.cluster_hash()?, number };
        attempts.begin(id, term);
        self.metrics.txn_attempts.inc();
        let aborted = &self.metrics.txn_aborts;
        Ok(Running { replica, id, intents: Vec::new(), may_have_decision: false, aborted })
    }
}

/// Returns whether a step has failed because its partition may be down.
fn is_silence(error: &Error) -> bool {
    matches!(error.reason, Reason::Unavailable | Reason::OutcomeUnknown | Reason::DeadlineExceeded)
        && !is_locked_error(error)
}

/// Converts the error of a step before the commit. Whatever has become of the step, the transaction has had no effect.
fn without_effect(partition: PartitionId, mut error: Error) -> Error {
    // This names the leader of the other partition, and the caller would take it for that of the home.
    error.refusal.take_if(|refusal| matches!(refusal, Refusal::NotLeader { .. }));
    error.metadata.remove(LEADER);
    match error.reason {
        Reason::OutcomeUnknown | Reason::DeadlineExceeded | Reason::ShuttingDown => {
            refused(format!("partition {partition} has not responded in time; the transaction had no effect"))
        }
        _ => error,
    }
}
