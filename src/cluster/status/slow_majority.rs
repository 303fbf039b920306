//! Finds the partitions whose writes wait for a slow disk. Another leader does not help there, because a majority needs the disk.

use super::assessment::serves_without;
use crate::problem::{Problem, kinds};
use crate::proto::v1;
use crate::types::PartitionId;

/// Returns the partitions that have a majority without the nodes in `down`, but only with one of the nodes in `slow`.
fn waiting<'a>(partitions: &'a [v1::Partition], slow: &[&str], down: &[&str]) -> Vec<&'a v1::Partition> {
    let without = [slow, down].concat();
    let waits =
        |partition: &&v1::Partition| serves_without(partition, down) && !serves_without(partition, &without);
    partitions.iter().filter(waits).collect()
}

fn has_replica(partition: &v1::Partition, node: &str) -> bool {
    partition.replicas.iter().any(|replica| replica.node == node)
}

/// Returns the slow nodes that these partitions have replicas on.
fn needed<'a>(partitions: &[&v1::Partition], slow: &[&'a str]) -> Vec<&'a str> {
    let is_needed = |node: &&str| partitions.iter().any(|partition| has_replica(partition, node));
    slow.iter().copied().filter(is_needed).collect()
}

/// `slow` has the names of the nodes whose fsyncs are slow.
pub(super) fn problem(partitions: &[v1::Partition], slow: &[&str]) -> Option<v1::Problem> {
    let waiting = waiting(partitions, slow, &[]);
    let nodes = needed(&waiting, slow);
    let fix = format!(
        "{}, or move the replicas away with rushkvctl cluster leave {}",
        kinds::PARTITION_SLOW.fix,
        nodes.first()?
    );
    let message = format!(
        "writes to {} of {} partitions are slow, because a majority needs a slow disk",
        waiting.len(),
        partitions.len()
    );
    let ids = waiting.iter().map(|partition| PartitionId(partition.id));
    Some(Problem::new(kinds::PARTITION_SLOW, message).with_fix(fix).in_partitions(ids).report(&nodes, 0))
}

/// Says which disks writes would wait for while a node is down.
pub(super) fn restart_warning(
    node: &str,
    partitions: &[v1::Partition],
    problems: &[v1::Problem],
) -> Option<String> {
    let of_disks = problems.iter().filter(|problem| problem.reason == kinds::DISK_SLOW.reason);
    let mut slow: Vec<&str> = of_disks.flat_map(|problem| &problem.nodes).map(String::as_str).collect();
    slow.retain(|name| *name != node);
    slow.sort_unstable();
    slow.dedup();
    let mut waiting = waiting(partitions, &slow, &[node]);
    waiting.retain(|partition| has_replica(partition, node));
    (!waiting.is_empty()).then(|| {
        format!(
            "while {node} is down, writes to {} of {} partitions may wait for the slow disk of {}",
            waiting.len(),
            partitions.len(),
            needed(&waiting, &slow).join(" or ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a node. The replicas of those in upper case are silent.
    fn partitions(all: &[&str]) -> Vec<v1::Partition> {
        let replica = |node: char| v1::Replica {
            node: node.to_ascii_lowercase().into(),
            silent_ms: Some(if node.is_uppercase() { 60_000 } else { 10 }),
            ..v1::Replica::default()
        };
        let partition = |(id, nodes): (u32, &&str)| v1::Partition {
            id,
            leader: nodes[..1].into(),
            replicas: nodes.chars().map(replica).collect(),
            ..v1::Partition::default()
        };
        (0..).zip(all).map(partition).collect()
    }

    #[test]
    fn writes_wait_where_the_other_replicas_are_no_majority() {
        let all = partitions(&["cab", "cad", "cde", "caE", "cDE"]);
        assert_eq!(problem(&all, &[]), None);
        assert_eq!(problem(&all[..3], &["a"]), None);
        let found = problem(&all, &["a", "b", "f"]).unwrap();
        assert_eq!((found.partitions, found.nodes), (vec![0, 3], vec!["a".into(), "b".into()]));
        assert!(found.fix.ends_with("rushkvctl cluster leave a"), "{}", found.fix);
    }

    #[test]
    fn a_restart_is_slow_if_the_node_shares_a_partition_with_a_slow_one() {
        let all = partitions(&["cab", "cde"]);
        let problems = [Problem::new(kinds::DISK_SLOW, "").report(&["a"], 0)];
        let warnings = ["a", "c", "d"].map(|node| restart_warning(node, &all, &problems));
        let of_c = "while c is down, writes to 1 of 2 partitions may wait for the slow disk of a";
        assert_eq!(warnings, [None, Some(of_c.into()), None]);
    }
}
