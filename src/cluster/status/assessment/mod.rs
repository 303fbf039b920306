//! Assesses partitions and nodes, based on the status that the leaders report. `rushkvctl` and the console only show
//! the result, so that they agree.

mod problems;

pub use problems::{has_leaders, is_healthy, is_leader_missing, sort_causes_first};

use super::{ClusterInfo, slow_majority};
use crate::proto::v1;

/// A replica counts as missing if it has not responded for more than this time, which is about ten heartbeats.
const SILENT_MAX_MS: u64 = 2000;

/// A replica that lacks at most this many log entries can take over without a noticeable pause.
const READY_BEHIND_MAX: u64 = 100;

/// Returns the state of the cluster together with its assessment.
pub fn overview(ClusterInfo { summary, nodes, partitions }: ClusterInfo) -> v1::OverviewResponse {
    let assess = |node: &v1::Node| {
        let assessment = v1::NodeAssessment {
            must_keep_running: problems::all_blockers(node, &nodes, &partitions, &summary.problems),
            restart_warnings: Vec::from_iter(slow_majority::restart_warning(
                &node.name,
                &partitions,
                &summary.problems,
            )),
            is_down: is_down(node, &nodes, &partitions),
            lag: lag(&partitions, &node.name),
            can_hand_over: can_hand_over(node, &nodes, &partitions),
        };
        (node.name.clone(), assessment)
    };
    v1::OverviewResponse {
        problems: problems::combined(summary.problems.clone()),
        tolerated_failures: spare_nodes(
            &problems::without_bad_links(&nodes, &summary.problems, ""),
            &partitions,
        ) as u32,
        assessments: nodes.iter().map(assess).collect(),
        info: Some(summary),
        nodes,
        partitions,
    }
}

/// Returns whether a node leads a group that another node could take over now. Drained nodes take over nothing.
fn can_hand_over(node: &v1::Node, nodes: &[v1::Node], partitions: &[v1::Partition]) -> bool {
    let is_drained =
        |name: &str| nodes.iter().any(|one| one.name == name && one.state() == v1::NodeState::Drained);
    let may_lead = |name: &str| name != node.name && !is_drained(name);
    let may_lead_group0 = |one: &v1::Node| one.is_reachable && votes_in_group0(one) && may_lead(&one.name);
    let mut led = partitions.iter().filter(|partition| partition.leader == node.name);
    led.any(|partition| has_successor(partition, may_lead))
        || node.is_group0_leader && nodes.iter().any(may_lead_group0)
}

/// Returns the number of committed entries that a replica lacks.
fn behind(partition: &v1::Partition, replica: &v1::Replica) -> u64 {
    partition.commit_index.saturating_sub(replica.match_index)
}

fn is_responding(replica: &v1::Replica) -> bool {
    replica.role() == v1::ReplicaRole::Leader
        || replica.silent_ms.is_some_and(|silent| silent <= SILENT_MAX_MS)
}

/// Returns whether a replica has all but the latest entries.
fn is_ready(partition: &v1::Partition, replica: &v1::Replica) -> bool {
    is_responding(replica) && behind(partition, replica) <= READY_BEHIND_MAX
}

/// Returns whether a replica on another node could take over a partition now. `may_lead` selects the eligible nodes.
fn has_successor(partition: &v1::Partition, may_lead: impl Fn(&str) -> bool) -> bool {
    let is_successor = |replica: &v1::Replica| {
        replica.role() != v1::ReplicaRole::Learner && may_lead(&replica.node) && is_ready(partition, replica)
    };
    partition.replicas.iter().any(is_successor)
}

/// Returns whether a node is a voter of the metadata group.
fn votes_in_group0(node: &v1::Node) -> bool {
    !matches!(node.group0_role(), v1::ReplicaRole::Learner | v1::ReplicaRole::Unspecified)
}

/// Returns whether a node is certainly down: it did not respond to the node that collected this information, and its
/// replicas do not respond to their leaders either. A node that is only slow, or disconnected from a single node, is
/// not down.
fn is_down(node: &v1::Node, nodes: &[v1::Node], partitions: &[v1::Partition]) -> bool {
    let is_leader = node.is_group0_leader || partitions.iter().any(|partition| partition.leader == node.name);
    // Only leaders know when a replica last responded.
    let is_reported =
        |partition: &&v1::Partition| nodes.iter().any(|one| one.is_reachable && one.name == partition.leader);
    let replicas: Vec<&v1::Replica> = (partitions.iter().filter(is_reported))
        .flat_map(|partition| &partition.replicas)
        .filter(|replica| replica.node == node.name)
        .collect();
    !node.is_reachable && !is_leader && !replicas.is_empty() && !replicas.into_iter().any(is_responding)
}

/// Returns whether a partition accepts writes while these nodes are down, without waiting for a replica to catch up.
pub(super) fn serves_without(partition: &v1::Partition, nodes: &[&str]) -> bool {
    // A majority of all voters may not be a majority of the old ones, or of the new ones.
    if partition.leader.is_empty() || partition.is_joint {
        return false;
    }
    let votes = |replica: &&v1::Replica| replica.role() != v1::ReplicaRole::Learner;
    let voters: Vec<&v1::Replica> = partition.replicas.iter().filter(votes).collect();
    let remains = |one: &&&v1::Replica| !nodes.contains(&one.node.as_str()) && is_ready(partition, one);
    voters.iter().filter(remains).count() > voters.len() / 2
}

/// Returns how many more nodes can fail now before a partition or the metadata group loses its majority. As in a plan,
/// a node that is down counts only in the groups in which it votes.
fn spare_nodes(nodes: &[v1::Node], partitions: &[v1::Partition]) -> usize {
    let voters = nodes.iter().filter(|node| votes_in_group0(node));
    let running = voters.clone().filter(|node| node.is_reachable).count();
    let of_group0 = running.saturating_sub(voters.count() / 2 + 1);
    let down: Vec<&str> =
        nodes.iter().filter(|node| !node.is_reachable).map(|node| node.name.as_str()).collect();
    partitions.iter().map(|partition| spare_replicas(partition, &down)).min().unwrap_or(0).min(of_group0)
}

/// Returns how many more replicas of a partition can fail before it rejects writes, while the nodes in `down` are down.
/// Returns 0 if the partition has no leader, and for the moment in which its voters change.
fn spare_replicas(partition: &v1::Partition, down: &[&str]) -> usize {
    if partition.leader.is_empty() || partition.is_joint {
        return 0;
    }
    let votes = |replica: &&v1::Replica| replica.role() != v1::ReplicaRole::Learner;
    let voters = partition.replicas.iter().filter(votes).count();
    // A short lag is normal. If it lasts, the leader reports the partition as degraded.
    let follows = |one: &&v1::Replica| match partition.is_degraded {
        true => is_ready(partition, one),
        false => is_responding(one),
    };
    let is_up = |one: &&v1::Replica| !down.contains(&one.node.as_str());
    let following = partition.replicas.iter().filter(votes).filter(is_up).filter(follows).count();
    following.saturating_sub(voters / 2 + 1)
}

/// Returns the number of log entries that the slowest replica on a node lacks.
fn lag(partitions: &[v1::Partition], node: &str) -> u64 {
    let of_node = |replica: &&v1::Replica| replica.node == node;
    let lags = partitions
        .iter()
        .filter(|partition| !partition.leader.is_empty())
        .flat_map(|partition| partition.replicas.iter().filter(of_node).map(|one| behind(partition, one)));
    lags.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node: &str, match_index: u64, silent_ms: Option<u64>) -> v1::Replica {
        let role = match silent_ms {
            None => v1::ReplicaRole::Leader,
            Some(_) => v1::ReplicaRole::Follower,
        };
        v1::Replica { node: node.into(), role: role.into(), match_index, silent_ms, ..v1::Replica::default() }
    }

    fn partition(replicas: Vec<v1::Replica>) -> v1::Partition {
        v1::Partition { leader: "a".into(), commit_index: 50_000, replicas, ..v1::Partition::default() }
    }

    #[test]
    fn a_node_can_hand_over_only_to_a_current_replica_on_a_node_that_is_not_drained() {
        let node = |name: &str, state: v1::NodeState| v1::Node {
            name: name.into(),
            state: state.into(),
            is_reachable: true,
            group0_role: v1::ReplicaRole::Follower.into(),
            ..v1::Node::default()
        };
        let nodes = [node("a", v1::NodeState::Drained), node("b", v1::NodeState::Active)];
        let led_by_a =
            |index_of_b| [partition(vec![replica("a", 50_000, None), replica("b", index_of_b, Some(10))])];
        assert!(can_hand_over(&nodes[0], &nodes, &led_by_a(50_000)));
        assert!(!can_hand_over(&nodes[0], &nodes, &led_by_a(10)), "b lags");
        assert!(!can_hand_over(&nodes[1], &nodes, &led_by_a(50_000)), "b leads nothing");

        let leader = v1::Node { is_group0_leader: true, ..nodes[0].clone() };
        assert!(can_hand_over(&leader, &nodes, &[]), "the metadata group");
        assert!(!can_hand_over(&leader, &nodes[..1], &[]), "the only node");
        let drained = [leader.clone(), node("b", v1::NodeState::Drained)];
        assert!(!can_hand_over(&leader, &drained, &led_by_a(50_000)));
    }

    #[test]
    fn a_node_is_down_only_if_its_leaders_confirm_it() {
        let node =
            |name: &str, is_reachable| v1::Node { name: name.into(), is_reachable, ..v1::Node::default() };
        let nodes = [node("a", true), node("b", false), node("c", false)];
        let of = |silent_ms| {
            let role = v1::ReplicaRole::Follower.into();
            let b = v1::Replica { node: "b".into(), role, silent_ms, ..v1::Replica::default() };
            partition(vec![replica("a", 50_000, None), b])
        };
        let is_down = |partitions: &[v1::Partition]| is_down(&nodes[1], &nodes, partitions);
        assert!(is_down(&[of(Some(60_000))]));
        assert!(is_down(&[of(None)]), "it was already down when the leader was elected");
        assert!(!is_down(&[of(None), of(Some(100))]), "it is slow");
        let led_by = |leader: &str| v1::Partition { leader: leader.into(), ..of(None) };
        assert!(!is_down(&[of(None), led_by("b")]), "it leads a partition");
        for leader in ["", "c"] {
            assert!(!is_down(&[led_by(leader)]), "\"{leader}\" does not report when it last responded");
            assert!(is_down(&[led_by(leader), of(None)]), "another leader does");
        }
        assert!(!is_down(&[]));
        assert!(!super::is_down(&nodes[0], &nodes, &[of(None)]), "it responds");
    }

    #[test]
    fn a_partition_needs_a_majority_of_its_voters() {
        let (a, b) = (replica("a", 50_000, None), replica("b", 49_990, Some(10)));
        let of = |third: v1::Replica| partition(vec![a.clone(), b.clone(), third]);
        let healthy = of(replica("c", 50_000, Some(10)));
        for node in ["a", "b", "c", "elsewhere"] {
            assert!(serves_without(&healthy, &[node]), "{node}");
        }
        let one_down = of(replica("c", 50_000, Some(60_000)));
        assert!(!serves_without(&one_down, &["a"]) && !serves_without(&one_down, &["b"]));
        assert!(serves_without(&one_down, &["elsewhere"]));
        assert!(!serves_without(&healthy, &["a", "b"]));
        assert!(!serves_without(&of(replica("c", 49_000, Some(10))), &["a"]), "c is catching up");
        assert!(!serves_without(&partition(vec![a.clone()]), &["a"]), "the only replica");
        let learner = v1::Replica { role: v1::ReplicaRole::Learner.into(), ..b.clone() };
        let two = partition(vec![a, learner]);
        assert!(!serves_without(&two, &["a"]) && serves_without(&two, &["b"]));
        let without_leader = v1::Partition { leader: String::new(), ..healthy };
        assert!(!serves_without(&without_leader, &["elsewhere"]));
    }

    #[test]
    fn replicas_that_lag_or_are_silent_are_not_spare() {
        let (a, b) = (replica("a", 50_000, None), replica("b", 50_000, Some(10)));
        let of = |rest: &[v1::Replica]| {
            spare_replicas(&partition([&[a.clone(), b.clone()][..], rest].concat()), &[])
        };
        let healthy = replica("c", 50_000, Some(10));
        assert_eq!(of(std::slice::from_ref(&healthy)), 1);
        assert_eq!(of(&[replica("c", 50_000, Some(60_000))]), 0, "stopped or down");
        let lagging = partition(vec![a.clone(), b.clone(), replica("c", 9, Some(10))]);
        assert_eq!(spare_replicas(&lagging, &[]), 1, "a short lag");
        assert_eq!(spare_replicas(&v1::Partition { is_degraded: true, ..lagging }, &[]), 0, "a long lag");
        assert_eq!(of(&[]), 0, "both of two replicas are needed");
        let learner = v1::Replica { role: v1::ReplicaRole::Learner.into(), ..healthy.clone() };
        assert_eq!(of(&[learner]), 0, "a learner has no vote");
        assert_eq!(of(&[healthy.clone(), replica("d", 50_000, Some(1)), replica("e", 50_000, Some(1))]), 2);
        let without_leader =
            v1::Partition { leader: String::new(), ..partition(vec![a.clone(), b.clone(), healthy]) };
        assert_eq!(spare_replicas(&without_leader, &[]), 0);
    }

    #[test]
    fn a_node_that_is_down_counts_only_where_it_votes() {
        use v1::ReplicaRole::{Follower, Learner};
        let node = |name: &str, role: v1::ReplicaRole, is_reachable| v1::Node {
            name: name.into(),
            group0_role: role.into(),
            is_reachable,
            ..v1::Node::default()
        };
        let spare = |third_replica: &str, [role_of_c, role_of_dead]: [v1::ReplicaRole; 2]| {
            let nodes = [
                node("a", Follower, true),
                node("b", Follower, true),
                node("c", role_of_c, true),
                node("dead", role_of_dead, false),
            ];
            let replicas = vec![
                replica("a", 50_000, None),
                replica("b", 50_000, Some(10)),
                replica(third_replica, 50_000, Some(10)),
            ];
            spare_nodes(&nodes, &[partition(replicas)])
        };
        assert_eq!(spare("c", [Follower, Learner]), 1, "it has been replaced");
        assert_eq!(spare("c", [Learner, Follower]), 0, "it votes in the metadata group");
        assert_eq!(spare("dead", [Follower, Learner]), 0, "its replica does not count as silent yet");
    }

    #[test]
    fn a_move_tolerates_a_failure_except_while_the_voters_change() {
        let follower = |node| replica(node, 50_000, Some(10));
        let of = |new| partition(vec![replica("a", 50_000, None), follower("b"), new, follower("old")]);
        let copying =
            of(v1::Replica { role: v1::ReplicaRole::Learner.into(), ..replica("new", 0, Some(10)) });
        assert!(serves_without(&copying, &["a"]) && spare_replicas(&copying, &[]) == 1);
        let joint = v1::Partition { is_joint: true, ..of(follower("new")) };
        assert!(!serves_without(&joint, &["a"]) && spare_replicas(&joint, &[]) == 0);
    }

    #[test]
    fn lag_is_that_of_the_slowest_replica() {
        let one = partition(vec![replica("a", 50_000, None), replica("b", 49_990, Some(10))]);
        let two = partition(vec![replica("b", 49_999, Some(10)), replica("c", 49_000, Some(10))]);
        let without_leader =
            v1::Partition { leader: String::new(), ..partition(vec![replica("c", 0, Some(1))]) };
        let all = [one, two, without_leader];
        assert_eq!(["a", "b", "c"].map(|node| lag(&all, node)), [0, 10, 1000]);
        assert_eq!(lag(&[], "a"), 0);
    }
}
