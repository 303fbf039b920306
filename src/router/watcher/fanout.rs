//! Passes the changes of one partition to the watchers on this node. There is no queue for each watcher: all of them read
//! from one short buffer, and one that falls behind it asks the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;

use super::cover::{BOUND_BYTES_MAX, Cover};
use crate::access::range_prefix;
use crate::kv::Keys;
use crate::kv::feed::{Change, Read};
use crate::runtime::injected;

#[derive(Debug, Default)]
pub(super) struct Fanout {
    /// The revision up to which the changes in `cover` have arrived, or `None` before the first response.
    pub head: Option<u64>,
    /// The generation of the partition at `head`.
    pub generation: Option<u64>,
    pub cover: Cover,
    /// The changes after `floor`.
    recent: VecDeque<Change>,
    recent_bytes: usize,
    floor: u64,
    subscribers: BTreeMap<u64, Subscriber>,
    next_id: u64,
    /// The subscribers that wait for a request that covers their keys.
    uncovered: BTreeSet<u64>,
    /// The subscribers that have read everything, by the common prefix of their keys. Only they cost time for each change.
    parked: BTreeMap<Bytes, BTreeSet<u64>>,
    prefix_lengths: BTreeSet<usize>,
    /// Whether a subscriber has left since the cover was built.
    is_cover_loose: bool,
}

#[derive(Debug)]
struct Subscriber {
    keys: Keys,
    wake: Arc<Notify>,
    /// All its changes after this revision are requested. `None` while it is uncovered.
    since: Option<u64>,
    /// It has no unread changes up to this revision. `None` if it has none at all.
    unread_after: Option<u64>,
}

impl Subscriber {
    fn prefix(&self) -> Bytes {
        let Keys { start, .. } = &self.keys;
        start.slice(..range_prefix(Some(start), self.keys.upper()).len().min(BOUND_BYTES_MAX))
    }

    fn wake(&mut self, unread_after: u64) {
        self.unread_after.get_or_insert(unread_after);
        if !injected!(LostWakeUp) {
            self.wake.notify_one();
        }
    }
}

impl Fanout {
    pub fn is_empty(&self) -> bool {
        self.subscribers.is_empty()
    }

    pub fn has_uncovered(&self) -> bool {
        !self.uncovered.is_empty()
    }

    pub fn subscribe(&mut self, keys: Keys, wake: Arc<Notify>) -> u64 {
        self.next_id += 1;
        let since = self.head.filter(|_| self.cover.contains(&keys));
        if since.is_none() {
            self.uncovered.insert(self.next_id);
        }
        self.subscribers.insert(self.next_id, Subscriber { keys, wake, since, unread_after: since });
        self.next_id
    }

    pub fn unsubscribe(&mut self, id: u64) {
        self.is_cover_loose = true;
        self.uncovered.remove(&id);
        let Some(prefix) = self.subscribers.remove(&id).map(|it| it.prefix()) else { return };
        if let Some(ids) = self.parked.get_mut(&prefix) {
            ids.remove(&id);
            if ids.is_empty() {
                self.parked.remove(&prefix);
            }
        }
    }

    /// Adds new subscribers to the cover, and removes former ones if `tighten` is set. Call this only between requests.
    pub fn update_cover(&mut self, tighten: bool) {
        let Some(head) = self.head else { return };
        if tighten && take(&mut self.is_cover_loose) {
            self.cover = Cover::default();
            self.subscribers.values().for_each(|subscriber| self.cover.add(&subscriber.keys));
            self.prefix_lengths = self.parked.keys().map(Bytes::len).collect();
        }
        for id in take(&mut self.uncovered) {
            let subscriber = self.subscribers.get_mut(&id).expect("`unsubscribe` removes the id");
            self.cover.add(&subscriber.keys);
            subscriber.since = Some(head);
            subscriber.wake(head);
        }
    }

    /// Adds the response to a request for the changes after `head`. Keeps up to `kept_bytes` of earlier ones.
    pub fn add(&mut self, generation: u64, read: Read, kept_bytes: usize) {
        let (revision, changes) = match read {
            Read::Batch(batch) => (batch.revision, Some(batch.changes)),
            Read::Gap { revision } => (revision, None),
        };
        self.generation = Some(generation);
        let before = self.head.replace(revision).unwrap_or(revision);
        let kept_bytes = if changes.as_ref().is_none_or(Vec::is_empty) { 0 } else { kept_bytes };
        while self.recent_bytes > kept_bytes
            && let Some(event) = self.recent.pop_front()
        {
            (self.floor, self.recent_bytes) = (event.revision, self.recent_bytes - event.bytes());
        }
        self.recent.shrink_to(4 * self.recent.len());
        if changes.is_none() {
            // The lost changes may only concern some subscribers, so each has to ask for itself.
            self.floor = revision;
            self.subscribers.values_mut().for_each(|subscriber| subscriber.wake(before));
        }
        for event in changes.into_iter().flatten() {
            let key = &event.key;
            for length in self.prefix_lengths.range(..=key.len()) {
                let Some(ids) = self.parked.get_mut(&key[..*length]) else { continue };
                ids.retain(|id| {
                    let concerned = self.subscribers.get_mut(id).filter(|it| it.keys.contains(key));
                    concerned.map(|it| it.wake(before)).is_none()
                });
            }
            self.recent_bytes += event.bytes();
            self.recent.push_back(event);
        }
    }

    /// Returns the changes of a subscriber after `revision`, and advances it. Returns `None` if only the leader has them.
    pub fn read(&mut self, id: u64, revision: &mut u64) -> Option<Vec<Change>> {
        let subscriber = self.subscribers.get_mut(&id)?;
        let (Some(since), Some(head)) = (subscriber.since, self.head) else { return Some(Vec::new()) };
        if *revision < since {
            return None;
        }
        let mut events = Vec::new();
        if let Some(unread_after) = subscriber.unread_after {
            *revision = unread_after.max(*revision);
            if *revision < self.floor {
                return None;
            }
            let unread =
                self.recent.range(self.recent.partition_point(|event| event.revision <= *revision)..);
            events.extend(unread.filter(|event| subscriber.keys.contains(&event.key)).cloned());
            subscriber.unread_after = None;
            let prefix = subscriber.prefix();
            self.prefix_lengths.insert(prefix.len());
            self.parked.entry(prefix).or_default().insert(id);
        }
        *revision = head.max(*revision);
        Some(events)
    }
}
