//! Predicts whether the next read from an engine will wait for the disk: after one has waited, others probably will.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

// A simulation pauses this clock, so that a busy machine can't make its reads slow.
use tokio::time::Instant;

use crate::os::sleeps;

/// Handing a read to another thread costs about this much, so a shorter wait does not matter.
const WAIT_MIN: Duration = Duration::from_micros(30);

/// After a wait, the disk counts as slow for this many times as long. So tasks spend less than a tenth of their time on waits,
/// whether these are many and short, or few and long.
const SLOW_PERIOD_FACTOR: u32 = 10;

/// A wait can take any time, for example if the process is stopped.
const SLOW_PERIOD_MAX: Duration = Duration::from_secs(10);

thread_local! {
    /// When the last read of this thread ended, and how often the thread had slept by then. Asking for that costs as much as a
    /// fast read, so a read that follows at once does not ask again.
    static LAST_READ: Cell<Option<(Instant, Option<u64>)>> = const { Cell::new(None) };
}

#[derive(Debug)]
pub(super) struct ReadTime {
    opened: Instant,
    /// In microseconds after `opened`.
    slow_until: AtomicU64,
}

impl ReadTime {
    pub fn new() -> ReadTime {
        ReadTime { opened: Instant::now(), slow_until: AtomicU64::new(0) }
    }

    /// Runs a read, and counts its time if its thread has slept. On a busy machine, a read also takes long if other threads get
    /// the core, and more threads would only make that worse.
    pub fn measure<T>(&self, read: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let known = LAST_READ.get().filter(|(ended, _)| started.saturating_duration_since(*ended) < WAIT_MIN);
        let mut count = known.map_or_else(sleeps, |(_, count)| count);
        let result = read();
        let ended = Instant::now();
        let took = ended.saturating_duration_since(started);
        if took > WAIT_MIN {
            let before = std::mem::replace(&mut count, sleeps());
            if before.is_none() || count != before {
                self.record_wait(took);
            }
        }
        LAST_READ.set(Some((ended, count)));
        result
    }

    fn record_wait(&self, took: Duration) {
        let period = took.saturating_mul(SLOW_PERIOD_FACTOR).min(SLOW_PERIOD_MAX);
        self.slow_until.fetch_max(micros(self.opened.elapsed() + period), Relaxed);
    }

    pub fn is_fast(&self) -> bool {
        self.slow_until.load(Relaxed) <= micros(self.opened.elapsed())
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_slow_period_depends_on_the_wait_and_not_on_later_reads() {
        for (wait_ms, period_ms) in [(1, 10), (200, 2000), (3_600_000, 10_000)] {
            let time = ReadTime::new();
            assert!(time.is_fast());
            time.record_wait(Duration::from_millis(wait_ms));
            time.record_wait(WAIT_MIN);
            (0..1000).for_each(|_| time.measure(|| ()));
            tokio::time::advance(Duration::from_millis(period_ms - 1)).await;
            assert!(!time.is_fast(), "{wait_ms}");
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(time.is_fast(), "{wait_ms}");
        }
    }

    #[test]
    fn only_a_read_that_sleeps_has_waited() {
        const LONG: Duration = Duration::from_millis(1);
        let has_waited = |read: fn()| {
            let time = ReadTime::new();
            time.measure(read);
            time.slow_until.into_inner() > 0
        };
        let spin = || {
            let started = Instant::now();
            while started.elapsed() < LONG {}
        };
        assert!(has_waited(|| std::thread::sleep(LONG)));
        // A page fault can make any code sleep.
        assert!(sleeps().is_none() || !(0..20).all(|_| has_waited(spin)));
    }
}
