//! The [`Backend`] trait: the calls that read and write keys. The entry point and the HTTP adapter need nothing else
//! from the node.
//!
//! [`Node`] is the only implementation outside tests. The trait exists so that tests can run the services against a
//! fake node that stalls, fails or returns unexpected results.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use rushkv_protocol::WatchOptions;
use tokio::sync::Semaphore;

use crate::budget::Call;
use crate::budget::work::WorkBudget;
use crate::error::Result;
use crate::kv::txn::snapshot::Scope;
use crate::kv::{self, Write};
use crate::node::Node;
use crate::proto::v1;
use crate::request::{
    Attempt, Consistency, Grouping, Routed, RoutedBatch, ScanPage, ScanQuery, SnapshotId, WriteBatch,
};
use crate::router::watcher::Watcher;
use crate::traffic::Traffic;

/// The data calls of the [router](crate::router::Router), and the checks that precede each of them. The callers have
/// checked limits and rights.
pub trait Backend: Send + Sync + 'static {
    /// Executes a write on the leader of its partition. With `attempt`, a repeated write takes effect only once.
    fn write(
        &self,
        write: Write,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> impl Future<Output = Routed<kv::Outcome>> + Send;

    /// Returns one result for each write.
    fn write_batch(
        &self,
        batch: WriteBatch,
        call: &Call,
    ) -> impl Future<Output = RoutedBatch<kv::Outcome>> + Send;

    fn get(
        &self,
        key: Bytes,
        consistency: Consistency,
        call: &Call,
    ) -> impl Future<Output = Routed<Option<kv::Record>>> + Send;

    /// May return fewer results than keys, because reading stops when the records fill a response message.
    fn get_batch(
        &self,
        keys: Vec<Bytes>,
        consistency: Consistency,
        call: &Call,
    ) -> impl Future<Output = RoutedBatch<Option<kv::Record>>> + Send;

    /// Reads the first page of a range.
    fn scan(&self, query: ScanQuery, call: &Call) -> impl Future<Output = Result<ScanPage>> + Send;

    /// Like the next call, it also returns the number of keys that this call has added to the total.
    fn count(
        &self,
        keys: &kv::Keys,
        grouping: Option<Grouping>,
        token: &[u8],
        call: &Call,
    ) -> impl Future<Output = Result<(v1::CountResponse, u64)>> + Send;

    fn delete_range(
        &self,
        keys: &kv::Keys,
        token: &[u8],
        call: &Call,
    ) -> impl Future<Output = Result<(v1::DeleteRangeResponse, u64)>> + Send;

    fn open_snapshot(&self, scope: Scope, call: &Call) -> impl Future<Output = Result<SnapshotId>> + Send;

    fn close_snapshot(&self, id: &SnapshotId, call: &Call) -> impl Future<Output = ()> + Send;

    /// Returns the records of the first keys, at least one.
    fn get_in_snapshot(
        &self,
        id: &SnapshotId,
        keys: &[Bytes],
        call: &Call,
    ) -> impl Future<Output = Result<Vec<Option<kv::Record>>>> + Send;

    fn txn(
        &self,
        txn: kv::Txn,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> impl Future<Output = Routed<v1::TxnResponse>> + Send;

    fn watch(
        &self,
        keys: &kv::Keys,
        options: WatchOptions,
        permits: Arc<Semaphore>,
        call: Call,
    ) -> Result<Watcher>;

    /// Returns whether this node belongs to the cluster with this ID.
    fn belongs_to_cluster(&self, id: &str) -> bool;

    /// Returns the ID of the cluster, or the reason why the node serves none.
    fn served_cluster(&self) -> Result<String>;

    /// Returns one hash and the applied revision of each replica on this node.
    fn local_revisions(&self) -> Vec<(u64, u64)>;

    /// Returns the node's budget for expensive work.
    fn work_budget(&self) -> Arc<WorkBudget>;

    fn traffic(&self) -> &Traffic;
}

impl Backend for Node {
    fn write(
        &self,
        write: Write,
        attempt: Option<Attempt>,
        call: &Call,
    ) -> impl Future<Output = Routed<kv::Outcome>> + Send {
        self.router.write(write, attempt, call)
    }

    fn write_batch(
        &self,
        batch: WriteBatch,
        call: &Call,
    ) -> impl Future<Output = RoutedBatch<kv::Outcome>> + Send {
        self.router.write_batch(batch, call)
    }

    fn get(
        &self,
        key: Bytes,
        consistency: Consistency,
        call: &Call,
    ) -> impl Future<Output = Routed<Option<kv::Record>>> + Send {
        self.router.get(key, consistency, call)
    }

    fn get_batch(
        &self,
        keys: Vec<Bytes>,
        consistency: Consistency,
        call: &Call,
    ) -> impl Future<Output = RoutedBatch<Option<kv::Record>>> + Send {
        self.router.get_batch(keys, consistency, call)
    }

    fn scan(&self, query: ScanQuery, call: &Call) -> impl Future<Output = Result<ScanPage>> + Send {
        self.router.scans.scan(query, call)
    }

    async fn count(
        &self,
        keys: &kv::Keys,
        grouping: Option<Grouping>,
        token: &[u8],
        call: &Call,
    ) -> Result<(v1::CountResponse, u64)> {
        self.router.ranges.count(keys, grouping, token, call).await
    }

    async fn delete_range(
        &self,
        keys: &kv::Keys,
        token: &[u8],
        call: &Call,
    ) -> Result<(v1::DeleteRangeResponse, u64)> {
        self.router.ranges.delete(keys, token, call).await
    }

    async fn open_snapshot(&self, scope: Scope, call: &Call) -> Result<SnapshotId> {
        self.router.snapshots.open(scope, call).await
    }

    async fn close_snapshot(&self, id: &SnapshotId, call: &Call) {
        self.router.snapshots.close(id, call).await;
    }

    async fn get_in_snapshot(
        &self,
        id: &SnapshotId,
        keys: &[Bytes],
        call: &Call,
    ) -> Result<Vec<Option<kv::Record>>> {
        // The future is boxed, because each get would otherwise need memory for it.
        Box::pin(self.router.snapshots.get(id, keys, call)).await
    }

    async fn txn(&self, txn: kv::Txn, attempt: Option<Attempt>, call: &Call) -> Routed<v1::TxnResponse> {
        self.router.transactions.txn(txn, attempt, call).await
    }

    fn watch(
        &self,
        keys: &kv::Keys,
        options: WatchOptions,
        permits: Arc<Semaphore>,
        call: Call,
    ) -> Result<Watcher> {
        self.router.watches.watch(keys, options, permits, call)
    }

    fn belongs_to_cluster(&self, id: &str) -> bool {
        self.view.belongs_to_cluster(id)
    }

    fn served_cluster(&self) -> Result<String> {
        self.view.served_cluster()
    }

    fn local_revisions(&self) -> Vec<(u64, u64)> {
        let replicas = self.replicas.all().into_iter();
        replicas
            .filter_map(|(_, replica)| Some((replica.totals.assignment()?.first, replica.feed.newest())))
            .collect()
    }

    fn work_budget(&self) -> Arc<WorkBudget> {
        self.replicas.work.clone()
    }

    fn traffic(&self) -> &Traffic {
        &self.top.traffic
    }
}
