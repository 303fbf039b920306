//! Decides when a reader may hold back writes, and for how long.
//!
//! A hold starts only when the wall clock is a multiple of four times its limit. So all readers of a cluster use the same windows, and
//! leave the time in between to the writers. Wrong clocks make both slower, but harm nothing else.

use std::time::Duration;

use crate::kv::txn::snapshot::HOLD_MAX;

/// The limits are this, and each fourfold of it up to [`HOLD_MAX`].
const HOLD_MIN: Duration = Duration::from_millis(10);

/// A reader of only some keys gets a longer hold only if the Validates are slow, and not because its own reads are.
const NARROW_HOLD_MAX: Duration = Duration::from_millis(160);

/// A hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Window {
    /// The time until it starts.
    pub wait: Duration,
    pub limit: Duration,
}

/// What the next window depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Need {
    /// How long the last round of Validates has taken.
    pub round: Duration,
    /// The limit of the last hold, which was too short.
    pub tried: Option<Duration>,
    pub is_everything: bool,
    pub time_left: Duration,
}

/// Returns the next window that is long enough, or else the longest one that ends in time.
pub(super) fn next(Need { round, tried, is_everything, time_left }: Need, unix_ms: u64) -> Option<Window> {
    // The first pass under a hold often fails because of the writes in flight.
    let two_passes = 4 * round;
    let after_failure = tried.map_or(Duration::ZERO, |tried| 4 * tried);
    let wanted =
        two_passes.max(if is_everything { after_failure } else { after_failure.min(NARROW_HOLD_MAX) });
    let longer = |limit: &Duration| (*limit < wanted.min(HOLD_MAX)).then(|| 4 * *limit);
    let window = |limit: Duration| {
        let period_ms = 4 * limit.as_millis() as u64;
        Window { wait: Duration::from_millis((period_ms - unix_ms % period_ms) % period_ms), limit }
    };
    let windows = std::iter::successors(Some(HOLD_MIN), longer).map(window);
    windows.filter(|window| window.wait + window.limit < time_left).last()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const NEED: Need =
        Need { round: MS, tried: None, is_everything: false, time_left: Duration::from_secs(10) };

    fn limits(mut need: Need) -> [u128; 5] {
        [(); 5].map(|()| {
            let limit = next(need, 0).unwrap().limit;
            need.tried = Some(limit);
            limit.as_millis()
        })
    }

    #[test]
    fn holds_grow_while_they_are_too_short() {
        assert_eq!(limits(NEED), [10, 40, 160, 160, 160]);
        assert_eq!(limits(Need { is_everything: true, ..NEED }), [10, 40, 160, 640, 640]);
        assert_eq!(limits(Need { round: 10 * MS, ..NEED }), [40, 160, 160, 160, 160]);
        assert_eq!(limits(Need { round: 5000 * MS, ..NEED }), [640; 5]);
    }

    #[test]
    fn a_window_starts_at_a_multiple_of_its_period_and_ends_before_the_deadline() {
        let slow = |time_left| next(Need { round: 30 * MS, time_left, ..NEED }, 641);
        assert_eq!(slow(2000 * MS), Some(Window { wait: 639 * MS, limit: 160 * MS }));
        assert_eq!(slow(700 * MS), Some(Window { wait: 159 * MS, limit: 40 * MS }));
        assert_eq!(slow(40 * MS), None);
    }
}
