//! Checks sled's files before sled opens them, and changes nothing.
//!
//! At its start, sled reads the log since its last start. It takes each defect there for a torn write: it skips the rest of the
//! segment, or all later segments, and overwrites them with zeros. It then serves older values, or none. So such a defect
//! refuses the start. One in an older part of the log does not: sled reports it when it reads the page.
//!
//! A lost segment leaves no defect behind, so the records are also compared with the [note](super::note).

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use super::failed_batch::FailedBatch;
use super::io_error;
use super::log::{Body, SEGMENT_BYTES};
use super::note::{Checksum, Note};
use super::pages::{CHECKPOINT_LEAF, Cause, Defect, FIRST_LEAF, Pages, newest_snapshot};
use super::tree::Leaf;
use super::values::{Reference, ValueFile};
use crate::durable_mark::DurableMark;
use crate::{Error, Kind, Result};

/// A snapshot has its length between its content and its checksum.
const SNAPSHOT_LENGTH_BYTES: usize = 8;

pub(super) const LOST_RECORDS: &str =
    "the records don't match their checksum: a part of the file db, or a file in blobs, is missing";

/// Returns the batch that has to be rolled back before sled opens the files, if there is one.
///
/// # Errors
/// [`Error::Corrupt`] names the first file that is corrupted or missing.
pub(crate) fn check(dir: &Path) -> Result<Option<FailedBatch>> {
    let unreadable = |error| io_error(format!("checking {}", dir.display()), error);
    let corrupt = |found: &str| Error::Corrupt {
        engine: Kind::Sled,
        message: format!("opening {}: {found}", dir.display()),
    };
    let pages = match Pages::read(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let is_new = DurableMark::read(dir).map_err(unreadable)? == 0;
            return if is_new { Ok(None) } else { Err(corrupt("the file db is missing")) };
        }
        pages => pages.map_err(unreadable)?,
    };
    match find_corruption(dir, &pages).map_err(unreadable)? {
        None => Ok(pages.failed_batch),
        Some(found) => Err(corrupt(&found)),
    }
}

fn find_corruption(dir: &Path, pages: &Pages) -> io::Result<Option<String>> {
    // sled writes a missing configuration again.
    if fs::read(dir.join("conf")).is_ok_and(|content| !is_intact(&content, 0)) {
        return Ok(Some("the file conf has a wrong checksum".into()));
    }
    let mut last_start = 0;
    if let Some((position, path)) = newest_snapshot(dir)? {
        if !is_intact(&fs::read(&path)?, SNAPSHOT_LENGTH_BYTES) {
            return Ok(Some(format!("{} has a wrong checksum", path.display())));
        }
        last_start = position;
    }

    let segment_of = |position: u64| position / SEGMENT_BYTES as u64;
    let used = pages.used_segments();
    let is_harmful = |defect: &&Defect| {
        let segment = segment_of(defect.position);
        let ends_the_log = segment >= segment_of(pages.durable_below.saturating_sub(1))
            || matches!(defect.cause, Cause::Blob(_));
        // A crash can also tear an unused segment, while sled overwrites it. A failed batch can reach into later segments.
        let affects_pages = used.contains(&segment) || defect.cause == Cause::FailedBatch;
        segment >= segment_of(last_start) && (ends_the_log || affects_pages)
    };
    if let Some(defect) = pages.defects.iter().find(is_harmful) {
        return Ok(Some(defect.describe()));
    }
    let is_blob_missing =
        pages.parts.values().flatten().any(|part| part.body == Body::Lost && part.position >= last_start);
    if is_blob_missing {
        return Ok(Some("a file in blobs is missing".into()));
    }
    let mut has_references = false;
    if has_lost_records(pages, |value| has_references |= Reference::decode(value).is_some()) {
        return Ok(Some(LOST_RECORDS.into()));
    }
    let are_values_missing = has_references && ValueFile::length_in(dir)? == 0;
    Ok(are_values_missing.then(|| "the file values is missing or empty".into()))
}

/// Returns whether records are missing or outdated, although no defect accounts for that. A missing blob does not: a lost
/// segment may have replaced it. `visit` gets the values that this reads.
pub(super) fn has_lost_records(pages: &Pages, visit: impl FnMut(&[u8])) -> bool {
    let used = pages.used_segments();
    let is_in_use = |defect: &Defect| used.contains(&(defect.position / SEGMENT_BYTES as u64));
    if pages.defects.iter().any(is_in_use) {
        return false;
    }
    match note_in(pages) {
        None => pages.checkpoint_needed > 0,
        Some(Note { checksums: None, .. }) => false,
        Some(Note { checksums: Some(expected), .. }) => {
            checksum_of(pages, visit).is_none_or(|found| !expected.contains(&found))
        }
    }
}

fn note_in(pages: &Pages) -> Option<Note> {
    Note::decode(Leaf::read(pages, CHECKPOINT_LEAF)?.records.values().next()?)
}

/// Follows the links from the first leaf to the last. Returns `None` if one is missing.
fn checksum_of(pages: &Pages, mut visit: impl FnMut(&[u8])) -> Option<Checksum> {
    let mut checksum = Checksum::default();
    let mut leaf = Leaf::read(pages, FIRST_LEAF)?;
    loop {
        for (key, value) in &leaf.records {
            checksum.add(key, value);
            visit(value);
        }
        let Some(high) = leaf.header.high else { return Some(checksum) };
        leaf = Leaf::read(pages, leaf.header.next).filter(|next| next.header.low == high)?;
    }
}

/// Returns whether a file ends with the checksum of its content. That does not cover the `unchecked` bytes before it.
fn is_intact(file: &[u8], unchecked: usize) -> bool {
    let Some((rest, checksum)) = file.split_last_chunk() else { return false };
    let content = &rest[..rest.len().saturating_sub(unchecked)];
    u32::from_le_bytes(*checksum) == crc32fast::hash(content)
}
