//! Keeps scans of often overwritten keys fast. A memtable of fjall has every write, and a scan steps over all of them. That
//! shows only in its time, so a slow page asks for a flush.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::replicas::Replicas;
use crate::runtime;
use crate::supervisor::{Ending, Pulse};

/// A page is slow if it takes this long, and [`TIME_PER_RECORD`] more for each of its records.
const TIME_PER_PAGE: Duration = Duration::from_millis(1);
const TIME_PER_RECORD: Duration = Duration::from_micros(10);

/// Pages are also slow on a busy node, and each flush adds a small table to each replica.
const PAUSE: Duration = Duration::from_secs(10);

/// After a slow page, pages need a thread for this many times its duration. So they can't occupy the threads of all calls.
const RECENT_FACTOR: u32 = 4;

#[derive(Debug, Default)]
pub(crate) struct SlowPages {
    noted: Notify,
    recent_until: Mutex<Option<Instant>>,
}

impl SlowPages {
    pub(in crate::replicas) fn note_page(&self, records: usize, took: Duration) {
        if took >= TIME_PER_PAGE + TIME_PER_RECORD * records as u32 {
            self.noted.notify_one();
            *self.recent_until.lock() = Some(Instant::now() + RECENT_FACTOR * took);
        }
    }

    pub(in crate::replicas) fn is_recent(&self, now: Instant) -> bool {
        self.recent_until.lock().is_some_and(|until| now < until)
    }
}

/// Drops the overwritten values of all replicas after a slow page. No call waits for that.
pub(crate) async fn run(replicas: Arc<Replicas>, pulse: Pulse) -> Ending {
    loop {
        pulse.wait(replicas.slow_pages.noted.notified()).await;
        let engine = replicas.store.engine().clone();
        // The next write or checkpoint reports a failure of the engine.
        if let Err(error) = runtime::try_blocking(move || engine.drop_old_values(&[])).await {
            tracing::debug!(error, "failed to drop overwritten values");
        }
        pulse.pause(PAUSE).await;
    }
}
