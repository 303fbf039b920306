//! A simulated node. It consists of a disk and a storage engine and, while it is running, the production log, store and
//! replicas.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::disk::{Disk, Image};
use super::engine::SimEngine;
use super::network::SimulatedCarrier;
use super::observed_machine::ObservedMachine;
use super::trace::Event;
use super::{reconcile, replicas, sim};
use crate::raft::{self, Class, Group, Machine, Route, Store};
use crate::runtime::InjectedBug;
use crate::types::{GroupId, LogKey, NodeId};
use crate::{kv, meta, storage, wal};

/// The setting `storage.disk_reserve` of all nodes.
pub(super) const DISK_RESERVE_BYTES: u64 = 1 << 30;

/// A node's replica of group 0, and the state that it publishes.
#[derive(Debug, Clone)]
pub(super) struct Meta {
    pub(super) group: Group,
    pub(super) state: watch::Receiver<Arc<meta::State>>,
}

/// The persistent state of a stopped node.
#[derive(Debug)]
struct StoppedNode {
    image: Image,
    engine: SimEngine,
}

/// State shared by the tasks of a process.
#[derive(Debug, Clone)]
pub(super) struct Process {
    pub(super) id: NodeId,
    pub(super) wal: wal::Wal,
    pub(super) store: Arc<Store>,
    metrics: raft::Metrics,
    pub(super) removal_turns: kv::RemovalTurns,
    /// Locked while the state of group 0 is being applied to the replicas.
    pub(super) reconcile_lock: Arc<Mutex<()>>,
}

#[derive(Debug)]
pub(super) struct RunningNode {
    pub(super) process: Process,
    disk: Disk,
    engine: SimEngine,
    pub(super) meta: Option<Meta>,
    pub(super) groups: BTreeMap<GroupId, Group>,
    /// The totals of the latest replica of each partition.
    pub(super) totals: BTreeMap<GroupId, Arc<kv::Totals>>,
}

/// A node, running or stopped.
#[derive(Debug)]
pub(super) struct Node {
    id: NodeId,
    stopped: Option<StoppedNode>,
    pub(super) running: Option<RunningNode>,
    /// Whether the node is a member. Only members are started.
    pub(super) is_member: bool,
    pub(super) zone: &'static str,
    /// The free disk space that the node reports. Writes do not change it.
    pub(super) disk_free_bytes: u64,
    /// The node adds this to the reported size of each replica, because large replicas are too slow to simulate.
    pub(super) padding_bytes: u64,
    starts: u64,
    /// Factor by which fsyncs are slowed down.
    pub(super) slowness: u32,
    /// Duration of this node's timeouts in percent of their nominal duration. The value changes with each start. If it
    /// is below 100, the node's clock is fast.
    pub(super) clock_percent: u32,
    /// Until this time, the node measures no partition time. Its timers continue to run.
    pub(super) clock_stopped_until: Option<Instant>,
}

impl Node {
    pub(super) fn new(id: NodeId, recovers_prefix: bool) -> Node {
        let stopped = StoppedNode { image: Image::default(), engine: SimEngine::new(recovers_prefix) };
        Node {
            id,
            stopped: Some(stopped),
            running: None,
            is_member: true,
            zone: "",
            disk_free_bytes: 1 << 40,
            padding_bytes: 0,
            starts: 0,
            slowness: 1,
            clock_percent: 100,
            clock_stopped_until: None,
        }
    }

    /// Starts the process: recovers the log and the store, and then opens the replicas one after another.
    pub(super) fn start(&mut self) {
        if !self.is_member {
            return;
        }
        let Some(StoppedNode { image, engine }) = self.stopped.take() else { return };
        self.starts += 1;
        self.clock_percent = *sim().disk_rng.pick(&[70, 90, 100, 100, 110, 140]);
        // Make the log use different salts after each start.
        let disk = Disk::new(image, u64::from(self.id.0) << 32 | self.starts << 16);
        let registry = prometheus::Registry::new();
        let options = wal::Options {
            segment_bytes: 32 * 1024,
            cache_bytes: 16 * 1024,
            queue_bytes: 64 * 1024,
            ..wal::Options::new("/wal")
        };
        let metrics = wal::Metrics::register(&registry).unwrap();
        let opened = wal::Wal::open_as_task(Arc::new(disk.clone()), options, metrics, fsync(self.id, &disk));
        let wal = opened.unwrap_or_else(|error| panic!("{} can't recover its log: {error}", self.id));
        // Use a small cache, so that records are evicted.
        let cached = storage::testing::cached(engine.clone(), 4 * 1024);
        let store = Store::open_on(Arc::new(disk.clone()), cached, Path::new("/node"), false);
        let store = store.unwrap_or_else(|error| panic!("{} can't recover its store: {error}", self.id));
        // Limit each replica to a few dozen remembered requests, so that it forgets some before they are retried.
        store.limit_requests(8 * 1024);
        let metrics = raft::Metrics::register(&registry).unwrap();
        let reconcile_lock = Arc::default();
        let (store, removal_turns) = (Arc::new(store), kv::RemovalTurns::default());
        let process = Process { id: self.id, wal, store, metrics, removal_turns, reconcile_lock };
        sim().executor.spawn(run(process.clone()).boxed_local());
        let (groups, totals) = Default::default();
        self.running = Some(RunningNode { process, disk, engine, meta: None, groups, totals });
    }

    /// Stops the process immediately.
    pub(super) fn crash(&mut self, power_loss: bool) -> Option<RunningNode> {
        let running = self.running.take()?;
        let rng = &sim().disk_rng;
        let image = running.disk.crash(power_loss, rng);
        self.stopped = Some(StoppedNode { image, engine: running.engine.crash(rng) });
        Some(running)
    }

    pub(super) fn receive(
        &self,
        route: Route,
        class: Class,
        message: bytes::Bytes,
    ) -> Option<BoxFuture<'static, Result<bytes::Bytes, String>>> {
        let running = self.running.as_ref()?;
        if route.group == GroupId::META {
            return Some(running.meta.as_ref()?.group.receive(route, class, message));
        }
        Some(running.groups.get(&route.group)?.receive(route, class, message))
    }
}

/// Returns the function that the log calls to wait for an fsync of the node's disk.
fn fsync(id: NodeId, disk: &Disk) -> wal::Synced {
    let disk = disk.clone();
    Box::new(move || {
        let (sim, disk) = (sim(), disk.clone());
        let slowness = sim.nodes.borrow().get(&id).map_or(1, |node| node.slowness);
        let duration = match sim.disk_rng.below(100) {
            0..70 => Duration::from_millis(1),
            70..96 => sim.disk_rng.ms(1, 6),
            _ => sim.disk_rng.ms(10, 80),
        } * slowness;
        let count = disk.pending();
        let sync = async move {
            sleep(duration).await;
            disk.persist(count);
            super::sim().record(Event::Synced(id, count));
        };
        if sim.is_injected(InjectedBug::AnswerBeforeFsync) {
            sim.executor.spawn(sync.boxed_local());
            return async {}.boxed();
        }
        sync.boxed()
    })
}

/// Recovers and opens the replicas of a node, and starts its background tasks.
async fn run(process: Process) {
    raft::complete_deletions(&process.store, &process.wal).await.unwrap();
    let (machine, state) = meta::Machine::new();
    let key = LogKey { group: GroupId::META, replica: meta::group0_replica(process.id) };
    let group = process.open(key, machine).await;
    group.elect_if_alone().await;
    sim().with_running(process.id, |running| running.meta = Some(Meta { group, state: state.clone() }));
    let spawn = |task| sim().executor.spawn(task);
    spawn(replicas::run(process.clone(), state).boxed_local());
    spawn(reconcile::run(process.clone()).boxed_local());
    spawn(run_maintenance(process).boxed_local());
}

impl Process {
    pub(super) async fn open(&self, key: LogKey, machine: impl Machine) -> Group {
        let (store, log) = (self.store.clone(), self.wal.log(key));
        sim().invariants.borrow().votes.remembered(key, raft::testing::voted_term(&log));
        let machine = ObservedMachine::new(key, machine);
        let opened = Group::open(key, store, log, machine, &self.metrics, Arc::new(SimulatedCarrier)).await;
        let group = opened.unwrap_or_else(|error| panic!("{} can't open {key}: {error}", self.id));
        // Keep only a little of the log, so that lagging replicas need snapshots.
        raft::testing::retain(&group, 1024, 2 * 1024, 8 * 1024);
        let (sim, id) = (sim(), self.id);
        sim.record(Event::Opened(key));
        sim.invariants.borrow_mut().replica_ids.opened(key, id);
        let watched_group = group.clone();
        let watch = async move {
            let why = watched_group.stopped().await;
            assert!(!super::sim().holds(id, key), "{id}: a replica stopped: {why}");
        };
        sim.executor.spawn(watch.boxed_local());
        group
    }
}

/// Periodically writes checkpoints and purges the logs.
async fn run_maintenance(process: Process) {
    loop {
        sleep(sim().disk_rng.ms(500, 3000)).await;
        let mut groups = Vec::new();
        let mut meta = None;
        sim().with_running(process.id, |running| {
            groups.extend(running.groups.values().cloned());
            meta.clone_from(&running.meta);
        });
        let checkpointed = process.store.checkpoint().unwrap();
        process.store.sweep_retired().unwrap();
        for group in groups {
            if let Some(Some(applied)) = checkpointed.get(&group.key())
                && group.checkpointed(*applied, false, u64::MAX).await.is_err()
            {
                assert!(!sim().holds(process.id, group.key()), "{} can't purge", group.key());
            }
        }
        if let Some(meta) = meta
            && let Some(Some(applied)) = checkpointed.get(&meta.group.key())
        {
            meta.group.checkpointed(*applied, false, u64::MAX).await.unwrap();
        }
    }
}
