//! Runs each request where its partition is led: on this node's [`Replicas`], or on one of its [`Peers`]. A request is
//! forwarded at most once. `leaders.rs` brings it there, and `retry.rs` decides whether it is repeated. `follower.rs` keeps reads
//! on this node if it can.

mod batch;
pub mod cluster_version;
mod copy;
mod cut;
pub mod feed;
mod follower;
mod leader_lookup;
mod leaders;
mod metadata;
pub mod metrics;
mod ranges;
mod retry;
mod scan;
pub mod serve;
mod snapshots;
mod stale_read;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod txn;
pub mod watcher;

use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::budget::Call;
use crate::budget::work::WorkBudget;
use crate::kv::{self, Outcome, Write};
use crate::peer;
use crate::peer::Peers;
use crate::peer::reply::expected;
use crate::replicas::{Local, Replicas};
use crate::request::{Attempt, Consistency, Routed};
use crate::view::ClusterView;
use copy::Copies;
use feed::Feeds;
use leaders::{CALLS_MAX, Leaders};
use metadata::MetadataGroup;
use metrics::Metrics;
use ranges::Ranges;
use retry::Rule;
use scan::Scans;
use snapshots::Snapshots;
use txn::Transactions;
use watcher::Watches;

/// Runs gets and writes, and has a part for each other kind of request. No part knows the router.
#[derive(Debug)]
pub struct Router {
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) metadata: Arc<MetadataGroup>,
    pub scans: Scans,
    pub ranges: Ranges,
    pub snapshots: Snapshots,
    pub transactions: Arc<Transactions>,
    pub watches: Arc<Watches>,
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) copies: Copies,
}

impl Router {
    /// # Errors
    /// Returns an error if `registry` already has the metrics of a router.
    pub fn new(
        local: &Local,
        peers: Arc<Peers>,
        registry: &prometheus::Registry,
    ) -> prometheus::Result<Arc<Router>> {
        let Local { view, supervisor, replicas } = local.clone();
        let metrics = Arc::new(Metrics::register(registry)?);
        let leaders = Arc::new(Leaders {
            view: view.clone(),
            replicas: replicas.clone(),
            peers: peers.clone(),
            metrics: metrics.clone(),
            hints: Mutex::default(),
            calls: Arc::new(Semaphore::new(CALLS_MAX as usize)),
        });
        let metadata = Arc::new(MetadataGroup {
            view: view.clone(),
            leaders: leaders.clone(),
            version_refusal: tokio::sync::Mutex::default(),
            started_at_unix_ms: crate::runtime::unix_ms(),
        });
        let feeds = Arc::new(Feeds { leaders: leaders.clone() });
        let scans =
            Scans { leaders: leaders.clone(), scan_permits: WorkBudget::new(replicas.memory.scans_max) };
        let ranges = Ranges { leaders: leaders.clone(), metadata: metadata.clone() };
        let transactions = Arc::new(Transactions {
            view: view.clone(),
            replicas: replicas.clone(),
            peers: peers.clone(),
            leaders: leaders.clone(),
            metadata: metadata.clone(),
            metrics: metrics.clone(),
            silent: Default::default(),
        });
        let snapshots = Snapshots { leaders: leaders.clone(), transactions: transactions.clone() };
        let watches = Arc::new(Watches {
            leaders: leaders.clone(),
            feeds: feeds.clone(),
            supervisor,
            metrics,
            tails: watcher::Tails::default(),
            kept_bytes: replicas.feed_memory.response_bytes(),
        });
        let copies =
            Copies { leaders: leaders.clone(), feeds: feeds.clone(), transactions: transactions.clone() };
        Ok(Arc::new(Router {
            view,
            replicas,
            peers,
            leaders,
            metadata,
            scans,
            ranges,
            snapshots,
            transactions,
            watches,
            feeds,
            copies,
        }))
    }

    /// Writes one key. Returns once the write is durable and applied.
    /// Also returns the leader if the request was forwarded to it.
    pub async fn write(&self, op: Write, attempt: Option<Attempt>, call: &Call) -> Routed<Outcome> {
        let _running = match self.metadata.enter_at_version(kv::needed_version(&op), call).await {
            Ok(running) => running,
            Err(error) => return Err(error).into(),
        };
        let request = |partition| peer::Write { partition, write: op.clone(), attempt };
        self.leaders.call_by_key(&*self.replicas, &op.key, request, call).await
    }

    /// Reads one key. Also returns the leader if that is another node, unless the read is stale.
    pub async fn get(&self, key: Bytes, consistency: Consistency, call: &Call) -> Routed<Option<kv::Record>> {
        let _running = match self.leaders.enter() {
            Ok(running) => running,
            Err(error) => return Err(error).into(),
        };
        let request = |partition| peer::Get { partition, keys: vec![key.clone()], consistency };
        let found = match consistency {
            Consistency::Linearizable => {
                if let Ok((_, partition)) = self.view.locate(&key)
                    && let Some(found) =
                        self.leaders.get_as_follower(partition, slice::from_ref(&key), call).await
                {
                    self.leaders.routed(&key, found)
                } else {
                    self.leaders.call_by_key(&*self.replicas, &key, request, call).await
                }
            }
            Consistency::Stale => {
                let read =
                    || async { self.leaders.call_replicas(request(self.view.locate(&key)?.1), call).await };
                self.leaders.repeat(Rule::MovedKeys, call, read).await.into()
            }
        };
        found.and_then(|mut found| expected(found.pop())?)
    }
}
