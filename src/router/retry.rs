//! Decides whether the router repeats a call after an error. [`Retry::next`] has no side effects.
//! Watches and the resolver of transactions never give up, so they have loops of their own.

use std::time::Duration;

use rushkv_protocol::safe_retries::is_late_for_lock;

use crate::error::{Error, Reason, Result};
use crate::kv::txn::is_locked_error;
use crate::runtime::injected;
use crate::transport::Kind;

/// Pause between attempts. An election takes about a second.
pub(super) const PAUSE: Duration = Duration::from_millis(25);

/// What is repeated. That decides which errors another attempt can overcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    /// A request to the leader of one group. If its keys have moved, its caller has to divide them again.
    Group(Kind),
    /// A step of a transaction. If it has given up on a lock, its attempt has to release the other locks first.
    Step,
    /// A request that finds its partition again for each attempt, or that waits until its partition has a range.
    Key(Kind),
    /// Keys whose requests have already tried all else.
    MovedKeys,
    /// A scan, a count, a snapshot or a step of a deletion. A restore takes long, so it fails at once then, and its client learns why it waits.
    Range,
    /// A command of group 0. Unlike writes, these are idempotent, so they are repeated even if their outcome is unknown.
    Command,
}

/// The state of the node when an attempt has failed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    pub time_left: Duration,
    pub is_stopping: bool,
    /// False without a cluster, and during a restore.
    pub serves_keys: bool,
}

/// The attempts of one call.
#[derive(Debug)]
pub(super) struct Retry {
    rule: Rule,
    /// The last error, or else the last one that has left the outcome unknown.
    previous: Option<Error>,
}

/// Returns whether a request certainly had no effect, and may succeed a little later or on another node.
pub(super) fn is_worth_repeating(error: &Error) -> bool {
    matches!(error.reason, Reason::Unavailable | Reason::ShuttingDown)
}

impl Retry {
    pub fn new(rule: Rule) -> Retry {
        Retry { rule, previous: None }
    }

    pub fn kind(&self) -> Kind {
        match self.rule {
            Rule::Group(kind) | Rule::Key(kind) => kind,
            Rule::Step | Rule::MovedKeys | Rule::Range | Rule::Command => Kind::Read,
        }
    }

    /// Succeeds if the call is to be repeated after a [`PAUSE`].
    ///
    /// # Errors
    /// Returns the error that the call ends with.
    pub fn next(&mut self, error: Error, now: Moment) -> Result<()> {
        let is_late =
            now.time_left <= PAUSE || (self.kind() == Kind::Write && is_late_for_lock(&error, now.time_left));
        let is_repeated = self.may_overcome(&error, now) && !is_late && !now.is_stopping;
        let error = match self.previous.take() {
            // An earlier attempt may have taken effect, whatever became of this one.
            Some(previous) if previous.reason == Reason::OutcomeUnknown => previous,
            // The deadline has merely cut another wait short. The caller should learn why it had to wait before.
            Some(previous) if error.reason == Reason::DeadlineExceeded && is_locked_error(&previous) => {
                previous
            }
            Some(previous) if error.reason == Reason::Overloaded && now.time_left.is_zero() => previous,
            _ => error,
        };
        if !is_repeated {
            return Err(error);
        }
        self.previous = Some(error);
        Ok(())
    }

    fn may_overcome(&self, error: &Error, now: Moment) -> bool {
        let is_refused = is_worth_repeating(error);
        let is_moved = error.reason == Reason::Moved;
        let is_unknown = error.reason == Reason::OutcomeUnknown;
        match self.rule {
            Rule::Group(_) => is_refused,
            Rule::Step => is_refused && !is_locked_error(error),
            Rule::Key(_) => is_refused || is_moved || (is_unknown && injected!(UnknownOutcomeRepeated)),
            Rule::MovedKeys => is_moved,
            Rule::Range => (is_refused || is_moved) && now.serves_keys,
            Rule::Command => is_refused || is_unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::TABLE;
    use crate::kv::txn::locked_error;

    const EARLY: Moment =
        Moment { time_left: Duration::from_secs(60), is_stopping: false, serves_keys: true };
    const RULES: [Rule; 6] = [
        Rule::Group(Kind::Write),
        Rule::Step,
        Rule::Key(Kind::Write),
        Rule::MovedKeys,
        Rule::Range,
        Rule::Command,
    ];

    fn error(reason: Reason) -> Error {
        Error::new(reason, "m")
    }

    /// Returns an `x` for each of the rules that repeats a call.
    fn repeats(error: &Error, now: Moment) -> String {
        RULES
            .iter()
            .map(|rule| if Retry::new(*rule).next(error.clone(), now).is_ok() { 'x' } else { '-' })
            .collect()
    }

    #[test]
    fn each_rule_repeats_only_what_it_can_overcome() {
        for row in TABLE {
            let expected = match row.reason {
                Reason::Unavailable | Reason::ShuttingDown => "xxx-xx",
                Reason::Moved => "--xxx-",
                Reason::OutcomeUnknown => "-----x",
                _ => "------",
            };
            let error = error(row.reason);
            assert_eq!(repeats(&error, EARLY), expected, "{}", row.name);
            assert_eq!(repeats(&error, Moment { time_left: PAUSE, ..EARLY }), "------");
            assert_eq!(repeats(&error, Moment { is_stopping: true, ..EARLY }), "------");
        }
        assert_eq!(repeats(&error(Reason::Unavailable), Moment { serves_keys: false, ..EARLY }), "xxx--x");
        assert_eq!(repeats(&locked_error("m".into()), EARLY), "x-x-xx");
        assert_eq!(repeats(&locked_error("m".into()), Moment { time_left: 2 * PAUSE, ..EARLY }), "----xx");
    }

    #[test]
    fn a_call_ends_with_the_error_that_says_most() {
        let end = |rule, errors: &[Error]| {
            let (last, earlier) = errors.split_last().unwrap();
            let mut retry = Retry::new(rule);
            earlier.iter().for_each(|error| retry.next(error.clone(), EARLY).unwrap());
            retry.next(last.clone(), Moment { time_left: Duration::ZERO, ..EARLY }).unwrap_err()
        };
        let [unknown, no_leader, late, full] =
            [Reason::OutcomeUnknown, Reason::Unavailable, Reason::DeadlineExceeded, Reason::Overloaded]
                .map(error);
        let locked = locked_error("m".into());
        assert_eq!(end(Rule::Command, &[unknown.clone(), no_leader.clone(), late.clone()]), unknown);
        assert_eq!(end(Rule::Key(Kind::Write), &[locked.clone(), unknown.clone()]), unknown);
        assert_eq!(end(Rule::Range, &[locked.clone(), late.clone()]), locked);
        assert_eq!(end(Rule::Range, &[no_leader.clone(), late.clone()]), late);
        assert_eq!(end(Rule::Range, &[no_leader.clone(), full]), no_leader);
    }
}
