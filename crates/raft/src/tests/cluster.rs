//! A test cluster that runs all replicas of a group in one process. The network links between them can be cut.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rushkv_base::types::{GroupId, LogKey, ReplicaId};
use rushkv_storage::Kind;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::storage_suite::{Journal, OpenDisk, open};
use crate::network::message::Request;
use crate::*;

pub(super) const GROUP: GroupId = GroupId(1);

pub(crate) fn key(id: u64) -> LogKey {
    LogKey { group: GROUP, replica: ReplicaId(id) }
}

type Running = BTreeMap<ReplicaId, (Group, Arc<Links>)>;

/// The network between the replicas. A cut link drops messages silently. When the link is healed, the pending requests
/// fail, as if the connection had turned out to be dead.
#[derive(Debug)]
pub(crate) struct Net {
    groups: Mutex<Running>,
    cut: watch::Sender<HashSet<(ReplicaId, ReplicaId)>>,
    /// Number of snapshot messages that are still delivered before further ones fail, or `None` if there is no limit.
    snapshot_parts: Mutex<Option<usize>>,
    /// Number of snapshot messages that have failed because of this limit.
    pub lost_snapshot_parts: AtomicUsize,
    delay: Mutex<Duration>,
    /// The replica whose appends fail, although its heartbeats arrive.
    pub loses_appends: Mutex<Option<u64>>,
    /// Whether all appends and heartbeats fail, although votes arrive.
    pub silences_leaders: AtomicBool,
    /// Number of appends in flight. `appends_max` is its highest value so far.
    appends: AtomicUsize,
    pub appends_max: AtomicUsize,
}

impl Net {
    fn new() -> Arc<Net> {
        Arc::new(Net {
            groups: Mutex::default(),
            cut: watch::Sender::new(HashSet::new()),
            snapshot_parts: Mutex::new(None),
            lost_snapshot_parts: AtomicUsize::new(0),
            delay: Mutex::default(),
            loses_appends: Mutex::default(),
            silences_leaders: AtomicBool::new(false),
            appends: AtomicUsize::new(0),
            appends_max: AtomicUsize::new(0),
        })
    }

    pub fn cut_one_way(&self, from: u64, to: u64) {
        self.cut.send_modify(|cut| {
            cut.insert((ReplicaId(from), ReplicaId(to)));
        });
    }

    /// Cuts all links to and from a replica.
    pub fn cut_off(&self, id: u64) {
        for other in 1..=9 {
            self.cut_one_way(id, other);
            self.cut_one_way(other, id);
        }
    }

    pub fn heal(&self) {
        self.cut.send_modify(HashSet::clear);
    }

    pub fn set_delay(&self, delay: Duration) {
        *self.delay.lock() = delay;
    }

    pub fn limit_snapshot_parts(&self, parts: Option<usize>) {
        *self.snapshot_parts.lock() = parts;
    }

    fn is_cut(&self, from: ReplicaId, to: ReplicaId) -> bool {
        self.cut.borrow().contains(&(from, to))
    }

    async fn lost(&self, from: ReplicaId, to: ReplicaId) -> Result<Bytes, CarrierError> {
        let mut cut = self.cut.subscribe();
        cut.wait_for(|cut| !cut.contains(&(from, to))).await.unwrap();
        Err(CarrierError::Broken("the link was cut".into()))
    }
}

/// One replica's connection to the network.
#[derive(Debug)]
pub(super) struct Links {
    net: Arc<Net>,
    /// Whether the replica's process was killed.
    dead: watch::Sender<bool>,
}

impl Carrier for Links {
    fn send(
        &self,
        route: Route,
        class: Class,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CarrierError>> {
        let net = self.net.clone();
        let Route { from, to, .. } = route;
        if *self.dead.borrow() {
            return async { Err(CarrierError::Unreachable("the sender was killed".into())) }.boxed();
        }
        if net.is_cut(from, to) {
            return async move { net.lost(from, to).await }.boxed();
        }
        let is_silenced = net.silences_leaders.load(SeqCst)
            && matches!(Request::decode(from, message.clone()), Ok(Request::Append(_)));
        if is_silenced || class == Class::Append && *net.loses_appends.lock() == Some(from.0) {
            return async { Err(CarrierError::Broken("the append was lost".into())) }.boxed();
        }
        let Some((group, links)) = net.groups.lock().get(&to).cloned() else {
            return async { Err(CarrierError::Unreachable("no such replica".into())) }.boxed();
        };
        if class == Class::Snapshot
            && let Some(parts) = net.snapshot_parts.lock().as_mut()
        {
            match parts.checked_sub(1) {
                Some(left) => *parts = left,
                None => {
                    net.lost_snapshot_parts.fetch_add(1, SeqCst);
                    return async { Err(CarrierError::Broken("the link failed during a snapshot".into())) }
                        .boxed();
                }
            }
        }
        let answer = group.receive(route, class, message);
        if class == Class::Append {
            net.appends_max.fetch_max(net.appends.fetch_add(1, SeqCst) + 1, SeqCst);
        }
        // Use a separate task, so that the message is processed even if the caller stops waiting.
        let carried = tokio::spawn(async move {
            let mut dead = links.dead.subscribe();
            let answer = tokio::select! {
                answer = answer => answer.map_err(CarrierError::Refused),
                _ = dead.wait_for(|dead| *dead) => Err(CarrierError::Broken("the receiver was killed".into())),
            };
            let delay = *net.delay.lock();
            if !delay.is_zero() {
                sleep(delay).await;
            }
            if net.is_cut(to, from) {
                return net.lost(to, from).await;
            }
            if class == Class::Append {
                net.appends.fetch_sub(1, SeqCst);
            }
            answer
        });
        async move { carried.await.unwrap() }.boxed()
    }
}

pub(crate) struct Node {
    pub id: u64,
    pub disk: OpenDisk,
    pub group: Group,
    pub metrics: Metrics,
    links: Arc<Links>,
}

impl Node {
    pub fn log(&self) -> rushkv_storage::wal::Log {
        self.disk.wal.log(key(self.id))
    }

    /// Takes a checkpoint and purges the log.
    pub async fn checkpoint(&self) {
        let reached = self.disk.store.checkpoint().unwrap();
        self.disk.store.sweep_retired().unwrap();
        if let Some(Some(applied)) = reached.get(&key(self.id)) {
            self.group.checkpointed(*applied, false, u64::MAX).await.unwrap();
        }
    }
}

/// Replicas 1, 2, ... of one group, each with its own disk.
pub(crate) struct Cluster {
    dir: TempDir,
    kind: Kind,
    pub net: Arc<Net>,
    pub nodes: BTreeMap<u64, Node>,
    pub killed: Vec<Node>,
}

impl Cluster {
    /// Creates a group with replicas 1 to `count`, and waits until it has a leader.
    pub async fn new(kind: Kind, count: u64) -> Cluster {
        let mut cluster = Cluster::empty(kind);
        for id in 1..=count {
            cluster.start(id).await;
        }
        cluster.bootstrap(count).await;
        cluster
    }

    /// Initializes the group with replicas 1 to `count`, which must already be running, and waits until it has a
    /// leader.
    pub async fn bootstrap(&self, count: u64) {
        let voters: Vec<ReplicaId> = (1..=count).map(ReplicaId).collect();
        self.nodes[&1].group.initialize(&voters).await.unwrap();
        self.leader().await;
    }

    pub fn empty(kind: Kind) -> Cluster {
        rushkv_base::test_logs::capture();
        Cluster {
            dir: tempfile::tempdir().unwrap(),
            kind,
            net: Net::new(),
            nodes: BTreeMap::new(),
            killed: Vec::new(),
        }
    }

    pub fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    /// Starts a replica from the contents of its directory.
    pub async fn start(&mut self, id: u64) {
        let dir = self.path(id);
        self.start_in(id, &dir).await;
    }

    pub async fn start_in(&mut self, id: u64, dir: &Path) {
        std::fs::create_dir_all(dir).unwrap();
        let disk = open(dir, self.kind, false);
        self.start_on(id, disk).await;
    }

    pub async fn start_on(&mut self, id: u64, disk: OpenDisk) {
        let metrics = Metrics::register(&prometheus::Registry::new()).unwrap();
        let links = Arc::new(Links { net: self.net.clone(), dead: watch::Sender::new(false) });
        let (store, log) = (disk.store.clone(), disk.wal.log(key(id)));
        let group = Group::open(key(id), store, log, Journal::default(), &metrics, links.clone());
        let group = group.await.unwrap();
        self.net.groups.lock().insert(ReplicaId(id), (group.clone(), links.clone()));
        self.nodes.insert(id, Node { id, disk, group, metrics, links });
    }

    /// Stops a replica without a checkpoint. Its directory remains.
    pub async fn stop(&mut self, id: u64) {
        self.net.groups.lock().remove(&ReplicaId(id));
        let node = self.nodes.remove(&id).unwrap();
        node.group.shutdown().await;
        drop(node.group);
        node.disk.store.engine().close().unwrap();
        node.disk.wal.close().unwrap();
    }

    /// Stops a replica and returns its disk without closing it.
    pub async fn take_disk(&mut self, id: u64) -> OpenDisk {
        self.net.groups.lock().remove(&ReplicaId(id));
        let node = self.nodes.remove(&id).unwrap();
        node.group.shutdown().await;
        node.disk
    }

    /// Simulates a kill of the replica's process. The replica keeps running, but can no longer send or receive
    /// messages.
    pub fn kill(&mut self, id: u64) {
        self.net.groups.lock().remove(&ReplicaId(id));
        let node = self.nodes.remove(&id).unwrap();
        node.links.dead.send_replace(true);
        self.killed.push(node);
    }

    pub fn group(&self, id: u64) -> &Group {
        &self.nodes[&id].group
    }

    /// Waits for a leader that a majority has confirmed and returns its id.
    pub async fn leader(&self) -> u64 {
        self.leader_except(0).await
    }

    /// Like [`Cluster::leader`], but ignores the replica `excluded`.
    pub async fn leader_except(&self, excluded: u64) -> u64 {
        let deadline = soon();
        loop {
            for (id, node) in &self.nodes {
                let status = node.group.status();
                let leads =
                    status.role == Role::Leader && status.committed.is_some_and(|c| c.term == status.term);
                if *id != excluded && leads && status.quorum_acked.is_some() {
                    return *id;
                }
            }
            assert!(Instant::now() < deadline, "there is no leader: {:#?}", self.statuses());
            sleep(Duration::from_millis(5)).await;
        }
    }

    pub fn statuses(&self) -> Vec<(u64, Status)> {
        self.nodes.iter().map(|(id, node)| (*id, node.group.status())).collect()
    }

    /// Writes a command through the leader, ignoring the replica `not`.
    pub async fn write_except(&self, not: u64, command: &str) {
        let deadline = soon();
        loop {
            let leader = self.leader_except(not).await;
            match self.group(leader).propose(Bytes::copy_from_slice(command.as_bytes()), soon()).await {
                Ok(_) => return,
                Err(ProposeError::NotLeader { .. }) if Instant::now() < deadline => {
                    sleep(Duration::from_millis(5)).await;
                }
                Err(error) => panic!("{command}: {error}"),
            }
        }
    }

    pub async fn write(&self, command: &str) {
        self.write_except(0, command).await;
    }

    /// Waits until every running replica has applied exactly `expected`.
    pub async fn converge(&self, expected: &str) {
        for id in self.nodes.keys() {
            self.wait_until_applied(*id, expected).await;
        }
    }

    pub async fn wait_until_applied(&self, id: u64, expected: &str) {
        let deadline = soon();
        loop {
            let found = self.group(id).stale().map(|keyspace| super::storage_suite::content(&keyspace));
            if found.as_deref() == Ok(expected) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "r{id} holds {found:?}, not {expected:?}: {:#?}",
                self.statuses()
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until `holds` returns `true`.
    pub async fn wait(&self, what: &str, mut holds: impl FnMut(&Cluster) -> bool) {
        let deadline = soon();
        while !holds(self) {
            assert!(Instant::now() < deadline, "{what}: {:#?}", self.statuses());
            sleep(Duration::from_millis(5)).await;
        }
    }
}

pub(crate) fn soon() -> Instant {
    Instant::now() + Duration::from_secs(20)
}
