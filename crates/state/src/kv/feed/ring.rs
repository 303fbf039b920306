//! The changes that one replica keeps, and the memory that the rings of a node share.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rushkv_base::runtime::injected;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::chunk::{Chunk, ChunkWriter, Complete};
use super::{Batch, Change, Detail, Read, Stop};
use crate::kv::Keys;

/// Younger changes are evicted last, even from the largest ring, so that current watchers can read a burst.
const YOUNG: Duration = Duration::from_secs(1);

/// After this time, a large value is evicted before any other change.
const LARGE_AGE_MAX: Duration = Duration::from_secs(30);

/// For how long after its start a ring may still get older changes from other replicas.
const BACKFILL_TIME: Duration = Duration::from_secs(10);

/// What it costs to skip a change, as a number of returned bytes. Applies wait while a ring is read.
const SKIP_BYTES: usize = 16;

/// How many elections a ring remembers. Only those between a start and the first lift matter.
const ELECTIONS_MAX: usize = 32;

/// The memory that the rings of a node share.
#[derive(Debug, Default)]
pub struct FeedMemory {
    bytes_max: usize,
    chunk_bytes: AtomicUsize,
    /// At most half of the total.
    large_bytes: AtomicUsize,
    large: Mutex<VecDeque<(Instant, Arc<Bytes>)>>,
    rings: Mutex<Vec<Weak<Ring>>>,
}

impl FeedMemory {
    pub fn new(bytes_max: usize) -> Arc<FeedMemory> {
        Arc::new(FeedMemory { bytes_max, ..FeedMemory::default() })
    }

    pub fn ring(self: &Arc<Self>) -> Arc<Ring> {
        let ring = Arc::new(Ring { memory: self.clone(), state: Mutex::default() });
        let mut rings = self.rings.lock();
        rings.retain(|ring| ring.strong_count() > 0);
        rings.push(Arc::downgrade(&ring));
        ring
    }

    /// Returns the size at which a response ends. It is small enough that its reader can keep up with the eviction.
    pub fn response_bytes(&self) -> usize {
        (self.bytes_max / 32).min(256 * 1024)
    }

    pub(super) fn bytes(&self) -> usize {
        self.chunk_bytes.load(Relaxed) + self.large_bytes.load(Relaxed)
    }

    /// Keeps new large values, and evicts the oldest changes of the largest rings if there is no room.
    fn make_room(&self, new: Vec<Arc<Bytes>>) {
        if new.is_empty() && self.bytes() <= self.bytes_max {
            return;
        }
        let (mut large, now) = (self.large.lock(), Instant::now());
        self.large_bytes.fetch_add(new.iter().map(|value| value.len()).sum(), Relaxed);
        large.extend(new.into_iter().map(|value| (now, value)));
        while let Some((since, value)) = large.front()
            && (self.large_bytes.load(Relaxed) > self.bytes_max / 2
                || (self.bytes() > self.bytes_max && now - *since > LARGE_AGE_MAX))
        {
            self.large_bytes.fetch_sub(value.len(), Relaxed);
            large.pop_front();
        }
        let rings = self.rings.lock();
        let age = |chunk: &Chunk| (now - chunk.created).min(YOUNG);
        let rank = |state: &State| (state.chunks.front().map(age), state.bytes);
        let largest = || rings.iter().filter_map(Weak::upgrade).max_by_key(|ring| rank(&ring.state.lock()));
        while self.bytes() > self.bytes_max
            && let Some(ring) = largest()
        {
            // Evict more than necessary, so that the search is rare.
            let mut state = ring.state.lock();
            let mut kept = state.bytes;
            for chunk in &state.chunks {
                if kept < state.bytes - state.bytes / 16 || (kept < state.bytes && age(chunk) < YOUNG) {
                    break;
                }
                kept -= chunk.bytes();
            }
            state.shrink_to(kept, self);
        }
    }
}

/// All changes of a partition after some revision, the floor.
#[derive(Debug)]
pub struct Ring {
    memory: Arc<FeedMemory>,
    state: Mutex<State>,
}

/// A reader that has all changes of its keys.
#[derive(Debug)]
struct Waiter {
    ranges: Arc<[Keys]>,
    unchanged_until: AtomicU64,
    changed: Notify,
}

/// `ranges` are sorted and disjoint.
fn contains(ranges: &[Keys], key: &[u8]) -> bool {
    let before = &ranges[..ranges.partition_point(|keys| keys.start[..] <= *key)];
    before.last().is_some_and(|keys| keys.ends_after(key))
}

#[derive(Debug, Default)]
struct State {
    floor: u64,
    /// The last applied revision, whether or not it changed anything.
    newest: u64,
    chunks: VecDeque<Chunk>,
    bytes: usize,
    backfill_until: Option<Instant>,
    waiters: Vec<Weak<Waiter>>,
    /// The revisions of the first elections that this process has applied.
    elections: Vec<u64>,
    /// Those that an earlier process has saved, because lost writes may have had their revisions.
    saved_elections: Vec<u64>,
}

impl State {
    fn wake_all(&mut self) {
        self.waiters.drain(..).filter_map(|it| it.upgrade()).for_each(|it| it.changed.notify_one());
    }

    fn count(&mut self, chunk: &Chunk, memory: &FeedMemory) {
        self.bytes += chunk.bytes();
        memory.chunk_bytes.fetch_add(chunk.bytes(), Relaxed);
    }

    fn shrink_to(&mut self, bytes: usize, memory: &FeedMemory) {
        while self.bytes > bytes
            && let Some(chunk) = self.chunks.pop_front()
        {
            self.bytes -= chunk.bytes();
            memory.chunk_bytes.fetch_sub(chunk.bytes(), Relaxed);
            self.floor = chunk.last - u64::from(injected!(FloorOffByOne));
        }
        self.chunks.shrink_to(2 * self.chunks.len());
        self.backfill_until = None;
    }
}

impl Ring {
    pub fn newest(&self) -> u64 {
        self.state.lock().newest
    }

    pub fn floor(&self) -> u64 {
        self.state.lock().floor
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().chunks.is_empty()
    }

    /// Waits until `ranges` may have a change after `after`, at most until the deadline. Returns a revision up to which they
    /// have none, so that the changes of other keys can't push the reader below the floor.
    pub async fn wait(&self, ranges: Arc<[Keys]>, after: u64, deadline: Instant) -> u64 {
        let waiter = Arc::new(Waiter { ranges, unchanged_until: after.into(), changed: Notify::new() });
        {
            let mut state = self.state.lock();
            if state.newest != after {
                return after;
            }
            state.waiters.retain(|waiter| waiter.strong_count() > 0);
            state.waiters.push(Arc::downgrade(&waiter));
        }
        let _ = timeout_at(deadline, waiter.changed.notified()).await;
        waiter.unchanged_until.load(Relaxed)
    }

    /// Returns the revisions of elections that a lost write may have had: the saved ones, or those of this process if it
    /// may have started on a copy.
    pub fn doubtful_elections(&self, may_be_copy: bool) -> Vec<u64> {
        let state = self.state.lock();
        if may_be_copy { state.elections.clone() } else { state.saved_elections.clone() }
    }

    pub fn set_saved_elections(&self, revisions: Vec<u64>) {
        self.state.lock().saved_elections = revisions;
    }

    pub(super) fn note_election(&self, revision: u64) {
        let mut state = self.state.lock();
        if state.elections.len() < ELECTIONS_MAX {
            state.elections.push(revision);
        }
    }

    pub(super) fn wake_all(&self) {
        self.state.lock().wake_all();
    }

    pub(super) fn restart(&self, floor: u64, newest: u64) {
        let mut state = self.state.lock();
        state.shrink_to(0, &self.memory);
        state.floor = floor;
        state.newest = newest;
        state.wake_all();
        state.backfill_until = (floor > 0).then(|| Instant::now() + BACKFILL_TIME);
    }

    pub(super) fn append(&self, changes: &mut ChunkWriter, revision: u64) {
        let (chunks, large): (Vec<Chunk>, Vec<_>) = changes.take().into_iter().unzip();
        let mut state = self.state.lock();
        state.newest = revision;
        state.waiters.retain(|waiter| {
            let Some(waiter) = waiter.upgrade() else { return false };
            let mut changes = chunks.iter().flat_map(Chunk::changes);
            let is_changed = changes.any(|packed| contains(&waiter.ranges, packed.change.key));
            match is_changed {
                true => waiter.changed.notify_one(),
                false => waiter.unchanged_until.store(revision, Relaxed),
            }
            !is_changed
        });
        for chunk in chunks {
            state.count(&chunk, &self.memory);
            state.chunks.push_back(chunk);
        }
        drop(state);
        self.memory.make_room(large.concat());
    }

    /// Returns the changes in `ranges`, which are sorted and disjoint, after one revision and up to another. A batch
    /// contains only whole revisions.
    pub fn read(&self, ranges: &[Keys], after: u64, until: u64, detail: Detail) -> Read {
        let state = self.state.lock();
        let until = until.min(state.newest);
        if !(state.floor..=until).contains(&after) {
            return Read::Gap { revision: state.floor };
        }
        let chunks = state.chunks.range(state.chunks.partition_point(|chunk| chunk.last <= after)..);
        let changes = chunks.flat_map(Chunk::changes).skip_while(|packed| packed.change.revision <= after);
        let mut batch = Batch::empty(after);
        let mut bytes = 0;
        for packed in changes.take_while(|packed| packed.change.revision <= until) {
            if packed.change.revision > batch.revision && bytes >= self.memory.response_bytes() {
                if injected!(ProgressPassesChange) {
                    break;
                }
                return Read::Batch(Batch { stop: Stop::Full, ..batch });
            }
            batch.revision = packed.change.revision;
            bytes += SKIP_BYTES;
            if !contains(ranges, packed.change.key) {
                continue;
            }
            let change = packed.unpack(detail);
            // An omitted value counts, because the leader adds it.
            let value = change.effect.written().filter(|_| detail.needs_value(&change.effect));
            bytes += size_of::<Change>() + change.key.len() + value.map_or(0, |written| written.value.size());
            batch.changes.push(change);
        }
        Read::Batch(Batch { revision: until, ..batch })
    }

    /// Returns the floor if the ring has just started, so that other replicas may have the changes up to it.
    pub fn lacks_until(&self) -> Option<u64> {
        let state = self.state.lock();
        state.backfill_until.filter(|until| Instant::now() < *until).map(|_| state.floor)
    }

    pub fn end_backfill(&self) {
        self.state.lock().backfill_until = None;
    }

    /// Adds older changes, in the order of their revisions. They must be complete up to `floor`, the result of
    /// [`Ring::lacks_until`].
    pub fn prepend(&self, older: Backfill, floor: u64) {
        let mut state = self.state.lock();
        if state.floor != floor || older.floor >= floor {
            return;
        }
        state.floor = older.floor;
        let (chunks, large): (Vec<Chunk>, Vec<_>) = older.chunks.into_iter().unzip();
        for chunk in chunks.into_iter().rev() {
            state.count(&chunk, &self.memory);
            state.chunks.push_front(chunk);
        }
        drop(state);
        self.memory.make_room(large.concat());
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        self.state.get_mut().shrink_to(0, &self.memory);
    }
}

/// Changes from another replica.
#[derive(Debug, Default)]
pub struct Backfill {
    floor: u64,
    chunks: VecDeque<Complete>,
    bytes: usize,
}

impl Backfill {
    /// Starts to collect the changes after `floor`.
    pub fn after(floor: u64) -> Backfill {
        Backfill { floor, ..Backfill::default() }
    }

    /// Adds whole revisions. The other node may have more memory, so this can evict earlier ones.
    pub fn push(&mut self, changes: &[Change], memory: &FeedMemory) {
        let mut writer = ChunkWriter::default();
        changes.iter().for_each(|change| writer.push(change));
        let size = |(chunk, large): &Complete| chunk.bytes() + large.iter().map(|it| it.len()).sum::<usize>();
        for complete in writer.take() {
            self.bytes += size(&complete);
            self.chunks.push_back(complete);
        }
        while self.bytes > memory.bytes_max
            && let Some(oldest) = self.chunks.pop_front()
        {
            self.bytes -= size(&oldest);
            self.floor = oldest.0.last;
        }
    }
}
