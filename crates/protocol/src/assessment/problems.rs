//! Presents the problems of a cluster to people, and explains why a node must keep running.

use std::collections::BTreeSet;

use crate::assessment;
use crate::proto::v1;

/// Reason codes for problems that do not affect availability. Scripts must not wait for an operator to solve them.
const HARMLESS: [&str; 5] =
    ["CLOCKS_DIFFER", "PARTITION_UNBALANCED", "NODE_DRAINED", "NOT_SECURED", "TLS_NOT_UPDATED"];

/// Returns whether the cluster is fully available.
pub fn is_available(problems: &[v1::Problem]) -> bool {
    problems.iter().all(|problem| HARMLESS.contains(&problem.reason.as_str()))
}

/// Reason codes that explain what happens to a node that does not respond, starting with the most important one.
const NODE_STATES: [&str; 3] = ["NODE_AWAY", "REPLICAS_MOVING", "NODE_DRAINED"];

/// Reason codes that follow from a node that does not respond.
const CONSEQUENCES: [&str; 2] = ["GROUP0_DEGRADED", "PARTITION_DEGRADED"];

/// Returns one problem for each node that does not respond, followed by the problems that have other causes.
pub fn combined(problems: Vec<v1::Problem>) -> Vec<v1::Problem> {
    let (mut rows, mut others): (Vec<v1::Problem>, Vec<v1::Problem>) =
        problems.into_iter().partition(|problem| problem.reason == "NODE_UNREACHABLE");
    let has_majority = !others.iter().any(|problem| problem.reason.ends_with("_WITHOUT_LEADER"));
    for row in &mut rows {
        let is_related = |problem: &v1::Problem| {
            let reason = problem.reason.as_str();
            problem.nodes == row.nodes && (NODE_STATES.contains(&reason) || CONSEQUENCES.contains(&reason))
        };
        let related: Vec<v1::Problem>;
        (related, others) = others.into_iter().partition(is_related);
        absorb(row, &related, has_majority);
    }
    rows.extend(others);
    rows
}

/// Extends the problem of a node that does not respond with the impact, and with what happens next or what to do.
fn absorb(row: &mut v1::Problem, related: &[v1::Problem], has_majority: bool) {
    let find = |reason: &str| related.iter().find(|problem| problem.reason == reason);
    let partitions: BTreeSet<&u32> = related.iter().flat_map(|problem| &problem.partitions).collect();
    let impact = match (partitions.len(), find("GROUP0_DEGRADED").is_some()) {
        (0, false) => String::new(),
        (0, true) => "; the metadata group lacks a replica".to_string(),
        (1, false) => "; 1 partition lacks a replica".to_string(),
        (1, true) => "; 1 partition and the metadata group lack a replica".to_string(),
        (count, false) => format!("; {count} partitions lack a replica"),
        (count, true) => format!("; {count} partitions and the metadata group lack a replica"),
    };
    let hint = match NODE_STATES.into_iter().find_map(find) {
        Some(state) => state.message.clone(),
        // Starting or replacing the node would not help.
        None if ["serves no clients", "belongs to cluster"].iter().any(|text| row.message.contains(text)) => {
            "it is running, but in another cluster; follow the message of the fenced node".into()
        }
        None if !has_majority => "start it or, if its disk is lost, see rushkv recover --help".into(),
        // A node that has just been admitted responds, but not as a member.
        None if row.message.contains("no cluster yet") => {
            "it is starting; if this lasts, read its log".into()
        }
        None => format!(
            "start it, or use rushkvctl node replace {} if it is lost, with the address of a new node if you have one",
            row.nodes.concat()
        ),
    };
    row.message = format!("{}{impact}; {hint}", row.message);
    if let Some(away) = find("NODE_AWAY") {
        row.reason.clone_from(&away.reason);
    }
    let starts = related.iter().map(|problem| problem.since_unix_ms).chain([row.since_unix_ms]);
    row.since_unix_ms = starts.filter(|since| *since > 0).min().unwrap_or(0);
}

/// Returns the reasons why the node must keep running. A node that is known to be down has none, because restarting it
/// does not affect the cluster. For a node that is merely unreachable, any reasons are replaced by a single one: the
/// node may still be running.
pub fn blockers(node: &v1::Node, nodes: &[v1::Node], partitions: &[v1::Partition]) -> Vec<String> {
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
    fn a_cluster_with_harmless_problems_is_available() {
        let problem = |reason: &str| v1::Problem { reason: reason.into(), ..v1::Problem::default() };
        assert!(is_available(&[]) && is_available(&HARMLESS.map(problem)));
        assert!(!is_available(&[problem("NOT_SECURED"), problem("DISK_LOW")]));
    }

    #[test]
    fn a_node_that_does_not_respond_has_one_row() {
        let problem = |reason: &str, node: &str, message: &str, partitions: &[u32]| v1::Problem {
            reason: reason.into(),
            message: message.into(),
            nodes: vec![node.into()],
            since_unix_ms: 0,
            partitions: partitions.to_vec(),
        };
        let lagging = problem("PARTITION_DEGRADED", "kv2", "kv2 is catching up", &[9]);
        let mut problems = vec![
            problem("GROUP0_DEGRADED", "kv3", "", &[]),
            problem("PARTITION_DEGRADED", "kv3", "", &[1, 2]),
            lagging.clone(),
            problem("NODE_UNREACHABLE", "kv3", "kv3 does not respond", &[]),
            problem("PARTITION_DEGRADED", "kv3", "", &[7]),
        ];
        let row = |reason: &str, hint: &str| {
            let impact = "3 partitions and the metadata group lack a replica";
            problem(reason, "kv3", &format!("kv3 does not respond; {impact}; {hint}"), &[])
        };
        let unreachable = row(
            "NODE_UNREACHABLE",
            "start it, or use rushkvctl node replace kv3 if it is lost, with the address of a new node if you have one",
        );
        assert_eq!(combined(problems.clone()), [unreachable, lagging.clone()]);
        let fenced =
            combined(vec![problem("NODE_UNREACHABLE", "kv3", "node \"kv3\" serves no clients", &[])]);
        assert!(!fenced[0].message.contains("node replace"), "{fenced:?}");
        let hint = "kv3 is away: add a node";
        problems.push(v1::Problem { since_unix_ms: 5, ..problem("NODE_AWAY", "kv3", hint, &[]) });
        assert_eq!(combined(problems), [v1::Problem { since_unix_ms: 5, ..row("NODE_AWAY", hint) }, lagging]);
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
