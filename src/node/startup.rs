//! Starts and stops a node.
//!
//! What happens at startup depends on the data directory. If it contains an identity, the node continues as that
//! member, and opens the replicas that group 0 assigns to it. If it contains an unfinished bootstrap, the node resumes
//! the bootstrap. If it is empty, the node creates a single-node cluster, or contacts its peers ([`join`]).

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::bootstrap::intent::{BOOTSTRAP, FENCE, JOINING};
use super::bootstrap::standalone::Dissolution;
use super::bootstrap::{join, standalone};
use super::disk_space::Disk;
use super::identity::Identity;
use super::membership::local_member::Group0Origin;
use super::membership::{addresses, standing};
use super::reconcile::{execute, ranges, replicas};
use super::repair::{consistency_check, rebuild_engine, replace_replica, scrub};
use super::replica_set::Foundation;
use super::users_lag::Lag;
use super::{
    Deadline, GrpcPeers, Node, Options, Replicas, Router, audit, cluster_version, healing, impairment,
    maintenance, problems, reconnection, recovery, users,
};
use crate::error::{Error, Reason, Result};
use crate::hint::START_OVER;
use crate::proto::v1::{Bootstrap, Fence, JoinIntent};
use crate::storage::DataDir;
use crate::transport::Transport;
use crate::types::{GroupId, LogKey, NodeId};
use crate::{kv, raft, tls, transport, wal};

/// The node's number in a new single-node cluster.
const FIRST_NODE: NodeId = NodeId(1);

pub(super) fn refused(message: impl std::fmt::Display) -> Error {
    Error::new(Reason::Unavailable, message.to_string())
}

/// Returns whether the node with this data directory is a member of a cluster, or has agreed to become one. Also
/// returns true if one of its files can't be read.
pub fn has_cluster(data_dir: &Path) -> bool {
    !matches!(Identity::read(data_dir), Ok(None))
        || !matches!(BOOTSTRAP.read(data_dir), Ok(None))
        || !matches!(JOINING.read(data_dir), Ok(None))
}

/// The state that is recovered from disk before any group starts.
struct RecoveredState {
    data_dir: Arc<DataDir>,
    wal: wal::Wal,
    store: Arc<raft::Store>,
    identity: Option<Identity>,
    bootstrap: Option<Bootstrap>,
    join_intent: Option<JoinIntent>,
}

impl Node {
    /// Opens the data directory, recovers it, and starts the node. When this returns, the node may not be ready for
    /// requests yet: see [`Node::problems`].
    pub async fn open(options: Options, metrics: &prometheus::Registry) -> Result<Arc<Node>> {
        let register = |error: prometheus::Error| Error::new(Reason::Internal, error.to_string());
        let raft_metrics = raft::Metrics::register(metrics).map_err(register)?;
        let wal_metrics = wal::Metrics::register(metrics).map_err(register)?;
        let opening = options.clone();
        let opened = tokio::task::spawn_blocking(move || recover(&opening, wal_metrics))
            .await
            .map_err(|error| Error::new(Reason::Internal, error.to_string()))??;
        let RecoveredState { data_dir, wal, store, identity, bootstrap, join_intent } = opened;
        raft::complete_deletions(&store, &wal).await.map_err(refused)?;
        let check_metrics = consistency_check::Metrics::register(metrics).map_err(register)?;
        let scrub_metrics = scrub::Metrics::register(metrics).map_err(register)?;
        let transport_metrics = transport::Metrics::register(metrics).map_err(register)?;
        let tls_to_peers = options.security.tls_to_peers();
        let transport = Transport::new(options.memory.transport, transport_metrics, tls_to_peers);
        let (audit_events, events) = tokio::sync::mpsc::channel(audit::EVENTS_MAX);
        let is_current =
            |fence: &Fence| identity.as_ref().is_some_and(|it| it.cluster_id == fence.cluster_id);
        let fence = FENCE.read(data_dir.path()).map_err(refused)?.filter(is_current).unwrap_or_default();
        let disk = Disk::new(data_dir.clone(), options.disk_reserve_bytes);
        let foundation = Foundation { wal, store, metrics: raft_metrics, carrier: transport.clone() };
        let replicas = Replicas::new(options.name.clone(), options.memory, disk, foundation);
        replicas.exclusion.send_replace(standing::fence_problem(&fence));
        let (grpc_peers, tokens) =
            (GrpcPeers::new(replicas.clone(), transport.clone()), watch::Sender::default());
        let router = Router::new(replicas.clone(), grpc_peers.clone(), tokens.subscribe(), metrics)
            .map_err(register)?;
        let node = Arc::new(Node {
            replicas,
            router,
            grpc_peers,
            options,
            process_id: random_id()?,
            data_dir,
            transport,
            announcements: addresses::Announcements::default(),
            seen: watch::Sender::new(Vec::new()),
            join_intent: join_intent.filter(|_| identity.is_none()),
            dissolution: watch::Sender::new(Dissolution::Undecided),
            bootstrap_lock: tokio::sync::Mutex::default(),
            state_lock: tokio::sync::Mutex::default(),
            has_started: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            tokens,
            audit_events,
            problem_tracker: problems::Tracker::default(),
            port_problems: std::sync::OnceLock::new(),
            obstacles: healing::Obstacles::default(),
            impairment: impairment::Impairment::default(),
            removal_turns: kv::RemovalTurns::default(),
            fence: tokio::sync::Mutex::new(fence),
            check_metrics,
            compaction_requested: tokio::sync::Notify::new(),
        });
        match (identity, bootstrap) {
            (Some(identity), _) => {
                BOOTSTRAP.remove(node.data_dir.path()).map_err(refused)?;
                let origin = match identity.bootstrapped_alone {
                    true => Group0Origin::Initialize,
                    false => Group0Origin::Existing,
                };
                node.set_local_member(identity, None, origin, &[]).await?;
                // Check this before the node connects to other nodes as this member.
                node.reject_copies().await?;
            }
            (None, Some(bootstrap)) => node.prepare_bootstrap(bootstrap).await?,
            (None, None) if node.options.peers.is_empty() && node.join_intent.is_none() => {
                let identity = bootstrap_alone(&node.data_dir, &node.options)?;
                node.set_local_member(identity, None, Group0Origin::Initialize, &[]).await?;
            }
            (None, None) => {}
        }
        replicas::catch_up(&node).await?;
        // The first calls may arrive before the task below runs.
        let mut lag = Lag::new(Instant::now());
        node.publish_users(&mut lag);
        node.replicas.spawn(users::run(Arc::downgrade(&node), lag));
        node.replicas.spawn(audit::run(Arc::downgrade(&node), events));
        node.replicas.spawn(replicas::run(Arc::downgrade(&node)));
        node.replicas.spawn(ranges::run(Arc::downgrade(&node)));
        node.replicas.spawn(join::run(Arc::downgrade(&node)));
        node.replicas.spawn(addresses::run(Arc::downgrade(&node)));
        node.replicas.spawn(execute::run(Arc::downgrade(&node)));
        node.replicas.spawn(standalone::run(Arc::downgrade(&node)));
        node.replicas.spawn(standing::run(Arc::downgrade(&node)));
        node.replicas.spawn(reconnection::run(Arc::downgrade(&node)));
        node.replicas.spawn(consistency_check::run(Arc::downgrade(&node)));
        node.replicas.spawn(scrub::run(Arc::downgrade(&node), scrub_metrics));
        node.replicas.spawn(replace_replica::run(Arc::downgrade(&node)));
        node.replicas.spawn(healing::run(Arc::downgrade(&node)));
        node.replicas.spawn(cluster_version::run(Arc::downgrade(&node.router)));
        if let Some(tls) = node.tls() {
            node.replicas.spawn(node.transport.clone().replace_connections_after(tls.removals()));
            node.replicas.spawn(audit::watch_secrets(Arc::downgrade(&node), tls.clone()));
            node.replicas.spawn(tls::run(tls));
        }
        maintenance::start(&node, metrics)?;
        Ok(node)
    }

    /// Transfers the leadership of every group that this node leads (invariant 12). Only voters that have caught up can
    /// take over. After that, this node can stop without making clients wait for an election.
    pub async fn transfer_leaderships(&self, deadline: Deadline) {
        self.is_stopping.store(true, Ordering::Relaxed);
        let local_member = self.replicas.local_member();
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
        if !self.router.close(now + deadline.saturating_duration_since(now) / 2).await {
            tracing::warn!(
                "calls were still in flight at the deadline; their callers will not receive a response"
            );
        }
        self.replicas.stop_tasks().await;
        // During a replay, the engine contains data from different points in time until every replica has been opened
        // again. If the node stops before that, don't mark the stop as clean: the next start has to repeat the replay,
        // and must not trust the engine's own records of what was applied.
        let local_member = self.replicas.local_member();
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
        let whole = recovered || !self.replicas.store.is_redo();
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
        let (store, wal, data_dir) =
            (self.replicas.store.clone(), self.replicas.wal.clone(), self.data_dir.clone());
        let closing = tokio::task::spawn_blocking(move || -> Result<()> {
            store.checkpoint().map_err(refused)?;
            store.engine().close().map_err(refused)?;
            wal.close().map_err(refused)?;
            if whole {
                data_dir.mark_clean_stop().map_err(refused)?;
            }
            Ok(())
        });
        match tokio::time::timeout_at(deadline, closing).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => Err(Error::new(Reason::Internal, error.to_string())),
            Err(_) => Err(refused("closing took longer than the deadline; the next start will recover")),
        }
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
    let mut data_dir = DataDir::open(&options.data_dir, options.engine).map_err(refused)?;
    let join_intent = JOINING.read(data_dir.path()).map_err(refused)?;
    if let Some(join_intent) =
        join_intent.as_ref().filter(|join_intent| join_intent.left_disk_id == data_dir.disk_id())
    {
        tracing::info!(
            cluster_id = join_intent.cluster_id,
            "emptying the data directory to join another cluster"
        );
        data_dir = data_dir.recreate().map_err(refused)?;
    }
    let data_dir = Arc::new(data_dir);
    recovery::refuse_interrupted(data_dir.path()).map_err(refused)?;
    let identity = match Identity::read(data_dir.path()).map_err(refused)? {
        Some(identity) => {
            identity.check(data_dir.path(), &options.name, data_dir.disk_id()).map_err(refused)?;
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
        return Err(refused(format!(
            "the data directory {} takes part in a bootstrap as \"{2}\", but node_id is \"{1}\" (if empty, the \
             host name): if the host was renamed, set node_id = \"{2}\"; if the directory is a copy, start with \
             a new data_dir",
            options.data_dir.display(),
            options.name,
            me.name
        )));
    }
    // All read-only checks have passed. From here on, the node writes to the directory.
    let clean = data_dir.take_clean_stop().map_err(refused)?;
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
    let started = Instant::now();
    let engine = rebuild_engine::open_engine(&data_dir, options, clean)?;
    let store = raft::Store::open(engine, data_dir.path(), clean).map_err(refused)?;
    store.limit_requests(options.memory.outcome_bytes);
    tracing::info!(engine = %options.engine, clean, seconds = started.elapsed().as_secs_f64(), "engine opened");
    Ok(RecoveredState { data_dir, wal, store: Arc::new(store), identity, bootstrap, join_intent })
}

/// Writes this node's identity to an empty data directory when it creates a single-node cluster. The identity is
/// durable before anything else is written.
fn bootstrap_alone(data_dir: &DataDir, options: &Options) -> Result<Identity> {
    let identity = Identity {
        cluster_id: random_id()?,
        number: FIRST_NODE,
        name: options.name.clone(),
        disk_id: data_dir.disk_id().to_string(),
        bootstrapped_alone: true,
        former_cluster_ids: Vec::new(),
    };
    identity.write(data_dir.path()).map_err(refused)?;
    tracing::info!(cluster_id = identity.cluster_id, "creating a single-node cluster");
    Ok(identity)
}

/// Returns 128 random bits in hexadecimal.
pub(super) fn random_id() -> Result<String> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
    Ok(id.iter().map(|byte| format!("{byte:02x}")).collect())
}

impl Node {
    /// Sets how much free disk space puts require.
    pub fn set_disk_reserve_bytes(&self, bytes: u64) {
        self.replicas.disk.set_reserve_bytes(bytes);
    }
}
