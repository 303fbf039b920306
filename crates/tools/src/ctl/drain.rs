//! Implements `rushkvctl node drain` and `undrain`.

use std::time::{Duration, Instant};

use serde_json::json;

use super::health;
use crate::terminal::{Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_protocol::proto::v1;

/// How long to wait for other nodes to take over leadership. After an election, a group waits for ten seconds before
/// its next transfer.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// How often to check which groups the node still leads.
const INTERVAL: Duration = Duration::from_millis(300);

/// Drains a node, and waits until it leads no group that another node can lead. Warns if the node must not stop.
pub(super) async fn drain(node: Option<String>, client: &Client, printer: &mut Printer) -> Outcome {
    let node = name(node, client).await?;
    let before = client.overview_of_member().await?;
    let changed = !is_drained(&node, &before.nodes);
    // Check this before the drain, because a new leader does not know yet which replicas respond.
    let blockers = match before.nodes.iter().any(|one| one.name == node && one.is_reachable) {
        true => &health::assessment(&before, &node)?.must_keep_running[..],
        false => &[],
    };
    client.drain(&node).await?;
    let started = Instant::now();
    let leads = loop {
        let overview = client.overview_of_member().await?;
        if !health::assessment(&overview, &node)?.can_hand_over || started.elapsed() >= WAIT_MAX {
            break led_groups(&node, &overview);
        }
        tokio::time::sleep(INTERVAL).await;
    };
    match printer.format() {
        Format::Json => printer
            .json(&json!({ "node": node, "drained": true, "changed": changed, "leads": leads }))?,
        Format::Table | Format::Plain if leads == 0 => printer.line(&format!(
            "{node} is drained and leads no partitions; after the maintenance, run rushkvctl node undrain {node}"
        ))?,
        Format::Table | Format::Plain => printer.line(&format!(
            "{node} is drained, but still leads {leads} groups that no other node can take over; rushkvctl \
             partition list shows them"
        ))?,
    }
    for blocker in blockers {
        printer.message(&format!("warning: {node} must keep running: {blocker}"));
    }
    Ok(health::exit(leads == 0))
}

/// Stops draining a node.
pub(super) async fn undrain(node: Option<String>, client: &Client, printer: &mut Printer) -> Outcome {
    let node = name(node, client).await?;
    let changed = is_drained(&node, &client.nodes().await?);
    client.undrain(&node).await?;
    match printer.format() {
        Format::Json => printer.json(&json!({ "node": node, "drained": false, "changed": changed }))?,
        Format::Table | Format::Plain => printer.line(&match changed {
            true => format!("{node} can lead partitions again"),
            false => format!("{node} was not drained; nothing has changed"),
        })?,
    }
    Ok(0)
}

/// Returns the name of the node to change. If it is not specified, this is the node on this machine.
pub(super) async fn name(node: Option<String>, client: &Client) -> Result<String, Fault> {
    if let Some(node) = node {
        return Ok(node);
    }
    require_socket(client)?;
    let answered_by = client.cluster_info().await?.answered_by;
    answered_by
        .map(|node| node.name)
        .ok_or_else(|| Fault::not_found("this node is not a member of its cluster"))
}

/// Checks that a command without a name has only one node that it can mean. Other connections may switch between nodes.
pub(super) fn require_socket(client: &Client) -> Result<(), Fault> {
    match client.endpoints().iter().all(|endpoint| endpoint.starts_with("unix:")) {
        true => Ok(()),
        false => Err(Fault::Usage(
            "missing node name; you can omit it only on a connection to the node's own socket".into(),
        )),
    }
}

fn is_drained(name: &str, nodes: &[v1::Node]) -> bool {
    nodes.iter().any(|node| node.name == name && node.state() == v1::NodeState::Drained)
}

/// Returns how many groups a node leads, including the metadata group.
fn led_groups(node: &str, overview: &v1::OverviewResponse) -> usize {
    let leads_group0 = overview.info.as_ref().is_some_and(|info| info.leader == node);
    let partitions = overview.partitions.iter().filter(|partition| partition.leader == node);
    partitions.count() + usize::from(leads_group0)
}
