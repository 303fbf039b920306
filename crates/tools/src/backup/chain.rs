//! Joins the backups of a target into one history: a chain of *steps*, each with the changes between two points.
//!
//! A runner ends a backup only after the next one has a point. The chain crosses over within that overlap, and leaves out by
//! their revisions the changes that it has had already. Without an overlap, the step is a *gap*: it may lack changes.

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::{Stream, StreamExt as _, TryFutureExt as _, TryStreamExt as _, future, stream};

use super::catalog::Catalog;
use super::format::{Frame, Point, Segment};
use super::location::Target;
use super::names::BackupName;
use super::timeline::{Dated, Timeline, late_after};
use super::{Result, bar, place_of, verify};
use crate::terminal::{Fault, Printer};

/// How many files are read concurrently.
const READS_MAX: usize = 4;

/// A backup counts as killed once another one has a point that is this much later than its next one should be.
const STALL_MAX_MS: u64 = 20_000;

#[derive(Debug, Clone, Copy)]
pub struct Step<'a> {
    pub from: &'a Dated,
    pub to: &'a Dated,
    /// The last point of the backup of `to` that is not after `from`.
    base: Option<&'a Dated>,
}

impl<'a> Step<'a> {
    pub fn between(timeline: &'a Timeline, from: &'a Dated, to: &'a Dated) -> Step<'a> {
        let is_base = |point: &&Dated| point.name.backup == to.name.backup && point.order() <= from.order();
        Step { from, to, base: timeline.0.iter().rfind(is_base) }
    }

    /// Returns the numbers of its segments, in the backup of `to`.
    pub fn segments(&self) -> Range<u64> {
        self.base.map_or(0, |base| base.name.segments)..self.to.name.segments
    }

    /// After a takeover, the points are those of another cluster.
    pub fn is_in_one_cluster(&self) -> bool {
        self.from.name.backup.term == self.to.name.backup.term
    }

    fn crosses(&self) -> bool {
        self.from.name.backup != self.to.name.backup
    }
}

/// The whole history of a target.
pub struct Chain<'a> {
    pub first: &'a Dated,
    pub last: &'a Dated,
    pub steps: Vec<Step<'a>>,
}

impl Chain<'_> {
    /// # Errors
    /// Fails if the target has no point.
    pub fn of(catalog: &Catalog) -> Result<Chain<'_>> {
        let newest = catalog.newest()?;
        let first = catalog.timeline.0.first().unwrap_or(newest);
        let steps = steps(catalog, first);
        Ok(Chain { first, last: steps.last().map_or(first, |step| step.to), steps })
    }

    /// Returns the steps that have changes from between two times. Two points can have the same time.
    pub fn within(&self, from: u64, to: u64) -> &[Step<'_>] {
        let steps =
            &self.steps[self.steps.partition_point(|step| step.to.at <= from && step.from.at < from)..];
        &steps[..steps.partition_point(|step| step.from.at < to || step.to.at <= to)]
    }
}

/// Returns the steps after a point. They stay in a backup until its end, and stop before a gap that its next point may close.
pub fn steps<'a>(catalog: &'a Catalog, start: &'a Dated) -> Vec<Step<'a>> {
    let timeline = &catalog.timeline;
    let may_continue = |last: &Dated| {
        let is_due = |newest: &Dated| newest.at <= last.at + late_after(last.name.interval_ms) + STALL_MAX_MS;
        catalog.is_continuous(last) && timeline.0.last().is_some_and(is_due)
    };
    let mut backups: BTreeMap<&BackupName, Vec<&Dated>> = BTreeMap::new();
    timeline.0.iter().for_each(|point| backups.entry(&point.name.backup).or_default().push(point));
    let step_in = |points: &Vec<&'a Dated>, from: &'a Dated| {
        let (before, after) = points.split_at(points.partition_point(|point| point.order() <= from.order()));
        Some(Step { from, to: after.first()?, base: before.last().copied() })
    };
    let next = |from: &'a Dated| {
        let others = backups.values().filter_map(|points| step_in(points, from));
        let own = backups.get(&from.name.backup).and_then(|points| step_in(points, from));
        own.or_else(|| others.min_by_key(|step| (step.base.is_none(), step.to.order())))
            .filter(|step| step.base.is_some() || !may_continue(from))
    };
    std::iter::successors(next(start), |step| next(step.to)).collect()
}

/// Runs a job that reads a chain. If it meets damage, it runs once more without the points that can't be read. The steps
/// around them then become one, and lose no change.
pub async fn around_damaged_points<T>(
    mut catalog: Catalog,
    printer: &mut Printer,
    job: impl AsyncFn(&Catalog, &mut Printer) -> Result<T>,
) -> Result<T> {
    let first_damage = match job(&catalog, printer).await {
        Err(damage @ Fault::Damage(_)) => damage,
        result => return result,
    };
    let points = std::mem::take(&mut catalog.timeline.0);
    let count = points.len();
    let bar = bar(printer, count as u64, "checking the points");
    let check = async |point: Dated| (verify::point(&catalog.target, &point.name).await.map(drop), point);
    let mut checks = stream::iter(points).map(check).buffered(READS_MAX);
    let mut intact = Vec::new();
    while let Some((result, point)) = checks.next().await {
        match result {
            Ok(()) => intact.push(point),
            Err(Fault::Damage(damage)) => {
                bar.suspend(|| printer.message(&format!("warning: {damage}; that point is left out")));
            }
            Err(fault) => return Err(fault),
        }
        bar.inc(1);
    }
    drop((checks, bar));
    if intact.is_empty() || intact.len() == count {
        return Err(first_damage);
    }
    catalog.timeline.0 = intact;
    job(&catalog, printer).await
}

pub fn segment_count(steps: &[Step]) -> u64 {
    steps.iter().map(|step| step.segments().count() as u64).sum()
}

/// What [`read`] returns: each step, followed by its segments.
pub enum Part<'a> {
    Step(Box<Opened<'a>>),
    Segment(u64, Vec<Frame>),
    /// What is wrong with a segment. The later ones can still be read.
    Damage(String),
}

/// A step whose points have been read.
pub struct Opened<'a> {
    pub step: Step<'a>,
    /// The content of `step.to`.
    pub point: Point,
    /// The copies that began before the step. The pages of all others are in its segments.
    pub old_copies: Vec<u32>,
}

impl Opened<'_> {
    /// Returns whether the step may lack changes.
    pub fn is_gap(&self) -> bool {
        let Step { from, to, .. } = self.step;
        let is_idle = from.name.position.revisions == to.name.position.revisions;
        let is_continued = self.point.copies.iter().all(|copy| self.old_copies.contains(copy));
        !(self.step.is_in_one_cluster() && (is_idle || is_continued))
    }
}

enum File<'a> {
    /// The points `from` and `base` are only read if the previous step has not ended at them.
    Points {
        step: Step<'a>,
        from: Option<Box<Point>>,
        base: Option<Box<Point>>,
        to: Box<Point>,
    },
    Segment(u64, Segment),
    Damage(String),
}

/// Reads consecutive steps, a few files ahead. Each change occurs once, and those of a key are in order.
pub fn read<'a>(target: &'a Target, steps: &'a [Step<'a>]) -> impl Stream<Item = Result<Part<'a>>> {
    let files = steps.iter().enumerate().flat_map(|(index, step)| {
        std::iter::once(None).chain(step.segments().map(Some)).map(move |number| (index == 0, *step, number))
    });
    let point = move |point: Option<&'a Dated>| async move {
        future::OptionFuture::from(point.map(|point| verify::point(target, &point.name).map_ok(Box::new)))
            .await
            .transpose()
    };
    let read = move |(is_first, step, number): (bool, Step<'a>, Option<u64>)| async move {
        Ok(match number {
            Some(number) => match target.read(step.to.name.backup.segment(number)).await {
                Err(Fault::Damage(damage)) => File::Damage(damage),
                segment => File::Segment(number, segment?),
            },
            None => File::Points {
                step,
                from: point(is_first.then_some(step.from)).await?,
                base: point(step.base.filter(|_| step.crosses())).await?,
                to: verify::point(target, &step.to.name).await?.into(),
            },
        })
    };
    let mut previous = Box::<Point>::default();
    // The partitions at the start of a step into another backup.
    let mut known = Vec::new();
    stream::iter(files).map(read).buffered(READS_MAX).map_ok(move |file| match file {
        File::Points { step, from, base, to } => {
            let before = std::mem::replace(&mut previous, to.clone());
            let Point { cut, copies } = *from.unwrap_or(before);
            known = if step.crosses() && step.is_in_one_cluster() { cut.partitions } else { Vec::new() };
            let old_copies = if step.crosses() { base.unwrap_or_default().copies } else { copies };
            Part::Step(Box::new(Opened { step, point: *to, old_copies }))
        }
        File::Damage(damage) => Part::Damage(damage),
        File::Segment(number, Segment { mut frames }) => {
            for frame in frames.iter_mut().filter(|_| !known.is_empty()) {
                frame
                    .changes
                    .retain(|change| change.revision > known[place_of(&known, &change.key)].revision);
            }
            Part::Segment(number, frames)
        }
    })
}
