//! Recovery of the log when it is opened: reads all segments that are needed, distinguishes a torn tail from
//! corruption, and starts a new segment after the existing ones. `docs/internals/formats/wal.md` explains why this is
//! correct.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use rushkv_base::types::LogKey;

use super::cache::Cache;
use super::format::{
    self, BadHeader, BadRecord, FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader, Record, SEGMENT_HEADER_BYTES,
    SegmentHeader,
};
use super::fs::{File, Fs};
use super::group_log::{Cell, Location, Slot, State};
use super::segment_usage::SegmentUsage;
use super::segments::{Name, SPARES_MAX, Segment, Segments, Spare, parse_name, segment_name};
use super::{Cells, Metrics, OpenError, Options};

/// The writer's initial state after recovery.
pub(super) struct Recovered {
    pub(super) segments: Segments,
    pub(super) usage: SegmentUsage,
    pub(super) cache: Cache,
    pub(super) cells: Cells,
    /// The new segment, which is empty.
    pub(super) active: Arc<Segment>,
    pub(super) next_batch: u64,
    pub(super) has_doubtful_tail: bool,
    pub(super) doubtful_tails: u64,
}

/// An existing segment file.
struct SegmentFile {
    path: PathBuf,
    file: Arc<dyn File>,
    header: SegmentHeader,
    len: u64,
}

/// The end of a segment.
struct SegmentEnd {
    /// The offset of the next batch.
    offset: u64,
    /// Offset and length of the last batch's frame.
    last_frame: Option<(u64, u64)>,
    closed: bool,
    /// The oldest segment that is still needed, according to the last batch.
    oldest: u64,
    next_batch: u64,
}

fn io(operation: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> OpenError {
    move |source| OpenError::Io { operation, path: path.to_path_buf(), source }
}

pub(super) fn recover(fs: Arc<dyn Fs>, options: &Options, metrics: Metrics) -> Result<Recovered, OpenError> {
    let dir = &options.dir;
    fs.create_dir_all(dir).map_err(io("create", dir))?;
    // Fsync the directory first, because changes that the previous process made to file names may not be durable yet.
    fs.sync_dir(dir).map_err(io("fsync the directory", dir))?;
    let (mut numbers, mut spare_paths) = (Vec::new(), Vec::new());
    for name in fs.list(dir).map_err(io("list", dir))? {
        match parse_name(&name) {
            Name::Segment(number) => numbers.push(number),
            Name::Spare | Name::New => spare_paths.push((parse_name(&name), dir.join(name))),
            Name::Foreign => {
                tracing::warn!(file = %dir.join(name).display(), "ignoring unknown file in the log directory")
            }
        }
    }
    numbers.sort_unstable();

    let mut replay = Replay {
        cache: Cache::new(options.cache_bytes),
        usage: SegmentUsage::default(),
        cells: Cells::new(),
    };
    let mut used = BTreeMap::new();
    let mut unneeded = Vec::new();
    let (mut previous_end, mut next_batch) = (0, 1);
    let mut last_number = 0;
    let mut tail = None;
    if let Some(&last) = numbers.last() {
        let last_found = open_segment(&*fs, dir, last)?;
        if last_found.len < last_found.header.bytes {
            return Err(damaged(
                &last_found.path,
                last_found.len,
                format!("the file ends here, but was created with {} bytes", last_found.header.bytes),
            ));
        }
        // The last batch records which segments must exist.
        let content = read(&last_found)?;
        let end = scan(&last_found, &content, None, |_, _, _| Ok(()))?;
        let needed = end.oldest;
        if needed > last {
            return Err(damaged(
                &last_found.path,
                0,
                format!("it refers to segment {needed:016x} as the oldest one"),
            ));
        }
        unneeded.extend(numbers.iter().copied().filter(|number| *number < needed));
        let mut found = BTreeMap::new();
        for number in needed..last {
            if numbers.binary_search(&number).is_err() {
                return Err(OpenError::Missing { path: dir.join(segment_name(number)) });
            }
            found.insert(number, open_segment(&*fs, dir, number)?);
        }
        // Each segment's header records where the previous segment ends and which batch comes next.
        for number in needed..last {
            let next = found.get(&(number + 1)).unwrap_or(&last_found).header;
            let this = &found[&number];
            let content = read(this)?;
            let segment =
                Arc::new(Segment { salt: this.header.salt, file: this.file.clone(), bytes: this.len });
            let end =
                scan(this, &content, Some((next.previous_end, next.first_batch)), |offset, key, record| {
                    replay.apply(this, &segment, offset, key, record)
                })?;
            debug_assert_eq!(end.next_batch, next.first_batch);
            replay.cache.evict();
            used.insert(number, segment);
        }
        let bytes = last_found.len;
        let segment =
            Arc::new(Segment { salt: last_found.header.salt, file: last_found.file.clone(), bytes });
        // The end of the last segment is known now, so it does not have to be searched for again.
        scan(&last_found, &content, Some((end.offset, end.next_batch)), |offset, key, record| {
            replay.apply(&last_found, &segment, offset, key, record)
        })?;
        replay.cache.evict();
        used.insert(last, segment);
        (previous_end, next_batch, last_number) = (end.offset, end.next_batch, last);
        tail = Some((last_found, content, end));
    }
    for cell in replay.cells.values() {
        cell.lock().check().map_err(|problem| damaged(dir, 0, format!("log {}: {problem}", cell.key)))?;
    }

    let has_doubtful_tail = tail.as_ref().is_some_and(|(found, content, end)| {
        let mark = found.header.salt.end_mark(end.offset);
        !end.closed && !content[end.offset as usize..].starts_with(&mark)
    });
    // The new segment's header records the doubt in the same step that discards the tail.
    let earlier_tails = tail.as_ref().map_or(0, |(found, ..)| found.header.doubtful_tails);
    let doubtful_tails = earlier_tails.saturating_add(u64::from(has_doubtful_tail));

    // The log is valid. No file has been changed before this point.
    if let Some((found, content, end)) = &tail {
        make_durable(found, content, end)?;
    }
    let spares = find_spares(&*fs, options, spare_paths)?;
    for number in unneeded {
        let path = dir.join(segment_name(number));
        fs.remove(&path).map_err(io("remove", &path))?;
    }
    let mut segments = Segments::new(fs, dir.clone(), options.segment_bytes, metrics, used, spares);
    let oldest = replay.usage.oldest().unwrap_or(last_number + 1);
    let active = segments.start_segment(0, next_batch, previous_end, oldest, doubtful_tails)?;
    segments.release_before(oldest)?;
    // Cut off the unused data after the last batch. This is safe, because the new segment's header durably records
    // where the old one ends.
    segments.trim(last_number, previous_end)?;
    let Replay { cache, usage, cells } = replay;
    tracing::info!(
        dir = %dir.display(),
        segments = segments.len(),
        logs = cells.len(),
        next_batch,
        "write-ahead log recovered"
    );
    Ok(Recovered { segments, usage, cache, cells, active, next_batch, has_doubtful_tail, doubtful_tails })
}

fn damaged(path: &Path, offset: u64, found: impl Into<String>) -> OpenError {
    OpenError::Damaged { path: path.to_path_buf(), offset, found: found.into() }
}

fn open_segment(fs: &dyn Fs, dir: &Path, number: u64) -> Result<SegmentFile, OpenError> {
    let path = dir.join(segment_name(number));
    let file = fs.open(&path).map_err(io("open", &path))?;
    let len = file.size().map_err(io("read the length of", &path))?;
    if len < SEGMENT_HEADER_BYTES as u64 {
        return Err(damaged(&path, len, "the file ends inside the segment's header"));
    }
    let mut block = vec![0; SEGMENT_HEADER_BYTES];
    file.read_at(&mut block, 0).map_err(io("read", &path))?;
    let header = match SegmentHeader::decode(&block) {
        Ok(header) => header,
        Err(BadHeader::Version(found)) => {
            return Err(OpenError::Version { path, found, known: format::VERSION });
        }
        Err(BadHeader::Magic) => {
            return Err(damaged(&path, 0, "the file is not a segment of a write-ahead log"));
        }
        Err(BadHeader::Checksum) => {
            return Err(damaged(&path, 0, "the segment header's checksum does not match"));
        }
    };
    if header.salt.segment != number {
        let found =
            format!("the file contains segment {:016x}, which does not match its name", header.salt.segment);
        return Err(damaged(&path, 0, found));
    }
    Ok(SegmentFile { path, file, header, len })
}

fn read(found: &SegmentFile) -> Result<Bytes, OpenError> {
    let mut content = vec![0; found.len as usize];
    found.file.read_at(&mut content, 0).map_err(io("read", &found.path))?;
    Ok(Bytes::from(content))
}

/// Reads the batches of a segment and passes their records to `apply`. If the end of the segment is known, `known_end`
/// contains its offset and the number of the next batch. Otherwise, this function searches for the end, and the last
/// batch may be torn.
fn scan(
    found: &SegmentFile,
    content: &Bytes,
    known_end: Option<(u64, u64)>,
    mut apply: impl FnMut(u64, LogKey, Record) -> Result<(), OpenError>,
) -> Result<SegmentEnd, OpenError> {
    let SegmentFile { path, header: segment, .. } = found;
    let salt = segment.salt;
    let mut at = SEGMENT_HEADER_BYTES as u64;
    let mut end = SegmentEnd {
        offset: at,
        last_frame: None,
        closed: false,
        oldest: segment.oldest,
        next_batch: segment.first_batch,
    };
    let limit = known_end.map_or(content.len() as u64, |(offset, _)| offset);
    if limit > content.len() as u64 {
        let problem = format!("the file ends here, but its batches end at {limit}");
        return Err(damaged(path, content.len() as u64, problem));
    }
    while at < limit {
        let rest = content.slice(at as usize..limit as usize);
        let problem = match FrameHeader::decode(salt, at, &rest) {
            None => "no valid batch header",
            Some(header) if header.batch != end.next_batch || header.frame_bytes() > rest.len() as u64 => {
                // The header's checksum is valid, so this is not a torn write.
                let found = format!(
                    "found batch {} of {} bytes, expected batch {}",
                    header.batch,
                    header.frame_bytes(),
                    end.next_batch
                );
                return Err(damaged(path, at, found));
            }
            Some(header) => {
                let body = rest.slice(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + header.body_bytes as usize);
                match format::read_frame(salt, at, &header, &body) {
                    Ok(records) => {
                        for (offset, key, record) in records {
                            apply(offset, key, record)?;
                        }
                        end.last_frame = Some((at, header.frame_bytes()));
                        end.closed = header.closed;
                        end.oldest = header.oldest;
                        end.next_batch += 1;
                        at += header.frame_bytes();
                        end.offset = at;
                        continue;
                    }
                    Err(BadRecord::Torn(problem)) => problem,
                    // Do not discard this batch as if it were torn: a newer version of the program may have written and
                    // acknowledged it.
                    Err(BadRecord::Invalid(problem)) => return Err(damaged(path, at, problem)),
                }
            }
        };
        if known_end.is_some() {
            return Err(damaged(path, at, format!("{problem}, but later segments exist")));
        }
        if let Some((offset, batch)) = find_batch(salt, content, at + FRAME_ALIGN as u64) {
            let found = format!(
                "{problem}, but batch {batch} at offset {offset} was only written after this one had been \
                 fsynced"
            );
            return Err(damaged(path, at, found));
        }
        if !end.closed {
            tracing::info!(
                segment = %path.display(),
                offset = at,
                batch = end.next_batch,
                problem,
                "write-ahead log was not closed; discarding any incomplete batch at its end"
            );
        }
        break;
    }
    if let Some((_, next_batch)) = known_end
        && end.next_batch != next_batch
    {
        let found = format!(
            "the segment ends before batch {}, but the next one starts with batch {next_batch}",
            end.next_batch
        );
        return Err(damaged(path, at, found));
    }
    Ok(end)
}

/// Returns the offset and number of the first valid batch header in this segment at or after `from`.
fn find_batch(salt: format::Salt, content: &Bytes, from: u64) -> Option<(u64, u64)> {
    // The unused part of a new segment is all zeros, where no header can start.
    const ZEROS: [u8; 256 * FRAME_ALIGN] = [0; _];
    let blocks =
        (from as usize..content.len()).step_by(ZEROS.len()).filter(|at| !content[*at..].starts_with(&ZEROS));
    blocks.flat_map(|at| (at..content.len().min(at + ZEROS.len())).step_by(FRAME_ALIGN)).find_map(|at| {
        FrameHeader::decode(salt, at as u64, &content[at..]).map(|header| (at as u64, header.batch))
    })
}

/// Makes the last batch durable by writing the same bytes to the same place again and fsyncing them.
///
/// Until then, the batch may exist only in the page cache. Either the previous process stopped before the fsync had
/// finished, or the fsync failed, and the kernel then marked the pages as clean although they never reached the disk.
/// Only the last batch can be affected. This includes the closing batch: like any other batch, it only proves that the
/// previous one was durable.
fn make_durable(found: &SegmentFile, content: &Bytes, end: &SegmentEnd) -> Result<(), OpenError> {
    if let Some((offset, bytes)) = end.last_frame {
        let frame = &content[offset as usize..(offset + bytes) as usize];
        found.file.write_at(frame, offset).map_err(io("write", &found.path))?;
    }
    found.file.sync().map_err(io("fsync", &found.path))
}

fn find_spares(fs: &dyn Fs, options: &Options, paths: Vec<(Name, PathBuf)>) -> Result<Vec<Spare>, OpenError> {
    let mut spares = Vec::new();
    for (name, path) in paths {
        if name == Name::Spare && spares.len() < SPARES_MAX {
            let file = fs.open(&path).map_err(io("open", &path))?;
            let bytes = file.size().map_err(io("read the length of", &path))?;
            if bytes == options.segment_bytes {
                spares.push(Spare { path, file, bytes });
                continue;
            }
        }
        fs.remove(&path).map_err(io("remove", &path))?;
    }
    Ok(spares)
}

struct Replay {
    usage: SegmentUsage,
    cache: Cache,
    cells: Cells,
}

impl Replay {
    fn apply(
        &mut self,
        found: &SegmentFile,
        segment: &Arc<Segment>,
        offset: u64,
        key: LogKey,
        record: Record,
    ) -> Result<(), OpenError> {
        let number = segment.salt.segment;
        let new = || Arc::new(Cell::new(key, State::default()));
        let cell = self.cells.entry(key).or_insert_with(new);
        let mut state = cell.lock();
        let mut freed = 0;
        match record {
            Record::Entry { id, payload } => {
                // The first entry may have any index, because earlier entries may have been released together with
                // their segments. The purge point before it may have been released as well, in which case a copy of it
                // follows later.
                if let Some(last) = state.slots().next_back()
                    && id.index != last.id.index + 1
                {
                    let problem = format!("log {key}: entry {id} follows entry {}", last.id);
                    return Err(damaged(&found.path, offset, problem));
                }
                // Copy the payload, so that a single entry does not keep the whole segment in memory.
                let payload = Bytes::copy_from_slice(&payload);
                let payload_bytes = payload.len();
                state.push(Slot {
                    id,
                    payload_bytes: payload_bytes as u32,
                    payload: Some(payload),
                    location: Location::Durable { segment: segment.clone(), offset },
                });
                drop(state);
                self.cache.bytes().fetch_add(payload_bytes, std::sync::atomic::Ordering::Relaxed);
                self.cache.push(cell, id.index, id.index);
                let bytes = (format::ENTRY_OVERHEAD_BYTES + payload_bytes) as u64;
                self.usage.append(key, number, id.index, id.index, bytes);
            }
            Record::Vote(vote) => {
                state.vote = Some(Bytes::copy_from_slice(&vote));
                self.usage.vote(key, number);
            }
            Record::Truncate(from) => {
                freed = state.truncate_from(from);
                self.usage.truncate(key, from);
            }
            Record::Purge(upto) => {
                freed = state.set_purge_point(Some(upto));
                self.usage.purge(key, number, upto.index);
            }
            Record::Destroy => {
                freed = state.clear();
                self.usage.destroy(key);
            }
            Record::State { replaces, vote, purged } => {
                if replaces {
                    freed = state.clear();
                }
                state.vote = vote.map(|vote| Bytes::copy_from_slice(&vote));
                freed += state.set_purge_point(purged);
                self.usage.state(key, number, replaces, state.vote.is_some(), purged.map(|id| id.index));
            }
        }
        self.cache.bytes().fetch_sub(freed, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }
}
