//! A cache for individual records in front of an engine. Without it, looking up a record in the engine would take
//! longer than all other work for a request.
//!
//! The cache never returns outdated values. While a key is being written, reads of this key go to the engine, and their
//! results are not cached. After the engine has applied the write, the cached record is updated before reads can use it
//! again. So once a read or a view has returned the new value, no later read returns the old one. Several keys share a
//! counter of in-flight writes, so a write to one key may also send reads of other keys to the engine.
//!
//! Writes update cached records, but do not add records to the cache. Otherwise, installing a snapshot would evict
//! records that are in use. A record that a client writes is usually cached anyway, because the state machine reads
//! each record before it writes it.
//!
//! Calls that reach the engine can hang, so they are listed for the [watchdog](super::stall_detection).

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::read_time::ReadTime;
use super::stall_detection::{Calls, Monitor};
use super::{Batch, Effort, Engine, Kind, Obstacle, Result, Sizes, View, Write};

/// Maximum size of a cached value. For larger values, a cache would save little, because most of the time is spent on
/// reading the value and not on finding it.
const VALUE_BYTES_MAX: usize = 32 * 1024;

/// Approximate memory that a cached record needs in addition to its key and value.
const OVERHEAD_BYTES: u64 = 128;

/// Number of shards, chosen so that two keys that are written concurrently rarely share one. Each shard takes 16 bytes.
const SHARDS: usize = 16 * 1024;

/// `None` if the key does not exist.
type CachedValue = Option<Bytes>;

#[derive(Debug, Clone, Copy)]
struct Weight;

impl Weighter<Bytes, CachedValue> for Weight {
    fn weight(&self, key: &Bytes, found: &CachedValue) -> u64 {
        (key.len() + found.as_ref().map_or(0, Bytes::len)) as u64 + OVERHEAD_BYTES
    }
}

#[derive(Debug, Default)]
struct Shard {
    /// Number of in-flight writes to keys in this shard. It only changes while `started` is locked.
    in_flight: AtomicU32,
    /// Number of writes started so far (wraps around). If it changes while a value is being read from the engine, the
    /// value is not cached. The lock also ensures that only one cached record in the shard is changed at a time.
    started: Mutex<u32>,
}

pub(super) struct CachedEngine<E> {
    engine: E,
    records: Cache<Bytes, CachedValue, Weight>,
    /// Keeps clients from choosing keys of one shard.
    seed: u64,
    shards: Box<[Shard]>,
    read_time: ReadTime,
    monitor: Monitor,
}

impl<E: Engine> CachedEngine<E> {
    pub(super) fn new(engine: E, cache_bytes: u64, calls: Calls) -> CachedEngine<E> {
        let records_max = usize::try_from(cache_bytes / (2 * OVERHEAD_BYTES)).unwrap_or(usize::MAX);
        CachedEngine {
            monitor: Monitor::new(engine.kind(), calls),
            engine,
            records: Cache::with_weighter(records_max, cache_bytes, Weight),
            seed: RandomState::new().hash_one(()),
            shards: std::iter::repeat_with(Shard::default).take(SHARDS).collect(),
            read_time: ReadTime::new(),
        }
    }

    fn shard(&self, key: &[u8]) -> &Shard {
        &self.shards[xxh3_64_with_seed(key, self.seed) as usize % SHARDS]
    }

    fn start_write(&self, key: &[u8]) {
        let shard = self.shard(key);
        let mut started = shard.started.lock();
        *started = started.wrapping_add(1);
        // A thread that sees the engine's new value must also see this increment.
        shard.in_flight.fetch_add(1, Ordering::AcqRel);
    }

    /// Marks a write as finished. `value` is the new value of the record, or `None` if it must not be cached.
    fn finish_write(&self, key: Bytes, value: Option<Bytes>) {
        let shard = self.shard(&key);
        let _begun = shard.started.lock();
        // If other writes in this shard are in flight, they may be to the same key. It is then unknown which one the
        // engine applied last.
        let is_only_write = shard.in_flight.load(Ordering::Acquire) == 1;
        if is_only_write && value.as_ref().is_some_and(is_small) {
            // Ignore the error that is returned if the key is not cached: writes do not add records to the cache.
            let _ = self.records.replace(key, value, false);
        } else {
            self.records.remove(&key);
        }
        shard.in_flight.fetch_sub(1, Ordering::AcqRel);
    }
}

fn is_small(value: &Bytes) -> bool {
    value.len() <= VALUE_BYTES_MAX
}

impl<E: Engine> Engine for CachedEngine<E> {
    fn kind(&self) -> Kind {
        self.engine.kind()
    }

    fn recovers_prefix(&self) -> bool {
        self.engine.recovers_prefix()
    }

    fn cached(&self, key: &[u8]) -> Option<Option<Bytes>> {
        // Check this before looking up the key. If a write starts between the two steps, it is concurrent with this
        // read, so the read may return the old value.
        let has_writes = self.shard(key).in_flight.load(Ordering::Acquire) > 0;
        if has_writes { None } else { self.records.get(key) }
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        if let Some(found) = self.cached(key) {
            return Ok(found);
        }
        // Only a read from the disk can hang, and the list would slow down the others.
        let _call = self.monitor.short_call("reading a record");
        let shard = self.shard(key);
        let started = {
            let started = shard.started.lock();
            (shard.in_flight.load(Ordering::Acquire) == 0).then_some(*started)
        };
        let found = self.read_time.measure(|| self.engine.get(key))?;
        if let Some(before) = started {
            let started = shard.started.lock();
            if *started == before && found.as_ref().is_none_or(is_small) {
                self.records.insert(Bytes::copy_from_slice(key), found.clone());
            }
        }
        Ok(found)
    }

    fn get_once(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let _call = self.monitor.short_call("reading a record");
        self.read_time.measure(|| self.engine.get(key))
    }

    fn value_bytes(&self, key: &[u8]) -> Result<usize> {
        let _call = self.monitor.short_call("reading a record");
        self.engine.value_bytes(key)
    }

    fn reads_are_fast(&self) -> bool {
        self.read_time.is_fast() && self.engine.reads_are_fast()
    }

    fn is_ready(&self) -> bool {
        self.engine.is_ready()
    }

    fn apply(&self, batch: Batch) -> Result<()> {
        let _call = self.monitor.short_call("applying a batch");
        let writes = batch.into_last_writes();
        writes.iter().for_each(|write| self.start_write(write.key()));
        let applied = self.engine.write(&writes);
        for write in writes {
            let (key, value) = match write {
                Write::Put(key, value) => (key, Some(value)),
                // Remove deleted records from the cache instead of caching that they are missing. This leaves more
                // memory for records that are in use.
                Write::Delete(key) => (key, None),
            };
            self.finish_write(key, value.filter(|_| applied.is_ok()));
        }
        applied
    }

    fn write(&self, writes: &[Write]) -> Result<()> {
        self.apply(Batch { writes: writes.to_vec() })
    }

    fn view(&self) -> Result<Box<dyn View>> {
        let _call = self.monitor.short_call("opening a view");
        self.engine.view()
    }

    fn view_of(&self, prefix: Bytes) -> Result<Box<dyn View>> {
        let _call = self.monitor.short_call("opening a view");
        self.engine.view_of(prefix)
    }

    fn long_view_of(&self, prefix: Bytes) -> Result<Box<dyn View>> {
        let _call = self.monitor.short_call("opening a view");
        self.engine.long_view_of(prefix)
    }

    fn load_bytes(&self) -> usize {
        self.engine.load_bytes()
    }

    fn load(&self, prefix: &[u8], writes: &[Write], is_last: bool) -> Result<()> {
        let _call = self.monitor.short_call("loading a replica");
        let loaded = self.engine.load(prefix, writes, is_last);
        // Nothing reads the keyspace meanwhile, but an earlier read may have found that a key is missing.
        writes.iter().for_each(|write| drop(self.records.remove(write.key())));
        loaded
    }

    fn drop_keyspace(&self, prefix: &[u8]) -> Result<bool> {
        let _call = self.monitor.long_call("dropping a replica");
        self.records.retain(|key, _| !key.starts_with(prefix));
        self.engine.drop_keyspace(prefix)
    }

    fn merge_failure(&self, prefix: &[u8]) -> Option<String> {
        self.engine.merge_failure(prefix)
    }

    fn drop_old_values(&self, prefix: &[u8]) -> Result<()> {
        let _call = self.monitor.long_call("dropping old values");
        self.engine.drop_old_values(prefix)
    }

    fn checkpoint(&self) -> Result<()> {
        let _call = self.monitor.long_call("creating a checkpoint");
        self.engine.checkpoint()
    }

    fn compact(&self, live_bytes: u64, effort: Effort) -> Result<Option<Obstacle>> {
        self.engine.compact(live_bytes, effort)
    }

    fn set_cluster_version(&self, version: u32) {
        self.engine.set_cluster_version(version);
    }

    fn cluster_version(&self) -> u32 {
        self.engine.cluster_version()
    }

    fn reusable_file_bytes(&self) -> u64 {
        self.engine.reusable_file_bytes()
    }

    fn sizes(&self) -> Result<Sizes> {
        let mut sizes = self.engine.sizes()?;
        sizes.memory_bytes += self.records.weight();
        Ok(sizes)
    }

    fn close(&self) -> Result<()> {
        let _call = self.monitor.long_call("closing");
        self.engine.close()?;
        self.records.clear();
        Ok(())
    }
}

impl<E: Engine> fmt::Debug for CachedEngine<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedEngine").field("engine", &self.engine).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
    use std::sync::{Arc, OnceLock};

    use super::*;
    use crate::Error;
    use crate::memory::Memory;

    /// An engine whose reads and writes do not return until the test allows it.
    #[derive(Debug, Default)]
    struct PausableEngine {
        engine: Memory,
        reads: OnceLock<Mutex<PausePoint>>,
        writes: OnceLock<Mutex<PausePoint>>,
        fails: std::sync::atomic::AtomicBool,
    }

    #[derive(Debug)]
    struct PausePoint {
        reached: SyncSender<()>,
        go: Receiver<()>,
    }

    /// The test's side of a [`PausePoint`].
    struct Gate {
        reached: Receiver<()>,
        go: SyncSender<()>,
    }

    fn gate(pause_point: &OnceLock<Mutex<PausePoint>>) -> Gate {
        let ((reached, is_reached), (go, goes)) = (sync_channel(1), sync_channel(1));
        pause_point.set(Mutex::new(PausePoint { reached, go: goes })).unwrap();
        Gate { reached: is_reached, go }
    }

    fn pause(pause_point: &OnceLock<Mutex<PausePoint>>) {
        if let Some(pause_point) = pause_point.get() {
            let pause_point = pause_point.lock();
            // Ignore errors: if the test has dropped its `Gate`, there is nothing to wait for.
            let _ = pause_point.reached.send(()).map(|()| pause_point.go.recv());
        }
    }

    impl Engine for PausableEngine {
        fn kind(&self) -> Kind {
            Kind::Memory
        }
        fn recovers_prefix(&self) -> bool {
            true
        }
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
            let found = self.engine.get(key);
            pause(&self.reads);
            found
        }
        fn write(&self, writes: &[Write]) -> Result<()> {
            if self.fails.load(Ordering::Relaxed) {
                return Err(Error::Refused("injected error".into()));
            }
            self.engine.write(writes)?;
            pause(&self.writes);
            Ok(())
        }
        fn view(&self) -> Result<Box<dyn View>> {
            self.engine.view()
        }
        fn checkpoint(&self) -> Result<()> {
            Ok(())
        }
        fn sizes(&self) -> Result<Sizes> {
            Ok(Sizes::default())
        }
        fn close(&self) -> Result<()> {
            Ok(())
        }
    }

    fn cached() -> Arc<CachedEngine<PausableEngine>> {
        Arc::new(CachedEngine::new(PausableEngine::default(), 1 << 20, Calls::default()))
    }

    fn put(cached: &CachedEngine<PausableEngine>, key: &'static str, value: &'static str) -> Result<()> {
        let mut batch = Batch::default();
        batch.put(key, value);
        cached.apply(batch)
    }

    /// Writes a key and reads it, so that it is cached.
    fn warm(cached: &CachedEngine<PausableEngine>, key: &'static str, value: &'static str) {
        put(cached, key, value).unwrap();
        assert_eq!(cached.cached(key.as_bytes()), None, "a write does not add a record to the cache");
        cached.get(key.as_bytes()).unwrap();
        assert_eq!(cached.cached(key.as_bytes()), Some(Some(value.into())));
    }

    #[test]
    fn a_write_updates_the_cached_record_and_a_failed_write_evicts_it() {
        let cached = cached();
        warm(&cached, "k", "old");
        put(&cached, "k", "new").unwrap();
        assert_eq!(cached.cached(b"k"), Some(Some("new".into())));
        cached.engine.fails.store(true, Ordering::Relaxed);
        put(&cached, "k", "newest").unwrap_err();
        assert_eq!(cached.cached(b"k"), None, "the engine's value is unknown");
        assert_eq!(cached.get(b"k").unwrap(), Some("new".into()));
    }

    #[test]
    fn a_missing_key_is_cached_until_it_is_written() {
        let cached = cached();
        assert_eq!(cached.get(b"k").unwrap(), None);
        assert_eq!(cached.cached(b"k"), Some(None));
        put(&cached, "k", "v").unwrap();
        assert_eq!(cached.cached(b"k"), Some(Some("v".into())));
    }

    #[test]
    fn reads_go_to_the_engine_while_their_key_is_written() {
        let cached = cached();
        warm(&cached, "k", "old");
        let writes = gate(&cached.engine.writes);
        let writing = {
            let cached = cached.clone();
            std::thread::spawn(move || put(&cached, "k", "new").unwrap())
        };
        writes.reached.recv().unwrap();
        // The engine already returns the new value, so the old one must no longer be visible.
        assert_eq!(cached.cached(b"k"), None);
        assert_eq!(cached.get(b"k").unwrap(), Some("new".into()));
        writes.go.send(()).unwrap();
        writing.join().unwrap();
        assert_eq!(cached.cached(b"k"), Some(Some("new".into())));
    }

    #[test]
    fn a_value_read_before_a_write_is_not_cached_after_it() {
        let cached = cached();
        put(&cached, "k", "old").unwrap();
        let reads = gate(&cached.engine.reads);
        let reading = {
            let cached = cached.clone();
            std::thread::spawn(move || cached.get(b"k").unwrap())
        };
        reads.reached.recv().unwrap();
        put(&cached, "k", "new").unwrap();
        reads.go.send(()).unwrap();
        assert_eq!(reading.join().unwrap(), Some("old".into()), "the read started before the write");
        assert_eq!(cached.cached(b"k"), None);
    }

    #[test]
    fn keys_in_the_same_shard_keep_their_own_values() {
        let cached = cached();
        let with_first = |number: &u32| {
            std::ptr::eq(cached.shard(&0u32.to_be_bytes()), cached.shard(&number.to_be_bytes()))
        };
        let other = (1..).find(with_first).unwrap();
        for round in [b"1", b"2", b"3"] {
            let mut batch = Batch::default();
            for number in [0, other] {
                batch.put(number.to_be_bytes().to_vec(), round.to_vec());
            }
            cached.apply(batch).unwrap();
            for number in [0, other] {
                for _ in 0..2 {
                    assert_eq!(cached.get(&number.to_be_bytes()).unwrap().as_deref(), Some(&round[..]));
                }
            }
        }
    }
}
