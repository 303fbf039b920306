//! A problem that an operator should know about: what is wrong, how severe it is, and how to fix it. These are separate
//! fields up to the tools and the console, so that nothing has to parse a message.

pub mod kinds;

use std::fmt;

use crate::proto::v1;
use crate::types::PartitionId;
use kinds::Kind;

/// A problem of this node, or one that it has noticed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub kind: Kind,
    /// What is wrong.
    pub message: String,
    /// What to do, if that is more specific than [`Kind::fix`].
    pub fix: Option<String>,
    /// The affected partitions, if the problem concerns specific ones.
    pub partitions: Vec<PartitionId>,
}

impl Problem {
    /// Creates a problem that does not concern specific partitions.
    pub fn new(kind: Kind, message: impl Into<String>) -> Problem {
        Problem { kind, message: message.into(), fix: None, partitions: Vec::new() }
    }

    #[must_use]
    pub fn with_fix(self, fix: impl Into<String>) -> Problem {
        Problem { fix: Some(fix.into()), ..self }
    }

    #[must_use]
    pub fn in_partitions(self, partitions: impl IntoIterator<Item = PartitionId>) -> Problem {
        Problem { partitions: partitions.into_iter().collect(), ..self }
    }

    /// Returns this problem as one of the cluster. `nodes` have it or cause it. `since_unix_ms` is 0 if it is unknown.
    pub fn report(self, nodes: &[&str], since_unix_ms: u64) -> v1::Problem {
        v1::Problem {
            reason: self.kind.reason.into(),
            severity: self.kind.severity.into(),
            title: self.kind.title.into(),
            message: self.message,
            fix: self.fix.unwrap_or_else(|| self.kind.fix.into()),
            nodes: nodes.iter().map(ToString::to_string).collect(),
            since_unix_ms,
            partitions: self.partitions.iter().map(|id| id.0).collect(),
        }
    }

    /// Returns whether this problem means that the node is still starting. Other problems don't keep the node from
    /// serving requests while an operator fixes them. For example, clients can still delete keys when disk space is
    /// low.
    pub fn blocks_startup(&self) -> bool {
        let fixed_while_serving = [
            // Otherwise, `systemctl start` would not return, and a script would never get to `cluster init`.
            kinds::NODE_AWAITS_INIT,
            kinds::NODE_FENCED,
            kinds::NODE_OUTDATED,
            kinds::GROUP0_CONTRADICTED,
            kinds::REPLICA_CONTRADICTED,
            kinds::DISK_LOW,
            kinds::DISK_STALLED,
            kinds::REPLICA_QUARANTINED,
            kinds::REPLICA_SUSPECT,
            kinds::PARTITION_HALTED,
        ];
        !fixed_while_serving.contains(&self.kind)
    }
}

/// One line for logs and probes. It leaves out the general fix, which is meant for a view of the whole cluster.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.fix {
            Some(fix) => write!(f, "{}: {fix}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// Replaces the placeholder for the names of the problem's nodes.
pub fn name_nodes(problem: &mut v1::Problem) {
    let names = problem.nodes.join(", ");
    problem.title = problem.title.replace(kinds::NODES, &names);
    problem.fix = problem.fix.replace(kinds::NODES, &names);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_the_fix_of_its_kind_unless_it_has_its_own() {
        let drained = Problem::new(kinds::NODE_DRAINED, "it leads nothing");
        let mut report = drained.clone().report(&["kv2"], 7);
        name_nodes(&mut report);
        assert_eq!(report.title, "kv2 is drained");
        assert_eq!(report.fix, "to end this, use rushkvctl node undrain kv2");
        assert_eq!(report.severity(), v1::Severity::Notice);
        assert_eq!(drained.with_fix("wait").report(&["kv2"], 7).fix, "wait");
    }

    #[test]
    fn each_kind_has_a_runbook() {
        let runbooks = include_str!("../../docs/operations/monitoring.md");
        let reasons = include_str!("kinds.rs").split("    reason: \"").skip(1);
        for reason in
            reasons.filter_map(|rest| rest.split('"').next()).chain(rushkv_protocol::exclusions::ALL)
        {
            // Only /readyz reports that a node is leaving.
            let has_runbook =
                runbooks.contains(&format!("`{reason}`")) || reason == kinds::NODE_LEAVING.reason;
            assert!(has_runbook, "add {reason} to docs/operations/monitoring.md");
        }
    }
}
