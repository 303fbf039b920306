//! Shows how evenly bytes and calls are spread over nodes and partitions.

use crate::problem::{Problem, kinds};
use crate::proto::v1::{self, Node, Partition};
use crate::types::PartitionId;

/// A partition stands out if it has this many times as much as the others, for its range.
const FACTOR: f64 = 4.0;

/// Less than this is no burden for any node.
const BYTES_MIN: u64 = 256 << 20;
const CALLS_PER_SECOND_MIN: u64 = 1000;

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

#[cfg(test)]
mod tests {
    use super::*;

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
