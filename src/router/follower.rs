//! Serves linearizable reads from this node's replicas that do not lead, which saves the leader the work. Whatever fails here goes
//! to the leader as usual. `crates/raft/src/group/follower_reads.rs` says why the results are current.

use bytes::Bytes;

use super::leaders::{Delivery, Leaders};
use crate::budget::Call;
use crate::error::Result;
use crate::kv::Record;
use crate::meta::Generations;
use crate::replicas::Source;
use crate::request::{ScanPage, ScanQuery};
use crate::types::PartitionId;
use crate::version::VERSION_4;

impl Leaders {
    /// Runs `read` if this node follows a live leader of the partition. The delivery names that leader, because clients
    /// take a node that gives no hint for the leader.
    pub(super) async fn try_as_follower<T, F: Future<Output = Result<T>>>(
        &self,
        partition: PartitionId,
        call: &Call,
        read: impl FnOnce() -> F,
    ) -> Option<Delivery<T>> {
        let is_other = |leader: &_| Some(*leader) != self.view.own_number();
        let leader = self.known_leader(partition.group()).filter(is_other)?;
        if self.view.cluster_version() < VERSION_4 {
            return None;
        }
        // The future is boxed, because a read on the leader would otherwise need memory for it.
        let found = Box::pin(read()).await.ok()?;
        // The leader's answer has carried its revision of the users. It would refuse a call that an older one has authorized.
        self.peers.is_authorized_by_newest(call).then_some(Delivery { result: Ok(found), node: Some(leader) })
    }

    /// Reads keys of one partition. The leader may be able to read a record that is corrupted here.
    pub(super) async fn get_as_follower(
        &self,
        partition: PartitionId,
        keys: &[Bytes],
        call: &Call,
    ) -> Option<Delivery<Vec<Result<Option<Record>>>>> {
        let read = || async {
            let found = self.replicas.read_local(partition, keys, Source::Follower, call).await?;
            let failure = found.iter().find_map(|record| record.as_ref().err()).cloned();
            failure.map_or(Ok(found), Err)
        };
        self.try_as_follower(partition, call, read).await.inspect(|_| self.metrics.count_attempt(true))
    }

    /// Reads a page, if this node has replicas of all these partitions, and does not lead them all.
    pub(super) async fn scan_as_follower(
        &self,
        partitions: &Generations,
        query: &ScanQuery,
        call: &Call,
    ) -> Option<ScanPage> {
        let leads = |partition: &PartitionId| Some(self.replicas.replica(*partition)?.group.leads());
        if query.snapshot.is_some() || partitions.keys().any(|partition| leads(partition).is_none()) {
            return None;
        }
        let followed = partitions.keys().find(|partition| leads(partition) == Some(false))?;
        let read = || self.replicas.scan_local(partitions, query, Source::Follower, call);
        self.try_as_follower(*followed, call, read).await?.result.ok()
    }
}
