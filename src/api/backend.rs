//! The [`Backend`] trait: the node operations that the services call.
//!
//! [`Node`] is the only implementation outside tests. The trait exists so that tests can run the services against a
//! fake node that stalls, fails or returns unexpected results.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use rushkv_protocol::WatchOptions;
use tokio::sync::{Semaphore, watch};

use crate::cluster::status::ClusterInfo;
use crate::error::Result;
use crate::kv::{self, Write};
use crate::meta::{Actor, TokenIndex};
use crate::node::Node;
use crate::proto::v1;
use crate::replicas::problem::{Problem, ProblemSource};
use crate::request::{Attempt, Consistency, Deadline, Routed, RoutedBatch, ScanPage, ScanQuery, WriteBatch};
use crate::router::watcher::Watcher;
use crate::tls::Tls;
use crate::types::{Epoch, PartitionId};

/// The part of [`Node`]'s API that the services use. See [`Node`] for the contract of each method.
pub trait Backend: Send + Sync + 'static {
    fn name(&self) -> &str;
    fn unready(&self) -> Vec<Problem>;
    fn served_cluster(&self) -> Result<String>;
    /// Adds the problems of the port to the health of the cluster.
    fn report_problems_of_port(&self, problems: Arc<dyn ProblemSource>);
    fn probe(&self) -> impl Future<Output = Result<()>> + Send;
    /// Returns whether recent reads did not have to wait for the disk.
    fn is_disk_fast(&self) -> bool {
        true
    }
    /// Returns the tokens of all users. The receiver is notified of each change.
    fn tokens(&self) -> watch::Receiver<Arc<TokenIndex>>;
    /// Returns whether this node belongs to the cluster with this ID.
    fn belongs_to_cluster(&self, id: &str) -> bool;
    /// Returns whether this node knows all tokens. If it doesn't, an unknown token may simply be new.
    fn knows_all_tokens(&self) -> bool;
    /// Checks the revision of the users that another node has authorized a forwarded call with.
    fn check_users_revision(&self, revision: u64) -> Result<()>;
    fn write(
        &self,
        write: Write,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> impl Future<Output = Routed<kv::Outcome>> + Send;
    /// Executes or rejects a write that another node has forwarded.
    fn write_forwarded(
        &self,
        write: Write,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> impl Future<Output = Result<kv::Outcome>> + Send;
    fn write_batch(
        &self,
        batch: WriteBatch,
        deadline: Deadline,
    ) -> impl Future<Output = RoutedBatch<kv::Outcome>> + Send;
    fn get(
        &self,
        key: Bytes,
        consistency: Consistency,
        deadline: Deadline,
    ) -> impl Future<Output = Routed<Option<kv::Record>>> + Send;
    /// Executes or rejects a read that another node has forwarded.
    fn get_forwarded(
        &self,
        key: Bytes,
        consistency: Consistency,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Option<kv::Record>>> + Send;
    /// May return fewer results than keys, because reading stops when the records fill a response message.
    fn get_batch(
        &self,
        keys: Vec<Bytes>,
        consistency: Consistency,
        deadline: Deadline,
    ) -> impl Future<Output = RoutedBatch<Option<kv::Record>>> + Send;
    fn scan(&self, query: ScanQuery, deadline: Deadline) -> impl Future<Output = Result<ScanPage>> + Send;
    fn txn(
        &self,
        txn: kv::Txn,
        attempt: Option<Attempt>,
        is_forwarded: bool,
        deadline: Deadline,
    ) -> impl Future<Output = Routed<v1::TxnResponse>> + Send;

    fn watch(&self, keys: &kv::Keys, options: WatchOptions, turns: Arc<Semaphore>) -> Result<Watcher>;

    fn cluster_info(&self) -> impl Future<Output = Result<ClusterInfo>> + Send;
    fn locate(&self, key: &[u8]) -> Result<(u64, PartitionId)>;
    fn topology_changed(&self, seen: Epoch) -> impl Future<Output = ()> + Send;
    fn join(
        &self,
        address: &str,
        name: Option<&str>,
        by: &Actor,
        deadline: Deadline,
    ) -> impl Future<Output = Result<v1::JoinResponse>> + Send;
    fn leave(&self, name: &str, by: &Actor, deadline: Deadline) -> impl Future<Output = Result<()>> + Send;
    /// Returns the TLS configurations of the port, or `None` if it only accepts plaintext.
    fn tls(&self) -> Option<Arc<Tls>> {
        None
    }
    /// Returns the node that handles calls from other nodes, or `None` if the port does not accept such calls.
    fn peer(self: &Arc<Self>) -> Option<Arc<Node>> {
        None
    }
}

impl Backend for Node {
    fn name(&self) -> &str {
        self.replicas.name()
    }

    fn unready(&self) -> Vec<Problem> {
        self.status.unready()
    }

    fn served_cluster(&self) -> Result<String> {
        self.replicas.served_cluster()
    }

    fn report_problems_of_port(&self, problems: Arc<dyn ProblemSource>) {
        self.status.report_problems_of_port(problems);
    }

    fn probe(&self) -> impl Future<Output = Result<()>> + Send {
        self.replicas.probe()
    }

    fn is_disk_fast(&self) -> bool {
        self.replicas.is_disk_fast()
    }

    fn tokens(&self) -> watch::Receiver<Arc<TokenIndex>> {
        self.users.tokens()
    }

    fn belongs_to_cluster(&self, id: &str) -> bool {
        self.replicas.belongs_to_cluster(id)
    }

    fn check_users_revision(&self, revision: u64) -> Result<()> {
        self.grpc_peers.check_users_revision(revision)
    }

    fn knows_all_tokens(&self) -> bool {
        self.users.knows_all_tokens()
    }

    fn write(
        &self,
        write: Write,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> impl Future<Output = Routed<kv::Outcome>> + Send {
        self.router.write_routed(write, attempt, deadline)
    }

    fn write_forwarded(
        &self,
        write: Write,
        attempt: Option<Attempt>,
        deadline: Deadline,
    ) -> impl Future<Output = Result<kv::Outcome>> + Send {
        self.router.write_forwarded(write, attempt, deadline)
    }

    fn write_batch(
        &self,
        batch: WriteBatch,
        deadline: Deadline,
    ) -> impl Future<Output = RoutedBatch<kv::Outcome>> + Send {
        self.router.write_batch_routed(batch, deadline)
    }

    fn get(
        &self,
        key: Bytes,
        consistency: Consistency,
        deadline: Deadline,
    ) -> impl Future<Output = Routed<Option<kv::Record>>> + Send {
        self.router.get_routed(key, consistency, deadline)
    }

    fn get_forwarded(
        &self,
        key: Bytes,
        consistency: Consistency,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Option<kv::Record>>> + Send {
        self.router.get_forwarded(key, consistency, deadline)
    }

    fn get_batch(
        &self,
        keys: Vec<Bytes>,
        consistency: Consistency,
        deadline: Deadline,
    ) -> impl Future<Output = RoutedBatch<Option<kv::Record>>> + Send {
        self.router.get_batch_routed(keys, consistency, deadline)
    }

    fn scan(&self, query: ScanQuery, deadline: Deadline) -> impl Future<Output = Result<ScanPage>> + Send {
        self.router.scan(query, deadline)
    }

    async fn txn(
        &self,
        txn: kv::Txn,
        attempt: Option<Attempt>,
        is_forwarded: bool,
        deadline: Deadline,
    ) -> Routed<v1::TxnResponse> {
        match is_forwarded {
            true => self.router.txn_forwarded(txn, attempt, deadline).await.into(),
            false => self.router.txn(txn, attempt, deadline).await,
        }
    }

    fn watch(&self, keys: &kv::Keys, options: WatchOptions, turns: Arc<Semaphore>) -> Result<Watcher> {
        self.router.watch(keys, options, turns)
    }

    fn cluster_info(&self) -> impl Future<Output = Result<ClusterInfo>> + Send {
        self.status.cluster_info()
    }

    fn locate(&self, key: &[u8]) -> Result<(u64, PartitionId)> {
        self.replicas.locate(key)
    }

    async fn topology_changed(&self, seen: Epoch) {
        // The watches of a removed or fenced node have to end, although its epoch does not rise.
        tokio::select! {
            () = self.replicas.topology_changed(seen) => {}
            () = self.replicas.excluded() => {}
        }
    }

    fn join(
        &self,
        address: &str,
        name: Option<&str>,
        by: &Actor,
        deadline: Deadline,
    ) -> impl Future<Output = Result<v1::JoinResponse>> + Send {
        self.changes.join(address, name, by, deadline)
    }

    fn leave(&self, name: &str, by: &Actor, deadline: Deadline) -> impl Future<Output = Result<()>> + Send {
        self.changes.leave(name, by, deadline)
    }

    fn tls(&self) -> Option<Arc<Tls>> {
        self.tls.clone()
    }

    fn peer(self: &Arc<Self>) -> Option<Arc<Node>> {
        Some(self.clone())
    }
}
