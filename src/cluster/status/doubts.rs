//! Describes the replicas on this node that may have forgotten votes or entries, and the voters that they wait for.

use std::collections::BTreeMap;

use super::ClusterStatus;
use super::tracker::Subject;
use crate::problem::{Problem, kinds};
use crate::proto::v1;
use crate::raft::Vote;
use crate::types::{LogKey, NodeId, PartitionId};

impl ClusterStatus {
    fn doubtful_keys(&self) -> Vec<LogKey> {
        let mut groups = self.replicas.groups();
        groups.retain(|group| group.condition().may_vote() == Vote::AboveFloor && !group.is_last_copy());
        groups.iter().map(|group| group.key()).collect()
    }

    pub(super) fn doubtful_replicas(&self) -> Option<Problem> {
        let keys = self.doubtful_keys();
        let message = "replicas may have forgotten writes, because of a power loss, a damaged log or an older copy of the \
                       data directory, and have not caught up yet";
        (!keys.is_empty())
            .then(|| Problem::new(kinds::REPLICA_DOUBTFUL, message).in_partitions(partitions(&keys)))
    }

    /// Returns a problem for each node that doubtful replicas wait for.
    pub(super) fn missing_voters(&self) -> Vec<v1::Problem> {
        let mut waiting: BTreeMap<NodeId, Vec<LogKey>> = BTreeMap::new();
        for key in self.doubtful_keys() {
            for voter in self.replicas.store.doubts().missing_voters(key) {
                waiting.entry(voter.node()).or_default().push(key);
            }
        }
        let since = self.problem_tracker.since(Subject::Own(kinds::REPLICA_DOUBTFUL.reason));
        let problem = |(number, keys): (NodeId, Vec<LogKey>)| {
            let name = self.view.member_name(number);
            let message = format!(
                "{} waits for {name}, which may have the only copy of acknowledged writes",
                self.view.name()
            );
            Problem::new(kinds::VOTER_MISSING, message)
                .in_partitions(partitions(&keys))
                .report(&[&name], since)
        };
        waiting.into_iter().map(problem).collect()
    }
}

fn partitions(keys: &[LogKey]) -> impl Iterator<Item = PartitionId> {
    keys.iter().filter_map(|key| key.group.partition())
}
