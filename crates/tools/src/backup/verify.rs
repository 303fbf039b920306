//! Adds up the hashes of all changes, and compares the sums with those that the cluster computed from its records. This
//! finds a lost, doubled or altered change without keeping any record in memory.

use std::collections::BTreeMap;

use futures_util::{Stream, StreamExt as _, stream};
use indicatif::ProgressBar;
use rushkv_protocol::proto::v1::Change;
use rushkv_protocol::write::effect::Record;

use super::Result;
use super::catalog::Backup;
use super::format::{Frame, Point, Segment};
use super::location::Target;
use super::names::{BackupName, PointName};
use crate::terminal::Fault;

/// How many segments, and how many points, are read concurrently.
const READS_MAX: usize = 4;

/// Returns the hash of the record after a change, or 0 if there is none.
pub fn hash_after(change: &Change) -> u64 {
    Record::after(change).map_or(0, |new| new.hash(&change.key) as u64)
}

/// Returns what a frame adds to the set hash.
pub fn hash_difference(frame: &Frame) -> u64 {
    frame.all().map(|change| hash_after(change).wrapping_sub(change.replaced_hash)).fold(0, u64::wrapping_add)
}

/// The set hash of each copy.
#[derive(Debug, Default)]
pub struct Sums(BTreeMap<u32, u64>);

impl Sums {
    fn add_hash(&mut self, copy: u32, hash: u64) {
        let sum = self.0.entry(copy).or_default();
        *sum = sum.wrapping_add(hash);
    }

    pub fn add(&mut self, frames: &[Frame]) {
        frames.iter().for_each(|frame| self.add_hash(frame.copy, hash_difference(frame)));
    }

    /// Returns the partitions whose records differ from those at a point.
    pub fn mismatches(&self, point: &Point) -> Vec<u32> {
        let partitions = point.cut.partitions.iter().zip(&point.copies);
        let mut expected = Sums::default();
        partitions.clone().for_each(|(state, copy)| expected.add_hash(*copy, state.set_hash));
        let differs = |copy: &u32| self.0.get(copy).unwrap_or(&0) != &expected.0[copy];
        partitions.filter(|(_, copy)| differs(copy)).map(|(state, _)| state.partition).collect()
    }

    /// # Errors
    /// `Damage` if the changes of a partition don't add up to its hash.
    pub fn check(&self, name: &PointName, point: &Point) -> Result<()> {
        let Some(partition) = self.mismatches(point).into_iter().next() else { return Ok(()) };
        Err(Fault::Damage(format!(
            "the backup {} does not match the hash that the cluster had for partition {partition} at its point {}: a change \
             is missing or wrong",
            name.backup, name.number
        )))
    }
}

/// Reads segments in the given order, a few ahead. Each comes with its number.
pub fn segments(
    target: &Target,
    backup: &BackupName,
    numbers: impl Iterator<Item = u64>,
) -> impl Stream<Item = (u64, Result<Segment>)> {
    let read = move |number| async move { (number, target.read(backup.segment(number)).await) };
    stream::iter(numbers).map(read).buffered(READS_MAX)
}

async fn point_in(target: &Target, file: String) -> Result<Point> {
    let point: Point = target.read(file.clone()).await?;
    match point.covers_all_keys() {
        true => Ok(point),
        false => Err(target.damage(&file, "does not cover all keys")),
    }
}

/// Reads a point from its own file, or else from the end of its backup.
///
/// # Errors
/// `Damage` if both files are bad.
pub async fn point(target: &Target, name: &PointName) -> Result<Point> {
    match point_in(target, name.file(&target.key)).await {
        Err(damage @ Fault::Damage(_)) => match point_in(target, name.end_file(&target.key)).await {
            Err(Fault::Damage(_)) => Err(damage),
            copy => copy,
        },
        own => own,
    }
}

/// The result of reading a whole backup.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The last point that can be restored.
    pub intact: Option<PointName>,
    /// The first damage.
    pub damage: Option<String>,
}

impl Verdict {
    /// Returns `None` for damage, and records it. A failure to read says nothing about the backup, so it stays an error.
    fn note<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(Fault::Damage(damage)) => {
                self.damage.get_or_insert(damage);
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

/// Verifies the points of a backup in order, and advances `bar` for each segment.
///
/// # Errors
/// Fails only if the target can't be read. Damage is part of the verdict.
pub async fn backup(target: &Target, backup: &Backup, bar: &ProgressBar) -> Result<Verdict> {
    let mut verdict = Verdict::default();
    let mut sums = Sums::default();
    let mut read = 0;
    let mut segments =
        segments(target, &backup.name, 0..backup.last_point().map_or(0, |point| point.segments));
    let key = &target.key;
    let files = backup
        .points
        .iter()
        .map(|point| (point, point.file(key)))
        .chain(backup.end.iter().map(|point| (point, point.end_file(key))));
    let mut points = stream::iter(files)
        .map(async |(name, file)| (name, point_in(target, file).await))
        .buffered(READS_MAX);
    while let Some((name, point)) = points.next().await {
        while read < name.segments
            && let Some((_, segment)) = segments.next().await
        {
            let Some(segment) = verdict.note(segment)? else { return Ok(verdict) };
            sums.add(&segment.frames);
            read += 1;
            bar.inc(1);
        }
        // No point needs the file of another one.
        if verdict.note(point.and_then(|point| sums.check(name, &point)))?.is_some() {
            verdict.intact = Some(name.clone());
        }
    }
    verdict.note(backup.check(target))?;
    Ok(verdict)
}

/// Returns the numbers of the segments after the last point that the key does not authenticate.
pub async fn forged_segments(target: &Target, backup: &Backup) -> Result<Vec<u64>> {
    let mut forged = Vec::new();
    let mut spare = segments(target, &backup.name, backup.spare_segments());
    while let Some((number, segment)) = spare.next().await {
        match segment {
            Err(Fault::Damage(_)) => forged.push(number),
            segment => drop(segment?),
        }
    }
    Ok(forged)
}
