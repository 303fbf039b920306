//! Reads the feed of a partition on any node, and refills the rings of local replicas from other ones.

use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{Router, Target, is_worth_repeating};
use crate::error::{Reason, Result};
use crate::kv::feed::{Backfill, Ring};
use crate::proto::v1::read_feed_request::Mode;
use crate::proto::v1::{KeyRange, ReadFeedRequest, ReadFeedResponse};
use crate::replicas::feed::WAIT_MAX;
use crate::request::Deadline;
use crate::runtime::injected;
use crate::transport::Kind;
use crate::types::{NodeId, PartitionId};

/// Timeout of one call, including its wait for changes.
const CALL_TIMEOUT: Duration = WAIT_MAX.saturating_mul(3);

/// How often to look for rings that have just started.
const BACKFILL_INTERVAL: Duration = Duration::from_millis(250);

impl Router {
    /// Makes one attempt to read the feed of a partition's leader.
    pub(crate) async fn read_feed(&self, request: ReadFeedRequest) -> Result<ReadFeedResponse> {
        // A shutdown does not wait for this call.
        drop(self.enter()?);
        let partition = PartitionId(request.partition);
        let is_local = injected!(FollowerFeeds)
            && request.mode == Some(Mode::Wait(true))
            && self.replicas.replica(partition).is_some();
        let target = if is_local { Target::Local } else { self.leader_target(partition.group())? };
        let Target::Remote(node) = target else {
            return self.replicas.feed_local(request, Instant::now() + CALL_TIMEOUT).await;
        };
        // The changes go to many users, whose streams end when this node learns that it lacks a revocation.
        let request = ReadFeedRequest { users_revision: self.tokens.borrow().users().revision, ..request };
        let result = tokio::select! {
            biased;
            result = self.read_feed_at(node, request) => result,
            error = self.wait_until_deposed(partition.group(), node, Kind::Read) => Err(error),
        };
        if let Err(error) = &result
            && (is_worth_repeating(error) || error.reason == Reason::DeadlineExceeded)
        {
            self.update_leader_hint(partition.group(), Some(target), error);
        }
        result
    }

    async fn read_feed_at(&self, node: NodeId, request: ReadFeedRequest) -> Result<ReadFeedResponse> {
        let request = ReadFeedRequest { cluster_id: self.replicas.cluster_id()?, ..request };
        let mut response = self.peers.feed(node, request, Instant::now() + CALL_TIMEOUT).await?;
        // A slow watcher that holds one short key would otherwise keep the whole message allocated.
        for record in response.events.iter_mut().flat_map(|event| &mut event.record) {
            [record.key, record.value] = [&record.key, &record.value].map(|it| Bytes::copy_from_slice(it));
        }
        Ok(response)
    }

    /// Reads the feed of a local replica for another node.
    pub async fn peer_feed(&self, request: ReadFeedRequest, deadline: Deadline) -> Result<ReadFeedResponse> {
        drop(self.enter()?);
        self.replicas.check_cluster_id(&request.cluster_id)?;
        self.replicas.feed_local(request, deadline).await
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
        let (mut older, mut after) = (Backfill::default(), 0);
        while after < floor {
            if ring.lacks_until() != Some(floor) {
                return Ok(());
            }
            let request = ReadFeedRequest {
                partition: partition.0,
                ranges: vec![KeyRange::default()],
                after: Some(after),
                mode: Some(Mode::BackfillUntil(floor)),
                raw: true,
                ..ReadFeedRequest::default()
            };
            let response = self.read_feed_at(node, request).await?;
            match response.gap {
                true => older = Backfill::after(response.revision),
                false => older.push(&response.changes, &self.replicas.feed_memory),
            }
            after = response.revision;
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
