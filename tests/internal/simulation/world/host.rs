//! A simulated machine: a disk, a storage engine and a clock. While it is running, it has a process with the production
//! parts of a node, from the log up to the router and the loops that open, move and heal replicas.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::disk::{Disk, Image};
use super::engine::SimEngine;
use super::network::SimulatedCarrier;
use super::observed_machine::ObservedMachine;
use super::peers::SimulatedPeers;
use super::trace::Event;
use crate::budget::disk_space::{self, Volume};
use crate::budget::fair_share::{Pools, Share, Sizes};
use crate::budget::memory::Memory;
use crate::budget::{Call, User};
use crate::cluster::backup::Backups;
use crate::cluster::healing::Healer;
use crate::cluster::moves::{Hooks, Reconciler};
use crate::cluster::options::{BootstrapOptions, Security};
use crate::cluster::settings::ClusterSettings;
use crate::cluster::status::ClusterStatus;
use crate::error::Result;
use crate::lineage::Lineage;
use crate::meta::{self, Setting};
use crate::node::jobs::{self, Parts};
use crate::peer::Peers;
use crate::raft::{self, Group, Machine, Store};
use crate::replicas::{Foundation, Local, Replicas};
use crate::router::Router;
use crate::runtime::{self, InjectedBug};
use crate::simulation::{CLUSTER_ID, PARTITIONS, REPLICAS, sim};
use crate::supervisor::Supervisor;
use crate::types::{GroupId, LogKey, NodeId};
use crate::view::ClusterView;
use crate::view::identity::Identity;
use crate::view::local_member::LocalMember;
use crate::{storage, wal};

/// The setting `storage.disk_reserve` of all nodes.
pub const DISK_RESERVE_BYTES: u64 = 1 << 30;

/// A node's replica of group 0, and the state that it publishes.
#[derive(Debug, Clone)]
pub struct Meta {
    pub group: Group,
    pub state: watch::Receiver<Arc<meta::State>>,
}

/// The free disk space that a node sees, in bytes. Writes do not change it.
#[derive(Debug)]
pub struct FreeSpace(pub parking_lot::Mutex<u64>);

impl Volume for FreeSpace {
    fn path(&self) -> &Path {
        Path::new("/node")
    }

    fn free_bytes(&self) -> Result<u64, String> {
        Ok(*self.0.lock())
    }

    fn total_bytes(&self) -> Result<u64, String> {
        Ok(1 << 40)
    }
}

/// The persistent state of a stopped node.
#[derive(Debug)]
pub struct StoppedNode {
    image: Image,
    engine: SimEngine,
    /// Whether more than a kill has happened to the end of the log.
    may_be_doubtful: bool,
}

/// The parts of a running node that receive calls.
#[derive(Debug, Clone)]
pub struct Process {
    pub view: Arc<ClusterView>,
    pub supervisor: Arc<Supervisor>,
    pub replicas: Arc<Replicas>,
    pub router: Arc<Router>,
    pub status: Arc<ClusterStatus>,
    /// Stands for the connections from other nodes.
    pub share: Arc<Share>,
}

impl Process {
    fn local(&self) -> Local {
        Local {
            view: self.view.clone(),
            supervisor: self.supervisor.clone(),
            replicas: self.replicas.clone(),
        }
    }

    pub fn backups(&self) -> Backups {
        Backups::new(&self.local(), self.router.clone())
    }
}

#[derive(Debug)]
pub struct RunningNode {
    pub process: Process,
    disk: Disk,
    engine: SimEngine,
}

/// A node, running or stopped.
#[derive(Debug)]
pub struct Host {
    id: NodeId,
    stopped: Option<StoppedNode>,
    pub running: Option<RunningNode>,
    /// Whether the node is a member. Only members are started.
    pub is_member: bool,
    pub zone: &'static str,
    pub volume: Arc<FreeSpace>,
    /// The setting `cluster.replace_after` in the configuration, in whole seconds. 0 means off.
    pub replace_after: Duration,
    starts: u64,
    /// Factor by which fsyncs are slowed down.
    pub slowness: u32,
    /// Duration of this node's timeouts in percent of their nominal duration. The value changes with each start. If it
    /// is below 100, the node's clock is fast.
    pub clock_percent: u32,
    /// Until this time, the node measures no partition time. Its timers continue to run.
    pub clock_stopped_until: Option<Instant>,
}

impl Host {
    pub fn new(id: NodeId, recovers_prefix: bool) -> Host {
        let engine = SimEngine::new(recovers_prefix, id.0 % 3 == 2);
        let stopped = StoppedNode { image: Image::default(), engine, may_be_doubtful: false };
        Host {
            id,
            stopped: Some(stopped),
            running: None,
            is_member: true,
            zone: "",
            volume: Arc::new(FreeSpace((1 << 40).into())),
            replace_after: Duration::ZERO,
            starts: 0,
            slowness: 1,
            clock_percent: 100,
            clock_stopped_until: None,
        }
    }

    /// Starts the process: recovers the log and the store, and then opens the replicas one after another.
    pub fn start(&mut self) {
        if !self.is_member {
            return;
        }
        let Some(StoppedNode { image, engine, may_be_doubtful }) = self.stopped.take() else { return };
        self.starts += 1;
        self.clock_percent = *sim().disk_rng.pick(&[70, 90, 100, 100, 110, 140]);
        // Make the log use different salts after each start.
        let disk = Disk::new(image, u64::from(self.id.0) << 32 | self.starts << 16);
        let registry = prometheus::Registry::new();

        let metrics = wal::Metrics::register(&registry).unwrap();
        let opened =
            wal::Wal::open_as_task(Arc::new(disk.clone()), wal_options(), metrics, fsync(self.id, &disk));
        let wal = opened.unwrap_or_else(|error| panic!("{} can't recover its log: {error}", self.id));
        assert!(may_be_doubtful || !wal.has_doubtful_tail(), "a kill has left {} a doubtful tail", self.id);
        let lineage =
            Lineage::open(Arc::new(disk.clone()), Path::new("/node"), &format!("node{}:1", self.id.0), &wal)
                .unwrap();
        // Use a small cache, so that records are evicted.
        let cached = storage::testing::cached(engine.clone(), 4 * 1024);
        let store = Store::open_on(Arc::new(disk.clone()), cached, Path::new("/node"), false);
        let store = store.unwrap_or_else(|error| panic!("{} can't recover its store: {error}", self.id));
        // Limit each replica to a few dozen remembered requests, so that it forgets some before they are retried.
        store.limit_requests(8 * 1024);
        let metrics = raft::Metrics::register(&registry).unwrap();
        let foundation = Foundation {
            wal,
            store: Arc::new(store.with_doubts(lineage.doubts().clone())),
            lineage,
            metrics,
            carrier: Arc::new(SimulatedCarrier),
        };
        let space = disk_space::Disk::new(self.volume.clone(), DISK_RESERVE_BYTES);
        // Keep few changes, so that they are evicted, and so that responses are full.
        // Write a checkpoint every few seconds at most, so that logs are purged during a run.
        let checkpoint_log_bytes = *sim().disk_rng.pick(&[0, 1024, 4096]);
        let memory = Memory { feed_bytes: 24 * 1024, checkpoint_log_bytes, ..Memory::default() };
        let local = Local::new(format!("node{}", self.id.0), memory, space, foundation);
        let tokens = watch::Sender::default().subscribe();
        let router = Router::new(
            &local,
            Peers::new(
                &local,
                SimulatedPeers(self.id, Default::default(), Default::default()),
                tokens.clone(),
            ),
            &registry,
        )
        .unwrap();
        let configured = BootstrapOptions {
            cluster_name: CLUSTER_ID.into(),
            replicas: REPLICAS,
            partitions: PARTITIONS,
            awaits_restore: false,
            settings: [(Setting::ReplaceAfter, self.replace_after.as_secs())].into(),
        };
        let settings = ClusterSettings::new(&local, router.clone(), configured, 1);
        let status =
            ClusterStatus::new(&local, router.clone(), settings.clone(), Security::default(), false, tokens);
        let healer = Healer::new(&local, router.clone(), settings, status.clone());
        let Local { view, supervisor, replicas } = local;
        let process = Process { share: new_share(), view, supervisor, replicas, router, status };
        sim().executor.spawn(run(self.id, process.clone(), healer).boxed_local());
        self.running = Some(RunningNode { process, disk, engine });
    }

    /// Copies the volume of the running node.
    pub fn snapshot(&self) -> StoppedNode {
        let running = self.running.as_ref().expect("the node is running");
        StoppedNode {
            image: running.disk.snapshot(),
            engine: running.engine.crash(&sim().disk_rng),
            may_be_doubtful: false,
        }
    }

    /// Puts the stopped node back to a snapshot.
    pub fn roll_back(&mut self, snapshot: StoppedNode) {
        self.stopped = Some(snapshot);
    }

    /// Damages the last batch of the stopped node, unless its other files would prove the loss: it would then refuse to start.
    pub fn damage_tail(&mut self) {
        let stopped = self.stopped.as_mut().expect("the node is stopped");
        let rng = &sim().disk_rng;
        let mut image = stopped.image.clone();
        image.damage_tail(rng);
        let disk = Arc::new(Disk::new(image.clone(), 0));
        let metrics = wal::Metrics::register(&prometheus::Registry::new()).unwrap();
        let Ok(wal) = wal::Wal::open_on(disk.clone(), wal_options(), metrics) else { return };
        let store =
            Store::open_on(disk, Arc::new(stopped.engine.crash(rng)), Path::new("/node"), false).unwrap();
        if raft::testing::has_applied_entries(&store, &wal) {
            stopped.image = image;
            stopped.may_be_doubtful = true;
        }
    }

    /// Stops the process immediately.
    pub fn crash(&mut self, power_loss: bool) -> Option<RunningNode> {
        let running = self.running.take()?;
        let rng = &sim().disk_rng;
        let image = running.disk.crash(power_loss, rng);
        // The recovery of a doubtful tail may not have reached the disk.
        let may_be_doubtful = power_loss || running.process.replicas.wal.has_doubtful_tail();
        self.stopped = Some(StoppedNode { image, engine: running.engine.crash(rng), may_be_doubtful });
        Some(running)
    }
}

fn wal_options() -> wal::Options {
    wal::Options {
        segment_bytes: 32 * 1024,
        cache_bytes: 16 * 1024,
        queue_bytes: 64 * 1024,
        ..wal::Options::new("/wal")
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
            self::sim().record(Event::Synced(id, count));
        };
        if sim.is_injected(InjectedBug::AnswerBeforeFsync) {
            sim.executor.spawn(sync.boxed_local());
            return async {}.boxed();
        }
        sync.boxed()
    })
}

/// Starts a node as a member of its cluster, and panics if it fails.
async fn run(number: NodeId, process: Process, healer: Arc<Healer>) {
    let local = process.local();
    let Process { view, supervisor, replicas, router, status, .. } = process;
    raft::complete_deletions(&replicas.store, &replicas.wal).await.unwrap();
    let (machine, state) = meta::Machine::new();
    let key = LogKey { group: GroupId::META, replica: meta::group0_replica(number) };
    let meta = open_observed(&replicas, key, machine).await.unwrap();
    let identity = Identity {
        cluster_id: CLUSTER_ID.into(),
        number,
        name: view.name().into(),
        disk_id: format!("disk{}", number.0),
        bootstrapped_alone: false,
        former_cluster_ids: Vec::new(),
    };
    view.local_member.send_replace(Some(Arc::new(LocalMember {
        identity,
        meta: meta.clone(),
        state,
        bootstrap: None,
    })));
    replicas.watch_group(&meta);
    let hooks = Hooks {
        on_state: Box::new(check_splits),
        open: |replicas, key, machine| Box::pin(open_observed(replicas, key, machine)),
    };
    let reconciler = &Reconciler::new(&local, router.clone(), hooks);
    let parts = Parts { replicas: &replicas, router: &router, reconciler, healer: &healer, status: &status };
    for job in jobs::list(parts, None, &prometheus::Registry::new()).unwrap() {
        let supervisor = supervisor.clone();
        let mut is_healing = sim().is_healing.subscribe();
        let is_held = job.name() == "healing";
        runtime::spawn(async move {
            is_healing.wait_for(|is_healing| *is_healing || !is_held).await.unwrap();
            supervisor.start(job);
        });
    }
    runtime::spawn(operate(replicas, supervisor.clone()));
    let why = supervisor.failed().await;
    panic!("{number} has failed: {why}");
}

/// Opens a replica whose votes, entries and records are checked against the invariants.
async fn open_observed(replicas: &Replicas, key: LogKey, machine: impl Machine) -> Result<Group> {
    sim().invariants.borrow().votes.remembered(key, raft::testing::voted_term(&replicas.wal.log(key)));
    let group = replicas.open_group(key, ObservedMachine::new(key, machine)).await?;
    // Keep only a little of the log, so that lagging replicas need snapshots.
    raft::testing::retain(&group, 1024, 2 * 1024, 8 * 1024);
    sim().record(Event::Opened(key));
    sim().invariants.borrow_mut().replica_ids.opened(key, sim().executor.current().unwrap());
    let (watched, store) = (group.clone(), replicas.store.clone());
    runtime::spawn(async move {
        let why = watched.stopped().await;
        if watched.condition().log == crate::raft::Log::Contradicted && sim().expects_contradiction.get() {
            return;
        }
        // A node would only quarantine such a replica, but nothing here corrupts data.
        assert!(!watched.condition().is_stopped(), "{key} is corrupted: {why}");
        while !store.destroyed_replicas().unwrap().contains(&key) {
            sleep(Duration::from_millis(10)).await;
        }
        sim().log(format!("{key} is destroyed"));
        sim().invariants.borrow_mut().replica_ids.destroyed(key);
    });
    Ok(group)
}

async fn operate(replicas: Arc<Replicas>, supervisor: Arc<Supervisor>) {
    loop {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(supervisor.stalls(), [""; 0]);
        accept_loss_of_failed_nodes(&replicas);
    }
}

/// Does what an operator does if a group waits for nodes that have failed permanently. After a mere power loss, that is safe.
fn accept_loss_of_failed_nodes(replicas: &Replicas) {
    let doubts = replicas.store.doubts();
    let members = sim().members();
    for key in replicas.groups().iter().map(Group::key) {
        if doubts.accept_loss(key, |node| !members.contains(&node)) {
            sim().log(format!("the operator accepts a loss for {key}"));
        }
    }
}

/// A split that finds a mismatch loses nothing, but shows that its copy was wrong.
fn check_splits(state: &crate::meta::State) {
    let mismatch = state.splits.iter().find_map(|(parent, split)| split.mismatch(*parent));
    assert!(mismatch.is_none() || sim().expects_mismatch.get(), "the moved records differ: {mismatch:?}");
}

fn new_share() -> Arc<Share> {
    let gauge = prometheus::IntGauge::new("response_bytes", "Not registered.").unwrap();
    Pools::new(Sizes::all(Memory::default().response_bytes_max), gauge).share(None, None)
}

/// Returns the call of a client without a token.
pub fn client_call(deadline: Instant) -> Call {
    Call::new(User::Client(None), new_share(), deadline)
}
