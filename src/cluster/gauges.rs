//! Gauges for Prometheus: disk, engine, replicas, the cluster as this node knows it, and the groups that this node
//! leads.
//!
//! All gauges are updated once a second, and not whenever a value changes. Scrapes are seconds apart anyway, and this
//! keeps the updates off the request path.

mod teams;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use prometheus::{IntGauge, IntGaugeVec, Registry};
use tokio::time::Instant;

use crate::cluster::changes::Changes;
use crate::cluster::moves::throttle::Throttle;
use crate::cluster::quotas::Quotas;
use crate::cluster::status::ClusterStatus;
use crate::cluster::status::replicas::missing_entries;
use crate::meta;
use crate::proto::v1;
use crate::raft::{Role, Status};
use crate::registry::RegistryExt as _;
use crate::replicas::Replicas;
use crate::runtime::unix_ms;
use crate::storage::Sizes;
use crate::types::{LogKey, ReplicaId};
use crate::view::ClusterView;
use crate::view::identity::Identity;

/// A replica that has not responded for longer than this counts as silent. This is the duration of about ten
/// heartbeats. `rushkvctl` and the detection of live leaders use the same limit.
const SILENT_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Gauges {
    pub(crate) teams: teams::TeamGauges,
    pub(crate) info: IntGaugeVec,
    disk_free: IntGauge,
    disk_total: IntGauge,
    engine_disk: IntGauge,
    engine_memory: IntGauge,
    keys: IntGauge,
    expiring_keys: IntGauge,
    data_bytes: IntGauge,
    replicas: IntGauge,
    leaders: IntGauge,
    partitions_without_leader: IntGauge,
    degraded: IntGauge,
    disk_reserve: IntGauge,
    disk_low: IntGauge,
    impaired: IntGauge,
    damaged: IntGauge,
    halted: IntGauge,
    snapshots: IntGauge,
    intents: IntGauge,
    decisions: IntGauge,
    oldest_lock: IntGauge,
    members: IntGauge,
    epoch: IntGauge,
    backup_time: IntGauge,
    backup_interval: IntGauge,
    backup_failing_targets: IntGauge,
    standby_lag: IntGauge,
    partitions: IntGauge,
    partitions_wanted: IntGauge,
    has_leader: IntGauge,
    lag: IntGauge,
    silent: IntGauge,
    purged: IntGauge,
    moves_waiting: IntGauge,
    moves_copying: IntGauge,
    moves_left: IntGauge,
    copy_rate: IntGauge,
    followers: Followers,
}

/// The parts that the gauges describe.
pub(crate) struct Sources {
    pub view: Arc<ClusterView>,
    pub replicas: Arc<Replicas>,
    pub status: Arc<ClusterStatus>,
    pub changes: Arc<Changes>,
    pub throttle: Arc<Throttle>,
    pub quotas: Arc<Quotas>,
}

impl Gauges {
    /// # Errors
    /// Returns an error if `registry` already has metrics with these names.
    pub fn register(registry: &Registry) -> prometheus::Result<Gauges> {
        let gauge = |name, help| registry.gauge(name, help);
        Ok(Gauges {
teams: teams::TeamGauges::register(registry)?,
            info: registry.gauge_vec("rushkv_node_info",
                "Identity of this node in the labels, exported while it is a member of a cluster; the value is \
                 always 1.",
            &["node", "number", "cluster_id"],
        )?,
            disk_free: gauge("rushkv_node_disk_free_bytes", "Free space on the data directory's disk.")?,
            disk_total: gauge("rushkv_node_disk_total_bytes", "Size of the data directory's disk.")?,
            impaired: gauge(
                "rushkv_node_impaired",
                "1 while the disk or the links of this node are much worse than those of another node, else 0.",
            )?,
            engine_disk: gauge("rushkv_engine_disk_bytes", "Size of the storage engine's files.")?,
            engine_memory: gauge(
                "rushkv_engine_memory_bytes",
                "Memory that the storage engine reports for its caches and write buffers.",
            )?,
            keys: gauge("rushkv_node_keys", "Keys in the replicas of this node.")?,
            expiring_keys: gauge(
                "rushkv_node_expiring_keys",
                "Keys in the replicas of this node that expire, including expired ones that are not removed yet.",
            )?,
            data_bytes: gauge(
                "rushkv_node_data_bytes",
                "Size of the keys and values in the replicas of this node.",
            )?,
            replicas: gauge("rushkv_node_replicas", "Partitions with a replica on this node.")?,
            leaders: gauge("rushkv_node_leaders", "Partitions that this node leads.")?,
            partitions_without_leader: gauge(
                "rushkv_node_partitions_without_leader",
                "Partitions that have a replica on this node, but no live leader that this node knows of.",
            )?,
            degraded: gauge(
                "rushkv_node_partitions_degraded",
                "Partitions that this node leads and that have a missing, silent or lagging replica.",
            )?,
            disk_reserve: gauge(
                "rushkv_node_disk_reserve_bytes",
                "Free disk space below which this node rejects puts.",
            )?,
            disk_low: gauge(
                "rushkv_node_disk_low",
                "1 while this node rejects puts because its disk is low, else 0.",
            )?,
            damaged: gauge(
                "rushkv_node_replicas_corrupted",
                "Replicas on this node that failed verification or can't be read.",
            )?,
            halted: gauge(
                "rushkv_node_partitions_halted",
                "Partitions with a replica on this node that are halted because their replicas differ and \
                 no majority agrees.",
            )?,
            snapshots: gauge("rushkv_node_open_snapshots", "Snapshots of clients that are open on this node.")?,
            intents: gauge(
                "rushkv_transaction_intents",
                "Prepared parts of transactions in the partitions that this node leads. Each locks its tags.",
            )?,
            decisions: gauge(
                "rushkv_transaction_decisions",
                "Committed transactions that the partitions led by this node still have to finish in others.",
            )?,
            oldest_lock: gauge(
                "rushkv_transaction_oldest_lock_seconds",
                "Age of the oldest lock of a transaction in the partitions that this node leads, in whole seconds.",
            )?,
            members: gauge(
                "rushkv_cluster_members",
                "Members of the cluster, including those that are leaving.",
            )?,
            backup_time: gauge(
                "rushkv_cluster_backup_timestamp_seconds",
                "Unix time of the newest verified backup, or 0 if there is none or it was lost. With continuous backups, it is \
                 that of the target that is furthest behind.",
            )?,
            backup_interval: gauge(
                "rushkv_cluster_backup_interval_seconds",
                "Time after that backup at which the next one is due: --point-every, or a day.",
            )?,
            backup_failing_targets: gauge(
                "rushkv_cluster_backup_failing_targets",
                "Backup targets whose newest point can't be restored, or whose runner died before the first one.",
            )?,
            standby_lag: gauge(
                "rushkv_node_standby_lag_seconds",
                "In a standby, the age of the last point of the backup that the replicas of this node have. Otherwise 0.",
            )?,
            partitions: gauge("rushkv_cluster_partitions", "Partitions that serve keys.")?,
            partitions_wanted: gauge(
                "rushkv_cluster_partitions_wanted",
                "Partitions once all splits are complete.",
            )?,
            epoch: gauge(
                "rushkv_cluster_epoch",
                "Epoch of the cluster, which grows with every change to the members or the placement.",
            )?,
            has_leader: gauge(
                "rushkv_cluster_has_leader",
                "1 while this node knows a live leader of group 0, else 0.",
            )?,
            lag: gauge(
                "rushkv_raft_replication_lag_entries",
                "Largest number of committed log entries that a replica lacks, in the groups that this node \
                 leads.",
            )?,
            silent: gauge(
                "rushkv_raft_followers_silent",
                "Followers and learners that have not responded to this node, their leader, for 2 s.",
            )?,
            purged: gauge(
                "rushkv_raft_purged_index",
                "Highest log index up to which this node has purged a group's log.",
            )?,
            moves_waiting: gauge(
                "rushkv_node_moves_waiting",
                "Partitions that this node leads and whose replicas have not started to move.",
            )?,
            moves_copying: gauge(
                "rushkv_node_moves_copying",
                "Partitions that this node leads and whose data is being copied to new replicas.",
            )?,
            moves_left: gauge(
                "rushkv_node_moves_remaining_bytes",
                "Data that this node still has to copy to new replicas of the partitions that it leads.",
            )?,
            copy_rate: gauge(
                "rushkv_node_copy_rate_limit_bytes",
                "Bytes per second at which this node may copy replicas, depending on the latency of its clients.",
            )?,
            followers: Followers::default(),
        })
    }

    /// Updates the gauges from the current state of the node and its engine.
    pub fn set(&mut self, node: &Sources, engine: Option<Sizes>) {
        if let Ok(state) = node.view.metadata() {
            self.teams.set(&state.users, &node.quotas.refresh());
        }
        set(&self.disk_free, node.replicas.disk.free_bytes());
        set(&self.disk_total, node.replicas.disk.total_bytes());
        if let Some(sizes) = engine {
            set(&self.engine_disk, sizes.disk_bytes);
            set(&self.engine_memory, sizes.memory_bytes);
        }
        let replicas = node.replicas.all();
        let data: Vec<(LogKey, Status)> =
            replicas.iter().map(|(_, replica)| (replica.group.key(), replica.group.status())).collect();
        set(&self.keys, replicas.iter().map(|(_, replica)| replica.totals.keys()).sum());
        set(&self.expiring_keys, replicas.iter().map(|(_, replica)| replica.totals.expiring_keys()).sum());
        set(&self.data_bytes, replicas.iter().map(|(_, replica)| replica.totals.bytes()).sum());
        set(&self.replicas, data.len() as u64);
        let leads = |status: &Status| status.role == Role::Leader && status.live_leader().is_some();
        set(&self.leaders, data.iter().filter(|(_, status)| leads(status)).count() as u64);
        set(&self.partitions_without_leader, node.status.partitions_without_leader().len() as u64);
        set(&self.degraded, node.status.degraded_partitions().len() as u64);
        set(&self.disk_reserve, node.replicas.disk.reserve_bytes);
        set(&self.disk_low, u64::from(node.replicas.disk.is_low()));
        set(&self.impaired, u64::from(node.status.is_impaired()));
        let damaged = replicas.iter().filter(|(_, replica)| !replica.group.condition().is_intact());
        set(&self.damaged, damaged.count() as u64);
        set(&self.halted, replicas.iter().filter(|(_, replica)| replica.knows_of_halt()).count() as u64);
        set(&self.snapshots, node.replicas.snapshots.count() as u64);
        let led = replicas.iter().filter(|(_, replica)| replica.group.leads());
        let pending = led.map(|(_, replica)| &replica.pending);
        set(&self.intents, pending.clone().map(|pending| pending.locks.count() as u64).sum());
        set(&self.decisions, pending.clone().map(|pending| pending.home.decision_count() as u64).sum());
        let oldest =
            pending.filter_map(|pending| pending.locks.blocker(&crate::raft::Needs::Everything, &[])).min();
        set(&self.oldest_lock, oldest.map_or(0, |lock| lock.since.elapsed().as_secs()));
        let (cluster, local_member) = (node.view.cluster(), node.view.local_member());
        let state = cluster.as_ref().map(|cluster| &*cluster.state);
        let identity = local_member.as_ref().map(|local_member| &local_member.identity);
        export_identity(&self.info, identity, state, node.view.exclusions().removed.is_some());
        let (members, epoch) = state.map_or((0, 0), |state| (state.members.len() as u64, state.epoch.0));
        set(&self.members, members);
        set(&self.epoch, epoch);
        set(&self.partitions, state.map_or(0, |state| state.generations().len() as u64));
        set(&self.partitions_wanted, state.map_or(0, |state| state.partitions_wanted.into()));
        let backup = state.and_then(|state| state.backups.most_urgent(unix_ms()));
        set(&self.backup_time, backup.map_or(0, |point| point.at / 1000));
        let interval = backup.map(|point| point.interval_ms / 1000).filter(|seconds| *seconds > 0);
        set(&self.backup_interval, interval.unwrap_or(86_400));
        let failing =
            |backups: &meta::Backups| backups.problems().count() + backups.abandoned(unix_ms()).count();
        set(&self.backup_failing_targets, state.map_or(0, |state| failing(&state.backups) as u64));
        set(
            &self.standby_lag,
            node.status.standby_point().map_or(0, |at| unix_ms().saturating_sub(at) / 1000),
        );
        let meta = local_member.map(|local_member| (local_member.meta.key(), local_member.meta.status()));
        let has_leader = meta.as_ref().is_some_and(|(_, status)| status.live_leader().is_some());
        set(&self.has_leader, u64::from(has_leader));
        let groups: Vec<(LogKey, Status)> = data.into_iter().chain(meta).collect();
        let purged = groups.iter().filter_map(|(_, status)| status.purged).map(|id| id.index).max();
        set(&self.purged, purged.unwrap_or(0));
        let moves = node.changes.led_moves();
        let count = |state: v1::MoveState| moves.iter().filter(|it| it.state() == state).count() as u64;
        set(&self.moves_waiting, count(v1::MoveState::Waiting));
        set(&self.moves_copying, count(v1::MoveState::Copying));
        set(&self.moves_left, moves.iter().map(|it| it.total_bytes.saturating_sub(it.copied_bytes)).sum());
        set(&self.copy_rate, node.throttle.copy_rate());
        let led = groups.iter().filter(|(_, status)| status.role == Role::Leader);
        let (lag, silent) = self.followers.observe(led.map(|(key, status)| (*key, status)), Instant::now());
        set(&self.lag, lag);
        set(&self.silent, silent);
    }
}

fn set(gauge: &IntGauge, value: u64) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}

/// Exports the identity of this node while it is a member of its cluster. A removed node no longer receives updates, so
/// its last known state still lists it as a member.
fn export_identity(
    info: &IntGaugeVec,
    identity: Option<&Identity>,
    state: Option<&meta::State>,
    is_removed: bool,
) {
    let is_member = |identity: &&Identity| {
        !is_removed && state.is_some_and(|state| state.members.contains_key(&identity.number))
    };
    match identity.filter(is_member) {
        Some(Identity { name, number, cluster_id, .. }) => {
            info.with_label_values(&[name, &number.0.to_string(), cluster_id]).set(1);
        }
        None => info.reset(),
    }
}

/// The other replicas in the groups that this node leads. For each one, the map contains the current term, and the time
/// at which this node started to observe the replica in that term.
///
/// A new leader has no information about the other replicas yet, and a replica that was just added has not responded
/// yet. Replicas count as lagging or silent only if this is still the case after [`SILENT_MAX`].
#[derive(Debug, Default)]
struct Followers(HashMap<(LogKey, ReplicaId), FirstSeen>);

/// When a follower was first seen in a term, and how many entries were committed by then.
#[derive(Debug, Clone, Copy)]
struct FirstSeen {
    term: u64,
    at: Instant,
    committed: u64,
}

impl Followers {
    /// Returns the largest lag in entries, and the number of silent replicas.
    fn observe<'a>(&mut self, led: impl Iterator<Item = (LogKey, &'a Status)>, now: Instant) -> (u64, u64) {
        let known = std::mem::take(&mut self.0);
        let (mut lag, mut silent) = (0, 0);
        for (key, status) in led {
            for (replica, matched) in &status.matched {
                let id = (key, *replica);
                let committed = status.commit_index();
                let first = known.get(&id).copied().filter(|first| first.term == status.term);
                let first = first.unwrap_or(FirstSeen { term: status.term, at: now, committed });
                self.0.insert(id, first);
                let watched = now.saturating_duration_since(first.at);
                let answered = status.silence(*replica);
                if *matched == 0 && answered.is_none() {
                    // It may have all earlier entries.
                    lag = lag.max(committed.saturating_sub(first.committed));
                } else if *matched > 0 || watched > SILENT_MAX {
                    lag = lag.max(missing_entries(status, *replica));
                }
                silent += u64::from(answered.unwrap_or(watched) > SILENT_MAX);
            }
        }
        (lag, silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::testing::leader_status;
    use crate::types::{GroupId, LogId, NodeId};

    fn replica(node: u32) -> ReplicaId {
        ReplicaId::new(NodeId(node), 1)
    }

    fn key(group: u32) -> LogKey {
        LogKey { group: GroupId(group), replica: replica(1) }
    }

    /// Returns the status of a leader with two followers. For each follower, the arguments are its matched index, and
    /// the time since its last response in milliseconds.
    fn leader(term: u64, two: (u64, Option<u64>), three: (u64, Option<u64>)) -> Status {
        let others = [(replica(2), two), (replica(3), three)];
        Status {
            term,
            last_index: 120,
            committed: Some(LogId { term, index: 100 }),
            voters: vec![replica(1), replica(2), replica(3)],
            matched: others.iter().map(|(id, (matched, _))| (*id, *matched)).collect(),
            answered: others
                .iter()
                .filter_map(|(id, (_, ago))| Some((*id, Duration::from_millis((*ago)?))))
                .collect(),
            ..leader_status(replica(1))
        }
    }

    #[test]
    fn only_a_member_exports_its_identity() {
        let registry = Registry::new();
        let info = Gauges::register(&registry).unwrap().info;
        let identity = Identity {
            cluster_id: "c0ffee".into(),
            number: NodeId(3),
            name: "kv3".into(),
            disk_id: "d3".into(),
            bootstrapped_alone: false,
            former_cluster_ids: vec!["a".into(), "b".into()],
        };
        let member = meta::Member { disk_id: "d3".into(), ..meta::testing::member("kv3") };
        let joining = meta::State::default();
        let mut joined = meta::State::default();
        joined.members.insert(NodeId(3), member);
        let exports = |identity, state, is_removed| {
            export_identity(&info, identity, state, is_removed);
            let text = crate::metrics::text(&registry).unwrap();
            let series = text.lines().find(|line| line.starts_with("rushkv_node_info"));
            series.map(str::to_string)
        };
        assert_eq!(exports(None, None, false), None, "the node waits for its peers");
        assert_eq!(exports(Some(&identity), None, false), None, "the cluster is being created");
        assert_eq!(exports(Some(&identity), Some(&joining), false), None, "the node is joining");
        let series = "rushkv_node_info{cluster_id=\"c0ffee\",node=\"kv3\",number=\"3\"} 1";
        assert_eq!(exports(Some(&identity), Some(&joined), false).as_deref(), Some(series));
        assert_eq!(exports(Some(&identity), Some(&joined), true), None, "the node was removed");
    }

    #[test]
    fn gauges_show_the_worst_group() {
        let (one, two) =
            (leader(1, (100, Some(9)), (97, Some(2001))), leader(1, (90, Some(9)), (99, Some(9))));
        let now = Instant::now();
        let look = |led: &[(LogKey, &Status)]| Followers::default().observe(led.iter().copied(), now);
        assert_eq!(look(&[]), (0, 0));
        assert_eq!(look(&[(key(1), &one)]), (3, 1));
        assert_eq!(look(&[(key(1), &one), (key(2), &two)]), (10, 1));
    }

    #[test]
    fn a_replica_has_two_seconds_per_term_for_its_first_response() {
        let mut followers = Followers::default();
        let start = Instant::now();
        let mut look = |term, second| {
            let status = leader(term, (100, Some(9)), (0, None));
            followers.observe([(key(1), &status)].into_iter(), start + Duration::from_secs(second))
        };
        assert_eq!(look(1, 0), (0, 0));
        assert_eq!(look(1, 2), (0, 0));
        assert_eq!(look(1, 3), (0, 1));
        assert_eq!(look(2, 4), (0, 0), "the term has changed");
        assert_eq!(look(2, 7), (0, 1));
        let later = start + Duration::from_secs(8);
        let committed = Some(LogId { term: 2, index: 110 });
        let absent = Status { committed, ..leader(2, (110, Some(9)), (0, None)) };
        assert_eq!(followers.observe([(key(1), &absent)].into_iter(), later), (10, 1));
        let empty = Status { committed, ..leader(2, (110, Some(9)), (0, Some(9))) };
        assert_eq!(followers.observe([(key(1), &empty)].into_iter(), later), (110, 0));
        assert_eq!(followers.observe(std::iter::empty(), start), (0, 0));
        assert!(followers.0.is_empty(), "groups that the node no longer leads are forgotten");
    }
}
