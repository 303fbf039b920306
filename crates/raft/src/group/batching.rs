//! Batches concurrent proposals, which are passed to the consensus core in one message.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::error::ClientWriteError;
use openraft::metrics::RaftMetrics;
use openraft::raft::WriteOption;
use openraft::{Raft, ServerState};
use rushkv_base::runtime;
use rushkv_base::types::ReplicaId;
use rushkv_base::waits::{Wait, Waiting, Waits};
use tokio::sync::{RwLock, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::reads::leader_claim;
use super::{ProposeError, ReadError};
use crate::clock::Stamper;
use crate::log::storage::LogStore;
use crate::requests::{Caller, Request, RequestId, Requests};
use crate::state::state_machine::{CurrentKeyspace, StateMachine};
use crate::types::{Command, TypeConfig};
use crate::{Admission, Demand, Gate, Metrics, Overlay, Procedure, Queued, Stage};

/// Maximum number of proposals that are taken from the queue together, and of a user's postponed procedures.
const PROPOSALS_PER_MESSAGE: usize = 512;

/// A queued command.
pub(super) struct Proposal {
    pub command: Bytes,
    pub procedure: Option<Procedure>,
    pub request: Option<Request>,
    pub demand: Demand,
    pub caller: Caller,
    pub deadline: Instant,
    /// Set from one check of the gate to the next, while that makes the proposal wait.
    pub lock_wait: Option<Waiting<Arc<Waits>>>,
}

impl Proposal {
    fn stage(&self) -> Stage {
        Stage::of(&self.demand.needs, self.procedure.is_some())
    }
}

/// A lock that lets a leadership transfer wait for in-flight proposals. Proposals hold the read lock from the time they
/// are passed to the consensus core until they are answered. A transfer takes the write lock, so new proposals stay in
/// the queue until the transfer is over.
pub(super) type ProposalGate = Arc<RwLock<()>>;

/// Maximum time that a batch of proposals waits for the previous batch to be answered. Waiting makes the batches
/// larger, which saves resources, because every message has a high fixed cost for the core, the network and the other
/// replicas. If the previous batch takes longer, the replicas are slow or far apart, and the next batch is sent anyway.
///
/// A group with a single replica does not wait at all, because its log and state machine do their own batching.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(5);

/// A batch with this many commands does not wait for the previous one. Its fixed cost is small, and the cores would otherwise be idle
/// during each fsync.
const FULL_BATCH: usize = 96;

/// How long procedures wait for the earlier proposals to be applied. After that, the leader has probably lost its majority.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the gate is asked again about waiting proposals if no lock is released. It then refuses those that are late.
const WAITING_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Passes queued proposals to the core in batches, with one message per batch.
pub(super) struct Proposer {
    pub raft: Raft<TypeConfig, StateMachine>,
    pub log: LogStore,
    pub keyspace: CurrentKeyspace,
    pub proposal_gate: ProposalGate,
    /// Stamps the commands that depend on the time, if there are any.
    pub stamper: Option<Stamper>,
    pub gate: Option<Arc<dyn Gate>>,
    pub requests: Arc<Requests>,
    /// The last term in which this replica was the leader and had applied all entries of earlier leaders.
    pub term: u64,
    pub metrics: Metrics,
}

/// A proposal that was passed to the core.
struct Proposed {
    caller: Caller,
    request: Option<RequestId>,
}

/// The next message to the core.
#[derive(Default)]
struct Admitted {
    commands: Vec<Command>,
    proposed: Vec<Proposed>,
    /// What its procedures have written.
    overlay: Option<Overlay>,
}

impl Proposer {
    pub async fn run(mut self, mut queue: mpsc::Receiver<Proposal>) {
        let raft_metrics = self.raft.metrics();
        let mut batch = Vec::with_capacity(PROPOSALS_PER_MESSAGE);
        let mut unanswered = None;
        // Whether the last batch that went to the core takes locks. The gate sees them only once they are applied.
        let mut is_locking = false;
        // Whether all proposals in `batch` have just been told to wait.
        let mut is_stuck = false;
        while self.collect(&mut queue, &mut batch, is_stuck).await {
            is_stuck = false;
            if is_locking || batch.iter().any(|one| one.procedure.is_some()) {
                if !is_leader(&raft_metrics.borrow_watched(), self.term) {
                    unanswered = None;
                }
                if let Some(previous) = &mut unanswered
                    && timeout(DRAIN_TIMEOUT, previous).await.is_ok()
                {
                    unanswered = None;
                }
                is_locking &= unanswered.is_some();
                // Postponed and waiting proposals must not keep others in the queue.
                batch.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(PROPOSALS_PER_MESSAGE));
                let is_late =
                    |one: &mut Proposal| unanswered.is_some() && (is_locking || one.procedure.is_some());
                for late in batch.extract_if(.., is_late) {
                    let _ = late.caller.answer.send(Err(ProposeError::NotLeader { leader: None }));
                }
            }
            let in_flight = self.proposal_gate.clone().read_owned().await;
            let is_current = is_leader(&raft_metrics.borrow_watched(), self.term);
            let needs_term = self.stamper.is_some() || batch.iter().any(|one| one.request.is_some());
            if needs_term
                && !is_current
                && let Err(error) = self.start_term().await
            {
                for Proposal { caller, .. } in batch.drain(..) {
                    let _ = caller.answer.send(Err(error.clone()));
                }
                continue;
            }
            let now = Instant::now();
            let mut admitted = Admitted::default();
            self.admit_releases(&mut batch, &mut admitted, now);
            let released = admitted.overlay.as_ref().map_or(&[][..], |overlay| &overlay.released);
            let mut waiting = self.pass_gate(&mut batch, released);
            let takes_locks = batch.iter().any(|one| one.stage() == Stage::Lock);
            self.admit_all(&mut batch, &mut admitted, now);
            batch.append(&mut waiting);
            let Admitted { commands, proposed, .. } = admitted;
            if commands.is_empty() {
                is_stuck = true;
                continue;
            }
            is_locking = takes_locks;
            self.metrics.proposals_per_message.observe(commands.len() as f64);
            let (this, term) = (self.log.log().key().replica, self.term);
            let results =
                self.raft.client_write_many(commands, write_option(needs_term.then_some(term))).await;
            let (requests, propose_seconds) = (self.requests.clone(), self.metrics.propose_seconds.clone());
            let mut answering = Box::pin(async move {
                let _in_flight = in_flight;
                // After a fatal error, the stream ends before all proposals are answered. Without `fuse`, it would
                // panic when it is polled again.
                let mut results =
                    results.map(StreamExt::fuse).map_err(|fatal| ProposeError::Unknown(fatal.to_string()));
                for Proposed { caller, request } in proposed {
                    let result = match &mut results {
                        Ok(results) => match results.next().await {
                            Some(Ok(Ok(written))) => Ok(written.response.0),
                            Some(Ok(Err(error))) => Err(propose_error(error, this)),
                            Some(Err(fatal)) => Err(ProposeError::Unknown(fatal.to_string())),
                            None => Err(ProposeError::Unknown("the group has stopped".into())),
                        },
                        Err(error) => Err(error.clone()),
                    };
                    propose_seconds.observe(now.elapsed().as_secs_f64());
                    if let Some(id) = request {
                        requests.finish(id, term, &result);
                    }
                    // Ignore a failed send: the caller may have stopped waiting, but the write takes effect anyway.
                    let _ = caller.answer.send(result);
                }
            });
            let is_alone = has_one_replica(&raft_metrics.borrow_watched());
            if is_alone || !wait_for_answers(&mut answering, &mut queue, &mut batch).await {
                unanswered = Some(runtime::spawn(answering));
            }
        }
    }

    /// Adds new proposals to those that are left from the last batch. Returns false if the group has stopped.
    async fn collect(
        &self,
        queue: &mut mpsc::Receiver<Proposal>,
        batch: &mut Vec<Proposal>,
        is_stuck: bool,
    ) -> bool {
        if batch.is_empty() {
            return queue.recv_many(batch, PROPOSALS_PER_MESSAGE).await > 0;
        }
        let Some(gate) = self.gate.as_ref().filter(|_| is_stuck) else {
            batch.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(PROPOSALS_PER_MESSAGE));
            return true;
        };
        tokio::select! {
            biased;
            count = queue.recv_many(batch, PROPOSALS_PER_MESSAGE) => count > 0,
            () = gate.changed().notified() => true,
            () = sleep(WAITING_CHECK_INTERVAL) => true,
        }
    }

    /// Runs the releases before the gate decides, so that what waits for their locks can share their commit. Without anything
    /// else in the batch, they go through the gate, which may let them linger.
    fn admit_releases(&mut self, batch: &mut Vec<Proposal>, admitted: &mut Admitted, now: Instant) {
        if batch.iter().any(|one| one.stage() != Stage::Release) {
            let mut releases = Vec::from_iter(batch.extract_if(.., |one| one.stage() == Stage::Release));
            self.admit_all(&mut releases, admitted, now);
            batch.append(&mut releases);
        }
    }

    /// Leaves the proposals that may enter the log in `batch`, and returns those that have to wait for a lock.
    fn pass_gate(&self, batch: &mut Vec<Proposal>, released: &[u64]) -> Vec<Proposal> {
        batch.iter_mut().for_each(|one| one.lock_wait = None);
        let needs_gate = |one: &Proposal| {
            one.stage() == Stage::Lock || one.demand.link.is_some_and(|link| link.after.is_some())
        };
        let Some(gate) = self.gate.as_ref().filter(|gate| !gate.is_open() || batch.iter().any(needs_gate))
        else {
            return Vec::new();
        };
        batch.retain(|one| !one.caller.answer.is_closed());
        let mut queue: Vec<Queued<'_>> = batch
            .iter_mut()
            .map(|one| Queued {
                command: &one.command,
                demand: &mut one.demand,
                deadline: one.deadline,
                is_procedure: one.procedure.is_some(),
            })
            .collect();
        let admissions = gate.admit(&mut queue, released);
        let mut waiting = Vec::new();
        for (proposal, admission) in std::mem::take(batch).into_iter().zip(admissions) {
            match admission {
                Admission::Go => batch.push(proposal),
                Admission::Wait => {
                    let lock_wait =
                        proposal.demand.waits.clone().map(|waits| Waiting::new(waits, Wait::Lock));
                    waiting.push(Proposal { lock_wait, ..proposal });
                }
                Admission::Refuse(error) => drop(proposal.caller.answer.send(Err(error))),
            }
        }
        waiting
    }

    /// Moves proposals into the message for the core. Procedures that would take too long stay in `batch`.
    fn admit_all(&mut self, batch: &mut Vec<Proposal>, admitted: &mut Admitted, now: Instant) {
        batch.sort_by_key(|one| (one.stage(), one.demand.link.map(|link| link.turn)));
        let Admitted { commands, proposed, overlay } = admitted;
        commands.reserve(batch.len());
        proposed.reserve(batch.len());
        let mut postponed = Vec::new();
        let mut postponed_by_user = BTreeMap::new();
        for mut proposal in batch.drain(..) {
            if proposal.procedure.is_some() && overlay.as_ref().is_some_and(Overlay::is_full) {
                let count = postponed_by_user.entry(proposal.demand.user).or_insert(0);
                *count += 1;
                match *count <= PROPOSALS_PER_MESSAGE {
                    true => postponed.push(proposal),
                    false => drop(proposal.caller.answer.send(Err(ProposeError::Overloaded))),
                }
                continue;
            }
            let procedure = proposal.procedure.take();
            let Some((mut command, proposal)) = self.admit(proposal, now) else { continue };
            if let Some(procedure) = procedure {
                // Read the index before the records. If they are newer, the entry ends up at a later index.
                let applied = self.requests.applied();
                let overlay = overlay.get_or_insert_with(|| Overlay::new(self.keyspace.get(), None, applied));
                overlay.term = self.term;
                command.bytes = overlay.run(procedure, command.stamp.unwrap_or(0));
            }
            commands.push(command);
            proposed.push(proposal);
        }
        batch.append(&mut postponed);
    }

    /// Returns the command for the core, or `None` if there is nothing to propose.
    fn admit(&mut self, proposal: Proposal, now: Instant) -> Option<(Command, Proposed)> {
        let Proposal { command: bytes, request, mut caller, deadline, .. } = proposal;
        if deadline <= now {
            // Ignore a failed send: the caller may have stopped waiting, and the command was not submitted.
            let _ = caller.answer.send(Err(ProposeError::DeadlineBefore));
            return None;
        }
        if caller.answer.is_closed() {
            return None;
        }
        if let Some(request) = request {
            caller = self.requests.admit(request, &bytes, self.term, caller)?;
        }
        let stamp = self.stamper.as_mut().and_then(|stamper| stamper.stamp(&bytes, now));
        let request = request.map(|request| request.id);
        Some((Command { stamp, request, bytes }, Proposed { caller, request }))
    }

    /// Starts a new term with this replica as the leader. Waits until all entries from earlier leaders have been
    /// applied, because those entries may carry newer stamps or contain the same requests.
    async fn start_term(&mut self) -> Result<(), ProposeError> {
        match leader_claim(&self.raft, &self.log).await {
            Ok(claim) => {
                self.term = claim.vote.leader_id.term;
                self.stamper.iter_mut().for_each(Stamper::start_term);
                Ok(())
            }
            Err(ReadError::NotLeader { leader }) => Err(ProposeError::NotLeader { leader }),
            Err(_) => Err(ProposeError::NotLeader { leader: None }),
        }
    }
}

/// Collects the next batch while the last one is answered. Returns false if the next one should not wait for that any longer.
async fn wait_for_answers(
    answering: &mut (impl Future<Output = ()> + Unpin),
    queue: &mut mpsc::Receiver<Proposal>,
    next: &mut Vec<Proposal>,
) -> bool {
    let fill = async {
        // Procedures and what waits for a lock can only go after the answers.
        let mut is_plain = next.is_empty();
        while is_plain && next.len() < FULL_BATCH {
            let known = next.len();
            is_plain = queue.recv_many(next, PROPOSALS_PER_MESSAGE).await > 0
                && next[known..].iter().all(|one| one.procedure.is_none());
        }
        if !is_plain {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        () = answering => true,
        () = fill => false,
        () = sleep(BATCH_DELAY_MAX) => false,
    }
}

/// Makes the core reject commands unless this replica still leads in the term in which it checked them (invariant 14).
///
/// A leader can be deposed and elected again between its checks and the append. By then, a stamp may be older than those
/// of earlier entries, a command without a stamp may need one, and another leader may have carried out the same request.
pub(crate) fn write_option(checked_in: Option<u64>) -> WriteOption<TypeConfig> {
    checked_in.map_or_else(WriteOption::default, WriteOption::expect_leader)
}

fn is_leader(metrics: &RaftMetrics<TypeConfig>, term: u64) -> bool {
    metrics.state == ServerState::Leader && metrics.current_term == term
}

/// Returns whether the group has only one member, including learners. In that case, proposals need no replication.
fn has_one_replica(metrics: &RaftMetrics<TypeConfig>) -> bool {
    metrics.membership_config.membership().nodes().count() == 1
}

/// Converts a write error from openraft. Only a write that was rejected before the append is guaranteed to have no
/// effect (invariant 10).
fn propose_error(error: ClientWriteError<TypeConfig>, this: ReplicaId) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader {
            leader: forward.leader_id.map(ReplicaId).filter(|leader| *leader != this),
        },
        ClientWriteError::LogEntryDiscarded(_) => ProposeError::Unknown("the leader has changed".into()),
        other => ProposeError::Unknown(other.to_string()),
    }
}
