//! The scale on which nodes compare their disks and their links.

use std::time::Duration;

/// The level of a node that rejects writes.
pub(super) const CANT_WRITE: u32 = 10;

/// The level of a link that does not carry a probe in time.
pub(super) const CUT: u32 = 6;

/// Levels that differ by less are about equal. Two delays that differ by this much are at least four times apart.
pub(super) const MARGIN: u32 = 2;

/// A shorter delay is normal and has level 0. Level 1 starts here, and each further level at four times the previous one.
const NORMAL: Duration = Duration::from_millis(10);

pub(super) fn of_delay(delay: Duration) -> u32 {
    let times = delay.as_millis() / NORMAL.as_millis();
    times.checked_ilog2().map_or(0, |log| log / 2 + 1).min(CANT_WRITE - 1)
}

pub(super) fn is_much_worse(level: u32, other: u32) -> bool {
    level.saturating_sub(other) >= MARGIN
}

/// How well a node would lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rank {
    pub level: u32,
    /// Whether its links were bad recently, or have not been probed since its start.
    pub is_recovering: bool,
}

impl Rank {
    /// Returns whether this node should leave the leadership to one of the candidates.
    pub fn is_impaired_among(self, candidates: &[Rank]) -> bool {
        let Some(best) = candidates.iter().map(|it| it.level).min() else { return false };
        let is_sound = |it: &Rank| !it.is_recovering && !is_much_worse(it.level, best);
        is_much_worse(self.level, best) || self.is_recovering && candidates.iter().any(is_sound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_factor_of_four_adds_a_level() {
        let levels = [1, 9, 10, 39, 40, 159, 160, 640, 3_600_000].map(Duration::from_millis).map(of_delay);
        assert_eq!(levels, [0, 0, 1, 1, 2, 2, 3, 4, CANT_WRITE - 1]);
    }
}
