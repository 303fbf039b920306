//! Orders and dates the points of a target. This module has no side effects.
//!
//! The order comes from the history of the cluster. Clocks only give dates. Where dates contradict the order, those that
//! have lasted longer count as right, and each other point gets the date of the next one that is right.

use std::collections::BTreeMap;

use super::names::{Order, PointName};
use crate::terminal::text;

/// Clocks may differ by this many milliseconds.
pub const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// For how many milliseconds a clock is taken to have kept the date of a single backup.
const SINGLE_WEIGHT_MS: u64 = 60_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dated {
    pub name: PointName,
    /// The most likely date, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The date if each clock that went back was wrong. Times to live count from it, so that no key expires too early.
    pub latest: u64,
}

impl Dated {
    pub fn order(&self) -> Order<'_> {
        self.name.order()
    }

    /// The time is rounded up, so that it selects this point as the value of `--at`.
    pub fn time(&self) -> String {
        text::time(self.at + 999)
    }

    pub fn is_misdated(&self) -> bool {
        [self.at, self.latest].iter().any(|date| date.abs_diff(self.name.at_unix_ms) > CLOCK_TOLERANCE_MS)
    }
}

/// What counts towards the age of a point.
#[derive(Debug, Clone, Copy)]
pub enum Aging {
    /// The time up to the newest point.
    Dates,
    /// Only the time that a runner has seen pass: that between its points, without gaps, and the milliseconds for which it
    /// has waited since the newest one. A clock that jumps adds nothing.
    Observed { waited_ms: u64 },
}

/// All points, oldest first. Their dates never go back.
#[derive(Debug, Default)]
pub struct Timeline(pub Vec<Dated>);

impl Timeline {
    pub fn new(mut names: Vec<PointName>, now: u64) -> Timeline {
        names.sort_by(|a, b| a.order().cmp(&b.order()));
        let limit = now + CLOCK_TOLERANCE_MS;
        let right = right_dates(&names, limit);
        let mut points: Vec<Dated> = names.into_iter().map(|name| Dated { name, at: 0, latest: 0 }).collect();
        let mut next = right.last().map_or(now, |last| now.max(points[*last].name.at_unix_ms));
        for (index, point) in points.iter_mut().enumerate().rev() {
            if right.binary_search(&index).is_ok() {
                next = point.name.at_unix_ms;
            }
            point.at = next;
        }
        let mut latest = 0;
        for point in &mut points {
            let own = Some(point.name.at_unix_ms).filter(|own| *own <= limit);
            latest = latest.max(point.at).max(own.unwrap_or(0));
            point.latest = latest;
        }
        Timeline(points)
    }

    /// Returns each point with its age in milliseconds, newest first.
    pub fn ages(&self, aging: Aging) -> Vec<(&Dated, u64)> {
        let mut age = match aging {
            Aging::Dates => 0,
            Aging::Observed { waited_ms } => waited_ms,
        };
        let mut ages: Vec<(&Dated, u64)> = Vec::new();
        for point in self.0.iter().rev() {
            if let Some((next, _)) = ages.last() {
                let interval_ms = point.name.interval_ms.max(next.name.interval_ms);
                age += match aging {
                    Aging::Observed { .. } => (next.at - point.at).min(late_after(interval_ms)),
                    Aging::Dates => next.at - point.at,
                };
            }
            ages.push((point, age));
        }
        ages
    }
}

/// Returns after how many milliseconds a continuous backup has missed a point.
pub fn late_after(interval_ms: u64) -> u64 {
    2 * interval_ms + 2000
}

/// Returns the indexes of the sequence of dates that has lasted longest, never goes back, and never exceeds `limit`. Among
/// equal ones, it prefers later dates, which is the safe mistake.
fn right_dates(points: &[PointName], limit: u64) -> Vec<usize> {
    // From the end on: for each first date, the duration and the first index of the best sequence. An earlier date has an
    // entry only if its sequence has lasted longer.
    let mut best: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
    let mut successors = vec![None; points.len()];
    for (index, point) in points.iter().enumerate().rev().filter(|(_, point)| point.at_unix_ms <= limit) {
        let rest = best.range(point.at_unix_ms..).next().map(|(_, rest)| *rest);
        let own = if point.interval_ms > 0 { point.interval_ms } else { SINGLE_WEIGHT_MS };
        let duration = own.saturating_add(rest.map_or(0, |(duration, _)| duration));
        successors[index] = rest.map(|(_, next)| next);
        while let Some((&earlier, _)) =
            best.range(..point.at_unix_ms).next_back().filter(|(_, earlier)| earlier.0 <= duration)
        {
            best.remove(&earlier);
        }
        best.insert(point.at_unix_ms, (duration, index));
    }
    let first = best.first_key_value().map(|(_, (_, index))| *index);
    std::iter::successors(first, |index| successors[*index]).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rushkv_protocol::proto::v1::Cut;

    use super::*;
    use crate::backup::key::Key;
    use crate::backup::names::{BackupName, Position};

    const NOW: u64 = 1_000_000;
    const FUTURE: u64 = 9_000_000;

    /// Each time is that of a later point in the history.
    fn timeline(times: &[u64], interval_ms: u64) -> Timeline {
        let backup = BackupName::new(&Key::public(), &Cut::default(), 0, 0, 0);
        let point = |(number, at_unix_ms): (u64, &u64)| PointName {
            backup: backup.clone(),
            number,
            at_unix_ms: *at_unix_ms,
            interval_ms,
            segments: 0,
            bytes: 0,
            position: Position { revisions: number.into(), metadata_revision: 0 },
        };
        let mut names: Vec<PointName> = (0..).zip(times).map(point).collect();
        names.reverse();
        Timeline::new(names, NOW)
    }

    fn dates(times: &[u64]) -> Vec<u64> {
        timeline(times, 0).0.iter().map(|point| point.at).collect()
    }

    #[test]
    fn a_wrong_clock_misdates_no_other_point() {
        assert_eq!(dates(&[10, 20, FUTURE, 40]), [10, 20, 40, 40]);
        assert_eq!(dates(&[10, 20, 900, 40, 50]), [10, 20, 40, 40, 50], "that future has passed");
        assert_eq!(dates(&[10, 20, 1, 40]), [10, 20, 40, 40]);
        assert_eq!(dates(&[FUTURE, FUTURE, FUTURE, 40]), [40; 4]);
        assert_eq!(dates(&[10, 1]), [10, NOW], "either date may be the wrong one");
        assert_eq!(dates(&[10, FUTURE]), [10, NOW]);
    }

    #[test]
    fn a_few_seconds_of_a_runner_do_not_outweigh_single_backups() {
        let mut names: Vec<_> =
            timeline(&[500_000, 600_000, 1, 2, 3, 4], 2000).0.into_iter().map(|point| point.name).collect();
        names[..2].iter_mut().for_each(|name| name.interval_ms = 0);
        let dates: Vec<u64> = Timeline::new(names, NOW).0.iter().map(|point| point.at).collect();
        assert_eq!(dates, [500_000, 600_000, NOW, NOW, NOW, NOW]);
    }

    #[test]
    fn if_the_wrong_dates_prevail_no_key_expires_early() {
        let last = timeline(&[500_000, 1, 2], 0).0.pop().unwrap();
        assert_eq!((last.at, last.latest, last.is_misdated()), (2, 500_000, true));
    }

    #[test]
    fn for_a_runner_a_jump_of_the_clock_ages_nothing() {
        let timeline = timeline(&[0, 1000, 2000, 900_000], 1000);
        let ages = |aging| timeline.ages(aging).into_iter().map(|(_, age)| age).collect::<Vec<_>>();
        assert_eq!(ages(Aging::Dates), [0, 898_000, 899_000, 900_000]);
        assert_eq!(ages(Aging::Observed { waited_ms: 5 }), [5, 4005, 5005, 6005]);
        let singles = self::timeline(&[0, 900_000], 0);
        assert_eq!(singles.ages(Aging::Observed { waited_ms: 0 })[1].1, 2000);
    }

    proptest! {
        #[test]
        fn the_order_is_that_of_the_history_and_dates_follow_it(times in prop::collection::vec(0..2 * NOW, 0..40)) {
            let Timeline(points) = timeline(&times, 0);
            prop_assert!(points.iter().map(|point| point.name.number).eq(0..times.len() as u64));
            prop_assert!(points.iter().map(|point| point.at).is_sorted());
        }

        #[test]
        fn right_dates_stay(mut times in prop::collection::vec(0..NOW, 0..40)) {
            times.sort_unstable();
            prop_assert_eq!(dates(&times), times);
        }
    }
}
