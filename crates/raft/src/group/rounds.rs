//! Lets all reads that arrive during one round of messages share the next one. They wait for one value, so there is no queue that
//! a user could fill.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::Histogram;
use tokio::sync::{SetOnce, mpsc};
use tokio::time::{Instant, timeout_at};

use super::ReadError;

type Outcome<T> = Arc<SetOnce<Result<T, ReadError>>>;

/// The side of the reads. Clones share the rounds.
#[derive(Debug, Clone)]
pub(super) struct Rounds<T> {
    /// The outcome of the round that has not started yet.
    next: Arc<Mutex<Outcome<T>>>,
    wakeups: mpsc::Sender<()>,
}

/// The side of the task that runs the rounds.
#[derive(Debug)]
pub(super) struct Starter<T> {
    next: Arc<Mutex<Outcome<T>>>,
    wakeups: mpsc::Receiver<()>,
    readers_per_round: Histogram,
}

/// A round that has started. No more reads join it.
#[derive(Debug)]
pub(super) struct Round<T>(Outcome<T>);

impl<T: Clone> Rounds<T> {
    pub fn new(readers_per_round: Histogram) -> (Rounds<T>, Starter<T>) {
        let next = Arc::new(Mutex::new(Outcome::default()));
        let (sender, wakeups) = mpsc::channel(1);
        (Rounds { next: next.clone(), wakeups: sender }, Starter { next, wakeups, readers_per_round })
    }

    /// Returns the outcome of a round that starts after this call.
    pub async fn join(&self, deadline: Instant) -> Result<T, ReadError> {
        let outcome = self.next.lock().clone();
        // If the channel is full, the task is about to start a round anyway.
        if let Err(mpsc::error::TrySendError::Closed(())) = self.wakeups.try_send(()) {
            return Err(ReadError::Stopped("closed".into()));
        }
        timeout_at(deadline, outcome.wait()).await.map_err(|_| ReadError::Deadline)?.clone()
    }
}

impl<T> Starter<T> {
    /// Waits for a read. Look at the state of the replica only afterwards, because a read must not use anything from before it
    /// has arrived. Returns `None` once the replica has no handles.
    pub async fn start(&mut self) -> Option<Round<T>> {
        loop {
            self.wakeups.recv().await?;
            let outcome = std::mem::take(&mut *self.next.lock());
            let readers = Arc::strong_count(&outcome) - 1;
            if readers > 0 {
                self.readers_per_round.observe(readers as f64);
                return Some(Round(outcome));
            }
        }
    }
}

impl<T> Round<T> {
    pub fn end(self, result: Result<T, ReadError>) {
        // This can't fail, because each round ends only once.
        let _ = self.0.set(result);
    }
}
