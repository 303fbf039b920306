//! Reads the feed of a partition on any node, and refills the rings of local replicas from other ones.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::leaders::Leaders;
use crate::budget::Call;
use crate::error::Result;
use crate::kv::feed::{Backfill, Read, Ring};
use crate::peer;
use crate::replicas::feed::WAIT_MAX;
use crate::request::{BackfillRequest, FeedRequest, FeedResponse};
use crate::supervisor::Ending;
use crate::types::{NodeId, PartitionId};

/// Timeout of one call, including its wait for changes.
pub(crate) const CALL_TIMEOUT: Duration = WAIT_MAX.saturating_mul(3);

/// How often to look for rings that have just started.
pub(crate) const BACKFILL_INTERVAL: Duration = Duration::from_millis(250);

/// The feeds of all partitions.
#[derive(Debug)]
pub struct Feeds {
    pub(super) leaders: Arc<Leaders>,
}

impl Feeds {
    /// Makes one attempt to read the feed of a partition's leader.
    pub(crate) async fn read_feed(&self, request: FeedRequest, call: &Call) -> Result<FeedResponse> {
        // A shutdown does not wait for this call.
        drop(self.leaders.enter()?);
        let call = &call.until(Instant::now() + CALL_TIMEOUT);
        self.leaders.attempt(&*self.leaders.replicas, peer::Feed { request: Box::new(request) }, call).await
    }

    async fn backfill(&self, partition: PartitionId, ring: &Ring) {
        let Some(floor) = ring.lacks_until() else { return };
        let Some(others) = self.leaders.other_holders(partition.group()) else { return };
        let mut has_asked_all = true;
        for node in others {
            if !self.leaders.peers.is_connected(node) {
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
            match self
                .leaders
                .peers
                .ask(node, peer::Backfill { request }, Instant::now() + CALL_TIMEOUT)
                .await?
            {
                Read::Batch(batch) => {
                    older.push(&batch.changes, &self.leaders.replicas.feed_memory);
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
pub(crate) async fn backfill_all(feeds: Arc<Feeds>) -> Ending {
    for (partition, replica) in feeds.leaders.replicas.all() {
        feeds.backfill(partition, &replica.feed).await;
    }
    Ok(())
}
