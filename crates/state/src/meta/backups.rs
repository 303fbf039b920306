//! What group 0 knows about backups: who makes them, what is known about each target, and whether a restore is in progress.
//! All times are in milliseconds since the Unix epoch.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::limits::ANCESTORS_MAX;
use rushkv_protocol::STANDBY_FOLLOWS;

use super::{QuotaLimits, Revocations, Settings, State, User};

/// How long a lease lasts. It only saves work: two runners never write the same file.
const LEASE_MS: u64 = 30_000;
const LEASES_MAX: usize = 8;

/// How many targets are remembered. It is above [`LEASES_MAX`], so that one without a runner can be forgotten.
const TARGETS_MAX: usize = 16;

/// How long after its time a point may still arrive, apart from a twentieth of its interval. `RushKVBackupOverdue` allows the same.
const DELAY_MAX_MS: u64 = 120_000;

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
    /// Removes a target that the operator has given up, so that it no longer counts as overdue or failing.
    Forget(u32),
    /// Raises the number of partitions for the restore with this id, without copying anything. Its proposer has found all
    /// partitions closed and empty.
    Divide {
        id: u64,
        partitions: u32,
    },
}

impl VerifiedPoint {
    /// Returns how late the next point is. A point that is dated in the future counts like an old one.
    fn delay_ms(&self, now: u64) -> i128 {
        i128::from(now.abs_diff(self.at)) - i128::from(self.interval_ms) * 21 / 20
    }

    pub fn is_overdue(&self, now: u64) -> bool {
        self.delay_ms(now) > DELAY_MAX_MS.into()
    }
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

    /// Returns the runner that has the lease.
    pub fn runner(&self, now: u64) -> Option<&str> {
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

    /// Returns the restore that has begun a standby, until its promotion.
    pub fn standby(&self) -> Option<&Restore> {
        self.restore.as_ref().filter(|restore| restore.expired_before == STANDBY_FOLLOWS)
    }

    /// Returns the point that was reported last, among those that are not known to be lost.
    pub fn newest(&self) -> Option<&VerifiedPoint> {
        self.targets.values().filter(|it| it.verified().is_some()).max_by_key(|it| it.report)?.verified()
    }

    /// Returns the last point of each target that a runner has written to. Only [`BackupCommand::Forget`] ends the wait for
    /// the next one: a runner that was stopped by accident looks like one that was stopped for good.
    pub fn continuous(&self) -> impl Iterator<Item = (u32, &VerifiedPoint)> {
        let points = self.targets.iter().filter_map(|(id, target)| Some((*id, target.verified()?)));
        points.filter(|(_, point)| point.interval_ms > 0)
    }

    /// Returns the point of the continuous target that is furthest behind or, if there is none, the newest single backup.
    pub fn most_urgent(&self, now: u64) -> Option<&VerifiedPoint> {
        let points = self.continuous().map(|(_, point)| point);
        points.max_by_key(|point| point.delay_ms(now)).or_else(|| self.newest())
    }

    /// Returns the targets that have neither a finding nor a runner, and no successor at their URL. Either a report about
    /// another target has cleared their problem, or their runner died before its first point.
    pub fn abandoned(&self, now: u64) -> impl Iterator<Item = u32> {
        let is_replaced = |old: &Target| {
            self.targets.values().any(|new| new.url_hash == old.url_hash && new.report > old.report)
        };
        let is_abandoned = move |target: &Target| {
            let was_used = target.report > 0 || target.lease.is_some();
            was_used && target.finding.is_none() && target.runner(now).is_none() && !is_replaced(target)
        };
        self.targets.iter().filter(move |(_, target)| is_abandoned(target)).map(|(id, _)| *id)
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

    /// Returns whether the target was known. The targets that it has replaced go with it, or they would count as abandoned.
    fn forget(&mut self, id: u32) -> bool {
        let Some(forgotten) = self.targets.remove(&id) else { return false };
        self.targets.retain(|_, old| {
            old.url_hash != forgotten.url_hash || old.report >= forgotten.report || old.finding.is_some()
        });
        true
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
            // A target at the same URL is no longer there. The others that nobody uses count as abandoned from now on.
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
            BackupCommand::Forget(target) => {
                // The audit log only records commands that change the epoch.
                self.epoch.0 += u64::from(backups.forget(target));
            }
            BackupCommand::BeginRestore { restore, revision_base } => {
                self.begin_restore(restore, revision_base)?
            }
            BackupCommand::AbortRestore(id) if running == Some(id) => self.set_restore(None),
            BackupCommand::Divide { id, partitions } if running == Some(id) => {
                self.divide_empty(partitions)?
            }
            BackupCommand::AbortRestore(_) | BackupCommand::Divide { .. } => {}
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
        assert_eq!(Vec::from_iter(backups.abandoned(0)), [1]);
        backups.report(3, 20, Finding::Problem("gone".into()), 0);
        assert_eq!(summary(&backups), (None, 1), "the second target was at the same URL");
        assert!(backups.forget(1) && backups.forget(3) && !backups.forget(3));
        assert!(backups.targets.is_empty());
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

    #[test]
    fn the_continuous_target_that_is_furthest_behind_counts_until_it_is_forgotten() {
        let point = |at, interval_ms| Finding::Verified(VerifiedPoint { point: "p".into(), at, interval_ms });
        let mut backups = Backups::default();
        backups.report(1, 10, point(1000, 2000), 0);
        backups.report(2, 20, point(500, 600_000), 0);
        backups.report(3, 30, verified(9000), 0);
        for (target, at) in [(1, 1000), (2, 500), (3, 9000)] {
            assert_eq!(backups.most_urgent(10_000).unwrap().at, at);
            backups.forget(target);
        }
    }

    #[test]
    fn a_runner_that_dies_before_its_first_point_leaves_an_abandoned_target() {
        let mut backups = Backups::default();
        backups.lease(1, 10, "runner".into(), 0).unwrap();
        assert_eq!([LEASE_MS - 1, LEASE_MS].map(|now| backups.abandoned(now).count()), [0, 1]);
    }
}
