//! What group 0 knows about backups: who makes them, what is known about each target, and whether a restore is in progress.
//! All times are in milliseconds since the Unix epoch.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::limits::ANCESTORS_MAX;

use super::{QuotaLimits, Revocations, Settings, State, User};

/// How long a lease lasts. It only saves work: two runners never write the same file.
const LEASE_MS: u64 = 30_000;
const LEASES_MAX: usize = 8;

/// How many targets are remembered. It is above [`LEASES_MAX`], so that one without a runner can be forgotten.
const TARGETS_MAX: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Backups {
    /// The clusters that this one was restored or recovered from, starting with the oldest.
    pub ancestors: Vec<String>,
    /// By the ids that they hold.
    pub targets: BTreeMap<u32, Target>,
    report_count: u64,
    /// Whether the cluster was created closed, and no restore has begun since.
    pub awaits_restore: bool,
    pub restore: Option<Restore>,
    /// The id of the last finished restore.
    pub restored: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Target {
    pub url_hash: u64,
    /// The runner, and the time of its last renewal.
    lease: Option<(String, u64)>,
    pub finding: Option<Finding>,
    /// The number of the report that has set the finding. Unlike a time, it is in order even if a clock is wrong.
    report: u64,
}

/// The last report about a target.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Finding {
    Verified(VerifiedPoint),
    /// Why the point that was reported before can't be restored.
    Problem(String),
}

/// See [`v1::VerifiedPoint`](rushkv_protocol::proto::v1::VerifiedPoint).
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct VerifiedPoint {
    pub point: String,
    pub at: u64,
    pub interval_ms: u64,
}

/// See [`v1::Restore`](rushkv_protocol::proto::v1::Restore).
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Restore {
    pub id: u64,
    pub replaces: Option<u64>,
    pub point: String,
    pub point_at: u64,
    pub expired_before: u64,
    pub losses_hash: u64,
}

/// The leader of group 0 sets each `now`.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum BackupCommand {
    Lease {
        target: u32,
        url_hash: u64,
        runner: String,
        release: bool,
        now: u64,
    },
    Report {
        target: u32,
        url_hash: u64,
        finding: Finding,
        now: u64,
    },
    BeginRestore {
        restore: Restore,
        revision_base: u64,
    },
    /// Opens the cluster again, because a client wrote to it just before the restore with this id closed it.
    AbortRestore(u64),
    FinishRestore {
        id: u64,
        ancestors: Vec<String>,
        users: Vec<User>,
        revocations: Revocations,
        quotas: QuotaLimits,
        settings: Settings,
    },
}

impl Target {
    pub fn verified(&self) -> Option<&VerifiedPoint> {
        match &self.finding {
            Some(Finding::Verified(point)) => Some(point),
            Some(Finding::Problem(_)) | None => None,
        }
    }

    fn problem(&self) -> Option<&str> {
        match &self.finding {
            Some(Finding::Problem(problem)) => Some(problem),
            Some(Finding::Verified(_)) | None => None,
        }
    }

    fn runner(&self, now: u64) -> Option<&str> {
        // Use `abs_diff`, so that a clock that was far ahead does not stop the backups for years.
        let (runner, _) = self.lease.as_ref().filter(|(_, at)| now.abs_diff(*at) < LEASE_MS)?;
        Some(runner)
    }
}

impl Backups {
    /// Returns whether all partitions are closed to clients.
    pub fn is_closed(&self) -> bool {
        self.awaits_restore || self.restore.is_some()
    }

    /// Returns the point that was reported last, among those that are not known to be lost.
    pub fn newest(&self) -> Option<&VerifiedPoint> {
        self.targets.values().filter(|it| it.verified().is_some()).max_by_key(|it| it.report)?.verified()
    }

    /// Returns the problem of each target that has one.
    pub fn problems(&self) -> impl Iterator<Item = &str> {
        self.targets.values().filter_map(Target::problem)
    }

    pub(super) fn add_ancestor(&mut self, cluster_id: String) {
        self.ancestors.retain(|known| *known != cluster_id);
        self.ancestors.push(cluster_id);
        self.ancestors.drain(..self.ancestors.len().saturating_sub(ANCESTORS_MAX));
    }

    /// Returns the entry of a target. A new one may take the place of the one whose report is the oldest.
    fn target(&mut self, id: u32, url_hash: u64, now: u64) -> &mut Target {
        if !self.targets.contains_key(&id) && self.targets.len() >= TARGETS_MAX {
            let oldest = self.targets.iter().min_by_key(|(_, it)| (it.runner(now).is_some(), it.report));
            if let Some((&oldest, _)) = oldest {
                self.targets.remove(&oldest);
            }
        }
        let target = self.targets.entry(id).or_default();
        target.url_hash = url_hash;
        target
    }

    fn lease(&mut self, id: u32, url_hash: u64, runner: String, now: u64) -> Result<(), String> {
        let lease_count = self.targets.values().filter_map(|target| target.runner(now)).count();
        match self.targets.get(&id).and_then(|target| target.runner(now)) {
            Some(holder) if holder != runner => {
                Err(format!("the runner {holder} has the lease for this target"))
            }
            None if lease_count >= LEASES_MAX => Err(format!("{LEASES_MAX} other targets have runners")),
            _ => {
                self.target(id, url_hash, now).lease = Some((runner, now));
                Ok(())
            }
        }
    }

    fn release(&mut self, id: u32, runner: &str) {
        if let Some(target) = self.targets.get_mut(&id) {
            target.lease.take_if(|(holder, _)| holder == runner);
        }
    }

    fn report(&mut self, id: u32, url_hash: u64, finding: Finding, now: u64) {
        if self.targets.get(&id).is_some_and(|target| target.finding.as_ref() == Some(&finding)) {
            return;
        }
        if let Finding::Verified(_) = finding {
            // The operator has moved on from the targets that nobody uses. One at the same URL is no longer there.
            let is_unused = |target: &&mut Target| target.runner(now).is_none();
            for unused in self.targets.values_mut().filter(is_unused) {
                if unused.problem().is_some() || unused.url_hash == url_hash {
                    unused.finding = None;
                }
            }
        }
        self.report_count += 1;
        let report = self.report_count;
        let target = self.target(id, url_hash, now);
        (target.finding, target.report) = (Some(finding), report);
    }
}

impl State {
    /// Returns a number that increases with each change that a cut contains, and with each reported backup.
    pub fn metadata_revision(&self) -> u64 {
        self.epoch.0 + self.users.revision + self.backups.report_count
    }

    pub(super) fn apply_backup(&mut self, command: BackupCommand) -> Result<(), String> {
        let backups = &mut self.backups;
        let running = backups.restore.as_ref().map(|restore| restore.id);
        match command {
            BackupCommand::Lease { target, runner, release: true, .. } => backups.release(target, &runner),
            BackupCommand::Lease { target, url_hash, runner, release: false, now } => {
                backups.lease(target, url_hash, runner, now)?;
            }
            BackupCommand::Report { target, url_hash, finding, now } => {
                backups.report(target, url_hash, finding, now)
            }
            BackupCommand::BeginRestore { restore, revision_base } => {
                self.begin_restore(restore, revision_base)?
            }
            BackupCommand::AbortRestore(id) if running == Some(id) => self.set_restore(None),
            BackupCommand::AbortRestore(_) => {}
            BackupCommand::FinishRestore { id, ancestors, users, revocations, quotas, settings }
                if running == Some(id) =>
            {
                self.users.restore(users, revocations, quotas)?;
                ancestors.into_iter().for_each(|id| backups.add_ancestor(id));
                backups.restored = Some(id);
                self.settings.extend(settings);
                self.set_restore(None);
            }
            BackupCommand::FinishRestore { id, .. } if backups.restored == Some(id) => {}
            BackupCommand::FinishRestore { .. } => return Err("this restore is no longer in progress".into()),
        }
        Ok(())
    }

    fn begin_restore(&mut self, restore: Restore, revision_base: u64) -> Result<(), String> {
        let running = self.backups.restore.as_ref();
        if running == Some(&restore) {
            return Ok(());
        } else if running.map(|it| it.id) != restore.replaces {
            return Err("another restore has begun or finished in the meantime".into());
        } else if self.backups.restored == Some(restore.id) {
            return Err("this restore has finished".into());
        } else if !self.splits.is_empty() {
            return Err("partitions are being split; wait with rushkvctl moves --watch".into());
        }
        self.revision_base = self.revision_base.max(revision_base);
        self.set_restore(Some(restore));
        Ok(())
    }

    /// Closes or opens all partitions. The new generation rejects the imports of an earlier restore.
    fn set_restore(&mut self, restore: Option<Restore>) {
        self.backups.awaits_restore = false;
        self.backups.restore = restore;
        self.partitions.values_mut().for_each(|partition| partition.generation += 1);
        self.epoch.0 += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verified(at: u64) -> Finding {
        Finding::Verified(VerifiedPoint { point: "p".into(), at, interval_ms: 0 })
    }

    fn summary(backups: &Backups) -> (Option<u64>, usize) {
        (backups.newest().map(|point| point.at), backups.problems().count())
    }

    #[test]
    fn a_problem_lasts_until_its_runner_has_a_good_backup() {
        let mut backups = Backups::default();
        backups.lease(1, 10, "runner".into(), 0).unwrap();
        backups.report(1, 10, verified(5), 0);
        backups.report(1, 10, Finding::Problem("gone".into()), 0);
        assert_eq!(summary(&backups), (None, 1));
        backups.report(2, 20, verified(6), 0);
        assert_eq!(summary(&backups), (Some(6), 1), "another target does not hide it");
        backups.report(1, 10, verified(7), 0);
        assert_eq!(summary(&backups), (Some(7), 0));
    }

    #[test]
    fn a_target_without_a_runner_is_superseded_by_a_good_backup() {
        let mut backups = Backups::default();
        backups.report(1, 10, Finding::Problem("gone".into()), 0);
        backups.report(2, 20, verified(6), 0);
        assert_eq!(summary(&backups), (Some(6), 0));
        backups.report(3, 20, verified(7), 0);
        backups.report(3, 20, Finding::Problem("gone".into()), 0);
        assert_eq!(summary(&backups), (None, 1), "the second target was at the same URL");
    }

    #[test]
    fn the_last_report_is_the_newest_whatever_its_time() {
        let mut backups = Backups::default();
        backups.report(1, 10, verified(u64::MAX), 0);
        backups.report(2, 20, verified(6), 0);
        assert_eq!(summary(&backups), (Some(6), 0));
    }

    #[test]
    fn many_single_backups_do_not_push_out_a_runner() {
        let mut backups = Backups::default();
        backups.lease(0, 0, "first".into(), 0).unwrap();
        (1..100).for_each(|id| backups.report(id, id.into(), verified(1), 0));
        assert_eq!(backups.targets.len(), TARGETS_MAX);
        backups.lease(0, 0, "second".into(), LEASE_MS - 1).unwrap_err();
        backups.lease(0, 0, "second".into(), LEASE_MS).unwrap();
    }
}
