//! Decides when `backup run` checks its target, and when it starts a full backup. Nothing here does I/O or reads a clock.

use std::time::Duration;

use rushkv_protocol::backoff::Backoff;
use tokio::time::Instant;

/// How often the target is checked. That lists all files of one backup.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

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

fn new_backoff() -> Backoff {
    Backoff::new(Duration::from_secs(1), Duration::from_mins(5))
}

#[cfg(test)]
mod tests {
    use super::*;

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
