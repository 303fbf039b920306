//! Decides when `backup run` checks its target, when it starts a full backup, and how many old ones it may remove. Nothing
//! here does I/O or reads a clock.

use std::time::Duration;

use rushkv_protocol::backoff::Backoff;
use tokio::time::Instant;

/// How often the target is checked. That lists all files of one backup.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// One more than is added, so that the extra backups of restarts go away.
const REMOVALS_MAX: usize = 2;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Check,
    Start,
    Wait,
}

/// What the running backups need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Jobs {
    /// One has ended, which only an error causes.
    Failed,
    /// There is none, or all are older than `--full-every`.
    Due,
    Current,
}

pub(super) struct Schedule {
    backoff: Backoff,
    start_at: Instant,
    check_at: Instant,
    is_target_usable: bool,
}

impl Schedule {
    pub fn new(now: Instant) -> Schedule {
        Schedule { backoff: new_backoff(), start_at: now, check_at: now, is_target_usable: false }
    }

    pub fn decide(&self, jobs: Jobs, now: Instant) -> Action {
        match jobs {
            Jobs::Failed => Action::Check,
            _ if now >= self.check_at => Action::Check,
            Jobs::Due if self.is_target_usable && now >= self.start_at => Action::Start,
            Jobs::Due | Jobs::Current => Action::Wait,
        }
    }

    pub fn checked(&mut self, is_target_usable: bool, now: Instant) {
        self.is_target_usable = is_target_usable;
        self.check_at = now + CHECK_INTERVAL;
    }

    /// Records that a backup has ended, or could not start.
    pub fn failed(&mut self, now: Instant) {
        self.start_at = now + self.backoff.fail();
    }

    /// Records that a backup has its first point.
    pub fn succeeded(&mut self, now: Instant) {
        self.backoff = new_backoff();
        self.check_at = now;
    }
}

/// Limits how fast complete backups are removed. Nobody confirms the `--keep` of a service, so a wrong one must leave time to
/// notice it. Neither a restart nor waiting saves removals up.
pub(super) struct Removals {
    left: usize,
    renewed_at: Instant,
    full_every: Duration,
}

impl Removals {
    pub fn new(full_every: Duration, now: Instant) -> Removals {
        Removals { left: 0, renewed_at: now, full_every }
    }

    /// Records that there is a new backup.
    pub fn renew(&mut self, now: Instant) {
        self.left = REMOVALS_MAX;
        self.renewed_at = now;
    }

    /// Returns whether one more backup may be removed, and counts it.
    pub fn take(&mut self, now: Instant) -> bool {
        // A full target gets no new backup until an old one is gone.
        if now.duration_since(self.renewed_at) >= self.full_every.saturating_mul(2) {
            self.renew(now);
        }
        let is_allowed = self.left > 0;
        self.left = self.left.saturating_sub(1);
        is_allowed
    }
}

fn new_backoff() -> Backoff {
    Backoff::new(Duration::from_secs(1), Duration::from_mins(5))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_backups_are_removed_for_each_new_one_or_after_two_are_missed() {
        const DAY: Duration = Duration::from_hours(24);
        let count = |removals: &mut Removals, now| (0..9).filter(|_| removals.take(now)).count();
        let start = Instant::now();
        let mut removals = Removals::new(DAY, start);
        assert_eq!(count(&mut removals, start), 0);
        removals.renew(start);
        removals.renew(start);
        assert_eq!([0, 1, 2, 3, 30].map(|days| count(&mut removals, start + days * DAY)), [2, 0, 2, 0, 2]);
    }

    #[test]
    fn a_backup_starts_only_after_a_good_check_and_after_the_backoff() {
        let now = Instant::now();
        let mut schedule = Schedule::new(now);
        assert_eq!(schedule.decide(Jobs::Due, now), Action::Check);
        schedule.checked(false, now);
        assert_eq!(schedule.decide(Jobs::Due, now), Action::Wait);
        schedule.checked(true, now);
        let actions = [Jobs::Due, Jobs::Current, Jobs::Failed].map(|jobs| schedule.decide(jobs, now));
        assert_eq!(actions, [Action::Start, Action::Wait, Action::Check]);
        schedule.failed(now);
        assert_eq!(schedule.decide(Jobs::Due, now), Action::Wait);
        assert_eq!(schedule.decide(Jobs::Due, now + CHECK_INTERVAL / 2), Action::Start);
        schedule.succeeded(now);
        assert_eq!(schedule.decide(Jobs::Current, now), Action::Check);
    }
}
