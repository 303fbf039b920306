//! Describes the targets that no longer get backups. The cluster knows only their ids, not their URLs.

use crate::meta::Backups;
use crate::problem::{Problem, kinds};
use crate::proto::v1;

/// Returns a problem for each target whose next point is late, or that has no good one and no runner.
pub(super) fn overdue(backups: &Backups, now: u64) -> Vec<v1::Problem> {
    let problem = |id: u32, what: &str, since_unix_ms| {
        let fix = format!(
            "{}; if you no longer use the target, run rushkvctl backup forget {id:08x}",
            kinds::BACKUP_OVERDUE.fix
        );
        let message = format!("the backup target {id:08x} {what}");
        Problem::new(kinds::BACKUP_OVERDUE, message).with_fix(fix).report(&[], since_unix_ms)
    };
    let late = backups.continuous().filter(|(_, point)| point.is_overdue(now)).map(|(id, point)| {
        if point.at > now {
            return problem(id, "has a point from the future; check the clocks", 0);
        }
        problem(id, "gets no new points", point.at)
    });
    let abandoned = backups.abandoned(now).map(|id| problem(id, "has no verified backup and no runner", 0));
    late.chain(abandoned).collect()
}
