//! Works out what a restore lacks if it leaves out damaged files. This module has no side effects.
//!
//! The pages of a partition are in the order of their keys, so a lost segment leaves a range of keys between two intact
//! pages. Its changes can be those of any key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::backup::Result;
use crate::backup::format::Frame;
use crate::terminal::{Fault, text};

/// How many files and ranges the description names.
const SHOWN_MAX: usize = 20;

/// The name of a point can claim any number of segments if there is no key. A million are 4 TiB.
const SEGMENTS_MAX: usize = 1 << 20;

/// The keys between two that were restored. An empty start is before all keys, and a missing end after all.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Gap {
    after: Bytes,
    before: Option<Bytes>,
}

/// How far the pages of a partition have come.
#[derive(Debug, Default)]
struct Pages {
    last_key: Bytes,
    /// How many segments had been lost before that key.
    lost_count: usize,
    gaps: Vec<Gap>,
}

#[derive(Debug, Default)]
pub struct Losses {
    /// What is wrong with the first files.
    damage: Vec<String>,
    point_count: usize,
    segments: BTreeSet<u64>,
    pages: BTreeMap<u32, Pages>,
    /// The partitions whose records differ from those at the point.
    affected: Vec<u32>,
}

impl Losses {
    pub fn is_empty(&self) -> bool {
        self.damage.is_empty()
    }

    pub fn has_segments(&self) -> bool {
        !self.segments.is_empty()
    }

    pub fn has_segment(&self, number: u64) -> bool {
        self.segments.contains(&number)
    }

    /// Returns a number other than 0 that depends on which files are left out.
    pub fn hash(&self) -> u64 {
        let numbers = self.segments.iter().copied().chain([self.point_count as u64]);
        xxh3_64(&numbers.flat_map(u64::to_le_bytes).collect::<Vec<_>>()).max(1)
    }

    fn note(&mut self, damage: String) {
        if self.damage.len() < SHOWN_MAX {
            self.damage.push(damage);
        }
    }

    pub fn lose_point(&mut self, damage: String) {
        self.point_count += 1;
        self.note(damage);
    }

    /// # Errors
    /// `Damage` if too many segments are lost to keep track of them.
    pub fn lose_segment(&mut self, number: u64, damage: String) -> Result<()> {
        if self.segments.len() >= SEGMENTS_MAX {
            return Err(Fault::Damage(format!("{damage}, like over a million other files")));
        }
        self.segments.insert(number);
        self.note(damage);
        Ok(())
    }

    pub fn add_intact(&mut self, frames: &[Frame]) {
        for frame in frames {
            let (Some(first), Some(last)) = (frame.page.first(), frame.page.last()) else { continue };
            let pages = self.pages.entry(frame.partition).or_default();
            // A slice would keep the whole segment in memory.
            let [first, last] = [first, last].map(|record| Bytes::copy_from_slice(&record.key));
            let after = std::mem::replace(&mut pages.last_key, last);
            if std::mem::replace(&mut pages.lost_count, self.segments.len()) < self.segments.len() {
                pages.gaps.push(Gap { after, before: Some(first) });
            }
        }
    }

    /// Completes the losses after the last segment.
    pub fn finish(&mut self, affected: Vec<u32>) {
        for partition in &affected {
            let pages = self.pages.entry(*partition).or_default();
            if pages.lost_count < self.segments.len() {
                pages.gaps.push(Gap { after: pages.last_key.clone(), before: None });
            }
        }
        self.affected = affected;
    }

    /// Returns the gaps of the affected partitions. Those that overlap are merged.
    fn gaps(&self) -> Vec<Gap> {
        let all: BTreeSet<&Gap> =
            self.affected.iter().flat_map(|partition| &self.pages[partition].gaps).collect();
        let mut merged: Vec<Gap> = Vec::new();
        for gap in all {
            match merged.last_mut().filter(|last| last.before.as_ref().is_none_or(|end| gap.after < *end)) {
                Some(last) => last.before = last.before.take().zip(gap.before.clone()).map(|(a, b)| a.max(b)),
                None => merged.push(gap.clone()),
            }
        }
        merged
    }

    /// Returns lines for the operator.
    pub fn describe(&self) -> Vec<String> {
        let mut lines =
            vec![format!("warning: damaged files are left out: {}", self.point_count + self.segments.len())];
        lines.extend(self.damage.iter().map(|damage| format!("  {damage}")));
        if self.point_count > 0 {
            lines.push("The writes after the point that is used are missing.".into());
        }
        if self.affected.is_empty() {
            return lines;
        }
        let mut gaps = self.gaps();
        if gaps.len() > SHOWN_MAX {
            // The last range that is shown covers the others.
            gaps[SHOWN_MAX - 1].before = gaps.last().and_then(|last| last.before.clone());
            gaps.truncate(SHOWN_MAX);
        }
        lines.push("These keys may be missing:".into());
        let quote = |key: &[u8]| format!("\"{}\"", text::escape(key));
        lines.extend(gaps.iter().map(|gap| match (&gap.after[..], &gap.before) {
            ([], None) => "  any key".into(),
            ([], Some(before)) => format!("  those before {}", quote(before)),
            (after, None) => format!("  those after {}", quote(after)),
            (after, Some(before)) => format!("  those between {} and {}", quote(after), quote(before)),
        }));
        lines.push(
            "Any key that was written or deleted between the start of this backup and the point may be missing, outdated, or \
             back."
                .into(),
        );
        lines
    }
}

#[cfg(test)]
mod tests {
    use rushkv_protocol::proto::v1::Change;

    use super::*;

    fn page(partition: u32, keys: &[&'static str]) -> Frame {
        let page = keys.iter().map(|key| Change { key: (*key).into(), ..Change::default() }).collect();
        Frame { partition, page, ..Frame::default() }
    }

    #[test]
    fn lost_segments_leave_ranges_of_keys() {
        let mut losses = Losses::default();
        losses.lose_segment(0, "0.data is missing".into()).unwrap();
        losses.add_intact(&[page(0, &["b", "d"]), page(1, &["c", "e"]), page(2, &["z"])]);
        losses.lose_segment(2, "2.data is corrupted".into()).unwrap();
        losses.add_intact(&[page(0, &["g", "x"]), page(1, &["h", "w"])]);
        losses.lose_segment(4, "4.data is missing".into()).unwrap();
        losses.finish(vec![0, 1]);
        insta::assert_snapshot!(losses.describe().join("\n"));
    }
}
