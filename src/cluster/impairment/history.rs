//! Keeps leadership from moving back and forth: a level rises immediately, but falls only after a minute without problems.
//! This time doubles if the problems return soon, for example because the free disk space stays close to the reserve.

use std::collections::BTreeMap;
use std::time::Duration;

use rushkv_protocol::backoff::Backoff;
use tokio::time::Instant;

use super::level::MARGIN;

/// How long an improvement must last before the node reports it. This time doubles, up to [`BETTER_AFTER_MAX`], if the
/// last improvement lasted for less than [`BETTER_AFTER_MAX`].
const BETTER_AFTER: Duration = Duration::from_secs(60);
const BETTER_AFTER_MAX: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct History {
    level: u32,
    /// When each level was last observed, unless that is longer ago than `better_after`.
    seen_at: BTreeMap<u32, Instant>,
    /// How long the next improvement must last.
    better_after: Backoff,
    /// The level after the last change that was large enough to move leadership. Smaller changes don't count as
    /// relapses.
    reference: u32,
    /// When `reference` last fell, unless it has risen since then.
    improved_at: Option<Instant>,
}

impl Default for History {
    fn default() -> History {
        History {
            level: 0,
            seen_at: BTreeMap::new(),
            better_after: Backoff::new(BETTER_AFTER, BETTER_AFTER_MAX),
            reference: 0,
            improved_at: None,
        }
    }
}

impl History {
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Records an observation, and returns the level to report: the highest recent one. A recovery passes through the levels in
    /// between, and must not wait again at each of them.
    pub fn observe(&mut self, seen: u32, now: Instant) -> u32 {
        let better_after = self.better_after.delay();
        self.seen_at.retain(|_, at| now - *at <= better_after);
        self.seen_at.insert(seen, now);
        self.set_level(self.seen_at.keys().copied().fold(seen, u32::max), now);
        self.level
    }

    fn set_level(&mut self, level: u32, now: Instant) {
        self.level = level;
        if level.abs_diff(self.reference) < MARGIN {
            return;
        }
        if level < self.reference {
            self.improved_at = Some(now);
        } else if let Some(improved_at) = self.improved_at.take() {
            self.better_after.record(now - improved_at >= BETTER_AFTER_MAX);
        }
        self.reference = level;
    }
}

#[cfg(test)]
mod tests {
    use super::super::level::CANT_WRITE;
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
    fn a_gradual_recovery_takes_one_minute_too() {
        let (mut history, mut now) = (History::default(), Instant::now());
        assert_eq!(recovery_seconds(&mut history, &mut now, [5, 3, 2]), 61);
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
