//! Reads the changes up to a point.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use rushkv_protocol::proto::v1::Cut;

use super::salvage::Losses;
use crate::backup::catalog::Catalog;
use crate::backup::format::{Frame, Point};
use crate::backup::location::Target;
use crate::backup::timeline::Dated;
use crate::backup::verify::{self, Sums};
use crate::backup::{Result, bar, place_of};
use crate::terminal::{Fault, Printer, text};

/// The point to restore.
pub struct Replay {
    target: Target,
    pub dated: Dated,
    point: Point,
    /// What a salvage leaves out. `None` if damage is an error.
    losses: Option<Losses>,
}

impl Replay {
    /// Reads a point. If its file is damaged, a salvage takes the one before it.
    ///
    /// # Errors
    /// `Damage` if the point can't be used, and no earlier one may take its place.
    pub async fn open(
        catalog: &Catalog,
        selected: &Dated,
        salvage: bool,
        printer: &mut Printer,
    ) -> Result<Replay> {
        let target = catalog.target.clone();
        let mut losses = salvage.then(Losses::default);
        let mut earlier =
            catalog.points_of(&selected.name.backup).filter(|point| point.name.number < selected.name.number);
        let mut dated = selected;
        let point = loop {
            match (verify::point(&target, &dated.name).await, &mut losses, earlier.next_back()) {
                (Err(Fault::Damage(damage)), Some(losses), Some(before)) => {
                    losses.lose_point(damage);
                    dated = before;
                }
                (Err(Fault::Damage(damage)), ..) => return Err(unchanged(&damage, "")),
                (point, ..) => break point?,
            }
        };
        let age = text::rounded(Duration::from_millis(text::unix_ms().saturating_sub(dated.at)));
        printer.message(&format!("Using the point {}, which is {age} old.", dated.time()));
        if dated.is_misdated() {
            let own = text::time(dated.name.at_unix_ms);
            let latest = text::time(dated.latest);
            printer.message(&format!(
                "warning: a clock was wrong: this point is dated {own}, but may be as late as {latest}"
            ));
        }
        Ok(Replay { target, dated: dated.clone(), point, losses })
    }

    pub fn cut(&self) -> &Cut {
        &self.point.cut
    }

    pub fn segment_count(&self) -> u64 {
        self.dated.name.segments
    }

    /// Returns what is left out, if anything is.
    pub fn losses(&self) -> Option<&Losses> {
        self.losses.as_ref().filter(|losses| !losses.is_empty())
    }

    /// Returns the frames that count for each of these segments, with its number. It skips those that a salvage leaves out.
    pub fn frames(
        &self,
        segments: impl Iterator<Item = u64>,
    ) -> impl Stream<Item = (u64, Result<Vec<Frame>>)> {
        let intact =
            segments.filter(|number| self.losses().is_none_or(|losses| !losses.has_segment(*number)));
        verify::segments(&self.target, &self.dated.name.backup, intact).map(|(number, segment)| {
            let counts = |frame: &Frame| self.point.copies.contains(&frame.copy);
            (number, segment.map(|segment| segment.frames.into_iter().filter(counts).collect()))
        })
    }

    /// Reads all files, so that a damaged backup fails before the cluster changes.
    ///
    /// # Errors
    /// `Damage` for the first bad segment. A salvage records it as a loss instead.
    pub async fn verify(&mut self, printer: &Printer, mut visit: impl FnMut(&Replay, &Frame)) -> Result<()> {
        let mut sums = Sums::default();
        let mut losses = self.losses.take();
        let bar = bar(printer, self.segment_count(), "verifying");
        let mut segments = self.frames(0..self.segment_count());
        while let Some((number, frames)) = segments.next().await {
            match (frames, &mut losses) {
                (Ok(frames), losses) => {
                    sums.add(&frames);
                    frames.iter().for_each(|frame| visit(self, frame));
                    losses.iter_mut().for_each(|losses| losses.add_intact(&frames));
                }
                (Err(Fault::Damage(damage)), Some(losses)) => losses.lose_segment(number, damage)?,
                (Err(Fault::Damage(damage)), None) => return Err(unchanged(&damage, SALVAGE_HINT)),
                (Err(fault), _) => return Err(fault),
            }
            bar.inc(1);
        }
        drop(segments);
        match &mut losses {
            Some(losses) if losses.has_segments() => losses.finish(sums.mismatches(&self.point)),
            _ => sums
                .check(&self.dated.name, &self.point)
                .map_err(|fault| unchanged(&fault.to_string(), ""))?,
        }
        self.losses = losses;
        Ok(())
    }

    pub fn expiry(&self, key: &[u8], expiry: u64, limit: u64) -> Option<u64> {
        unix_expiry(self.cut(), self.dated.latest, key, expiry, limit)
    }
}

/// Converts the expiry of a key from partition time to Unix time, in which the cut was taken `at`. Returns `None` if the key
/// expired before the cut, or before `limit`. 0 means never.
pub fn unix_expiry(cut: &Cut, at: u64, key: &[u8], expiry: u64, limit: u64) -> Option<u64> {
    if expiry == 0 {
        return Some(0);
    }
    let left = expiry.checked_sub(cut.partitions.get(place_of(&cut.partitions, key))?.time_ms)?;
    Some(left.saturating_add(at)).filter(|expiry| *expiry >= limit)
}

const SALVAGE_HINT: &str = ", and --salvage restores what the intact files hold";

fn unchanged(damage: &str, more: &str) -> Fault {
    Fault::Damage(format!(
        "{damage}; nothing was changed; rushkvctl backup verify lists the intact points for --at{more}"
    ))
}
