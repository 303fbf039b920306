//! Runs a transaction with several tags and with writes, on the leader of its home.
//!
//! After any failure, an attempt releases all its locks before the next one starts. Retrying a step while holding locks
//! could wait for a split that waits for these locks.

use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use super::patience::Patience;
use super::step::TypedStep;
use super::{millis, step, without_effect};
use crate::budget::Call;
use crate::error::{Error, Happened, Reason, Result, refused};
use crate::kv::Txn;
use crate::kv::txn::convoy::{self, Place};
use crate::kv::txn::snapshot::Validity;
use crate::kv::txn::steps::{Others, Prepare};
use crate::kv::txn::{self, AttemptId, IntentId, Merger, Report, Slice, is_locked_error};
use crate::proto::v1::TxnResponse;
use crate::replicas::{Commit, Replica};
use crate::request::Attempt;
use crate::router::txn::Transactions;
use crate::runtime::injected;
use crate::types::PartitionId;
use crate::version::VERSION_5;

/// A transaction, divided among its partitions.
struct Plan {
    /// By rising hash.
    others: Vec<Slice>,
    own: Slice,
    has_otherwise: bool,
}

/// How an attempt takes its locks. The first two are faster, but can fail where the last one would wait, which then takes over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Locking {
    Together,
    /// It needs only one lock, for which it may join a [`convoy`].
    InConvoy,
    InOrder,
}

/// An attempt that may hold locks. Dropping it ends the attempt, also if the client has gone.
struct Running<'a> {
    replica: &'a Replica,
    id: AttemptId,
    intents: Vec<IntentId>,
    results: Merger,
    place: Option<Place>,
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

impl Running<'_> {
    /// Adds the answer to a Prepare. `call` keeps the memory for its results.
    fn add(&mut self, slice: &Slice, (index, report): (Option<u64>, Report), call: &Call) -> Result<()> {
        self.intents.extend(index.map(|index| IntentId { partition: slice.partition, index }));
        call.reserve(report.bytes())?;
        self.results.add(&slice.positions, report);
        Ok(())
    }

    /// Returns whether the transaction can no longer do anything, because a condition has failed.
    fn is_doomed(&self, plan: &Plan) -> bool {
        !plan.has_otherwise && self.results.has_failed_condition()
    }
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
        let mut others = txn::divide(txn, |hash| cluster.routing.partition_of(hash));
        let own = others.pop().filter(|own| own.partition == home);
        let own = own.ok_or_else(|| self.view.moved_error(home, [txn.key()].iter()))?;
        let plan = Plan { others, own, has_otherwise: !txn.otherwise.is_empty() };
        let request = txn::encode_request(txn, true);
        let mut patience = Patience::new(call.deadline, Instant::now());
        let may_join = txn.conditions.is_empty() && !plan.has_otherwise && cluster.state.version >= VERSION_5;
        let mut locking = match &plan.others[..] {
            [other] if may_join && convoy::tag_of(&other.txn).is_some() => Locking::InConvoy,
            [] | [_] => Locking::InOrder,
            _ => Locking::Together,
        };
        loop {
            let txn = plan.own.txn.clone();
            let commit = Commit {
                request: request.clone(),
                attempt,
                tags: txn.tags(),
                txn,
                others: None,
                until: None,
            };
            if plan.others.is_empty() {
                return self.replicas.participant(home, call)?.commit(commit).await?.result;
            }
            match self.commit_all(&replica, &plan, commit, &mut locking, &mut patience, call).await {
                Err(error)
                    if is_locked_error(&error)
                        && (patience.restart(Instant::now()) || locking != Locking::InOrder) =>
                {
                    locking = Locking::InOrder;
                }
                result => return result,
            }
        }
    }

    /// Prepares the other slices, and then commits with the home's own.
    async fn commit_all(
        &self,
        replica: &Replica,
        plan: &Plan,
        mut commit: Commit,
        locking: &mut Locking,
        patience: &mut Patience,
        call: &Call,
    ) -> Result<TxnResponse> {
        let home = plan.own.partition;
        if let Some(attempt) = commit.attempt
            && let Some(earlier) =
                self.replicas.participant(home, call)?.recall(&commit.request, attempt).await?
        {
            return Ok(earlier);
        }
        self.await_silent(&plan.others, &call.until(patience.of_next_step(Instant::now()).response)).await?;
        let mut running = self.begin(home, replica)?;
        let call = &call.collecting();
        match *locking {
            Locking::Together => self.prepare_together(&mut running, plan, patience, call).await?,
            Locking::InOrder => self.prepare_in_order(&mut running, plan, patience, call).await?,
            Locking::InConvoy => {
                // Without a predecessor, another attempt would wait for the same locks.
                *locking = Locking::InOrder;
                if self.join_convoy(&mut running, plan, patience, call).await? {
                    *locking = Locking::InConvoy;
                }
            }
        }
        if running.is_doomed(plan) {
            // The home still logs the reply. One of its own conditions may be the first that fails.
            commit.txn = Arc::new(Txn { conditions: commit.txn.conditions.clone(), ..Txn::default() });
        }

        // The user may have lost its rights while the attempt was waiting.
        self.peers.authorize_again(call)?;
        let others = Others {
            attempt: running.id,
            intents: running.intents.clone(),
            results: std::mem::take(&mut running.results),
            positions: plan.own.positions.clone(),
            place: running.place,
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

    /// Locks one partition after the other, which can't deadlock.
    async fn prepare_in_order(
        &self,
        running: &mut Running<'_>,
        plan: &Plan,
        patience: &mut Patience,
        call: &Call,
    ) -> Result<()> {
        for slice in &plan.others {
            let answer = self.prepare(step::Prepare, running.id, plan, slice, patience, call).await?;
            patience.note_lock(Instant::now());
            running.add(slice, answer, call)?;
            if running.is_doomed(plan) {
                break;
            }
        }
        Ok(())
    }

    /// Locks all partitions concurrently. Even after a failure, this waits for all of them, so that the attempt can release their
    /// intents.
    async fn prepare_together(
        &self,
        running: &mut Running<'_>,
        plan: &Plan,
        patience: &mut Patience,
        call: &Call,
    ) -> Result<()> {
        patience.note_lock(Instant::now());
        let attempt = running.id;
        let patience = &*patience;
        let out_of_order = |prepare| step::Prepare(Prepare { is_out_of_order: true, ..prepare });
        let prepare = |slice| async move {
            (slice, self.prepare(out_of_order, attempt, plan, slice, patience, call).await)
        };
        let mut answers: FuturesUnordered<_> = plan.others.iter().map(prepare).collect();
        let mut failure: Option<Error> = None;
        while let Some((slice, answer)) = answers.next().await {
            if let Err(error) = answer.and_then(|answer| running.add(slice, answer, call))
                && failure.as_ref().is_none_or(is_locked_error)
            {
                failure = Some(error);
                // The healthy partitions must not stay locked while another one does not respond.
                running.replica.pending.home.abort(attempt, &std::mem::take(&mut running.intents));
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Locks the only other slice. Returns whether its intent has a predecessor.
    async fn join_convoy(
        &self,
        running: &mut Running<'_>,
        plan: &Plan,
        patience: &mut Patience,
        call: &Call,
    ) -> Result<bool> {
        let slice = &plan.others[0];
        let (predecessor, index, report) =
            self.prepare(step::Join, running.id, plan, slice, patience, call).await?;
        patience.note_lock(Instant::now());
        running.add(slice, (Some(index), report), call)?;
        running.place = Some(Place { intent: IntentId { partition: slice.partition, index }, predecessor });
        if let Some(predecessor) = predecessor {
            running.replica.pending.home.follow(running.id, predecessor.attempt);
        }
        Ok(predecessor.is_some())
    }

    /// Sends the Prepare of a slice, as the step that `as_step` makes of it.
    async fn prepare<S: TypedStep>(
        &self,
        as_step: impl FnOnce(Prepare) -> S,
        attempt: AttemptId,
        plan: &Plan,
        slice: &Slice,
        patience: &Patience,
        call: &Call,
    ) -> Result<S::Answer> {
        let now = Instant::now();
        let limits = patience.of_next_step(now);
        let prepare = as_step(Prepare {
            patience_ms: millis(limits.lock.saturating_duration_since(now)),
            age_ms: millis(patience.age(now)),
            has_otherwise: plan.has_otherwise,
            ..Prepare::new(attempt, plan.own.partition, slice.txn.clone())
        });
        let answer = self.step(slice.partition, prepare, &call.until(limits.response)).await;
        if answer.as_ref().is_err_and(is_silence) {
            self.silent.lock().insert(slice.partition);
        }
        answer.map_err(|error| without_effect(slice.partition, error))
    }

    /// Waits until the partitions respond that did not the last time. During an outage, only the first attempts then lock keys
    /// in healthy partitions.
    async fn await_silent(&self, slices: &[Slice], call: &Call) -> Result<()> {
        for &Slice { partition, .. } in slices {
            if self.silent.lock().contains(&partition) {
                // Any answer shows that the partition has a leader with a majority.
                let probe = step::Validate(Validity::default());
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
        Ok(Running {
            replica,
            id,
            intents: Vec::new(),
            results: Merger::default(),
            place: None,
            may_have_decision: false,
            aborted,
        })
    }
}

/// Returns whether a step has failed because its partition may be down.
fn is_silence(error: &Error) -> bool {
    matches!(error.reason, Reason::Unavailable | Reason::OutcomeUnknown | Reason::DeadlineExceeded)
        && !is_locked_error(error)
}
