//! The accounts of a bank add up to 0 in each cut, so a backup contains only whole transfers.

use std::collections::HashMap;

use crate::proto::v1::PartitionState;
use crate::raft::Keyspace;
use crate::types::{GroupId, PartitionId};
use crate::{kv, placement};

/// The keys of the accounts. Only transfers change them.
pub const ACCOUNTS: [&str; 6] = ["~0", "~1", "~2", "~3", "~4", "~5"];

/// The sum of the accounts in each partition, at each revision at which a replica has published its records.
#[derive(Debug, Default)]
pub struct Balances {
    /// Only scenarios with a bank set this.
    pub is_enabled: bool,
    sums: HashMap<(GroupId, u64), i64>,
}

impl Balances {
    pub fn published(&mut self, group: GroupId, index: u64, keyspace: &Keyspace) {
        if !self.is_enabled || group == GroupId::META {
            return;
        }
        let view = keyspace.view().unwrap();
        let Some(state) = kv::state(&view, 0, index).unwrap() else { return };
        let is_own =
            |key: &&&str| (state.first_hash..=state.last_hash).contains(&placement::hash(key.as_bytes()));
        let balance = |key: &&str| {
            let record = kv::stored_in(&view, key.as_bytes()).unwrap()?;
            Some(str::from_utf8(&record.value).unwrap().parse::<i64>().unwrap())
        };
        self.sums
            .entry((group, state.revision))
            .or_insert_with(|| ACCOUNTS.iter().filter(is_own).filter_map(balance).sum());
    }

    pub fn check_cut(&self, cut: &[PartitionState]) {
        let sum = |state: &PartitionState| self.sums[&(PartitionId(state.partition).group(), state.revision)];
        assert_eq!(cut.iter().map(sum).sum::<i64>(), 0, "a cut has torn a transfer");
    }
}
