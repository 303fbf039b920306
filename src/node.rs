//! Builds the parts of a node, starts their loops, and stops them. No part knows [`Node`].
//!
//! What happens at startup depends on the data directory. If it contains an identity, the node continues as that
//! member, and opens the replicas that group 0 assigns to it. If it contains an unfinished bootstrap, the node resumes
//! the bootstrap. If it is empty, the node creates a single-node cluster, or contacts its peers ([`join`]).

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::audit::{self, Audit};
use crate::cluster::backup::Backups;
use crate::cluster::changes::Changes;
use crate::cluster::gauges::{Gauges, Sources};
use crate::cluster::healing::{self, Healer};
use crate::cluster::membership::bootstrap::intent::{BOOTSTRAP, FENCE, JOINING};
use crate::cluster::membership::bootstrap::{join, standalone};
use crate::cluster::membership::{Membership, addresses, outdated, random_id, standing};
use crate::cluster::moves::throttle::Throttle;
use crate::cluster::moves::{Hooks, Reconciler, open};
use crate::cluster::options::Options;
use crate::cluster::quotas::{self, Quotas};
use crate::cluster::settings::ClusterSettings;
use crate::cluster::status::ClusterStatus;
use crate::cluster::top::Top;
use crate::cluster::users::lag::Lag;
use crate::cluster::users::{self, UserDirectory};
use crate::cluster::{impairment, recovery};
use crate::compaction::{self, Compaction};
use crate::error::{Error, Reason, Result};
use crate::hint::START_OVER;
use crate::integrity::{Integrity, consistency_check, rebuild_engine, replace_replica, scrub};
use crate::lineage::Lineage;
use crate::peer::grpc::GrpcNetwork;
use crate::peer::reply::Response as _;
use crate::peer::{NodeRequest, Peers};
use crate::proto::v1::{Bootstrap, DescribeResponse, Fence, JoinIntent};
use crate::replicas::disk_space::Disk;
use crate::replicas::identity::Identity;
use crate::replicas::{
    ClusterView, Foundation, Local, Replicas, checkpoints, old_values, reconnection, refused, witness,
};
use crate::request::Deadline;
use crate::router::serve::{NodeHandler, PeerService};
use crate::router::{Router, cluster_version, feed};
use crate::storage::DataDir;
use crate::supervisor::Supervisor;
use crate::tls::{self, Tls};
use crate::transport::{self, Transport};
use crate::types::{GroupId, LogKey};
use crate::{disk, meta, migration, raft, wal};

/// Returns whether the node with this data directory is a member of a cluster, or has agreed to become one. Also
/// returns true if one of its files can't be read.
pub fn has_cluster(data_dir: &Path) -> bool {
    !matches!(Identity::read(data_dir), Ok(None))
        || !matches!(BOOTSTRAP.read(data_dir), Ok(None))
        || !matches!(JOINING.read(data_dir), Ok(None))
}

/// Returns the name of the member that this data directory belongs to.
pub fn recorded_name(data_dir: &Path) -> Option<String> {
    Some(Identity::read(data_dir).ok()??.name)
}

/// A running node: its parts, which hold only the parts that they need.
#[derive(Debug)]
pub struct Node {
    pub view: Arc<ClusterView>,
    pub supervisor: Arc<Supervisor>,
    pub replicas: Arc<Replicas>,
    pub router: Arc<Router>,
    pub peer_service: PeerService,
    pub reconciler: Arc<Reconciler>,
    pub membership: Arc<Membership>,
    pub status: Arc<ClusterStatus>,
    pub healer: Arc<Healer>,
    pub changes: Arc<Changes>,
    pub integrity: Arc<Integrity>,
    pub compaction: Arc<Compaction>,
    pub throttle: Arc<Throttle>,
    pub settings: Arc<ClusterSettings>,
    pub audit: Arc<Audit>,
    pub backups: Backups,
    pub users: Arc<UserDirectory>,
    pub quotas: Arc<Quotas>,
    pub top: Top,
    pub transport: Arc<Transport>,
    /// `None` if the node is open.
    pub tls: Option<Arc<Tls>>,
    data_dir: Arc<DataDir>,
}

/// The state that is recovered from disk before any group starts.
struct RecoveredState {
    data_dir: Arc<DataDir>,
    wal: wal::Wal,
    store: Arc<raft::Store>,
    lineage: Arc<Lineage>,
    identity: Option<Identity>,
    bootstrap: Option<Bootstrap>,
    join_intent: Option<JoinIntent>,
}

impl Node {
    /// Opens the data directory, recovers it, and starts the node. When this returns, the node may not be ready for
    /// requests yet: see [`ClusterStatus::problems`].
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`] if the options or this program don't fit the data directory. Other reasons may pass.
    pub async fn open(options: Options, metrics: &prometheus::Registry) -> Result<Arc<Node>> {
        let register = |error: prometheus::Error| Error::new(Reason::Internal, error.to_string());
        let raft_metrics = raft::Metrics::register(metrics).map_err(register)?;
        let wal_metrics = wal::Metrics::register(metrics).map_err(register)?;
        let opening = options.clone();
        let opened = tokio::task::spawn_blocking(move || recover(&opening, wal_metrics))
            .await
            .map_err(|error| Error::new(Reason::Internal, error.to_string()))??;
        let RecoveredState { data_dir, wal, store, lineage, identity, bootstrap, join_intent } = opened;
        raft::complete_deletions(&store, &wal).await.map_err(refused)?;
        let check_metrics = consistency_check::Metrics::register(metrics).map_err(register)?;
        let scrub_metrics = scrub::Metrics::register(metrics).map_err(register)?;
        let transport_metrics = transport::Metrics::register(metrics).map_err(register)?;
        let tls_to_peers = options.security.tls_to_peers();
        let transport =
            Transport::new(options.memory.transport, transport_metrics, tls_to_peers, lineage.clone());
        let (audit_events, events) = tokio::sync::mpsc::channel(audit::EVENTS_MAX);
        let is_current =
            |fence: &Fence| identity.as_ref().is_some_and(|it| it.cluster_id == fence.cluster_id);
        let fence = FENCE.read(data_dir.path()).map_err(refused)?.filter(is_current).unwrap_or_default();
        let disk = Disk::new(data_dir.clone(), options.disk_reserve_bytes);
        let foundation =
            Foundation { wal, store, lineage, metrics: raft_metrics, carrier: transport.clone() };
        let local = Local::new(options.name.clone(), options.memory, disk, foundation);
        local.view.exclusion.send_replace(standing::fence_problem(&fence));
        let tokens = watch::Sender::default();
        let peers = Peers::new(&local, GrpcNetwork::new(&local, transport.clone()), tokens.subscribe());
        let router = Router::new(&local, peers, metrics).map_err(register)?;
        let settings =
            ClusterSettings::new(&local, router.clone(), options.bootstrap.clone(), options.weight);
        let (tls, is_newly_secured) = (options.security.tls().cloned(), options.is_newly_secured);
        let status = ClusterStatus::new(
            &local,
            router.clone(),
            settings.clone(),
            options.security.clone(),
            options.bootstraps_alone(),
            tokens.subscribe(),
        );
        let quotas = Quotas::new(&local, router.peers.clone(), tokens.subscribe());
        let users = UserDirectory::new(&local, router.clone(), transport.clone(), tokens, tls.is_some());
        let audit = Audit::new(&local, router.clone(), audit_events);
        let healer = Healer::new(&local, router.clone(), settings.clone(), status.clone());
        let throttle = Throttle::new(&local, settings.clone(), transport.clone());
        let compaction = Compaction::new(&local, router.clone(), audit.clone());
        let integrity =
            Integrity::new(&local, router.clone(), settings.clone(), data_dir.clone(), check_metrics);
        let join_intent = join_intent.filter(|_| identity.is_none());
        let membership = Membership::new(
            &local,
            router.clone(),
            transport.clone(),
            options,
            data_dir.clone(),
            random_id()?,
            join_intent,
            fence.into(),
        );
        let changes = Changes::new(
            &local,
            router.clone(),
            membership.clone(),
            settings.clone(),
            status.clone(),
            healer.clone(),
            throttle.clone(),
        );
        let on_state = {
            let view = local.view.clone();
            let membership = membership.clone();
            let settings = settings.clone();
            let store = local.replicas.store.clone();
            move |state: &meta::State| {
                store.engine().set_cluster_version(state.version);
                membership.connect_members(state);
                if view.cluster().is_none() {
                    settings.warn_of_ignored_settings(state);
                }
            }
        };
        let hooks = Hooks {
            on_state: Box::new(on_state),
            open: |replicas, key, machine| Box::pin(replicas.open_group(key, machine)),
        };
        let reconciler = Reconciler::new(&local, router.clone(), hooks);
        let node = Arc::new(Node {
            backups: Backups::new(&local, router.clone()),
            top: Top::new(&local, router.peers.clone(), metrics).map_err(register)?,
            peer_service: PeerService::new(router.clone()),
            view: local.view,
            supervisor: local.supervisor,
            replicas: local.replicas,
            router,
            reconciler,
            membership,
            status,
            healer,
            changes,
            integrity,
            compaction,
            throttle,
            settings,
            audit,
            users,
            quotas,
            transport,
            tls,
            data_dir,
        });
        node.membership.resume(identity, bootstrap).await?;
        open::catch_up(&node.reconciler).await?;
        let (replicas, data_dir) = (node.replicas.clone(), node.data_dir.clone());
        let loaded = tokio::task::spawn_blocking(move || replicas.load_feed(data_dir.path())).await;
        loaded.map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
        // The first calls may arrive before the task below runs.
        let mut lag = Lag::new(Instant::now());
        node.users.publish_users(&mut lag);
        // The tasks hold weak references, so that they end when the node is dropped.
        let tasks = &node.supervisor;
        tasks.spawn(users::run(Arc::downgrade(&node.users), lag, is_newly_secured));
        tasks.spawn(audit::run(Arc::downgrade(&node.audit), events));
        tasks.spawn(quotas::count(Arc::downgrade(&node.quotas)));
        tasks.spawn(quotas::collect(Arc::downgrade(&node.quotas)));
        node.reconciler.start();
        tasks.spawn(join::run(Arc::downgrade(&node.membership)));
        tasks.spawn(addresses::run(Arc::downgrade(&node.membership)));
        tasks.spawn(standalone::run(Arc::downgrade(&node.membership)));
        tasks.spawn(standing::run(Arc::downgrade(&node.membership)));
        tasks.spawn(outdated::run(Arc::downgrade(&node.membership)));
        tasks.spawn(witness::run(Arc::downgrade(&node.replicas)));
        tasks.spawn(reconnection::run(Arc::downgrade(&node.replicas), node.transport.reached()));
        let (replicas, engine_dir) = (Arc::downgrade(&node.replicas), node.data_dir.engine_dir());
        tasks.spawn(impairment::run(node.view.clone(), replicas, node.transport.clone(), engine_dir));
        tasks.spawn(consistency_check::run(Arc::downgrade(&node.integrity)));
        tasks.spawn(scrub::run(Arc::downgrade(&node.integrity), scrub_metrics));
        tasks.spawn(replace_replica::run(Arc::downgrade(&node.integrity)));
        tasks.spawn(healing::run(Arc::downgrade(&node.healer)));
        tasks.spawn(cluster_version::run(Arc::downgrade(&node.router.metadata)));
        tasks.spawn(feed::run_backfills(Arc::downgrade(&node.router.feeds)));
        if let Some(tls) = node.tls.clone() {
            tasks.spawn(node.transport.clone().replace_connections_after(tls.removals()));
            tasks.spawn(audit::watch_secrets(Arc::downgrade(&node.audit), tls.clone()));
            tasks.spawn(tls::run(tls));
        }
        let mut gauges = Gauges::register(metrics).map_err(register)?;
        let checkpoint_seconds = checkpoints::register(metrics).map_err(register)?;
        let compaction_seconds = compaction::register(metrics).map_err(register)?;
        check(&node, node.compaction.measure_engine(), &mut gauges);
        tasks.spawn(run_checks(Arc::downgrade(&node), gauges));
        tasks.spawn(checkpoints::run_checkpoints(Arc::downgrade(&node.replicas), checkpoint_seconds));
        tasks.spawn(checkpoints::run_sweeps(Arc::downgrade(&node.replicas)));
        tasks.spawn(old_values::run(Arc::downgrade(&node.replicas)));
        tasks.spawn(compaction::run(Arc::downgrade(&node.compaction), compaction_seconds));
        tasks.spawn(checkpoints::watch_log(Arc::downgrade(&node.replicas), node.replicas.wal.clone()));
        Ok(node)
    }

    /// Transfers the leadership of every group that this node leads (invariant 12). Only voters that have caught up can
    /// take over. After that, this node can stop without making clients wait for an election.
    pub async fn transfer_leaderships(&self, deadline: Deadline) {
        self.status.is_stopping.store(true, Ordering::Relaxed);
        let local_member = self.view.local_member();
        let replicas = self.replicas.all();
        let meta = async {
            if let Some(local_member) = &local_member {
                transfer_leaderships(&local_member.meta, deadline).await;
            }
        };
        let data = replicas.iter().map(|(_, replica)| transfer_leaderships(&replica.group, deadline));
        tokio::join!(meta, futures_util::future::join_all(data));
    }

    /// Rejects new calls, waits for those in flight, checkpoints the engine and closes everything. If this takes longer
    /// than the deadline, the next start runs a recovery.
    pub async fn shutdown(&self, deadline: Deadline) -> Result<()> {
        // Wait only for half of the remaining time, so that a call that hangs does not use up the time needed to close the
        // data directory.
        let now = Instant::now();
        if !self.router.leaders.close(now + deadline.saturating_duration_since(now) / 2).await {
            tracing::warn!(
                "calls were still in flight at the deadline; their callers will not receive a response"
            );
        }
        self.supervisor.stop_tasks().await;
        // During a replay, the engine contains data from different points in time until every replica has been opened
        // again. If the node stops before that, don't mark the stop as clean: the next start has to repeat the replay,
        // and must not trust the engine's own records of what was applied.
        let local_member = self.view.local_member();
        let replicas = self.replicas.all();
        // Ignore unopened replicas of group 0. They belong to bootstraps that never completed, and are no longer used.
        let recovered = self.replicas.store.unopened().iter().all(|key| key.group == GroupId::META);
        // A replica that was still being opened has not been recovered either.
        let recovered = recovered && {
            let meta = local_member.as_ref().map(|local_member| local_member.meta.key());
            let held: Vec<LogKey> =
                replicas.iter().map(|(_, replica)| replica.group.key()).chain(meta).collect();
            self.replicas.store.opened().iter().all(|key| held.contains(key))
        };
        let whole = recovered || !self.replicas.store.is_replay();
        let stopping = async {
            if let Some(local_member) = &local_member {
                local_member.meta.shutdown().await;
            }
            for (_, replica) in &replicas {
                replica.group.shutdown().await;
            }
            self.transport.shutdown();
        };
        if tokio::time::timeout_at(deadline, stopping).await.is_err() {
            return Err(refused("the groups did not stop before the deadline; the next start will recover"));
        }
        let (replicas, data_dir) = (self.replicas.clone(), self.data_dir.clone());
        let closing = tokio::task::spawn_blocking(move || -> Result<()> {
            replicas.store.checkpoint().map_err(refused)?;
            replicas.store.engine().close().map_err(refused)?;
            replicas.wal.close().map_err(refused)?;
            replicas.lineage.save_all().map_err(refused)?;
            if whole {
                data_dir.mark_clean_stop().map_err(refused)?;
            }
            // Use only half of the remaining time, so that the stop does not count as failed.
            let now = std::time::Instant::now();
            replicas.save_feed(data_dir.path(), now + deadline.into_std().saturating_duration_since(now) / 2);
            Ok(())
        });
        match tokio::time::timeout_at(deadline, closing).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => Err(Error::new(Reason::Internal, error.to_string())),
            Err(_) => Err(refused("closing took longer than the deadline; the next start will recover")),
        }
    }
}

impl NodeHandler for Node {
    fn handle(&self, request: NodeRequest, deadline: Deadline) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            Ok(match request {
                NodeRequest::Describe => {
                    let moves = self.changes.led_moves();
                    let stuck_partitions = self.changes.stuck_partitions();
                    DescribeResponse { moves, stuck_partitions, ..self.status.peer_describe()? }.into_wire()
                }
                NodeRequest::HashAt { partition, replica, index } => {
                    self.integrity.hash_local(partition, replica, index, deadline).await?.into_wire()
                }
                NodeRequest::Compare(partition) => {
                    self.integrity.compare_local(partition, deadline).await?.into_wire()
                }
                NodeRequest::Usage => self.quotas.report().into_wire(),
                NodeRequest::Top => self.top.of_node().into_wire(),
                NodeRequest::Scrub => {
                    self.replicas.scrub_requests.all();
                    Bytes::new()
                }
                NodeRequest::Compact => {
                    self.compaction.request();
                    Bytes::new()
                }
            })
        })
    }
}

/// Runs the periodic checks. They have a task of their own, because a checkpoint can take a long time, especially when
/// the disk is filling up.
async fn run_checks(node: Weak<Node>, mut gauges: Gauges) {
    let mut tick = tokio::time::interval(checkpoints::CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let Some(node) = node.upgrade() else { return };
        // A large engine has thousands of files.
        let compaction = node.compaction.clone();
        let engine = tokio::task::spawn_blocking(move || compaction.measure_engine()).await;
        check(&node, engine.ok().flatten(), &mut gauges);
    }
}

fn check(node: &Node, engine: Option<crate::storage::Sizes>, gauges: &mut Gauges) {
    node.replicas.disk.refresh();
    node.replicas.snapshots.close_idle();
    node.replicas.all().iter().for_each(|(_, replica)| replica.calls.fade());
    node.throttle.update_copy_rate();
    node.status.update_problems();
    node.top.tick();
    let Node { view, replicas, status, changes, throttle, quotas, .. } = node;
    gauges.set(Sources { view, replicas, status, changes, throttle }, engine);
    if let Ok(state) = view.metadata() {
        gauges.teams.set(&state.users, &quotas.refresh());
    }
}

/// How long to wait for the new leader to commit the old leader's entries and to report this.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

async fn transfer_leaderships(group: &raft::Group, deadline: Deadline) {
    let status = group.status();
    if status.role != raft::Role::Leader || status.voters.len() < 2 {
        return;
    }
    match group.step_down(deadline).await {
        Ok(true) => {}
        // The leadership has moved anyway: another replica was elected, or the chosen one took over late.
        Ok(false) if group.status().leader.is_some_and(|leader| leader != group.key().replica) => {}
        Ok(false) => tracing::warn!(key = %group.key(), "no replica has taken over the leadership in time"),
        Err(error) => tracing::warn!(key = %group.key(), %error, "failed to transfer the leadership"),
    }
    // Wait for the results of the last writes, because clients can't receive them after the ports are closed.
    group.wait_for_proposals(deadline.min(Instant::now() + HANDOVER_TIMEOUT)).await;
}

fn recover(options: &Options, wal_metrics: wal::Metrics) -> Result<RecoveredState> {
    let mut data_dir =
        DataDir::open_to_migrate(&options.data_dir, options.engine).map_err(|error| match error {
            crate::storage::Error::Incompatible(why) => mismatch(why),
            error => refused(error),
        })?;
    let join_intent = JOINING.read(data_dir.path()).map_err(refused)?;
    if let Some(join_intent) =
        join_intent.as_ref().filter(|join_intent| join_intent.left_disk_id == data_dir.disk_id())
    {
        let cluster_id = &join_intent.cluster_id;
        let emptied = if join_intent.keeps_data {
            let path = data_dir.aside_dir();
            tracing::info!(cluster_id, path = %path.display(), "setting the old data aside to join again");
            data_dir.set_aside()
        } else {
            tracing::info!(cluster_id, "emptying the data directory to join another cluster");
            data_dir.recreate()
        };
        data_dir = emptied.map_err(refused)?;
    }
    recovery::refuse_interrupted(data_dir.path()).map_err(refused)?;
    let identity = match Identity::read(data_dir.path()).map_err(refused)? {
        Some(identity) => {
            identity.check(data_dir.path(), &options.name, data_dir.disk_id()).map_err(mismatch)?;
            Some(identity)
        }
        None => None,
    };
    // If the node has an identity, the bootstrap file is obsolete and is deleted later.
    let bootstrap = match identity {
        Some(_) => None,
        None => BOOTSTRAP.read(data_dir.path()).map_err(refused)?,
    };
    let members = bootstrap.iter().flat_map(|bootstrap| &bootstrap.initial_members);
    if let Some(me) = members.into_iter().find(|one| one.disk_id == data_dir.disk_id())
        && me.name != options.name
    {
        return Err(mismatch(format!(
            "the data directory {} takes part in a bootstrap as \"{2}\", but node_id is \"{1}\" (if empty, the \
             host name): if the host was renamed, set node_id = \"{2}\"; if the directory is a copy, start with \
             a new data_dir",
            options.data_dir.display(),
            options.name,
            me.name
        )));
    }
    // Opening the log would create an empty one.
    if identity.is_some() && !wal::exists(&data_dir.wal_dir()).map_err(refused)? {
        let dir = data_dir.wal_dir();
        return Err(refused(format!(
            "{} has no segment: the log is incomplete: {START_OVER}",
            dir.display()
        )));
    }
    migration::run(&mut data_dir, options)?;
    let data_dir = Arc::new(data_dir);
    let engine = rebuild_engine::check_engine(&data_dir)?;
    // The log is checked while it is opened, also before anything changes. From then on, the node writes to the directory.
    let started = Instant::now();
    let wal_options = wal::Options {
        cache_bytes: options.memory.log_cache_bytes,
        queue_bytes: options.memory.log_queue_bytes,
        ..wal::Options::new(data_dir.wal_dir())
    };
    let wal = wal::Wal::open(wal_options, wal_metrics).map_err(refused)?;
    tracing::info!(seconds = started.elapsed().as_secs_f64(), "write-ahead log recovered");
    if identity.is_none() && bootstrap.is_none() && !wal.keys().is_empty() {
        return Err(refused(format!(
            "{}: the file IDENTITY is missing, but there is a log: {START_OVER}",
            options.data_dir.display()
        )));
    }
    let lineage = Lineage::open(Arc::new(disk::Disk), data_dir.path(), &options.advertise_addr, &wal)
        .map_err(refused)?;

    let started = Instant::now();
    let clean = data_dir.take_clean_stop().map_err(refused)?;
    let engine = rebuild_engine::open_engine(&data_dir, engine, options, clean)?;
    let store = raft::Store::open(engine, data_dir.path(), clean).map_err(refused)?;
    store.limit_requests(options.memory.outcome_bytes);
    tracing::info!(engine = %options.engine, clean, seconds = started.elapsed().as_secs_f64(), "engine opened");
    Ok(RecoveredState {
        data_dir,
        wal,
        store: Arc::new(store.with_doubts(lineage.doubts().clone())),
        lineage,
        identity,
        bootstrap,
        join_intent,
    })
}

/// Returns the error for options that don't fit the data directory.
fn mismatch(message: String) -> Error {
    Error::new(Reason::InvalidArgument, message)
}
