//! The threads that wait for the disk on behalf of short reads (`docs/decisions/memory.md`).
//!
//! Waking a thread costs a fifth of such a read. So there are few threads, and each goes on while reads are waiting.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use rushkv_base::runtime;
use tokio::sync::oneshot;

/// With this many reads in flight for each core, a disk that takes a millisecond keeps the cores busy.
const THREADS_PER_CORE: usize = 8;

/// On a machine with many cores, the readers would otherwise take all threads that the node's memory allows.
const THREADS_MAX: usize = 64;

type Read = Box<dyn FnOnce() + Send>;

/// A queue of reads, and the threads that work on it. The callers have to limit its length.
#[derive(Clone)]
pub struct Readers(Arc<Mutex<Queue>>);

struct Queue {
    waiting: VecDeque<Read>,
    /// How many more threads may start.
    spare_threads: usize,
}

impl Default for Readers {
    fn default() -> Readers {
        Readers::new(THREADS_MAX.min(THREADS_PER_CORE * runtime::cores()))
    }
}

impl Readers {
    fn new(threads: usize) -> Readers {
        Readers(Arc::new(Mutex::new(Queue { waiting: VecDeque::new(), spare_threads: threads })))
    }

    /// Runs `read` on one of the threads. It is skipped if the future is dropped before its turn.
    pub async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, result) = oneshot::channel();
        self.push(Box::new(move || {
            if !sender.is_closed() {
                drop(sender.send(read()));
            }
        }));
        match result.await {
            Ok(result) => result,
            // The read has panicked, which ends the process.
            Err(_) => std::future::pending().await,
        }
    }

    fn push(&self, read: Read) {
        let mut queue = self.0.lock();
        queue.waiting.push_back(read);
        if queue.spare_threads == 0 {
            return;
        }
        queue.spare_threads -= 1;
        drop(queue);
        let readers = self.clone();
        runtime::spawn_blocking(move || {
            while let Some(read) = readers.next_or_retire() {
                read();
            }
        });
    }

    /// A thread retires under the same lock as it finds the queue empty. Otherwise, a new read could be left without one.
    fn next_or_retire(&self) -> Option<Read> {
        let mut queue = self.0.lock();
        let next = queue.waiting.pop_front();
        queue.spare_threads += usize::from(next.is_none());
        next
    }
}

impl fmt::Debug for Readers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Readers").field("waiting", &self.0.lock().waiting.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn the_reads_of_one_task_overlap_up_to_the_limit() {
        let readers = Readers::new(4);
        let (together, running) = (Arc::new(Barrier::new(4)), Arc::new(AtomicUsize::new(0)));
        for _ in 0..3 {
            let reads = (0..40).map(|_| {
                let (together, running) = (together.clone(), running.clone());
                readers.run(move || {
                    running.fetch_add(1, SeqCst);
                    together.wait();
                    running.fetch_sub(1, SeqCst)
                })
            });
            assert_eq!(join_all(reads).await.into_iter().max(), Some(4));
        }
    }

    #[tokio::test]
    async fn a_read_is_skipped_if_nobody_waits_for_it() {
        let readers = Readers::new(1);
        let (release, released) = std::sync::mpsc::sync_channel(1);
        let mut first = Box::pin(readers.run(move || released.recv().unwrap()));
        assert_eq!((&mut first).now_or_never(), None);
        let reads = Arc::new(AtomicUsize::new(0));
        let count = || {
            let reads = reads.clone();
            readers.run(move || reads.fetch_add(1, SeqCst) + 1)
        };
        assert_eq!(count().now_or_never(), None);
        release.send(()).unwrap();
        assert_eq!(count().await, 1);
    }
}
