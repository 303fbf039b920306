//! Detects calls to an engine that never return. The record cache, through which all calls pass, enters them in a list,
//! which the watchdog checks.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;

use super::Kind;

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
    fn list(&self) -> Vec<InFlightCall> {
        self.0.lock().calls.clone()
    }

    fn begin(&self, operation: &'static str, limit: Duration) -> CallGuard {
        let mut listing = self.0.lock();
        listing.last_id += 1;
        let id = listing.last_id;
        listing.calls.push(InFlightCall { id, operation, limit });
        CallGuard { id, calls: self.clone() }
    }
}

/// Lists the calls to one engine, each until its guard is dropped.
pub(super) struct Monitor {
    write_max: Duration,
    calls: Calls,
}

/// A guard that removes a call from the list on drop, even if the call panics.
pub(super) struct CallGuard {
    id: u64,
    calls: Calls,
}

impl Monitor {
    pub(super) fn new(kind: Kind, calls: Calls) -> Monitor {
        let write_max = match kind {
            Kind::Fjall => WRITE_MAX_FJALL,
            Kind::Sled | Kind::Memory => WRITE_MAX,
        };
        Monitor { write_max, calls }
    }

    /// Lists a call that may take as long as a write.
    pub(super) fn short_call(&self, operation: &'static str) -> CallGuard {
        self.calls.begin(operation, self.write_max)
    }

    /// Lists a call that may take as long as a checkpoint.
    pub(super) fn long_call(&self, operation: &'static str) -> CallGuard {
        self.calls.begin(operation, CHECKPOINT_MAX)
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.calls.0.lock().calls.retain(|call| call.id != self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use bytes::Bytes;

    use super::*;
    use crate::memory::Memory;
    use crate::record_cache::CachedEngine;
    use crate::{Batch, Engine, Result, Sizes, View, Write};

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
        let engine = Arc::new(CachedEngine::new(
            BlockingEngine(Memory::default(), Mutex::new(held)),
            1 << 20,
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
        let engine =
            CachedEngine::new(BlockingEngine(Memory::default(), Mutex::new(held)), 1 << 20, calls.clone());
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
