//! Adds up the hashes of all changes, and compares the sums with those that the cluster computed from its records. This
//! finds a lost, doubled or altered change without keeping any record in memory.

use std::collections::BTreeMap;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use rushkv_protocol::write::effect::Record;

use super::Result;
use super::catalog::{self, Backup, PointName};
use super::format::{self, Frame, Point, Segment};
use super::target::Target;
use crate::terminal::Fault;

/// The set hash of each copy.
#[derive(Debug, Default)]
pub struct Sums(BTreeMap<u32, u64>);

impl Sums {
    fn add_hash(&mut self, copy: u32, hash: u64) {
        let sum = self.0.entry(copy).or_default();
        *sum = sum.wrapping_add(hash);
    }

    pub fn add(&mut self, frames: &[Frame]) {
        for frame in frames {
            let changes = frame.all().map(|change| {
                Record::after(change)
                    .map_or(0, |new| new.hash(&change.key) as u64)
                    .wrapping_sub(change.replaced_hash)
            });
            self.add_hash(frame.copy, changes.fold(0, u64::wrapping_add));
        }
    }

    pub fn check(&self, name: &PointName, point: &Point) -> Result<()> {
        let (mut expected, mut partitions) =
            (Sums::default(), point.cut.partitions.iter().zip(&point.copies));
        partitions.clone().for_each(|(state, copy)| expected.add_hash(*copy, state.set_hash));
        match partitions.find(|(_, copy)| self.0.get(copy).unwrap_or(&0) != &expected.0[copy]) {
            None => Ok(()),
            Some((state, _)) => Err(Fault::Local(format!(
                "the backup {} does not match the hash that the cluster had for partition {} at {}: a change is missing or wrong",
                name.backup,
                state.partition,
                name.time()
            ))),
        }
    }
}

/// Reads segments in the given order, a few ahead.
pub fn segments(
    target: &Target,
    backup: &str,
    numbers: impl Iterator<Item = u64>,
) -> impl Stream<Item = Result<Segment>> {
    stream::iter(numbers)
        .map(move |number| format::read(target, catalog::segment(backup, number)))
        .buffered(4)
}

/// Verifies the points of a backup in order, and advances `bar` for each segment. Returns the last intact one, and a problem
/// if there is any.
pub async fn backup<'a>(
    target: &Target,
    backup: &'a Backup,
    bar: &ProgressBar,
) -> (Option<&'a PointName>, Result<()>) {
    let (mut sums, mut read, mut intact) = (Sums::default(), 0, None);
    let all = async {
        let missing = (0..backup.points.len().max(1))
            .find(|at| backup.points.get(*at).is_none_or(|it| it.number != *at as u64));
        let mut problem =
            missing.map(|at| Fault::Local(format!("{target}/{}/{at:09}-*.point is missing", backup.name)));
        let mut segments =
            segments(target, &backup.name, 0..backup.points.last().map_or(0, |it| it.segments));
        let mut points = stream::iter(&backup.points)
            .map(async |name| (name, format::read(target, name.file()).await))
            .buffered(8);
        while let Some((name, point)) = points.next().await {
            while read < name.segments
                && let Some(segment) = segments.try_next().await?
            {
                sums.add(&segment.frames);
                read += 1;
                bar.inc(1);
            }
            // No point needs the file of another one.
            match point.and_then(|point| sums.check(name, &point)) {
                Ok(()) => intact = Some(name),
                Err(fault) => problem = problem.or(Some(fault)),
            }
        }
        problem.map_or(Ok(()), Err)
    };
    let result = all.await;
    (intact, result)
}
