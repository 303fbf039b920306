//! Implements the commands of `rushkvctl node`.

use serde_json::json;

use super::drain;
use crate::terminal::table::column;
use crate::terminal::{Cell, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_protocol::proto::v1;

/// Describes the state of a node in one word.
pub(super) fn state(node: &v1::Node) -> &'static str {
    match (node.is_reachable, node.state()) {
        (_, v1::NodeState::Away) => "away",
        (false, _) => "unreachable",
        (true, v1::NodeState::Leaving) => "leaving",
        (true, v1::NodeState::Drained) => "drained",
        (true, v1::NodeState::Active | v1::NodeState::Unspecified) => "active",
    }
}

pub(super) async fn list(client: &Client, printer: &mut Printer) -> Outcome {
    let mut nodes = client.nodes().await?;
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let columns = [
        column("NODE", "node"),
        column("ADDRESS", "address"),
        column("STATE", "state"),
        column("ZONE", "zone"),
        column("WEIGHT", "weight"),
        column("LEADER", "is_leader"),
        column("REPLICAS", "replica_count"),
        column("LEADS", "leader_count"),
        column("ENGINE", "engine"),
        column("DATA", "engine_disk_bytes"),
        column("WAL", "wal_bytes"),
        column("FREE", "disk_free_bytes"),
        column("DISK", "disk_total_bytes"),
        column("VERSION", "program_version"),
    ];
    let rows: Vec<_> = nodes
        .into_iter()
        .map(|node| {
            vec![
                Cell::name(&node.name),
                Cell::name(&node.address),
                state(&node).into(),
                Cell::name(&node.zone),
                Cell::Number(u64::from(node.weight)),
                Cell::Flag(node.is_group0_leader),
                Cell::Number(u64::from(node.replica_count)).known(node.is_reachable),
                Cell::Number(u64::from(node.leader_count)).known(node.is_reachable),
                Cell::name(&node.engine),
                Cell::Size(node.engine_disk_bytes).known(node.is_reachable),
                Cell::Size(node.wal_bytes).known(node.is_reachable),
                Cell::Size(node.disk_free_bytes).known(node.is_reachable),
                Cell::Size(node.disk_total_bytes).known(node.is_reachable),
                Cell::name(&node.program_version),
            ]
        })
        .collect();
    printer.rows(&columns, &rows)?;
    Ok(0)
}

/// Starts a compaction of the node's data.
pub(super) async fn compact(node: &str, client: &Client, printer: &mut Printer) -> Outcome {
    client.compact(node).await?;
    match printer.format() {
        Format::Json => printer.json(&json!({ "node": node, "compacting": true }))?,
        Format::Table | Format::Plain => printer.line(&format!("{node} is compacting its data"))?,
    }
    Ok(0)
}

/// Lets a fenced node serve clients again.
pub(super) async fn unfence(node: Option<String>, client: &Client, printer: &mut Printer) -> Outcome {
    let node = drain::name(node, client).await?;
    let changed = client.unfence(&node).await?;
    match printer.format() {
        Format::Json => printer.json(&json!({ "node": node, "fenced": false, "changed": changed }))?,
        Format::Table | Format::Plain if changed => {
            printer.line(&format!("{node} serves its own cluster again"))?
        }
        Format::Table | Format::Plain => {
            printer.line(&format!("{node} was not fenced; nothing has changed"))?
        }
    }
    Ok(0)
}
