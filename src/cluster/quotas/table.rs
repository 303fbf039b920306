//! Adds up what the leaders have reported. This module has no side effects.

use std::collections::BTreeMap;

use crate::meta::QuotaLimits;
use crate::placement::RoutingTable;
use crate::proto::v1::QuotaUsage;
use crate::replicas::quotas::{PartitionUsage, UsageReport};
use crate::types::PartitionId;

/// The last known usage of each partition. It stays while the partition has no leader, or a new one is still counting.
#[derive(Debug, Default)]
pub(super) struct Table(BTreeMap<PartitionId, Row>);

#[derive(Debug, Default)]
struct Row {
    term: u64,
    range: (u64, u64),
    bytes: BTreeMap<String, u64>,
}

impl Table {
    pub fn add(&mut self, UsageReport { prefixes, partitions }: UsageReport) {
        for (partition, PartitionUsage { term, range, bytes }) in partitions {
            let row = self.0.entry(partition).or_default();
            if term < row.term {
                continue;
            }
            if range != row.range {
                row.bytes.clear();
            }
            row.term = term;
            row.range = range;
            row.bytes.extend(
                prefixes.iter().zip(bytes).filter_map(|(prefix, bytes)| Some((prefix.clone(), bytes?))),
            );
        }
    }

    /// Returns the usage of each quota, and forgets what belongs to no quota or route. So the keys of a split are briefly
    /// missing, but never count twice.
    pub fn sum(&mut self, limits: &QuotaLimits, routing: &RoutingTable) -> Vec<QuotaUsage> {
        let ranges: BTreeMap<_, _> =
            routing.routes().iter().map(|route| (route.partition, (route.first, route.last))).collect();
        self.0.retain(|partition, row| ranges.get(partition) == Some(&row.range));
        self.0.values_mut().for_each(|row| row.bytes.retain(|prefix, _| limits.contains_key(prefix)));
        let usage = |(prefix, limit): (&String, &u64)| {
            let parts = || self.0.values().filter_map(|row| row.bytes.get(prefix).copied());
            QuotaUsage {
                prefix: prefix.clone(),
                limit_bytes: *limit,
                used_bytes: parts().fold(0, u64::saturating_add),
                is_complete: parts().count() == ranges.len(),
            }
        };
        limits.iter().map(usage).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_old_leaders_nor_old_ranges_count() {
        let mut table = Table::default();
        let mut report = |partitions, at: usize, term, bytes| {
            let routing = RoutingTable::equal(partitions);
            let route = &routing.routes()[at];
            let usage = PartitionUsage { term, range: (route.first, route.last), bytes: vec![bytes] };
            table.add(UsageReport {
                prefixes: vec!["a/".into()],
                partitions: [(route.partition, usage)].into(),
            });
            let sum = table.sum(&[("a/".into(), 1)].into(), &routing).remove(0);
            (sum.used_bytes, sum.is_complete)
        };
        assert_eq!(report(1, 0, 1, None), (0, false));
        assert_eq!(report(1, 0, 1, Some(10)), (10, true));
        assert_eq!(report(1, 0, 2, None), (10, true), "a new leader is counting");
        assert_eq!(report(1, 0, 1, Some(99)), (10, true), "the old one does not know of it");
        assert_eq!(report(2, 1, 1, Some(4)), (4, false), "the partition has split");
        assert_eq!(report(2, 0, 2, Some(6)), (10, true));
    }
}
