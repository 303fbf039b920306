//! Implements `rushkvctl status`, which fits on one screen and names the commands that show more.

use serde_json::json;

use super::health;
use crate::terminal::table::{self, Column, column};
use crate::terminal::text::{self, size};
use crate::terminal::{Cell, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_protocol::proto::v1;
use rushkv_protocol::removed;

/// The width of the screen, and how many lines each list may take.
const COLUMNS_MAX: usize = 100;
const NODES_MAX: usize = 9;
const PROBLEM_LINES_MAX: usize = 7;

const NODE_COLUMNS: [Column; 9] = [
    column("NODE", "node"),
    column("STATE", "state"),
    column("REPLICAS", "replica_count"),
    column("LEADS", "leader_count"),
    column("BYTES%", "bytes_percent"),
    column("CALLS%", "calls_percent"),
    column("DATA", "engine_disk_bytes"),
    column("FREE", "disk_free_bytes"),
    column("ADDRESS", "address"),
];

pub(super) async fn show(client: &Client, printer: &mut Printer) -> Outcome {
    let overview = client.overview().await?;
    let v1::OverviewResponse { info, mut nodes, problems, tolerated_failures: mut tolerated, .. } = overview;
    let info = info.unwrap_or_default();
    // A node that was removed or is fenced only reports its problem.
    let moves = if removed(&info).is_some() {
        nodes.clear();
        tolerated = 0;
        v1::ListMovesResponse::default()
    } else {
        client.moves().await?
    };
    nodes.sort_by_key(|node| (super::node::state(node) == "active", node.name.clone()));
    let rows: Vec<Vec<Cell>> = nodes.iter().map(row).collect();
    let is_healthy = info.is_healthy;
    let left: u64 = moves.moves.iter().map(|it| it.total_bytes.saturating_sub(it.copied_bytes)).sum();
    let backup_at = Some(info.backup_at_unix_ms).filter(|at| *at > 0);
    // A single node is its own cluster.
    let bootstrapping = nodes.iter().filter(|node| node.bootstraps_alone && nodes.len() > 1);
    let bootstrapping: Vec<String> = bootstrapping.map(|node| node.name.clone()).collect();
    if printer.format() == Format::Json {
        printer.json(&json!({
            "cluster_name": info.cluster_name, "is_healthy": is_healthy, "tolerated_failures": tolerated,
            "nodes": table::rows_json(&NODE_COLUMNS, &rows),
            "moves": { "partition_count": moves.moves.len(), "remaining_bytes": left, "is_paused": moves.is_paused },
            "backup_at": backup_at.map(text::time),
            "bootstrapping_nodes": bootstrapping,
            "problems": problems.iter().map(health::problem_json).collect::<Vec<_>>(),
        }))?;
        return Ok(0);
    }
    let mut lines = vec![format!("Health:    {}", if is_healthy { "healthy" } else { "not healthy" })];
    if !nodes.is_empty() {
        let (led, all) = (info.partitions_with_leader, info.partition_count);
        lines[0] += &format!("; {led} of {all} partitions have a leader; tolerated failures: {tolerated}");
        lines.push(String::new());
        lines.extend(
            table::rows_table(&NODE_COLUMNS, &rows[..rows.len().min(NODES_MAX)]).lines().map(String::from),
        );
        lines.extend(
            (rows.len() > NODES_MAX).then(|| format!("rushkvctl node list shows all {} nodes", rows.len())),
        );
        lines.push(String::new());
        lines.push(match (moves.moves.len(), if moves.is_paused { " (paused)" } else { "" }) {
            (0, paused) => format!("Moves:     none{paused}"),
            (count, paused) => {
                format!("Moves:     {count}{paused}, with {} left; rushkvctl moves lists them", size(left))
            }
        });
        lines.push(format!("Backup:    {}", backup(backup_at, &problems)));
    }
    if let Some(warning) = second_cluster_warning(&bootstrapping) {
        lines.push("Advice:".into());
        lines.extend(wrap(&warning));
    }
    lines.push(format!(
        "Problems:  {}",
        if problems.is_empty() { "none".into() } else { problems.len().to_string() }
    ));
    let describe = |problem: &v1::Problem| {
        format!("{} ({}): {}; {}", problem.reason, health::severity(problem), problem.message, problem.fix)
    };
    lines.extend(fitting_items(problems.iter().map(describe)));
    for line in lines {
        // Mark the cut, because the rest of an address can look like a complete one.
        match line.chars().count() > COLUMNS_MAX {
            true => printer.line(&(line.chars().take(COLUMNS_MAX - 3).collect::<String>() + "..."))?,
            false => printer.line(&line)?,
        }
    }
    Ok(0)
}

/// Says what to set on members whose configuration would create a second cluster.
pub(super) fn second_cluster_warning(nodes: &[String]) -> Option<String> {
    let warning = format!(
        "on an empty disk, {} would create a second cluster; list other members in the setting peers, or set \
         bootstrap = false",
        nodes.join(", ")
    );
    (!nodes.is_empty()).then_some(warning)
}

fn row(node: &v1::Node) -> Vec<Cell> {
    let figures = [
        Cell::Number(node.replica_count.into()),
        Cell::Number(node.leader_count.into()),
        Cell::Number(node.bytes_percent.into()),
        Cell::Number(node.calls_percent.into()),
        Cell::Size(node.engine_disk_bytes),
        Cell::Size(node.disk_free_bytes),
    ];
    let start = [Cell::name(&node.name), super::node::state(node).into()].into_iter();
    start
        .chain(figures.map(|cell| cell.known(node.is_reachable)))
        .chain([Cell::name(&node.address)])
        .collect()
}

/// Returns the lines of as many problems as fit. Only the first one can be cut, because the fix is at the end of each.
fn fitting_items(problems: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines = Vec::new();
    for item in problems.map(|problem| wrap(&problem)) {
        if lines.len() + item.len() > PROBLEM_LINES_MAX {
            if lines.is_empty() {
                lines.extend(item.into_iter().take(PROBLEM_LINES_MAX));
            }
            lines.push("rushkvctl cluster health shows all problems".into());
            break;
        }
        lines.extend(item);
    }
    lines
}

/// Breaks a list item into lines that fit on the screen.
fn wrap(text: &str) -> Vec<String> {
    let mut lines = vec!["-".to_string()];
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| line.len() + word.len() < COLUMNS_MAX) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(format!("  {word}")),
        }
    }
    lines
}

/// Describes the newest backup.
fn backup(at: Option<u64>, problems: &[v1::Problem]) -> String {
    if problems.iter().any(|problem| problem.reason == "BACKUP_FAILING") {
        return "failing; see the problems".into();
    }
    let now = text::unix_ms();
    match at {
        None => "none; see rushkvctl backup --help".into(),
        Some(at) if at > now + 60_000 => {
            format!("dated {}, which is in the future; check the clocks", text::time(at))
        }
        Some(at) => format!(
            "{} old, verified",
            text::rounded(std::time::Duration::from_millis(now.saturating_sub(at)))
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_ends_between_two_problems() {
        let of_lines = |count| vec!["x".repeat(COLUMNS_MAX - 9); count].join(" ");
        let shown = |counts: [usize; 2]| fitting_items(counts.map(of_lines).into_iter()).len();
        assert_eq!([[3, 4], [3, 5], [9, 1]].map(shown), [7, 3 + 1, 7 + 1]);
    }
}
