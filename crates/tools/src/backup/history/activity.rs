//! Counts what was put, deleted and expired below a prefix between each two points, and draws it.

use futures_util::TryStreamExt as _;
use rushkv_protocol::proto::v1::EventKind;
use rushkv_protocol::shell;

use crate::backup::args::Place;
use crate::backup::chain::{self, Part, Step};
use crate::backup::location::Target;
use crate::backup::{Result, bar};
use crate::terminal::table::column;
use crate::terminal::{Cell, Format, Printer, text};

/// A table merges neighbouring intervals to stay within this.
const ROWS_MAX: usize = 24;
const CHART_WIDTH: u64 = 20;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Interval {
    from: u64,
    to: u64,
    puts: u64,
    deletes: u64,
    expiries: u64,
    has_gap: bool,
}

impl Interval {
    fn total(&self) -> u64 {
        self.puts + self.deletes + self.expiries
    }

    fn sum(intervals: &[Interval]) -> Option<Interval> {
        intervals.iter().copied().reduce(|sum, next| Interval {
            from: sum.from,
            to: next.to,
            puts: sum.puts + next.puts,
            deletes: sum.deletes + next.deletes,
            expiries: sum.expiries + next.expiries,
            has_gap: sum.has_gap || next.has_gap,
        })
    }

    fn chart(&self, total_max: u64) -> String {
        let marks =
            |(mark, count): (&str, u64)| mark.repeat((count * CHART_WIDTH).div_ceil(total_max) as usize);
        let chart = [("+", self.puts), ("x", self.deletes), (".", self.expiries)].map(marks).concat();
        if self.has_gap { format!("gap {chart}") } else { chart }
    }
}

/// Returns whether there was nothing to show. Sets `damage` if a segment can't be read.
pub async fn show(
    target: &Target,
    steps: &[Step<'_>],
    prefix: &[u8],
    place: &Place,
    damage: &mut Option<String>,
    printer: &mut Printer,
) -> Result<bool> {
    let all = count(target, steps, prefix, damage, printer).await?;
    let mut shown: Vec<Interval> =
        all.iter().copied().filter(|interval| interval.total() > 0 || interval.has_gap).collect();
    let is_table = printer.format() == Format::Table;
    if is_table && shown.len() > ROWS_MAX {
        shown = shown.chunks(shown.len().div_ceil(ROWS_MAX)).filter_map(Interval::sum).collect();
    }
    let total_max = shown.iter().map(Interval::total).fold(1, u64::max);
    let row = |interval: &Interval| {
        let times = [interval.from, interval.to].map(|time| text::exact_time(time).into());
        let last = if is_table { interval.chart(total_max).into() } else { Cell::Flag(interval.has_gap) };
        times
            .into_iter()
            .chain([interval.puts, interval.deletes, interval.expiries].map(Cell::Number))
            .chain([last])
            .collect()
    };
    let columns = [
        column("FROM", "from"),
        column("TO", "to"),
        column("PUT +", "puts"),
        column("DELETED x", "deletes"),
        column("EXPIRED .", "expiries"),
        column("", "has_gap"),
    ];
    printer.rows(&columns, &shown.iter().map(row).collect::<Vec<_>>())?;
    printer.flush()?;
    if shown.iter().any(|interval| interval.has_gap) {
        printer.message("warning: in a gap, the backups may lack changes");
    }
    if let Some((Interval { from, to, deletes, .. }, prefix)) =
        largest_deletion(&all).zip(shell::word(prefix))
    {
        printer.message(&format!(
            "The largest deletion has {deletes} keys. To put them back, run:\n  rushkvctl restore {} --prefix {prefix} \
             --only deletes --undo {}..{}",
            place.as_typed(),
            text::exact_time(from),
            text::exact_time(to)
        ));
        if all.last().is_some_and(|last| last.to == to) {
            printer.message(
                "That deletion may have gone on after the last row. If so, look again after the next point.",
            );
        }
    }
    Ok(all.iter().all(|interval| interval.total() == 0))
}

async fn count(
    target: &Target,
    steps: &[Step<'_>],
    prefix: &[u8],
    damage: &mut Option<String>,
    printer: &Printer,
) -> Result<Vec<Interval>> {
    let bar = bar(printer, chain::segment_count(steps), "reading");
    let mut intervals = Vec::new();
    let mut parts = Box::pin(chain::read(target, steps));
    while let Some(part) = parts.try_next().await? {
        match (part, intervals.last_mut()) {
            (Part::Step(opened), _) => {
                let Step { from, to, .. } = opened.step;
                intervals.push(Interval {
                    from: from.at,
                    to: to.at,
                    has_gap: opened.is_gap(),
                    ..Interval::default()
                });
            }
            (Part::Segment(_, frames), Some(interval)) => {
                for change in frames
                    .iter()
                    .flat_map(|frame| &frame.changes)
                    .filter(|change| change.key.starts_with(prefix))
                {
                    match change.kind() {
                        EventKind::Put => interval.puts += 1,
                        EventKind::Delete => interval.deletes += 1,
                        EventKind::Expire => interval.expiries += 1,
                        EventKind::Touch | EventKind::Unspecified => {}
                    }
                }
                bar.inc(1);
            }
            (Part::Damage(problem), Some(interval)) => {
                interval.has_gap = true;
                *damage = Some(problem);
            }
            (Part::Segment(..) | Part::Damage(_), None) => {}
        }
    }
    Ok(intervals)
}

/// Returns the largest sum of neighbouring intervals that each have more than twice the usual number of deletes.
fn largest_deletion(intervals: &[Interval]) -> Option<Interval> {
    let mut counts: Vec<u64> = intervals.iter().map(|interval| interval.deletes).collect();
    counts.sort_unstable();
    // The lower quartile, because a short history can consist mostly of the mistake.
    let usual = if counts.len() < 4 { 0 } else { counts[counts.len() / 4] };
    let runs = intervals.split(|interval| interval.deletes <= 2 * usual);
    runs.filter_map(Interval::sum).max_by_key(|run| run.deletes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn largest(deletes: &[u64]) -> Option<(u64, u64, u64)> {
        let interval = |(from, &deletes)| Interval { from, to: from + 1, deletes, ..Interval::default() };
        let intervals: Vec<_> = (0..).zip(deletes).map(interval).collect();
        largest_deletion(&intervals).map(|run| (run.from, run.to, run.deletes))
    }

    #[test]
    fn the_largest_deletion_includes_its_first_and_last_keys() {
        assert_eq!(largest(&[0, 7, 0, 1, 9000, 2, 0]), Some((3, 6, 9003)));
        assert_eq!(largest(&[10, 12, 11, 500, 40, 9, 10]), Some((3, 5, 540)));
        assert_eq!(largest(&[5]), Some((0, 1, 5)));
        assert_eq!(largest(&[10, 12, 11, 10]), None);
        assert_eq!(largest(&[]), None);
    }

    #[test]
    fn a_single_change_shows_in_the_chart() {
        let interval = Interval { puts: 900, deletes: 99, expiries: 1, has_gap: true, ..Interval::default() };
        assert_eq!(interval.chart(2000), "gap +++++++++x.");
    }
}
