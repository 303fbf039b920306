//! Implements `rushkvctl partition check` and `cluster scrub`.

use crate::terminal::table::column;
use crate::terminal::{Cell, Outcome, Printer};
use rushkv_client::Client;
use rushkv_protocol::proto::v1;

/// Exit code if replicas differ, or if a node or replica did not respond.
const EXIT_INCONSISTENT: u8 = 5;

pub(super) async fn check(partitions: Vec<u32>, client: &Client, printer: &mut Printer) -> Outcome {
    let mut comparisons = client.compare(partitions).await?;
    comparisons.sort_by_key(|comparison| comparison.partition);
    let columns = [
        column("PARTITION", "partition"),
        column("LOG INDEX", "log_index"),
        column("AGREEMENT", "agreement"),
        column("NODE", "node"),
        column("HASH", "hash"),
    ];
    let rows: Vec<Vec<Cell>> = comparisons.iter().flat_map(rows).collect();
    printer.rows(&columns, &rows)?;
    for comparison in &comparisons {
        if !comparison.problem.is_empty() {
            printer.message(&format!("partition {}: {}", comparison.partition, comparison.problem));
        }
        for replica in comparison.replicas.iter().filter(|replica| !replica.problem.is_empty()) {
            printer.message(&format!(
                "partition {}, {}: {}",
                comparison.partition, replica.node, replica.problem
            ));
        }
    }
    let all_same = comparisons.iter().all(|comparison| comparison.agreement() == v1::Agreement::Same);
    Ok(if all_same { 0 } else { EXIT_INCONSISTENT })
}

fn agreement(comparison: &v1::Comparison) -> &'static str {
    match comparison.agreement() {
        v1::Agreement::Same => "same",
        v1::Agreement::Incomplete => "incomplete",
        v1::Agreement::Majority => "majority",
        v1::Agreement::None => "none",
        v1::Agreement::Unspecified => "unknown",
    }
}

fn rows(comparison: &v1::Comparison) -> Vec<Vec<Cell>> {
    let row = |node: Cell, hash: Cell| {
        let log_index =
            if comparison.log_index == 0 { Cell::Unknown } else { Cell::Number(comparison.log_index) };
        vec![Cell::Number(comparison.partition.into()), log_index, agreement(comparison).into(), node, hash]
    };
    let known = |replica: &v1::ReplicaHash| row(Cell::name(&replica.node), Cell::name(&replica.hash));
    match comparison.replicas.is_empty() {
        true => vec![row(Cell::Missing, Cell::Missing)],
        false => comparison.replicas.iter().map(known).collect(),
    }
}

pub(super) async fn scrub(client: &Client, printer: &mut Printer) -> Outcome {
    let v1::ScrubResponse { node_count: nodes, unreachable_nodes: unreachable } = client.scrub().await?;
    for node in &unreachable {
        printer.message(&format!("{node} did not respond; no scrub was started there"));
    }
    let started = u64::from(nodes).saturating_sub(unreachable.len() as u64);
    printer.record(&[(column("Scrubbing nodes", "node_count"), Cell::Number(started))])?;
    Ok(if unreachable.is_empty() { 0 } else { EXIT_INCONSISTENT })
}
