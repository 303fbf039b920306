//! Executes or refuses the calls that other nodes have forwarded. A call is never forwarded twice.

use std::collections::BTreeMap;
use std::slice;

use bytes::Bytes;

use super::{Router, missing_results};
use crate::error::Result;
use crate::kv::{self, Outcome, Write};
use crate::meta::Generations;
use crate::placement;
use crate::request::{Attempt, Consistency, Deadline, ScanPage, ScanQuery};
use crate::types::{GroupId, PartitionId};

impl Router {
    /// Writes one key that another node has forwarded to this one. The key's partition must be led by this node.
    pub async fn write_forwarded(
        &self,
        op: Write,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<Outcome> {
        let _call = self.enter()?;
        let partition = self.locate_write(&op, deadline).await?;
        let written = self.write_here(partition, &op, attempt, deadline).await;
        self.routing_metrics.count_refusal(written)?
    }

    /// Reads one key for another node. Unless a stale read is requested, the key's partition must be led by this node.
    pub async fn get_forwarded(
        &self,
        key: Bytes,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Option<kv::Record>> {
        let _call = self.enter()?;
        let (_, partition) = self.view.locate(&key)?;
        let read = self.replicas.read_local(partition, slice::from_ref(&key), consistency, deadline).await;
        let mut found = self.routing_metrics.count_refusal(read)?;
        found.pop().unwrap_or_else(|| Err(missing_results(partition)))
    }

    /// # Errors
    /// Returns [`Moved`](crate::error::Reason::Moved) if the partition does not hold all keys of the command. The error names the partition
    /// that does.
    pub async fn peer_propose(
        &self,
        cluster_id: &str,
        group: GroupId,
        command: Bytes,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> Result<Bytes> {
        let _call = self.enter()?;
        self.view.check_cluster_id(cluster_id)?;
        let answer = self.replicas.propose_local(group, command.clone(), attempt, deadline).await;
        let answer = self.routing_metrics.count_refusal(answer)?;
        // If the keys have moved, the caller's routing table is outdated. Only this node can name their new partition.
        if let Some(partition) = group.0.checked_sub(1).map(PartitionId)
            && let Ok(kv::Response::Moved) = kv::decode_response(&answer)
            && let Ok(kv::Command::Writes(ops)) = kv::decode_command(&command)
        {
            return Err(self.view.moved_error(partition, ops.iter().map(|op| &op.key)));
        }
        Ok(answer)
    }

    /// Reads the given keys in order, from one consistent view per partition. Stops when the records fill a message, so
    /// the last keys may have no results.
    pub async fn peer_read_keys(
        &self,
        cluster_id: &str,
        keys: Vec<Bytes>,
        how: Consistency,
        deadline: Deadline,
    ) -> Result<Vec<Option<kv::Record>>> {
        let _call = self.enter()?;
        self.view.check_cluster_id(cluster_id)?;
        let routing = &self.view.require_cluster()?.routing;
        let mut parts: BTreeMap<PartitionId, Vec<Bytes>> = BTreeMap::new();
        for key in &keys {
            parts.entry(routing.partition_of(placement::hash(key))).or_default().push(key.clone());
        }
        let mut found = BTreeMap::new();
        for (partition, keys) in parts {
            let read = self
                .routing_metrics
                .count_refusal(self.replicas.read_local(partition, &keys, how, deadline).await);
            found.insert(partition, read?.into_iter());
        }
        let mut records = Vec::with_capacity(keys.len());
        for key in &keys {
            let next = found.get_mut(&routing.partition_of(placement::hash(key))).and_then(Iterator::next);
            let Some(record) = next else { break };
            records.push(record?);
        }
        Ok(records)
    }

    pub async fn peer_read_range(
        &self,
        cluster_id: &str,
        partitions: &Generations,
        query: &ScanQuery,
        deadline: Deadline,
    ) -> Result<ScanPage> {
        let _call = self.enter()?;
        self.view.check_cluster_id(cluster_id)?;
        self.replicas.scan_local(partitions, query, deadline).await
    }
}
