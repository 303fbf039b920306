//! Measures how busy a replica is.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Older calls fade out with this time constant.
const SECONDS: u64 = 30;

#[derive(Debug, Default)]
pub struct CallRate {
    calls: AtomicU64,
    /// The generation of the range whose calls are counted.
    generation: AtomicU64,
}

impl CallRate {
    pub(super) fn add(&self, keys: usize) {
        self.calls.fetch_add(keys as u64, Relaxed);
    }

    /// Called once a second. A new range starts at 0, or the parent of a split would seem far busier than its children.
    pub(crate) fn fade(&self, generation: u64) {
        let before = self.generation.swap(generation, Relaxed);
        if before != 0 && before != generation {
            self.calls.store(0, Relaxed);
        }
        self.calls.fetch_sub(self.per_second(), Relaxed);
    }

    pub(crate) fn per_second(&self) -> u64 {
        self.calls.load(Relaxed).div_ceil(SECONDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_calls_from_before_a_split_do_not_count() {
        let rate = CallRate::default();
        rate.add(30_000);
        rate.fade(1);
        rate.fade(1);
        assert!((900..1000).contains(&rate.per_second()));
        rate.fade(2);
        assert_eq!(rate.per_second(), 0);
    }
}
