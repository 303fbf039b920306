//! Makes one attempt at a transaction, or at one of its steps, in a partition that this node leads. A follower can serve those that only read.
//!
//! All other writes to the partition wait while the leader evaluates a transaction, and nobody knows before how much it will
//! read. So it first runs with a small read limit. If that is not enough, it has no effect, and runs again once the
//! [work budget](crate::budget::work) has room for the worst case.

mod passes;
mod reads;

pub(in crate::replicas) use reads::Cleared;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::budget::Call;
use crate::budget::work::Kind;
use crate::replicas::{Replica, Replicas, Source};

use crate::error::{Error, Reason, Result};
use crate::kv::txn::steps::{
    self, Answer, Conclusion, Context, Decide, Finish, Others, Planned, Prepare, Step,
};
use crate::kv::txn::{AttemptId, Failure, Frozen, ReadLimit, convoy};
use crate::kv::{self, Txn};
use crate::limits::check_size;
use crate::proto::v1::TxnResponse;
use crate::raft::{self, Demand, Footprint, Needs, Overlay, Recalled, Request};
use crate::request::{Attempt, Deadline};
use crate::runtime::injected;
use crate::types::PartitionId;

/// The request of a Finish or an Ask. It only says that the entry needs a stamp, which starts the partition's clock if a
/// finished record expires.
const STAMPED: Bytes = Bytes::from_static(&[1]);

/// A step waits this much longer for the work budget than for a lock. Unlike a conflict, that error reaches the client.
const BUDGET_PATIENCE: Duration = Duration::from_millis(500);

/// A Prepare that is out of order waits for two commits and this much more. That is enough for the Finish of the client's last
/// transaction, and it keeps a deadlock short.
const OUT_OF_ORDER_PATIENCE: Duration = Duration::from_millis(5);

/// A procedure, and on which terms it enters the log.
struct Proposal<F> {
    request: Bytes,
    attempt: Option<Attempt>,
    demand: Demand,
    procedure: F,
}

/// The result of a procedure.
enum Ran<T> {
    Now(T),
    /// The procedure did not run, because an earlier attempt at the request has. This is its reply.
    Before(Bytes),
}

/// The last step of a transaction, which commits it.
#[derive(Debug)]
pub(crate) struct Commit {
    /// The [encoded](kv::txn::encode_request) transaction, by which a retry is recognized.
    pub request: Bytes,
    pub attempt: Option<Attempt>,
    /// The whole transaction, or else the slice of this partition.
    pub txn: Arc<Txn>,
    pub tags: Vec<u64>,
    pub others: Option<Others>,
    /// When to stop waiting for locks, if that is before the deadline.
    pub until: Option<Instant>,
}

/// One partition's side of a transaction, for one call.
pub(crate) struct Participant<'a> {
    replicas: &'a Replicas,
    partition: PartitionId,
    replica: Replica,
    call: &'a Call,
    /// The role in which it serves linearizable reads. All else needs the leader.
    source: Source,
}

impl Replicas {
    /// # Errors
    /// Returns [`Reason::Unavailable`] if this node has no replica of the partition.
    pub(crate) fn participant<'a>(
        &'a self,
        partition: PartitionId,
        call: &'a Call,
    ) -> Result<Participant<'a>> {
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        Ok(Participant { replicas: self, partition, replica, call, source: Source::Leader })
    }
}

impl Participant<'_> {
    /// Lets a replica that does not lead serve the steps that only read. An Open must have a slice, and no hold.
    pub(crate) fn following(self) -> Self {
        Participant { source: Source::Follower, ..self }
    }

    /// Runs a transaction, or completes one whose other slices are prepared. Even one without writes gets an entry.
    pub(crate) async fn commit(&self, commit: Commit) -> Result<Conclusion> {
        let Participant { replicas, partition, ref replica, call, .. } = *self;
        let Commit { request, attempt, txn, tags, others, until } = commit;
        replicas.check_writable(partition, replica, txn.writes())?;
        let decide = &Arc::new(Decide { txn, tags, checksum: raft::checksum(&request), others });
        let run = |read_limit, footprint| {
            let needs = if decide.others.is_some() { Needs::Decide } else { Needs::Write };
            let link = decide.others.as_ref().and_then(Others::link);
            let demand = Demand { until, link, ..demand(call, needs(footprint)) };
            let decide = decide.clone();
            let reserve = call.reserver();
            let procedure = move |context: Context<'_>, overlay: &mut Overlay| {
                steps::decide(&decide, read_limit, reserve, context, overlay)
            };
            self.run_procedure(Proposal { request: request.clone(), attempt, demand, procedure })
        };
        Ok(
            match self
                .within_read_limit(&decide.txn, &call.until(budget_deadline(until, call.deadline)), run)
                .await?
            {
                Ran::Now(conclusion) => conclusion,
                Ran::Before(reply) => {
                    Conclusion { result: kv::txn::decode_reply(&reply), has_decision: false }
                }
            },
        )
    }

    /// Returns the result of an earlier attempt at a request, or the error that keeps it from running. This only saves the work
    /// of locking other partitions: the commit checks the same.
    pub(crate) async fn recall(&self, request: &Bytes, attempt: Attempt) -> Result<Option<TxnResponse>> {
        let Participant { replicas, partition, ref replica, call, .. } = *self;
        let known = replica.totals.index_at(attempt.known_revision);
        if replica.group.recall(Request { id: attempt.id, known }, request, 0) == Recalled::NeverApplied {
            return Ok(None);
        }
        // Only the proposer knows the rest. If it runs this procedure, there is nothing to recall.
        let procedure = |_: &mut Overlay| void_command();
        let (procedure, demand) =
            (Some(Box::new(procedure) as raft::Procedure), demand(call, Needs::Nothing));
        let answer =
            replicas.replicate(replica, request.clone(), procedure, Some(attempt), demand, call).await?;
        match kv::decode_response(&answer) {
            Ok(kv::Response::Decided(reply)) => kv::txn::decode_reply(&reply).map(Some),
            Ok(kv::Response::Misplaced) => Ok(None),
            other => Err(replicas.refusal(partition, other, [].iter())),
        }
    }

    /// Runs a step for the home or for a participant of a transaction. It may come from another node.
    pub(crate) async fn step(&self, step: Step) -> Result<Answer> {
        let Participant { ref replica, .. } = *self;
        let check_count = |count| check_size("the step has", count, steps::INTENTS_PER_STEP_MAX, "intents");
        match step {
            Step::Prepare(prepare) => self.prepare(Arc::new(prepare), None).await,
            Step::Join(prepare) => {
                let tag = convoy::tag_of(&prepare.slice);
                self.prepare(Arc::new(prepare), tag).await
            }
            Step::Finish(finishes) => {
                check_count(finishes.len())?;
                self.finish(finishes.into()).await
            }
            Step::Ask(intents) => {
                check_count(intents.len())?;
                // Telling the caller to wait is always safe, so it needs no entry.
                if intents.iter().all(|(attempt, _)| replica.pending.home.is_running(*attempt)) {
                    return Ok(Answer::Fates(vec![None; intents.len()]));
                }
                let ask =
                    move |context: Context<'_>, overlay: &mut Overlay| steps::ask(&intents, context, overlay);
                self.settle(Needs::Nothing, ask).await
            }
            Step::Open(open) => Ok(Answer::Opened(Box::new(self.open(*open).await?))),
            Step::Validate(validity) => self.validate(validity).await.map(Answer::Valid),
            Step::Poll(mut attempts) => {
                attempts.retain(|attempt| replica.pending.home.is_running(*attempt));
                Ok(Answer::Running(attempts.into_iter().collect()))
            }
            Step::Release(number) => {
                replica.pending.release_hold(number);
                Ok(Answer::Released)
            }
        }
    }

    /// Deletes decisions whose intents are all finished.
    pub(crate) async fn forget(&self, attempts: Vec<AttemptId>) -> Result<()> {
        let Participant { replicas, partition, ref replica, call, .. } = *self;
        replicas.check_intact(partition, replica)?;
        let command = kv::encode_command(&kv::Command::Forget(attempts));
        let answer =
            replicas.replicate(replica, command, None, None, demand(call, Needs::Nothing), call).await?;
        match kv::decode_response(&answer) {
            Ok(kv::Response::Done) => Ok(()),
            other => Err(replicas.refusal(partition, other, [].iter())),
        }
    }

    /// With a tag, the slice may join its convoy.
    async fn prepare(&self, prepare: Arc<Prepare>, tag: Option<u64>) -> Result<Answer> {
        let Participant { replicas, partition, ref replica, call, .. } = *self;
        let slice = &prepare.slice;
        slice.check()?;
        // The records are written twice: in the intent, and when it is finished.
        replicas.check_writable(partition, replica, slice.writes().chain(slice.writes()))?;
        let mut patience = Duration::from_millis(prepare.patience_ms.into());
        if prepare.is_out_of_order {
            let commit = Duration::from_millis(replica.commit_ms.load(Ordering::Relaxed).into());
            patience = patience.min(2 * commit + OUT_OF_ORDER_PATIENCE);
        }
        let until = Some(Instant::now() + patience);
        let since = Instant::now().checked_sub(Duration::from_millis(prepare.age_ms.into()));
        let run = |read_limit, footprint| {
            let convoy = tag.map(|_| prepare.home.0);
            let demand = Demand { until, since, convoy, ..demand(call, Needs::Lock(footprint)) };
            let prepare = prepare.clone();
            let user = call.user.queue();
            let reserve = call.reserver();
            let procedure = move |context: Context<'_>, overlay: &mut Overlay| {
                let (command, answer) = match tag {
                    Some(tag) => convoy::join(&prepare, tag, user, read_limit, context, overlay)?,
                    None => steps::prepare(&prepare, user, read_limit, context, overlay)?,
                };
                // Without room for the answer, there must be no intent.
                reserve(answer.bytes())?;
                Ok((command, answer))
            };
            let request = kv::txn::encode_request(slice, true);
            self.run_procedure(Proposal { request, attempt: None, demand, procedure })
        };
        self.within_read_limit(slice, &call.until(budget_deadline(until, call.deadline)), run).await?.now()
    }

    /// Proposes one entry for each intent of the longest convoy. Whichever runs first finishes the first intents, and so on.
    async fn finish(&self, finishes: Arc<[Finish]>) -> Result<Answer> {
        let entries =
            self.replica.pending.locks.entries_to_finish(finishes.iter().map(|finish| finish.index));
        let finish = |finishes: Arc<[Finish]>| {
            self.settle(Needs::Release, move |context, overlay| steps::finish(&finishes, context, overlay))
        };
        let mut count_max = 0;
        for answer in join_all(std::iter::repeat_n(finishes, entries).map(finish)).await {
            if let Answer::Finished(count) = answer? {
                count_max = count_max.max(count);
            }
        }
        Ok(Answer::Finished(count_max))
    }

    /// Runs a Finish or an Ask. They release locks, so they wait for none, and neither a low disk nor a closed partition
    /// stops them.
    async fn settle(
        &self,
        needs: Needs,
        procedure: impl FnOnce(Context<'_>, &mut Overlay) -> Planned<Answer> + Send + 'static,
    ) -> Result<Answer> {
        let Participant { replicas, partition, ref replica, call, .. } = *self;
        replicas.check_intact(partition, replica)?;
        let proposal = Proposal { request: STAMPED, attempt: None, demand: demand(call, needs), procedure };
        self.run_procedure(proposal).await?.now()
    }

    /// Returns the result of a procedure once its entry has taken effect.
    async fn run_procedure<T, F>(
        &self,
        Proposal { request, attempt, demand, procedure }: Proposal<F>,
    ) -> Result<Ran<T>>
    where
        T: Send + 'static,
        F: FnOnce(Context<'_>, &mut Overlay) -> Planned<T> + Send + 'static,
    {
        let Participant { replicas, partition, ref replica, call, .. } = *self;
        let totals = replica.totals.clone();
        let quotas = replicas.full_quotas();
        let (sender, mut planned) = oneshot::channel();
        let procedure = move |overlay: &mut Overlay| {
            let context =
                Context { assignment: totals.assignment(), pending: &totals.pending, quotas: &quotas };
            let (command, result) = match procedure(context, overlay) {
                Ok((command, result)) => (kv::encode_command(&command), Ok(result)),
                Err(failure) => (void_command(), Err(failure)),
            };
            // Ignore a failed send: the caller has stopped waiting.
            let _ = sender.send(result);
            command
        };
        let answer =
            replicas.replicate(replica, request, Some(Box::new(procedure)), attempt, demand, call).await?;
        // There is no result if the procedure has not run.
        let result = planned.try_recv().ok().transpose().map_err(|failure| self.evaluation_error(failure))?;
        match (kv::decode_response(&answer), result) {
            (Ok(kv::Response::Decided(_) | kv::Response::Done), Some(result)) => Ok(Ran::Now(result)),
            (_, Some(result)) if injected!(EmptyEntryLeftOut) => Ok(Ran::Now(result)),
            (Ok(kv::Response::Decided(reply)), None) => Ok(Ran::Before(reply)),
            (other, _) => Err(replicas.refusal(partition, other, [].iter())),
        }
    }

    fn evaluation_error(&self, failure: Failure) -> Error {
        let Participant { replicas, partition, .. } = *self;
        match failure {
            Failure::Unreadable(error) => replicas.read_error(partition, &error),
            Failure::Rejected(error) if error.reason == Reason::Moved => {
                replicas.view.moved_error(partition, [].iter())
            }
            Failure::Rejected(error) => error,
        }
    }

    /// Calls `run` with the small read limit, and with the large one if `txn` needs it. `call` is for the work budget.
    async fn within_read_limit<T, F: Future<Output = Result<T>>>(
        &self,
        txn: &Arc<Txn>,
        call: &Call,
        run: impl Fn(ReadLimit, Footprint) -> F,
    ) -> Result<T> {
        let Participant { replicas, ref replica, .. } = *self;
        let run = &run;
        let run = |read_limit| sharing_if_possible(txn, move |footprint| run(read_limit, footprint));
        let charge = replicas.charge_txn(replica, txn, call).await?;
        let result = run(ReadLimit::Small).await;
        charge.settle(&result);
        if !result.as_ref().is_err_and(kv::txn::exceeds_read_limit) {
            return result;
        }

        Box::pin(self.rehearse(txn.clone(), call)).await?;
        let charge = replicas.charge_large_txn(replica, txn, call).await?;
        let result = run(ReadLimit::Large).await;
        charge.settle(&result);
        result
    }

    /// Evaluates a transaction without an effect, where it holds up no write. fjall then knows which deleted keys the next
    /// scans can jump over. With sled, they are tombstones until the next checkpoint. Overwritten values also go away here.
    async fn rehearse(&self, txn: Arc<Txn>, call: &Call) -> Result<()> {
        let Participant { replicas, ref replica, .. } = *self;
        if !replicas.store.engine().recovers_prefix() {
            replicas.wants_checkpoint.store(true, Ordering::Relaxed);
        }
        // The real attempt reports any problem.
        let Ok(keyspace) = replica.group.stale() else { return Ok(()) };
        let permit = replicas.work.wait_for_turn(Kind::Scan, usize::MAX, call).await?;
        let rehearse = move || {
            drop(keyspace.drop_old_values());
            drop(kv::txn::read(&txn, &Frozen::default(), &mut Overlay::new(keyspace, None, 0), None, |_| {
                Ok(())
            }));
        };
        permit.run(rehearse).await
    }
}

impl<T> Ran<T> {
    /// Returns the result of a procedure without a request id, which is never answered from memory.
    fn now(self) -> Result<T> {
        match self {
            Ran::Now(result) => Ok(result),
            Ran::Before(_) => {
                Err(Error::new(Reason::Internal, "a step of a transaction was taken for a retry"))
            }
        }
    }
}

/// Calls `run` with the footprint of `txn`. If a shared lock [keeps a record alive](kv::txn::is_kept_alive), calls it again with one
/// that waits for all locks.
async fn sharing_if_possible<T, F: Future<Output = Result<T>>>(
    txn: &Txn,
    run: impl Fn(Footprint) -> F,
) -> Result<T> {
    let mut footprint = kv::txn::footprint(txn);
    loop {
        let is_sharing = !footprint.shared.is_empty();
        match run(footprint).await {
            Err(error) if is_sharing && kv::txn::is_kept_alive(&error) => {
                footprint =
                    Footprint { shared: Vec::new(), exclusive: txn.tags(), ..kv::txn::footprint(txn) };
            }
            result => return result,
        }
    }
}

/// Returns until when a step waits for the work budget. A user could otherwise use up its own budget to hold locks for long.
fn budget_deadline(until: Option<Instant>, deadline: Deadline) -> Deadline {
    until.map_or(deadline, |until| deadline.min(until + BUDGET_PATIENCE))
}

/// Returns the demand of a call's user.
pub(super) fn demand(call: &Call, needs: Needs) -> Demand {
    Demand { needs, user: call.user.client(), waits: Some(call.waits.clone()), ..Demand::default() }
}

/// Returns a command that has no effect at any index.
fn void_command() -> Bytes {
    kv::encode_command(&kv::Command::Decided(kv::Decided::default()))
}
