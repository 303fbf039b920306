//! Runs one replica of a Raft group: handles its proposals, and starts and stops the replica.
//!
//! Concurrent proposals are passed to the consensus core in one message, and concurrent reads share one leadership
//! confirmation. Queues are bounded. If a queue is full, a new request is rejected before it has any effect.

pub(super) mod batching;
pub(crate) mod condition;
mod contradiction;
pub(super) mod creation;
pub(super) mod destroy;
mod election;
mod follower_reads;
pub(super) mod inbound;
pub(super) mod membership;
pub(super) mod read_index;
mod reads;
mod rounds;
pub(super) mod startup;
pub(super) mod status;
pub(super) mod suspect;
mod views;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::error::RaftError;
use parking_lot::Mutex;
use rushkv_base::corruption::Corruption;
use rushkv_base::fair_limit::FairLimit;
use rushkv_base::limits::{GROUP_PENDING_BYTES_MAX, PROPOSAL_BYTES_MIN};
use rushkv_base::runtime;
use rushkv_base::types::{GroupId, LogId, LogKey, NodeId, ReplicaId};
use rushkv_storage::wal;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::clock::Stamper;
use super::doubt::survey::Surveyor;
use super::network::snapshot_receive;
use super::requests::{Caller, Recalled, Request, Requests};
use super::types::{TypeConfig, log_id};
use super::{Demand, Metrics, Procedure};
use crate::log::retention::{Follower, PurgeInput, Retention};
use crate::log::storage::LogStore;
use crate::network::carrier::Carrier;
use crate::network::client::Peers;
use crate::network::snapshot_send::{Outgoing, Transfer};
use crate::state::keyspace::Keyspace;
use crate::state::machine::{AnyMachine, Machine};
use crate::state::progress::Progress;
use crate::state::replica_store::{CommitRecord, Store};
use crate::state::state_machine::{CurrentKeyspace, Damage, Failure, MachineLifetime, StateMachine};
use batching::{Proposal, ProposalGate, Proposer};
use condition::{Condition, Log, Records, Vote};
use election::{config, count_elections};
use follower_reads::Following;
use inbound::{APPEND_BYTES_MAX, CONTROLS_MAX};
pub use reads::ReadError;
use rounds::Rounds;
use startup::OpenedReplica;
use status::{Election, LastContact, Role};
use suspect::Suspicion;

/// Why a proposal failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The command was not appended, because another replica is the leader or there is no leader.
    #[error("{}", describe_leader(.leader))]
    NotLeader { leader: Option<ReplicaId> },
    /// The command was not appended, because this replica is quarantined.
    #[error("this replica is quarantined: {0}")]
    Damaged(String),
    /// The command was not appended, because its user's share of the queue is full.
    #[error("too many pending proposals")]
    Overloaded,
    /// The command was not appended, because its deadline passed while it was in the queue.
    #[error("the deadline passed while the proposal was queued")]
    DeadlineBefore,
    /// The command was not appended, because this replica no longer knows whether an earlier attempt at the same
    /// request took effect. `applied` is the index of the last entry that this replica has applied.
    #[error("an earlier attempt may have taken effect")]
    Forgotten { applied: u64 },
    /// The command was not appended, because a different command had the same request id.
    #[error("another write had the same request id")]
    Reused,
    /// The command was not appended, because the [gate](super::Gate) did not let it through in time.
    #[error("{0}")]
    Locked(String),
    /// The command may already be committed, or may still be committed later.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
}

fn describe_leader(leader: &Option<ReplicaId>) -> String {
    match leader {
        Some(leader) => format!("this replica is not the leader; {leader} is"),
        None => "this replica is not the leader, and the leader is unknown".to_string(),
    }
}

/// A handle to one replica of a group. Clones refer to the same replica.
#[derive(Clone)]
pub struct Group {
    pub(super) key: LogKey,
    pub(super) raft: Raft<TypeConfig, StateMachine>,
    pub(super) metrics: Metrics,
    pub(super) keyspace: CurrentKeyspace,
    damage: Damage,
    failure: Failure,
    suspicion: Arc<Suspicion>,
    machine_lifetime: MachineLifetime,
    proposals: mpsc::Sender<Proposal>,
    requests: Arc<Requests>,
    pub(super) proposal_gate: ProposalGate,
    /// Limits the total size of unanswered proposals.
    proposal_bytes: Arc<FairLimit>,
    progress: Progress,
    confirmations: Rounds<()>,
    following: Arc<Following>,
    /// Limits the total size of incoming appends that are waiting for the consensus core.
    pub(super) appends: Arc<Semaphore>,
    /// Limits the number of other incoming messages that are waiting for the consensus core.
    pub(super) controls: Arc<Semaphore>,
    pub(super) snapshots: mpsc::Sender<snapshot_receive::Part>,
    pub(super) last_contact: LastContact,
    election: Election,
    /// The task of the surveys ends with the last handle.
    _surveys: mpsc::Sender<()>,
    pub(super) committed: CommitRecord,
    pub(super) outgoing: Outgoing,
    pub(super) log: wal::Log,
    pub(super) log_store: LogStore,
    purge_state: Arc<PurgeState>,
    pub(super) store: Arc<Store>,
}

/// State that determines how much of the log is kept after a checkpoint.
#[derive(Debug)]
pub(super) struct PurgeState {
    /// Index of the last log entry at the time of the last checkpoint.
    last: AtomicU64,
    /// See [`PurgeInput::snapshot_log_bytes`].
    snapshot_log_bytes: AtomicU64,
    pub(super) retention: Mutex<Retention>,
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").field("key", &self.key).finish_non_exhaustive()
    }
}

/// Why a replica could not be started, or why an operation on it failed.
#[derive(Debug, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct OpenError {
    pub key: LogKey,
    pub problem: String,
    /// True if the data is intact but was written by a newer version of the program.
    pub is_unsupported: bool,
}

impl OpenError {
    pub(crate) fn new(key: LogKey, problem: impl fmt::Display) -> OpenError {
        OpenError { key, problem: problem.to_string(), is_unsupported: false }
    }
}

impl Group {
    /// Starts a replica from its log and its stored state. If neither exists, creates an empty replica. The replica
    /// sends messages to the other replicas through `carrier`, and receives messages through [`Group::receive`].
    pub async fn open(
        key: LogKey,
        store: Arc<Store>,
        log: wal::Log,
        machine: impl Machine,
        metrics: &Metrics,
        carrier: Arc<dyn Carrier>,
    ) -> Result<Group, OpenError> {
        Group::start_boxed(key, store, log, AnyMachine::new(machine), metrics, carrier).await
    }

    /// An async function is compiled in each crate that awaits it. With the box, openraft's core is compiled only here.
    fn start_boxed(
        key: LogKey,
        store: Arc<Store>,
        log: wal::Log,
        machine: AnyMachine,
        metrics: &Metrics,
        carrier: Arc<dyn Carrier>,
    ) -> BoxFuture<'_, Result<Group, OpenError>> {
        Box::pin(Group::start(key, store, log, machine, metrics, carrier))
    }

    async fn start(
        key: LogKey,
        store: Arc<Store>,
        log: wal::Log,
        machine: AnyMachine,
        metrics: &Metrics,
        carrier: Arc<dyn Carrier>,
    ) -> Result<Group, OpenError> {
        let open_error = |problem: String| OpenError::new(key, problem);
        let group_store = store.clone();
        let stamper = machine.machine.clock().map(|clock| Stamper::new(clock, machine.needs_time));
        let gate = machine.machine.gate();
        let verify = machine.verify;
        let OpenedReplica { log_store, state_machine } =
            startup::start(key, store.clone(), log.clone(), machine, metrics).await?;
        startup::check_log_end(key, &group_store, &log)?;
        let keyspace = state_machine.current_keyspace();
        let suspicion = group_store.suspicion(key).map_err(|error| open_error(error.to_string()))?;
        let suspicion = Suspicion::restore(keyspace.get().id(), suspicion);
        let (damage, failure) = (state_machine.damage(), state_machine.failure());
        let (machine_lifetime, committed) = (state_machine.lifetime(), state_machine.commit_record());
        let requests = state_machine.requests();
        let progress = state_machine.progress();
        let doubts = store.doubts().clone();
        let config = config(key).validate().map_err(|error| open_error(error.to_string()))?;
        let outgoing = Outgoing::default();
        let peers = Peers::new(key, carrier.clone(), metrics.clone(), outgoing.clone(), doubts.clone());
        let raft = Raft::build(key.replica.0, Arc::new(config), peers, log_store.clone(), state_machine)
            .await
            .map_err(|error| open_error(error.to_string()))?;

        // There is room for all that the users and the node can reserve.
        let (proposals, queue) = mpsc::channel(2 * GROUP_PENDING_BYTES_MAX / PROPOSAL_BYTES_MIN);
        let proposal_gate = ProposalGate::default();
        let proposer = Proposer {
            raft: raft.clone(),
            log: log_store.clone(),
            proposal_gate: proposal_gate.clone(),
            keyspace: keyspace.clone(),
            stamper,
            gate,
            requests: requests.clone(),
            term: 0,
            metrics: metrics.clone(),
        };
        runtime::spawn(proposer.run(queue));
        let (confirmations, rounds) = Rounds::new(metrics.readers_per_round.clone());
        runtime::spawn(reads::confirm_all(
            raft.clone(),
            rounds,
            log_store.clone(),
            carrier.clone(),
            metrics.clone(),
        ));
        let following = Following::start(log_store.clone(), carrier.clone(), metrics);
        let last_contact = LastContact::default();
        let (surveys, handles) = mpsc::channel(1);
        let surveyor = Surveyor {
            key,
            raft: raft.clone(),
            log: log_store.clone(),
            carrier,
            doubts,
            last_contact: last_contact.clone(),
        };
        let (snapshots, parts) = mpsc::channel(snapshot_receive::QUEUE_MAX);
        let receiver = snapshot_receive::Receiver {
            key,
            raft: raft.clone(),
            store,
            verify,
            failure: failure.clone(),
            metrics: metrics.clone(),
        };
        runtime::spawn(receiver.run(parts));
        let group = Group {
            key,
            raft,
            metrics: metrics.clone(),
            keyspace,
            damage,
            failure,
            suspicion,
            machine_lifetime,
            proposals,
            requests,
            proposal_gate,
            proposal_bytes: FairLimit::new(GROUP_PENDING_BYTES_MAX),
            progress,
            confirmations,
            following,
            appends: Arc::new(Semaphore::new(APPEND_BYTES_MAX)),
            controls: Arc::new(Semaphore::new(CONTROLS_MAX)),
            snapshots,
            last_contact,
            election: Election::default(),
            _surveys: surveys,
            committed,
            outgoing,
            log,
            log_store,
            purge_state: Arc::new(PurgeState {
                last: AtomicU64::new(0),
                snapshot_log_bytes: AtomicU64::new(0),
                retention: Mutex::new(Retention::DEFAULT),
            }),
            store: group_store,
        };
        runtime::spawn(count_elections(group.changes(), metrics.elections_won.clone()));
        // A sole voter elects itself as soon as it runs. That of group 0 waits for `elect_if_alone`, because its node can only
        // ask whether it is outdated once this replica is open.
        let waits_for_node = key.group == GroupId::META && group.is_last_copy();
        group.raft.runtime_config().elect(group.may_lead() && !waits_for_node);
        runtime::spawn(surveyor.run(handles));
        match group.condition().stop_reason() {
            Some(why) => tracing::error!(%key, why, "replica is quarantined and stays stopped"),
            None => group.raft.run(),
        }
        Ok(group)
    }

    /// Returns whether both handles refer to the same running replica, and not just to replicas with the same key.
    pub fn is_same(&self, other: &Group) -> bool {
        Arc::ptr_eq(&self.purge_state, &other.purge_state)
    }

    pub fn key(&self) -> LogKey {
        self.key
    }

    /// Returns how far this replica is trusted. While it is, this takes no lock.
    pub fn condition(&self) -> Condition {
        let records = match self.damage.get() {
            Some(corruption) => Records::Quarantined(corruption.clone()),
            None => {
                self.suspicion.reason(|| self.keyspace.get().id()).map_or(Records::Intact, Records::Suspect)
            }
        };
        let log = self.store.doubts().log(self.key);
        let is_distrusted = records != Records::Intact || log != Log::Trusted;
        Condition { records, log, is_last_copy: is_distrusted && self.is_last_copy() }
    }

    /// Returns whether this replica has ever been part of a group.
    pub async fn is_initialized(&self) -> Result<bool, OpenError> {
        let initialized = self.raft.is_initialized().await;
        initialized.map_err(|error| self.failed(&error))
    }

    /// Initializes a new group with `voters` as its first members. Only these voters may call this, and all of them
    /// must pass the same list (invariant 8). Repeated calls have no effect.
    pub async fn initialize(&self, voters: &[ReplicaId]) -> Result<(), OpenError> {
        let members: std::collections::BTreeMap<u64, ()> = voters.iter().map(|id| (id.0, ())).collect();
        match self.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(openraft::error::InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    fn may_lead(&self) -> bool {
        match self.condition().may_vote() {
            Vote::Freely => true,
            Vote::AboveFloor => self.store.doubts().may_lead(&self.log),
            Vote::Never => false,
        }
    }

    /// Replicates a command. Returns the state machine's reply once a majority has stored the command durably and this
    /// replica has applied it. Dropping the future does not cancel the command.
    pub async fn propose(&self, command: Bytes, deadline: Instant) -> Result<Bytes, ProposeError> {
        self.propose_request(command, None, None, Demand::default(), deadline).await
    }

    /// Replicates a command like [`Group::propose`]. If an earlier attempt at the same request took effect, returns its
    /// reply instead. If there is a procedure, its result is replicated, and `command` only describes the request.
    pub async fn propose_request(
        &self,
        command: Bytes,
        procedure: Option<Procedure>,
        request: Option<Request>,
        demand: Demand,
        deadline: Instant,
    ) -> Result<Bytes, ProposeError> {
        if !self.may_lead() {
            let stopped = self.condition().stop_reason().map(|why| ProposeError::Damaged(why.to_string()));
            return Err(stopped.unwrap_or(ProposeError::NotLeader { leader: None }));
        }
        let bytes = command.len().max(PROPOSAL_BYTES_MIN);
        let reservation = self.proposal_bytes.reserve(demand.user, bytes).ok_or(ProposeError::Overloaded)?;
        let (answer, answered) = oneshot::channel();
        let caller = Caller { answer, _reservation: reservation };
        let proposal = Proposal { command, procedure, request, demand, caller, deadline, lock_wait: None };
        // This only fails if the group has stopped.
        self.proposals.try_send(proposal).map_err(|_| ProposeError::NotLeader { leader: None })?;
        match timeout_at(deadline, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(ProposeError::Unknown("the group has stopped".into())),
            Err(_) => Err(ProposeError::Unknown("no response before the deadline".into())),
        }
    }

    /// Looks up a request that can only have taken effect up to the entry `end`.
    pub fn recall(&self, request: Request, command: &[u8], end: u64) -> Recalled {
        self.requests.recall(request, command, end)
    }

    /// Waits until every proposal to this replica has been answered, or until the deadline. After a leadership
    /// transfer, the old leader can answer its proposals only once the new leader reports them as committed.
    pub async fn wait_for_proposals(&self, deadline: Instant) {
        // Every unanswered proposal holds a part of the limit.
        while !self.proposal_bytes.is_unused() && Instant::now() < deadline {
            sleep(ANSWERED_CHECK_INTERVAL).await;
        }
    }

    /// Returns whether this replica is the only voter. No other one is then certain to have all its records.
    pub fn is_last_copy(&self) -> bool {
        self.store.is_only_voter(self.key)
    }

    /// Purges the log up to `upto`, except for entries that other replicas still need. Call this after a checkpoint
    /// that covers all entries up to `upto`. At most `lagging_entries_max` entries are kept for lagging followers, and
    /// fewer if disk space is low.
    pub async fn checkpointed(
        &self,
        upto: LogId,
        is_disk_low: bool,
        lagging_entries_max: u64,
    ) -> Result<(), OpenError> {
        if self.condition().is_stopped() {
            // Keep the log of a quarantined replica, because it may be needed to recover data.
            return Ok(());
        }
        self.raft
            .with_state_machine(move |machine| Box::pin(std::future::ready(machine.checkpointed(upto.index))))
            .await
            .map_err(|error| self.failed(&error))?
            .map_err(|error| self.failed(&error))?;
        // openraft purges only entries that are covered by a snapshot, so take one first. This is cheap, because a
        // snapshot is only a view of the current state.
        self.raft.trigger().snapshot().await.map_err(|error| self.failed(&error))?;
        self.raft
            .wait(Some(SNAPSHOT_RECORD_TIMEOUT))
            .metrics(|metrics| metrics.snapshot.as_ref().map(log_id) >= Some(upto), "snapshot recorded")
            .await
            .map_err(|error| self.failed(&error))?;
        match self.purge_to(upto.index, is_disk_low, lagging_entries_max) {
            Some(upto) => self.raft.trigger().purge_log(upto).await.map_err(|error| self.failed(&error)),
            None => Ok(()),
        }
    }

    /// Allows later purges to keep up to `bytes` of the log for a replica that is receiving a snapshot. If the log grew
    /// larger than the snapshot itself, the replica would never catch up.
    pub fn set_snapshot_log_bytes(&self, bytes: u64) {
        self.purge_state.snapshot_log_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns how many log entries the slowest follower is missing, or 0 if this replica is not the leader. For a
    /// follower that is receiving a snapshot, only the entries after the snapshot count.
    pub fn lagging_entries(&self) -> u64 {
        let status = self.status();
        let purged = status.purged.map_or(0, |purged| purged.index);
        let lacking = status.matched.iter().map(|(replica, matched)| {
            let has = self.outgoing.index(*replica).unwrap_or(0).max(*matched).max(purged);
            status.last_index.saturating_sub(has)
        });
        lacking.max().unwrap_or(0)
    }

    /// Returns the progress of the snapshot that this replica is sending to `to`, including the error if the last
    /// attempt failed.
    pub fn transfer(&self, to: ReplicaId) -> Option<Transfer> {
        self.outgoing.transfer(to)
    }

    /// Returns the index up to which the log can be purged, or `None` if there is nothing to purge.
    fn purge_to(&self, upto: u64, is_disk_low: bool, lagging_entries_max: u64) -> Option<u64> {
        let status = self.status();
        let followers = status.matched.iter().map(|(replica, matched)| Follower {
            replica: *replica,
            matched: *matched,
            snapshot: self.outgoing.index(*replica),
        });
        let input = PurgeInput {
            upto,
            alone: status.voters == [self.key.replica] && status.learners.is_empty(),
            idle: self.purge_state.last.swap(status.last_index, Ordering::Relaxed) == status.last_index,
            first_for_lagging: (status.last_index + 1).saturating_sub(lagging_entries_max),
            snapshot_log_bytes: self.purge_state.snapshot_log_bytes.load(Ordering::Relaxed),
            followers: (status.role == Role::Leader).then(|| followers.collect()),
        };
        let mut retention = *self.purge_state.retention.lock();
        if is_disk_low {
            retention = retention.on_low_disk();
        }
        let upto = retention.purge_to(&input, |bytes| self.log.tail_index(bytes));
        let purged = self.log.purged().map(|purged| purged.index);
        upto.filter(|upto| Some(*upto) > purged)
    }

    /// Returns whether `keyspace` is still this replica's current keyspace. Installing a snapshot replaces the current keyspace.
    pub fn holds(&self, keyspace: &Keyspace) -> bool {
        self.keyspace.get().id() == keyspace.id()
    }

    /// Quarantines this replica durably and stops it. The replica then no longer responds to messages (invariant 15).
    /// If this returns an error, the process must exit.
    pub async fn quarantine(&self, why: String) -> Result<(), OpenError> {
        let (store, key, reason) = (self.store.clone(), self.key, why.clone());
        runtime::try_blocking(move || store.mark_damaged(key, &reason))
            .await
            .map_err(|error| OpenError::new(key, error))?;
        self.damage.get_or_init(|| Corruption::decode(&why));
        self.shutdown().await;
        Ok(())
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn set_retention(&self, retention: Retention) {
        *self.purge_state.retention.lock() = retention;
    }

    /// Converts an error from openraft. If the state machine has failed, returns the state machine's error instead,
    /// because it is the actual cause.
    fn failed(&self, openraft_error: &dyn fmt::Display) -> OpenError {
        match self.failure.get() {
            Some(failure) => OpenError::new(self.key, failure),
            None => OpenError::new(self.key, openraft_error),
        }
    }

    /// Waits until the group has stopped, and returns the reason. If its [`Condition`] has stopped it,
    /// the process can continue. Otherwise, it must exit.
    pub async fn stopped(&self) -> String {
        self.core_failure().await.to_string()
    }

    async fn core_failure(&self) -> OpenError {
        let error = |problem: String| OpenError::new(self.key, problem);
        let mut metrics = self.raft.metrics();
        loop {
            if let Some(why) = self.condition().stop_reason() {
                return error(format!("the replica is quarantined: {why}"));
            }
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return self.failed(fatal);
            }
            if metrics.changed().await.is_err() {
                return error("the consensus core has stopped".into());
            }
            if metrics.borrow_watched().running_state.is_ok() {
                sleep(FAILURE_CHECK_PAUSE).await;
            }
        }
    }

    /// Checks that the consensus core still processes messages.
    pub async fn probe(&self) -> Result<(), OpenError> {
        if self.condition().is_stopped() {
            return Ok(());
        }
        tokio::select! {
            biased;
            passed = self.raft.with_raft_state(|_| ()) => passed.map_err(|error| self.failed(&error)),
            // Watch for failures as well, because a core that is stopping may never respond.
            failure = self.core_failure() => Err(failure),
        }
    }

    /// Immediately retries replication to the replicas on `node`, if this replica is the leader. Call this when the
    /// node becomes reachable again. Otherwise, the next attempt has to wait for the backoff delay.
    pub async fn resume_replication(&self, node: NodeId) {
        let status = self.status();
        if status.role != Role::Leader {
            return;
        }
        let its = status.members().filter(|replica| replica.node() == node);
        let its: Vec<u64> = its.map(|replica| replica.0).collect();
        if its.is_empty() {
            // Return early, because openraft would interpret an empty list as all replicas.
            return;
        }
        if let Err(error) = self.raft.trigger().reset_backoff(its).await {
            tracing::debug!(key = %self.key, %error, "can't resume replication: the group has stopped");
        }
    }

    /// Stops the replica. Once this returns, the replica no longer changes any data. Requests that were in flight may
    /// or may not have taken effect.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.try_shutdown().await {
            tracing::error!(key = %self.key, %error, "consensus core did not stop cleanly");
        }
        self.machine_lifetime.clone().ended().await;
    }
}

/// How long to wait for openraft to record a snapshot. This needs no I/O, but may have to wait for an apply that is
/// blocked in the storage engine. The timeout therefore exceeds the stall limit for engine writes, after which the
/// process is terminated (`crates/storage/src/stall_detection.rs`).
const SNAPSHOT_RECORD_TIMEOUT: Duration = Duration::from_mins(11);

/// The core publishes its metrics in each turn. Without this pause, the tasks that wait for its failure would run as often.
const FAILURE_CHECK_PAUSE: Duration = Duration::from_millis(20);

/// Interval at which [`Group::wait_for_proposals`] checks for unanswered proposals. The interval is short because a
/// shutdown has to wait for these proposals.
const ANSWERED_CHECK_INTERVAL: Duration = Duration::from_millis(2);
