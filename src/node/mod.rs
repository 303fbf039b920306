//! Builds the parts of a node, and starts their jobs. No part knows [`Node`].
//!
//! What happens at startup depends on the data directory. If it contains an identity, the node continues as that
//! member, and opens the replicas that group 0 assigns to it. If it contains an unfinished bootstrap, the node resumes
//! the bootstrap. If it is empty, the node creates a single-node cluster, or contacts its peers (`cluster/membership/bootstrap/`).

mod busy;
pub(crate) mod jobs;
mod recover;
mod requests;
mod shutdown;

use std::sync::Arc;

use tokio::sync::watch;

use crate::budget::disk_space::Disk;
use crate::cluster::audit::Audit;
use crate::cluster::backup::Backups;
use crate::cluster::changes::Changes;
use crate::cluster::healing::Healer;
use crate::cluster::lost_state::standing;
use crate::cluster::membership::bootstrap::intent::FENCE;
use crate::cluster::membership::{Membership, random_id};
use crate::cluster::moves::throttle::Throttle;
use crate::cluster::moves::{Hooks, Reconciler, open};
use crate::cluster::options::Options;
use crate::cluster::quotas::Quotas;
use crate::cluster::settings::ClusterSettings;
use crate::cluster::status::ClusterStatus;
use crate::cluster::top::Top;
use crate::cluster::users::UserDirectory;
use crate::compaction::Compaction;
use crate::error::{Error, Reason, Result, refused};
use crate::integrity::{Integrity, consistency_check};
use crate::peer::Peers;
use crate::peer::grpc::GrpcNetwork;
use crate::proto::v1::Fence;
use crate::replicas::{Foundation, Local, Replicas};
use crate::router::Router;
use crate::storage::DataDir;
use crate::supervisor::Supervisor;
use crate::tls::Tls;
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
    pub top: Arc<Top>,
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
        let transport_metrics = transport::Metrics::register(metrics).map_err(register)?;
        let tls_to_peers = options.security.tls_to_peers();
        let transport =
            Transport::new(options.memory.transport, transport_metrics, tls_to_peers, lineage.clone());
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
        let tls = options.security.tls().cloned();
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
        let audit = Audit::new(&local, router.clone());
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
            top: Top::new(&local, router.peers.clone(), metrics).map_err(register)?.into(),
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
        let Node { supervisor, replicas, router, reconciler, healer, status, .. } = &*node;
        supervisor.register(metrics).map_err(register)?;
        let parts = jobs::Parts { replicas, router, reconciler, healer, status };
        jobs::list(parts, Some(&node), metrics)
            .map_err(register)?
            .into_iter()
            .for_each(|job| supervisor.start(job));
        Ok(node)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.supervisor.stop_tasks());
    }
}
