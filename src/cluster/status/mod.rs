//! Describes the cluster and its problems. Nothing is stored for this: each node describes itself and the groups that it
//! leads, and the node that is asked merges these descriptions. That also works while group 0 has no leader.

pub mod absence;
pub mod assessment;
mod backups;
mod balance;
mod doubts;
mod impairments;
pub mod problems;
mod readiness;
pub mod replicas;
mod slow_majority;
mod standby;
mod tracker;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rushkv_protocol::address::HostPort;
use rushkv_protocol::cluster_url::ClusterUrl;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::budget::fair_share::Pools;
use crate::cluster::options::Security;
use crate::cluster::settings::ClusterSettings;
use crate::cluster::users::expiry;
use crate::error::{Error, Result, refused};
use crate::meta::{self, MemberState, Presence, TokenIndex};
use crate::peer;
use crate::problem::{Problem, kinds, name_nodes};
use crate::proto::v1;
use crate::replicas::{Local, Replicas};
use crate::router::Router;
use crate::runtime::unix_ms;
use crate::supervisor::Supervisor;
use crate::types::{GroupId, NodeId, PartitionId, ReplicaId};
use crate::view::{ClusterView, IN_OTHER_CLUSTER, NO_CLUSTER_YET, clock};
use crate::{dev_build, metrics, raft};
use absence::Obstacles;
use problems::merge;
use tracker::Subject;

/// Timeout for responses from the other nodes.
const DESCRIBE_TIMEOUT: Duration = Duration::from_millis(500);

/// A group also lacks a leader for the milliseconds of a handover, and the nodes describe themselves at different moments.
/// So if a leader has been missing for less than `CONFIRM_AGE_MS`, the nodes are asked again after this pause.
const CONFIRM_PAUSE: Duration = Duration::from_millis(200);
const CONFIRM_AGE_MS: u64 = 2000;

/// Maximum number of addresses in the URL for clients. Clients discover the remaining addresses through these nodes.
const URL_ADDRESSES_MAX: usize = 5;

/// The state of the cluster, as one node knows it.
#[derive(Debug, Clone)]
pub struct ClusterInfo {
    pub summary: v1::InfoResponse,
    pub nodes: Vec<v1::Node>,
    pub partitions: Vec<v1::Partition>,
}

impl ClusterInfo {
    /// Returns the information unless the node that responded was removed or is fenced. Such a node does not know the
    /// current members.
    ///
    /// # Errors
    /// Returns `Reason::Unavailable`, so that clients ask another node.
    pub fn of_member(self) -> Result<ClusterInfo> {
        match rushkv_protocol::removed(&self.summary) {
            Some(problem) => Err(refused(&problem.message).with(rushkv_protocol::rpc::HAS_HINT, true)),
            None => Ok(self),
        }
    }
}

/// Describes this node and its cluster, with their problems.
#[derive(Debug)]
pub struct ClusterStatus {
    view: Arc<ClusterView>,
    supervisor: Arc<Supervisor>,
    replicas: Arc<Replicas>,
    router: Arc<Router>,
    settings: Arc<ClusterSettings>,
    security: Security,
    /// Whether this node would create a cluster of its own if it started on an empty disk.
    bootstraps_alone: bool,
    tokens: watch::Receiver<Arc<TokenIndex>>,
    /// Why replicas can't move. The healer sets this.
    pub(crate) obstacles: Obstacles,
    problem_tracker: tracker::Tracker,
    port_problems: OnceLock<Arc<Pools>>,
    /// The server sets this when it starts.
    pub(crate) port_metrics: OnceLock<Arc<metrics::Grpc>>,
    /// Whether the node has finished its start, and whether it is about to stop.
    has_started: AtomicBool,
    pub(crate) is_stopping: AtomicBool,
    /// See [`v1::Node::busy_percent`]. The job for the gauges sets this.
    pub(crate) busy_percent: AtomicU32,
}

impl ClusterStatus {
    pub(crate) fn new(
        local: &Local,
        router: Arc<Router>,
        settings: Arc<ClusterSettings>,
        security: Security,
        bootstraps_alone: bool,
        tokens: watch::Receiver<Arc<TokenIndex>>,
    ) -> Arc<ClusterStatus> {
        Arc::new(ClusterStatus {
            view: local.view.clone(),
            supervisor: local.supervisor.clone(),
            replicas: local.replicas.clone(),
            router,
            settings,
            security,
            bootstraps_alone,
            tokens,
            obstacles: Obstacles::default(),
            problem_tracker: Default::default(),
            port_problems: OnceLock::new(),
            port_metrics: OnceLock::new(),
            has_started: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            busy_percent: AtomicU32::new(0),
        })
    }

    /// Returns the state of the cluster. A handover between leaders does not count as a problem.
    pub async fn cluster_info(&self) -> Result<ClusterInfo> {
        let info = self.collect().await?;
        let missing = info.summary.problems.iter().filter(|problem| assessment::is_leader_missing(problem));
        let since = missing.map(|problem| problem.since_unix_ms).min();
        if since.is_none_or(|since| unix_ms().saturating_sub(since) >= CONFIRM_AGE_MS) {
            return Ok(info);
        }
        tokio::time::sleep(CONFIRM_PAUSE).await;
        self.collect().await
    }

    /// Returns the state of the cluster, based on what this node knows and on what other nodes report within
    /// [`DESCRIBE_TIMEOUT`].
    async fn collect(&self) -> Result<ClusterInfo> {
        let cluster = self.view.require_cluster()?;
        let local_member = self.view.local_member().ok_or_else(|| self.view.no_leader(GroupId::META))?;
        let state = &cluster.state;
        let deadline = Instant::now() + DESCRIBE_TIMEOUT;
        let asked = self.router.peers.ask_others(state, peer::Describe {}, deadline);
        let mut responses: BTreeMap<NodeId, v1::Node> = BTreeMap::new();
        let mut led: BTreeMap<PartitionId, v1::Partition> = BTreeMap::new();
        let mut problems = self.reported_problems();
        let mut unreachable = Vec::new();
        for (number, answer) in asked.await {
            match answer {
                Ok(answer) => {
                    let name = self.view.member_name(number);
                    let clocks = [(self.view.name(), unix_ms()), (name.as_str(), answer.clock_unix_ms)];
                    problems.extend(clock::difference(clocks));
                    answer.problems.into_iter().for_each(|problem| merge(&mut problems, problem));
                    responses.extend(answer.node.map(|node| (number, node)));
                    led.extend(answer.partitions.into_iter().map(|one| (PartitionId(one.id), one)));
                }
                Err(error) => unreachable.push((number, error)),
            }
        }
        let (mine, mine_led) = self.describe()?;
        responses.insert(local_member.number(), mine);
        led.extend(mine_led.into_iter().map(|one| (PartitionId(one.id), one)));
        let group0 = local_member.meta.status();
        let leader = group0.live_leader().and_then(|leader| state.name_of(leader.node()));
        let mut nodes: Vec<v1::Node> = (state.members.iter())
            .map(|(number, member)| {
                let mut info = match responses.remove(number) {
                    Some(info) => v1::Node { is_reachable: true, ..info },
                    None => member_info(state, *number, member),
                };
                info.is_group0_leader = leader.as_deref() == Some(&member.name);
                info.set_group0_role(role_in(&group0, *number));
                info.set_state(node_state(state, *number, member));
                info
            })
            .collect();
        // An excluded node has no current information about the partitions.
        let is_excluded = self.view.is_excluded();
        let partitions: Vec<v1::Partition> = (cluster.routing.routes().iter())
            .filter(|_| !is_excluded)
            .map(|route| {
                let by_leader = led.remove(&route.partition);
                let info = by_leader.unwrap_or_else(|| {
                    self.partition_info(state, route.partition, (route.first, route.last))
                });
                // The leader may know of a split earlier or later than this node.
                v1::Partition { first_hash: route.first, last_hash: route.last, ..info }
            })
            .collect();
        let unknown = self.unknown_leaders(state, &partitions, &problems);
        problems.extend(unknown);
        let has_majority = assessment::has_leaders(&problems);
        // An isolated node has not called the others, so it knows nothing about them.
        unreachable.retain(|_| !self.replicas.lineage.is_isolated());
        for (number, error) in unreachable {
            let name = state.name_of(number).unwrap_or_default();
            // A node that reports a bad link is not down.
            if problems.iter().any(|it| it.reason == kinds::LINK_BAD.reason && it.nodes.contains(&name)) {
                continue;
            }
            let since = self.problem_tracker.since(Subject::Unreachable(number));
            let mut problem = unreachable_problem(&name, &error, has_majority);
            if !self.replicas.lineage.may_forward() {
                problem = problem.with_fix(
                    "start it; if it runs on a copy of its data, see docs/operations/outdated-node.md",
                );
            }
            problems.push(problem.report(&[&name], since));
        }
        standby::assess(&mut problems, unix_ms());
        problems.extend(self.slow_partitions(&partitions));
        problems.extend(balance::outlier(&partitions));
        problems.extend(balance::busy_leader(&nodes, &partitions).filter(|_| !state.is_splitting()));
        problems.extend(backups::overdue(&state.backups, unix_ms()).into_iter().filter(|_| !is_excluded));
        let zones = state.critical_zones().into_iter().filter(|_| !is_excluded);
        problems.extend(zones.map(|loss| Problem::new(kinds::ZONE_LOSS_NOT_TOLERATED, loss).report(&[], 0)));
        problems
            .extend(self.notices().into_iter().filter(|_| !is_excluded).map(|notice| notice.report(&[], 0)));
        problems.iter_mut().for_each(name_nodes);
        assessment::sort_causes_first(&mut problems);
        balance::set_shares(&mut nodes, &partitions);
        let summary = v1::InfoResponse {
            cluster_id: state.cluster_id.clone(),
            cluster_name: state.cluster_name.clone(),
            cluster_version: state.version,
            epoch: state.epoch.0,
            leader: leader.unwrap_or_default(),
            node_count: count(nodes.len()),
            partition_count: count(partitions.len()),
            partitions_with_leader: count(partitions.iter().filter(|one| !one.leader.is_empty()).count()),
            replicas: state.replicas,
            answered_by: nodes.iter().find(|node| node.name == self.view.name()).cloned(),
            is_healthy: assessment::is_healthy(&problems),
            problems,
            settings: self.settings.current_settings(),
            backup_at_unix_ms: state.backups.newest().map_or(0, |point| point.at),
            cluster_url: self.cluster_url().map(|url| url.expose()).unwrap_or_default(),
        };
        Ok(ClusterInfo { summary, nodes, partitions })
    }

    /// Returns what concerns single users, and not the health of the cluster.
    fn notices(&self) -> Vec<Problem> {
        let full = self.replicas.full_quotas();
        let of_quotas = full.descriptions().map(|message| Problem::new(kinds::QUOTA_EXCEEDED, message));
        of_quotas.chain(expiry::notice(self.tokens.borrow().users(), unix_ms())).collect()
    }

    /// Describes this node to another one. The moves are missing.
    pub fn peer_describe(&self) -> Result<v1::DescribeResponse> {
        let (node, partitions) = self.describe()?;
        let users_revision = self.tokens.borrow().users().revision;
        Ok(v1::DescribeResponse {
            cluster_version_max: meta::supported_version(),
            node: Some(node),
            partitions,
            problems: self.reported_problems(),
            users_revision,
            unreachable_ms: self
                .unreachable()
                .into_iter()
                .map(|(number, silence)| (number.0, millis(silence)))
                .collect(),
            disk_reserve_bytes: self.replicas.disk.reserve_bytes,
            replicas_max: self.replicas.memory.replicas_max,
            clock_unix_ms: unix_ms(),
            epoch: self.view.metadata().map_or(0, |state| state.epoch.0),
            ..v1::DescribeResponse::default()
        })
    }

    /// Returns the members that this node is not connected to, and for how long.
    pub(crate) fn unreachable(&self) -> BTreeMap<NodeId, Duration> {
        self.problem_tracker.unreachable()
    }

    /// Returns information about this node and the partitions that it leads.
    pub(crate) fn describe(&self) -> Result<(v1::Node, Vec<v1::Partition>)> {
        let cluster = self.view.require_cluster()?;
        let local_member = self.view.local_member().ok_or_else(|| self.view.no_leader(GroupId::META))?;
        let number = local_member.number();
        let member = cluster.state.members.get(&number).ok_or_else(|| {
            let name = self.view.name();
            let why = match cluster.state.removed.contains_key(&number) {
                true => format!("node \"{name}\" is no longer a member of its cluster"),
                false => format!("node \"{name}\" does not know yet that it is a member"),
            };
            refused(why)
        })?;
        let replicas = self.replicas.all();
        let led: Vec<PartitionId> = replicas
            .iter()
            .filter(|(_, replica)| replica.group.status().role == raft::Role::Leader)
            .map(|(id, _)| *id)
            .collect();
        let mut info = member_info(&cluster.state, number, member);
        info.is_group0_leader = local_member.meta.status().role == raft::Role::Leader;
        info.program_version = env!("CARGO_PKG_VERSION").to_string();
        info.is_unoptimised = dev_build::IS_UNOPTIMISED;
        info.engine = self.replicas.store.engine().kind().to_string();
        info.started_at_unix_ms = self.router.metadata.started_at_unix_ms;
        info.disk_free_bytes = self.replicas.disk.free_bytes();
        info.disk_total_bytes = self.replicas.disk.total_bytes();
        info.disk_reserve_bytes = self.replicas.disk.reserve_bytes;
        info.replica_count = count(replicas.len());
        info.leader_count = count(led.len());
        info.engine_disk_bytes = self.replicas.store.engine().sizes().map_or(0, |sizes| sizes.disk_bytes);
        info.wal_bytes = self.replicas.wal.disk_bytes();
        info.calls = self.port_metrics.get().map(|metrics| metrics.client_calls());
        info.busy_percent = self.busy_percent.load(Ordering::Relaxed);
        info.bootstraps_alone = self.bootstraps_alone;
        info.security = Some(self.security.describe());
        // A partition that a split is filling has no route yet, but needs healing like any other.
        let ranges: BTreeMap<_, _> =
            cluster.routing.routes().iter().map(|it| (it.partition, (it.first, it.last))).collect();
        let partitions = led
            .iter()
            .map(|id| self.partition_info(&cluster.state, *id, ranges.get(id).copied().unwrap_or_default()))
            .collect();
        Ok((info, partitions))
    }

    fn partition_info(
        &self,
        state: &meta::State,
        id: PartitionId,
        (first_hash, last_hash): (u64, u64),
    ) -> v1::Partition {
        let mut info = v1::Partition { id: id.0, first_hash, last_hash, ..v1::Partition::default() };
        let Some(replica) = self.replicas.replica(id) else {
            // During an outage, the operator has to see which nodes hold the partition. Their roles are unknown here.
            let placed = |it: &ReplicaId| v1::Replica {
                id: it.0,
                node: state.name_of(it.node()).unwrap_or_default(),
                ..v1::Replica::default()
            };
            info.replicas = state.current_replicas(id).iter().map(placed).collect();
            return info;
        };
        let status = replica.group.status();
        info.leader =
            status.live_leader().and_then(|leader| state.name_of(leader.node())).unwrap_or_default();
        info.term = status.term;
        info.commit_index = status.commit_index();
        info.applied_index = status.applied.map_or(0, |id| id.index);
        info.revision = replica.feed.newest();
        info.calls_per_second = replica.calls.per_second();
        info.key_count = replica.totals.keys();
        info.data_bytes = replica.totals.bytes();
        let key = replica.group.key();
        let desired = state.desired(key.group).unwrap_or_default();
        info.is_degraded = !self.missing_replicas(key, &desired, &status).is_empty();
        info.is_joint = status.joint;
        let here = key.replica;
        // Only the leader is certain to know the current voters.
        let voters: &[ReplicaId] = if status.role == raft::Role::Leader { &status.voters } else { &[] };
        info.replicas = (listed_replicas(state.current_replicas(id), voters).iter())
            .map(|replica| v1::Replica {
                id: replica.0,
                node: state.name_of(replica.node()).unwrap_or_default(),
                role: role_of(*replica, here, &status).into(),
                match_index: match_of(*replica, here, &status),
                silent_ms: status.silence(*replica).map(millis),
            })
            .collect();
        info
    }

    /// Returns the URL for clients, without a token. `None` if clients can't connect with TLS.
    pub fn cluster_url(&self) -> Option<ClusterUrl> {
        let tls = self.security.tls()?;
        let state = self.view.metadata().ok()?;
        let members = state.members.values().filter(|member| member.state == MemberState::Active);
        let addresses = members.filter_map(|member| HostPort::parse(&member.address, None).ok());
        let addresses: Vec<HostPort> = addresses.take(URL_ADDRESSES_MAX).collect();
        (!addresses.is_empty()).then(|| ClusterUrl { addresses, token: None, ca_hash: tls.ca_hash() })
    }
}

fn count(items: usize) -> u32 {
    u32::try_from(items).unwrap_or(u32::MAX)
}

/// Describes a member that does not respond. The error of a remote call starts with the member's name.
fn unreachable_problem(name: &str, error: &Error, has_majority: bool) -> Problem {
    let why = error.message.strip_prefix(&format!("{name}: ")).unwrap_or(&error.message);
    let problem = Problem::new(kinds::NODE_UNREACHABLE, format!("{name} does not respond: {why}"));
    if error.metadata.contains_key(IN_OTHER_CLUSTER) {
        // Starting or replacing the node would not help.
        problem.with_fix("it is running, but in another cluster; follow the message of the fenced node")
    } else if !has_majority {
        problem.with_fix(
            "start it; to shrink the cluster, then run rushkvctl cluster leave {nodes} before you stop it; if its disk is \
             lost, see rushkv recover --help",
        )
    } else if error.metadata.contains_key(NO_CLUSTER_YET) {
        // A node that has just been admitted responds, but not as a member.
        problem.with_fix("it is running, but not as a member; unless it is just starting, follow its message")
    } else {
        problem
    }
}

/// Returns the information that group 0 has about a member. All other fields are empty.
fn member_info(state: &meta::State, number: NodeId, member: &meta::Member) -> v1::Node {
    v1::Node {
        name: member.name.clone(),
        number: number.0.into(),
        address: member.address.clone(),
        zone: member.zone.clone(),
        weight: state.weight_of(number),
        state: node_state(state, number, member).into(),
        ..v1::Node::default()
    }
}

fn node_state(state: &meta::State, number: NodeId, member: &meta::Member) -> v1::NodeState {
    match (member.state, state.presence(number)) {
        (meta::MemberState::Leaving, _) => v1::NodeState::Leaving,
        (meta::MemberState::Active, Presence::Present) => v1::NodeState::Active,
        (meta::MemberState::Active, Presence::Drained) => v1::NodeState::Drained,
        (meta::MemberState::Active, Presence::Away | Presence::Lost) => v1::NodeState::Away,
    }
}

/// Returns the desired replicas, followed by the other voters. A replica that moves away keeps its vote until the new
/// one is complete, so it counts for the majority.
fn listed_replicas(desired: &[ReplicaId], voters: &[ReplicaId]) -> Vec<ReplicaId> {
    desired.iter().chain(voters.iter().filter(|voter| !desired.contains(voter))).copied().collect()
}

/// Returns the role of a replica, as seen by the local replica (`here`).
fn role_of(replica: ReplicaId, here: ReplicaId, status: &raft::Status) -> v1::ReplicaRole {
    if replica == here {
        return match status.role {
            raft::Role::Leader => v1::ReplicaRole::Leader,
            raft::Role::Follower => v1::ReplicaRole::Follower,
            raft::Role::Learner => v1::ReplicaRole::Learner,
            raft::Role::Candidate => v1::ReplicaRole::Candidate,
        };
    }
    match status.live_leader() {
        Some(leader) if leader == replica => v1::ReplicaRole::Leader,
        _ if status.learners.contains(&replica) => v1::ReplicaRole::Learner,
        _ => v1::ReplicaRole::Follower,
    }
}

/// Returns a node's role in group 0, as seen by this node.
fn role_in(group0: &raft::Status, number: NodeId) -> v1::ReplicaRole {
    let of = |replicas: &[ReplicaId]| replicas.iter().any(|replica| replica.node() == number);
    match group0.live_leader() {
        Some(leader) if leader.node() == number => v1::ReplicaRole::Leader,
        _ if of(&group0.voters) => v1::ReplicaRole::Follower,
        _ if of(&group0.learners) => v1::ReplicaRole::Learner,
        _ => v1::ReplicaRole::Unspecified,
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn match_of(replica: ReplicaId, here: ReplicaId, status: &raft::Status) -> u64 {
    if replica == here { status.last_index } else { status.matched(replica) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Reason;

    #[test]
    fn an_unreachable_node_is_identified_only_by_its_name() {
        for message in ["kv3: timed out", "timed out"] {
            let error = Error::new(Reason::Unavailable, message);
            assert_eq!(unreachable_problem("kv3", &error, true).message, "kv3 does not respond: timed out");
        }
    }

    #[test]
    fn the_fix_for_an_unreachable_node_depends_on_the_cause() {
        let down = Error::new(Reason::Unavailable, "timed out");
        for (error, has_majority, expected) in [
            (down.clone(), true, "rushkvctl node replace"),
            (down.clone(), false, "rushkv recover"),
            (down.clone().with(NO_CLUSTER_YET, true), true, "not as a member"),
            (down.with(IN_OTHER_CLUSTER, true), false, "in another cluster"),
        ] {
            let fix = unreachable_problem("kv3", &error, has_majority).report(&[], 0).fix;
            assert!(fix.contains(expected), "{fix}");
        }
    }

    #[test]
    fn a_replica_that_moves_away_is_listed_while_it_votes() {
        let [a, b, old, new] = [1, 2, 3, 4].map(|number| ReplicaId::new(NodeId(number), 1));
        assert_eq!(listed_replicas(&[b, new, a], &[a, b, old]), [b, new, a, old]);
        assert_eq!(listed_replicas(&[b, new, a], &[a, b, new]), [b, new, a]);
    }
}
