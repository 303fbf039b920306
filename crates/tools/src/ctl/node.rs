//! Implements the commands of `rushkvctl node`.

use std::time::{Duration, Instant};

use serde_json::json;

use super::{drain, moves};
use crate::terminal::table::column;
use crate::terminal::{Cell, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::proto::v1;

/// How long a node may take to restart and to be admitted.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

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

/// Makes a removed node join again, and waits until it is a member.
pub(super) async fn rejoin(node: Option<String>, client: &Client, printer: &mut Printer) -> Outcome {
    if node.is_none() {
        drain::require_socket(client)?;
    }
    let v1::RejoinResponse { node, old_data_dir } = client.rejoin(&node.unwrap_or_default()).await?;
    let changed = !old_data_dir.is_empty();
    if changed {
        printer.message(&format!("{node} moves its old data to {old_data_dir}, and restarts"));
    }
    let started = Instant::now();
    loop {
        // A node serves this call only as a member. Otherwise, the error says what it waits for.
        match client.nodes().await {
            Ok(nodes) if nodes.iter().any(|one| one.name == node && one.is_reachable) => break,
            _ if started.elapsed() < REJOIN_TIMEOUT => tokio::time::sleep(moves::INTERVAL).await,
            Ok(_) => {
                return Err(
                    Error::new(Reason::Unavailable, format!("{node} has not joined; read its log")).into()
                );
            }
            Err(error) => return Err(error.into()),
        }
    }
    match printer.format() {
        Format::Json => {
            let old_data_dir = changed.then_some(old_data_dir);
            printer.json(&json!({ "node": node, "changed": changed, "old_data_dir": old_data_dir }))?;
        }
        Format::Table | Format::Plain if changed => {
            printer.line(&format!(
                "{node} is a member again; delete {old_data_dir} once the cluster is healthy"
            ))?;
        }
        Format::Table | Format::Plain => printer.line(&format!("{node} is a member; nothing has changed"))?,
    }
    Ok(0)
}
