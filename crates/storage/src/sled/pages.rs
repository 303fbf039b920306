//! Works out from sled's [log](super::log) which messages make up each page, and which parts of the log are corrupted.
//!
//! A defect is not corruption if a crash can have left it: if it follows the last checkpoint, and sled had not seen its
//! position become durable. The log ends there, as it does for sled.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::failed_batch::FailedBatch;
use super::log::{Body, Entry, Kind, Log, Message, SEGMENT_BYTES, Segment};
use crate::durable_mark::DurableMark;

/// The first leaf of the records. sled numbers pages in the order in which it creates them, and a first leaf is never freed.
pub(super) const FIRST_LEAF: u64 = 2;

/// The only leaf of the second tree, which holds the [note](super::note). Each of its messages ends with the number of a note.
pub(super) const CHECKPOINT_LEAF: u64 = 4;

/// A message of a page.
#[derive(Debug)]
pub(super) struct Part {
    pub position: u64,
    pub body: Body,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// A header or a message has a wrong checksum, but it is known which page that affects.
    Checksum,
    Blob(PathBuf),
    /// Unknown messages are lost.
    Gap,
    /// A batch has [failed](super::failed_batch), but the log has become durable beyond its start.
    FailedBatch,
}

/// A corrupted part of the log.
#[derive(Debug)]
pub(super) struct Defect {
    pub position: u64,
    /// Where it is in the file `db`. `None` if a whole segment is missing.
    pub offset: Option<u64>,
    pub cause: Cause,
}

impl Defect {
    pub fn describe(&self) -> String {
        match (&self.cause, self.offset) {
            (Cause::Blob(path), _) => format!("{} has a wrong checksum", path.display()),
            (Cause::FailedBatch, _) => "the file db has a part of a batch that had failed".into(),
            (_, Some(offset)) => format!("the file db has a wrong checksum at byte {offset}"),
            (_, None) => "a part of the file db is missing".into(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Pages {
    pub log: Log,
    /// The content of each page in use, followed by its changes.
    pub parts: BTreeMap<u64, Vec<Part>>,
    pub defects: Vec<Defect>,
    /// The log ends before this batch. For sled, it does so only after the rollback.
    pub failed_batch: Option<FailedBatch>,
    /// The position below which sled has seen the log become durable.
    pub durable_below: u64,
    /// The number of the last checkpoint that was durable, and that of the last note in the messages so far.
    pub checkpoint_needed: u64,
    checkpoint_seen: u64,
    /// The messages of an incomplete batch, and its last position.
    batch: Vec<Message>,
    batch_end: u64,
}

impl Pages {
    /// Reads the whole log, and all blobs.
    pub fn read(dir: &Path) -> io::Result<Pages> {
        let log = Log::open(dir)?;
        let segments = log.segments()?;
        let in_headers = segments.iter().filter_map(|segment| segment.durable_below).max();
        let in_snapshot = newest_snapshot(dir)?.map(|(position, _)| position);
        let mut pages = Pages {
            log,
            parts: BTreeMap::new(),
            defects: Vec::new(),
            failed_batch: None,
            durable_below: in_headers.max(in_snapshot).unwrap_or(0),
            checkpoint_needed: DurableMark::read(dir)?,
            checkpoint_seen: 0,
            batch: Vec::new(),
            batch_end: 0,
        };
        // sled looks for the end of its log from the last durable position. Without that segment, it erases all that was written
        // since its last start, even if no checkpoint needs the segment.
        if in_headers > in_snapshot
            && let Some(position) = pages.durable_below.checked_sub(1)
            && segments.iter().all(|segment| segment.number != position / SEGMENT_BYTES as u64)
        {
            pages.defects.push(Defect { position, offset: None, cause: Cause::Gap });
        }
        let end = pages.apply_segments(&segments);
        if pages.checkpoint_seen < pages.checkpoint_needed {
            let position = end.max(pages.durable_below);
            pages.defects.push(Defect { position, offset: None, cause: Cause::Gap });
            // The rest of this batch is lost for good, so there is no point in waiting for it.
            pages.commit();
        }
        Ok(pages)
    }

    /// Returns the numbers of the segments that have a part of a page in use.
    pub fn used_segments(&self) -> BTreeSet<u64> {
        self.parts.values().flatten().map(|part| part.position / SEGMENT_BYTES as u64).collect()
    }

    /// Returns the position at which the log ends.
    fn apply_segments(&mut self, segments: &[Segment]) -> u64 {
        let mut end = 0;
        for segment in segments {
            // Older segments are missing because sled has reused them.
            let expected = end.max(self.durable_below);
            if segment.start() > expected {
                if self.is_torn_at(expected) {
                    return expected;
                }
                self.defects.push(Defect { position: expected, offset: None, cause: Cause::Gap });
            }
            end = segment.start() + SEGMENT_BYTES as u64;
            let entries = self.log.entries(*segment);
            // A start that finds no next segment zeroes the padding of this one, although that was durable.
            if let Some((position, Entry::Gap)) = entries.last()
                && self.durable_below == end
                && segments.iter().all(|other| other.start() != end)
            {
                self.durable_below = *position;
            }
            for (position, entry) in entries {
                let offset = segment.offset + (position - segment.start());
                let (message, cause) = match entry {
                    Entry::Intact(Message { kind: Kind::FailedBatch, positions, .. }) => {
                        if self.is_torn_at(position) {
                            self.failed_batch =
                                Some(FailedBatch { offset, message_bytes: positions.count() });
                        }
                        (None, Some(Cause::FailedBatch))
                    }
                    Entry::Intact(message) => (Some(message), None),
                    Entry::Corrupted(message) => (Some(message), Some(Cause::Checksum)),
                    Entry::CorruptedBlob(message, path) => (Some(message), Some(Cause::Blob(path))),
                    Entry::CorruptedStart => (None, Some(Cause::Checksum)),
                    Entry::Gap => (None, Some(Cause::Gap)),
                    Entry::ShortGap if self.is_torn_at(position) => return position,
                    Entry::ShortGap => continue,
                };
                if let Some(cause) = cause {
                    if self.is_torn_at(position) {
                        return position;
                    }
                    self.defects.push(Defect { position, offset: Some(offset), cause });
                }
                if let Some(message) = message {
                    self.add(message);
                }
            }
        }
        end
    }

    /// Returns whether a crash explains a defect at this position.
    fn is_torn_at(&self, position: u64) -> bool {
        position >= self.durable_below && self.checkpoint_seen >= self.checkpoint_needed
    }

    fn add(&mut self, message: Message) {
        // An earlier batch is complete, or a start has cut it off without overwriting this message.
        if message.kind == Kind::Batch && message.positions.start >= self.durable_below {
            self.batch_end = self.batch_end.max(self.last_number(&message).unwrap_or(0));
        }
        let is_batch_complete = message.positions.end > self.batch_end;
        self.batch.push(message);
        if is_batch_complete {
            self.commit();
        }
    }

    fn commit(&mut self) {
        for message in std::mem::take(&mut self.batch) {
            if message.page == CHECKPOINT_LEAF && matches!(message.kind, Kind::Page | Kind::Change) {
                self.checkpoint_seen = self.last_number(&message).unwrap_or(self.checkpoint_seen);
            }
            let part = Part { position: message.positions.start, body: message.body };
            match (message.kind, self.parts.get_mut(&message.page)) {
                (Kind::Page, _) => drop(self.parts.insert(message.page, vec![part])),
                (Kind::Change, Some(parts)) => parts.push(part),
                (Kind::Free, _) => drop(self.parts.remove(&message.page)),
                // A change without a page is outdated: sled has moved the page to a later segment, and reused the old one.
                (Kind::Change, None) | (Kind::Batch | Kind::FailedBatch | Kind::Canceled | Kind::End, _) => {}
            }
        }
    }

    /// Returns the last eight bytes of a message's body.
    fn last_number(&self, message: &Message) -> Option<u64> {
        self.log.read(&message.body)?.last_chunk().copied().map(u64::from_le_bytes)
    }
}

/// Returns the position and the path of the newest snapshot of sled's page table. sled writes one at each start.
pub(super) fn newest_snapshot(dir: &Path) -> io::Result<Option<(u64, PathBuf)>> {
    let mut newest = None;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let digits = name.to_str().and_then(|name| name.strip_prefix("snap."));
        let position = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
        newest = newest.max(position.map(|position| (position, entry.path())));
    }
    Ok(newest)
}

#[cfg(test)]
mod tests {
    use bytes::BufMut as _;

    use super::super::check::check;
    use super::super::log::BATCH_PAGE;
    use super::*;

    const CANCELED: u8 = 1;
    const PAGE: u8 = 8;

    /// Returns a segment with one message, which is followed by `rest_bytes` zeros.
    fn segment(number: u64, durable_below: u64, kind: u8, page: u64, rest_bytes: usize) -> Vec<u8> {
        let mut positions = Vec::new();
        for position in [number * SEGMENT_BYTES as u64, durable_below.wrapping_sub(1)] {
            positions.put_i64_le(position.cast_signed() ^ i64::MAX);
        }
        // The headers of the segment and of the message have 20 and 32 bytes.
        let body = vec![7; SEGMENT_BYTES - 20 - 32 - rest_bytes];
        let mut header = vec![kind];
        for field in [body.len() as u64, number, page] {
            header.put_u8(u8::MAX);
            header.put_u64_le(field);
        }
        let checksum = |bytes: &[u8]| (!crc32fast::hash(bytes)).to_le_bytes().to_vec();
        let of_message = checksum(&[&body[..], &header].concat());
        [checksum(&positions), positions, of_message, header, body, vec![0; rest_bytes]].concat()
    }

    /// Reads a log in which a leaf follows this first segment.
    fn read_with_leaf(first: &[u8], is_first_durable: bool) -> Pages {
        let durable_below = if is_first_durable { SEGMENT_BYTES as u64 } else { 0 };
        let second = segment(1, durable_below, PAGE, FIRST_LEAF, 0);
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("db"), [first, &second].concat()).unwrap();
        Pages::read(dir.path()).unwrap()
    }

    #[test]
    fn a_short_gap_ends_the_log_unless_it_was_durable() {
        for is_durable in [false, true] {
            let pages = read_with_leaf(&segment(0, 0, CANCELED, 0, 32), is_durable);
            assert_eq!(pages.parts.contains_key(&FIRST_LEAF), is_durable);
            assert!(pages.defects.is_empty(), "{:?}", pages.defects);
        }
    }

    #[test]
    fn a_failed_batch_is_a_defect_once_it_is_too_late_for_a_rollback() {
        for is_durable in [false, true] {
            let pages = read_with_leaf(&segment(0, 0, CANCELED, BATCH_PAGE, 0), is_durable);
            assert_eq!(pages.failed_batch.is_none(), is_durable);
            assert_eq!(pages.defects.len(), usize::from(is_durable));
        }
    }

    #[test]
    fn a_durable_failed_batch_refuses_the_start_even_if_its_segment_is_unused() {
        let leaf = |number| segment(number, number * SEGMENT_BYTES as u64, PAGE, FIRST_LEAF, 0);
        let log = [segment(0, 0, CANCELED, BATCH_PAGE, 0), leaf(1), leaf(2)];
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("db"), log.concat()).unwrap();
        let error = check(dir.path()).unwrap_err().to_string();
        assert!(error.contains("a batch that had failed"), "{error}");
    }
}
