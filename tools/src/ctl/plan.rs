//! Implements `rushkvctl plan` and `apply`.

use std::time::Duration;

use serde_json::json;

use super::args::{Plan, PlannedChange};
use super::cluster;
use super::health::rounded;
use crate::terminal::table;
use crate::terminal::table::{Column, column};
use crate::terminal::{Cell, Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::Reason;
use rushkv_client::proto::v1;

/// The columns for the partitions whose replicas would move.
const COLUMNS: [Column; 4] = [
    column("PARTITION", "partition"),
    column("FROM", "from"),
    column("TO", "to"),
    column("SIZE", "total_bytes"),
];

/// Prints the plan for a change. With `--now`, also applies it.
pub(super) async fn plan(args: &Plan, client: &Client, printer: &mut Printer) -> Outcome {
    let plan = client.plan_change(&text(&args.change)).await?;
    print(&plan, printer)?;
    if !plan.obstacles.is_empty() {
        return Ok(Reason::ClusterRefused.row().exit);
    }
    if !args.now {
        printer.message(&format!("to apply this plan, use rushkvctl apply {}", plan.id));
        return Ok(0);
    }
    if plan.tolerated_after < plan.tolerated_before {
        return Err(Fault::Usage(format!(
            "the cluster would tolerate the failure of {} instead of {} nodes; confirm with rushkvctl apply {}",
            plan.tolerated_after, plan.tolerated_before, plan.id
        )));
    }
    // Check the number of copies, too: while a node is down, it can decrease without reducing the number of tolerated
    // failures.
    if plan.moves.iter().any(|it| it.to.len() < it.from.len()) {
        return Err(Fault::Usage(format!(
            "there would be fewer copies of some partitions; confirm with rushkvctl apply {}",
            plan.id
        )));
    }
    apply(&plan.id, client, printer).await
}

/// Applies a plan.
pub(super) async fn apply(id: &str, client: &Client, printer: &mut Printer) -> Outcome {
    let retired = retired_node(id);
    // Check for a secret before applying the plan, because the responding node may be the one that leaves.
    let has_secret = retired.is_some() && cluster::is_secured(client).await;
    client.apply_plan(id).await?;
    if let Some(node) = retired.filter(|_| has_secret) {
        cluster::remind_of_secret(node, printer);
    }
    match printer.format() {
        Format::Json => printer.json(&json!({ "plan": id, "applied": true }))?,
        Format::Table | Format::Plain => {
            printer.line("the plan is applied; rushkvctl moves --watch shows the progress")?;
        }
    }
    Ok(0)
}

/// Returns the node that a plan removes or replaces. The id of a plan starts with the words of its change.
fn retired_node(id: &str) -> Option<&str> {
    let rest = id.strip_prefix("leave/").or_else(|| id.strip_prefix("replace/"))?;
    rest.split('/').next()
}

/// Returns a change in the form that the cluster expects.
fn text(change: &PlannedChange) -> String {
    match change {
        PlannedChange::Join { address } => format!("join {address}"),
        PlannedChange::Leave { node } => format!("leave {node}"),
        PlannedChange::Replace { node, address: None } => format!("replace {node}"),
        PlannedChange::Replace { node, address: Some(address) } => format!("replace {node} {address}"),
        PlannedChange::Set { change } => format!("set {}", change.join(" ")),
        PlannedChange::Rebalance => "rebalance".into(),
    }
}

/// Prints the properties of a plan, followed by its moves and any obstacles to the change. In plain output, these lines
/// start with `move` and `obstacle`, respectively. If there are obstacles, the table contains nothing else, because the
/// moves may belong to only a part of the change.
fn print(plan: &v1::Plan, printer: &mut Printer) -> Result<(), Fault> {
    let time = match (plan.seconds, printer.format()) {
        (seconds, Format::Json | Format::Plain) => Cell::Number(seconds),
        (seconds, Format::Table) => rounded(Duration::from_secs(seconds)).into(),
    };
    let fields = vec![
        (column("Plan", "plan"), Cell::name(&plan.id)),
        (column("Partitions that move", "partitions"), Cell::Number(plan.moves.len() as u64)),
        (column("Data to copy", "bytes"), Cell::Size(plan.bytes)),
        (column("Estimated time", "seconds"), time),
        (column("Tolerated failures", "tolerated_before"), Cell::Number(plan.tolerated_before.into())),
        (column("- while moving", "tolerated_during"), Cell::Number(plan.tolerated_during.into())),
        (column("- afterwards", "tolerated_after"), Cell::Number(plan.tolerated_after.into())),
    ];
    let row = |it: &v1::Move| {
        vec![
            Cell::Number(it.partition.into()),
            Cell::List(it.from.clone()),
            Cell::List(it.to.clone()),
            Cell::Size(it.total_bytes),
        ]
    };
    let rows: Vec<Vec<Cell>> = plan.moves.iter().map(row).collect();
    match printer.format() {
        Format::Json => {
            let mut object = table::record_json(&fields);
            object["moves"] = table::rows_json(&COLUMNS, &rows);
            object["obstacles"] = json!(plan.obstacles);
            printer.json(&object)
        }
        Format::Table if !plan.obstacles.is_empty() => {
            printer.line("This change is impossible:")?;
            plan.obstacles.iter().try_for_each(|why| printer.line(&format!("- {why}")))
        }
        Format::Table => {
            printer.record(&fields)?;
            if !rows.is_empty() {
                printer.line("")?;
                printer.rows(&COLUMNS, &rows)?;
            }
            Ok(())
        }
        Format::Plain => {
            printer.record(&fields)?;
            let labelled = |row: Vec<Cell>| [vec![Cell::from("move")], row].concat();
            printer.rows(&[], &rows.into_iter().map(labelled).collect::<Vec<_>>())?;
            let obstacle = |why: &String| vec![Cell::from("obstacle"), why.as_str().into()];
            printer.rows(&[], &plan.obstacles.iter().map(obstacle).collect::<Vec<_>>())
        }
    }
}
