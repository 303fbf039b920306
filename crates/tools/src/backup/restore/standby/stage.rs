//! Tells from the state of a cluster how far its standby has come. This module has no side effects.

use rushkv_protocol::proto::v1::Restore;
use rushkv_protocol::{STANDBY_FOLLOWS, STANDBY_IS_PROMOTED};

use crate::backup::restore::import::Mark;

/// The strings name the files of points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stage {
    /// The cluster has nothing that the standby could continue.
    Empty,
    /// The whole backup of this restore is being loaded.
    Loading(Restore),
    /// Some partitions lack a part of this step.
    Importing(Mark),
    /// All partitions are at the end of this step.
    At(Mark),
    /// A promotion has stopped the standby at this point.
    Sealed(String),
    Promoted,
}

impl Stage {
    /// `mark` is the step that the first partition has claimed, and `is_done` whether all have finished it. Returns `None`
    /// if the restore is an ordinary one.
    pub fn of(restore: &Restore, mark: Option<Mark>, is_done: bool) -> Option<Stage> {
        Some(match (restore.expired_before_unix_ms, mark) {
            (STANDBY_IS_PROMOTED, _) => Stage::Sealed(restore.point.clone()),
            (STANDBY_FOLLOWS, Some(mark)) if mark.from == mark.to => Stage::Sealed(mark.to),
            (STANDBY_FOLLOWS, Some(mark)) if is_done => Stage::At(mark),
            (STANDBY_FOLLOWS, Some(mark)) if mark.step > 0 => Stage::Importing(mark),
            (STANDBY_FOLLOWS, _) => Stage::Loading(restore.clone()),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restore(expired_before_unix_ms: u64) -> Restore {
        Restore { point: "p".into(), expired_before_unix_ms, ..Restore::default() }
    }

    fn mark(step: u32, from: &str, to: &str) -> Mark {
        Mark { step, from: from.into(), to: to.into() }
    }

    #[test]
    fn a_follower_resumes_where_it_was_killed() {
        let following = restore(STANDBY_FOLLOWS);
        let stage = |mark: &Mark, is_done| Stage::of(&following, Some(mark.clone()), is_done).unwrap();
        let load = mark(0, "", "p");
        let step = mark(1, "p", "q");
        assert_eq!(Stage::of(&following, None, false), Some(Stage::Loading(following.clone())));
        assert_eq!(stage(&load, false), Stage::Loading(following.clone()));
        assert_eq!(stage(&load, true), Stage::At(load));
        assert_eq!(stage(&step, false), Stage::Importing(step.clone()));
        assert_eq!(stage(&step, true), Stage::At(step));
    }

    #[test]
    fn both_halves_of_a_promotion_stop_the_follower() {
        let claimed = Stage::of(&restore(STANDBY_FOLLOWS), Some(mark(2, "q", "q")), false);
        assert_eq!(claimed, Some(Stage::Sealed("q".into())));
        assert_eq!(Stage::of(&restore(STANDBY_IS_PROMOTED), None, false), Some(Stage::Sealed("p".into())));
    }

    #[test]
    fn an_ordinary_restore_is_no_standby() {
        assert_eq!(Stage::of(&restore(1_800_000_000_000), Some(mark(0, "", "p")), true), None);
    }
}
