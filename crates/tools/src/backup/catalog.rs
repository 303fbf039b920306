//! The backups and points in a target. All of this follows from the names of the files.

use std::collections::{BTreeMap, BTreeSet};

use rushkv_protocol::proto::v1::Cut;

use super::target::{File, Target};
use super::{Result, random_id, refused};
use crate::terminal::{Fault, text};

/// A backup that has not stored a file for this long was killed. The margin is for clocks and outages.
const SILENCE_MAX_MS: u64 = 3_600_000;

/// Returns a name that no other process uses.
pub fn new_backup(cut: &Cut) -> Result<String> {
    Ok(format!("{}_{}_{}", text::time(cut.at_unix_ms).replace(['-', ':'], ""), cut.cluster_id, random_id()?))
}

/// Returns the cluster id in the name of a backup, or `None` if it is the name of something else.
pub fn cluster_of(backup: &str) -> Option<&str> {
    let [time, cluster, id] = backup.split('_').collect::<Vec<_>>()[..] else { return None };
    (time.len() == 16 && time.ends_with('Z') && id.len() == 16 && u64::from_str_radix(id, 16).is_ok())
        .then_some(cluster)
}

/// The first file of a backup. It is removed after the last one is stored.
pub fn marker(backup: &str) -> String {
    format!("{backup}/RUNNING")
}

pub fn segment(backup: &str, number: u64) -> String {
    format!("{backup}/{number:09}.data")
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PointName {
    pub at_unix_ms: u64,
    pub backup: String,
    /// Counts the points of the backup from 0.
    pub number: u64,
    /// How many segments the point needs.
    pub segments: u64,
    /// When the next point is due, or 0 if there is none.
    pub interval_ms: u64,
}

impl PointName {
    pub fn file(&self) -> String {
        let PointName { at_unix_ms, backup, number, segments, interval_ms } = self;
        format!("{backup}/{number:09}-{at_unix_ms}-{segments}-{interval_ms}.point")
    }

    pub fn parse(file: &str) -> Option<PointName> {
        let (backup, name) = file.strip_suffix(".point")?.split_once('/')?;
        let numbers = name.split('-').map(|it| it.parse().ok().filter(|number: &u64| *number < 1 << 47));
        let [number, at_unix_ms, segments, interval_ms] = numbers.collect::<Option<Vec<_>>>()?[..] else {
            return None;
        };
        Some(PointName { at_unix_ms, backup: backup.into(), number, segments, interval_ms })
    }

    /// The time is rounded up, so that it selects this point as the value of `--at`.
    pub fn time(&self) -> String {
        text::time(self.at_unix_ms + 999)
    }
}

#[derive(Debug, Clone, Default)]
pub struct Backup {
    pub name: String,
    /// Oldest first.
    pub points: Vec<PointName>,
    pub files: BTreeSet<String>,
    pub bytes: u64,
    modified_unix_ms: u64,
}

impl Backup {
    pub fn is_finished(&self) -> bool {
        // In a directory, the marker has a temporary suffix while it is being written.
        let marker = marker(&self.name);
        !self.files.iter().any(|file| file.starts_with(&marker))
    }

    pub fn may_be_running(&self, now: u64) -> bool {
        !self.is_finished() && now.saturating_sub(self.modified_unix_ms) < SILENCE_MAX_MS
    }

    /// Returns whether a point lacks a segment.
    pub async fn is_damaged(&self, target: &Target) -> Result<bool> {
        let needed =
            (0..self.points.last().map_or(0, |it| it.segments)).map(|number| segment(&self.name, number));
        for unlisted in needed.filter(|name| !self.files.contains(name)) {
            if target.get(&unlisted).await?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[derive(Debug)]
pub struct Catalog {
    url: String,
    /// Oldest first.
    pub backups: Vec<Backup>,
}

impl Catalog {
    pub async fn read(target: &Target) -> Result<Catalog> {
        let mut backups: BTreeMap<String, Backup> = BTreeMap::new();
        for File { name, bytes, modified_unix_ms } in target.list().await? {
            let Some((of, _)) = name.split_once('/').filter(|(of, _)| cluster_of(of).is_some()) else {
                continue;
            };
            let backup =
                backups.entry(of.into()).or_insert_with(|| Backup { name: of.into(), ..Backup::default() });
            backup.points.extend(PointName::parse(&name));
            backup.files.insert(name);
            backup.bytes += bytes;
            backup.modified_unix_ms = backup.modified_unix_ms.max(modified_unix_ms);
        }
        backups.values_mut().for_each(|backup| backup.points.sort());
        Ok(Catalog { url: target.to_string(), backups: backups.into_values().collect() })
    }

    /// Fails if the target has a backup of another cluster, unless `cluster` descends from that one.
    pub async fn read_own(target: &Target, cluster: &Cut) -> Result<Catalog> {
        let catalog = Catalog::read(target).await?;
        let is_other = |id: &String| *id != cluster.cluster_id && !cluster.ancestors.contains(id);
        match catalog.clusters().into_iter().find(is_other) {
            None => Ok(catalog),
            Some(other) => Err(refused(format!(
                "{target} has backups of cluster {other}, but this is cluster {}; if this one is new, restore it from \
                 them; otherwise, use another directory or prefix",
                cluster.cluster_id
            ))),
        }
    }

    pub fn clusters(&self) -> BTreeSet<String> {
        self.backups.iter().filter_map(|backup| cluster_of(&backup.name)).map(String::from).collect()
    }

    /// Returns all points, oldest first.
    pub fn points(&self) -> Vec<&PointName> {
        let mut points: Vec<_> = self.backups.iter().flat_map(|backup| &backup.points).collect();
        points.sort();
        points
    }

    /// Returns the last point up to a time.
    pub fn select(&self, at: Option<u64>) -> Result<&PointName> {
        let (points, url, at) = (self.points(), &self.url, at.unwrap_or(u64::MAX));
        let oldest = points
            .first()
            .ok_or_else(|| {
                Fault::not_found(format!(
                    "{url} has no complete backup; use the same URL as for backup create"
                ))
            })?
            .time();
        let too_early = || {
            Fault::not_found(format!("{url} has no point up to {}; the oldest is {oldest}", text::time(at)))
        };
        points.into_iter().rfind(|point| point.at_unix_ms <= at).ok_or_else(too_early)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, a prune would remove the backup that is just starting.
    #[test]
    fn a_backup_may_be_running_while_its_marker_is_being_written() {
        for (file, may_be_running) in
            [("b/RUNNING", true), ("b/RUNNING.0123456789abcdef.partial", true), ("b/000000000.data", false)]
        {
            let backup = Backup { name: "b".into(), files: [file.into()].into(), ..Backup::default() };
            assert_eq!(backup.may_be_running(1000), may_be_running, "{file}");
        }
    }
}
