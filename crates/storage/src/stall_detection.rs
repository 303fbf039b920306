//! Detects calls to an engine that never return. A wrapper around the engine keeps a list of the in-flight calls,
//! which the watchdog checks.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::{Batch, Effort, Engine, Kind, Obstacle, Result, Sizes, View, Write};

/// A call that has not returned yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InFlightCall {
    /// An id that is unique among all calls in this process.
    pub id: u64,
    pub operation: &'static str,
    /// The time after which the call is considered stalled.
    pub limit: Duration,
}

/// Limit for applying a batch or opening a view. Such a call waits for at most one flush, so the limit is the same as
/// for an fsync.
const WRITE_MAX: Duration = Duration::from_mins(2);
/// Limit for the same calls in fjall, where a batch may also have to wait for merges of 1 GB or more. While it waits,
/// the module `fjall` checks that fjall's threads are still alive.
const WRITE_MAX_FJALL: Duration = Duration::from_mins(10);
/// Limit for a checkpoint, which fsyncs everything that was written since the last one, file by file.
const CHECKPOINT_MAX: Duration = Duration::from_mins(10);

/// The in-flight calls of all engines in this process. The list is global so that the watchdog also sees engines
/// that are still being opened or rebuilt.
pub(super) static PROCESS_CALLS: LazyLock<Calls> = LazyLock::new(Calls::default);

/// Returns the in-flight calls of all engines in this process.
pub fn in_flight_calls() -> Vec<InFlightCall> {
    PROCESS_CALLS.list()
}

#[derive(Debug, Clone, Default)]
pub(super) struct Calls(Arc<Mutex<CallList>>);

#[derive(Debug, Default)]
struct CallList {
    last_id: u64,
    calls: Vec<InFlightCall>,
}

impl Calls {
    fn lock(&self) -> MutexGuard<'_, CallList> {
        self.0.lock()
    }

    fn list(&self) -> Vec<InFlightCall> {
        self.lock().calls.clone()
    }

    fn begin(&self, operation: &'static str, limit: Duration) -> CallGuard {
        let mut listing = self.lock();
        listing.last_id += 1;
        let id = listing.last_id;
        listing.calls.push(InFlightCall { id, operation, limit });
        CallGuard { id, calls: self.clone() }
    }
}

pub(super) struct MonitoredEngine<E> {
    engine: E,
    write_max: Duration,
    calls: Calls,
}

/// A guard that removes a call from the list on drop, even if the call panics.
struct CallGuard {
    id: u64,
    calls: Calls,
}

impl<E: Engine> MonitoredEngine<E> {
    pub(super) fn new(engine: E, calls: Calls) -> MonitoredEngine<E> {
        let write_max = match engine.kind() {
            Kind::Fjall => WRITE_MAX_FJALL,
            Kind::Sled | Kind::Memory => WRITE_MAX,
        };
        MonitoredEngine { engine, write_max, calls }
    }

    fn list(&self, operation: &'static str, limit: Duration) -> CallGuard {
        self.calls.begin(operation, limit)
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.calls.lock().calls.retain(|call| call.id != self.id);
    }
}

impl<E: Engine> Engine for MonitoredEngine<E> {
    fn kind(&self) -> Kind {
        self.engine.kind()
    }

    fn recovers_prefix(&self) -> bool {
        self.engine.recovers_prefix()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        // Only a read from the disk can hang, and the list would slow down the others.
        if let Some(found) = self.engine.cached(key) {
            return Ok(found);
        }
        let _call = self.list("reading a record", self.write_max);
        self.engine.get(key)
    }

    fn cached(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.engine.cached(key)
    }

    fn value_bytes(&self, key: &[u8]) -> Result<usize> {
        let _call = self.list("reading a record", self.write_max);
        self.engine.value_bytes(key)
    }

    fn reads_are_fast(&self) -> bool {
        self.engine.reads_are_fast()
    }

    fn is_ready(&self) -> bool {
        self.engine.is_ready()
    }

    fn apply(&self, batch: Batch) -> Result<()> {
        let _call = self.list("applying a batch", self.write_max);
        self.engine.apply(batch)
    }

    fn write(&self, writes: &[Write]) -> Result<()> {
        let _call = self.list("applying a batch", self.write_max);
        self.engine.write(writes)
    }

    fn view(&self) -> Result<Box<dyn View>> {
        let _call = self.list("opening a view", self.write_max);
        self.engine.view()
    }

    fn view_of(&self, prefix: Bytes) -> Result<Box<dyn View>> {
        let _call = self.list("opening a view", self.write_max);
        self.engine.view_of(prefix)
    }

    fn long_view_of(&self, prefix: Bytes) -> Result<Box<dyn View>> {
        let _call = self.list("opening a view", self.write_max);
        self.engine.long_view_of(prefix)
    }

    fn load_bytes(&self) -> usize {
        self.engine.load_bytes()
    }

    fn load(&self, prefix: &[u8], writes: &[Write], is_last: bool) -> Result<()> {
        let _call = self.list("loading a replica", self.write_max);
        self.engine.load(prefix, writes, is_last)
    }

    fn drop_keyspace(&self, prefix: &[u8]) -> Result<bool> {
        let _call = self.list("dropping a replica", CHECKPOINT_MAX);
        self.engine.drop_keyspace(prefix)
    }

    fn merge_failure(&self, prefix: &[u8]) -> Option<String> {
        self.engine.merge_failure(prefix)
    }

    fn drop_old_values(&self, prefix: &[u8]) -> Result<()> {
        let _call = self.list("dropping old values", CHECKPOINT_MAX);
        self.engine.drop_old_values(prefix)
    }

    fn checkpoint(&self) -> Result<()> {
        let _call = self.list("creating a checkpoint", CHECKPOINT_MAX);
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
        self.engine.sizes()
    }

    fn close(&self) -> Result<()> {
        let _call = self.list("closing", CHECKPOINT_MAX);
        self.engine.close()
    }
}

impl<E: Engine> fmt::Debug for MonitoredEngine<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.engine.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::memory::Memory;

    /// An engine that only applies a batch or reads a record when the test allows it, and that panics during a checkpoint.
    #[derive(Debug)]
    struct BlockingEngine(Memory, Mutex<mpsc::Receiver<()>>);

    impl Engine for BlockingEngine {
        fn kind(&self) -> Kind {
            Kind::Memory
        }
        fn recovers_prefix(&self) -> bool {
            true
        }
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
            self.1.lock().recv().unwrap();
            self.0.get(key)
        }
        fn write(&self, writes: &[Write]) -> Result<()> {
            self.1.lock().recv().unwrap();
            self.0.write(writes)
        }
        fn view(&self) -> Result<Box<dyn View>> {
            self.0.view()
        }
        fn checkpoint(&self) -> Result<()> {
            panic!("sled panics, too")
        }
        fn sizes(&self) -> Result<Sizes> {
            self.0.sizes()
        }
        fn close(&self) -> Result<()> {
            self.0.close()
        }
    }

    #[test]
    fn a_call_is_listed_until_it_returns() {
        let (let_go, held) = mpsc::sync_channel(1);
        let calls = Calls::default();
        let engine = Arc::new(MonitoredEngine::new(
            BlockingEngine(Memory::default(), Mutex::new(held)),
            calls.clone(),
        ));
        assert!(calls.list().is_empty());
        let applying = {
            let engine = engine.clone();
            std::thread::spawn(move || engine.apply(Batch::default()))
        };
        let listed = loop {
            match &calls.list()[..] {
                [] => std::thread::yield_now(),
                [one] => break one.clone(),
                more => panic!("{more:?}"),
            }
        };
        assert_eq!((listed.operation, listed.limit), ("applying a batch", WRITE_MAX));
        drop(engine.view().unwrap());
        assert_eq!(calls.list(), [listed], "a finished call is no longer listed");
        let_go.send(()).unwrap();
        applying.join().unwrap().unwrap();
        assert!(calls.list().is_empty());
        let checkpoint = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| engine.checkpoint()));
        assert!(checkpoint.is_err() && calls.list().is_empty());
    }

    #[test]
    fn a_read_that_hangs_is_listed() {
        let (let_go, held) = mpsc::sync_channel(1);
        let calls = Calls::default();
        let engine = MonitoredEngine::new(BlockingEngine(Memory::default(), Mutex::new(held)), calls.clone());
        let reading = std::thread::spawn(move || engine.get(b"key"));
        let started = std::time::Instant::now();
        while calls.list().is_empty() && started.elapsed() < Duration::from_secs(30) {
            std::thread::yield_now();
        }
        let listed = calls.list();
        let_go.send(()).unwrap();
        reading.join().unwrap().unwrap();
        assert_eq!(listed.iter().map(|call| call.operation).collect::<Vec<_>>(), ["reading a record"]);
    }
}
