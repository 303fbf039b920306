//! What group 0 knows about backups: who makes them, how old the newest one is, and whether a restore is in progress. All
//! times are in milliseconds since the Unix epoch.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Settings, State, User};
use crate::limits::ANCESTORS_MAX;

/// How long a lease lasts. It only saves work: two runners never write the same file.
const LEASE_MS: u64 = 30_000;
const LEASES_MAX: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Backups {
    /// The clusters that this one was restored or recovered from, starting with the oldest.
    pub ancestors: Vec<String>,
    /// The instant of the newest verified backup, or 0.
    pub verified_at: u64,
    /// For each target, the runner and the time of its last renewal.
    leases: BTreeMap<u64, (String, u64)>,
    /// Whether the cluster was created closed, and no restore has begun since.
    pub awaits_restore: bool,
    pub restore: Option<Restore>,
    /// The point of the last finished restore.
    pub restored: Option<String>,
}

/// See [`v1::Restore`](crate::proto::v1::Restore).
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Restore {
    pub point: String,
    pub expired_before: u64,
}

/// The leader of group 0 sets each `now`.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum BackupCommand {
    Lease {
        target: u64,
        runner: String,
        release: bool,
        now: u64,
    },
    Verified {
        at: u64,
        now: u64,
    },
    BeginRestore {
        restore: Restore,
        revision_base: u64,
    },
    /// Opens the cluster again, because a client wrote to it just before it was closed.
    AbortRestore(Restore),
    FinishRestore {
        point: String,
        ancestors: Vec<String>,
        users: Vec<User>,
        settings: Settings,
    },
}

impl Backups {
    /// Returns whether all partitions are closed to clients.
    pub fn is_closed(&self) -> bool {
        self.awaits_restore || self.restore.is_some()
    }

    pub(super) fn add_ancestor(&mut self, cluster_id: String) {
        self.ancestors.retain(|known| *known != cluster_id);
        self.ancestors.push(cluster_id);
        self.ancestors.drain(..self.ancestors.len().saturating_sub(ANCESTORS_MAX));
    }

    fn lease(&mut self, target: u64, runner: String, release: bool, now: u64) -> Result<(), String> {
        let mut leases = self.leases.clone();
        // Use `abs_diff`, so that a clock that was far ahead does not stop the backups for years.
        leases.retain(|_, (holder, at)| *holder != runner && now.abs_diff(*at) < LEASE_MS);
        match leases.get(&target) {
            _ if release => {}
            Some((holder, _)) => return Err(format!("the runner {holder} has the lease for this target")),
            None if leases.len() >= LEASES_MAX => {
                return Err(format!("{LEASES_MAX} other targets have runners"));
            }
            None => drop(leases.insert(target, (runner, now))),
        }
        self.leases = leases;
        Ok(())
    }
}

impl State {
    pub(super) fn apply_backup(&mut self, command: BackupCommand) -> Result<(), String> {
        let backups = &mut self.backups;
        match command {
            BackupCommand::Lease { target, runner, release, now } => {
                backups.lease(target, runner, release, now)?
            }
            BackupCommand::Verified { at, now } => backups.verified_at = backups.verified_at.max(at).min(now),
            BackupCommand::BeginRestore { restore, revision_base } => match &backups.restore {
                Some(running) if *running == restore => {}
                Some(_) => return Err("another restore is in progress".into()),
                None if !self.splits.is_empty() => {
                    return Err("partitions are being split; wait with rushkvctl moves --watch".into());
                }
                None => {
                    self.revision_base = self.revision_base.max(revision_base);
                    self.set_restore(Some(restore));
                }
            },
            BackupCommand::AbortRestore(restore) => {
                if backups.restore == Some(restore) {
                    self.set_restore(None);
                }
            }
            BackupCommand::FinishRestore { point, ancestors, users, settings } => match &backups.restore {
                None if backups.restored.as_ref() == Some(&point) => {}
                Some(running) if running.point == point => {
                    self.users.add_missing(users)?;
                    ancestors.into_iter().for_each(|id| backups.add_ancestor(id));
                    backups.restored = Some(point);
                    self.settings.extend(settings);
                    self.set_restore(None);
                }
                _ => return Err("no restore of this point is in progress".into()),
            },
        }
        Ok(())
    }

    /// Closes or opens all partitions.
    fn set_restore(&mut self, restore: Option<Restore>) {
        self.backups.awaits_restore = false;
        self.backups.restore = restore;
        self.partitions.values_mut().for_each(|partition| partition.generation += 1);
        self.epoch.0 += 1;
    }
}
