//! Reads the feed of a local replica: changes, and the pages of a first copy.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{LocalReplica, Replica, Replicas, Source, costs};
use crate::budget::Call;
use crate::budget::work::Kind;
use crate::error::{Error, Reason, Result, refused};
use crate::kv::feed::{Batch, Change, Child, Copied, Detail, Page, Query, Read, Stop, Value};
use crate::kv::txn::{Frozen, Wanted};
use crate::kv::{self, Assignment, Assignments, Keys};
use crate::placement;
use crate::raft::{Keyspace, KeyspaceView};
use crate::replicas::serve::errors::suspect_error;
use crate::replicas::serve::txn::Cleared;
use crate::request::{BackfillRequest, FeedRequest, FeedResponse, Span};
use crate::runtime::{self, injected};
use crate::types::PartitionId;

/// How long a call waits for a change. An empty response then shows that the leader still has a majority.
pub const WAIT_MAX: Duration = Duration::from_secs(1);

/// A lock of this age interrupts the watchers of its keys. An election takes less, and they still learn of it within 10 s.
const BLOCKED_AFTER: Duration = Duration::from_secs(4);

impl Replicas {
    /// Reads the feed of a partition that this node leads.
    pub(crate) async fn feed_local(&self, request: FeedRequest, call: &Call) -> Result<FeedResponse> {
        let FeedRequest { partition, span, detail, query, awaits_locks } = request;
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        // The position of a split does not outlive its process, so it is never from before a rollback.
        let is_split = matches!(span, Span::Hashes { .. });
        if !is_split && let Some(term) = self.term_to_pass(&replica) {
            Box::pin(self.pass_election(&replica, term, call.deadline)).await?;
        }
        // Read this first, because a backfill can end during the read.
        let is_backfilling = replica.feed.lacks_until().is_some();
        let reader = Reader { replicas: self, partition, replica: &replica, detail, awaits_locks, call };
        let current = reader.require_generation(span.generation()).await?;
        let bounds = match span {
            Span::Current => Bounds::Generation(current),
            Span::Generation(generation) => Bounds::Generation(generation),
            Span::Hashes { hashes, .. } => Bounds::Hashes(hashes),
        };
        let read = match query {
            Query::Revision => reader.confirm_and_read(&bounds, None).await?,
            Query::Changes { ranges, after, wait: false } => {
                reader.confirm_and_read(&bounds, Some((&ranges, after))).await?
            }
            Query::Changes { ranges, after, wait: true } => {
                reader.wait(&bounds, ranges.into(), after).await?
            }
            Query::Page { copied, rest } => reader.page(&bounds, copied, rest).await?,
        };
        let read = reader.add_omitted_values(read).await?;
        // A replica that has been deposed in the meantime may have applied changes that its leader has not.
        if !reader.leads() {
            return Err(self.view.no_leader(partition.group()));
        }
        if is_backfilling && matches!(read, Read::Gap { .. }) {
            return Err(refused(format!("the leader of partition {partition} is fetching earlier changes")));
        }
        let generation = replica.generation().unwrap_or(current);
        let blocked = replica.pending.locks.blocked_keys(BLOCKED_AFTER);
        Ok(FeedResponse { read, generation, time: replica.totals.time(), blocked })
    }

    /// Reads the ring of a local replica for one that lacks these changes. They are committed, so it need not lead.
    pub(crate) fn backfill_local(&self, request: BackfillRequest) -> Result<Read> {
        let BackfillRequest { partition, after, until } = request;
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        if !replica.is_intact() {
            return Err(suspect_error(partition));
        }
        if replica.feed.newest() < until {
            return Err(refused(format!("this replica has not applied revision {until} yet")));
        }
        Ok(replica.feed.read(&[Keys::default()], after, until, Detail::Stored))
    }

    /// Reads from the engine on a thread that may block.
    pub(crate) async fn read_view<T: Send + 'static>(
        &self,
        partition: PartitionId,
        view: KeyspaceView,
        read: impl FnOnce(&KeyspaceView) -> Result<T, kv::StateError> + Send + 'static,
    ) -> Result<T> {
        let read = runtime::spawn_blocking(move || read(&view)).await;
        let read = read.map_err(|error| Error::new(Reason::Internal, error.to_string()))?;
        read.map_err(|error| self.read_error(partition, &error))
    }
}

impl LocalReplica {
    /// Returns the generation at the newest revision of the feed. An assignment is published a moment before its revision.
    pub(super) fn generation(&self) -> Option<u64> {
        let newest = self.feed.newest();
        let assignments = self.totals.assignments();
        let (_, assignment) =
            assignments.generations().rfind(|(index, one)| one.revision_base + index <= newest)?;
        Some(assignment.generation)
    }

    pub(super) fn is_intact(&self) -> bool {
        self.group.condition().is_intact() && !self.totals.is_halted()
    }
}

/// A [`Span`] whose generation is known.
enum Bounds {
    Generation(u64),
    Hashes(RangeInclusive<u64>),
}

impl Bounds {
    /// Returns the revision at which the span begins, and the assignment that has ended it, with its revision.
    fn locate(&self, assignments: &Assignments) -> (u64, Option<(u64, Assignment)>) {
        let mut next = None;
        for (index, assignment) in assignments.generations().rev() {
            let since = assignment.revision_base + index;
            match self {
                Bounds::Generation(generation) if assignment.generation == *generation => {
                    return (since, next);
                }
                Bounds::Hashes(hashes) if assignment.contains(*hashes.start()) => break,
                _ => next = Some((since, assignment)),
            }
        }
        (0, next)
    }

    /// Returns how a reader continues after the assignment that has ended the span. After a restore or a recovery, it can't.
    fn stop_at(&self, next: &Assignment) -> Option<Stop> {
        match self {
            Bounds::Hashes(_) => Some(Stop::HandedOver),
            Bounds::Generation(generation) => {
                let child = next.child.filter(|_| next.generation == generation + 1)?;
                Some(Stop::Split(Child { partition: PartitionId(child), first_hash: next.last + 1 }))
            }
        }
    }
}

/// One call for the feed of a local leader.
struct Reader<'a> {
    replicas: &'a Replicas,
    partition: PartitionId,
    replica: &'a Replica,
    detail: Detail,
    awaits_locks: bool,
    call: &'a Call,
}

impl Reader<'_> {
    fn leads(&self) -> bool {
        self.replica.group.leads() && self.replica.is_intact()
    }

    /// Returns the current generation. Fails if that is below `least`.
    async fn require_generation(&self, least: Option<u64>) -> Result<u64> {
        match self.replica.generation() {
            Some(current) if least.is_none_or(|least| least <= current) => Ok(current),
            _ => {
                // If this replica does not lead, the caller needs that error to find the one that does.
                self.confirm(&[]).await?;
                Err(self.replicas.view.moved_error(self.partition, [].iter()))
            }
        }
    }

    /// Reads the changes of some ranges after a revision, if any are `wanted`. `until` must have been applied before this
    /// call, so that an assignment up to it is known.
    fn read(&self, bounds: &Bounds, wanted: Option<(&[Keys], u64)>, until: u64) -> Read {
        let assignments = self.replica.totals.assignments();
        let is_lost = |(_, after)| self.replicas.is_lost(self.replica, &assignments, after);
        if matches!(bounds, Bounds::Generation(_)) && wanted.is_some_and(is_lost) {
            return Read::Gap { revision: until };
        }
        let (start, next) = bounds.locate(&assignments);
        let next = next.filter(|(end, _)| *end <= until);
        let until = next.map_or(until, |(end, _)| end);
        let read = match wanted {
            // A reader that has reached the end of its span needs nothing from the ring, which may have moved on.
            Some((ranges, after)) if next.is_none() || after.max(start) < until => {
                self.replica.feed.read(ranges, after.max(start), until, self.detail)
            }
            _ => Read::Batch(Batch::empty(until)),
        };
        let Read::Batch(mut batch) = read else { return read };
        if let Bounds::Hashes(hashes) = bounds {
            batch.changes.retain(|change| hashes.contains(&placement::hash(&change.key)));
        }
        if let Some((_, next)) = next
            && batch.stop == Stop::Current
        {
            let Some(stop) = bounds.stop_at(&next) else { return Read::Gap { revision: batch.revision } };
            batch.stop = stop;
        }
        Read::Batch(batch)
    }

    /// Confirms the leadership, and then waits for the locks in `ranges` if the reader wants that.
    async fn confirm(&self, ranges: &[Keys]) -> Result<Cleared> {
        let Reader { replicas, partition, .. } = *self;
        let deadline = self.call.deadline;
        let (replica, keyspace) = replicas.readable_replica(partition, Source::Leader, deadline).await?;
        match self.awaits_locks {
            true => {
                replicas.await_locks(partition, (&replica, &keyspace), Wanted::Ranges(ranges), deadline).await
            }
            false => Ok(Cleared::default()),
        }
    }

    async fn confirm_and_read(&self, bounds: &Bounds, wanted: Option<(&[Keys], u64)>) -> Result<Read> {
        if !injected!(UnconfirmedProgress) {
            self.confirm(wanted.map_or(&[], |(ranges, _)| ranges)).await?;
        }
        Ok(self.read(bounds, wanted, self.replica.feed.newest()))
    }

    /// Changes are committed, so they need no confirmation. The absence of changes does.
    async fn wait(&self, bounds: &Bounds, ranges: Arc<[Keys]>, mut after: u64) -> Result<Read> {
        let until = Instant::now() + WAIT_MAX;
        while self.leads() && Instant::now() < until {
            let read = self.read(bounds, Some((&ranges, after)), self.replica.feed.newest());
            let Read::Batch(batch) = &read else { break };
            match batch.stop {
                Stop::Current if batch.changes.is_empty() => {
                    after = self.replica.feed.wait(ranges.clone(), batch.revision, until).await;
                }
                Stop::Current | Stop::Full => return Ok(read),
                Stop::Split(_) | Stop::HandedOver => break,
            }
        }
        self.confirm_and_read(bounds, Some((&ranges, after))).await
    }

    /// Brings the keys that the caller has up to the revision of a new view, and adds the next ones from that view.
    async fn page(&self, bounds: &Bounds, copied: Option<Copied>, rest: Keys) -> Result<Read> {
        rest.check()?;
        let cleared =
            if self.detail == Detail::Stored && copied.is_none() && matches!(bounds, Bounds::Generation(_)) {
                // A restore finds the records that it replaces in this way, so the partition may be closed. A backup gets no
                // further than this page then.
                self.replicas.intact_replica(self.partition, Source::Leader, self.call.deadline).await?;
                Cleared::default()
            } else {
                let copied = copied.iter().map(|copied| copied.keys.clone());
                self.confirm(&Vec::from_iter(copied.chain([rest.clone()]))).await?
            };
        let permit = self.replicas.work.wait_for_turn(Kind::Scan, costs::PAGE, self.call).await?;
        let (view, mut index) = self
            .replicas
            .leader_view(self.partition, self.replica, |index| index, self.call.deadline)
            .await?;
        if injected!(LateViewRevision) {
            self.confirm(&[]).await?;
            index = self.replica.feed.newest();
        }
        let assignments = self.replica.totals.assignments();
        let in_view = assignments.at(index);
        let assignment = in_view.ok_or_else(|| self.replicas.view.moved_error(self.partition, [].iter()))?;
        let wanted = copied.as_ref().map(|copied| (std::slice::from_ref(&copied.keys), copied.revision));
        let batch = match self.read(bounds, wanted, assignment.revision_base + index) {
            Read::Batch(batch) if matches!(batch.stop, Stop::Current | Stop::HandedOver) => batch,
            // The caller's keys have not reached the view.
            read => return Ok(read),
        };
        let hashes = match bounds {
            Bounds::Generation(_) => assignment.first..=assignment.last,
            Bounds::Hashes(hashes) => hashes.clone(),
        };
        let detail = self.detail;
        let bytes_max = self.replicas.feed_memory.response_bytes();
        let is_short = detail != Detail::Stored && self.replicas.is_short(&view, &rest);
        let read = move |view: &KeyspaceView| {
            let _permit = permit;
            read_page(view, &cleared.frozen_in(view)?, &rest, &hashes, detail, bytes_max)
        };
        let page = match is_short {
            true => read(&view).map_err(|error| self.replicas.read_error(self.partition, &error))?,
            false => self.replicas.read_view(self.partition, view, read).await?,
        };
        Ok(Read::Batch(Batch { page: Some(page), ..batch }))
    }

    /// Reads the large values that the ring lacks from the engine. It is a gap only if one was overwritten since.
    async fn add_omitted_values(&self, read: Read) -> Result<Read> {
        let detail = self.detail;
        let mut batch = match read {
            Read::Batch(batch) if batch.changes.iter().any(|change| lacks_value(change, detail)) => batch,
            read => return Ok(read),
        };
        let permit = self.replicas.work.wait_for_turn(Kind::Scan, costs::PAGE, self.call).await?;
        let (view, _) = self
            .replicas
            .leader_view(self.partition, self.replica, |index| index, self.call.deadline)
            .await?;
        let lacking = batch.changes.iter().filter(|change| lacks_value(change, detail));
        let split_off = self.split_off(lacking.map(|change| &change.key[..]));
        let read = move |view: &KeyspaceView| {
            let _permit = permit;
            for change in batch.changes.iter_mut().filter(|change| lacks_value(change, detail)) {
                let stored = match (kv::stored_in(view, &change.key)?, split_off.get(&change.key[..])) {
                    // That replica may be behind or damaged, which the ETag shows.
                    (None, Some(other)) => {
                        other.view().ok().and_then(|it| kv::stored_in(&it, &change.key).ok()?)
                    }
                    (stored, _) => stored,
                };
                match (change.effect.written_mut(), stored) {
                    (Some(written), Some(stored)) if stored.etag == written.etag => {
                        written.value = Value::Present(stored.value);
                    }
                    _ => return Ok(Read::Gap { revision: batch.revision }),
                }
            }
            Ok(Read::Batch(batch))
        };
        self.replicas.read_view(self.partition, view, read).await
    }

    /// Returns the local replica of each key that a split has moved to another partition.
    fn split_off<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> BTreeMap<Vec<u8>, Keyspace> {
        let keyspace = |key: &[u8]| {
            let (_, holder) =
                self.replicas.view.locate(key).ok().filter(|(_, holder)| *holder != self.partition)?;
            Some((key.to_vec(), self.replicas.replica(holder)?.group.stale().ok()?))
        };
        keys.filter_map(keyspace).collect()
    }
}

fn lacks_value(change: &Change, detail: Detail) -> bool {
    detail.needs_value(&change.effect)
        && change.effect.written().is_some_and(|written| matches!(written.value, Value::Omitted { .. }))
}

/// Reads the first records of `keys`. After a split, the view also has records with other hashes for a while.
fn read_page(
    view: &KeyspaceView,
    frozen: &Frozen,
    keys: &Keys,
    hashes: &RangeInclusive<u64>,
    detail: Detail,
    bytes_max: usize,
) -> Result<Page, kv::StateError> {
    let now = kv::time_in(view)?;
    let mut records = Vec::new();
    let has_all_hashes = *hashes == (0..=u64::MAX);
    let next_key = kv::page(view, keys, bytes_max, |key, record| {
        if !has_all_hashes && !hashes.contains(&placement::hash(&key)) {
            return;
        }
        match detail {
            Detail::Stored => records.push(Change::stored(key, record)),
            Detail::Keys | Detail::Events => {
                let now = frozen.time_of(&key, now);
                records.extend(Change::visible(key, record, now));
            }
        }
    })?;
    Ok(Page { records, next_key })
}
