//! Adds up the rows of several periods or nodes. This module has no side effects.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::proto::v1::{KeyLoad, PartitionLoad, TopResponse, UserLoad};

pub(super) const SLOW_CALLS_MAX: usize = 50;

pub(super) fn calls_of(key: &KeyLoad) -> f64 {
    key.reads_per_second + key.writes_per_second
}

/// Estimates the work of a user, in calls per second. A key of a batch or a scan is much cheaper than a call of its own.
fn work_of(user: &UserLoad) -> f64 {
    let kibibytes = (user.received_bytes_per_second + user.sent_bytes_per_second) / 1024.0;
    user.calls_per_second + (user.keys_per_second + kibibytes) / 16.0
}

/// Combines the rows for the same user, key or partition, and sorts all lists.
pub(super) fn merge(top: &mut TopResponse) {
    let add_user = |sum: &mut UserLoad, more: UserLoad| {
        sum.calls_per_second += more.calls_per_second;
        sum.errors_per_second += more.errors_per_second;
        sum.received_bytes_per_second += more.received_bytes_per_second;
        sum.sent_bytes_per_second += more.sent_bytes_per_second;
        sum.keys_per_second += more.keys_per_second;
    };
    combine(&mut top.users, |row| row.user.clone(), add_user, work_of);

    let add_key = |sum: &mut KeyLoad, more: KeyLoad| {
        sum.reads_per_second += more.reads_per_second;
        sum.writes_per_second += more.writes_per_second;
    };
    // The first pass puts the busiest user of each key in front, and the second one keeps its name.
    combine(
        &mut top.keys,
        |row| (row.partition, row.is_prefix, row.key.clone(), row.user.clone()),
        add_key,
        calls_of,
    );
    combine(&mut top.keys, |row| (row.partition, row.is_prefix, row.key.clone()), add_key, calls_of);

    let add_partition = |sum: &mut PartitionLoad, more: PartitionLoad| {
        sum.calls_per_second += more.calls_per_second;
        if sum.leader.is_empty() {
            sum.leader = more.leader;
        }
    };
    combine(&mut top.partitions, |row| row.partition, add_partition, |row| row.calls_per_second);

    top.slow_calls.sort_by_key(|call| Reverse(call.at_unix_ms));
    top.slow_calls.truncate(SLOW_CALLS_MAX);
    top.nodes.sort_by_key(|row| row.node.clone());
}

fn combine<T, K: Ord>(rows: &mut Vec<T>, id: fn(&T) -> K, add: fn(&mut T, T), load: fn(&T) -> f64) {
    let mut sums = BTreeMap::new();
    for row in rows.drain(..) {
        match sums.get_mut(&id(&row)) {
            Some(sum) => add(sum, row),
            None => drop(sums.insert(id(&row), row)),
        }
    }
    rows.extend(sums.into_values());
    rows.sort_by(|one, other| load(other).total_cmp(&load(one)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_the_sum_of_its_rows_and_their_busiest_user() {
        let row = |key: &'static str, user: &str, reads_per_second| KeyLoad {
            key: Some(key.into()),
            user: user.into(),
            reads_per_second,
            ..KeyLoad::default()
        };
        let keys =
            vec![row("a", "one", 6.0), row("b", "one", 3.0), row("b", "two", 2.0), row("b", "two", 2.0)];
        let mut top = TopResponse { keys, ..TopResponse::default() };
        merge(&mut top);
        assert_eq!(top.keys, [row("b", "two", 7.0), row("a", "one", 6.0)]);
    }
}
