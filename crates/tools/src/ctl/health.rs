//! Implements `rushkvctl cluster health`, which lists problems, and `restart-check`, which checks whether nodes can be
//! restarted.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::json;

use crate::terminal::table::column;
use crate::terminal::text::rounded;
use crate::terminal::{Cell, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::proto::v1;

/// Returns 0 for a positive result, and the exit code for an unhealthy cluster otherwise.
pub(super) fn exit(is_positive: bool) -> u8 {
    if is_positive { 0 } else { Reason::Unavailable.row().exit }
}

/// Prints all problems of the cluster.
pub(super) async fn health(client: &Client, printer: &mut Printer) -> Outcome {
    let overview = client.overview().await?;
    let info = overview.info.unwrap_or_default();
    let is_healthy = info.is_healthy;
    match printer.format() {
        Format::Json => {
            let problems: Vec<_> = info.problems.iter().map(problem_json).collect();
            printer.json(&json!({ "is_healthy": is_healthy, "problems": problems }))?;
        }
        Format::Table if info.problems.is_empty() => printer.line(&format!(
            "healthy: {} of {} partitions have a leader, {} node{}",
            info.partitions_with_leader,
            info.partition_count,
            info.node_count,
            if info.node_count == 1 { "" } else { "s" },
        ))?,
        Format::Plain if info.problems.is_empty() => printer.line("healthy")?,
        Format::Table | Format::Plain => {
            let columns = [
                column("PROBLEM", "reason"),
                column("SEVERITY", "severity"),
                column("AGE", "age"),
                column("NODES", "nodes"),
                column("MESSAGE", "message"),
                column("FIX", "fix"),
            ];
            let now = now();
            let row = |problem: &v1::Problem| {
                let age = match problem.since_unix_ms {
                    0 => Cell::Missing,
                    since => rounded(now.saturating_sub(Duration::from_millis(since))).into(),
                };
                vec![
                    problem.reason.as_str().into(),
                    severity(problem).into(),
                    age,
                    Cell::List(problem.nodes.clone()),
                    problem.message.as_str().into(),
                    problem.fix.as_str().into(),
                ]
            };
            // Scripts search for reasons, so only the table combines problems.
            let problems = match printer.format() {
                Format::Table => overview.problems,
                Format::Plain | Format::Json => info.problems,
            };
            let rows: Vec<_> = problems.iter().map(row).collect();
            printer.rows(&columns, &rows)?;
        }
    }
    Ok(exit(is_healthy))
}

pub(super) fn severity(problem: &v1::Problem) -> &'static str {
    match problem.severity() {
        v1::Severity::Notice => "notice",
        // A severity that this version does not know is worth a look.
        v1::Severity::Warning | v1::Severity::Unspecified => "warning",
        v1::Severity::Critical => "critical",
    }
}

pub(super) fn problem_json(problem: &v1::Problem) -> serde_json::Value {
    json!({
        "reason": problem.reason, "severity": severity(problem), "message": problem.message, "fix": problem.fix,
        "nodes": problem.nodes, "since_unix_ms": problem.since_unix_ms,
    })
}

/// Returns the cluster's assessment of one of its nodes.
pub(super) fn assessment<'a>(
    overview: &'a v1::OverviewResponse,
    node: &str,
) -> Result<&'a v1::NodeAssessment, Error> {
    let not_found = || Error::new(Reason::NotFound, format!("the cluster has no node \"{node}\""));
    overview.assessments.get(node).ok_or_else(not_found)
}

/// Returns the time since the Unix epoch.
pub(super) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Prints whether every partition would still accept writes if a node were down. Without a name, this checks each of the
/// running nodes.
pub(super) async fn restart_check(name: Option<String>, client: &Client, printer: &mut Printer) -> Outcome {
    let overview = client.overview_of_member().await?;
    let is_asked = |node: &&v1::Node| name.as_ref().map_or(node.is_reachable, |name| node.name == *name);
    let asked: Vec<&v1::Node> = overview.nodes.iter().filter(is_asked).collect();
    let subject = name.as_deref().unwrap_or("any node");
    if asked.is_empty() {
        return Err(Error::new(Reason::NotFound, format!("the cluster has no node \"{subject}\"")).into());
    }
    let mut reasons = Vec::new();
    let mut warnings = Vec::new();
    for node in &asked {
        let prefix =
            if node.is_reachable { format!("{} must keep running: ", node.name) } else { String::new() };
        let assessment = assessment(&overview, &node.name)?;
        reasons.extend(assessment.must_keep_running.iter().map(|blocker| format!("{prefix}{blocker}")));
        warnings.extend(assessment.restart_warnings.iter().filter(|_| node.is_reachable));
    }
    match printer.format() {
        Format::Json => {
            printer.json(&json!({ "node": name, "may_restart": reasons.is_empty(), "blockers": reasons }))?
        }
        _ if assessment(&overview, &asked[0].name)?.is_down => {
            printer.line(&format!("{subject} is not responding; start it"))?
        }
        _ if reasons.is_empty() => {
            printer.line(&format!("{subject} can be restarted: every partition keeps a majority"))?
        }
        _ => reasons.iter().try_for_each(|reason| printer.line(reason))?,
    }
    printer.flush()?;
    for warning in warnings {
        printer.message(&format!("warning: {warning}"));
    }
    Ok(exit(reasons.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_with_one_unit() {
        for (seconds, text) in
            [(0, "0s"), (59, "59s"), (60, "1m"), (3599, "59m"), (7200, "2h"), (200_000, "2d")]
        {
            assert_eq!(rounded(Duration::from_secs(seconds)), text);
        }
    }
}
