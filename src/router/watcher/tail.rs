//! A tail follows the feed of one partition for all watchers on this node, with one waiting call to the leader. It puts the
//! changes into a [`Fanout`].
//!
//! A tail never has to be complete. If it loses changes, falls behind, or its partition gets a new range, it skips to the
//! leader's newest revision, and each watcher reads the skipped changes for itself.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

use super::fanout::{Fanout, Head};
use super::position::Part;
use super::{CONTACT_TIMEOUT, no_contact};
use crate::budget::Call;
use crate::error::{Error, Reason, Result};
use crate::fair_limit::{FairLimit, Holder, Reservation};
use crate::kv::Keys;
use crate::kv::feed::{Change, Cursor, Detail, Query, Read, Stop};
use crate::kv::txn::locked_error;
use crate::limits::STREAMS_PER_CONNECTION_MAX;
use crate::request::{FeedRequest, FeedResponse, Span};
use crate::router::feed::CALL_TIMEOUT;
use crate::router::retry::PAUSE;
use crate::router::watcher::Watches;
use crate::types::PartitionId;

/// Maximum number of tails that a user starts. Each occupies a stream to a leader, and the node's other requests need streams, too.
pub(crate) const TAILS_MAX: usize = STREAMS_PER_CONNECTION_MAX as usize / 2;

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
    limit: Arc<FairLimit>,
    cancellations: Semaphore,
    pub(super) created_at: Instant,
}

impl Default for Tails {
    fn default() -> Tails {
        Tails {
            by_partition: Mutex::default(),
            // A single user gets three quarters.
            limit: FairLimit::new(TAILS_MAX * 4 / 3),
            cancellations: Semaphore::new(CANCELLED_MAX),
            created_at: Instant::now(),
        }
    }
}

#[derive(Debug)]
struct Tail {
    partition: PartitionId,
    fanout: Mutex<Fanout>,
    contact: Mutex<Contact>,
    /// Notified for each new subscriber.
    subscribed: Notify,
    /// The tail counts for the user who has started it.
    _reservation: Reservation,
}

#[derive(Debug)]
struct Contact {
    /// When the leader last responded.
    responded_at: Instant,
    /// The last error since then.
    failure: Option<Error>,
    /// From the last response.
    blocked: Vec<(Keys, PartitionId)>,
}

impl Contact {
    fn now(blocked: Vec<(Keys, PartitionId)>) -> Contact {
        Contact { responded_at: Instant::now(), failure: None, blocked }
    }
}

/// How a tail relates to its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lag {
    /// The tail has no revision to continue from: it is new, or the partition has left its generation.
    Unknown,
    /// The last response had all changes.
    Current,
    /// All responses since this time were full.
    Behind(Instant),
}

/// How a tail makes its next call.
#[derive(Debug)]
enum NextCall<'a> {
    /// The leader waits for a change. A new watcher cancels the call, because the request lacks its keys.
    Waiting,
    /// The leader responds immediately, which soon shows whether there is contact.
    Immediate,
    /// Like `Immediate`, after a cancellation. New watchers can't cancel this call, so they can't starve the others. The
    /// permit is kept until the response shows that the leader has seen the cancellation.
    Replacement { _permit: Option<SemaphorePermit<'a>> },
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
        watches: &Arc<Watches>,
        partition: PartitionId,
        keys: Keys,
        wake: Arc<Notify>,
        user: Holder,
    ) -> Result<Subscription> {
        let mut tails = watches.tails.by_partition.lock();
        let tail = match tails.entry(partition) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let _reservation = watches.tails.limit.reserve(user, 1).ok_or_else(too_many_tails)?;
                let contact = Mutex::new(Contact::now(Vec::new()));
                let subscribed = Notify::new();
                let tail =
                    Arc::new(Tail { partition, fanout: Mutex::default(), contact, subscribed, _reservation });
                watches.supervisor.spawn(tail.clone().run(watches.clone()));
                entry.insert(tail)
            }
        };
        let id = tail.fanout.lock().subscribe(keys, wake);
        tail.subscribed.notify_one();
        Ok(Subscription { tail: tail.clone(), id })
    }

    pub fn partition(&self) -> PartitionId {
        self.tail.partition
    }

    /// Returns the changes after the position, and advances it. Returns `None` if only the leader has them.
    pub fn read(&self, part: &mut Part) -> Option<Vec<Change>> {
        let (revision, next_key) = match &mut part.cursor {
            Cursor::Start => return None,
            Cursor::Copying { revision, next_key } => (revision, Some(&*next_key)),
            Cursor::Following { revision } => (revision, None),
        };
        let mut changes = self.tail.fanout.lock().read(self.id, part.generation, revision)?;
        // Later pages include the other changes.
        changes.retain(|change| next_key.is_none_or(|next_key| change.key < next_key));
        Some(changes)
    }

    /// Returns whether the tail will have all later changes of the keys.
    pub fn is_covered(&self) -> bool {
        self.tail.fanout.lock().covers(self.id)
    }

    /// Returns the error of the last call to the leader, if it failed.
    pub fn failure(&self) -> Option<Error> {
        self.tail.contact.lock().failure.clone()
    }

    /// Fails if the tail may be missing changes of these keys.
    pub fn check_contact(&self, keys: &Keys) -> Result<()> {
        let contact = self.tail.contact.lock();
        if contact.responded_at.elapsed() >= CONTACT_TIMEOUT {
            return Err(no_contact(self.tail.partition, contact.failure.as_ref()));
        }
        match contact.blocked.iter().find(|(blocked, _)| blocked.overlaps(keys)) {
            Some((_, home)) => Err(locked_error(format!(
                "the watch may lack a change: a key is locked by a transaction that waits for partition {home}"
            ))),
            None => Ok(()),
        }
    }
}

fn too_many_tails() -> Error {
    let message = format!(
        "the watches of a user can span up to {TAILS_MAX} partitions on a node, and fewer beside other users; \
         watch only a few keys or tags, end other watches, or use another node"
    );
    Error::new(Reason::Overloaded, message)
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.tail.fanout.lock().unsubscribe(self.id);
    }
}

impl Tail {
    async fn run(self: Arc<Self>, watches: Arc<Watches>) {
        let mut tidied_at = Instant::now();
        let mut lag = Lag::Unknown;
        let mut call = NextCall::Immediate;
        loop {
            if tidied_at.elapsed() >= TIDY_INTERVAL {
                tidied_at = Instant::now();
                if self.end_if_unused(&watches.tails) {
                    return;
                }
                self.fanout.lock().tighten_cover();
            }
            let is_waiting = matches!(call, NextCall::Waiting);
            let request = self.next_request(lag, is_waiting);
            let span = request.span.clone();
            let own = Call::internal(Instant::now() + CALL_TIMEOUT);
            let result = tokio::select! {
                biased;
                result = watches.feeds.read_feed(request, &own) => result,
                permit = self.wait_to_cancel(&watches.tails), if is_waiting => {
                    call = NextCall::Replacement { _permit: permit };
                    continue;
                }
            };
            match result {
                Ok(response) => {
                    call = NextCall::Waiting;
                    lag = lag.after(&span, &response, Instant::now());
                    if lag != Lag::Unknown {
                        self.receive(&span, response, watches.kept_bytes);
                    }
                    // Let the watchers read these changes before the next ones displace them.
                    if matches!(lag, Lag::Behind(_)) {
                        tokio::task::yield_now().await;
                    }
                }
                Err(error) => {
                    call = NextCall::Immediate;
                    self.contact.lock().failure = Some(error);
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Removes this tail if it has no subscribers. The lock of the tails keeps new ones out meanwhile.
    fn end_if_unused(&self, tails: &Tails) -> bool {
        let mut by_partition = tails.by_partition.lock();
        let is_unused = self.fanout.lock().is_empty();
        if is_unused {
            by_partition.remove(&self.partition);
        }
        is_unused
    }

    fn next_request(&self, lag: Lag, wait: bool) -> FeedRequest {
        let mut fanout = self.fanout.lock();
        fanout.extend_cover();
        let partition = self.partition;
        let detail = Detail::Events;
        match fanout.head() {
            Some(head) if !lag.must_skip(Instant::now()) => {
                let query = Query::Changes { ranges: fanout.ranges().to_vec(), after: head.revision, wait };
                FeedRequest {
                    partition,
                    span: Span::Generation(head.generation),
                    detail,
                    query,
                    awaits_locks: false,
                }
            }
            _ => FeedRequest {
                partition,
                span: Span::Current,
                detail,
                query: Query::Revision,
                awaits_locks: false,
            },
        }
    }

    /// Waits until the request in flight lacks the keys of a subscriber, and this node may cancel another call.
    async fn wait_to_cancel<'a>(&self, tails: &'a Tails) -> Option<SemaphorePermit<'a>> {
        while !self.fanout.lock().has_uncovered() {
            self.subscribed.notified().await;
        }
        tails.cancellations.acquire().await.ok()
    }

    /// Passes the response to a request for `span` on to the watchers.
    fn receive(&self, span: &Span, response: FeedResponse, kept_bytes: usize) {
        *self.contact.lock() = Contact::now(response.blocked);
        let head = |revision| Head { generation: response.generation, revision };
        let mut fanout = self.fanout.lock();
        match response.read {
            Read::Batch(batch) if *span == Span::Current => fanout.skip_to(head(batch.revision)),
            Read::Batch(batch) => fanout.add(head(batch.revision), batch.changes, kept_bytes),
            Read::Gap { revision } => fanout.skip_to(head(revision)),
        }
    }
}

impl Lag {
    fn must_skip(self, now: Instant) -> bool {
        match self {
            Lag::Unknown => true,
            Lag::Current => false,
            Lag::Behind(since) => now - since >= BACKLOG_TIME_MAX,
        }
    }

    /// Returns the lag after the response to a request for `span`.
    fn after(self, span: &Span, response: &FeedResponse, now: Instant) -> Lag {
        if span.generation().is_some_and(|generation| generation != response.generation) {
            return Lag::Unknown;
        }
        match &response.read {
            Read::Batch(batch) => match (batch.stop, self) {
                (Stop::Current, _) => Lag::Current,
                (Stop::Full, Lag::Behind(since)) => Lag::Behind(since),
                (Stop::Full, _) => Lag::Behind(now),
                (Stop::Split(_) | Stop::HandedOver, _) => Lag::Unknown,
            },
            // A request for only the revision has no changes to lose, so its generation has ended during the call.
            Read::Gap { .. } if *span == Span::Current => Lag::Unknown,
            Read::Gap { .. } => Lag::Current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::feed::{Batch, Child};

    #[test]
    fn a_tail_starts_again_when_its_generation_ends() {
        let earlier = Instant::now();
        let now = earlier + PAUSE;
        let batch = |stop| Read::Batch(Batch { stop, ..Batch::empty(9) });
        let gap = || Read::Gap { revision: 9 };
        let split = Stop::Split(Child { partition: PartitionId(1), first_hash: 1 << 63 });
        // The partition has the generation 2.
        for (lag, span, read, expected) in [
            (Lag::Unknown, Span::Current, batch(Stop::Current), Lag::Current),
            (Lag::Unknown, Span::Current, batch(split), Lag::Unknown),
            (Lag::Unknown, Span::Current, gap(), Lag::Unknown),
            (Lag::Current, Span::Generation(1), batch(Stop::Current), Lag::Unknown),
            (Lag::Current, Span::Generation(1), gap(), Lag::Unknown),
            (Lag::Current, Span::Generation(2), gap(), Lag::Current),
            (Lag::Current, Span::Generation(2), batch(Stop::Full), Lag::Behind(now)),
            (Lag::Behind(earlier), Span::Generation(2), batch(Stop::Full), Lag::Behind(earlier)),
            (Lag::Behind(earlier), Span::Generation(2), batch(Stop::Current), Lag::Current),
        ] {
            let response = FeedResponse { read, generation: 2, time: 0, blocked: Vec::new() };
            assert_eq!(lag.after(&span, &response, now), expected, "{lag:?} {span:?} {response:?}");
        }
    }

    #[test]
    fn a_tail_skips_only_a_lasting_backlog() {
        let since = Instant::now();
        assert!(!Lag::Behind(since).must_skip(since + BACKLOG_TIME_MAX / 2));
        assert!(Lag::Behind(since).must_skip(since + BACKLOG_TIME_MAX));
        assert!(!Lag::Current.must_skip(since + BACKLOG_TIME_MAX));
    }
}
