//! Describes impaired nodes. Every node does so for all that it has reports from, because a node with bad links may be
//! unable to send its own description.

use super::tracker::Subject;
use super::{ClusterStatus, slow_majority};
use crate::cluster::impairment::has_problem;
use crate::problem::{Problem, kinds};
use crate::proto::v1::{self, Impairment};
use crate::types::NodeId;

impl ClusterStatus {
    /// Returns the impaired members, with their reports.
    pub(super) fn impaired_members(&self) -> Vec<(NodeId, Impairment)> {
        let (Some(me), Some(cluster)) = (self.view.local_member(), self.view.cluster()) else {
            return Vec::new();
        };
        let reports = self.router.peers.impairments().all(me.number()).into_iter();
        reports
            .filter(|(node, report)| has_problem(report) && cluster.state.members.contains_key(node))
            .collect()
    }

    pub(crate) fn is_impaired(&self) -> bool {
        has_problem(&self.router.peers.impairments().own())
    }

    /// Returns a problem if the writes to some of these partitions wait for a slow disk.
    pub(super) fn slow_partitions(&self, partitions: &[v1::Partition]) -> Option<v1::Problem> {
        let slow = self.impaired_members().into_iter().filter(|(_, report)| report.has_slow_writes);
        let names: Vec<String> = slow.map(|(node, _)| self.view.member_name(node)).collect();
        slow_majority::problem(partitions, &Vec::from_iter(names.iter().map(String::as_str)))
    }

    pub(super) fn impairment_problems(&self) -> Vec<v1::Problem> {
        let mut reported = Vec::new();
        for (node, report) in self.impaired_members() {
            let (name, since) =
                (self.view.member_name(node), self.problem_tracker.since(Subject::Impaired(node)));
            let peers = report.bad_links.iter().map(|peer| self.view.member_name(NodeId(*peer))).collect();
            let problems = describe(&name, &report, peers);
            reported.extend(problems.into_iter().map(|problem| problem.report(&[&name], since)));
        }
        reported
    }
}

/// `peers` has the names of the report's bad links.
fn describe(name: &str, report: &Impairment, peers: Vec<String>) -> Vec<Problem> {
    let slow = [("writes", report.has_slow_writes), ("reads", report.has_slow_reads)];
    let of_disk = slow.into_iter().filter(|(_, is_slow)| *is_slow).map(|(work, _)| {
        Problem::new(
            kinds::DISK_SLOW,
            format!("the disk of {name} {work} much more slowly than that of another node"),
        )
    });
    let of_links = match &peers[..] {
        [] => None,
        // Both ends use the same words, so that their problems are merged.
        [peer] => Some(format!(
            "the link between {} and {} is cut or slow, or drops large packets",
            name.min(peer),
            name.max(peer)
        )),
        _ => Some(format!(
            "the links from {name} to {} are cut or slow, or drop large packets",
            peers.join(", ")
        )),
    };
    of_disk.chain(of_links.map(|message| Problem::new(kinds::LINK_BAD, message))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_names_the_disk_or_both_ends_of_the_link() {
        let messages = |name, report, peers: &[&str]| -> Vec<String> {
            let peers = peers.iter().map(ToString::to_string).collect();
            describe(name, &report, peers).into_iter().map(|problem| problem.message).collect()
        };
        let one_link = ["the link between a and b is cut or slow, or drops large packets"];
        assert_eq!(messages("a", Impairment::default(), &["b"]), one_link);
        assert_eq!(messages("b", Impairment::default(), &["a"]), one_link);
        assert_eq!(
            messages("a", Impairment { has_slow_reads: true, ..Impairment::default() }, &["b", "c"]),
            [
                "the disk of a reads much more slowly than that of another node",
                "the links from a to b, c are cut or slow, or drop large packets"
            ]
        );
    }
}
