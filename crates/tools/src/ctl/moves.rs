//! Implements `rushkvctl moves` and its commands `pause`, `resume`, `cancel` and `finish-split`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::terminal::table::{Column, column};
use crate::terminal::text::rounded;
use crate::terminal::{Cell, Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::proto::v1;

/// The pause between two requests for the progress.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// How long a problem has to last before `--watch` prints it. Leader transfers and the restart of a joining node take
/// less time, and the leader of group 0 updates its reasons only every five seconds.
const PROBLEM_DELAY: Duration = Duration::from_secs(10);

const COLUMNS: [Column; 9] = [
    column("PARTITION", "partition"),
    column("FROM", "from"),
    column("TO", "to"),
    column("STATE", "state"),
    column("COPIED", "copied_bytes"),
    column("SIZE", "total_bytes"),
    column("RATE/S", "bytes_per_second"),
    column("TIME LEFT", "time_left_ms"),
    column("PROBLEM", "problem"),
];

/// Prints one line for each partition whose replicas are moving or waiting to move.
pub(super) async fn list(client: &Client, printer: &mut Printer) -> Outcome {
    let listed = client.moves().await?;
    if listed.moves.is_empty() && printer.format() == Format::Table {
        printer.line("no replicas are moving")?;
    } else {
        let format = printer.format();
        let rows: Vec<Vec<Cell>> = listed.moves.iter().map(|it| row(it, format)).collect();
        printer.rows(&COLUMNS, &rows)?;
    }
    if listed.is_paused {
        printer.message(PAUSED);
    }
    Ok(0)
}

const PAUSED: &str = "all moves are paused; to continue, use rushkvctl moves resume";

fn row(it: &v1::Move, format: Format) -> Vec<Cell> {
    let left = it.total_bytes.saturating_sub(it.copied_bytes);
    let seconds = left.checked_div(it.bytes_per_second);
    let time_left = match (seconds, format) {
        (None, _) => Cell::Unknown,
        (Some(seconds), Format::Table) => rounded(Duration::from_secs(seconds)).into(),
        (Some(seconds), Format::Json | Format::Plain) => Cell::Number(seconds.saturating_mul(1000)),
    };
    let state = match it.state() {
        v1::MoveState::Waiting => "waiting",
        v1::MoveState::Copying | v1::MoveState::Unspecified => "copying",
        v1::MoveState::Finishing => "finishing",
    };
    vec![
        Cell::Number(it.partition.into()),
        Cell::List(it.from.clone()),
        Cell::List(it.to.clone()),
        format!("{}{state}", if it.is_split { "split: " } else { "" }).into(),
        Cell::Size(it.copied_bytes),
        Cell::Size(it.total_bytes),
        Cell::Size(it.bytes_per_second).known(it.bytes_per_second > 0),
        time_left,
        Cell::name(&it.problem),
    ]
}

/// The problems that `--watch` has seen.
#[derive(Debug, Default)]
struct Problems {
    /// When each of the current problems first appeared.
    since: BTreeMap<String, Instant>,
    printed: BTreeSet<String>,
}

impl Problems {
    /// Records the current problems. Returns those that have lasted for [`PROBLEM_DELAY`], each of them only once.
    fn update(&mut self, mut current: Vec<String>, now: Instant) -> Vec<String> {
        let since = |problem: &String| (problem.clone(), self.since.get(problem).copied().unwrap_or(now));
        self.since = current.iter().map(since).collect();
        current.retain(|problem| {
            now.duration_since(self.since[problem]) >= PROBLEM_DELAY && self.printed.insert(problem.clone())
        });
        current
    }
}

pub(super) async fn watch(client: &Client, printer: &mut Printer) -> Outcome {
    wait(client, printer).await?;
    match printer.format() {
        Format::Json => printer.json(&json!({ "moves": 0 }))?,
        Format::Table | Format::Plain => printer.line("all replicas have moved")?,
    }
    Ok(0)
}

/// Shows the progress until all replicas have moved. On a terminal, this is a progress bar. Each problem that lasts is
/// printed on a line of its own.
pub(super) async fn wait(client: &Client, printer: &mut Printer) -> Result<(), Fault> {
    let bar = printer.bar(Some(0), "{bytes}/{total_bytes}", "{bytes}");
    let mut total = 0;
    let mut problems = Problems::default();
    loop {
        let listed = client.moves().await?;
        let left: u64 = listed.moves.iter().map(|it| it.total_bytes.saturating_sub(it.copied_bytes)).sum();
        total = left.max(total);
        bar.set_length(total);
        bar.set_position(total - left);
        let count = listed.moves.len();
        bar.set_message(format!("{count} partition{} left", if count == 1 { "" } else { "s" }));
        let stuck = listed.moves.iter().filter(|it| !it.problem.is_empty());
        let stuck = stuck.map(|it| format!("partition {}: {}", it.partition, it.problem));
        let current = stuck.chain(listed.is_paused.then(|| PAUSED.to_string())).collect();
        for problem in problems.update(current, Instant::now()) {
            bar.suspend(|| printer.message(&problem));
        }
        if listed.moves.is_empty() {
            bar.finish_and_clear();
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

pub(super) async fn pause(client: &Client, printer: &mut Printer) -> Outcome {
    client.control_moves(v1::MoveControl::Pause).await?;
    let text = "all moves are paused, and failed nodes are not replaced; copies of replicas are completed; to \
                continue, use rushkvctl moves resume";
    report(text, "is_paused", true, printer)
}

pub(super) async fn resume(client: &Client, printer: &mut Printer) -> Outcome {
    client.control_moves(v1::MoveControl::Resume).await?;
    report("moves are resumed", "is_paused", false, printer)
}

/// Undoes the last change while its replicas are moving.
pub(super) async fn cancel(client: &Client, printer: &mut Printer) -> Outcome {
    let v1::ListMovesResponse { change, moves, .. } = client.moves().await?;
    if change == 0 && moves.iter().any(|it| it.is_split) {
        let why = "a split can't be cancelled; rushkvctl moves pause pauses it";
        return Err(Error::new(Reason::ClusterRefused, why).into());
    }
    if change == 0 {
        let why = "no change can be cancelled: all replicas have moved, or the cluster has changed since the last \
                   change, for example because a node has failed or left; make the opposite change instead";
        return Err(Error::new(Reason::ClusterRefused, why).into());
    }
    client.cancel_change(change).await?;
    let text = "the last change is cancelled; rushkvctl moves shows the replicas that move back";
    report(text, "cancelled", true, printer)
}

pub(super) async fn finish_split(partition: u32, client: &Client, printer: &mut Printer) -> Outcome {
    client.finish_split(partition).await?;
    let text = "the split continues; rushkvctl moves --watch shows the progress";
    report(text, "continued", true, printer)
}

fn report(text: &str, name: &str, value: bool, printer: &mut Printer) -> Outcome {
    match printer.format() {
        Format::Json => printer.json(&json!({ name: value }))?,
        Format::Table | Format::Plain => printer.line(text)?,
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_printed_once_and_only_if_it_lasts() {
        let (mut problems, started) = (Problems::default(), Instant::now());
        let mut at = |seconds: u64, current: &[&str]| {
            let current = current.iter().map(ToString::to_string).collect();
            problems.update(current, started + Duration::from_secs(seconds))
        };
        assert!(at(0, &["no leader", "no space"]).is_empty());
        assert!(at(1, &["no space"]).is_empty());
        assert_eq!(at(10, &["no leader", "no space"]), ["no space"]);
        assert_eq!(at(20, &["no leader", "no space"]), ["no leader"]);
    }
}
