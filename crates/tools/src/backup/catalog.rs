//! The backups and points in a target. All of this follows from the names and sizes of the files.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, stream};

use super::Result;
use super::args::PointInTime;
use super::identity::Identity;
use super::location::{File, Target};
use super::names::{BackupName, FileName, PointName};
use super::timeline::{Dated, Timeline};
use crate::terminal::{Fault, text};

/// A backup that has not stored a file for this long was killed. The margin is for clocks and outages.
const SILENCE_MAX_MS: u64 = 3_600_000;

const LISTINGS_MAX: usize = 4;

/// What changes if a file is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    bytes: u64,
    modified_unix_ms: u64,
}

/// The files of one backup.
#[derive(Debug, Clone)]
pub struct Backup {
    pub name: BackupName,
    /// Oldest first.
    pub points: Vec<PointName>,
    /// The last point of a backup that has finished.
    pub end: Option<PointName>,
    pub has_marker: bool,
    /// By their numbers.
    pub segments: BTreeMap<u64, Stamp>,
    /// The files that are being written, or whose writer was killed.
    pub partial: Vec<String>,
    /// The files that its writer has not named.
    pub strangers: Vec<String>,
    pub bytes: u64,
    modified_unix_ms: u64,
}

impl Backup {
    pub async fn read(target: &Target, name: &BackupName) -> Result<Backup> {
        let first = Backup::list(target, name).await?;
        if first.check(target).is_ok() {
            return Ok(first);
        }
        // A listing can have a new file without an earlier one. The next listing has all files up to that one.
        let mut second = Backup::list(target, name).await?;
        if second.is_finished() {
            // It may have finished during that listing.
            return Backup::list(target, name).await;
        }
        let last = first.last_point().map(|point| point.number);
        second.points.retain(|point| Some(point.number) <= last);
        Ok(second)
    }

    async fn list(target: &Target, name: &BackupName) -> Result<Backup> {
        let mut backup = Backup {
            name: name.clone(),
            points: Vec::new(),
            end: None,
            has_marker: false,
            segments: BTreeMap::new(),
            partial: Vec::new(),
            strangers: Vec::new(),
            bytes: 0,
            modified_unix_ms: 0,
        };
        for File { name: file, is_regular, bytes, modified_unix_ms } in target.files(name.as_str()).await? {
            match FileName::parse(&target.key, name, &file).filter(|_| is_regular) {
                Some(FileName::Marker) => backup.has_marker = true,
                Some(FileName::Segment(number)) => {
                    backup.segments.extend([(number, Stamp { bytes, modified_unix_ms })])
                }
                Some(FileName::Point(point)) => backup.points.push(point),
                Some(FileName::End(point)) => backup.end = Some(point),
                Some(FileName::Partial) => backup.partial.push(file),
                None => {
                    backup.strangers.push(file);
                    continue;
                }
            }
            backup.bytes = backup.bytes.saturating_add(bytes);
            backup.modified_unix_ms = backup.modified_unix_ms.max(modified_unix_ms);
        }
        backup.points.sort_by_key(|point| point.number);
        Ok(backup)
    }

    /// Returns the points that have a file, oldest first. The end is a file of the last one.
    pub fn all_points(&self) -> impl DoubleEndedIterator<Item = &PointName> {
        let last = self.points.last().map(|point| point.number);
        self.points.iter().chain(self.end.iter().filter(move |end| Some(end.number) > last))
    }

    pub fn last_point(&self) -> Option<&PointName> {
        self.all_points().next_back()
    }

    /// Returns the numbers of the segments that come after the last point. No name vouches for them.
    pub fn spare_segments(&self) -> impl Iterator<Item = u64> {
        self.segments.range(self.last_point().map_or(0, |point| point.segments)..).map(|(number, _)| *number)
    }

    pub fn is_finished(&self) -> bool {
        self.end.is_some() || !self.has_marker
    }

    /// Without any point, this includes a backup whose marker is still being written.
    pub fn may_be_running(&self, now: u64) -> bool {
        let is_open = !self.is_finished() || self.last_point().is_none();
        is_open && now.abs_diff(self.modified_unix_ms) < SILENCE_MAX_MS
    }

    /// Fails if a file is missing, or a segment has another size than it had.
    pub fn check(&self, target: &Target) -> Result<()> {
        let name = self.name.as_str();
        if let Some(last) = self.last_point() {
            self.check_segments(target, last)?;
            let has_point =
                |number: u64| self.points.get(number as usize).is_some_and(|point| point.number == number);
            if let Some(number) = (0..=last.number).find(|number| !has_point(*number)) {
                return Err(target.damage(&format!("{name}/{number:09}-*.point"), "is missing"));
            }
        }
        let has_data = !self.points.is_empty() || !self.segments.is_empty();
        if has_data && !self.has_marker && self.end.is_none() {
            return Err(
                target.damage(&format!("{name}/END-*"), "is missing, so later points may be missing, too")
            );
        }
        Ok(())
    }

    /// Fails unless all segments of a point are there, with the size that they had.
    pub fn check_segments(&self, target: &Target, point: &PointName) -> Result<()> {
        let mut bytes = 0u64;
        for number in 0..point.segments {
            let missing = || target.damage(&self.name.segment(number), "is missing");
            bytes = bytes.saturating_add(self.segments.get(&number).ok_or_else(missing)?.bytes);
        }
        match bytes == point.bytes {
            true => Ok(()),
            false => Err(target.damage(self.name.as_str(), "has a segment whose size has changed")),
        }
    }
}

pub struct Catalog {
    pub target: Target,
    pub identity: Identity,
    /// Sorted by their names.
    pub backups: Vec<Backup>,
    pub timeline: Timeline,
}

impl Catalog {
    /// With `wanted`, the target is taken to be that of this backup.
    pub async fn read(target: &Target, wanted: Option<&str>) -> Result<Catalog> {
        Catalog::read_again(target, wanted, &[]).await
    }

    /// Lists only the backups that may have grown, because a week has over 100,000 files.
    pub async fn refresh(&mut self) -> Result<()> {
        *self = Catalog::read_again(&self.target, None, &self.backups).await?;
        Ok(())
    }

    async fn read_again(target: &Target, wanted: Option<&str>, known: &[Backup]) -> Result<Catalog> {
        let mut identity = Identity::read(target, wanted).await?;
        let listings = stream::iter(identity.backups.clone()).map(|name| async move {
            match known.iter().find(|backup| backup.name == name && backup.end.is_some()) {
                Some(ended) => Ok(ended.clone()),
                None => Backup::read(target, &name).await,
            }
        });
        let listings: Vec<Result<Backup>> = listings.buffered(LISTINGS_MAX).collect().await;
        let mut backups = Vec::new();
        for (name, listing) in identity.backups.iter().zip(listings) {
            let is_needed =
                wanted.map_or(identity.backups.last() == Some(name), |wanted| wanted == name.as_str());
            match listing {
                // Someone may have created it with the name of a backup that was pruned.
                Err(Fault::Damage(_)) if !is_needed => identity.strangers.push(name.to_string()),
                listing => backups.push(listing?),
            }
        }
        let points = backups.iter().flat_map(Backup::all_points).cloned().collect();
        let timeline = Timeline::new(points, text::unix_ms());
        Ok(Catalog { target: target.clone(), identity, backups, timeline })
    }

    pub fn clusters(&self) -> BTreeSet<String> {
        self.backups.iter().map(|backup| backup.name.cluster_id.to_string()).collect()
    }

    /// Returns the directories and files whose names are not genuine.
    pub fn strangers(&self) -> Vec<String> {
        self.identity
            .strangers
            .iter()
            .chain(self.backups.iter().flat_map(|backup| &backup.strangers))
            .cloned()
            .collect()
    }

    /// Returns the points of a backup with their dates, oldest first.
    pub fn points_of<'a>(&'a self, backup: &'a BackupName) -> impl DoubleEndedIterator<Item = &'a Dated> {
        self.timeline.0.iter().filter(move |point| point.name.backup == *backup)
    }

    pub fn newest(&self) -> Result<&Dated> {
        self.select(&PointInTime::default())
    }

    /// Returns whether a point is of a runner that has not ended its backup. It may have been killed.
    pub fn is_continuous(&self, point: &Dated) -> bool {
        let is_open = |backup: &Backup| backup.name == point.name.backup && !backup.is_finished();
        point.name.interval_ms > 0 && self.backups.iter().any(is_open)
    }

    /// Returns the last point that the flags allow.
    ///
    /// # Errors
    /// Fails if no complete backup has such a point.
    pub fn select(&self, wanted: &PointInTime) -> Result<&Dated> {
        let url = &self.target;
        let is_wanted =
            |point: &&Dated| wanted.backup.as_ref().is_none_or(|name| point.name.backup.as_str() == name);
        let mut points = self.timeline.0.iter().filter(is_wanted);
        let Some(oldest) = points.clone().next() else {
            return Err(Fault::not_found(match &wanted.backup {
                Some(name) => {
                    format!("{url} has no complete backup {name}; rushkvctl backup list shows the names")
                }
                None => format!("{url} has no complete backup; use the same URL as for backup create"),
            }));
        };
        let at = wanted.at.unwrap_or(u64::MAX);
        points.rfind(|point| point.at <= at).ok_or_else(|| {
            Fault::not_found(format!(
                "{url} has no point up to {}; the oldest is {}",
                text::time(at),
                oldest.time()
            ))
        })
    }
}

/// Describes files that the key does not authenticate, if there are any.
pub fn describe_strangers(target: &Target, names: &[String]) -> Option<String> {
    const SHOWN: usize = 3;
    let shown: Vec<String> = names.iter().take(SHOWN).map(|name| text::escape(name.as_bytes())).collect();
    let more =
        if names.len() > SHOWN { format!(", and {} more", names.len() - SHOWN) } else { String::new() };
    (!names.is_empty()).then(|| {
        format!(
            "{target} has files that were not written to it with this key, and are never restored or pruned: {}{more}; find \
             out who can write there, and remove them",
            shown.join(", ")
        )
    })
}
