//! The queue of changes waiting to be written.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rushkv_base::types::LogId;

use super::group_log::Cell;
use super::segments::Segment;
use super::{Done, Entry};

/// An entry's payload, or its location on disk.
#[derive(Debug, Clone)]
pub(super) enum Source {
    Memory(Bytes),
    Disk { segment: Arc<Segment>, offset: u64, payload_bytes: usize },
}

/// A change to a log. It has already been applied in memory.
#[derive(Debug)]
pub(super) enum Change {
    Append(Vec<Entry>),
    Vote(Bytes),
    Truncate(u64),
    Purge(LogId),
    Destroy,
    Barrier,
    /// A copy of the log's vote and purge point. If `entries` is set, it also contains all entries of the log: see
    /// [`Record::State`](super::format::Record::State).
    Copy {
        vote: Option<Bytes>,
        purged: Option<LogId>,
        entries: Option<Vec<(LogId, Source)>>,
    },
}

pub(super) struct Item {
    /// Items are numbered consecutively, in the order in which they were queued.
    pub(super) number: u64,
    pub(super) cell: Arc<Cell>,
    pub(super) change: Change,
    /// Maximum number of bytes that the change needs in a batch.
    pub(super) bytes: usize,
    /// Number of permits that the caller acquired from the queue's semaphore for this item.
    pub(super) permits: usize,
    /// `None` for changes that the writer itself submitted.
    pub(super) done: Option<Done>,
}

/// The state of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Open,
    /// No more changes are accepted, but queued ones will still be written.
    Closing,
    /// No more changes will be written.
    Stopped,
}

pub(super) struct Inner {
    pub(super) phase: Phase,
    items: VecDeque<Item>,
    next_number: u64,
    asleep: bool,
    woken: bool,
}

/// The queued changes of all logs, in order. Callers have to acquire permits before they add a change, which limits the
/// size of the queue.
pub(super) struct Queue {
    inner: Mutex<Inner>,
    wake: Condvar,
    /// Wakes a writer that runs as a task instead of a thread.
    #[cfg(any(test, feature = "testing"))]
    task_wake: tokio::sync::Notify,
}

/// The writer's next task.
pub(super) enum Work {
    Batch(Vec<Item>),
    /// The writer was woken without a change to write, for example by a probe.
    Wakeup,
    /// The queue is empty and closed.
    Closed,
}

impl Queue {
    pub(super) fn new() -> Queue {
        let inner =
            Inner { phase: Phase::Open, items: VecDeque::new(), next_number: 0, asleep: false, woken: false };
        Queue {
            inner: Mutex::new(inner),
            wake: Condvar::new(),
            #[cfg(any(test, feature = "testing"))]
            task_wake: tokio::sync::Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub(super) fn push(&self, mut inner: MutexGuard<'_, Inner>, item: Item) {
        assert_eq!(item.number, inner.next_number, "items are numbered consecutively");
        inner.next_number += 1;
        inner.items.push_back(item);
        let asleep = inner.asleep;
        drop(inner);
        if asleep {
            self.wake.notify_one();
        }
        #[cfg(any(test, feature = "testing"))]
        self.task_wake.notify_one();
    }

    /// Makes the writer run one iteration of its loop.
    pub(super) fn wake(&self) {
        self.lock().woken = true;
        self.wake.notify_one();
        #[cfg(any(test, feature = "testing"))]
        self.task_wake.notify_one();
    }

    /// Stops accepting changes. Returns true if the queue was open.
    pub(super) fn close(&self) -> bool {
        let mut inner = self.lock();
        let open = inner.phase == Phase::Open;
        if open {
            inner.phase = Phase::Closing;
        }
        drop(inner);
        self.wake.notify_one();
        #[cfg(any(test, feature = "testing"))]
        self.task_wake.notify_one();
        open
    }

    /// Stops the queue and returns the remaining items.
    pub(super) fn stop(&self) -> Vec<Item> {
        let mut inner = self.lock();
        inner.phase = Phase::Stopped;
        inner.items.drain(..).collect()
    }

    /// Waits for work. Returns as many items as fit into `bytes`, the space left in the current segment, but at least
    /// one. If the first item does not fit, the batch will start a new segment and may contain up to `bytes_max` bytes.
    pub(super) fn take(&self, bytes: usize, bytes_max: usize) -> Work {
        let mut inner = self.lock();
        while inner.items.is_empty() && !inner.woken && inner.phase == Phase::Open {
            inner.asleep = true;
            self.wake.wait(&mut inner);
            inner.asleep = false;
        }
        inner.take(bytes, bytes_max)
    }

    /// Like [`Queue::take`], but does not block the thread.
    #[cfg(any(test, feature = "testing"))]
    pub(super) async fn take_async(&self, bytes: usize, bytes_max: usize) -> Work {
        loop {
            {
                let mut inner = self.lock();
                if !inner.items.is_empty() || inner.woken || inner.phase != Phase::Open {
                    return inner.take(bytes, bytes_max);
                }
            }
            self.task_wake.notified().await;
        }
    }
}

impl Inner {
    fn take(&mut self, bytes: usize, bytes_max: usize) -> Work {
        self.woken = false;
        let Some(first) = self.items.front() else {
            return if self.phase == Phase::Open { Work::Wakeup } else { Work::Closed };
        };
        let limit = if first.bytes <= bytes { bytes.min(bytes_max) } else { bytes_max };
        let mut taken = Vec::new();
        let mut sum = 0;
        while let Some(item) = self.items.front() {
            sum += item.bytes;
            if sum > limit && !taken.is_empty() {
                break;
            }
            taken.extend(self.items.pop_front());
        }
        Work::Batch(taken)
    }

    pub(super) fn next_number(&self) -> u64 {
        self.next_number
    }
}
