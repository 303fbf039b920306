//! Smooths the levels that a node observes for one cause.
//!
//! To keep leadership from moving back and forth, brief slowdowns are ignored, and a node may lead again only
//! after a minute without problems. This time doubles if the problems return soon, for example because the free disk
//! space stays close to the reserve.

use std::time::Duration;

use rushkv_protocol::backoff::Backoff;
use tokio::time::Instant;

use super::level::{CANT_WRITE, MARGIN, is_much_worse};

/// How long a slowdown must last before the node reports it.
const SLOW_AFTER: Duration = Duration::from_secs(10);

/// How long an improvement must last before the node reports it. This time doubles, up to [`BETTER_AFTER_MAX`], if the
/// last improvement lasted for less than [`BETTER_AFTER_MAX`].
const BETTER_AFTER: Duration = Duration::from_secs(60);
const BETTER_AFTER_MAX: Duration = Duration::from_secs(600);

/// Health shows a slowdown until it has not been observed for this long. The operator then sees that a repair has worked,
/// although the node does not lead yet.
const SHOWN_FOR: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct History {
    level: u32,
    /// Set while the observed level stays consistently above or below `level`. Holds the time when the deviation began
    /// and the closest value to `level` observed since.
    change: Option<(Instant, u32)>,
    /// How long the next improvement must last.
    better_after: Backoff,
    /// The level after the last change that was large enough to move leadership. Smaller changes don't count as
    /// relapses.
    reference: u32,
    /// When `reference` last fell, unless it has risen since then.
    improved_at: Option<Instant>,
    /// When the last observation was bad enough to move leadership.
    bad_at: Option<Instant>,
}

impl Default for History {
    fn default() -> History {
        History {
            level: 0,
            change: None,
            better_after: Backoff::new(BETTER_AFTER, BETTER_AFTER_MAX),
            reference: 0,
            improved_at: None,
            bad_at: None,
        }
    }
}

impl History {
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Returns whether the level is much worse than `best`, and its cause is still there.
    pub fn is_problem(&self, best: u32, now: Instant) -> bool {
        is_much_worse(self.level, best) && self.bad_at.is_some_and(|bad_at| now - bad_at < SHOWN_FOR)
    }

    /// Records an observation, and returns the level to report.
    pub fn observe(&mut self, seen: u32, now: Instant) -> u32 {
        if seen >= MARGIN {
            self.bad_at = Some(now);
        }
        if seen == self.level {
            self.change = None;
            return self.level;
        }
        let is_worse = |level: u32| level > self.level;
        let (since, nearest) = match self.change {
            Some((since, nearest)) if is_worse(nearest) == is_worse(seen) => {
                (since, if is_worse(seen) { nearest.min(seen) } else { nearest.max(seen) })
            }
            _ => (now, seen),
        };
        let lasts = match seen {
            CANT_WRITE => Duration::ZERO,
            seen if is_worse(seen) => SLOW_AFTER,
            _ => self.better_after.delay(),
        };
        if now - since >= lasts {
            self.level = if seen == CANT_WRITE { seen } else { nearest };
            self.change = None;
            if self.level.abs_diff(self.reference) >= MARGIN {
                if self.level < self.reference {
                    self.improved_at = Some(now);
                } else if let Some(improved_at) = self.improved_at.take() {
                    self.better_after.record(now - improved_at >= BETTER_AFTER_MAX);
                }
                self.reference = self.level;
            }
        } else {
            self.change = Some((since, nearest));
        }
        self.level
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes one of the given levels per second, and returns the level that is reported after each.
    fn levels(history: &mut History, now: &mut Instant, seen: impl IntoIterator<Item = u32>) -> Vec<u32> {
        let second = |seen| {
            *now += Duration::from_secs(1);
            history.observe(seen, *now)
        };
        seen.into_iter().map(second).collect()
    }

    #[test]
    fn a_problem_is_relative_and_ends_soon_after_its_cause() {
        let (mut history, mut now) = (History::default(), Instant::now());
        levels(&mut history, &mut now, [3; 10]);
        assert!(!history.is_problem(0, now));
        levels(&mut history, &mut now, [3]);
        assert!(history.is_problem(1, now) && !history.is_problem(2, now));
        assert_eq!(levels(&mut history, &mut now, [0; 5]), [3; 5]);
        assert!(!history.is_problem(0, now));
    }

    #[test]
    fn a_low_disk_counts_immediately_and_a_slow_one_only_if_it_stays_slow() {
        let (mut history, mut now) = (History::default(), Instant::now());
        assert_eq!(levels(&mut history, &mut now, [3, 3, 3, 0, 3, 3]), [0; 6], "slow for a moment");
        assert_eq!(levels(&mut history, &mut now, [2, 4, 4, 4, 4, 4, 4, 4, 4]), [0, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(levels(&mut history, &mut now, [CANT_WRITE]), [CANT_WRITE]);
    }

    #[test]
    fn a_node_recovers_after_a_minute_without_trouble() {
        let (mut history, mut now) = (History::default(), Instant::now());
        levels(&mut history, &mut now, [CANT_WRITE]);
        let flickering = (0..200).map(|second| if second % 50 == 0 { CANT_WRITE } else { 0 });
        assert!(levels(&mut history, &mut now, flickering).iter().all(|level| *level == CANT_WRITE));
        let after = levels(&mut history, &mut now, [0; 70]);
        assert_eq!(
            after.iter().filter(|level| **level == CANT_WRITE).count(),
            11,
            "the last 49 seconds were good already"
        );
        assert_eq!(after[69], 0);
    }

    /// Returns how many seconds pass after the given levels until the node has recovered.
    fn recovery_seconds(
        history: &mut History,
        now: &mut Instant,
        seen: impl IntoIterator<Item = u32>,
    ) -> u32 {
        levels(history, now, seen);
        (1..).find(|_| levels(history, now, [0]) == [0]).unwrap()
    }

    #[test]
    fn recovery_takes_longer_each_time_that_a_node_relapses() {
        let (mut history, mut now) = (History::default(), Instant::now());
        let seconds = [(); 6].map(|()| recovery_seconds(&mut history, &mut now, [CANT_WRITE]));
        assert_eq!(seconds, [61, 121, 241, 481, 601, 601]);
        levels(&mut history, &mut now, [0; 600]);
        let seconds = recovery_seconds(&mut history, &mut now, [CANT_WRITE]);
        assert_eq!(seconds, 61, "the node was healthy for long enough");
    }

    #[test]
    fn changes_that_move_no_leadership_are_no_relapses() {
        let slightly_slower = vec![1; 11];
        let gradually_slower = [[1_u32; 11], [2; 11]].concat();
        for (seen, expected) in [(slightly_slower, [61, 61, 61]), (gradually_slower, [61, 121, 241])] {
            let (mut history, mut now) = (History::default(), Instant::now());
            let seconds = [(); 3].map(|()| recovery_seconds(&mut history, &mut now, seen.clone()));
            assert_eq!(seconds, expected);
        }
    }
}
