//! Reads the feed of a local replica: changes, and the pages of a first copy.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::requests::{suspect_error, wait_to_read};
use super::{Replica, Replicas, refused};
use crate::error::{Error, Reason, Result};
use crate::kv::{self, Keys};
use crate::proto::v1::read_feed_request::Mode;
use crate::proto::v1::{Event, EventKind, ReadFeedRequest, ReadFeedResponse};
use crate::request::{Consistency, Deadline};
use crate::runtime::{self, injected};
use crate::types::PartitionId;

/// How long a call waits for a change. An empty response then shows that the leader still has a majority.
pub const WAIT_MAX: Duration = Duration::from_secs(1);

impl Replicas {
    /// Answers `Peer.ReadFeed`.
    pub(crate) async fn feed_local(
        &self,
        request: ReadFeedRequest,
        deadline: Deadline,
    ) -> Result<ReadFeedResponse> {
        let partition = PartitionId(request.partition);
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        let ranges = request.ranges.into_iter().map(Keys::from).collect();
        // Read this first, because a backfill can end during the read.
        let is_backfilling = replica.feed.lacks_until().is_some();
        let reader = Reader {
            replicas: self,
            partition,
            replica,
            ranges,
            after: request.after,
            keys_only: request.keys_only,
            deadline,
        };
        let response = match request.mode {
            Some(Mode::BackfillUntil(until)) => return reader.backfill(until),
            Some(Mode::Wait(_)) => reader.wait().await?,
            Some(Mode::Page(keys)) => reader.page(keys.into()).await?,
            None => reader.confirm_and_read(reader.after).await?,
        };
        // A replica that has been deposed in the meantime may have applied changes that its leader has not.
        if !reader.leads() {
            return Err(self.no_leader(partition.group()));
        }
        if reader.replica.totals.assignment().is_none_or(|now| now.generation != request.generation) {
            return Err(self.moved_error(partition, [].iter()));
        }
        match response.gap && is_backfilling {
            true => Err(refused(format!("the leader of partition {partition} is fetching earlier changes"))),
            false => Ok(response),
        }
    }
}

struct Reader<'a> {
    replicas: &'a Replicas,
    partition: PartitionId,
    replica: Replica,
    ranges: Arc<[Keys]>,
    keys_only: bool,
    after: Option<u64>,
    deadline: Deadline,
}

impl Reader<'_> {
    fn is_intact(&self) -> bool {
        let group = &self.replica.group;
        group.damage().is_none() && !group.is_suspect() && !self.replica.totals.is_halted()
    }

    fn leads(&self) -> bool {
        (self.replica.group.leads() || injected!(FollowerFeeds)) && self.is_intact()
    }

    fn read(&self, after: Option<u64>, until: u64) -> ReadFeedResponse {
        match after {
            Some(after) => self.replica.feed.read(&self.ranges, after, until, self.keys_only),
            None => ReadFeedResponse { revision: until, ..ReadFeedResponse::default() },
        }
    }

    async fn confirm(&self) -> Result<()> {
        self.replicas
            .readable_replica(self.partition, Consistency::Linearizable, self.deadline)
            .await
            .map(drop)
    }

    async fn confirm_and_read(&self, after: Option<u64>) -> Result<ReadFeedResponse> {
        if !injected!(UnconfirmedProgress) {
            self.confirm().await?;
        }
        Ok(self.read(after, self.replica.feed.newest()))
    }

    /// Changes are committed, so they need no confirmation. The absence of changes does.
    async fn wait(&self) -> Result<ReadFeedResponse> {
        let (until, mut after) = (Instant::now() + WAIT_MAX, self.after);
        while self.leads() && Instant::now() < until {
            let response = self.read(after, self.replica.feed.newest());
            if response.gap {
                break;
            }
            if response.more || !response.events.is_empty() {
                return Ok(response);
            }
            after = Some(self.replica.feed.wait(self.ranges.clone(), response.revision, until).await);
        }
        self.confirm_and_read(after).await
    }

    /// Brings the keys that the caller has up to the revision of a new view, and adds the next ones from that view. No
    /// view stays open, and the ring only has to reach back to the previous page.
    async fn page(&self, keys: Keys) -> Result<ReadFeedResponse> {
        keys.check()?;
        self.confirm().await?;
        let permit = wait_to_read(&self.replicas.page_readers, self.deadline).await?;
        let (view, mut index) =
            self.replicas.leader_view(self.partition, &self.replica, self.deadline).await?;
        if injected!(LateViewRevision) {
            self.confirm().await?;
            index = self.replica.feed.newest();
        }
        let (base, bytes_max) =
            (self.replica.totals.revision_base(), self.replicas.feed_memory.response_bytes());
        let mut response = self.read(self.after, base + index);
        if response.gap || response.more {
            return Ok(response);
        }
        let read = runtime::spawn_blocking(move || {
            let _permit = permit;
            let cursor = kv::page(&view, &keys, base, bytes_max, |key, record| {
                response
                    .events
                    .push(Event { kind: EventKind::Put.into(), record: Some(record.to_wire(key)) });
            });
            Ok(ReadFeedResponse { cursor: cursor?.unwrap_or_default(), ..response })
        });
        let read = read.await.map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
        read.map_err(|error| self.replicas.read_error(self.partition, &error))
    }

    fn backfill(&self, until: u64) -> Result<ReadFeedResponse> {
        if !self.is_intact() {
            return Err(suspect_error(self.partition));
        }
        match self.replica.feed.newest() >= until {
            true => Ok(self.read(self.after, until)),
            false => Err(refused(format!("this replica has not applied revision {until} yet"))),
        }
    }
}
