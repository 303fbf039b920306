//! Compares the replicas of a group with the desired ones, as seen by the group's leader.

use std::time::Duration;

use crate::meta::Desired;
use crate::raft::{Role, Status};
use crate::types::{GroupId, NodeId, ReplicaId};

/// A replica that has not responded to its leader for longer than this counts as missing. This is the duration of about
/// ten heartbeats.
pub(super) const SILENT_MAX: Duration = Duration::from_secs(2);

/// A replica that lacks more log entries than this is behind. The alert `RushKVReplicationLag` has the same limit.
const BEHIND_MAX: u64 = 1000;

/// A replica does not count as missing until it has been behind for this long, because a busy partition writes
/// thousands of entries per second.
pub(super) const BURST_MAX: Duration = Duration::from_secs(30);

/// Why a replica counts as missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lack {
    /// The replica has not responded since its leader was elected, or since it was added.
    NoResponseYet,
    Silent,
    /// The replica has no entry yet, or needs a snapshot. It can lack any amount of data, however few entries that is.
    Empty,
    Behind,
}

impl Lack {
    /// Returns how long the replica has to be in this state before it counts as missing.
    pub(super) fn delay(self) -> Duration {
        match self {
            Lack::NoResponseYet | Lack::Empty => SILENT_MAX,
            Lack::Silent => Duration::ZERO,
            Lack::Behind => BURST_MAX,
        }
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Lack::NoResponseYet | Lack::Silent => "does not respond",
            Lack::Empty | Lack::Behind => "is catching up",
        }
    }
}

/// Returns the number of committed log entries that a replica lacks, as seen by its leader. Entries that are not
/// committed yet do not count, because thousands of them can be in flight under load.
pub(crate) fn missing_entries(status: &Status, replica: ReplicaId) -> u64 {
    status.commit_index().saturating_sub(status.matched(replica))
}

fn is_empty(status: &Status, replica: ReplicaId) -> bool {
    let matched = status.matched(replica);
    let needs_snapshot = status.purged.is_some_and(|purged| matched < purged.index);
    missing_entries(status, replica) > 0 && (matched == 0 || needs_snapshot)
}

/// Returns the desired replicas of a group that are silent or behind, as seen by its leader. Returns none if the group
/// has as many healthy replicas as desired, even if some of them are not on the desired nodes yet. A replica that is
/// still being moved is therefore not reported.
pub(super) fn unhealthy_replicas(here: ReplicaId, desired: &Desired, status: &Status) -> Vec<(NodeId, Lack)> {
    if status.role != Role::Leader {
        return Vec::new();
    }
    let lack = |replica: ReplicaId| match status.silence(replica) {
        _ if replica == here => None,
        Some(silent) if silent > SILENT_MAX => Some(Lack::Silent),
        Some(_) if is_empty(status, replica) => Some(Lack::Empty),
        Some(_) => (missing_entries(status, replica) > BEHIND_MAX).then_some(Lack::Behind),
        None => Some(Lack::NoResponseYet),
    };
    let wanted = desired.voters.iter().chain(&desired.learners);
    if status.members().filter(|replica| lack(*replica).is_none()).count() >= wanted.clone().count() {
        return Vec::new();
    }
    wanted.filter_map(|replica| Some((replica.node(), lack(*replica)?))).collect()
}

/// Returns whether a group does not need its replica on a node. This is the case for a lost member that does not vote
/// in the metadata group: it is a learner only because every member has a replica of this group.
pub(super) fn is_dispensable(group: GroupId, node: NodeId, desired: &Desired, status: &Status) -> bool {
    let is_on_node = |replicas: &[ReplicaId]| replicas.iter().any(|replica| replica.node() == node);
    group == GroupId::META
        && is_on_node(&desired.lost)
        && !is_on_node(&desired.voters)
        && !is_on_node(&status.voters)
}

/// Returns whether replicas of a group are moving, as seen by its leader: the group does not have exactly its desired
/// members yet. The replicas of a halted partition stay where they are until an operator has fixed it.
pub(super) fn is_moving(desired: &Desired, status: &Status, is_halted: bool) -> bool {
    let is_same = |desired: &[ReplicaId], actual: &[ReplicaId]| {
        desired.len() == actual.len() && desired.iter().all(|replica| actual.contains(replica))
    };
    let has_desired_members = !status.joint
        && is_same(&desired.voters, &status.voters)
        && is_same(&desired.learners, &status.learners);
    !is_halted && !has_desired_members
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::testing::leader_status;
    use crate::types::LogId;

    const HERE: ReplicaId = ReplicaId(1 << 32 | 1);
    const SECOND: ReplicaId = ReplicaId(2 << 32 | 1);
    const THIRD: ReplicaId = ReplicaId(3 << 32 | 1);
    const FOURTH: ReplicaId = ReplicaId(4 << 32 | 1);
    const RECENT: Duration = Duration::from_millis(150);

    fn leader(others: &[(ReplicaId, u64, Option<Duration>)]) -> Status {
        Status {
            last_index: 60_000,
            committed: Some(LogId { term: 1, index: 50_000 }),
            voters: std::iter::once(HERE).chain(others.iter().map(|(id, ..)| *id)).collect(),
            matched: others.iter().map(|(id, matched, _)| (*id, *matched)).collect(),
            answered: others.iter().filter_map(|(id, _, ago)| Some((*id, (*ago)?))).collect(),
            quorum_acked: Some(RECENT),
            unconfirmed: None,
            ..leader_status(HERE)
        }
    }

    fn desired(voters: &[ReplicaId]) -> Desired {
        Desired { voters: voters.to_vec(), ..Desired::default() }
    }

    #[test]
    fn a_group_lacks_replicas_that_are_silent_or_far_behind() {
        let wanted = desired(&[HERE, SECOND, THIRD]);
        let lacks =
            |third| unhealthy_replicas(HERE, &wanted, &leader(&[(SECOND, 50_000, Some(RECENT)), third]));
        assert_eq!(lacks((THIRD, 49_000, Some(RECENT))), []);
        assert_eq!(lacks((THIRD, 48_999, Some(RECENT))), [(NodeId(3), Lack::Behind)]);
        assert_eq!(lacks((THIRD, 50_000, Some(SILENT_MAX * 2))), [(NodeId(3), Lack::Silent)]);
        assert_eq!(lacks((THIRD, 50_000, None)), [(NodeId(3), Lack::NoResponseYet)]);
        let follower = Status { role: Role::Follower, ..leader(&[]) };
        assert_eq!(unhealthy_replicas(HERE, &wanted, &follower), [], "only the leader knows");
    }

    #[test]
    fn a_replica_without_data_is_missing_although_the_log_is_short() {
        let wanted = desired(&[HERE, SECOND]);
        let entry = |index| Some(LogId { term: 1, index });
        let lacks = |matched, purged| {
            let status =
                Status { committed: entry(400), purged, ..leader(&[(SECOND, matched, Some(RECENT))]) };
            unhealthy_replicas(HERE, &wanted, &status)
        };
        assert_eq!(lacks(0, None), [(NodeId(2), Lack::Empty)]);
        assert_eq!(lacks(299, entry(300)), [(NodeId(2), Lack::Empty)]);
        assert_eq!(lacks(300, entry(300)), []);
    }

    #[test]
    fn a_group_that_still_has_its_old_replica_lacks_none() {
        let wanted = desired(&[HERE, SECOND, FOURTH]);
        let moving =
            [(SECOND, 50_000, Some(RECENT)), (THIRD, 50_000, Some(RECENT)), (FOURTH, 0, Some(RECENT))];
        assert_eq!(unhealthy_replicas(HERE, &wanted, &leader(&moving)), []);
        assert_eq!(
            unhealthy_replicas(HERE, &wanted, &leader(&moving[..1])),
            [(NodeId(4), Lack::NoResponseYet)]
        );
    }

    #[test]
    fn the_metadata_group_does_not_need_a_lost_learner() {
        let group = leader(&[(SECOND, 50_000, Some(RECENT)), (FOURTH, 50_000, Some(RECENT))]);
        let down = Desired { learners: vec![THIRD], ..desired(&[HERE, SECOND, FOURTH]) };
        let lost = Desired { lost: vec![THIRD], ..down.clone() };
        assert!(is_dispensable(GroupId::META, NodeId(3), &lost, &group));
        assert!(!is_dispensable(GroupId::META, NodeId(3), &down, &group), "it may return");
        assert!(!is_dispensable(GroupId(1), NodeId(3), &lost, &group), "a partition lacks a copy");
        let votes = Status { voters: vec![HERE, SECOND, THIRD], ..group };
        assert!(!is_dispensable(GroupId::META, NodeId(3), &lost, &votes), "it still votes");
    }

    #[test]
    fn a_group_is_moving_until_it_has_exactly_its_desired_members() {
        let group = leader(&[(SECOND, 50_000, Some(RECENT)), (THIRD, 50_000, Some(RECENT))]);
        assert!(!is_moving(&desired(&[THIRD, HERE, SECOND]), &group, false));
        assert!(is_moving(&desired(&[HERE, SECOND, FOURTH]), &group, false));
        assert!(!is_moving(&desired(&[HERE, SECOND, FOURTH]), &group, true), "the partition is halted");
        assert!(is_moving(&desired(&[HERE]), &group, false));
        let promoted = desired(&[HERE, SECOND, THIRD]);
        assert!(is_moving(&promoted, &Status { joint: true, ..group.clone() }, false));
        let learner = Status { voters: vec![HERE, SECOND], learners: vec![THIRD], ..group };
        assert!(is_moving(&promoted, &learner, false));
    }

    #[test]
    fn the_alert_for_replication_lag_has_the_same_limit() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/etc/alerts.yml");
        let alerts = std::fs::read_to_string(path).unwrap();
        let (_, expression) = alerts.split_once("(rushkv_raft_replication_lag_entries").unwrap();
        let line = expression.lines().next().unwrap();
        assert!(line.ends_with(&format!(" > {BEHIND_MAX}")), "{line}");
    }
}
