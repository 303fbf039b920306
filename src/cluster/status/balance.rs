//! Shows how evenly bytes and calls are spread over nodes and partitions.

use crate::problem::{Problem, kinds};
use crate::proto::v1::{self, Node, Partition};
use crate::types::PartitionId;

/// A partition stands out if it has this many times as much as the others, for its range.
const FACTOR: f64 = 4.0;

/// Less than this is no burden for any node.
const BYTES_MIN: u64 = 256 << 20;
const CALLS_PER_SECOND_MIN: u64 = 1000;

/// A leader is the limit if it is at least this busy, and a node that leads nothing is less busy by the second figure.
const BUSY_PERCENT_MIN: u32 = 75;
const SPARE_PERCENT_MIN: u32 = 15;

pub(super) fn set_shares(nodes: &mut [Node], partitions: &[Partition]) {
    let percent = |part: u64, total: u64| (100.0 * part as f64 / total.max(1) as f64).round() as u32;
    let bytes = partitions.iter().map(|it| it.data_bytes * it.replicas.len() as u64).sum();
    let calls = partitions.iter().map(|it| it.calls_per_second).sum();
    for node in nodes {
        let held = partitions.iter().filter(|it| it.replicas.iter().any(|replica| replica.node == node.name));
        let led = partitions.iter().filter(|it| it.leader == node.name);
        node.bytes_percent = percent(held.map(|it| it.data_bytes).sum(), bytes);
        node.calls_percent = percent(led.map(|it| it.calls_per_second).sum(), calls);
    }
}

/// Returns a problem if one partition is far larger or busier than the others.
pub(super) fn outlier(partitions: &[Partition]) -> Option<v1::Problem> {
    let find = |what: &str, least: u64, amount: fn(&Partition) -> u64| {
        let most = partitions.iter().max_by_key(|it| amount(it)).filter(|it| amount(it) >= least)?;
        let share = amount(most) as f64 / partitions.iter().map(amount).sum::<u64>() as f64;
        let width = (most.last_hash - most.first_hash) as f64 / u64::MAX as f64;
        (share * (1.0 - width) > FACTOR * (1.0 - share) * width).then(|| {
            let message = format!(
                "partition {} has {:.0} % of the {what}, probably because of one key or {{tag}}, which no split can divide",
                most.id, 100.0 * share
            );
            Problem::new(kinds::PARTITION_UNBALANCED, message).in_partitions([PartitionId(most.id)]).report(&[], 0)
        })
    };
    // Without a leader, the figures of a partition are unknown.
    let found = find("data", BYTES_MIN, |it| it.data_bytes)
        .or_else(|| find("calls", CALLS_PER_SECOND_MIN, |it| it.calls_per_second));
    found.filter(|_| partitions.iter().all(|it| !it.leader.is_empty()))
}

/// Returns a problem if more partitions would let other nodes take work from a busy leader. A split can't be undone, so that is the
/// operator's decision.
pub(super) fn busy_leader(nodes: &[Node], partitions: &[Partition]) -> Option<v1::Problem> {
    let active = || nodes.iter().filter(|node| node.is_reachable && node.state() == v1::NodeState::Active);
    let leader = active().filter(|node| node.leader_count > 0).max_by_key(|node| node.busy_percent)?;
    let spare = active().filter(|node| node.leader_count == 0).min_by_key(|node| node.busy_percent)?;
    let wanted = active().count().next_power_of_two();
    let is_limit = leader.busy_percent >= BUSY_PERCENT_MIN.max(spare.busy_percent + SPARE_PERCENT_MIN);
    (is_limit && partitions.len() < active().count()).then(|| {
        let message = format!(
            "{} was busy for {} % of the last minute, and {}, which leads no partition, for {} %",
            leader.name, leader.busy_percent, spare.name, spare.busy_percent
        );
        let fix = format!(
            "if this is your usual load, run rushkvctl cluster set partitions={wanted}, and after the split set partitions=auto; \
             this can't be undone, and slows down transactions across tags; see docs/operations/nodes.md"
        );
        Problem::new(kinds::LEADER_BUSY, message).with_fix(fix).report(&[&leader.name], 0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_partitions_are_suggested_only_if_another_node_could_take_work() {
        let fix = |nodes: &[(u32, u32)]| {
            let node = |&(leader_count, busy_percent)| Node {
                leader_count,
                busy_percent,
                is_reachable: true,
                state: v1::NodeState::Active.into(),
                ..Node::default()
            };
            let partitions = vec![Partition::default(); nodes.iter().map(|node| node.0 as usize).sum()];
            busy_leader(&Vec::from_iter(nodes.iter().map(node)), &partitions).map(|problem| problem.fix)
        };
        assert!(fix(&[(1, 95), (0, 60), (0, 90)]).unwrap().contains("cluster set partitions=4,"));
        assert_eq!(fix(&[(1, 70), (0, 10), (0, 10)]), None);
        assert_eq!(fix(&[(1, 95), (0, 90), (0, 90)]), None, "all nodes are at their limit");
        assert_eq!(fix(&[(1, 10), (0, 95), (0, 10)]), None, "the leader has time left");
        assert_eq!(fix(&[(1, 95)]), None);
        assert_eq!(fix(&[(3, 95), (1, 30), (0, 30)]), None, "the leaders are about to be balanced");
    }

    #[test]
    fn only_a_partition_with_far_more_than_its_range_stands_out() {
        let named = |calls: &[(u64, u64)]| {
            let partition = |(id, &(parts, calls_per_second))| Partition {
                id,
                last_hash: u64::MAX / parts,
                calls_per_second,
                leader: "a".into(),
                ..Partition::default()
            };
            outlier(&(0..).zip(calls).map(partition).collect::<Vec<_>>()).map(|problem| problem.partitions[0])
        };
        assert_eq!(named(&[(2, 1000), (2, 5000)]), Some(1));
        assert_eq!(named(&[(4, 1000), (4, 1000), (2, 5000)]), None);
        assert_eq!(named(&[(2, 0), (2, 900)]), None);
        assert_eq!(named(&[(1, 9000)]), None);
    }
}
