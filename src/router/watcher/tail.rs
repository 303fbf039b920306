//! A tail follows the feed of one partition for all watchers on this node, with one waiting call to the leader.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep};

use super::fanout::Fanout;
use super::position::Part;
use super::{CONTACT_TIMEOUT, no_contact};
use crate::error::{Error, Reason, Result};
use crate::kv::Keys;
use crate::kv::feed::{Batch, Change, Cursor, Detail, Query, Read, Stop};
use crate::limits::STREAMS_PER_CONNECTION_MAX;
use crate::request::{FeedRequest, FeedResponse, Span};
use crate::router::{PAUSE, Router};
use crate::types::PartitionId;

/// Maximum number of tails. Each occupies a stream to a leader, and forwarded calls need streams, too.
pub(super) const TAILS_MAX: usize = STREAMS_PER_CONNECTION_MAX as usize / 2;

/// How often a tail forgets the keys of former watchers, and ends if none is left.
const TIDY_INTERVAL: Duration = Duration::from_secs(5);

/// A tail whose responses are all full for this long skips ahead, and each watcher reads the skipped changes from the
/// leader. Otherwise, the watcher of some busy keys would delay all others.
const BACKLOG_TIME_MAX: Duration = Duration::from_millis(500);

/// Maximum number of cancelled calls that other nodes may not have seen yet. They take many more for an attack.
const CANCELLED_MAX: usize = 8;

/// The tails of a node.
#[derive(Debug)]
pub(in crate::router) struct Tails {
    by_partition: Mutex<BTreeMap<PartitionId, Arc<Tail>>>,
    cancellations: Semaphore,
    pub(super) created_at: Instant,
}

impl Default for Tails {
    fn default() -> Tails {
        Tails {
            by_partition: Mutex::default(),
            cancellations: Semaphore::new(CANCELLED_MAX),
            created_at: Instant::now(),
        }
    }
}

#[derive(Debug)]
struct Tail {
    partition: PartitionId,
    fanout: Mutex<Fanout>,
    /// When the leader last responded, and the last error since.
    contact: Mutex<(Instant, Option<Error>)>,
    subscribed: Notify,
}

/// A watcher's place in a tail.
#[derive(Debug)]
pub(super) struct Subscription {
    tail: Arc<Tail>,
    id: u64,
}

impl Subscription {
    /// Subscribes to some keys. `wake` is notified when there is something to read.
    pub fn new(
        router: &Arc<Router>,
        partition: PartitionId,
        keys: Keys,
        wake: Arc<Notify>,
    ) -> Result<Subscription> {
        let mut tails = router.tails.by_partition.lock();
        if tails.len() >= TAILS_MAX && !tails.contains_key(&partition) {
            let message = format!(
                "the watches of a node can span {TAILS_MAX} partitions in total; watch only a few keys or tags, \
                 end other watches, or use another node"
            );
            return Err(Error::new(Reason::Overloaded, message));
        }
        let tail = tails.entry(partition).or_insert_with(|| {
            let contact = Mutex::new((Instant::now(), None));
            let tail =
                Arc::new(Tail { partition, fanout: Mutex::default(), contact, subscribed: Notify::new() });
            router.replicas.spawn(tail.clone().run(router.clone()));
            tail
        });
        let id = tail.fanout.lock().subscribe(keys, wake);
        tail.subscribed.notify_one();
        Ok(Subscription { tail: tail.clone(), id })
    }

    pub fn partition(&self) -> PartitionId {
        self.tail.partition
    }

    /// See [`Fanout::read`]. Only the leader knows how an older generation has ended.
    pub fn read(&self, part: &mut Part) -> Option<Vec<Change>> {
        let mut fanout = self.tail.fanout.lock();
        let Cursor::Following { revision } = &mut part.cursor else { return None };
        match Some(part.generation).cmp(&fanout.generation) {
            Ordering::Less => None,
            Ordering::Equal => fanout.read(self.id, revision),
            Ordering::Greater => Some(Vec::new()),
        }
    }

    /// Returns the error of the last call to the leader, if it failed.
    pub fn failure(&self) -> Option<Error> {
        self.tail.contact.lock().1.clone()
    }

    /// Fails if the tail may be missing changes.
    pub fn check_contact(&self) -> Result<()> {
        let (responded_at, error) = &*self.tail.contact.lock();
        match responded_at.elapsed() < CONTACT_TIMEOUT {
            true => Ok(()),
            false => Err(no_contact(self.tail.partition, error.as_ref())),
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.tail.fanout.lock().unsubscribe(self.id);
    }
}

impl Tail {
    async fn run(self: Arc<Self>, router: Arc<Router>) {
        let mut tidied_at = Instant::now();
        let mut behind_since: Option<Instant> = None;
        let (mut may_wait, mut cancellation, mut is_reassigned) = (false, None, false);
        loop {
            let is_due = tidied_at.elapsed() >= TIDY_INTERVAL;
            if is_due {
                tidied_at = Instant::now();
                let mut tails = router.tails.by_partition.lock();
                if self.fanout.lock().is_empty() {
                    tails.remove(&self.partition);
                    return;
                }
            }
            let skips =
                is_reassigned || behind_since.is_some_and(|since| since.elapsed() >= BACKLOG_TIME_MAX);
            let mut request = self.next_request(is_due, may_wait && !skips);
            if skips {
                request.span = Span::Current;
                request.query = Query::Revision;
            }
            let span = request.span.clone();
            let is_outdated = async {
                while !self.fanout.lock().has_uncovered() {
                    self.subscribed.notified().await;
                }
                router.tails.cancellations.acquire().await.ok()
            };
            // A new watcher can cancel a waiting call, but not the one after it. So new watchers can't starve the others.
            let result = tokio::select! {
                biased;
                result = router.read_feed(request) => result,
                permit = is_outdated, if may_wait => {
                    (may_wait, cancellation) = (false, permit);
                    continue;
                }
            };
            drop(cancellation.take());
            may_wait = result.is_ok();
            match result {
                Ok(response) if has_ended(&span, &response) => is_reassigned = true,
                Ok(FeedResponse { mut read, generation, .. }) => {
                    is_reassigned = false;
                    if skips && let Read::Batch(Batch { revision, .. }) = read {
                        read = Read::Gap { revision };
                    }
                    let is_full = matches!(read, Read::Batch(Batch { stop: Stop::Full, .. }));
                    behind_since = is_full.then(|| behind_since.unwrap_or_else(Instant::now));
                    *self.contact.lock() = (Instant::now(), None);
                    self.fanout.lock().add(generation, read, router.replicas.feed_memory.response_bytes());
                    // Let the watchers read these changes before the next ones displace them.
                    if behind_since.is_some() {
                        tokio::task::yield_now().await;
                    }
                }
                Err(error) => {
                    self.contact.lock().1 = Some(error);
                    sleep(PAUSE).await;
                }
            }
        }
    }

    fn next_request(&self, tighten: bool, wait: bool) -> FeedRequest {
        let mut fanout = self.fanout.lock();
        fanout.update_cover(tighten);
        let changes = |after| Query::Changes { ranges: fanout.cover.0.clone(), after, wait };
        FeedRequest {
            partition: self.partition,
            span: fanout.generation.map_or(Span::Current, Span::Generation),
            detail: Detail::Events,
            query: fanout.head.map_or(Query::Revision, changes),
        }
    }
}

/// Returns whether the partition has left the generation that was read.
fn has_ended(span: &Span, response: &FeedResponse) -> bool {
    match span.generation() {
        Some(generation) => generation != response.generation,
        None => !matches!(response.read, Read::Batch(Batch { stop: Stop::Current, .. })),
    }
}
