//! Encodes and decodes segments: the segment header, the batch frames, and their records.
//! `docs/internals/formats/wal.md` describes the format. This module does not access files.

use std::fmt;

use bytes::Bytes;
use rushkv_base::types::{GroupId, LogId, LogKey, ReplicaId};

/// The first bytes of each segment.
pub(super) const SEGMENT_MAGIC: &[u8; 8] = b"RUSHKVWL";
/// The only format version so far.
pub(super) const VERSION: u32 = 1;
/// The segment header fills a whole block, so that no later write touches the same page.
pub(super) const SEGMENT_HEADER_BYTES: usize = 4096;

/// The first bytes of each frame.
const FRAME_MAGIC: &[u8; 4] = b"RKVB";
pub(super) const FRAME_HEADER_BYTES: usize = 48;
/// Frames start at multiples of this value, so that a search for frames only has to check a few offsets.
pub(super) const FRAME_ALIGN: usize = 16;
/// The first bytes of an end mark.
const END_MAGIC: &[u8; 4] = b"RKVE";

/// An end mark is aligned like a frame, so it never crosses a sector or a page, and is overwritten completely or not at all.
pub(super) const END_MARK_BYTES: usize = FRAME_ALIGN;

/// Marks the last frame of a log that was closed. No other frame follows it in the same segment.
const FLAG_CLOSED: u32 = 1;

pub(super) const RECORD_HEADER_BYTES: usize = 24;
pub(super) const LOG_ID_BYTES: usize = 16;
/// Size of an entry on disk in addition to its payload.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = RECORD_HEADER_BYTES + LOG_ID_BYTES;

/// Reads a little-endian `u32`. The caller must have checked the length.
fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut field = [0; 4];
    field.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(field)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut field = [0; 8];
    field.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(field)
}

/// The segment number and a random salt. Every checksum includes both, together with the offset of the data. So a
/// checksum does not match if the data is left over from an earlier use of the file, was written for another offset, or
/// was forged by a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Salt {
    pub(super) segment: u64,
    pub(super) random: u64,
}

impl Salt {
    /// Returns the mark which shows that no batch was completely written at `offset`.
    pub(super) fn end_mark(self, offset: u64) -> [u8; END_MARK_BYTES] {
        let mut mark = [0; END_MARK_BYTES];
        mark[..4].copy_from_slice(END_MAGIC);
        mark[4..8].copy_from_slice(&self.checksum(offset, END_MAGIC).to_le_bytes());
        mark[8..].copy_from_slice(&self.segment.to_le_bytes());
        mark
    }

    fn checksum(self, offset: u64, bytes: &[u8]) -> u32 {
        let mut location = [0; 24];
        location[..8].copy_from_slice(&self.segment.to_le_bytes());
        location[8..16].copy_from_slice(&self.random.to_le_bytes());
        location[16..].copy_from_slice(&offset.to_le_bytes());
        crc32c::crc32c_append(crc32c::crc32c(&location), bytes)
    }
}

/// The contents of a segment's first block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) salt: Salt,
    /// The length of the file when the segment was created.
    pub(super) bytes: u64,
    /// The number of the first batch in this segment.
    pub(super) first_batch: u64,
    /// The offset at which the previous segment ends, or 0 if there is none. Data after this offset was never
    /// acknowledged.
    pub(super) previous_end: u64,
    /// The oldest segment that was still needed when this one was created.
    pub(super) oldest: u64,
    /// How many doubtful tails recoveries have discarded so far.
    pub(super) doubtful_tails: u64,
}

/// The reason why a segment header is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BadHeader {
    Magic,
    Version(u32),
    Checksum,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut block = vec![0; SEGMENT_HEADER_BYTES];
        block[..8].copy_from_slice(SEGMENT_MAGIC);
        block[8..12].copy_from_slice(&VERSION.to_le_bytes());
        let fields = [
            self.salt.segment,
            self.salt.random,
            self.bytes,
            self.first_batch,
            self.previous_end,
            self.oldest,
            self.doubtful_tails,
        ];
        for (i, field) in fields.into_iter().enumerate() {
            block[16 + i * 8..24 + i * 8].copy_from_slice(&field.to_le_bytes());
        }
        let checksum = crc32c::crc32c(&block[16..]);
        block[12..16].copy_from_slice(&checksum.to_le_bytes());
        block
    }

    pub(super) fn decode(block: &[u8]) -> Result<SegmentHeader, BadHeader> {
        if block.len() < SEGMENT_HEADER_BYTES || &block[..8] != SEGMENT_MAGIC {
            return Err(BadHeader::Magic);
        }
        let version = u32_at(block, 8);
        if version != VERSION {
            return Err(BadHeader::Version(version));
        }
        if u32_at(block, 12) != crc32c::crc32c(&block[16..SEGMENT_HEADER_BYTES]) {
            return Err(BadHeader::Checksum);
        }
        let field = |i: usize| u64_at(block, 16 + i * 8);
        Ok(SegmentHeader {
            salt: Salt { segment: field(0), random: field(1) },
            bytes: field(2),
            first_batch: field(3),
            previous_end: field(4),
            oldest: field(5),
            doubtful_tails: field(6),
        })
    }
}

/// The header of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FrameHeader {
    /// Batches are numbered consecutively over the lifetime of the log. The existence of a batch proves that all
    /// earlier ones were fsynced.
    pub(super) batch: u64,
    /// The oldest segment that is still needed once this batch is durable.
    pub(super) oldest: u64,
    pub(super) body_bytes: u32,
    pub(super) records: u32,
    pub(super) closed: bool,
}

impl FrameHeader {
    /// Returns the distance from the start of this frame to the next one, in bytes.
    pub(super) fn frame_bytes(&self) -> u64 {
        frame_bytes(self.body_bytes as usize) as u64
    }

    /// Decodes the frame header at `offset`. Returns `None` if there is no header with a valid checksum.
    pub(super) fn decode(salt: Salt, offset: u64, bytes: &[u8]) -> Option<FrameHeader> {
        if bytes.len() < FRAME_HEADER_BYTES || &bytes[..4] != FRAME_MAGIC {
            return None;
        }
        if u64_at(bytes, 8) != salt.segment
            || u32_at(bytes, 4) != salt.checksum(offset, &bytes[8..FRAME_HEADER_BYTES])
        {
            return None;
        }
        Some(FrameHeader {
            batch: u64_at(bytes, 16),
            oldest: u64_at(bytes, 24),
            body_bytes: u32_at(bytes, 32),
            records: u32_at(bytes, 36),
            closed: u32_at(bytes, 40) & FLAG_CLOSED != 0,
        })
    }
}

/// Returns the size of a frame whose body has `body_bytes` bytes, including its header and padding.
pub(super) fn frame_bytes(body_bytes: usize) -> usize {
    (FRAME_HEADER_BYTES + body_bytes).next_multiple_of(FRAME_ALIGN)
}

/// A change to a log, as decoded for a replay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Record {
    Entry {
        id: LogId,
        payload: Bytes,
    },
    Vote(Bytes),
    /// Deletes the entry at this index and all later ones.
    Truncate(u64),
    /// Deletes the entries up to and including this one. All of them have been applied.
    Purge(LogId),
    /// Deletes the log.
    Destroy,
    /// A copy of the log's vote and purge point. It is written so that the segment with the originals can be released.
    /// If `replaces` is set, copies of all entries follow in the same frame, and a replay discards everything that it
    /// has read for this log so far.
    State {
        replaces: bool,
        vote: Option<Bytes>,
        purged: Option<LogId>,
    },
}

const KIND_ENTRY: u8 = 1;
const KIND_VOTE: u8 = 2;
const KIND_TRUNCATE: u8 = 3;
const KIND_PURGE: u8 = 4;
const KIND_DESTROY: u8 = 5;
const KIND_STATE: u8 = 6;

const STATE_REPLACES: u8 = 1;
const STATE_VOTE: u8 = 2;
const STATE_PURGED: u8 = 4;

/// Builds a frame. The checksums of its records include their offsets, so the position of the frame must be known in
/// advance.
#[derive(Debug)]
pub(super) struct FrameWriter<'a> {
    salt: Salt,
    offset: u64,
    records: u32,
    out: &'a mut Vec<u8>,
}

impl<'a> FrameWriter<'a> {
    /// Starts a frame in `out`, overwriting its contents. The buffer is passed in only so that its memory can be
    /// reused.
    pub(super) fn new(salt: Salt, offset: u64, out: &'a mut Vec<u8>) -> FrameWriter<'a> {
        assert_eq!(offset % FRAME_ALIGN as u64, 0, "frames are aligned");
        out.clear();
        out.resize(FRAME_HEADER_BYTES, 0);
        FrameWriter { salt, offset, records: 0, out }
    }

    /// Appends a record, and returns its offset in the segment.
    pub(super) fn record(&mut self, key: LogKey, kind: u8, flags: u8, parts: &[&[u8]]) -> u64 {
        let start = self.out.len();
        let body: usize = parts.iter().map(|part| part.len()).sum();
        let body = u32::try_from(body).expect("entries are much smaller than 4 GiB");
        self.out.extend_from_slice(&[0; 4]);
        self.out.extend_from_slice(&body.to_le_bytes());
        self.out.extend_from_slice(&[kind, flags, 0, 0]);
        self.out.extend_from_slice(&key.group.0.to_le_bytes());
        self.out.extend_from_slice(&key.replica.0.to_le_bytes());
        for part in parts {
            self.out.extend_from_slice(part);
        }
        let offset = self.offset + start as u64;
        let checksum = self.salt.checksum(offset, &self.out[start + 4..]);
        self.out[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
        self.records += 1;
        offset
    }

    pub(super) fn entry(&mut self, key: LogKey, id: LogId, payload: &[u8]) -> u64 {
        self.record(key, KIND_ENTRY, 0, &[&encode_id(id), payload])
    }

    pub(super) fn vote(&mut self, key: LogKey, vote: &[u8]) {
        self.record(key, KIND_VOTE, 0, &[vote]);
    }

    pub(super) fn truncate(&mut self, key: LogKey, from: u64) {
        self.record(key, KIND_TRUNCATE, 0, &[&from.to_le_bytes()]);
    }

    pub(super) fn purge(&mut self, key: LogKey, upto: LogId) {
        self.record(key, KIND_PURGE, 0, &[&encode_id(upto)]);
    }

    pub(super) fn destroy(&mut self, key: LogKey) {
        self.record(key, KIND_DESTROY, 0, &[]);
    }

    pub(super) fn state(&mut self, key: LogKey, replaces: bool, vote: Option<&[u8]>, purged: Option<LogId>) {
        let mut flags = if replaces { STATE_REPLACES } else { 0 };
        let mut id = [0; LOG_ID_BYTES];
        if let Some(purged) = purged {
            flags |= STATE_PURGED;
            id = encode_id(purged);
        }
        if vote.is_some() {
            flags |= STATE_VOTE;
        }
        self.record(key, KIND_STATE, flags, &[&id, vote.unwrap_or_default()]);
    }

    /// Completes the frame, so that `out` contains the bytes to write at `offset`. Returns the number of records.
    pub(super) fn finish(self, batch: u64, oldest: u64, closed: bool) -> u32 {
        let body = u32::try_from(self.out.len() - FRAME_HEADER_BYTES).expect("batches are bounded");
        self.out.resize(frame_bytes(body as usize), 0);
        let out = &mut self.out[..FRAME_HEADER_BYTES];
        out[..4].copy_from_slice(FRAME_MAGIC);
        out[8..16].copy_from_slice(&self.salt.segment.to_le_bytes());
        out[16..24].copy_from_slice(&batch.to_le_bytes());
        out[24..32].copy_from_slice(&oldest.to_le_bytes());
        out[32..36].copy_from_slice(&body.to_le_bytes());
        out[36..40].copy_from_slice(&self.records.to_le_bytes());
        out[40..44].copy_from_slice(&(if closed { FLAG_CLOSED } else { 0 }).to_le_bytes());
        let checksum = self.salt.checksum(self.offset, &out[8..]);
        out[4..8].copy_from_slice(&checksum.to_le_bytes());
        self.records
    }
}

fn encode_id(id: LogId) -> [u8; LOG_ID_BYTES] {
    let mut out = [0; LOG_ID_BYTES];
    out[..8].copy_from_slice(&id.term.to_le_bytes());
    out[8..].copy_from_slice(&id.index.to_le_bytes());
    out
}

fn decode_id(bytes: &[u8]) -> LogId {
    LogId { term: u64_at(bytes, 0), index: u64_at(bytes, 8) }
}

/// The reason why a record or batch is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BadRecord {
    /// The data was only partly written, or is corrupted.
    Torn(&'static str),
    /// The checksums are valid, so the log wrote this data itself, and may have acknowledged it.
    Invalid(&'static str),
}

impl fmt::Display for BadRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (BadRecord::Torn(found) | BadRecord::Invalid(found)) = self;
        f.write_str(found)
    }
}

/// Decodes the record at the start of `bytes`, which is at `offset` in the segment. Returns the key of its log, the
/// record, and its length on disk.
pub(super) fn read_record(
    salt: Salt,
    offset: u64,
    bytes: &Bytes,
) -> Result<(LogKey, Record, usize), BadRecord> {
    use BadRecord::{Invalid, Torn};
    if bytes.len() < RECORD_HEADER_BYTES {
        return Err(Torn("a record header extends beyond its batch"));
    }
    let len = RECORD_HEADER_BYTES + u32_at(bytes, 4) as usize;
    if bytes.len() < len {
        return Err(Torn("a record extends beyond its batch"));
    }
    if u32_at(bytes, 0) != salt.checksum(offset, &bytes[4..len]) {
        return Err(Torn("a record has a wrong checksum"));
    }
    let key = LogKey { group: GroupId(u32_at(bytes, 12)), replica: ReplicaId(u64_at(bytes, 16)) };
    let (kind, flags) = (bytes[8], bytes[9]);
    let body = bytes.slice(RECORD_HEADER_BYTES..len);
    let record = match (kind, body.len()) {
        (KIND_ENTRY, LOG_ID_BYTES..) => {
            Record::Entry { id: decode_id(&body), payload: body.slice(LOG_ID_BYTES..) }
        }
        (KIND_VOTE, _) => Record::Vote(body),
        (KIND_TRUNCATE, 8) => Record::Truncate(u64_at(&body, 0)),
        (KIND_PURGE, LOG_ID_BYTES) => Record::Purge(decode_id(&body)),
        (KIND_DESTROY, 0) => Record::Destroy,
        (KIND_STATE, LOG_ID_BYTES..) => Record::State {
            replaces: flags & STATE_REPLACES != 0,
            vote: (flags & STATE_VOTE != 0).then(|| body.slice(LOG_ID_BYTES..)),
            purged: (flags & STATE_PURGED != 0).then(|| decode_id(&body)),
        },
        _ => return Err(Invalid("a record has a kind that this version does not know")),
    };
    match &record {
        // No entry could follow this one, because the next index would overflow.
        Record::Entry { id, .. } | Record::Purge(id) | Record::State { purged: Some(id), .. }
            if id.index == u64::MAX =>
        {
            Err(Invalid("a record exceeds the largest possible index"))
        }
        _ => Ok((key, record, len)),
    }
}

/// Decodes the records of the frame at `offset`. `body` is the part of the frame after its header. Returns each record
/// with its offset and the key of its log.
pub(super) fn read_frame(
    salt: Salt,
    offset: u64,
    header: &FrameHeader,
    body: &Bytes,
) -> Result<Vec<(u64, LogKey, Record)>, BadRecord> {
    let mut at = 0;
    let mut records = Vec::new();
    while at < body.len() {
        let location = offset + (FRAME_HEADER_BYTES + at) as u64;
        let (key, record, len) = read_record(salt, location, &body.slice(at..))?;
        records.push((location, key, record));
        at += len;
    }
    if records.len() != header.records as usize {
        return Err(BadRecord::Invalid("the number of records differs from the batch header"));
    }
    Ok(records)
}
