//! Says how far a standby is behind. Its follower advances the time of each partition to the Unix time of the point that it has
//! imported, so group 0 needs no entry for each point.

use std::time::Duration;

use super::ClusterStatus;
use crate::problem::{Problem, kinds};
use crate::proto::v1;

/// `RushKVStandbyBehind` allows the same.
const LAG_MAX: Duration = Duration::from_mins(5);

impl ClusterStatus {
    /// If the cluster is a standby, returns the time of the last point that all replicas on this node have, or else of the
    /// one that they are loading.
    pub(crate) fn standby_point(&self) -> Option<u64> {
        let cluster = self.view.cluster()?;
        let loaded = cluster.state.backups.standby()?.point_at;
        let replicas = self.replicas.all();
        replicas.iter().map(|(_, replica)| replica.totals.time().max(loaded)).min()
    }

    /// Reports the partitions that this node leads in a standby. [`assess`] completes the report.
    pub(super) fn standby_report(&self) -> Option<v1::Problem> {
        let loaded = self.view.cluster()?.state.backups.standby()?.point_at;
        let replicas = self.replicas.all();
        let led = replicas.iter().filter(|(_, replica)| replica.group.leads());
        let reached = led.map(|(_, replica)| replica.totals.time()).min()?;
        Some(match reached < loaded {
            true => {
                Problem::new(kinds::CLUSTER_RESTORING, "the standby is loading a full backup").report(&[], 0)
            }
            false => Problem::new(kinds::STANDBY, "").report(&[], reached),
        })
    }
}

/// Adds the lag to the merged reports of all nodes, whose time is that of the oldest point.
pub(super) fn assess(problems: &mut [v1::Problem], now: u64) {
    for problem in problems.iter_mut().filter(|problem| problem.reason == kinds::STANDBY.reason) {
        let lag = Duration::from_millis(now.saturating_sub(problem.since_unix_ms));
        let kind = if lag > LAG_MAX { kinds::STANDBY_BEHIND } else { kinds::STANDBY };
        let message = format!("the standby is {} s behind, and serves no keys", lag.as_secs());
        *problem = Problem::new(kind, message).report(&[], problem.since_unix_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_that_is_far_behind_gets_a_warning() {
        for (now, reason, seconds) in [(15_000, "STANDBY", 14), (302_000, "STANDBY_BEHIND", 301)] {
            let mut problems = [Problem::new(kinds::STANDBY, "").report(&[], 1000)];
            assess(&mut problems, now);
            assert_eq!(problems[0].reason, reason);
            assert!(problems[0].message.contains(&format!(" {seconds} s behind")), "{problems:?}");
        }
    }
}
