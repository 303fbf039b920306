//! Keyspaces: each replica has its own part of the storage engine, in which all keys share a short prefix.
//!
//! A keyspace is filled only once, either by applying the replica's log from the first entry or by installing a snapshot.
//! To replace a replica's state, a new keyspace is filled and then activated.

use std::ops::Bound;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use rushkv_storage::keyspace::{FOUR_BYTE_MARKER, TWO_BYTE_MARKER};
use rushkv_storage::{self as storage, Batch, Engine, Entry, KeyRange, Order, Pair, View};

use super::readers::Readers;
use super::state_machine::blocking;
pub(super) use rushkv_storage::keyspace::DATA;

/// All replicas of a node share one queue, so each keeps only a few groups of keys there.
const READ_AHEAD_IN_FLIGHT: usize = 8;

/// A thread reads this many keys in a row. With a fast disk, waking one for each key would cost more than it saves.
const READ_AHEAD_GROUP: usize = 4;

/// The number of a keyspace in its engine. A number is reused only after all keys of the old keyspace have been deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyspaceId(pub u32);

/// Provides access to the keys of one keyspace, without their prefix. Clones share a reference count, so that a replaced
/// keyspace is deleted only after its last reader is done.
#[derive(Debug, Clone)]
pub struct Keyspace {
    engine: Arc<dyn Engine>,
    id: Arc<KeyspaceId>,
}

impl Keyspace {
    pub(crate) fn new(engine: Arc<dyn Engine>, id: KeyspaceId) -> Keyspace {
        Keyspace { engine, id: Arc::new(id) }
    }

    pub fn id(&self) -> KeyspaceId {
        *self.id
    }

    /// Returns whether there are other handles to this keyspace.
    pub(crate) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.id) > 1
    }

    /// Returns the engine key for `key`.
    pub fn key(&self, key: &[u8]) -> Bytes {
        full_key(*self.id, [key])
    }

    /// Returns the engine key for the concatenation of `parts`.
    pub(crate) fn key_of<const N: usize>(&self, parts: [&[u8]; N]) -> Bytes {
        full_key(*self.id, parts)
    }

    /// Returns the engine, for reads with keys from [`Keyspace::key_of`].
    pub(crate) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    pub fn get(&self, key: &[u8]) -> storage::Result<Option<Bytes>> {
        self.engine.get(&self.key(key))
    }

    /// Like [`Keyspace::get`], but for use in async tasks. If the read has to wait for a slow disk, other tasks on the
    /// same thread can continue.
    pub fn get_in_task(&self, key: &[u8]) -> storage::Result<Option<Bytes>> {
        let key = self.key(key);
        if self.engine.reads_are_fast() {
            return self.engine.get(&key);
        }
        match self.engine.cached(&key) {
            Some(found) => Ok(found),
            None => blocking(|| self.engine.get(&key)),
        }
    }

    /// Returns whether [`Keyspace::get`] would find the key in the record cache.
    pub fn is_cached(&self, key: &[u8]) -> bool {
        self.engine.cached(&self.key(key)).is_some()
    }

    /// Brings these keys into the record cache, with several reads in flight. Errors are left to the reads that follow.
    pub(super) async fn read_ahead(&self, mut keys: Vec<Bytes>, readers: &Readers) {
        keys.retain(|key| !self.is_cached(key));
        let read = |keys: Vec<Bytes>| {
            let keyspace = self.clone();
            readers.run(move || keys.iter().for_each(|key| drop(keyspace.get(key))))
        };
        stream::iter(keys).chunks(READ_AHEAD_GROUP).for_each_concurrent(READ_AHEAD_IN_FLIGHT, read).await;
    }

    /// Returns the size of a key's value, or 0 if there is none. Like [`Keyspace::get_in_task`], it lets other tasks continue.
    pub fn value_bytes(&self, key: &[u8]) -> storage::Result<usize> {
        let key = self.key(key);
        match self.engine.cached(&key) {
            Some(found) => Ok(found.map_or(0, |value| value.len())),
            None if self.engine.reads_are_fast() => self.engine.value_bytes(&key),
            None => blocking(|| self.engine.value_bytes(&key)),
        }
    }

    /// Deletes keys without a log entry. This is only for the copy that a salvage works on.
    pub fn discard<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> storage::Result<()> {
        let mut batch = Batch::default();
        keys.for_each(|key| batch.delete(self.key(key)));
        self.engine.apply(batch)
    }

    /// See [`Engine::merge_failure`].
    pub fn merge_failure(&self) -> Option<String> {
        self.engine.merge_failure(&prefix(*self.id))
    }

    /// See [`Engine::drop_old_values`].
    pub fn drop_old_values(&self) -> storage::Result<()> {
        self.engine.drop_old_values(&prefix(*self.id))
    }

    /// Returns a consistent view of the keyspace, which should be closed within seconds.
    pub fn view(&self) -> storage::Result<KeyspaceView> {
        Ok(KeyspaceView { view: self.engine.view_of(self.key(&[]))?, keyspace: self.clone() })
    }

    /// Returns a consistent view for reading the whole keyspace once, in key order, which can take minutes.
    pub fn long_view(&self) -> storage::Result<KeyspaceView> {
        Ok(KeyspaceView { view: self.engine.long_view_of(self.key(&[]))?, keyspace: self.clone() })
    }
}

/// A consistent view of a keyspace. Later writes do not affect it.
pub struct KeyspaceView {
    view: Box<dyn View>,
    keyspace: Keyspace,
}

impl std::fmt::Debug for KeyspaceView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyspaceView").field("keyspace", &self.keyspace.id()).finish_non_exhaustive()
    }
}

impl KeyspaceView {
    pub fn get(&self, key: &[u8]) -> storage::Result<Option<Bytes>> {
        self.view.get(&self.keyspace.key(key))
    }

    /// Returns the keys in `range` and their values, in the given order. The keys do not include the prefix of the
    /// keyspace.
    pub fn scan(
        &self,
        range: KeyRange,
        order: Order,
    ) -> impl Iterator<Item = storage::Result<Pair>> + Send + '_ {
        let id = self.keyspace.id();
        let pairs = self.view.scan(full_range(id, range), order);
        pairs.map(move |pair| pair.map(|(key, value)| (key.slice(prefix_bytes(id)..), value)))
    }

    /// Like [`KeyspaceView::scan`], but with the deleted keys: see [`View::entries`].
    pub fn entries(
        &self,
        range: KeyRange,
        order: Order,
    ) -> impl Iterator<Item = storage::Result<Entry>> + Send + '_ {
        let id = self.keyspace.id();
        let entries = self.view.entries(full_range(id, range), order);
        entries.map(move |entry| entry.map(|(key, value)| (key.slice(prefix_bytes(id)..), value)))
    }
}

/// Converts a range of a keyspace to one of the engine.
fn full_range(id: KeyspaceId, (low, high): KeyRange) -> KeyRange {
    let low = match low {
        Bound::Unbounded => whole(id).0,
        bound => bound.map(|key| full_key(id, [&key])),
    };
    let high = match high {
        Bound::Unbounded => whole(id).1,
        bound => bound.map(|key| full_key(id, [&key])),
    };
    (low, high)
}

/// Maximum length of a [prefix](storage::keyspace) in bytes.
const PREFIX_BYTES_MAX: usize = 6;

const TWO_BYTE_MIN: u32 = TWO_BYTE_MARKER as u32;
const FOUR_BYTE_MIN: u32 = TWO_BYTE_MIN + (1 << 16);

fn put_prefix(id: KeyspaceId, into: &mut impl BufMut) {
    into.put_u8(DATA);
    match id.0 {
        small @ 0..TWO_BYTE_MIN => into.put_u8(small as u8),
        middle @ TWO_BYTE_MIN..FOUR_BYTE_MIN => {
            into.put_u8(TWO_BYTE_MARKER);
            into.put_u16((middle - TWO_BYTE_MIN) as u16);
        }
        large => {
            into.put_u8(FOUR_BYTE_MARKER);
            into.put_u32(large);
        }
    }
}

fn prefix_bytes(id: KeyspaceId) -> usize {
    match id.0 {
        0..TWO_BYTE_MIN => 2,
        TWO_BYTE_MIN..FOUR_BYTE_MIN => 4,
        FOUR_BYTE_MIN.. => PREFIX_BYTES_MAX,
    }
}

/// Returns the keyspace that an engine key belongs to.
pub(crate) fn keyspace_of(key: &[u8]) -> Option<KeyspaceId> {
    let (first, rest) = key.strip_prefix(&[DATA])?.split_first()?;
    Some(KeyspaceId(match *first {
        FOUR_BYTE_MARKER => u32::from_be_bytes(*rest.first_chunk()?),
        TWO_BYTE_MARKER => TWO_BYTE_MIN + u32::from(u16::from_be_bytes(*rest.first_chunk()?)),
        small => (small < TWO_BYTE_MARKER).then_some(small)?.into(),
    }))
}

fn full_key<const N: usize>(id: KeyspaceId, parts: [&[u8]; N]) -> Bytes {
    let bytes: usize = parts.iter().map(|part| part.len()).sum();
    let mut full = BytesMut::with_capacity(prefix_bytes(id) + bytes);
    put_prefix(id, &mut full);
    for part in parts {
        full.put_slice(part);
    }
    full.freeze()
}

pub(super) fn prefix(id: KeyspaceId) -> Bytes {
    full_key(id, [])
}

pub(crate) fn whole(id: KeyspaceId) -> KeyRange {
    let end = match id.0.checked_add(1) {
        Some(next) => full_key(KeyspaceId(next), []),
        None => Bytes::from_static(&[DATA + 1]),
    };
    (Bound::Included(full_key(id, [])), Bound::Excluded(end))
}

/// Returns the first keyspace at or after `from` that contains any keys.
pub(crate) fn next_keyspace(view: &dyn View, from: KeyspaceId) -> storage::Result<Option<KeyspaceId>> {
    let range = (Bound::Included(full_key(from, [])), Bound::Excluded(Bytes::from_static(&[DATA + 1])));
    let Some(first) = view.scan(range, Order::Ascending).next() else {
        return Ok(None);
    };
    let (key, _) = first?;
    // Every key in the range has a complete prefix, unless another program has written to the engine.
    Ok(keyspace_of(&key))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use rushkv_storage::testing::{Slow, cached};

    use super::*;

    #[test]
    fn prefixes_round_trip_and_are_sorted() {
        let near = |number: u32| number.saturating_sub(2)..=number.saturating_add(2);
        let borders = [0, TWO_BYTE_MIN, 256, 65_536, FOUR_BYTE_MIN, 1 << 24, u32::MAX];
        let numbers: Vec<u32> = borders.into_iter().flat_map(near).collect();
        for id in numbers.iter().copied().map(KeyspaceId) {
            let (low, high) = whole(id);
            let (Bound::Included(low), Bound::Excluded(high)) = (low, high) else { panic!("{id:?}") };
            assert_eq!((low.len(), keyspace_of(&low)), (prefix_bytes(id), Some(id)));
            for key in [&b""[..], &[0], &[0xFF; 30]] {
                let full = full_key(id, [key]);
                assert!(low <= full && full < high, "{id:?}");
                assert_eq!((keyspace_of(&full), &full[prefix_bytes(id)..]), (Some(id), key));
            }
            for other in numbers.iter().filter(|other| **other > id.0) {
                assert!(full_key(id, [&[0xFF; 30]]) < full_key(KeyspaceId(*other), []), "{id:?} {other}");
            }
        }
        assert_eq!(prefix_bytes(KeyspaceId(TWO_BYTE_MIN - 1)), 2);
        for short in [
            &b""[..],
            b"d",
            &[DATA, TWO_BYTE_MARKER, 1],
            &[DATA, FOUR_BYTE_MARKER, 0, 0, 1],
            &[DATA, 0xF2, 0],
            b"s\0",
        ] {
            assert_eq!(keyspace_of(short), None);
        }
    }

    const EACH: Duration = Duration::from_millis(20);
    const READS: u8 = 30;

    /// Checks that reads from a slow disk do not hold up other tasks, even if there is only one thread.
    #[test]
    fn reads_from_a_slow_disk_do_not_block_other_tasks() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
        let keyspace = Keyspace::new(cached(Slow(EACH), 1 << 20), KeyspaceId(1));
        runtime.block_on(async {
            let (begun, has_begun) = tokio::sync::oneshot::channel();
            let looking = tokio::spawn(async {
                begun.send(()).unwrap();
                let mut longest = Duration::ZERO;
                for _ in 0..20 {
                    let began = Instant::now();
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    longest = longest.max(began.elapsed());
                }
                longest
            });
            has_begun.await.unwrap();
            let reads: Vec<_> = (0..READS)
                .map(|key| {
                    let keyspace = keyspace.clone();
                    tokio::spawn(async move { keyspace.get_in_task(&[key]).unwrap() })
                })
                .collect();
            let longest = looking.await.unwrap();
            for read in reads {
                assert_eq!(read.await.unwrap(), None);
            }
            assert!(longest < EACH * u32::from(READS) / 2, "it waited for {longest:?}");
        });
        // The values are cached now, so these reads need no disk access.
        let began = Instant::now();
        (0..READS).for_each(|key| assert_eq!(keyspace.get_in_task(&[key]).unwrap(), None));
        assert!(began.elapsed() < EACH * u32::from(READS) / 2, "it took {:?}", began.elapsed());
    }

    #[tokio::test]
    async fn keys_that_were_read_ahead_are_cached() {
        let keyspace = Keyspace::new(cached(Slow(Duration::from_millis(1)), 1 << 20), KeyspaceId(1));
        let keys: Vec<Bytes> = (0..READS).map(|key| vec![key].into()).collect();
        assert!(!keys.iter().any(|key| keyspace.is_cached(key)));
        keyspace.read_ahead(keys.clone(), &Readers::default()).await;
        assert!(keys.iter().all(|key| keyspace.is_cached(key)));
    }
}
