//! Runs a whole cluster on one thread. Time, random numbers, disks, tasks and the network are simulated.
//!
//! The nodes run the production code from the log up to the router, and the loops that open, move and heal replicas. A
//! seed determines every event of a run, so that failures can be replayed. `docs/decisions/tests.md` explains
//! the design and its limits.
//!
//! ```text
//! clients ──▶ Router ──▶ Replicas ──▶ network ──▶ Router or Replicas of another node
//!                         │  wal, store       faults: crash, power loss, partition, stall, slow disk
//!                       disk, engine          operator: join, leave
//! every message, apply, acknowledgement ──▶ invariants          requests and responses ──▶ history
//! ```

mod invariants;
mod scenarios;
mod store_history;
mod tests;
mod world;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, LocalBoxFuture, join, join_all};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::history::{self, Operation};
use crate::kv;
use crate::raft::{self, Class, Group, Inbox as _, Keyspace, Role, Route};
use crate::runtime::{self, InjectedBug};
use crate::types::{GroupId, LogKey, NodeId, PartitionId};
use invariants::Invariants;
use scenarios::{healing, locks};
use world::client::{self, Client};
use world::executor::Executor;
use world::host::{Host, Meta, Process};
use world::network::Network;
use world::rng::Rng;
use world::trace::{Event, Trace, hash_of};
use world::{faults, operator};

const CLUSTER_ID: &str = "simulated";
const INITIAL_NODES: u32 = 4;
const PARTITIONS: u32 = 2;
const REPLICAS: u32 = 3;
const CLIENTS: u32 = 5;
const CALLS: u64 = 1000;
const DURATION: Duration = Duration::from_secs(60);

/// After the last fault, all replicas must match the desired state and have applied all entries within this time.
const CONVERGES_WITHIN: Duration = Duration::from_secs(60);

/// Budget per key for the linearizability check, which is far more than a history of this length needs.
const SEARCH_BUDGET: u64 = 20_000_000;

/// The state of one run, which depends only on the seed.
struct Simulation {
    executor: Executor,
    network: Network,
    nodes: RefCell<BTreeMap<NodeId, Host>>,
    invariants: RefCell<Invariants>,
    history: RefCell<BTreeMap<String, Vec<Operation>>>,
    trace: Trace,
    disk_rng: Rng,
    /// The source of openraft's random numbers.
    raft_rng: Rng,
    /// Decides when clocks stop.
    clock_rng: Rng,
    injected_bug: Option<InjectedBug>,
    crash_trigger: Cell<Option<CrashTrigger>>,
    faults: Cell<u64>,
    /// Number of nodes that have joined or left the cluster.
    changes: Cell<u64>,
    /// Number of calls of clients that a leader has executed for another node.
    forwarded: Cell<u64>,
    /// Number of pages that scans have returned.
    pages: Cell<u64>,
    /// While this is false, nodes that start wait with their healing loop, so no moves start.
    is_healing: watch::Sender<bool>,
    snapshots: Cell<u64>,
    /// The number of partitions at the end.
    partitions: Cell<u32>,
    /// Whether the scenario has falsified the copy of a split. Otherwise, a mismatch is a violation.
    expects_mismatch: Cell<bool>,
    /// Whether a majority has forgotten a write. Otherwise, a contradicted replica is a violation.
    expects_contradiction: Cell<bool>,
    started: Instant,
    /// The latest time in the history.
    last_ns: Cell<u64>,
}

thread_local! {
    static SIMULATION: RefCell<Option<Rc<Simulation>>> = const { RefCell::new(None) };
}

/// Returns the simulation that is running on this thread.
fn sim() -> Rc<Simulation> {
    SIMULATION.with(|sim| sim.borrow().clone()).expect("no simulation runs on this thread")
}

/// The runtime that production code uses in a simulation.
struct SimulatedRuntime;

impl runtime::World for SimulatedRuntime {
    fn spawn(&self, future: BoxFuture<'static, ()>) {
        sim().executor.spawn(future);
    }

    fn random(&self) -> u64 {
        sim().raft_rng.draw()
    }

    fn unix_ms(&self) -> u64 {
        sim().started.elapsed().as_millis() as u64
    }

    fn paced(&self, duration: Duration) -> Duration {
        duration * sim().clock_percent() / 100
    }

    fn measured(&self, duration: Duration) -> Duration {
        if sim().is_clock_stopped() { Duration::ZERO } else { duration * 100 / sim().clock_percent() }
    }

    fn is_injected(&self, bug: InjectedBug) -> bool {
        sim().is_injected(bug)
    }
}

/// The event that makes a node crash. The crash happens before any further fsync completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CrashTrigger {
    /// The node grants a vote.
    Vote,
    /// The node sends entries.
    Entries,
    /// The node acknowledges entries.
    Append,
    /// The node acknowledges a part of a snapshot.
    Snapshot,
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    hash: u64,
    events: u64,
    operations: usize,
    unknown: usize,
    faults: u64,
    changes: u64,
    forwarded: u64,
    pages: u64,
    leaders: usize,
    snapshots: u64,
    /// Number of times that the records of two replicas were compared after both had applied the same entry.
    compared: u64,
}

/// Runs the simulation with a seed.
///
/// # Panics
/// Panics if an invariant is violated.
fn run(seed: u64, injected_bug: Option<InjectedBug>, verbose: bool) -> Summary {
    simulate(seed, injected_bug, verbose, run_scenario(seed))
}

/// Runs a scenario in a new simulation.
fn simulate<T: 'static>(
    seed: u64,
    injected_bug: Option<InjectedBug>,
    verbose: bool,
    scenario: impl Future<Output = T> + 'static,
) -> T {
    let tokio =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let started = {
        let _inside = tokio.enter();
        Instant::now()
    };
    let sim = Rc::new(Simulation {
        executor: Executor::new(Rng::new(seed, "executor")),
        network: Network::new(Rng::new(seed, "network")),
        nodes: RefCell::default(),
        invariants: RefCell::default(),
        history: RefCell::default(),
        trace: Trace::new(verbose),
        disk_rng: Rng::new(seed, "disk"),
        raft_rng: Rng::new(seed, "raft"),
        clock_rng: Rng::new(seed, "clock"),
        injected_bug,
        crash_trigger: Cell::new(None),
        faults: Cell::new(0),
        changes: Cell::new(0),
        forwarded: Cell::new(0),
        pages: Cell::new(0),
        is_healing: watch::Sender::new(true),
        snapshots: Cell::new(0),
        partitions: Cell::new(PARTITIONS),
        expects_mismatch: Cell::new(false),
        expects_contradiction: Cell::new(false),
        started,
        last_ns: Cell::new(0),
    });
    let _guard = SimulationGuard::new(&sim);
    let on_turn = |id| sim.record(Event::Polled(id));
    let on_idle = |node| sim.compare_logs(node);
    tokio.block_on(sim.executor.run(scenario, on_turn, on_idle))
}

/// Removes the simulation from the thread when the run ends, even if it panics.
struct SimulationGuard {
    sim: Rc<Simulation>,
    seam: Option<runtime::WorldGuard>,
}

impl SimulationGuard {
    fn new(sim: &Rc<Simulation>) -> SimulationGuard {
        SIMULATION.with(|current| *current.borrow_mut() = Some(sim.clone()));
        SimulationGuard { sim: sim.clone(), seam: Some(runtime::enter(Rc::new(SimulatedRuntime))) }
    }
}

impl Drop for SimulationGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.sim.trace.last());
        }
        // Drop tasks and nodes while the simulation is still accessible, because their destructors use it.
        self.sim.executor.clear();
        let nodes = std::mem::take(&mut *self.sim.nodes.borrow_mut());
        drop(nodes);
        drop(self.seam.take());
        SIMULATION.with(|current| current.borrow_mut().take());
    }
}

/// Runs the scenario, which is the same for every seed.
async fn run_scenario(seed: u64) -> Summary {
    let rng = Rng::new(seed, "play");
    let sim = sim();
    // Whether the engine recovers a prefix of its writes after a crash, like fjall, or any subset, like sled.
    let recovers_prefix = rng.chance(50);
    healing::start_nodes(INITIAL_NODES, recovers_prefix, Duration::ZERO).await;
    let end = Instant::now() + DURATION;
    sim.spawn_outside(faults::run(Rng::new(seed, "faults"), end - Duration::from_secs(5)));
    sim.spawn_outside(operator::run(Rng::new(seed, "operator"), recovers_prefix));
    let clients = (1..=CLIENTS).map(|number| {
        let client = Client::new(number, Rng::new(seed ^ u64::from(number) << 40, "client"));
        client.run(CALLS / u64::from(CLIENTS), end)
    });
    join(join_all(clients), locks::run(seed, end)).await;
    sleep_until(end).await;
    faults::heal();
    sim.converge().await;
    Client::new(CLIENTS + 1, Rng::new(seed, "reader")).read_all().await;
    sleep(client::REMOVED_WITHIN).await;
    sim.check_removals();
    sim.summarize()
}

impl Simulation {
    fn is_injected(&self, bug: InjectedBug) -> bool {
        self.injected_bug == Some(bug)
    }

    /// Returns the [speed](Host::clock_percent) of the clock that the current task uses.
    fn clock_percent(&self) -> u32 {
        let nodes = self.nodes.borrow();
        self.executor.current().and_then(|id| nodes.get(&id)).map_or(100, |node| node.clock_percent)
    }

    /// Returns whether the current task's clock is stopped.
    fn is_clock_stopped(&self) -> bool {
        let nodes = self.nodes.borrow();
        let until = self.executor.current().and_then(|id| nodes.get(&id)?.clock_stopped_until);
        until.is_some_and(|until| Instant::now() < until)
    }

    fn record(&self, event: Event) {
        self.trace.record(self.started.elapsed().as_millis() as u64, event);
    }

    /// Returns a strictly increasing timestamp for the history, in nanoseconds.
    fn history_ns(&self) -> u64 {
        let now = self.started.elapsed().as_nanos() as u64;
        self.last_ns.set(now.max(self.last_ns.get() + 1));
        self.last_ns.get()
    }

    fn log(&self, message: String) {
        self.record(Event::Note(message));
    }

    /// Spawns a task that does not belong to any node.
    fn spawn_outside(&self, future: impl Future<Output = ()> + 'static) {
        let future: LocalBoxFuture<'static, ()> = future.boxed_local();
        self.executor.on(None, || self.executor.spawn(future));
    }

    /// Runs `work` as a task of `node`. The result is `None` if the node is not running, or crashes first.
    fn run_on<T: 'static>(
        &self,
        node: NodeId,
        work: impl AsyncFnOnce(Process) -> T + 'static,
    ) -> LocalBoxFuture<'static, Option<T>> {
        let (sender, receiver) = oneshot::channel();
        if let Some(process) = self.process(node) {
            let task = async move { drop(sender.send(work(process).await)) };
            self.executor.on(Some(node), || self.executor.spawn(task.boxed_local()));
        }
        receiver.map(Result::ok).boxed_local()
    }

    fn start(&self, node: NodeId) {
        self.executor.on(Some(node), || {
            if let Some(node) = self.nodes.borrow_mut().get_mut(&node) {
                node.start();
            }
        });
    }

    fn crash(&self, id: NodeId, power_loss: bool) {
        let running = self.nodes.borrow_mut().get_mut(&id).and_then(|node| node.crash(power_loss));
        self.executor.kill(id, || drop(running));
        self.network.handle_crash(id);
    }

    fn receive(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> Option<BoxFuture<'static, Result<Bytes, String>>> {
        Some(self.process(route.to.node())?.replicas.receive(route, class, message))
    }

    /// Returns any node that is the leader of at least one partition.
    fn any_leader(&self) -> Option<NodeId> {
        let leads = |node: &NodeId| {
            self.data_replicas(*node).iter().any(|(_, group)| group.status().role == Role::Leader)
        };
        self.members().into_iter().find(leads)
    }

    /// Returns `None` if the node is not running.
    fn process(&self, id: NodeId) -> Option<Process> {
        Some(self.nodes.borrow().get(&id)?.running.as_ref()?.process.clone())
    }

    fn members(&self) -> Vec<NodeId> {
        let nodes = self.nodes.borrow();
        nodes.iter().filter(|(_, node)| node.is_member).map(|(id, _)| *id).collect()
    }

    fn meta(&self, id: NodeId) -> Option<Meta> {
        let member = self.process(id)?.view.local_member()?;
        Some(Meta { group: member.meta.clone(), state: member.state.clone() })
    }

    /// Returns the partition replicas on a node.
    fn data_replicas(&self, id: NodeId) -> Vec<(PartitionId, Group)> {
        let all = self.process(id).map(|process| process.replicas.all()).unwrap_or_default();
        all.into_iter().map(|(id, replica)| (id, replica.group.clone())).collect()
    }

    /// Waits until all replicas match the desired state and have applied all entries.
    async fn converge(&self) {
        let deadline = Instant::now() + CONVERGES_WITHIN;
        loop {
            sleep(Duration::from_millis(100)).await;
            match self.convergence_problem() {
                None => return,
                Some(why) => assert!(Instant::now() < deadline, "the cluster does not converge: {why}"),
            }
        }
    }

    /// Describes how the cluster differs from the desired state, if it does.
    fn convergence_problem(&self) -> Option<String> {
        let mut statuses: BTreeMap<LogKey, raft::Status> = BTreeMap::new();
        let mut state = None;
        for node in self.members() {
            let Some(meta) = self.meta(node) else { return Some(format!("{node} is not running")) };
            let status = meta.group.status();
            if status.role == Role::Leader {
                state = Some(meta.state.borrow().clone());
            }
            statuses.insert(meta.group.key(), status);
            statuses.extend(self.data_replicas(node).iter().map(|(_, group)| (group.key(), group.status())));
        }
        let Some(state) = state else { return Some(format!("group 0 has no leader: {statuses:#?}")) };
        if self.changes.get() < 2 {
            return Some(format!("the operator has not finished: {state:#?}"));
        }
        if !state.waiting.is_empty() {
            return Some(format!("partitions have not started to move: {:?}", state.waiting));
        }
        if state.is_splitting() || state.partitions_wanted < self.partitions.get() {
            return Some(format!("partitions are still splitting: {:?}", state.splits));
        }
        for group in (0..=self.partitions.get()).map(GroupId) {
            let desired = state.desired(group)?;
            let mut wanted: Vec<_> = desired.voters.iter().chain(&desired.learners).copied().collect();
            // A node that has failed permanently stays in group 0.
            wanted.retain(|replica| self.nodes.borrow()[&replica.node()].is_member);
            wanted.sort_unstable();
            let of_group: Vec<_> = statuses.iter().filter(|(key, _)| key.group == group).collect();
            let actual: Vec<_> = of_group.iter().map(|(key, _)| key.replica).collect();
            if actual != wanted {
                return Some(format!("{group} is on {actual:?}, not on {wanted:?}: {of_group:#?}"));
            }
            let is_complete = |status: &raft::Status| {
                status.applied.map(|applied| applied.index) == Some(status.last_index) && !status.joint
            };
            let last = of_group[0].1.last_index;
            let leads = |status: &raft::Status| status.role == Role::Leader && status.quorum_acked.is_some();
            let is_converged =
                of_group.iter().all(|(_, status)| is_complete(status) && status.last_index == last);
            if !is_converged || !of_group.iter().any(|(_, status)| leads(status)) {
                return Some(format!("{group} has not converged: {of_group:#?}"));
            }
            for (key, _) in of_group {
                self.invariants.borrow().acknowledged.reached(group, key.replica, last);
            }
        }
        None
    }

    /// Checks that all expired records have been removed.
    fn check_removals(&self) {
        for (id, group) in self.members().into_iter().flat_map(|node| self.data_replicas(node)) {
            let view = group.stale().unwrap().view().unwrap();
            let expiring = kv::verify(&view, |_| true).unwrap().unwrap().expiring;
            assert_eq!(expiring, 0, "expired records remain in partition {id} on {}", group.key());
        }
    }

    fn summarize(&self) -> Summary {
        let history = self.history.borrow();
        let report = history::check(&history, SEARCH_BUDGET);
        let violations: Vec<&str> = report.violations.iter().map(|it| it.text.as_str()).collect();
        assert!(violations.is_empty(), "linearizability: {}", violations.join("\n"));
        assert!(report.undecided.is_empty(), "undecided keys: {:?}", report.undecided);
        let invariants = self.invariants.borrow();
        Summary {
            hash: self.trace.hash(),
            events: self.trace.count(),
            operations: report.operations,
            unknown: report.unknown,
            faults: self.faults.get(),
            changes: self.changes.get(),
            forwarded: self.forwarded.get(),
            pages: self.pages.get(),
            leaders: invariants.election.count(),
            snapshots: self.snapshots.get(),
            compared: invariants.same_state.compared,
        }
    }

    /// Checks a message when a leader sends it: its entries must match those in other logs, and no other replica may
    /// lead the group in the same term.
    fn check_message(&self, route: Route, message: &Bytes) {
        let Some(claim) = raft::testing::claim(route.from, message.clone()) else { return };
        let mut invariants = self.invariants.borrow_mut();
        if !claim.entries.is_empty() {
            self.trigger_crash(CrashTrigger::Entries, route.from.node());
        }
        let mut previous = claim.previous;
        for (id, payload) in claim.entries {
            invariants.matching.entry(route.group, route.from, previous, id, hash_of(&payload));
            previous = Some(id);
        }
        if !invariants.election.leads(route.group, claim.term, route.from) {
            return;
        }
        let key = LogKey { group: route.group, replica: route.from };
        self.record(Event::Leads(key, claim.term));
        let nodes = self.nodes.borrow();
        let running = nodes.get(&route.from.node()).and_then(|node| node.running.as_ref());
        if let Some(running) = running {
            let log = running.process.replicas.wal.log(key);
            invariants::check_completeness(&invariants.safety, key, claim.term, &log);
        }
    }

    /// Checks a response when it is sent: if it grants a vote, the replica must not have voted for another candidate in
    /// the same term. A pending crash trigger may then crash the node.
    fn check_response(&self, route: Route, class: Class, request: Bytes, answer: Bytes) {
        let granted = raft::testing::granted(route.from, request, answer);
        if let Some(term) = granted {
            let voter = LogKey { group: route.group, replica: route.to };
            self.invariants.borrow_mut().votes.granted(voter, term, route.from);
        }
        let trigger = match class {
            _ if granted.is_some() => CrashTrigger::Vote,
            Class::Append => CrashTrigger::Append,
            Class::Snapshot => CrashTrigger::Snapshot,
            Class::Control | Class::Probe => return,
        };
        self.trigger_crash(trigger, route.to.node());
    }

    /// Crashes a node if it has just reached the pending crash trigger. The message that the node has sent is still
    /// delivered.
    fn trigger_crash(&self, trigger: CrashTrigger, node: NodeId) {
        if self.crash_trigger.get() == Some(trigger) {
            self.crash_trigger.set(None);
            self.spawn_outside(async move { faults::crash_triggered(node) });
        }
    }

    fn applied(&self, key: LogKey, index: u64, command: u64) {
        self.record(Event::Applied(key, index, command));
        let nodes = self.nodes.borrow();
        let running = nodes.get(&key.replica.node()).and_then(|node| node.running.as_ref());
        let id = running.and_then(|running| running.process.replicas.wal.log(key).id_at(index));
        let Some(id) = id else { panic!("{key} applied entry {index}, which is not in its log") };
        let mut invariants = self.invariants.borrow_mut();
        let newest_term = invariants.election.newest(key.group);
        invariants.safety.applied(key, id, command, newest_term);
    }

    fn installed(&self, key: LogKey) {
        self.record(Event::Installed(key));
        self.snapshots.set(self.snapshots.get() + 1);
    }

    fn published(&self, key: LogKey, index: u64, keyspace: &Keyspace) {
        let mut invariants = self.invariants.borrow_mut();
        invariants.same_state.published(key, index, keyspace);
        invariants.acknowledged.published(key.group, index, keyspace);
        invariants.balances.published(key.group, index, keyspace);
    }

    /// Compares the new entries in the logs of a node with those that other nodes have had.
    fn compare_logs(&self, node: NodeId) {
        let nodes = self.nodes.borrow();
        let mut invariants = self.invariants.borrow_mut();
        let Some(running) = nodes.get(&node).and_then(|host| host.running.as_ref()) else { return };
        let replicas = &running.process.replicas;
        let meta = running.process.view.local_member().map(|member| member.meta.key());
        for key in replicas.all().iter().map(|(_, replica)| replica.group.key()).chain(meta) {
            let log = running.process.replicas.wal.log(key);
            let Some(last) = log.last() else { continue };
            let mut next = invariants.matching.unseen(key, last);
            if next > last.index {
                continue;
            }
            let mut previous = next.checked_sub(1).and_then(|before| log.id_at(before));
            while next <= last.index {
                let Some(id) = log.id_at(next) else { break };
                let entries = log.entries(next, next + 1, usize::MAX).unwrap();
                // A purged entry has no payload, only an ID.
                if let Some(entry) = entries.first() {
                    let payload = hash_of(&entry.payload);
                    invariants.matching.entry(key.group, key.replica, previous, id, payload);
                }
                previous = Some(id);
                next += 1;
            }
        }
    }
}
