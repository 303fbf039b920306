//! Partition time, in milliseconds. It decides when records expire.
//!
//! The leader measures the time with its monotonic clock, and stamps the entries that depend on it. Stamps never
//! decrease within a log: proposals are stamped in the order in which they enter the log, and a new leader continues
//! from the newest stamp that it has applied. No wall clock is read, because wall clocks jump and differ between nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rushkv_base::runtime;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum difference between consecutive stamps. While the leader's process, disk or network is stalled, clients can't
/// renew their records, so the partition time must pause as well.
const STEP_MAX: Duration = Duration::from_secs(1);

/// The partition time as of the last applied entry. The replica's state machine updates it.
#[derive(Debug, Default)]
pub struct Clock {
    applied: AtomicU64,
    is_running: AtomicBool,
    started: Notify,
}

impl Clock {
    /// Publishes the newest applied stamp. `is_running` is true while the time advances, that is, while the state
    /// contains expiring records and clients can renew them. Call this once the entry's effects are visible to reads.
    pub fn publish(&self, applied: u64, is_running: bool) {
        let was_running = self.is_running.swap(is_running, Ordering::Relaxed);
        self.applied.store(applied, Ordering::Release);
        if is_running && !was_running {
            self.started.notify_one();
        }
    }

    /// Returns the newest applied stamp, or 0 if there is none.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Relaxed)
    }

    /// Waits until the clock is running. Only one task may call this.
    pub async fn wait_until_running(&self) {
        while !self.is_running() {
            self.started.notified().await;
        }
    }
}

/// Measures partition time while this replica is the leader, and stamps its proposals.
#[derive(Debug)]
pub(super) struct Stamper {
    clock: Arc<Clock>,
    needs_time: fn(&[u8]) -> bool,
    /// The time of the last stamp. It includes fractions of a millisecond, so that no time is lost if stamps are
    /// frequent.
    time: Duration,
    stamped_at: Instant,
    /// The stamp of the newest command that needed one. Until a newer stamp has been applied, `clock` may not reflect
    /// the effects of that command yet.
    newest_needed: Option<u64>,
}

impl Stamper {
    /// Creates a stamper. `needs_time` is [`Machine::needs_time`](super::Machine::needs_time).
    pub fn new(clock: Arc<Clock>, needs_time: fn(&[u8]) -> bool) -> Stamper {
        let (time, stamped_at) = (Duration::ZERO, Instant::now());
        Stamper { clock, needs_time, time, stamped_at, newest_needed: None }
    }

    /// Continues from the newest stamp that this replica has applied. Call this when the replica has become the
    /// leader and has applied all entries of earlier terms.
    pub fn start_term(&mut self) {
        self.time = Duration::from_millis(self.clock.applied());
        self.stamped_at = Instant::now();
        self.newest_needed = None;
    }

    /// Returns the stamp for the next command of this term, or `None` if the command does not depend on the time.
    ///
    /// The commands of a batch have the same `now`. Two that lock the same record can't see each other's locks, and must agree on
    /// whether it has expired.
    pub fn stamp(&mut self, command: &[u8], now: Instant) -> Option<u64> {
        let needs_time = (self.needs_time)(command);
        if !needs_time && !self.is_time_used() {
            return None;
        }
        let applied = Duration::from_millis(self.clock.applied());
        if applied > self.time {
            // An import has advanced the time.
            (self.time, self.stamped_at) = (applied, now);
        }
        self.time += runtime::measured(now - self.stamped_at).min(STEP_MAX);
        self.stamped_at = now;
        let time = u64::try_from(self.time.as_millis()).unwrap_or(u64::MAX);
        if needs_time {
            self.newest_needed = Some(time);
        }
        Some(time)
    }

    /// Returns whether there may be records with an expiry, including those whose writes have not been applied yet.
    fn is_time_used(&self) -> bool {
        // Read the applied stamp before `is_running`. If the applied stamp is newer than the command's, `is_running`
        // already reflects the command's effects.
        let applied = self.clock.applied();
        self.newest_needed.is_some_and(|newest| applied <= newest) || self.clock.is_running()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const PLAIN: &[u8] = b"plain";
    const EXPIRING: &[u8] = b"!";

    fn stamper(applied: u64) -> (Arc<Clock>, Stamper) {
        let clock = Arc::new(Clock::default());
        clock.publish(applied, false);
        let mut stamper = Stamper::new(clock.clone(), |command| command == EXPIRING);
        stamper.start_term();
        (clock, stamper)
    }

    #[tokio::test(start_paused = true)]
    async fn time_continues_from_the_newest_applied_stamp() {
        let (_, mut stamper) = stamper(5000);
        advance(Duration::from_millis(300)).await;
        assert_eq!(stamper.stamp(EXPIRING, Instant::now()), Some(5300));
        // Fractions of a millisecond add up.
        for _ in 0..100 {
            advance(Duration::from_micros(350)).await;
            stamper.stamp(EXPIRING, Instant::now());
        }
        assert_eq!(stamper.stamp(EXPIRING, Instant::now()), Some(5335));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_stood_still_for_a_minute_expires_nothing() {
        let (_, mut stamper) = stamper(0);
        stamper.stamp(EXPIRING, Instant::now());
        advance(Duration::from_secs(60)).await;
        assert_eq!(stamper.stamp(EXPIRING, Instant::now()).unwrap(), 1000);
        advance(Duration::from_millis(250)).await;
        assert_eq!(stamper.stamp(EXPIRING, Instant::now()).unwrap(), 1250);
    }

    #[tokio::test(start_paused = true)]
    async fn commands_are_only_stamped_if_a_record_may_expire() {
        let (clock, mut stamper) = stamper(100);
        assert_eq!(stamper.stamp(PLAIN, Instant::now()), None);
        let needed = stamper.stamp(EXPIRING, Instant::now()).unwrap();
        assert!(stamper.stamp(PLAIN, Instant::now()).is_some(), "the expiring write is not applied yet");
        clock.publish(needed, true);
        advance(Duration::from_millis(1)).await;
        let later = stamper.stamp(PLAIN, Instant::now()).unwrap();
        assert!(later > needed);
        clock.publish(later, true);
        assert!(stamper.stamp(PLAIN, Instant::now()).is_some(), "a record expires");
        clock.publish(later, false);
        assert_eq!(stamper.stamp(PLAIN, Instant::now()), None, "the record was removed");
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_clock_wakes_its_task_when_it_starts() {
        let clock = Clock::default();
        let woken = clock.wait_until_running();
        let started = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            clock.publish(1, true);
        };
        tokio::join!(woken, started);
        clock.publish(2, true);
        clock.wait_until_running().await;
    }
}
