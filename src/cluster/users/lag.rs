//! Decides whether this node's copy of the users is recent enough to authorize calls.
//!
//! The copy is outdated after a start, until it is as new as the copies of the members that respond within
//! [`START_WINDOW`]. Later, it is outdated while it lacks a revision that was reported [`LAG_MAX`] ago.
//!
//! A node that [is cut off](is_cut_off) from the leader of the metadata group would not learn of a newer revision. It still serves
//! stale reads, because they are all that a cluster without a majority has left.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// How long a node that starts waits for the revisions of other members.
pub(super) const START_WINDOW: Duration = Duration::from_secs(2);

/// How long a node may lack a revision, or word from the leader. A follower usually applies a change after milliseconds, or after an election.
const LAG_MAX: Duration = Duration::from_secs(10);

/// Returns whether a node counts as cut off after this time without word from the leader of group 0. A restart gives it no more time.
pub(super) fn is_cut_off(silence: Option<Duration>) -> bool {
    silence.is_none_or(|silence| silence >= LAG_MAX)
}

/// What the node knows at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Revisions {
    pub own: u64,
    /// The newest revision that another node has reported.
    pub newest: u64,
    /// Whether there is nothing left to learn at a start: every member has reported its revision, and this node has
    /// applied all committed entries. After a power loss, no node may have applied them yet.
    pub is_complete: bool,
}

/// The revisions that this node lacks.
#[derive(Debug)]
pub(crate) struct Lag {
    /// The end of the [`START_WINDOW`], or `None` once it is over.
    start_window: Option<Instant>,
    /// Revisions in ascending order, each with the time from which the node needs it.
    missing: VecDeque<(u64, Instant)>,
}

impl Lag {
    pub fn new(started: Instant) -> Lag {
        Lag { start_window: Some(started + START_WINDOW), missing: VecDeque::new() }
    }

    /// Returns why the users are outdated, if they are.
    pub(super) fn update(
        &mut self,
        Revisions { own, newest, is_complete }: Revisions,
        now: Instant,
    ) -> Option<&'static str> {
        if self.missing.back().is_none_or(|(last, _)| *last < newest) {
            let due = if self.start_window.is_some() { now } else { now + LAG_MAX };
            self.missing.push_back((newest, due));
        }
        self.missing.retain(|(revision, _)| *revision > own);
        // Of several overdue revisions, only the newest matters.
        while self.missing.get(1).is_some_and(|(_, due)| *due <= now) {
            self.missing.pop_front();
        }
        self.start_window.take_if(|end| is_complete || *end <= now);
        match (self.start_window, self.missing.front()) {
            (Some(_), _) => Some("is starting, and compares its users with those of the other nodes"),
            (None, Some((_, due))) if *due <= now => {
                Some("lacks changes to the users that other nodes have applied")
            }
            (None, _) => None,
        }
    }

    /// Returns whether the result of [`Lag::update`] can change although the revisions don't.
    pub fn is_waiting(&self) -> bool {
        self.start_window.is_some() || !self.missing.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a history. Each step has a time in seconds, the own and the newest revision, whether they are complete,
    /// and whether the node serves users.
    fn check(steps: &[(u64, u64, u64, bool, bool)]) {
        let started = Instant::now();
        let mut lag = Lag::new(started);
        for step @ &(seconds, own, newest, is_complete, serves) in steps {
            let why =
                lag.update(Revisions { own, newest, is_complete }, started + Duration::from_secs(seconds));
            assert_eq!(why.is_none(), serves, "{step:?}: {why:?}");
        }
    }

    #[test]
    fn a_node_is_cut_off_until_its_first_word_and_after_ten_seconds_without_one() {
        let silences = [None, Some(0), Some(9), Some(10)].map(|seconds| seconds.map(Duration::from_secs));
        assert_eq!(silences.map(is_cut_off), [true, false, false, true]);
    }

    #[test]
    fn a_start_waits_for_all_members_or_for_two_seconds() {
        check(&[(0, 5, 0, false, false), (0, 5, 0, true, true)]);
        check(&[(0, 5, 0, false, false), (1, 5, 0, false, false), (2, 5, 0, false, true)]);
    }

    #[test]
    fn a_revision_that_is_reported_at_the_start_is_needed_immediately() {
        check(&[(0, 5, 7, true, false), (3, 6, 7, true, false), (4, 7, 7, false, true)]);
        check(&[(1, 5, 7, false, false), (99, 5, 7, false, false), (99, 7, 7, false, true)]);
    }

    #[test]
    fn each_later_revision_is_needed_after_ten_seconds() {
        check(&[
            (0, 5, 0, true, true),
            (10, 5, 6, true, true),
            (15, 5, 7, true, true),
            (19, 5, 8, true, true),
            (20, 5, 8, true, false),
            (21, 6, 8, true, true),
            (25, 6, 8, true, false),
            (40, 7, 8, true, false),
            (41, 8, 8, false, true),
        ]);
    }
}
