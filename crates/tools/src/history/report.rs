//! Checks a whole history, and describes violations so that their cause can be found.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::Operation;
use super::linearizability::{Unexplained, Verdict, search};
use super::model::{Answer, Call, Condition, State, UNREAD};

/// Maximum number of earlier operations in the description of a violation.
const SHOWN_BEFORE: usize = 12;

/// The result of [`check`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    pub keys: usize,
    /// Number of checked operations.
    pub operations: usize,
    /// Number of writes with an unknown outcome.
    pub unknown: usize,
    /// Number of checked transactions, and of their events that watchers have received.
    pub transactions: usize,
    pub events: usize,
    pub violations: Vec<Violation>,
    /// Keys whose search exceeded the budget.
    pub undecided: Vec<String>,
}

impl Report {
    /// Returns whether all keys were checked completely, and none of them has a violation.
    pub fn is_linearizable(&self) -> bool {
        self.violations.is_empty() && self.undecided.is_empty()
    }
}

/// A key whose responses are not explained by any order of its operations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub key: String,
    /// A multi-line description: the first unexplained response, the possible states of the key, and earlier
    /// operations.
    pub text: String,
}

/// Checks each key separately. `budget` limits the number of search steps per key. Ten million steps take about a
/// second.
pub fn check(history: &BTreeMap<String, Vec<Operation>>, budget: u64) -> Report {
    let mut report = Report { keys: history.len(), ..Report::default() };
    for (key, operations) in history {
        report.operations += operations.len();
        report.unknown += operations.iter().filter(|one| one.answer == Answer::Unknown).count();
        match search(operations, budget) {
            Verdict::Linearizable => {}
            Verdict::Undecided => report.undecided.push(key.clone()),
            Verdict::Violated(found) => {
                let text = describe(key, operations, &found);
                report.violations.push(Violation { key: key.clone(), text });
            }
        }
    }
    report
}

fn describe(key: &str, operations: &[Operation], found: &Unexplained) -> String {
    let culprit = &operations[found.operation];
    let mut text = format!("key {key:?}: no order of operations explains\n  {}\n", line(culprit));
    let possible: Vec<String> = found.possible.iter().map(describe_state).collect();
    let _ = writeln!(text, "possible states before this response: {}", possible.join("; or "));
    let mut before: Vec<&Operation> = (operations.iter())
        .filter(|one| one.answer != Answer::Unknown && one.answered_ns <= culprit.answered_ns)
        .filter(|one| *one != culprit)
        .collect();
    before.sort_unstable_by_key(|one| one.answered_ns);
    let _ = writeln!(text, "completed before:");
    for one in &before[before.len().saturating_sub(SHOWN_BEFORE)..] {
        let _ = writeln!(text, "  {}", line(one));
    }
    if !found.in_flight.is_empty() {
        let _ = writeln!(text, "in flight at the time:");
    }
    for index in found.in_flight.iter().rev().take(SHOWN_BEFORE) {
        let _ = writeln!(text, "  {}", line(&operations[*index]));
    }
    text
}

fn line(operation: &Operation) -> String {
    let ms = |ns: u64| ns as f64 / 1e6;
    let times = match operation.answer {
        Answer::Unknown => format!("{:.3} ms -", ms(operation.invoked_ns)),
        _ => format!("{:.3} - {:.3} ms", ms(operation.invoked_ns), ms(operation.answered_ns)),
    };
    let condition = |condition: Condition| match condition {
        Condition::None => String::new(),
        Condition::Version(version) => format!(" if version is {version}"),
        Condition::Absent => " if absent".to_string(),
    };
    let call = match operation.call {
        Call::Get => "get".to_string(),
        Call::Put { value, condition: only } => format!("put {value}{}", condition(only)),
        Call::Delete { condition: only } => format!("delete{}", condition(only)),
        Call::PutExpiring { value, lives_ns } => format!("put {value} for at least {:.0} ms", ms(lives_ns)),
        Call::Touch { lives_ns } => format!("touch for at least {:.0} ms", ms(lives_ns)),
        Call::Add { delta } => format!("add {delta}"),
    };
    let answer = match operation.answer {
        Answer::Found { value, version, revision } | Answer::Added { value, version, revision } => {
            format!("{value}, version {version}, revision {revision}")
        }
        Answer::Missing => "not found".to_string(),
        Answer::Written { version, revision } => format!("ok, version {version}, revision {revision}"),
        Answer::Deleted { existed: true, revision } => format!("ok, revision {revision}"),
        Answer::Deleted { existed: false, revision } => format!("ok, nothing to delete, revision {revision}"),
        Answer::Touched { existed: true, revision } => format!("ok, revision {revision}"),
        Answer::Touched { existed: false, revision } => format!("ok, nothing to touch, revision {revision}"),
        Answer::Refused { current_version: 0 } => "precondition failed: not found".to_string(),
        Answer::Refused { current_version } => format!("precondition failed: version {current_version}"),
        Answer::Unknown => "outcome unknown".to_string(),
    };
    format!("[{times}] client {}: {call} -> {answer}", operation.client)
}

fn describe_state(state: &State) -> String {
    match state.record {
        None => "not found".to_string(),
        Some(record) => {
            let value = match record.value {
                UNREAD => "a value that was never read".to_string(),
                value => value.to_string(),
            };
            let revision = record.revision.map_or(String::new(), |revision| format!(", revision {revision}"));
            format!("{value}, version {}{revision}", record.version)
        }
    }
}
