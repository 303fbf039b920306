//! Implements the commands that change the cluster: `cluster join`, `leave`, `set`, `rebalance` and `node replace`. Each
//! of them prints its plan, and then carries out exactly that plan.

use std::time::Duration;

use serde_json::{Value, json};

use super::args::PlanFlags;
use super::{moves, status};
use crate::terminal::table::{self, Column, column};
use crate::terminal::text::rounded;
use crate::terminal::{Cell, Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::error::OUTDATED_PLAN;
use rushkv_protocol::proto::v1;
use rushkv_protocol::removed;
use rushkv_protocol::rpc::HAS_HINT;

/// How often a change is planned again because another one came first.
const ATTEMPTS_MAX: usize = 10;

/// How many consecutive checks of a joining node have to fail before `--wait` fails. The node restarts before it is
/// admitted, so it may miss one.
const FAILED_CHECKS_MAX: usize = 3;

/// The columns for the partitions whose replicas would move.
const COLUMNS: [Column; 4] = [
    column("PARTITION", "partition"),
    column("FROM", "from"),
    column("TO", "to"),
    column("SIZE", "total_bytes"),
];

/// Plans and makes a change. `change` contains the words of [`v1::PlanChangeRequest::change`], such as `leave` and
/// `node4`. Only the cluster validates them.
pub(super) async fn make(
    change: &[&str],
    flags: &PlanFlags,
    client: &Client,
    printer: &mut Printer,
) -> Outcome {
    // Check for a secret first, because the responding node may be the one that leaves.
    let retired = match change {
        ["leave" | "replace", node, ..] if is_secured(client).await => Some(node),
        _ => None,
    };
    let mut attempts = 1..ATTEMPTS_MAX;
    let (plan, joined) = loop {
        let plan = client.plan_change(&change.join(" ")).await?;
        if flags.dry_run {
            return preview(&plan, printer);
        }
        match client.apply_plan(approve(&plan, flags, printer)?).await {
            Err(error)
                if error.metadata.contains_key(OUTDATED_PLAN)
                    && flags.plan.is_none()
                    && attempts.next().is_some() =>
            {
                printer.message("the cluster has just changed, so here is a new plan");
            }
            applied => break (plan, applied?),
        }
    };
    if let Some(node) = retired.filter(|node| **node != joined.node) {
        printer.message(&format!(
            "{node} still has the cluster secret; if its machine is passed on or was stolen, replace the secret: \
             rushkvctl secret rotate FILE"
        ));
    }
    if let Some(warning) = status::second_cluster_warning(&plan.bootstrapping_nodes) {
        printer.message(&format!("warning: {warning}"));
    }
    if flags.wait {
        wait(change, &joined, client, printer).await?;
    }
    let (text, mut object) = result(change, &plan, &joined, flags.wait);
    match printer.format() {
        Format::Json => {
            object.as_object_mut().into_iter().for_each(|fields| fields.extend(plan_json(&plan, true)));
            printer.json(&object)?;
        }
        Format::Table | Format::Plain if flags.wait || plan.moves.is_empty() => printer.line(&text)?,
        Format::Table | Format::Plain => {
            printer.line(&format!("{text}; rushkvctl moves --watch shows the progress"))?
        }
    }
    Ok(0)
}

/// Describes what has happened, as text and as JSON.
fn result(
    change: &[&str],
    plan: &v1::Plan,
    joined: &v1::ApplyPlanResponse,
    is_done: bool,
) -> (String, Value) {
    let is_member = joined.is_member || is_done;
    let joining = format!("{} {}", joined.node, if is_member { "is a member" } else { "is joining" });
    match *change {
        ["join", _] => (joining, json!({ "node": joined.node, "is_member": is_member })),
        ["leave", node] => (
            format!("{node} {}", if is_done { "has left, and can be stopped" } else { "is leaving" }),
            json!({ "node": node, "leaving": !is_done, "tolerated_failures": plan.tolerated_after }),
        ),
        ["replace", node, _] if joined.node == node => (
            format!(
                "{node} is a member with its new disk{}",
                if is_done { ", and has all its replicas" } else { "" }
            ),
            json!({ "node": node, "replacing": !is_done }),
        ),
        ["replace", node, ref address @ ..] => (
            format!(
                "{}the replicas of {node} {} to other nodes; it stays a member until you run rushkvctl cluster leave {node}",
                address.first().map_or(String::new(), |_| format!("{joining}; ")),
                if is_done { "have moved" } else { "move" }
            ),
            json!({ "node": node, "replacing": !is_done }),
        ),
        ["set", setting] => {
            let (name, value) = setting.split_once('=').unwrap_or_default();
            let verb = if is_split(plan) && !is_done { "is rising to" } else { "is now" };
            (format!("{name} {verb} {value}"), json!({ "setting": name, "value": value }))
        }
        _ if is_done || plan.moves.is_empty() => ("the replicas are balanced".into(), json!({})),
        _ => ("the replicas are being balanced".into(), json!({})),
    }
}

/// Waits until a joining node is a member, all replicas have moved, and a leaving node is removed. Fails if someone
/// cancels the change.
async fn wait(
    change: &[&str],
    joined: &v1::ApplyPlanResponse,
    client: &Client,
    printer: &mut Printer,
) -> Result<(), Fault> {
    let find =
        async |name: &str| Ok::<_, Error>(client.nodes().await?.into_iter().find(|it| it.name == name));
    let text = change.join(" ");
    let cancelled =
        || Error::new(Reason::ClusterRefused, format!("the change \"{text}\" was cancelled")).into();
    let is_joining = !joined.node.is_empty();
    if is_joining && !joined.is_member {
        wait_for_admission(&joined.node, &text, client).await?;
    }
    let ["leave", node] = *change else {
        moves::wait(client, printer).await?;
        let is_made = match *change {
            ["set", _] | ["rebalance"] => client.plan_change(&text).await?.moves.is_empty(),
            _ if is_joining => {
                find(&joined.node).await?.is_some_and(|it| it.state() != v1::NodeState::Leaving)
            }
            _ => true,
        };
        return if is_made { Ok(()) } else { Err(cancelled()) };
    };
    let has_left = async {
        moves::wait(client, printer).await?;
        while let Some(member) = find(node).await? {
            if member.state() != v1::NodeState::Leaving {
                return Err(cancelled());
            }
            tokio::time::sleep(moves::INTERVAL).await;
        }
        Ok(())
    };
    let Err(fault) = has_left.await else { return Ok(()) };
    // The responding node may be the one that has left.
    let info = client.cluster_info().await?;
    removed(&info).filter(|it| it.nodes.iter().any(|name| name == node)).map(drop).ok_or(fault)
}

/// Waits until the node that `change` adds is a member. Fails if it stops responding, because only the node itself can
/// request its admission.
async fn wait_for_admission(node: &str, change: &str, client: &Client) -> Result<(), Error> {
    let mut failures = Vec::new();
    while !client.nodes().await?.iter().any(|it| it.name == node) {
        if let Some(error) = failures.get(FAILED_CHECKS_MAX - 1) {
            let message = format!(
                "{node} was approved, but has not joined: {error}; check its log and start it again, and it \
                 continues to join"
            );
            return Err(Error::new(Reason::Unavailable, message).with(HAS_HINT, true));
        }
        tokio::time::sleep(moves::INTERVAL).await;
        // The cluster contacts the node for each plan. This machine may be unable to reach it.
        match client.plan_change(change).await {
            Ok(_) => failures.clear(),
            Err(error) => failures.push(error),
        }
    }
    Ok(())
}

/// Prints a plan with all its moves, and changes nothing.
fn preview(plan: &v1::Plan, printer: &mut Printer) -> Outcome {
    print(plan, true, printer)?;
    if !plan.obstacles.is_empty() {
        return Ok(Reason::ClusterRefused.row().exit);
    }
    if !plan.risk.is_empty() {
        printer.message(&format!("warning: {}", plan.risk));
    }
    printer.flush()?;
    printer.message(&format!(
        "nothing was changed; to carry out this plan, replace --dry-run with --plan {}",
        plan.id
    ));
    Ok(0)
}

/// Prints a plan, and returns the id to apply if the plan is possible and confirmed.
fn approve<'a>(plan: &'a v1::Plan, flags: &'a PlanFlags, printer: &mut Printer) -> Result<&'a str, Fault> {
    if let Some(id) = flags.plan.as_deref().filter(|id| *id != plan.id) {
        // An id starts with the words of its change. If these match, the plan is outdated, or was carried out already.
        let change = |id: &'a str| id.rsplit_once('/').map(|(change, _)| change);
        return (change(id) == change(&plan.id)).then_some(id).ok_or_else(|| {
            Fault::Usage(format!("{id} is not a plan for this command; --dry-run prints one"))
        });
    }
    if !plan.obstacles.is_empty() {
        let why = format!("this change is impossible: {}", plan.obstacles.join("; "));
        return Err(Error::new(Reason::ClusterRefused, why).into());
    }
    if printer.format() != Format::Json {
        print(plan, false, printer)?;
    }
    if plan.risk.is_empty() || flags.yes || flags.plan.is_some() {
        return Ok(&plan.id);
    }
    match printer.confirm(&format!("{}; continue?", plan.risk))? {
        None => Err(Fault::Usage(format!("{}; confirm with --yes", plan.risk))),
        Some(true) => Ok(&plan.id),
        Some(false) => Err(Fault::Local("not confirmed; nothing was changed".into())),
    }
}

fn is_split(plan: &v1::Plan) -> bool {
    plan.moves.iter().any(|it| it.is_split)
}

fn fields(plan: &v1::Plan, format: Format) -> Vec<(Column, Cell)> {
    let time = match format {
        Format::Json | Format::Plain => Cell::Number(plan.duration_ms),
        Format::Table => rounded(Duration::from_millis(plan.duration_ms)).into(),
    };
    vec![
        (column("Plan", "plan"), Cell::name(&plan.id)),
        (
            column(
                if is_split(plan) { "Partitions that split" } else { "Partitions that move" },
                "partitions",
            ),
            Cell::Number(plan.moves.len() as u64),
        ),
        (column("Data to copy", "total_bytes"), Cell::Size(plan.total_bytes)),
        (column("Estimated time", "duration_ms"), time),
        (column("Tolerated failures", "tolerated_before"), Cell::Number(plan.tolerated_before.into())),
        (column("- while moving", "tolerated_during"), Cell::Number(plan.tolerated_during.into())),
        (column("- afterwards", "tolerated_after"), Cell::Number(plan.tolerated_after.into())),
    ]
}

fn rows(plan: &v1::Plan) -> Vec<Vec<Cell>> {
    let row = |it: &v1::Move| {
        vec![
            Cell::Number(it.partition.into()),
            Cell::List(it.from.clone()),
            Cell::List(it.to.clone()),
            Cell::Size(it.total_bytes),
        ]
    };
    plan.moves.iter().map(row).collect()
}

fn plan_json(plan: &v1::Plan, is_applied: bool) -> serde_json::Map<String, Value> {
    let mut object = table::record_json(&fields(plan, Format::Json));
    object["moves"] = table::rows_json(&COLUMNS, &rows(plan));
    object["obstacles"] = json!(plan.obstacles);
    object["warnings"] = json!(plan.warnings);
    object["applied"] = json!(is_applied);
    object.as_object().cloned().unwrap_or_default()
}

/// Prints the properties of a plan, followed by its moves if `with_moves` is set, and any obstacles to the change. In plain
/// output, these lines start with `move` and `obstacle`, respectively. If there are obstacles, the table contains nothing
/// else, because the moves may belong to only a part of the change.
fn print(plan: &v1::Plan, with_moves: bool, printer: &mut Printer) -> Result<(), Fault> {
    let (fields, rows) = (fields(plan, printer.format()), if with_moves { rows(plan) } else { Vec::new() });
    match printer.format() {
        Format::Json => printer.json(&plan_json(plan, false).into())?,
        Format::Table if !plan.obstacles.is_empty() => {
            printer.line("This change is impossible:")?;
            plan.obstacles.iter().try_for_each(|why| printer.line(&format!("- {why}")))?;
        }
        Format::Table => {
            printer.record(&fields)?;
            printer.line("")?;
            if !rows.is_empty() {
                printer.rows(&COLUMNS, &rows)?;
            }
        }
        Format::Plain => {
            printer.record(&fields)?;
            let labelled = |row: Vec<Cell>| [vec![Cell::from("move")], row].concat();
            printer.rows(&[], &rows.into_iter().map(labelled).collect::<Vec<_>>())?;
            let obstacle = |why: &String| vec![Cell::from("obstacle"), why.as_str().into()];
            printer.rows(&[], &plan.obstacles.iter().map(obstacle).collect::<Vec<_>>())?;
        }
    }
    // A closed stdout must not end the command with 0 before the change is made.
    let _ = printer.flush();
    plan.warnings.iter().for_each(|why| printer.message(&format!("warning: {why}")));
    Ok(())
}

/// Returns whether the cluster is known to have a secret. Never fails, because administrators may change the cluster
/// without the right to list its nodes.
async fn is_secured(client: &Client) -> bool {
    match client.nodes().await {
        Ok(nodes) => {
            nodes.iter().any(|node| node.security.as_ref().is_some_and(|it| !it.ca_hashes.is_empty()))
        }
        // Only a secured cluster checks rights.
        Err(error) => error.reason == Reason::PermissionDenied,
    }
}
