//! Reports how far a migration has got.

use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);

/// Logs the first and the last part of some work, and one in each [`INTERVAL`].
pub(super) struct Progress {
    what: &'static str,
    done: u64,
    total: u64,
    logged_at: Option<Instant>,
}

impl Progress {
    /// `what` names the units of the work.
    pub fn new(what: &'static str, total: u64) -> Progress {
        Progress { what, done: 0, total, logged_at: None }
    }

    pub fn add(&mut self, count: u64) {
        self.done += count;
        if self.done == self.total || self.logged_at.is_none_or(|at| at.elapsed() >= INTERVAL) {
            self.logged_at = Some(Instant::now());
            tracing::info!(done = self.done, total = self.total, "migrating {}", self.what);
        }
    }
}
