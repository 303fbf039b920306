//! Follows some keys in all their partitions. A watcher that is behind reads from the leaders, and one that is current
//! reads from the tails that it shares with the others. It only reads when its client is ready for the result.

mod cover;
mod fanout;
mod position;
mod tail;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rushkv_protocol::WatchOptions;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

use position::{Position, Scope};
pub(super) use tail::Tails;
use tail::{Subscription, TAILS_MAX};

use super::{PAUSE, Router};
use crate::error::{Error, Reason, Result};
use crate::kv::Keys;
use crate::kv::feed::{Change, Detail, Effect, Read};
use crate::limits::check_size;
use crate::proto::v1::{Event, WatchResponse};
use crate::runtime::injected;
use crate::types::PartitionId;

/// How often an idle watcher gets its position. Without it, the position would become too old to resume from.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Positions are sent at multiples of this time, so that a connection writes those of many watchers together.
const PROGRESS_STEP: Duration = Duration::from_millis(500);

/// A watch ends if a leader has not responded for this long, which is enough for an election. With the progress interval,
/// this is less than [`WATCH_SILENCE_MAX`](crate::limits::WATCH_SILENCE_MAX).
const CONTACT_TIMEOUT: Duration = Duration::from_millis(4500);

/// The memory that a watcher needs for each partition, in bytes.
const PARTITION_BYTES: usize = 512;

fn no_contact(partition: PartitionId, cause: Option<&Error>) -> Error {
    let cause = cause.map_or("its leader does not respond", |error| &error.message);
    Error::new(Reason::Unavailable, format!("the watch has lost contact with partition {partition}: {cause}"))
}

/// Returns the memory that an event needs, which is more than its encoded size.
pub fn event_bytes(event: &Event) -> usize {
    size_of::<Event>() + event.record.as_ref().map_or(0, |record| record.key.len() + record.value.len())
}

/// One watch.
#[derive(Debug)]
pub struct Watcher {
    router: Arc<Router>,
    scope: Scope,
    position: Position,
    position_bytes: usize,
    options: WatchOptions,
    /// For each partition of the position, whether its leader has confirmed the copy as current since the start or the last
    /// reset, and the subscription.
    partitions: Vec<(bool, Subscription)>,
    wake: Arc<Notify>,
    turns: Arc<Semaphore>,
    /// The partition that was read last. They take turns, so that a busy one can't starve the others.
    last: usize,
    must_reset: bool,
    is_synced: bool,
    contact_checked_at: Instant,
    #[cfg(test)]
    late_events: Vec<Event>,
}

impl Router {
    /// Starts a watch of keys that have been [checked](Keys::check). Each read from a leader takes a permit of `turns`.
    pub fn watch(
        self: &Arc<Self>,
        keys: &Keys,
        mut options: WatchOptions,
        turns: Arc<Semaphore>,
    ) -> Result<Watcher> {
        drop(self.enter()?);
        // Slices of the request would keep its buffer allocated.
        let keys =
            Keys { start: Bytes::copy_from_slice(&keys.start), end: Bytes::copy_from_slice(&keys.end) };
        let cluster = self.replicas.require_cluster()?;
        let (scope, given) = (
            Scope::new(&cluster.state.cluster_id, keys, options.changes_only),
            std::mem::take(&mut options.position),
        );
        let resumed = if given.is_empty() { None } else { Position::decode(&given, &scope)? };
        let must_reset = resumed.is_none() && !given.is_empty();
        let position = resumed.unwrap_or_else(|| Position::start(&cluster, &scope));
        check_size("the keys have no common tag, and are in", position.parts.len(), TAILS_MAX, "partitions")?;
        if let Some(unknown) =
            position.parts.iter().find(|part| !cluster.state.partitions.contains_key(&part.partition))
        {
            return Err(no_contact(unknown.partition, None));
        }
        self.routing_metrics.watchers.inc();
        let mut watcher = Watcher {
            router: self.clone(),
            must_reset,
            position_bytes: given.len(),
            position,
            scope,
            options,
            partitions: Vec::new(),
            wake: Arc::default(),
            turns,
            last: 0,
            is_synced: false,
            contact_checked_at: Instant::now(),
            #[cfg(test)]
            late_events: Vec::new(),
        };
        watcher.subscribe().map(|()| watcher)
    }
}

impl Watcher {
    /// Returns the memory that depends on the keys, in bytes.
    pub fn bytes(&self) -> usize {
        self.partitions.len() * PARTITION_BYTES
            + self.position_bytes
            + self.scope.keys.start.len()
            + self.scope.keys.end.len()
    }

    /// Waits for the next response. It contains whole revisions, and can exceed the size of a message.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        let origin = self.router.tails.created_at;
        let steps = origin.elapsed().div_duration_f64(PROGRESS_STEP) as u32;
        let progress_at = origin + PROGRESS_STEP * steps + PROGRESS_INTERVAL;
        let mut idle_partitions = 0;
        loop {
            if std::mem::take(&mut self.must_reset) {
                (self.position, self.is_synced) =
                    (Position::start(&*self.router.replicas.require_cluster()?, &self.scope), false);
                self.subscribe()?;
                self.partitions.iter_mut().for_each(|(is_current, _)| *is_current = false);
                self.router.routing_metrics.resets.inc();
                return Ok(WatchResponse { reset: true, ..self.respond(Vec::new())? });
            }
            self.last = (self.last + 1) % self.partitions.len();
            let mut events = match self.read_tail(self.last) {
                Some(events) => {
                    idle_partitions += 1;
                    events
                }
                // The future is boxed, because each idle watcher would otherwise need memory for it.
                None => {
                    idle_partitions = 0;
                    Box::pin(self.read_leader(self.last)).await?
                }
            };
            events.retain(|event| self.options.touches || !matches!(event.effect, Effect::Touch(_)));
            // Report progress only after a whole round, so that it includes all partitions.
            let is_idle = idle_partitions == self.partitions.len();
            let is_due = (is_idle || idle_partitions == 0) && Instant::now() >= progress_at;
            if !events.is_empty() || is_due || (!self.is_synced && self.is_current()) {
                return self.respond(events);
            }
            if is_idle {
                let _ = timeout_at(progress_at, self.wake.notified()).await;
                idle_partitions = 0;
            }
        }
    }

    /// Makes the subscriptions match the partitions of the position.
    fn subscribe(&mut self) -> Result<()> {
        let pairs = self.partitions.iter().zip(&self.position.parts);
        let kept =
            pairs.take_while(|((_, subscription), part)| subscription.partition() == part.partition).count();
        self.partitions.truncate(kept);
        for part in &self.position.parts[kept..] {
            self.partitions.push((
                false,
                Subscription::new(&self.router, part.partition, self.scope.keys.clone(), self.wake.clone())?,
            ));
        }
        Ok(())
    }

    fn is_current(&self) -> bool {
        let needed = if injected!(SyncedEarly) { 1 } else { self.partitions.len() };
        self.partitions[..needed].iter().all(|(is_current, _)| *is_current)
    }

    /// Returns `None` if the partition has to be read from its leader.
    fn read_tail(&mut self, at: usize) -> Option<Vec<Change>> {
        match &self.partitions[at] {
            (true, subscription) => subscription.read(&mut self.position.parts[at]),
            (false, _) => self.position.must_wait(at).then(Vec::new),
        }
    }

    async fn read_leader(&mut self, at: usize) -> Result<Vec<Change>> {
        self.check_contact()?;
        let Read::Batch(batch) = self.ask_leader(at).await? else {
            self.must_reset = true;
            return Ok(Vec::new());
        };
        self.partitions[at].0 |= self.position.advance(at, &batch, &self.scope);
        self.subscribe()?;
        Ok(batch.into_changes())
    }

    async fn ask_leader(&self, at: usize) -> Result<Read> {
        let (deadline, mut cause) = (Instant::now() + CONTACT_TIMEOUT, None);
        while Instant::now() < deadline {
            let attempt = async {
                // Calls to an unreachable leader would occupy the turns that watchers of other partitions need.
                self.partitions[at].1.failure().map_or(Ok(()), Err)?;
                cause = Some(Error::new(Reason::Overloaded, "too many watches are catching up"));
                let _turn = self.turns.acquire().await;
                cause = None;
                let detail = if self.options.keys_only { Detail::Keys } else { Detail::Events };
                self.router.read_feed(self.position.request(at, &self.scope, detail)).await
            };
            match timeout_at(deadline, attempt).await {
                Ok(Ok(response)) => return Ok(response.read),
                Ok(Err(error)) => cause = Some(error),
                Err(_) => break,
            }
            sleep(PAUSE).await;
        }
        Err(no_contact(self.position.parts[at].partition, cause.as_ref()))
    }

    /// Fails if a partition may have changes that don't arrive.
    fn check_contact(&mut self) -> Result<()> {
        if self.contact_checked_at.elapsed() < PAUSE {
            return Ok(());
        }
        self.contact_checked_at = Instant::now();
        drop(self.router.enter()?);
        self.partitions
            .iter()
            .filter(|(is_current, _)| *is_current)
            .try_for_each(|(_, it)| it.check_contact())
    }

    fn respond(&mut self, events: Vec<Change>) -> Result<WatchResponse> {
        self.check_contact()?;
        let mut events: Vec<Event> = events.into_iter().map(Event::from).collect();
        #[cfg(test)]
        if self.is_synced && injected!(PositionBeforeEvents) {
            std::mem::swap(&mut events, &mut self.late_events);
        }
        if self.options.keys_only {
            events
                .iter_mut()
                .flat_map(|event| &mut event.record)
                .for_each(|record| record.value = Bytes::new());
        }
        self.router.routing_metrics.events.inc_by(events.len() as u64);
        let synced = !self.is_synced && self.is_current();
        self.is_synced |= synced;
        Ok(WatchResponse {
            events,
            synced,
            position: self.position.encode(&self.scope),
            ..WatchResponse::default()
        })
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.router.routing_metrics.watchers.dec();
    }
}
