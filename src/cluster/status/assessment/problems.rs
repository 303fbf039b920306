//! Presents the problems of a cluster to people, and explains why a node must keep running.

use std::collections::BTreeSet;

use crate::cluster::status::assessment;
use crate::problem::kinds::{self, Kind};
use crate::proto::v1;

/// Problems that do not affect availability. Scripts must not wait for an operator to solve them.
const HARMLESS: [Kind; 12] = [
    kinds::BACKUP_OVERDUE,
    kinds::CLOCKS_DIFFER,
    kinds::LEADER_BUSY,
    kinds::PARTITION_UNBALANCED,
    kinds::NODE_DRAINED,
    kinds::NOT_SECURED,
    kinds::QUOTA_EXCEEDED,
    kinds::STANDBY,
    kinds::STANDBY_BEHIND,
    kinds::TLS_NOT_UPDATED,
    kinds::TOKEN_EXPIRING,
    kinds::ZONE_LOSS_NOT_TOLERATED,
];

/// Problems that explain what happens to a node that does not respond, starting with the most important one.
const NODE_STATES: [Kind; 3] = [kinds::NODE_AWAY, kinds::REPLICAS_MOVING, kinds::NODE_DRAINED];

/// Problems that follow from a node that does not respond.
const CONSEQUENCES: [Kind; 2] = [kinds::GROUP0_DEGRADED, kinds::PARTITION_DEGRADED];

/// Problems that are not critical, but can take the majority from a group.
const OUTAGE_CAUSES: [Kind; 5] = [
    kinds::NODE_UNREACHABLE,
    kinds::NODE_AWAY,
    kinds::LINK_BAD,
    kinds::REPLICA_DOUBTFUL,
    kinds::REPLICA_QUARANTINED,
];

/// Problems that always have another one as their cause, and end with it.
const SYMPTOMS: [Kind; 7] = [
    kinds::PARTITION_WITHOUT_LEADER,
    kinds::GROUP0_WITHOUT_LEADER,
    kinds::TRANSACTION_BLOCKED,
    kinds::USERS_OUTDATED,
    kinds::PARTITION_DEGRADED,
    kinds::GROUP0_DEGRADED,
    kinds::PARTITION_SLOW,
];

fn is_one_of(problem: &v1::Problem, kinds: &[Kind]) -> bool {
    kinds.iter().any(|kind| problem.reason == kind.reason)
}

/// Returns whether the cluster is fully available.
pub fn is_healthy(problems: &[v1::Problem]) -> bool {
    problems.iter().all(|problem| is_one_of(problem, &HARMLESS))
}

/// Returns whether every group has a leader, and therefore a majority.
pub fn has_leaders(problems: &[v1::Problem]) -> bool {
    !problems.iter().any(is_leader_missing)
}

pub fn is_leader_missing(problem: &v1::Problem) -> bool {
    is_one_of(problem, &[kinds::GROUP0_WITHOUT_LEADER, kinds::PARTITION_WITHOUT_LEADER])
}

/// Sorts problems in the order in which to fix them: by severity, but each cause before its symptoms.
pub fn sort_causes_first(problems: &mut [v1::Problem]) {
    problems.sort_by_key(|problem| match (problem.severity(), is_one_of(problem, &SYMPTOMS)) {
        (v1::Severity::Critical, false) => 0,
        _ if is_one_of(problem, &OUTAGE_CAUSES) => 1,
        (v1::Severity::Critical, true) => 2,
        (v1::Severity::Notice, _) => 6,
        _ if is_one_of(problem, &HARMLESS) => 5,
        (_, false) => 3,
        (_, true) => 4,
    });
}

/// Returns one problem for each node that does not respond, and the problems that have other causes.
pub(super) fn combined(problems: Vec<v1::Problem>) -> Vec<v1::Problem> {
    let (mut rows, mut others): (Vec<v1::Problem>, Vec<v1::Problem>) =
        problems.into_iter().partition(|problem| problem.reason == kinds::NODE_UNREACHABLE.reason);
    for row in &mut rows {
        let is_related = |problem: &mut v1::Problem| {
            problem.nodes == row.nodes
                && (is_one_of(problem, &NODE_STATES) || is_one_of(problem, &CONSEQUENCES))
        };
        let related: Vec<v1::Problem> = others.extract_if(.., is_related).collect();
        absorb(row, &related);
    }
    rows.extend(others);
    sort_causes_first(&mut rows);
    rows
}

/// Extends the problem of a node that does not respond with the impact, and with what happens next.
fn absorb(row: &mut v1::Problem, related: &[v1::Problem]) {
    let find = |kind: Kind| related.iter().find(|problem| problem.reason == kind.reason);
    let partitions: BTreeSet<&u32> = related.iter().flat_map(|problem| &problem.partitions).collect();
    let impact = match (partitions.len(), find(kinds::GROUP0_DEGRADED).is_some()) {
        (0, false) => String::new(),
        (0, true) => "; the metadata group lacks a replica".to_string(),
        (1, false) => "; 1 partition lacks a replica".to_string(),
        (1, true) => "; 1 partition and the metadata group lack a replica".to_string(),
        (count, false) => format!("; {count} partitions lack a replica"),
        (count, true) => format!("; {count} partitions and the metadata group lack a replica"),
    };
    row.message += &impact;
    if let Some(state) = NODE_STATES.into_iter().find_map(find) {
        row.message += &format!("; {}", state.message);
        // The fix of a drained node assumes that it is running.
        row.fix = match state.reason == kinds::NODE_DRAINED.reason {
            true => format!("start it after the maintenance; then, {}", state.fix),
            false => state.fix.clone(),
        };
    }
    if let Some(away) = find(kinds::NODE_AWAY) {
        row.reason.clone_from(&away.reason);
        row.title.clone_from(&away.title);
    }
    let starts = related.iter().map(|problem| problem.since_unix_ms).chain([row.since_unix_ms]);
    row.since_unix_ms = starts.filter(|since| *since > 0).min().unwrap_or(0);
}

/// Returns the nodes, but one end of each bad link counts as unreachable: both ends can't be part of one majority. The links
/// of the node `stopping` don't matter.
pub(super) fn without_bad_links(
    nodes: &[v1::Node],
    problems: &[v1::Problem],
    stopping: &str,
) -> Vec<v1::Node> {
    let links = problems.iter().filter(|it| it.reason == kinds::LINK_BAD.reason);
    let links = links.filter(|it| it.nodes.iter().all(|end| end != stopping));
    let ends: Vec<&String> = links.filter_map(|it| it.nodes.iter().min()).collect();
    let assess = |node: &v1::Node| v1::Node {
        is_reachable: node.is_reachable && !ends.contains(&&node.name),
        ..node.clone()
    };
    nodes.iter().map(assess).collect()
}

/// Returns the reasons why the node must keep running: its [`blockers`], and those that follow from problems.
pub(super) fn all_blockers(
    node: &v1::Node,
    nodes: &[v1::Node],
    partitions: &[v1::Partition],
    problems: &[v1::Problem],
) -> Vec<String> {
    let of_kind = |kind: Kind| problems.iter().filter(move |problem| problem.reason == kind.reason);
    let mut all = blockers(node, nodes, partitions);
    if all.is_empty() && of_kind(kinds::LINK_BAD).next().is_some() {
        all = blockers(node, &without_bad_links(nodes, problems, &node.name), partitions);
        if !all.is_empty() {
            all.extend(of_kind(kinds::LINK_BAD).map(|problem| problem.message.clone()));
        }
    }
    let of_secret = of_kind(kinds::SECRET_REFUSED).filter(|problem| problem.nodes.contains(&node.name));
    all.extend(of_secret.map(|problem| problem.message.clone()));
    all
}

/// Returns the reasons why a majority needs the node. A node that is known to be down has none, because restarting it
/// does not affect the cluster. For a node that is merely unreachable, any reasons are replaced by a single one: the
/// node may still be running.
fn blockers(node: &v1::Node, nodes: &[v1::Node], partitions: &[v1::Partition]) -> Vec<String> {
    let mut blockers = Vec::new();
    if assessment::is_down(node, nodes, partitions) {
        return blockers;
    }
    if partitions.is_empty() {
        blockers.push("the responding node does not know the state of the partitions".into());
    }
    let voters: Vec<&v1::Node> = nodes.iter().filter(|one| assessment::votes_in_group0(one)).collect();
    // Another operator may stop a drained node at any moment.
    let is_drained = |one: &v1::Node| one.name != node.name && one.state() == v1::NodeState::Drained;
    let stays = |one: &v1::Node| one.name != node.name && one.is_reachable && !is_drained(one);
    let others = voters.iter().filter(|one| stays(one)).count();
    if others <= voters.len() / 2 && voters.iter().any(|voter| voter.name == node.name) {
        blockers.push(format!(
            "the metadata group would have only {others} of {} voters, which is not a majority",
            voters.len()
        ));
    }
    let without: Vec<&str> = (nodes.iter()).filter(|one| !stays(one)).map(|one| one.name.as_str()).collect();
    let lost: Vec<String> = partitions
        .iter()
        .filter(|one| !assessment::serves_without(one, &without))
        .map(|one| one.id.to_string())
        .collect();
    if !lost.is_empty() {
        blockers.push(format!("no majority would remain in partition {}", lost.join(", ")));
    }
    if let Some(drained) = nodes.iter().find(|one| is_drained(one)).filter(|_| !blockers.is_empty()) {
        blockers.push(format!(
            "{0} is drained, and counts as down until you run rushkvctl node undrain {0}",
            drained.name
        ));
    }
    if !node.is_reachable && !blockers.is_empty() {
        let name = &node.name;
        return vec![format!(
            "can't confirm that {name} is down: if it is, start it; if not, keep it running"
        )];
    }
    blockers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::Problem;
    use crate::types::PartitionId;

    fn partition(voters: usize) -> v1::Partition {
        let replica = |number: usize| v1::Replica {
            node: format!("node{number}"),
            role: v1::ReplicaRole::Follower.into(),
            silent_ms: Some(10),
            ..v1::Replica::default()
        };
        let replicas = (1..=voters).map(replica).collect();
        v1::Partition { leader: "node1".into(), replicas, ..v1::Partition::default() }
    }

    fn node(number: usize, is_reachable: bool) -> v1::Node {
        v1::Node {
            name: format!("node{number}"),
            is_reachable,
            group0_role: v1::ReplicaRole::Follower.into(),
            ..v1::Node::default()
        }
    }

    #[test]
    fn a_cluster_with_harmless_problems_is_healthy() {
        let problem = |kind| Problem::new(kind, "").report(&[], 0);
        assert!(is_healthy(&[]) && is_healthy(&HARMLESS.map(problem)));
        assert!(!is_healthy(&[problem(kinds::NOT_SECURED), problem(kinds::DISK_LOW)]));
    }

    #[test]
    fn causes_come_before_their_symptoms() {
        let expected = [
            kinds::VOTER_MISSING,
            kinds::NODE_UNREACHABLE,
            kinds::PARTITION_WITHOUT_LEADER,
            kinds::DISK_SLOW,
            kinds::PARTITION_SLOW,
            kinds::NOT_SECURED,
            kinds::REPLICAS_MOVING,
        ]
        .map(|kind| Problem::new(kind, "").report(&[kind.reason], 0));
        assert_eq!(combined(expected.iter().rev().cloned().collect()), expected);
    }

    #[test]
    fn a_node_that_does_not_respond_has_one_row() {
        let problem = |kind, node: &str, message: &str, partitions: &[u32]| {
            let partitions = partitions.iter().copied().map(PartitionId);
            Problem::new(kind, message).in_partitions(partitions).report(&[node], 0)
        };
        let lagging = problem(kinds::PARTITION_DEGRADED, "kv2", "kv2 is catching up", &[9]);
        let mut problems = vec![
            problem(kinds::GROUP0_DEGRADED, "kv3", "", &[]),
            problem(kinds::PARTITION_DEGRADED, "kv3", "", &[1, 2]),
            lagging.clone(),
            problem(kinds::NODE_UNREACHABLE, "kv3", "kv3 does not respond", &[]),
            problem(kinds::PARTITION_DEGRADED, "kv3", "", &[7]),
        ];
        let message = "kv3 does not respond; 3 partitions and the metadata group lack a replica";
        let unreachable = problem(kinds::NODE_UNREACHABLE, "kv3", message, &[]);
        assert_eq!(combined(problems.clone()), [unreachable, lagging.clone()]);

        let drained = problem(kinds::NODE_DRAINED, "kv3", "kv3 is drained", &[]);
        let rows = combined([problems.clone(), vec![drained]].concat());
        assert!(rows[0].fix.starts_with("start it") && rows[0].fix.contains("undrain"), "{}", rows[0].fix);

        problems.push(Problem::new(kinds::NODE_AWAY, "kv3 is away").report(&["kv3"], 5));
        let away = Problem::new(kinds::NODE_AWAY, format!("{message}; kv3 is away")).report(&["kv3"], 5);
        assert_eq!(combined(problems), [away, lagging]);
    }

    #[test]
    fn a_node_can_be_restarted_if_majorities_remain() {
        let all = [node(1, true), node(2, true), node(3, true)];
        assert!(blockers(&all[1], &all, &[partition(3)]).is_empty());
        let one_down = [node(1, true), node(2, true), node(3, false)];
        assert_eq!(
            blockers(&one_down[1], &one_down, &[partition(3)]).len(),
            2,
            "node3 is down, but its replicas do not count as silent yet"
        );
        assert_eq!(blockers(&all[0], &all[..1], &[partition(1)]).len(), 2, "the only node");
        assert_eq!(blockers(&all[1], &all, &[]).len(), 1, "the partitions are unknown");
    }

    #[test]
    fn the_ends_of_a_bad_link_are_no_majority() {
        let all = [node(1, true), node(2, true), node(3, true)];
        let may_restart = |ends: &[&str]| {
            let problems = [Problem::new(kinds::LINK_BAD, "").report(ends, 0)];
            all.each_ref().map(|node| all_blockers(node, &all, &[partition(3)], &problems).is_empty())
        };
        assert_eq!(may_restart(&["node1", "node2"]), [true, true, false]);
        assert_eq!(may_restart(&["node2"]), [false, true, false], "all of its links are bad");
    }

    #[test]
    fn a_node_must_not_restart_with_a_secret_file_that_it_has_refused() {
        let all = [node(1, true), node(2, true), node(3, true)];
        let problems = [Problem::new(kinds::SECRET_REFUSED, "why").report(&["node2"], 0)];
        let found = all.each_ref().map(|node| all_blockers(node, &all, &[partition(3)], &problems).concat());
        assert_eq!(found, ["", "why", ""]);
        assert!(!is_healthy(&problems));
    }

    #[test]
    fn a_drained_node_counts_as_down() {
        let drained = v1::Node { state: v1::NodeState::Drained.into(), ..node(3, true) };
        let nodes = [node(1, true), node(2, true), drained];
        assert!(blockers(&nodes[1], &nodes, &[partition(3)]).last().unwrap().contains("undrain node3"));
        assert!(blockers(&nodes[2], &nodes, &[partition(3)]).is_empty());
    }

    #[test]
    fn a_node_that_does_not_respond_can_be_restarted_only_if_it_is_down() {
        let nodes = [node(1, true), node(2, false), node(3, false)];
        let unconfirmed = ["can't confirm that node2 is down: if it is, start it; if not, keep it running"];
        assert_eq!(
            blockers(&nodes[1], &nodes, &[partition(3)]),
            unconfirmed,
            "its replica responds to node1"
        );
        let mut silent = partition(3);
        silent.replicas[1].silent_ms = Some(60_000);
        assert!(blockers(&nodes[1], &nodes, &[silent]).is_empty());
        let leaderless = v1::Partition { leader: String::new(), ..partition(3) };
        assert_eq!(blockers(&nodes[1], &nodes, &[leaderless]), unconfirmed, "node1 may be disconnected");
    }
}
