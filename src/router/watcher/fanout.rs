//! Passes the changes of one partition to the watchers on this node. There is no queue for each watcher: all of them read
//! from one short buffer, and one that falls behind it asks the leader.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;

use super::cover::{BOUND_BYTES_MAX, Cover};
use crate::access::range_prefix;
use crate::kv::Keys;
use crate::kv::feed::Change;
use crate::runtime::injected;

/// A point in the history of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Head {
    pub generation: u64,
    pub revision: u64,
}

/// The recent changes of a partition, and the watchers that read them.
///
/// Invariant: `recent` has all changes of a subscriber's keys after both `floor` and the subscriber's `since`, up to `head`.
#[derive(Debug, Default)]
pub(super) struct Fanout {
    /// How far the changes in `cover` have arrived. `None` before the first response.
    head: Option<Head>,
    /// The ranges that the tail requests.
    cover: Cover,
    /// Whether a subscriber has left since the cover was built.
    is_cover_loose: bool,
    recent: VecDeque<Change>,
    recent_bytes: usize,
    floor: u64,
    subscribers: BTreeMap<u64, Subscriber>,
    next_id: u64,
    /// The subscribers in the state [`State::Uncovered`].
    uncovered: BTreeSet<u64>,
    /// The subscribers to wake, by the common prefix of their keys. So a change costs time only for those that it may concern.
    parked: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The lengths of the prefixes in `parked`.
    prefix_lengths: BTreeSet<usize>,
}

#[derive(Debug)]
struct Subscriber {
    keys: Keys,
    wake: Arc<Notify>,
    state: State,
}

/// `since` is the revision after which all changes of the subscriber were requested.
#[derive(Debug, Clone, Copy)]
enum State {
    /// It waits for a request that includes its keys.
    Uncovered,
    /// It may have unread changes, but none up to `after`.
    Unread { since: u64, after: u64 },
    /// It has read everything.
    Parked { since: u64 },
}

impl Subscriber {
    fn prefix(&self) -> Bytes {
        let start = &self.keys.start;
        let length = range_prefix(Some(start), self.keys.upper()).len();
        start.slice(..length.min(BOUND_BYTES_MAX))
    }

    /// Makes the watcher read. If it was parked, it has no unread changes up to `after`.
    fn wake(&mut self, after: u64) {
        if let State::Parked { since } = self.state {
            self.state = State::Unread { since, after };
        }
        if !injected!(LostWakeUp) {
            self.wake.notify_one();
        }
    }
}

impl Fanout {
    pub fn head(&self) -> Option<Head> {
        self.head
    }

    pub fn ranges(&self) -> &[Keys] {
        &self.cover.0
    }

    pub fn is_empty(&self) -> bool {
        self.subscribers.is_empty()
    }

    pub fn has_uncovered(&self) -> bool {
        !self.uncovered.is_empty()
    }

    /// Returns whether the changes of a subscriber are being requested.
    pub fn covers(&self, id: u64) -> bool {
        !self.uncovered.contains(&id)
    }

    /// Adds a subscriber, and returns its id.
    pub fn subscribe(&mut self, keys: Keys, wake: Arc<Notify>) -> u64 {
        self.next_id += 1;
        let id = self.next_id;
        let state = match self.head {
            Some(Head { revision, .. }) if self.cover.contains(&keys) => {
                State::Unread { since: revision, after: revision }
            }
            _ => {
                self.uncovered.insert(id);
                State::Uncovered
            }
        };
        self.subscribers.insert(id, Subscriber { keys, wake, state });
        id
    }

    pub fn unsubscribe(&mut self, id: u64) {
        self.is_cover_loose = true;
        self.uncovered.remove(&id);
        let Some(subscriber) = self.subscribers.remove(&id) else { return };
        let prefix = subscriber.prefix();
        if let Some(ids) = self.parked.get_mut(&prefix) {
            ids.remove(&id);
            if ids.is_empty() {
                self.parked.remove(&prefix);
            }
        }
    }

    /// Removes the keys of former subscribers from the cover. This takes time for each remaining one, so it is rare. Call it
    /// only between requests.
    pub fn tighten_cover(&mut self) {
        if self.head.is_some() && take(&mut self.is_cover_loose) {
            self.cover = Cover::default();
            for subscriber in self.subscribers.values() {
                self.cover.add(&subscriber.keys);
            }
            self.prefix_lengths = self.parked.keys().map(Bytes::len).collect();
        }
    }

    /// Adds new subscribers to the cover. Call this only between requests, because one in flight lacks their changes.
    pub fn extend_cover(&mut self) {
        let Some(Head { revision, .. }) = self.head else { return };
        for id in take(&mut self.uncovered) {
            let subscriber = self.subscribers.get_mut(&id).expect("`unsubscribe` removes the id");
            self.cover.add(&subscriber.keys);
            subscriber.state = State::Unread { since: revision, after: revision };
            subscriber.wake(revision);
        }
    }

    /// Adds the changes from the old head up to a new one. Keeps up to `kept_bytes` of earlier ones.
    pub fn add(&mut self, head: Head, changes: Vec<Change>, kept_bytes: usize) {
        let before = self.move_head(head);
        // An idle tail frees its buffer, unless a slow watcher still needs it. The leader may no longer have these changes.
        let is_unread = |subscriber: &Subscriber| matches!(subscriber.state, State::Unread { .. });
        let is_needed =
            !changes.is_empty() || (!self.recent.is_empty() && self.subscribers.values().any(is_unread));
        self.evict(if is_needed { kept_bytes } else { 0 });
        for change in changes {
            self.wake_readers_of(&change.key, before);
            self.recent_bytes += change.bytes();
            self.recent.push_back(change);
        }
    }

    /// Moves to a new head without the changes up to it. They may concern only some subscribers, so each has to ask the
    /// leader for itself.
    pub fn skip_to(&mut self, head: Head) {
        let before = self.move_head(head);
        self.evict(0);
        self.floor = head.revision;
        for subscriber in self.subscribers.values_mut() {
            subscriber.wake(before);
        }
    }

    /// Returns the revision of the old head.
    fn move_head(&mut self, head: Head) -> u64 {
        self.head.replace(head).unwrap_or(head).revision
    }

    fn evict(&mut self, kept_bytes: usize) {
        while self.recent_bytes > kept_bytes
            && let Some(change) = self.recent.pop_front()
        {
            self.floor = change.revision;
            self.recent_bytes -= change.bytes();
        }
        self.recent.shrink_to(4 * self.recent.len());
    }

    /// Wakes the parked subscribers of a key that has changed after a revision. Further changes cost nothing for them.
    fn wake_readers_of(&mut self, key: &[u8], after: u64) {
        for &length in self.prefix_lengths.range(..=key.len()) {
            let Some(ids) = self.parked.get_mut(&key[..length]) else { continue };
            ids.retain(|id| match self.subscribers.get_mut(id) {
                Some(subscriber) if subscriber.keys.contains(key) => {
                    subscriber.wake(after);
                    false
                }
                _ => true,
            });
        }
    }

    /// Returns the changes of a subscriber after `revision`, and advances it. Returns `None` if only the leader has them.
    pub fn read(&mut self, id: u64, generation: u64, revision: &mut u64) -> Option<Vec<Change>> {
        let subscriber = self.subscribers.get_mut(&id)?;
        let head = match self.head {
            // Only the leader knows how an older generation has ended.
            Some(head) if generation < head.generation => return None,
            Some(head) if generation == head.generation => head,
            // The tail is behind the watcher, and wakes it when it has caught up.
            _ => return Some(Vec::new()),
        };
        let changes = match subscriber.state {
            State::Uncovered => return Some(Vec::new()),
            State::Unread { since, .. } | State::Parked { since } if *revision < since => return None,
            State::Parked { .. } => Vec::new(),
            State::Unread { since, after } => {
                // So the changes of other keys can't push a quiet watcher below the floor.
                *revision = after.max(*revision);
                if *revision < self.floor {
                    return None;
                }
                subscriber.state = State::Parked { since };
                let prefix = subscriber.prefix();
                self.prefix_lengths.insert(prefix.len());
                self.parked.entry(prefix).or_default().insert(id);
                let first = self.recent.partition_point(|change| change.revision <= *revision);
                let unread = self.recent.range(first..);
                unread.filter(|change| subscriber.keys.contains(&change.key)).cloned().collect()
            }
        };
        *revision = head.revision.max(*revision);
        Some(changes)
    }
}
