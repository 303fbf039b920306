//! Measures how busy a replica is.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Older calls fade out with this time constant.
const SECONDS: u64 = 30;

#[derive(Debug, Default)]
pub struct CallRate(AtomicU64);

impl CallRate {
    pub(super) fn add(&self, keys: usize) {
        self.0.fetch_add(keys as u64, Relaxed);
    }

    /// Called once a second.
    pub(crate) fn fade(&self) {
        self.0.fetch_sub(self.per_second(), Relaxed);
    }

    pub(crate) fn per_second(&self) -> u64 {
        self.0.load(Relaxed).div_ceil(SECONDS)
    }
}
