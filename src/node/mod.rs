//! Builds the parts of a node, and starts their jobs. No part knows [`Node`].
//!
//! What happens at startup depends on the data directory. If it contains an identity, the node continues as that
//! member, and opens the replicas that group 0 assigns to it. If it contains an unfinished bootstrap, the node resumes
//! the bootstrap. If it is empty, the node creates a single-node cluster, or contacts its peers ([`join`]).

mod recover;
mod requests;
mod shutdown;

use std::sync::{Arc, Weak};

use tokio::sync::watch;
use tokio::time::Instant;

use crate::budget::disk_space::Disk;
use crate::cluster::audit::{self, Audit};
use crate::cluster::backup::Backups;
use crate::cluster::changes::Changes;
use crate::cluster::gauges::{Gauges, Sources};
use crate::cluster::healing::{self, Healer};
use crate::cluster::impairment;
use crate::cluster::lost_state::{outdated, standing, witness};
use crate::cluster::membership::bootstrap::intent::FENCE;
use crate::cluster::membership::bootstrap::{join, standalone};
use crate::cluster::membership::{Membership, addresses, random_id};
use crate::cluster::moves::throttle::Throttle;
use crate::cluster::moves::{Hooks, Reconciler, open};
use crate::cluster::options::Options;
use crate::cluster::quotas::{self, Quotas};
use crate::cluster::settings::ClusterSettings;
use crate::cluster::status::ClusterStatus;
use crate::cluster::top::Top;
use crate::cluster::users::lag::Lag;
use crate::cluster::users::{self, UserDirectory};
use crate::compaction::{self, Compaction};
use crate::error::{Error, Reason, Result, refused};
use crate::integrity::{Integrity, consistency_check, replace_replica, scrub};
use crate::peer::Peers;
use crate::peer::grpc::GrpcNetwork;
use crate::proto::v1::Fence;
use crate::replicas::upkeep::{checkpoints, old_values, reconnection};
use crate::replicas::{Foundation, Local, Replicas};
use crate::router::serve::PeerService;
use crate::router::{Router, cluster_version, feed};
use crate::storage::DataDir;
use crate::supervisor::Supervisor;
use crate::tls::{self, Tls};
use crate::transport::{self, Transport};
use crate::view::ClusterView;
use crate::{meta, raft, wal};
use recover::{RecoveredState, recover};
pub use recover::{has_cluster, recorded_name};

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
        local.view.exclusions.send_modify(|all| all.fenced = standing::fence_message(&fence));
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
        tasks.spawn(crate::cluster::lost_state::doubts::run(Arc::downgrade(&node.reconciler)));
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
