//! The state that callers and the writer share.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rushkv_base::types::LogKey;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::group_log::{Cell, State};
use super::queue::{Change, Item, Phase, Queue};
use super::recovery::Recovered;
use super::{Cells, Done, Failed, Metrics, Options};

pub(super) struct Shared {
    pub(super) queue: Queue,
    /// Number of bytes that still fit into the queue.
    room: Semaphore,
    queue_bytes: usize,
    cells: Mutex<Cells>,
    failed: watch::Sender<Option<Failed>>,
    progress: Arc<WriterProgress>,
    cached_bytes: Arc<AtomicUsize>,
    disk_bytes: Arc<AtomicU64>,
    is_disk_low: AtomicBool,
    pub(super) has_doubtful_tail: bool,
    pub(super) doubtful_tails: u64,
    pub(super) last_batch: LastBatch,
    pub(super) metrics: Metrics,
}

/// The number of a log's last durable batch. Unlike a [`Wal`](super::Wal), it does not keep the log open.
#[derive(Debug, Clone, Default)]
pub struct LastBatch(Arc<AtomicU64>);

impl LastBatch {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    pub(super) fn set(&self, batch: u64) {
        self.0.store(batch, Ordering::Release);
    }
}

/// The writer's progress. It shows whether the writer is running, waiting for the disk, or stuck.
#[derive(Debug)]
pub(super) struct WriterProgress {
    counter: watch::Sender<u64>,
    /// When the writer's current disk call started, in milliseconds since `created`. The value is offset by one, so
    /// that 0 can mean that no call is in progress.
    call_started: AtomicU64,
    /// The total time of the finished calls that took at least [`SLOW_CALL_MS`].
    slow_ms: AtomicU64,
    created: Instant,
}

/// A busy log is always in some disk call, so only those that take this long can explain a slow write.
const SLOW_CALL_MS: u64 = 10;

impl WriterProgress {
    pub(super) fn new() -> WriterProgress {
        WriterProgress {
            counter: watch::Sender::new(0),
            call_started: AtomicU64::new(0),
            slow_ms: AtomicU64::new(0),
            created: Instant::now(),
        }
    }

    /// Records that the writer has made progress.
    pub(super) fn bump(&self) {
        self.counter.send_modify(|counter| *counter += 1);
    }

    pub(super) fn heartbeat(&self) -> u64 {
        *self.counter.borrow()
    }

    /// Runs an operation that may block on the disk, and records when it started. Most of these operations are fsyncs,
    /// but a stalled fsync also stalls every other operation that needs the file system's journal.
    pub(super) fn disk_call<T>(&self, call: impl FnOnce() -> T) -> T {
        let call_started = self.created.elapsed().as_millis() as u64 + 1;
        self.call_started.store(call_started, Ordering::Relaxed);
        self.bump();
        let result = call();
        self.slow_ms.fetch_add(self.current_slow_ms(), Ordering::Relaxed);
        self.call_started.store(0, Ordering::Relaxed);
        result
    }

    fn current_slow_ms(&self) -> u64 {
        self.blocked_for().map(|time| time.as_millis() as u64).filter(|ms| *ms >= SLOW_CALL_MS).unwrap_or(0)
    }

    pub(super) fn slow_ms(&self) -> u64 {
        self.current_slow_ms() + self.slow_ms.load(Ordering::Relaxed)
    }

    pub(super) fn blocked_for(&self) -> Option<Duration> {
        let call_started = self.call_started.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.created.elapsed().saturating_sub(Duration::from_millis(call_started)))
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Shared")
    }
}

impl Shared {
    pub(super) fn new(options: &Options, metrics: Metrics, recovered: &Recovered) -> Shared {
        Shared {
            queue: Queue::new(),
            room: Semaphore::new(options.queue_bytes.max(1)),
            queue_bytes: options.queue_bytes.max(1),
            cells: Mutex::new(recovered.cells.clone()),
            failed: watch::Sender::new(None),
            progress: recovered.segments.progress(),
            cached_bytes: recovered.cache.bytes(),
            disk_bytes: recovered.segments.disk_bytes(),
            is_disk_low: AtomicBool::new(false),
            has_doubtful_tail: recovered.has_doubtful_tail,
            doubtful_tails: recovered.doubtful_tails,
            last_batch: LastBatch(Arc::new(AtomicU64::new(recovered.next_batch.saturating_sub(1)))),
            metrics,
        }
    }

    fn lock_cells(&self) -> parking_lot::MutexGuard<'_, Cells> {
        self.cells.lock()
    }

    pub(super) fn cells(&self) -> Vec<Arc<Cell>> {
        self.lock_cells().values().cloned().collect()
    }

    pub(super) fn cell(&self, key: LogKey) -> Arc<Cell> {
        let new = || Arc::new(Cell::new(key, State::default()));
        self.lock_cells().entry(key).or_insert_with(new).clone()
    }

    /// Waits for room in the queue, then applies a change in memory and queues it. Either both happen or neither.
    pub(super) async fn submit(
        &self,
        cell: &Arc<Cell>,
        bytes: usize,
        apply: impl FnOnce(&mut State, u64) -> Change,
        done: Done,
    ) -> Result<(), Failed> {
        let permits = bytes.min(self.queue_bytes);
        match self.room.acquire_many(permits as u32).await {
            Ok(room) => room.forget(),
            Err(_closed) => return Err(refuse(self.stop_reason(), done)),
        }
        // There must be no `await` after this point. Otherwise, a call that is dropped while it waits could leave its
        // change half done.
        let mut state = cell.lock();
        let queue = self.queue.lock();
        if queue.phase != Phase::Open {
            drop((queue, state));
            return Err(refuse(self.stop_reason(), done));
        }
        let number = queue.next_number();
        let change = apply(&mut state, number);
        let item = Item { number, cell: cell.clone(), change, bytes, permits, done: Some(done) };
        self.queue.push(queue, item);
        Ok(())
    }

    /// Queues a copy of a log's current state on behalf of the writer. Does not wait for room in the queue, because the
    /// writer is the one that makes room. Returns false if the queue is closed.
    pub(super) fn submit_copy(&self, cell: &Arc<Cell>, copy: impl FnOnce(&State) -> (Change, usize)) -> bool {
        let state = cell.lock();
        let (change, bytes) = copy(&state);
        let queue = self.queue.lock();
        if queue.phase != Phase::Open {
            return false;
        }
        let number = queue.next_number();
        let item = Item { number, cell: cell.clone(), change, bytes, permits: 0, done: None };
        self.queue.push(queue, item);
        true
    }

    pub(super) fn release(&self, permits: usize) {
        self.room.add_permits(permits);
    }

    pub(super) fn add_cached_bytes(&self, bytes: usize) {
        self.cached_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn remove_cached_bytes(&self, bytes: usize) {
        self.cached_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.disk_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn is_disk_low(&self) -> bool {
        self.is_disk_low.load(Ordering::Relaxed)
    }

    pub(super) fn set_disk_low(&self, is_low: bool) {
        if self.is_disk_low.swap(is_low, Ordering::Relaxed) != is_low {
            self.queue.wake();
        }
    }

    /// Returns the first failure, if any.
    pub(super) fn failure(&self) -> Option<Failed> {
        self.failed.borrow().clone()
    }

    fn stop_reason(&self) -> Failed {
        self.failure().unwrap_or_else(|| Failed::new("closed"))
    }

    pub(super) async fn failed(&self) -> Failed {
        let mut failed = self.failed.subscribe();
        match failed.wait_for(Option::is_some).await {
            Ok(first) => first.clone().expect("wait_for returned, so there is an error"),
            Err(_) => unreachable!("the sender lives as long as self"),
        }
    }

    /// Fails all queued and future changes. Only the first failure is recorded.
    pub(super) fn fail(&self, failed: Failed) {
        self.fail_after(failed, Vec::new());
    }

    /// Like [`Shared::fail`], but first fails the items of `batch`, which were taken from the queue earlier.
    pub(super) fn fail_after(&self, failed: Failed, batch: Vec<Item>) {
        let first = self.failed.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert_with(|| failed.clone());
            is_first
        });
        if first {
            tracing::error!(%failed, "write-ahead log failed");
        }
        let queued = self.queue.stop();
        self.room.close();
        self.queue.wake();
        for item in batch.into_iter().chain(queued) {
            if let Some(done) = item.done {
                done(Err(failed.clone()));
            }
        }
        self.progress.bump();
    }

    pub(super) fn close(&self) {
        if self.queue.close() {
            self.room.close();
        }
    }

    pub(super) fn progress(&self) -> &WriterProgress {
        &self.progress
    }

    pub(super) async fn probe(&self, stall: Duration) -> Result<(), Failed> {
        let mut counter = self.progress.counter.subscribe();
        let before = *counter.borrow_and_update();
        self.queue.wake();
        loop {
            if let Some(failed) = self.failure() {
                return Err(failed);
            }
            if self.queue.lock().phase == Phase::Stopped {
                return Err(self.stop_reason());
            }
            if *counter.borrow_and_update() > before
                || self.progress.blocked_for().is_some_and(|stuck| stuck < stall)
            {
                return Ok(());
            }
            if counter.changed().await.is_err() {
                unreachable!("the sender lives as long as self");
            }
        }
    }
}

fn refuse(failed: Failed, done: Done) -> Failed {
    done(Err(failed.clone()));
    failed
}
