//! Reads the feed of a local replica: changes, and the pages of a first copy.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::requests::{suspect_error, wait_to_read};
use super::{Replica, Replicas, refused};
use crate::error::{Error, Reason, Result};
use crate::kv::feed::Detail;
use crate::kv::{self, Keys};
use crate::placement;
use crate::proto::v1::read_feed_request::Mode;
use crate::proto::v1::{Child, CutRound, Event, EventKind, HashRange, ReadFeedRequest, ReadFeedResponse};
use crate::raft::SpaceView;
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
        let moved = || self.moved_error(partition, [].iter());
        // An assignment is published a moment before its revision.
        let current = || {
            let newest = replica.feed.newest();
            replica
                .totals
                .assignments()
                .iter()
                .rfind(|(since, _)| *since <= newest)
                .map_or(0, |(_, it)| it.generation)
        };
        let generation = if request.generation == 0 { current() } else { request.generation };
        let reader = Reader {
            generation,
            hashes: request.hashes,
            replicas: self,
            partition,
            replica: replica.clone(),
            ranges,
            after: request.after,
            detail: match (request.raw, request.keys_only) {
                (true, _) => Detail::Raw,
                (false, true) => Detail::Keys,
                (false, false) => Detail::Events,
            },
            deadline,
        };
        let response = match request.mode {
            Some(Mode::BackfillUntil(until)) => return reader.backfill(until),
            _ if generation == 0 || current() < generation => {
                return reader.confirm().await.and(Err(moved()));
            }
            Some(Mode::Wait(_)) => reader.wait().await?,
            Some(Mode::Page(keys)) => reader.page(keys.into()).await?,
            Some(Mode::Cut(round)) => reader.cut(round.try_into().unwrap_or_default()).await?,
            None => reader.confirm_and_read(reader.after).await?,
        };
        let response = reader.add_omitted_values(response).await?;
        // A replica that has been deposed in the meantime may have applied changes that its leader has not.
        if !reader.leads() {
            return Err(self.no_leader(partition.group()));
        }
        match response.gap && is_backfilling {
            true => Err(refused(format!("the leader of partition {partition} is fetching earlier changes"))),
            false => Ok(ReadFeedResponse { generation: current(), time: replica.totals.time(), ..response }),
        }
    }
}

struct Reader<'a> {
    replicas: &'a Replicas,
    partition: PartitionId,
    replica: Replica,
    ranges: Arc<[Keys]>,
    detail: Detail,
    generation: u64,
    hashes: Option<HashRange>,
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

    /// Returns the revision at which the requested generation began, and the assignment that has ended it.
    fn span(&self) -> (u64, Option<(u64, kv::Assignment)>) {
        let all = self.replica.totals.assignments();
        let last = all.iter().rposition(|(_, assignment)| match self.hashes {
            Some(hashes) => assignment.contains(hashes.first),
            None => assignment.generation == self.generation,
        });
        let start = last.filter(|_| self.hashes.is_none()).map_or(0, |at| all[at].0);
        (start, all.get(last.map_or(0, |at| at + 1)).copied())
    }

    /// `until` must have been applied before this call, so that an assignment up to it is known.
    fn read(&self, after: Option<u64>, until: u64) -> ReadFeedResponse {
        let (start, next) = self.span();
        let next = next.filter(|(end, _)| *end <= until);
        let until = next.map_or(until, |(end, _)| end);

        let after = after.map(|after| after.max(start)).filter(|after| next.is_none() || *after < until);
        let mut response = match after {
            Some(after) => self.replica.feed.read(&self.ranges, after, until, self.detail),
            None => ReadFeedResponse { revision: until, ..ReadFeedResponse::default() },
        };
        response.ended = next.is_some() && !response.gap && !response.more;
        if let Some(HashRange { first, last }) = self.hashes {
            response.changes.retain(|change| (first..=last).contains(&placement::hash(&change.key)));
        } else if let Some((_, next)) = next.filter(|_| response.ended) {
            let child = next.child.filter(|_| next.generation == self.generation + 1);
            response.child = child.map(|partition| Child { partition, first_hash: next.last + 1 });
            // After a restore or a recovery, the copy has to start again.
            (response.gap, response.more) = (child.is_none(), true);
        }
        if response.gap {
            response.events.clear();
        }
        response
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
            if response.gap || response.ended {
                break;
            }
            if response.more || !response.events.is_empty() || !response.changes.is_empty() {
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
        let assignments = self.replica.totals.assignments();
        let in_view =
            assignments.iter().rfind(|(since, assignment)| *since <= assignment.revision_base + index);
        let (_, assignment) = in_view.ok_or_else(|| self.replicas.moved_error(self.partition, [].iter()))?;
        let hashes = self.hashes.map_or(assignment.first..=assignment.last, |it| it.first..=it.last);
        let bytes_max = self.replicas.feed_memory.response_bytes();
        let mut response = self.read(self.after, assignment.revision_base + index);
        if response.gap || response.more {
            return Ok(response);
        }
        let is_raw = self.detail == Detail::Raw;
        let read = move |view: &SpaceView| {
            let (_permit, now) = (permit, kv::time_in(view)?);
            let cursor = kv::page(view, &keys, bytes_max, |key, record| {
                if !hashes.contains(&placement::hash(&key)) {
                    return;
                }
                if is_raw {
                    response.page.push(record.to_change(key));
                } else if let Some(record) = record.at(now) {
                    response
                        .events
                        .push(Event { kind: EventKind::Put.into(), record: Some(record.to_wire(key)) });
                }
            });
            Ok(ReadFeedResponse { cursor: cursor?.unwrap_or_default(), ..response })
        };
        self.read_view(view, read).await
    }

    /// Reads the large values that the ring lacks from the engine. It is a gap only if one was overwritten since.
    async fn add_omitted_values(&self, mut response: ReadFeedResponse) -> Result<ReadFeedResponse> {
        if response.changes.iter().all(|change| change.omitted_bytes == 0) {
            return Ok(response);
        }
        let permit = wait_to_read(&self.replicas.page_readers, self.deadline).await?;
        let (view, _) = self.replicas.leader_view(self.partition, &self.replica, self.deadline).await?;
        let read = move |view: &SpaceView| {
            let _permit = permit;
            for change in response.changes.iter_mut().filter(|change| change.omitted_bytes > 0) {
                match kv::stored_in(view, &change.key)? {
                    Some(it)
                        if (it.create_revision, it.version) == (change.create_revision, change.version) =>
                    {
                        (change.value, change.omitted_bytes) = (it.value, 0);
                    }
                    _ => return Ok(ReadFeedResponse { gap: true, ..ReadFeedResponse::default() }),
                }
            }
            Ok(response)
        };
        self.read_view(view, read).await
    }

    async fn cut(&self, round: CutRound) -> Result<ReadFeedResponse> {
        let Reader { replicas, partition, ref replica, deadline, .. } = *self;
        let hold = (round == CutRound::Release).then(|| replica.hold.take());
        if round == CutRound::Prepare {
            replica.hold.check()?;
        }
        match round {
            CutRound::Hold => replica.hold.start(&replica.group).await?,
            _ => drop(replicas.intact_replica(partition, Consistency::Linearizable, deadline).await?),
        }
        let (view, index) = replicas.leader_view(partition, replica, deadline).await?;
        drop(hold);
        let state = self.read_view(view, move |view| kv::state(view, partition.0, index)).await?;
        Ok(ReadFeedResponse { state, ..ReadFeedResponse::default() })
    }

    async fn read_view<T: Send + 'static>(
        &self,
        view: SpaceView,
        read: impl FnOnce(&SpaceView) -> Result<T, kv::ReadError> + Send + 'static,
    ) -> Result<T> {
        let read = runtime::spawn_blocking(move || read(&view)).await;
        let read = read.map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
        read.map_err(|error| self.replicas.read_error(self.partition, &error))
    }

    fn backfill(&self, until: u64) -> Result<ReadFeedResponse> {
        if !self.is_intact() {
            return Err(suspect_error(self.partition));
        }
        match self.replica.feed.newest() >= until {
            true => Ok(self.replica.feed.read(&self.ranges, self.after.unwrap_or(until), until, self.detail)),
            false => Err(refused(format!("this replica has not applied revision {until} yet"))),
        }
    }
}
