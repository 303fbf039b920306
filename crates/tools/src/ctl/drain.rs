//! Implements `rushkvctl node drain` and `undrain`.

use std::time::{Duration, Instant};

use serde_json::json;

use super::health;
use crate::terminal::{Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_protocol::assessment;
use rushkv_protocol::proto::v1;

/// How long to wait for other nodes to take over leadership. After an election, a group waits for ten seconds before
/// its next transfer.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// How often to check which groups the node still leads.
const INTERVAL: Duration = Duration::from_millis(300);

/// Drains a node, and waits until it leads no group that another node can lead. Warns if the node must not stop.
pub(super) async fn drain(node: Option<String>, client: &Client, printer: &mut Printer) -> Outcome {
    let node = name(node, client).await?;
    let nodes = client.nodes().await?;
    let changed = !is_drained(&node, &nodes);
    // Check this before the drain, because a new leader does not know yet which replicas respond.
    let blockers = match nodes.iter().find(|one| one.name == node && one.is_reachable) {
        Some(running) => assessment::blockers(running, &nodes, &client.partitions().await?),
        None => Vec::new(),
    };
    client.drain(&node).await?;
    let started = Instant::now();
    let leads = loop {
        let leader = client.cluster_info().await?.leader;
        let (nodes, partitions) = (client.nodes().await?, client.partitions().await?);
        let (leads, can_decrease) = leaderships(&node, &leader, &nodes, &partitions);
        if !can_decrease || started.elapsed() >= WAIT_MAX {
            break leads;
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
    // A Unix socket always leads to the same node. Other connections may switch between nodes.
    if !client.endpoints().iter().all(|endpoint| endpoint.starts_with("unix:")) {
        let message = "missing node name; you can omit it only on a connection to the node's own socket";
        return Err(Fault::Usage(message.into()));
    }
    let answered_by = client.cluster_info().await?.answered_by;
    answered_by
        .map(|node| node.name)
        .ok_or_else(|| Fault::not_found("this node is not a member of its cluster"))
}

fn is_drained(name: &str, nodes: &[v1::Node]) -> bool {
    nodes.iter().any(|node| node.name == name && node.state() == v1::NodeState::Drained)
}

/// Returns how many groups a node leads, and whether another node can take over one of them. `leader` is the name of
/// the metadata group's leader.
fn leaderships(node: &str, leader: &str, nodes: &[v1::Node], partitions: &[v1::Partition]) -> (usize, bool) {
    let may_lead = |name: &str| name != node && !is_drained(name, nodes);
    let led: Vec<&v1::Partition> = partitions.iter().filter(|partition| partition.leader == node).collect();
    let can_decrease = led.iter().any(|partition| assessment::has_successor(partition, may_lead));
    if leader != node {
        return (led.len(), can_decrease);
    }
    let is_successor =
        |one: &v1::Node| one.is_reachable && assessment::votes_in_group0(one) && may_lead(&one.name);
    (led.len() + 1, can_decrease || nodes.iter().any(is_successor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leaderships_that_another_node_can_take_over_are_awaited() {
        let node = |name: &str, state: v1::NodeState| v1::Node {
            name: name.into(),
            state: state.into(),
            is_reachable: true,
            group0_role: v1::ReplicaRole::Follower.into(),
            ..v1::Node::default()
        };
        let nodes = [node("a", v1::NodeState::Drained), node("b", v1::NodeState::Active)];
        let replica = |node: &str, match_index: u64| v1::Replica {
            node: node.into(),
            role: v1::ReplicaRole::Follower.into(),
            match_index,
            silent_ms: Some(10),
            ..v1::Replica::default()
        };
        let led_by_a = |match_index: u64| {
            let replicas = vec![replica("a", 5000), replica("b", match_index)];
            v1::Partition { leader: "a".into(), commit_index: 5000, replicas, ..v1::Partition::default() }
        };
        assert_eq!(leaderships("a", "b", &nodes, &[led_by_a(5000)]), (1, true));
        assert_eq!(leaderships("a", "b", &nodes, &[led_by_a(10)]), (1, false), "b lags");
        assert_eq!(leaderships("b", "a", &nodes, &[led_by_a(5000)]), (0, false));
        assert_eq!(leaderships("a", "a", &nodes, &[]), (1, true), "the metadata group");
        assert_eq!(leaderships("a", "a", &nodes[..1], &[]), (1, false), "the only node");
        let drained = [node("a", v1::NodeState::Drained), node("b", v1::NodeState::Drained)];
        assert_eq!(leaderships("a", "a", &drained, &[led_by_a(5000)]), (2, false));
    }
}
