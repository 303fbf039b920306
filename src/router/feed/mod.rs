//! Reads the feed of a partition on any node, and refills the rings of local replicas from other ones.

pub(super) mod wire;

use std::sync::Weak;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::peers::Hop;
use super::{Router, Target, is_worth_repeating};
use crate::error::{Reason, Result};
use crate::kv::feed::{Backfill, Change, Detail, Query, Read, Ring};
use crate::replicas::feed::WAIT_MAX;
use crate::request::{BackfillRequest, Deadline, FeedRequest, FeedResponse};
use crate::runtime::injected;
use crate::transport::Kind;
use crate::types::{NodeId, PartitionId};

/// Timeout of one call, including its wait for changes.
pub(super) const CALL_TIMEOUT: Duration = WAIT_MAX.saturating_mul(3);

/// How often to look for rings that have just started.
const BACKFILL_INTERVAL: Duration = Duration::from_millis(250);

impl Router {
    /// Makes one attempt to read the feed of a partition's leader.
    pub(crate) async fn read_feed(&self, request: FeedRequest) -> Result<FeedResponse> {
        // A shutdown does not wait for this call.
        drop(self.enter()?);
        let FeedRequest { partition, detail, .. } = request;
        let is_local = injected!(FollowerFeeds)
            && matches!(request.query, Query::Changes { wait: true, .. })
            && self.replicas.replica(partition).is_some();
        let target = if is_local { Target::Local } else { self.leader_target(partition.group())? };
        let Target::Remote(node) = target else {
            return self.replicas.feed_local(request, Instant::now() + CALL_TIMEOUT).await;
        };
        let mut response =
            self.read_from_leader(partition, node, |hop| self.peers.feed(hop, request)).await?;
        if let Read::Batch(batch) = &mut response.read
            && detail != Detail::Stored
        {
            // A slow watcher that holds one short key would otherwise keep the whole message allocated.
            let page = batch.page.iter_mut().flat_map(|page| &mut page.records);
            batch.changes.iter_mut().chain(page).for_each(Change::detach);
        }
        Ok(response)
    }

    /// Makes one call to the node that leads a partition. It ends early if another node becomes the leader.
    pub(super) async fn read_from_leader<T, F: Future<Output = Result<T>>>(
        &self,
        partition: PartitionId,
        node: NodeId,
        call: impl FnOnce(Hop) -> F,
    ) -> Result<T> {
        // The changes go to many users, whose streams end when this node learns that it lacks a revocation.
        let users_revision = self.tokens.borrow().users().revision;
        let hop = Hop { users_revision, ..Hop::new(node, Instant::now() + CALL_TIMEOUT) };
        let result = tokio::select! {
            biased;
            result = call(hop) => result,
            error = self.wait_until_deposed(partition.group(), node, Kind::Read) => Err(error),
        };
        if let Err(error) = &result
            && (is_worth_repeating(error) || error.reason == Reason::DeadlineExceeded)
        {
            self.update_leader_hint(partition.group(), Some(Target::Remote(node)), error);
        }
        result
    }

    /// Reads the feed of a local leader for another node.
    pub async fn peer_feed(
        &self,
        cluster_id: &str,
        request: FeedRequest,
        deadline: Deadline,
    ) -> Result<FeedResponse> {
        drop(self.enter()?);
        self.view.check_cluster_id(cluster_id)?;
        self.replicas.feed_local(request, deadline).await
    }

    /// Reads the ring of a local replica for another node.
    pub fn peer_backfill(&self, cluster_id: &str, request: BackfillRequest) -> Result<Read> {
        drop(self.enter()?);
        self.view.check_cluster_id(cluster_id)?;
        self.replicas.backfill_local(request)
    }

    async fn backfill(&self, partition: PartitionId, ring: &Ring) {
        let Some(floor) = ring.lacks_until() else { return };
        let Some(others) = self.other_holders(partition.group()) else { return };
        let mut has_asked_all = true;
        for node in others {
            if !self.peers.is_connected(node) {
                has_asked_all = false;
            } else if let Err(error) = self.backfill_from(node, partition, ring).await {
                tracing::debug!(%partition, %node, %error, "failed to fetch recent changes");
                has_asked_all = false;
            }
        }
        // A higher floor comes from a snapshot, after which the backfill starts again.
        if ring.lacks_until().is_some_and(|now| now < floor || (now == floor && has_asked_all)) {
            ring.end_backfill();
        }
    }

    async fn backfill_from(&self, node: NodeId, partition: PartitionId, ring: &Ring) -> Result<()> {
        let Some(floor) = ring.lacks_until() else { return Ok(()) };
        let mut older = Backfill::default();
        let mut after = 0;
        while after < floor {
            if ring.lacks_until() != Some(floor) {
                return Ok(());
            }
            let request = BackfillRequest { partition, after, until: floor };
            match self.peers.backfill(node, request, Instant::now() + CALL_TIMEOUT).await? {
                Read::Batch(batch) => {
                    older.push(&batch.changes, &self.replicas.feed_memory);
                    after = batch.revision;
                }
                Read::Gap { revision } => {
                    older = Backfill::after(revision);
                    after = revision;
                }
            }
        }
        ring.prepend(older, floor);
        Ok(())
    }
}

/// Refills the rings that are empty after a restart or a snapshot. Otherwise, a rolling restart or a move would reset each
/// watcher that is briefly disconnected.
pub(crate) async fn run_backfills(router: Weak<Router>) {
    while let Some(router) = router.upgrade() {
        for (partition, replica) in router.replicas.all() {
            router.backfill(partition, &replica.feed).await;
        }
        drop(router);
        sleep(BACKFILL_INTERVAL).await;
    }
}
