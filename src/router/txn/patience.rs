//! Decides how long the steps of a transaction may wait, and whether it starts again.
//!
//! While an attempt waits for one lock, calls wait for the locks that it already has. So it soon releases them, and starts
//! again. It keeps its age, and with it its place in each queue.

use std::time::Duration;

use tokio::time::Instant;

use crate::request::Deadline;

/// How long an attempt that holds a lock waits for others in one partition.
const PER_PARTITION: Duration = Duration::from_millis(250);

/// The same for all partitions together. It is shorter than the age at which calls stop waiting for a lock, so that they
/// usually keep their places in its queue.
const TOTAL: Duration = Duration::from_millis(1500);

/// The total doubles up to this for a transaction that has used it up. With many partitions or slow disks, its own steps take
/// that long, and it would never get past a busy key.
const TOTAL_MAX: Duration = Duration::from_secs(6);

/// The steps before the commit end up to this long before the deadline. Only the coordinator can tell that the transaction has
/// had no effect then, so its response has to arrive in time.
const MARGIN_MAX: Duration = Duration::from_millis(250);

/// How long an attempt that holds a lock waits for the response of one partition.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Patience {
    started: Instant,
    /// The deadline for the steps before the commit.
    deadline: Deadline,
    total: Duration,
    /// When the current attempt got its first lock.
    locked_at: Option<Instant>,
}

/// Until when a step waits.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Limits {
    pub lock: Instant,
    pub response: Deadline,
}

impl Patience {
    pub fn new(deadline: Deadline, now: Instant) -> Patience {
        let margin = MARGIN_MAX.min(deadline.saturating_duration_since(now) / 4);
        Patience { started: now, deadline: deadline - margin, total: TOTAL, locked_at: None }
    }

    /// Returns the time since the first attempt began.
    pub fn age(&self, now: Instant) -> Duration {
        now - self.started
    }

    pub fn note_lock(&mut self, now: Instant) {
        self.locked_at.get_or_insert(now);
    }

    pub fn of_next_step(&self, now: Instant) -> Limits {
        match self.locked_at {
            // The attempt is in nobody's way.
            None => Limits { lock: self.deadline, response: self.deadline },
            Some(locked_at) => Limits {
                lock: self.deadline.min(now + PER_PARTITION).min(locked_at + self.total),
                response: self.deadline.min(now + STEP_TIMEOUT),
            },
        }
    }

    /// Returns whether to start another attempt after one that has given up on a lock.
    pub fn restart(&mut self, now: Instant) -> bool {
        let held = self.locked_at.take().map_or(Duration::ZERO, |locked_at| now - locked_at);
        if held >= self.total {
            self.total = TOTAL_MAX.min(2 * self.total);
        }
        // Behind an old lock, it has given up at once. The caller pauses then.
        held >= PER_PARTITION && now + PER_PARTITION < self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Runs attempts whose steps each wait for a lock for this long. Returns how long each attempt held its first lock, and
    /// whether the last one got all of them.
    fn run(partitions: u32, wait: Duration, timeout: Duration) -> (Vec<Duration>, bool) {
        let mut now = Instant::now();
        let (mut patience, mut held) = (Patience::new(now + timeout, now), Vec::new());
        loop {
            let locked_at = now;
            patience.note_lock(now);
            let has_all = (1..partitions).all(|_| {
                let (free_at, limit) = (now + wait, patience.of_next_step(now).lock);
                now = free_at.min(limit);
                free_at <= limit
            });
            held.push(now - locked_at);
            if has_all || !patience.restart(now) {
                return (held, has_all);
            }
        }
    }

    #[test]
    fn a_long_queue_never_keeps_other_keys_locked_for_long() {
        let (held, has_all) = run(2, 60 * SECOND, 10 * SECOND);
        assert!(!has_all && held.len() > 30, "{held:?}");
        assert!(held.iter().all(|held| *held == PER_PARTITION), "{held:?}");
    }

    #[test]
    fn a_transaction_on_many_busy_partitions_gets_through() {
        assert_eq!(run(101, SECOND / 25, 10 * SECOND), (vec![TOTAL, 2 * TOTAL, 4 * SECOND], true));
    }

    #[test]
    fn no_attempt_waits_for_longer_than_the_maximum() {
        let (held, has_all) = run(128, SECOND / 5, 60 * SECOND);
        assert_eq!((held.into_iter().max(), has_all), (Some(TOTAL_MAX), false));
    }

    #[test]
    fn the_first_step_waits_almost_until_the_deadline() {
        let now = Instant::now();
        for (timeout, usable) in [(10 * SECOND, 10 * SECOND - MARGIN_MAX), (SECOND / 5, SECOND * 3 / 20)] {
            let mut patience = Patience::new(now + timeout, now);
            assert_eq!(patience.of_next_step(now), Limits { lock: now + usable, response: now + usable });
            assert!(!patience.restart(now), "an attempt without a lock has had all the time there is");
        }
    }
}
