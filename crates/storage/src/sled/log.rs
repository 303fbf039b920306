//! Parses sled's file `db` and its blob files without sled, and continues after corrupted parts. Nothing is written.
//!
//! This is the format of sled 0.34.7. The file consists of segments, which sled reuses in any order. Sorted by their numbers,
//! they form a log of messages, each of which replaces or changes a page of the tree. A *position* is an offset in that log.
//! ```text
//! segment  checksum u32 | its position u64 | last durable position u64 | messages
//! message  checksum u32 | kind u8 | length | segment number | page | body
//! blob     checksum u32 | kind u8 | body            (in `blobs/ID`; the body of its message is the id, a u64)
//! ```
//! Fixed integers are little-endian, and the others are [variable](take_number). All checksums are CRC-32.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, Bytes};

pub(super) const SEGMENT_BYTES: usize = 512 * 1024;
const SEGMENT_HEADER_BYTES: usize = 20;

/// The largest header of a message. sled leaves the end of a segment unused if it is shorter.
const HEADER_BYTES_MAX: usize = 32;

/// The page number in the message that starts a batch.
pub(super) const BATCH_PAGE: u64 = u64::MAX - 666;

/// The unit in which a disk fails to read.
const SECTOR_BYTES: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The whole content of a page. Earlier messages of this page no longer count.
    Page,
    /// One write to a page.
    Change,
    /// The page is no longer used.
    Free,
    /// The body is the last position of a batch. The messages up to it count only together.
    Batch,
    /// What sled writes instead of [`Kind::Batch`] if the batch [fails](super::failed_batch).
    FailedBatch,
    Canceled,
    /// The rest of the segment is unused.
    End,
}

/// Where the body of a message is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Body {
    /// These bytes of the file `db`.
    Inline(Range<u64>),
    Blob(u64),
    Lost,
}

#[derive(Debug, Clone)]
pub(super) struct Message {
    pub kind: Kind,
    pub page: u64,
    pub positions: Range<u64>,
    pub body: Body,
}

/// A part of a segment.
#[derive(Debug)]
pub(super) enum Entry {
    /// A message that sled accepts. Its body is lost if its blob is missing, which is normal once the page was replaced.
    Intact(Message),
    /// A message with a wrong checksum. If only its header was wrong, that is corrected. Otherwise, its body is lost.
    Corrupted(Message),
    /// A message whose blob has a wrong checksum.
    CorruptedBlob(Message, PathBuf),
    /// The header of the segment is corrupted, but not its first message.
    CorruptedStart,
    /// Bytes that may have held any number of messages. The log normally ends with one.
    Gap,
    /// A gap of [`HEADER_BYTES_MAX`] at the end of the segment. sled can put a message there, but skips it after a start.
    ShortGap,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    pub number: u64,
    /// Where it starts in the file.
    pub offset: u64,
    /// The position below which the log was durable when the segment was started. `None` if its header is corrupted.
    pub durable_below: Option<u64>,
}

impl Segment {
    pub fn start(&self) -> u64 {
        self.number * SEGMENT_BYTES as u64
    }
}

/// The files of a sled engine.
#[derive(Debug)]
pub(super) struct Log {
    dir: PathBuf,
    file: File,
}

impl Log {
    pub fn open(dir: &Path) -> io::Result<Log> {
        Ok(Log { dir: dir.into(), file: File::open(dir.join("db"))? })
    }

    /// Returns the segments that are not empty, in the order of the log.
    pub fn segments(&self) -> io::Result<Vec<Segment>> {
        let offsets = (0..self.file.metadata()?.len()).step_by(SEGMENT_BYTES);
        let mut segments: Vec<Segment> = offsets.filter_map(|offset| self.segment_at(offset)).collect();
        segments.sort_by_key(|segment| segment.number);
        Ok(segments)
    }

    fn segment_at(&self, offset: u64) -> Option<Segment> {
        // Both positions are stored with their bits inverted, except for the sign.
        let position = |stored: i64| stored ^ i64::MAX;
        let header = self.read_or_zero(offset, SEGMENT_HEADER_BYTES);
        let mut fields = &header[..];
        if fields.get_u32_le() == !crc32fast::hash(fields) {
            let start = u64::try_from(position(fields.get_i64_le())).ok()?;
            let durable_below = u64::try_from(position(fields.get_i64_le()).saturating_add(1)).unwrap_or(0);
            let number = start / SEGMENT_BYTES as u64;
            return Some(Segment { number, offset, durable_below: Some(durable_below) });
        }
        // Each message repeats the number of its segment.
        let bytes = self.read_or_zero(offset, SEGMENT_BYTES);
        let first = search(&bytes, None).map(|(_, header)| header).next()?;
        Some(Segment { number: first.segment, offset, durable_below: None })
    }

    /// Returns the entries of a segment, with their positions. It has none if a crash has interrupted its reuse.
    pub fn entries(&self, segment: Segment) -> Vec<(u64, Entry)> {
        let bytes = self.read_or_zero(segment.offset, SEGMENT_BYTES);
        let mut entries = Vec::new();
        if segment.durable_below.is_none() {
            entries.push((segment.start(), Entry::CorruptedStart));
        }
        let mut at = SEGMENT_HEADER_BYTES;
        while at + HEADER_BYTES_MAX <= SEGMENT_BYTES {
            let position = segment.start() + at as u64;
            let rest = &bytes[at..];
            let (header, entry) = if let Some(header) = Header::intact(rest, Some(segment.number)) {
                (header, self.verify_blob(header.message(segment, at, rest)))
            } else if let Some(header) = Header::corrected(rest, segment.number) {
                (header, Entry::Corrupted(header.message(segment, at, rest)))
            } else if let Some(header) = Header::parse(rest, Some(segment.number)) {
                // No change of one byte in the header explains the checksum, so the header is right.
                (header, Entry::Corrupted(Message { body: Body::Lost, ..header.message(segment, at, rest) }))
            } else if search(rest, None).any(|(_, header)| header.segment > segment.number) {
                return Vec::new();
            } else {
                let gap = if rest.len() > HEADER_BYTES_MAX { Entry::Gap } else { Entry::ShortGap };
                entries.push((position, gap));
                at = search(rest, Some(segment.number)).next().map_or(SEGMENT_BYTES, |(found, _)| at + found);
                continue;
            };
            entries.push((position, entry));
            at = if header.kind == Kind::End { SEGMENT_BYTES } else { at + header.message_bytes() };
        }
        entries
    }

    fn verify_blob(&self, message: Message) -> Entry {
        let Body::Blob(id) = message.body else { return Entry::Intact(message) };
        match self.read_blob(id) {
            Ok(_) => Entry::Intact(message),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Entry::Intact(Message { body: Body::Lost, ..message })
            }
            Err(_) => Entry::CorruptedBlob(Message { body: Body::Lost, ..message }, self.blob_path(id)),
        }
    }

    /// Returns the body of a message, unless it is lost.
    pub fn read(&self, body: &Body) -> Option<Bytes> {
        match body {
            Body::Inline(range) => {
                let mut bytes = vec![0; usize::try_from(range.end - range.start).ok()?];
                self.file.read_exact_at(&mut bytes, range.start).ok().map(|()| bytes.into())
            }
            Body::Blob(id) => self.read_blob(*id).ok(),
            Body::Lost => None,
        }
    }

    fn blob_path(&self, id: u64) -> PathBuf {
        self.dir.join("blobs").join(id.to_string())
    }

    fn read_blob(&self, id: u64) -> io::Result<Bytes> {
        let mut blob = Bytes::from(fs::read(self.blob_path(id))?);
        if blob.try_get_u32_le()? != crc32fast::hash(&blob) {
            return Err(ErrorKind::InvalidData.into());
        }
        let _kind = blob.try_get_u8()?;
        Ok(blob)
    }

    /// Returns zeros for sectors that can't be read, or are beyond the end of the file. No header consists of zeros.
    fn read_or_zero(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        if self.file.read_exact_at(&mut bytes, offset).is_err() {
            for (sector, offset) in bytes.chunks_mut(SECTOR_BYTES).zip((offset..).step_by(SECTOR_BYTES)) {
                drop(self.file.read_at(sector, offset));
            }
        }
        bytes
    }
}

/// Returns the intact messages that start anywhere in the rest of a segment, with their offsets.
fn search(rest: &[u8], segment: Option<u64>) -> impl Iterator<Item = (usize, Header)> {
    // sled fills all unused space with zeros, which is much quicker to compare than to parse.
    let length = if rest == vec![0; rest.len()] { 0 } else { rest.len() };
    (0..length).filter_map(move |at| Some((at, Header::intact(&rest[at..], segment)?)))
}

/// The header of a message.
#[derive(Debug, Clone, Copy)]
struct Header {
    checksum: u32,
    kind: Kind,
    is_blob: bool,
    body_bytes: usize,
    segment: u64,
    page: u64,
    header_bytes: usize,
}

impl Header {
    /// Parses the header at the start of `rest`, which is the rest of a segment. Does not compare the checksum. Returns `None`
    /// if the message does not fit, or is left over from another segment than the given one.
    fn parse(rest: &[u8], segment: Option<u64>) -> Option<Header> {
        let mut fields = rest;
        let checksum = fields.try_get_u32_le().ok()?;
        let code = fields.try_get_u8().ok()?;
        let kind = match code {
            1 => Kind::Canceled,
            2 => Kind::End,
            3 => Kind::Batch,
            4 => Kind::Free,
            5..=9 => Kind::Page,
            10 | 11 => Kind::Change,
            _ => return None,
        };
        let header = Header {
            checksum,
            kind,
            is_blob: matches!(code, 7 | 9 | 11),
            body_bytes: usize::try_from(take_number(&mut fields)?).ok()?,
            segment: take_number(&mut fields)?,
            page: take_number(&mut fields)?,
            header_bytes: rest.len() - fields.len(),
        };
        let is_in_segment = segment.is_none_or(|number| number == header.segment);
        (is_in_segment && header.body_bytes <= fields.len()).then_some(header)
    }

    /// Like [`Header::parse`], but also compares the checksum.
    fn intact(rest: &[u8], segment: Option<u64>) -> Option<Header> {
        let header = Header::parse(rest, segment)?;
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&rest[header.header_bytes..header.message_bytes()]);
        checksum.update(&rest[4..header.header_bytes]);
        (header.checksum == !checksum.finalize()).then_some(header)
    }

    /// Returns the header that matches the checksum if one of its bytes is changed. Without this, a flipped bit in the page
    /// number would blame another page, and the right one would silently keep an older value.
    fn corrected(rest: &[u8], segment: u64) -> Option<Header> {
        let mut changed = rest.to_vec();
        for at in 0..HEADER_BYTES_MAX {
            for byte in 0..=u8::MAX {
                changed[at] = byte;
                let is_in_header = |header: &Header| at < header.header_bytes;
                if Header::parse(&changed, Some(segment)).is_some_and(|header| is_in_header(&header))
                    && let Some(header) = Header::intact(&changed, Some(segment))
                {
                    return Some(header);
                }
            }
            changed[at] = rest[at];
        }
        None
    }

    fn message_bytes(&self) -> usize {
        self.header_bytes + self.body_bytes
    }

    /// Returns the message that starts at byte `at` of a segment. `rest` has the bytes from there on.
    fn message(&self, segment: Segment, at: usize, rest: &[u8]) -> Message {
        let body_at = (at + self.header_bytes) as u64;
        let end = (at + self.message_bytes()) as u64;
        let body = match self.is_blob {
            true => (&rest[self.header_bytes..]).try_get_u64_le().map_or(Body::Lost, Body::Blob),
            false => Body::Inline(segment.offset + body_at..segment.offset + end),
        };
        let positions = segment.start() + at as u64..segment.start() + end;
        let kind = match (self.kind, self.page) {
            (Kind::Canceled, BATCH_PAGE) => Kind::FailedBatch,
            (kind, _) => kind,
        };
        Message { kind, page: self.page, positions, body }
    }
}

/// Removes an integer of variable length from the start of `bytes`. Its first byte says how long it is.
pub(super) fn take_number(bytes: &mut impl bytes::Buf) -> Option<u64> {
    let first = u64::from(bytes.try_get_u8().ok()?);
    match first {
        0..=240 => Some(first),
        241..=248 => Some(240 + 256 * (first - 241) + u64::from(bytes.try_get_u8().ok()?)),
        249 => Some(2288 + u64::from(bytes.try_get_u16().ok()?)),
        _ => bytes.try_get_uint_le(usize::try_from(first - 247).ok()?).ok(),
    }
}
