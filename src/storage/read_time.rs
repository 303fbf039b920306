//! Estimates whether the next read from an engine will wait for the disk, from how long recent ones have waited.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
// A simulation pauses this clock, so that a busy machine can't make its reads slow.
use tokio::time::Instant;

/// Handing a read to another thread costs about this much. A read from a fast SSD takes twice as long.
const MEAN_WAIT_MAX: Duration = Duration::from_micros(30);

/// Each read moves the mean by this part of the difference. So one wait of a millisecond makes the disk count as slow, and the
/// longer it was, the more fast reads have to follow.
const WEIGHT: u64 = 32;

/// A moving average of how long a read waits.
#[derive(Debug, Default)]
pub(super) struct ReadTime {
    mean_nanos: AtomicU64,
}

impl ReadTime {
    /// Runs a read, and counts its time if its thread has slept. On a busy machine, a read also takes long if other threads get
    /// the core, and more threads would only make that worse.
    pub fn measure<T>(&self, read: impl FnOnce() -> T) -> T {
        let (started, sleeps_before) = (Instant::now(), sleeps());
        let result = read();
        let took = started.elapsed();
        let has_waited = took > MEAN_WAIT_MAX && (sleeps_before.is_none() || sleeps() != sleeps_before);
        self.record(if has_waited { took } else { Duration::ZERO });
        result
    }

    /// Of two concurrent calls, one may be lost. That does not matter for an estimate.
    fn record(&self, waited: Duration) {
        let nanos = u64::try_from(waited.as_nanos()).unwrap_or(u64::MAX);
        let mean = self.mean_nanos.load(Relaxed);
        self.mean_nanos.store(mean - mean / WEIGHT + nanos / WEIGHT, Relaxed);
    }

    pub fn is_fast(&self) -> bool {
        Duration::from_nanos(self.mean_nanos.load(Relaxed)) <= MEAN_WAIT_MAX
    }
}

/// Returns how often this thread has given up its core. Some sandboxes don't count that, and always report 0.
fn sleeps() -> Option<u64> {
    let count = getrusage(UsageWho::RUSAGE_THREAD).ok()?.voluntary_context_switches();
    u64::try_from(count).ok().filter(|count| *count > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM_MEMORY: Duration = Duration::ZERO;
    const FROM_SSD: Duration = Duration::from_micros(100);

    /// Returns how many reads it takes until the estimate changes, if it does.
    fn reads_until_change(time: &ReadTime, reads: &[Duration]) -> Option<usize> {
        let was_fast = time.is_fast();
        let mut reads = reads.iter().cycle().take(1000);
        let position = reads.position(|took| {
            time.record(*took);
            time.is_fast() != was_fast
        });
        position.map(|position| position + 1)
    }

    #[test]
    fn the_disk_is_slow_while_many_reads_wait_for_it() {
        let time = ReadTime::default();
        assert_eq!(reads_until_change(&time, &[FROM_MEMORY, FROM_MEMORY, FROM_MEMORY, FROM_SSD]), None);
        assert!(reads_until_change(&time, &[FROM_SSD]).is_some_and(|reads| reads < 10));
        assert_eq!(reads_until_change(&time, &[FROM_SSD, FROM_MEMORY]), None);
        assert!(reads_until_change(&time, &[FROM_MEMORY]).is_some_and(|reads| reads < 30));
    }

    #[test]
    fn one_long_wait_is_enough() {
        let time = ReadTime::default();
        assert_eq!(reads_until_change(&time, &[Duration::from_millis(10)]), Some(1));
        assert!(reads_until_change(&time, &[FROM_MEMORY]).is_some_and(|reads| (50..100).contains(&reads)));
    }

    #[test]
    fn only_a_read_that_sleeps_has_waited() {
        const LONG: Duration = Duration::from_millis(2);
        let is_fast_after = |read: fn()| {
            let time = ReadTime::default();
            time.measure(read);
            time.is_fast()
        };
        let spin = || {
            let started = Instant::now();
            while started.elapsed() < LONG {}
        };
        assert!(!is_fast_after(|| std::thread::sleep(LONG)));
        // A page fault can make any code sleep.
        assert!(sleeps().is_none() || (0..20).any(|_| is_fast_after(spin)));
    }
}
