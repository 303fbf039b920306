//! Reports the usage of the partitions that this node leads, and refuses writes below full prefixes. `cluster/quotas/` decides
//! which are full.

use std::collections::BTreeMap;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Replica, Replicas, Source, costs};
use crate::budget::Call;
use crate::budget::work::Kind;
use crate::error::Result;
use crate::kv::{FullQuotas, Write};
use crate::raft::{Recalled, Request};
use crate::request::Attempt;
use crate::types::PartitionId;

#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub struct UsageReport {
    pub prefixes: Vec<String>,
    pub partitions: BTreeMap<PartitionId, PartitionUsage>,
}

#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub struct PartitionUsage {
    /// The term of the leader.
    pub term: u64,
    /// The first and the last hash of the keys that were counted.
    pub range: (u64, u64),
    /// For each prefix of the report. `None` until it is counted.
    pub bytes: Vec<Option<u64>>,
}

impl Replicas {
    pub(crate) fn usage_report(&self, prefixes: Vec<String>) -> UsageReport {
        let of_leader = |(partition, replica): (PartitionId, Replica)| {
            let term = replica.group.leading_term()?;
            let (range, bytes) = replica.totals.usage.get(&prefixes)?;
            Some((partition, PartitionUsage { term, range: (range.first, range.last), bytes }))
        };
        UsageReport { partitions: self.all().into_iter().filter_map(of_leader).collect(), prefixes }
    }

    pub(crate) fn full_quotas(&self) -> Arc<FullQuotas> {
        self.full_quotas.read().clone()
    }

    pub(crate) fn set_full_quotas(&self, full: FullQuotas) {
        *self.full_quotas.write() = Arc::new(full);
    }

    pub(super) fn needs_quota_check(&self, writes: &[Write]) -> bool {
        let full = self.full_quotas.read();
        writes.iter().any(|write| full.may_refuse(write))
    }

    /// Refuses a command if one of its writes adds data below a full prefix. Its deletes make no room for that, because their
    /// preconditions may fail.
    pub(super) async fn check_quotas(
        &self,
        partition: PartitionId,
        writes: &[Write],
        encoded: &[u8],
        attempt: Option<Attempt>,
        call: &Call,
    ) -> Result<()> {
        let (replica, keyspace) = self.readable_replica(partition, Source::Leader, call.deadline).await?;
        let keys: Vec<_> = writes.iter().map(|write| write.key.clone()).collect();
        let full = self.full_quotas();
        let writes = writes.to_vec();
        let check = move || {
            writes
                .iter()
                .map(|write| full.check_write(write, &keyspace))
                .find(|checked| !matches!(checked, Ok(Ok(()))))
        };
        let permit = self.work.wait_for_turn(Kind::Write, costs::THREAD + encoded.len(), call).await?;
        let Some(refusal) = permit.run(check).await? else { return Ok(()) };
        self.check_key_range(partition, &replica, &keys)?;

        // Don't deny the effect of an earlier attempt. The group answers this one from its memory.
        if let Some(Attempt { id, known_revision }) = attempt {
            let known = replica.totals.index_at(known_revision);
            if matches!(replica.group.recall(Request { id, known }, encoded, 0), Recalled::Reply(_)) {
                return Ok(());
            }
        }
        refusal.map_err(|error| self.read_error(partition, &error))?
    }
}
