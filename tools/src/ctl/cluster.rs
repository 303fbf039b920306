//! Implements `rushkvctl cluster info`, `join` and `leave`.

use serde_json::json;

use super::assessment;
use super::assessment::Health;
use crate::terminal::table;
use crate::terminal::table::{Column, column};
use crate::terminal::{Cell, Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::Reason;
use rushkv_client::proto::v1;

/// Prints the properties of the cluster, followed by its nodes. In plain output, each node is a line that starts with
/// `node`. In JSON, the nodes are in the field `nodes`.
pub(super) async fn info(client: &Client, printer: &mut Printer) -> Outcome {
    let info = client.cluster_info().await?;
    let mut nodes = client.nodes().await?;
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let partitions = client.partitions().await?;
    let cluster = summary(&info, &nodes, &partitions);
    let rows: Vec<Vec<Cell>> = nodes.iter().map(|node| member(node, &partitions)).collect();
    match printer.format() {
        Format::Json => {
            let mut object = table::record_json(&cluster);
            object["nodes"] = table::rows_json(&NODE_COLUMNS, &rows);
            printer.json(&object)?;
        }
        Format::Table => {
            printer.record(&cluster)?;
            printer.line("")?;
            printer.rows(&NODE_COLUMNS, &rows)?;
        }
        Format::Plain => {
            printer.record(&cluster)?;
            let labelled = |row: Vec<Cell>| [vec![Cell::from("node")], row].concat();
            printer.rows(&[], &rows.into_iter().map(labelled).collect::<Vec<_>>())?;
        }
    }
    Ok(0)
}

/// Returns the properties of the cluster.
fn summary(info: &v1::InfoResponse, nodes: &[v1::Node], partitions: &[v1::Partition]) -> Vec<(Column, Cell)> {
    let answered_by = info.answered_by.clone().unwrap_or_default();
    let count = |wanted: Health| {
        let is = |partition: &&v1::Partition| assessment::health(partition) == wanted;
        Cell::Number(partitions.iter().filter(is).count() as u64)
    };
    let tolerated = assessment::spare_nodes(nodes, partitions);
    let mut fields = vec![
        (column("Cluster", "cluster"), Cell::name(&info.cluster_name)),
        (column("ID", "cluster_id"), Cell::name(&info.cluster_id)),
        (column("Version", "cluster_version"), Cell::Number(u64::from(info.cluster_version))),
        (column("Epoch", "epoch"), Cell::Number(info.epoch)),
        (column("Leader", "leader"), Cell::name(&info.leader)),
        (column("Nodes", "node_count"), Cell::Number(u64::from(info.node_count))),
        (column("Replicas", "replicas"), Cell::Number(u64::from(info.replicas))),
        (column("Tolerated failures", "tolerated_failures"), Cell::Number(tolerated as u64)),
        (column("Partitions", "partition_count"), Cell::Number(u64::from(info.partition_count))),
        (column("- healthy", "partitions_healthy"), count(Health::Healthy)),
        (column("- degraded", "partitions_degraded"), count(Health::Degraded)),
        (column("- without leader", "partitions_without_leader"), count(Health::WithoutLeader)),
        (column("Replication lag", "replication_lag"), Cell::Number(assessment::lag(partitions, None))),
        (column("Reported by", "answered_by"), Cell::name(&answered_by.name)),
        (column("Release", "program_version"), Cell::name(&answered_by.version)),
        (column("Engine", "engine"), Cell::name(&answered_by.engine)),
        (column("Problems", "problem_count"), Cell::Number(info.problems.len() as u64)),
    ];
    if !info.cluster_url.is_empty() {
        fields.push((column("URL", "url"), Cell::from(info.cluster_url.as_str())));
    }
    fields
}

/// The columns for nodes in `cluster info`. A node's lag is the number of log entries that its slowest replica lacks.
const NODE_COLUMNS: [Column; 7] = [
    column("NODE", "node"),
    column("ADDRESS", "address"),
    column("STATE", "state"),
    column("GROUP 0", "group0_role"),
    column("LEADS", "leader_count"),
    column("REPLICAS", "replica_count"),
    column("LAG", "lag"),
];

fn member(node: &v1::Node, partitions: &[v1::Partition]) -> Vec<Cell> {
    let is_on_node = |replica: &v1::Replica| replica.node == node.name;
    let held = partitions.iter().filter(|partition| partition.replicas.iter().any(is_on_node)).count();
    let led = partitions.iter().filter(|partition| partition.leader == node.name).count();
    let role = match node.group0_role() {
        v1::ReplicaRole::Leader => "leader",
        v1::ReplicaRole::Follower | v1::ReplicaRole::Candidate => "voter",
        v1::ReplicaRole::Learner => "learner",
        v1::ReplicaRole::Unspecified => "",
    };
    vec![
        Cell::name(&node.name),
        Cell::name(&node.address),
        assessment::state(node).into(),
        Cell::name(role),
        Cell::Number(led as u64),
        Cell::Number(held as u64),
        Cell::Number(assessment::lag(partitions, Some(&node.name))),
    ]
}

/// Adds a node to the cluster.
pub(super) async fn join(address: &str, client: &Client, printer: &mut Printer) -> Outcome {
    let v1::JoinResponse { node, is_member } = client.join(address).await?;
    match printer.format() {
        Format::Json => printer.json(&json!({ "node": node, "is_member": is_member }))?,
        Format::Table | Format::Plain if is_member => printer.line(&format!("{node} is a member"))?,
        Format::Table | Format::Plain => printer.line(&format!(
            "{node} is joining: it has dissolved its own cluster; rushkvctl node list shows it once it is a member"
        ))?,
    }
    Ok(0)
}

/// Cancels the removal of a node.
pub(super) async fn cancel_leave(node: &str, client: &Client, printer: &mut Printer) -> Outcome {
    let is_leaving = |one: &v1::Node| one.name == node && one.state() == v1::NodeState::Leaving;
    let was_leaving = client.nodes().await?.iter().any(is_leaving);
    client.cancel_leave(node).await?;
    match printer.format() {
        Format::Json => printer.json(&json!({ "node": node, "leaving": false }))?,
        Format::Table | Format::Plain => {
            printer.line(&match was_leaving {
                true => format!("{node} stays a member, and replicas move back to it"),
                false => format!("{node} was not leaving; nothing has changed"),
            })?;
        }
    }
    Ok(0)
}

/// Removes a node, and reports how many failures the cluster tolerates without it. Requires `--yes` if this number
/// decreases or another node is down. Nodes that are already leaving are not counted.
pub(super) async fn leave(node: &str, yes: bool, client: &Client, printer: &mut Printer) -> Outcome {
    let replicas = client.cluster_info().await?.replicas;
    let mut members = client.nodes().await?;
    members.retain(|member| member.state() != v1::NodeState::Leaving);
    let before = assessment::tolerated_failures(replicas, members.len());
    members.retain(|member| member.name != node);
    let after = assessment::tolerated_failures(replicas, members.len());
    let down = |member: &&v1::Node| !member.is_reachable;
    let down: Vec<&str> = members.iter().filter(down).map(|member| &*member.name).collect();
    let count = members.len();
    if !yes && !down.is_empty() {
        return Err(Fault::Usage(format!(
            "{} can't be reached: without {node}, only {} of {count} nodes are running, and at most {after} may be \
             down; start the missing nodes first, or confirm with --yes",
            down.join(", "),
            count - down.len()
        )));
    }
    if !yes && after < before {
        return Err(Fault::Usage(format!(
            "with {count} nodes, the cluster tolerates the failure of {after} instead of {before}; confirm with --yes"
        )));
    }
    client.leave(node).await?;
    if members.iter().any(has_secret) {
        remind_of_secret(node, printer);
    }
    match printer.format() {
        Format::Json => {
            printer.json(&json!({ "node": node, "leaving": true, "tolerated_failures": after }))?;
        }
        Format::Table | Format::Plain => printer.line(&format!(
            "{node} is leaving: its replicas, if any, move to other nodes; without it, the cluster tolerates the \
             failure of {after} node{}; rushkvctl node list shows it until it is removed",
            if after == 1 { "" } else { "s" }
        ))?,
    }
    Ok(0)
}

fn has_secret(node: &v1::Node) -> bool {
    node.security.as_ref().is_some_and(|security| !security.ca_hashes.is_empty())
}

/// Returns whether the cluster is known to have a secret. Never fails, because administrators may change the cluster
/// without the right to list its nodes.
pub(super) async fn is_secured(client: &Client) -> bool {
    match client.nodes().await {
        Ok(nodes) => nodes.iter().any(has_secret),
        // Only a secured cluster checks rights.
        Err(error) => error.reason == Reason::PermissionDenied,
    }
}

/// Reminds the operator that a removed or replaced node still has the secret.
pub(super) fn remind_of_secret(node: &str, printer: &mut Printer) {
    printer.message(&format!(
        "{node} still has the cluster secret; if its machine is passed on or was stolen, replace the secret: \
         rushkvctl secret rotate FILE"
    ));
}
