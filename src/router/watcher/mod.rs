//! Serves watches. A [`Watcher`] follows some keys in all their partitions: first the present records, then each change.
//!
//! ```text
//!  leader of a partition ── one waiting call ──▶ tail ──▶ watchers that are current
//!                        ── pages, missed changes ──────▶ watchers that are behind
//! ```
//!
//! A watcher has a cursor for each partition, and reads the partitions in turn. It reads from the leader until that confirms
//! its copy as current, and from then on from the partition's *tail*, which all watchers on the node share. If the tail no
//! longer has the changes after the cursor, the watcher asks the leader again. If the leader has lost them, too, the watcher
//! tells its client to forget everything, and starts again.
//!
//! Most watches begin with few records in each partition, so a new watcher first asks several leaders at a time.
//!
//! The leader keeps the changes of all keys, so heavy writes can displace them while a slow client reads one page. The tail
//! only has those of watched keys. Therefore, it also keeps an incomplete copy current between two pages.
//!
//! A split changes the keys that a partition owns, and increases its *generation*. A cursor is valid for one generation.
//! The feed stops where the split took effect, and the watcher continues there with a cursor each for parent and child.
//!
//! Nothing is queued for a watcher. It reads only when its client is ready for the result, so a slow client needs no memory
//! and delays nobody. Each response includes the cursors as a *position*, with which any node can resume the watch.
//!
//! This file has the loop of one watcher, [`position`] its cursors, and [`tail`] the shared calls. [`fanout`] is the buffer
//! of a tail, and [`cover`] the ranges that it requests. `docs/decisions/watch.md` explains the design.

mod cover;
mod fanout;
mod position;
mod tail;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use rushkv_protocol::WatchOptions;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

use position::{Position, Scope};
use tail::Subscription;
pub(crate) use tail::TAILS_MAX;
pub(super) use tail::Tails;

use super::feed::Feeds;
use super::leaders::Leaders;
use super::metrics::Metrics;
use super::retry::PAUSE;
use crate::budget::Call;
use crate::budget::fair_share::WATCH_PERMITS;
use crate::error::{Error, Reason, Result, refused};
use crate::kv::Keys;
use crate::kv::feed::{Change, Detail, Effect, Read, Stop};
use crate::limits::check_size;
use crate::proto::v1::{Event, WatchResponse};
use crate::runtime::injected;
use crate::supervisor::Supervisor;
use crate::types::PartitionId;

/// How often an idle watcher gets its position. Without it, the position would become too old to resume from.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Positions are sent at multiples of this time, so that a connection writes those of many watchers together.
const PROGRESS_STEP: Duration = Duration::from_millis(500);

/// A watch ends if a leader has not responded for this long, which is enough for an election. With the progress interval,
/// this is less than [`WATCH_SILENCE_MAX`](crate::limits::WATCH_SILENCE_MAX).
const CONTACT_TIMEOUT: Duration = Duration::from_millis(4500);

/// A part that takes longer at the start is left to the reads in turn, which know how to wait.
const TOGETHER_TIME_MAX: Duration = Duration::from_millis(500);

/// The memory that a watcher needs for each partition, in bytes.
const PARTITION_BYTES: usize = 512;

fn no_contact(partition: PartitionId, cause: Option<&Error>) -> Error {
    let cause = cause.map_or("its leader does not respond", |error| &error.message);
    refused(format!("the watch has lost contact with partition {partition}: {cause}"))
}

/// Returns the memory that an event needs, which is more than its encoded size.
pub fn event_bytes(event: &Event) -> usize {
    size_of::<Event>()
        + event.record.as_ref().map_or(0, |record| record.key.len() + record.value.len() + record.etag.len())
}

/// One watch.
#[derive(Debug)]
pub struct Watcher {
    watches: Arc<Watches>,
    scope: Scope,
    options: WatchOptions,
    phase: Phase,
    /// Whether nothing has been read yet.
    is_new: bool,
    position: Position,
    /// The size of the position with which the watch has resumed.
    position_bytes: usize,
    /// One for each part of the position, in the same order.
    sources: Vec<Source>,
    /// The index of the part that was read last. They take turns, so that a busy one can't starve the others.
    last: usize,
    /// Notified when a tail has something to read.
    wake: Arc<Notify>,
    /// Limits the concurrent reads from leaders for all watchers of a user.
    permits: Arc<Semaphore>,
    call: Call,
    contact_checked_at: Instant,
}

/// What the client knows about its copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The copy can't be continued, so the next response has to reset it.
    Lost,
    /// The copy may lack writes from before the start of the watch, or before its last reset.
    CatchingUp,
    /// The client has received `synced`.
    Synced,
}

/// Where the changes of one partition come from.
#[derive(Debug)]
struct Source {
    subscription: Subscription,
    /// Whether the leader has confirmed the copy as current, since the start or the last reset. A tail can't do that, because
    /// it may itself be behind.
    is_confirmed: bool,
}

/// What the watchers on this node share.
#[derive(Debug)]
pub struct Watches {
    pub(super) supervisor: Arc<Supervisor>,
    pub(super) leaders: Arc<Leaders>,
    pub(super) feeds: Arc<Feeds>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) tails: Tails,
    /// How many bytes of changes a tail keeps.
    pub(super) kept_bytes: usize,
}

impl Watches {
    /// Starts a watch of keys that have been [checked](Keys::check). Each read from a leader takes a permit of `permits`.
    pub fn watch(
        self: &Arc<Self>,
        keys: &Keys,
        mut options: WatchOptions,
        permits: Arc<Semaphore>,
        call: Call,
    ) -> Result<Watcher> {
        drop(self.leaders.enter()?);
        // Slices of the request would keep its buffer allocated.
        let keys =
            Keys { start: Bytes::copy_from_slice(&keys.start), end: Bytes::copy_from_slice(&keys.end) };
        let given = std::mem::take(&mut options.position);
        let cluster = self.leaders.view.require_cluster()?;
        let scope = Scope::new(&cluster.state.cluster_id, keys, options.changes_only);
        let resumed = if given.is_empty() { None } else { Position::decode(&given, &scope)? };
        let phase = if resumed.is_some() || given.is_empty() { Phase::CatchingUp } else { Phase::Lost };
        let position = resumed.unwrap_or_else(|| Position::start(&cluster, &scope));
        // The position can come from a node that already knows of a split.
        if let Some(unknown) =
            position.parts.iter().find(|part| !cluster.state.partitions.contains_key(&part.partition))
        {
            return Err(no_contact(unknown.partition, None));
        }
        self.metrics.watchers.inc();
        let mut watcher = Watcher {
            watches: self.clone(),
            scope,
            options,
            phase,
            is_new: true,
            position,
            position_bytes: given.len(),
            sources: Vec::new(),
            last: 0,
            wake: Arc::default(),
            permits,
            call,
            contact_checked_at: Instant::now(),
        };
        watcher.subscribe()?;
        Ok(watcher)
    }
}

impl Watcher {
    /// Returns the memory that depends on the keys, in bytes.
    pub fn bytes(&self) -> usize {
        self.sources.len() * PARTITION_BYTES
            + self.position_bytes
            + self.scope.keys.start.len()
            + self.scope.keys.end.len()
    }

    /// Waits for the next response. It contains whole revisions, and can exceed the size of a message.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        if std::mem::take(&mut self.is_new) && self.phase == Phase::CatchingUp {
            // The future is boxed, because each idle watcher would otherwise need memory for it.
            let changes = Box::pin(self.start_together()).await;
            if !changes.is_empty() || self.has_caught_up() {
                return self.respond(changes);
            }
        }
        let progress_at = self.next_progress_time();
        // The number of consecutive partitions whose tails had nothing to report.
        let mut idle_count = 0;
        loop {
            if self.phase == Phase::Lost {
                return self.reset();
            }
            self.last = (self.last + 1) % self.sources.len();
            let mut changes = match self.read_tail(self.last) {
                Some(changes) => {
                    idle_count += 1;
                    changes
                }
                None => {
                    idle_count = 0;
                    // The future is boxed, because each idle watcher would otherwise need memory for it.
                    match Box::pin(self.read_leader(self.last)).await? {
                        Some(changes) => changes,
                        None => {
                            self.phase = Phase::Lost;
                            continue;
                        }
                    }
                }
            };
            self.omit_touches(&mut changes);
            let is_idle = idle_count == self.sources.len();
            // Progress waits for a whole round of the tails, so that it includes all partitions. It does not wait for reads
            // from leaders (after which the count is 0), which can go on for a long time without an event.
            let is_progress_due = (is_idle || idle_count == 0) && Instant::now() >= progress_at;
            if !changes.is_empty() || is_progress_due || self.has_caught_up() {
                return self.respond(changes);
            }
            if is_idle {
                // After a timeout, the next round reports the progress.
                let _ = timeout_at(progress_at, self.wake.notified()).await;
                idle_count = 0;
            }
        }
    }

    fn omit_touches(&self, changes: &mut Vec<Change>) {
        if !self.options.touches {
            changes.retain(|change| !matches!(change.effect, Effect::Touch(_)));
        }
    }

    /// Confirms the first parts concurrently, and returns their changes. It stops at a part that needs more than one read, or once
    /// the changes fill a response. The rest is read in turn.
    async fn start_together(&mut self) -> Vec<Change> {
        if self.sources.len() == 1 {
            return Vec::new();
        }
        let deadline = Instant::now() + TOGETHER_TIME_MAX;
        let (mut batches, mut bytes) = (Vec::new(), 0);
        let reads = stream::iter(0..self.sources.len()).map(|index| self.ask_leader(index, deadline));
        let mut reads = reads.buffered(WATCH_PERMITS);
        while bytes < self.watches.kept_bytes
            && let Some(Ok(Read::Batch(batch))) = reads.next().await
            && batch.stop == Stop::Current
            && batch.page.as_ref().is_none_or(|page| page.next_key.is_none())
        {
            let records = batch.page.iter().flat_map(|page| &page.records);
            bytes += batch.changes.iter().chain(records).map(Change::bytes).sum::<usize>();
            batches.push(batch);
        }
        drop(reads);
        let mut changes = Vec::new();
        for (index, batch) in batches.into_iter().enumerate() {
            self.sources[index].is_confirmed = self.position.advance(index, &batch, &self.scope);
            changes.extend(batch.into_changes());
            changes.extend(self.follow_tail(index).unwrap_or_default());
        }
        self.omit_touches(&mut changes);
        changes
    }

    fn next_progress_time(&self) -> Instant {
        let origin = self.watches.tails.created_at;
        let steps = origin.elapsed().div_duration_f64(PROGRESS_STEP) as u32;
        origin + PROGRESS_STEP * steps + PROGRESS_INTERVAL
    }

    /// Starts again with the current partitions, and returns the response that says so.
    fn reset(&mut self) -> Result<WatchResponse> {
        let cluster = self.watches.leaders.view.require_cluster()?;
        self.position = Position::start(&cluster, &self.scope);
        self.phase = Phase::CatchingUp;
        self.subscribe()?;
        for source in &mut self.sources {
            source.is_confirmed = false;
        }
        self.watches.metrics.resets.inc();
        Ok(WatchResponse { reset: true, ..self.respond(Vec::new())? })
    }

    /// Makes the sources match the parts of the position, which change with a split or a reset.
    fn subscribe(&mut self) -> Result<()> {
        check_size(
            "the keys have no common tag, and are in",
            self.position.parts.len(),
            TAILS_MAX,
            "partitions",
        )?;
        let pairs = self.sources.iter().zip(&self.position.parts);
        let kept =
            pairs.take_while(|(source, part)| source.subscription.partition() == part.partition).count();
        self.sources.truncate(kept);
        for part in &self.position.parts[kept..] {
            let keys = self.scope.keys.clone();
            let subscription = Subscription::new(
                &self.watches,
                part.partition,
                keys,
                self.wake.clone(),
                self.call.user.client(),
            )?;
            self.sources.push(Source { subscription, is_confirmed: false });
        }
        Ok(())
    }

    /// Returns whether the next response has to say `synced`.
    fn has_caught_up(&self) -> bool {
        let needed = if injected!(SyncedEarly) { &self.sources[..1] } else { &self.sources[..] };
        self.phase == Phase::CatchingUp && needed.iter().all(|source| source.is_confirmed)
    }

    /// Returns the next changes of a part, or `None` if it has to be read from its leader. There are no changes if the tail
    /// has nothing new, or if it is not yet the part's turn to be copied.
    fn read_tail(&mut self, index: usize) -> Option<Vec<Change>> {
        if self.sources[index].is_confirmed {
            self.follow_tail(index)
        } else if self.position.must_wait(index) {
            Some(Vec::new())
        } else {
            None
        }
    }

    /// Returns the next changes and records of a part, or `None` if the leader has lost some.
    async fn read_leader(&mut self, index: usize) -> Result<Option<Vec<Change>>> {
        self.check_contact()?;
        let deadline = Instant::now() + CONTACT_TIMEOUT;
        let mut changes = self.follow_tail(index).unwrap_or_default();
        let batch = loop {
            match self.ask_leader(index, deadline).await? {
                Read::Batch(batch) => break batch,
                Read::Gap { revision } => match self.bridge_gap(index, revision, deadline).await {
                    Some(bridged) => changes.extend(bridged),
                    None => return Ok(None),
                },
            }
        };
        if self.position.advance(index, &batch, &self.scope) {
            self.sources[index].is_confirmed = true;
        }
        self.subscribe()?;
        changes.extend(batch.into_changes());
        // From this read on, the tail remembers for how long the keys stay unchanged.
        changes.extend(self.follow_tail(index).unwrap_or_default());
        Ok(Some(changes))
    }

    fn follow_tail(&mut self, index: usize) -> Option<Vec<Change>> {
        self.sources[index].subscription.read(&mut self.position.parts[index])
    }

    /// Follows the tail up to the end of a gap in the leader's feed, and returns the changes. A quiet tail advances only once a
    /// second. Returns `None` if it lacks the changes, too.
    async fn bridge_gap(&mut self, index: usize, end: u64, deadline: Instant) -> Option<Vec<Change>> {
        let revision = |watcher: &Watcher| watcher.position.parts[index].cursor.revision();
        if revision(self)? >= end {
            return None;
        }
        let mut changes = self.follow_tail(index)?;
        while revision(self)? < end {
            // Leave time to ask the leader again.
            if Instant::now() + CONTACT_TIMEOUT / 4 >= deadline {
                return None;
            }
            sleep(PAUSE).await;
            changes.extend(self.follow_tail(index)?);
        }
        Some(changes)
    }

    /// Repeats the next request of a part until its leader responds.
    async fn ask_leader(&self, index: usize, deadline: Instant) -> Result<Read> {
        let detail = if self.options.keys_only { Detail::Keys } else { Detail::Events };
        let partition = self.position.parts[index].partition;
        let mut cause = None;
        while Instant::now() < deadline {
            // Calls to an unreachable leader would occupy the permits that watchers of other partitions need.
            cause = self.sources[index].subscription.failure();
            if cause.is_none() && !self.sources[index].subscription.is_covered() {
                // The tail has to start before the copy, or it could not continue it.
                let _ = timeout_at(Instant::now() + PAUSE, self.wake.notified()).await;
                continue;
            }
            if cause.is_none() {
                let Ok(_turn) = timeout_at(deadline, self.permits.acquire()).await else {
                    cause = Some(Error::new(Reason::Overloaded, "too many watches are catching up"));
                    break;
                };
                let request = self.position.request(index, &self.scope, detail);
                match timeout_at(deadline, self.watches.feeds.read_feed(request, &self.call)).await {
                    Ok(Ok(response)) => return Ok(response.read),
                    Ok(Err(error)) => cause = Some(error),
                    Err(_) => break,
                }
            }
            sleep(PAUSE).await;
        }
        Err(no_contact(partition, cause.as_ref()))
    }

    /// Fails if a partition may have changes that don't arrive, or if the node is stopping.
    fn check_contact(&mut self) -> Result<()> {
        // The check locks each tail, which is too much for each response of a busy watch.
        if self.contact_checked_at.elapsed() < PAUSE {
            return Ok(());
        }
        self.contact_checked_at = Instant::now();
        drop(self.watches.leaders.enter()?);
        let mut confirmed = self.sources.iter().filter(|source| source.is_confirmed);
        confirmed.try_for_each(|source| source.subscription.check_contact(&self.scope.keys))
    }

    fn respond(&mut self, changes: Vec<Change>) -> Result<WatchResponse> {
        self.check_contact()?;
        let mut events: Vec<Event> = changes.into_iter().map(Event::from).collect();
        // Tails and pages have values for everyone.
        if self.options.keys_only {
            for record in events.iter_mut().flat_map(|event| &mut event.record) {
                record.value = Bytes::new();
            }
        }
        self.watches.metrics.events.inc_by(events.len() as u64);
        let synced = self.has_caught_up();
        if synced {
            self.phase = Phase::Synced;
        }
        let position = self.position.encode(&self.scope);
        Ok(WatchResponse { events, synced, position, ..WatchResponse::default() })
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.watches.metrics.watchers.dec();
    }
}
