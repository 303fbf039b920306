//! Implements `rushkvctl cluster init` and `cluster info`.

use crate::terminal::table;
use crate::terminal::table::{Column, column};
use crate::terminal::{Cell, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_protocol::proto::v1;

pub(super) async fn init(client: &Client, printer: &mut Printer) -> Outcome {
    let v1::InitResponse { cluster_id, changed } = client.init_cluster().await?;
    match printer.format() {
        Format::Json => printer.json(&serde_json::json!({ "cluster_id": cluster_id, "changed": changed }))?,
        _ if changed => printer.line(&format!("created cluster {cluster_id}"))?,
        _ => printer.line(&format!("cluster {cluster_id} exists already; nothing was changed"))?,
    }
    Ok(0)
}

/// Prints the properties of the cluster, followed by its nodes. In plain output, each node is a line that starts with
/// `node`. In JSON, the nodes are in the field `nodes`.
pub(super) async fn info(client: &Client, printer: &mut Printer) -> Outcome {
    let mut overview = client.overview_of_member().await?;
    overview.nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let cluster = summary(&overview);
    let rows: Vec<Vec<Cell>> = overview.nodes.iter().map(|node| member(node, &overview)).collect();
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
fn summary(overview: &v1::OverviewResponse) -> Vec<(Column, Cell)> {
    let info = overview.info.clone().unwrap_or_default();
    let answered_by = info.answered_by.clone().unwrap_or_default();
    let led = overview.partitions.iter().filter(|partition| !partition.leader.is_empty());
    let degraded = led.clone().filter(|partition| partition.is_degraded).count() as u64;
    let with_leader = led.count() as u64;
    let without_leader = overview.partitions.len() as u64 - with_leader;
    let lag = overview.assessments.values().map(|assessment| assessment.lag).max().unwrap_or(0);
    let mut fields = vec![
        (column("Cluster", "cluster_name"), Cell::name(&info.cluster_name)),
        (column("ID", "cluster_id"), Cell::name(&info.cluster_id)),
        (column("Version", "cluster_version"), Cell::Number(u64::from(info.cluster_version))),
        (column("Epoch", "epoch"), Cell::Number(info.epoch)),
        (column("Leader", "leader"), Cell::name(&info.leader)),
        (column("Nodes", "node_count"), Cell::Number(u64::from(info.node_count))),
        (column("Replicas", "replicas"), Cell::Number(u64::from(info.replicas))),
        (
            column("Tolerated failures", "tolerated_failures"),
            Cell::Number(overview.tolerated_failures.into()),
        ),
        (column("Partitions", "partition_count"), Cell::Number(u64::from(info.partition_count))),
        (column("- healthy", "partitions_healthy"), Cell::Number(with_leader - degraded)),
        (column("- degraded", "partitions_degraded"), Cell::Number(degraded)),
        (column("- without leader", "partitions_without_leader"), Cell::Number(without_leader)),
        (column("Replication lag", "replication_lag"), Cell::Number(lag)),
        (column("Reported by", "answered_by"), Cell::name(&answered_by.name)),
        (column("Release", "program_version"), Cell::name(&answered_by.program_version)),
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

fn member(node: &v1::Node, overview: &v1::OverviewResponse) -> Vec<Cell> {
    let partitions = &overview.partitions;
    let lag = overview.assessments.get(&node.name).map_or(0, |assessment| assessment.lag);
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
        super::node::state(node).into(),
        Cell::name(role),
        Cell::Number(led as u64),
        Cell::Number(held as u64),
        Cell::Number(lag).known(node.is_reachable),
    ]
}
