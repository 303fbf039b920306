//! The writer thread. It writes and fsyncs batches, runs their callbacks, and releases old segments.

use std::collections::HashSet;
use std::sync::Arc;

use rushkv_base::types::{LogId, LogKey};
use tokio::time::Instant;

use super::cache::Cache;
use super::format::{self, END_MARK_BYTES, ENTRY_OVERHEAD_BYTES, FRAME_HEADER_BYTES, FrameWriter};
use super::group_log::{Location, State, read_entries};
use super::queue::{Change, Item, Phase, Source, Work};
use super::recovery::Recovered;
use super::segment_usage::SegmentUsage;
use super::segments::{Segment, Segments};
use super::shared::Shared;
use super::{Failed, io_failure};

/// Maximum size of a batch, unless a single call is larger. Larger batches would hardly increase the throughput,
/// because the fixed cost of an fsync is already spread over many writes. But all responses would have to wait longer
/// for the data to be written.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Limits for one step of copying data out of an old segment, in bytes and in logs. The batches of active groups are
/// written between these steps, so they have to wait for at most one step at a time.
const COPY_STEP_BYTES: u64 = 4 * 1024 * 1024;
const COPY_STEP_LOGS: usize = 256;

/// Entries are copied out of the oldest segment if they fill at most 1/`COPY_DIVISOR` of a segment. This copying
/// therefore adds at most an eighth to the bytes written.
const COPY_DIVISOR: u64 = 8;

/// If there are more segments than this, and less than half of the log is live data, entries are copied regardless of
/// [`COPY_DIVISOR`].
const SEGMENTS_RELAXED: usize = 4;

/// Maximum size of a buffer that is kept for the next batch.
const BUFFER_BYTES_KEPT: usize = 8 * 1024 * 1024;

/// Writes the batches of all logs.
///
/// Invariants: a batch is only written after the previous one has been fsynced; `at` is the offset of the next batch,
/// and there is room for at least an empty one; `usage` includes the last batch.
pub(super) struct Writer {
    shared: Arc<Shared>,
    segments: Segments,
    usage: SegmentUsage,
    cache: Cache,
    active: Arc<Segment>,
    at: u64,
    next_batch: u64,
    buffer: Vec<u8>,
    /// Logs that have a copy in the queue.
    copying: HashSet<LogKey>,
    /// Whether something has changed that may allow the oldest segment to be released.
    segments_changed: bool,
    /// The last segment for which a warning about pinned logs was logged.
    warned_segment: Option<u64>,
}

/// Returns how many bytes of records fit into a batch if `room` bytes are left in the segment. Reserves space for an
/// empty batch and the end mark after it.
fn body_capacity(room: u64) -> usize {
    (room as usize).saturating_sub(2 * FRAME_HEADER_BYTES + END_MARK_BYTES)
}

/// The offsets of an item's entries. The list is empty if the item contains no entries.
type Offsets = Vec<u64>;

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, recovered: Recovered) -> Writer {
        Writer {
            shared,
            active: recovered.active,
            segments: recovered.segments,
            usage: recovered.usage,
            cache: recovered.cache,
            at: format::SEGMENT_HEADER_BYTES as u64,
            next_batch: recovered.next_batch,
            buffer: Vec::new(),
            copying: HashSet::new(),
            segments_changed: true,
            warned_segment: None,
        }
    }

    pub(super) fn run(mut self) {
        // Callers must get an error even if this thread panics and the process continues.
        struct PanicGuard(Arc<Shared>);
        impl Drop for PanicGuard {
            fn drop(&mut self) {
                if std::thread::panicking() {
                    self.0.fail(Failed::new("the writer thread panicked"));
                }
            }
        }
        let _guard = PanicGuard(self.shared.clone());
        self.begin();
        loop {
            self.shared.progress().bump();
            let items = match self.shared.queue.take(self.room(), BATCH_BYTES_MAX) {
                Work::Batch(items) => items,
                Work::Wakeup if self.tidy_or_fail() => continue,
                Work::Wakeup => break,
                Work::Closed => break,
            };
            let Some(written) = self.write_batch(items) else { break };
            if !self.finish_batch(written) {
                break;
            }
        }
        self.shut_down();
    }

    /// Like [`Writer::run`], but runs as a task in a simulation. `synced` waits until the simulated disk has finished
    /// an fsync.
    #[cfg(any(test, feature = "testing"))]
    pub(super) async fn run_as_task(mut self, synced: super::Synced) {
        self.begin();
        loop {
            self.shared.progress().bump();
            let items = match self.shared.queue.take_async(self.room(), BATCH_BYTES_MAX).await {
                Work::Batch(items) => items,
                Work::Wakeup if self.tidy_or_fail() => continue,
                Work::Wakeup => break,
                Work::Closed => break,
            };
            let Some(written) = self.write_batch(items) else { break };
            synced().await;
            if !self.finish_batch(written) {
                break;
            }
        }
        self.shut_down();
    }

    fn begin(&mut self) {
        if let Err(failed) = self.maintain() {
            self.shared.fail(failed);
        }
    }

    /// Returns how many bytes of records the next batch may contain if it is written to the current segment.
    fn room(&self) -> usize {
        body_capacity(self.active.bytes - self.at)
    }

    /// Makes the items durable. Returns `None` if the log has failed.
    fn write_batch(&mut self, mut items: Vec<Item>) -> Option<(Vec<Item>, Vec<Offsets>)> {
        self.shared.release(items.iter().map(|item| item.permits).sum());
        match self.write(&mut items, false) {
            Ok(offsets) => Some((items, offsets)),
            Err(failed) => {
                self.shared.fail_after(failed, items);
                None
            }
        }
    }

    /// Acknowledges a durable batch, and then does the work that is due between batches. Returns `false` if
    /// the log has failed.
    fn finish_batch(&mut self, (items, offsets): (Vec<Item>, Vec<Offsets>)) -> bool {
        self.shared.last_batch.set(self.next_batch - 1);
        self.acknowledge(items, offsets);
        self.tidy_or_fail()
    }

    /// Runs [`Writer::tidy`]. Returns `false` if the log has failed.
    fn tidy_or_fail(&mut self) -> bool {
        self.tidy().map_err(|failed| self.shared.fail(failed)).is_ok()
    }

    /// Writes the closing batch, which proves that the last batch before it is durable.
    fn shut_down(&mut self) {
        if self.shared.queue.lock().phase == Phase::Closing {
            if let Err(failed) = self.write(&mut [], true) {
                self.shared.fail(failed);
            }
            self.shared.queue.stop();
        }
        self.shared.progress().bump();
    }

    /// Writes and fsyncs one batch. Returns the offsets of each item's entries.
    fn write(&mut self, items: &mut [Item], closed: bool) -> Result<Vec<Offsets>, Failed> {
        let mut offsets = Vec::with_capacity(items.len());
        if !closed && items.iter().all(|item| matches!(item.change, Change::Barrier)) {
            // There is nothing to write: everything that a barrier waits for was fsynced before this batch started.
            offsets.resize(items.len(), Offsets::new());
            return Ok(offsets);
        }
        let bytes: usize = items.iter().map(|item| item.bytes).sum();
        if bytes > body_capacity(self.active.bytes - self.at) && !closed {
            self.rotate(bytes)?;
        }
        let segment = self.active.salt.segment;
        let mut buffer = std::mem::take(&mut self.buffer);
        let capacity = format::frame_bytes(bytes) + END_MARK_BYTES;
        if buffer.capacity() < capacity {
            // Allocate the whole buffer up front. Growing it gradually would keep the old and new allocations in memory
            // together, and could leave it twice as large as necessary.
            buffer = Vec::with_capacity(capacity);
        }
        let mut frame = FrameWriter::new(self.active.salt, self.at, &mut buffer);
        for item in items {
            offsets.push(encode(item, segment, &mut frame, &mut self.usage, &self.shared)?);
        }
        let oldest = self.usage.oldest().unwrap_or(segment).min(segment);
        let records = frame.finish(self.next_batch, oldest, closed);
        let frame_bytes = buffer.len() as u64;
        buffer.extend_from_slice(&self.active.salt.end_mark(self.at + frame_bytes));
        assert!(self.at + buffer.len() as u64 <= self.active.bytes, "a batch must fit into its segment");
        let path = || self.segments.path(segment);
        let progress = self.shared.progress();
        // Overwrite the old end mark last. A kill can tear a write, but then leaves the mark, which proves that this batch
        // was never acknowledged.
        let (start, rest) = buffer.split_at(END_MARK_BYTES);
        let written = progress.disk_call(|| {
            self.active.file.write_at(rest, self.at + END_MARK_BYTES as u64)?;
            self.active.file.write_at(start, self.at)
        });
        written.map_err(|error| io_failure("write", &path(), error))?;
        let began = Instant::now();
        let synced = progress.disk_call(|| self.active.file.sync());
        let took = began.elapsed();
        synced.map_err(|error| io_failure("fsync", &path(), error))?;

        let metrics = &self.shared.metrics;
        metrics.fsync_seconds.observe(took.as_secs_f64());
        metrics.batch_records.observe(f64::from(records));
        metrics.batch_bytes.observe(frame_bytes as f64);
        metrics.written_bytes.inc_by(frame_bytes);
        self.at += frame_bytes;
        self.next_batch += 1;
        if buffer.capacity() <= BUFFER_BYTES_KEPT {
            self.buffer = buffer;
        }
        Ok(offsets)
    }

    fn rotate(&mut self, bytes: usize) -> Result<(), Failed> {
        let room = (format::frame_bytes(bytes) + format::frame_bytes(0)) as u64;
        let oldest = self.segments.oldest().unwrap_or(self.active.salt.segment);
        self.active = self.segments.start_segment(
            room + END_MARK_BYTES as u64,
            self.next_batch,
            self.at,
            oldest,
            self.shared.doubtful_tails,
        )?;
        self.at = format::SEGMENT_HEADER_BYTES as u64;
        self.segments_changed = true;
        Ok(())
    }

    /// Updates the state in memory after a batch has become durable, then runs its callbacks in order.
    fn acknowledge(&mut self, items: Vec<Item>, offsets: Vec<Offsets>) {
        for (item, offsets) in items.iter().zip(&offsets) {
            match &item.change {
                Change::Append(entries) => {
                    let mut state = item.cell.lock();
                    for (entry, offset) in entries.iter().zip(offsets) {
                        // A change that is still queued may have removed the entry or replaced it with another one at
                        // the same index.
                        if let Some(slot) = state.slot_mut(entry.id.index)
                            && matches!(slot.location, Location::Queued(number) if number == item.number)
                        {
                            slot.location =
                                Location::Durable { segment: self.active.clone(), offset: *offset };
                        }
                    }
                    drop(state);
                    if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                        self.cache.push(&item.cell, first.id.index, last.id.index);
                    }
                }
                Change::Copy { entries: Some(entries), .. } => {
                    let mut state = item.cell.lock();
                    for ((id, _), offset) in entries.iter().zip(offsets) {
                        // Skip entries that are still queued, because they were added after the copy was taken.
                        if let Some(slot) = state.slot_mut(id.index)
                            && matches!(slot.location, Location::Durable { .. })
                        {
                            assert_eq!(
                                slot.id, *id,
                                "{}: a copy must match the entries in memory",
                                item.cell.key
                            );
                            slot.location =
                                Location::Durable { segment: self.active.clone(), offset: *offset };
                        }
                    }
                }
                Change::Vote(_) | Change::Barrier | Change::Copy { entries: None, .. } => {}
                Change::Truncate(_) | Change::Purge(_) | Change::Destroy => self.segments_changed = true,
            }
        }
        for item in items {
            if matches!(item.change, Change::Copy { .. }) {
                self.copying.remove(&item.cell.key);
                self.segments_changed = true;
            }
            if let Some(done) = item.done {
                done(Ok(()));
            }
        }
    }

    /// Does the work that is due between two batches.
    fn tidy(&mut self) -> Result<(), Failed> {
        self.cache.evict();
        self.shared.metrics.cached_bytes.set(self.cache.used() as i64);
        let is_disk_low = self.shared.is_disk_low();
        if !is_disk_low {
            self.segments.prepare(self.active.bytes, self.active.bytes - self.at)?;
        }
        self.maintain()?;
        if is_disk_low { self.segments.remove_spares() } else { Ok(()) }
    }

    /// Releases segments that are no longer needed, and runs one step of emptying the oldest one.
    fn maintain(&mut self) -> Result<(), Failed> {
        if !std::mem::take(&mut self.segments_changed) {
            return Ok(());
        }
        let active = self.active.salt.segment;
        // The previous batch durably recorded that these segments are no longer needed. So after a crash, recovery will
        // not report them as missing.
        self.segments.release_before(self.usage.oldest().unwrap_or(active).min(active))?;
        let oldest = self.segments.oldest().unwrap_or(active);
        if oldest == active || !self.copying.is_empty() {
            return Ok(());
        }
        let mut votes = Vec::new();
        let mut entries = Vec::new();
        for key in self.usage.logs_of(oldest) {
            let cost = self.usage.cost(key, oldest);
            if cost.entries { entries.push((key, cost.bytes)) } else { votes.push(key) }
        }
        let pinned =
            entries.iter().filter(|(_, bytes)| *bytes > self.segments.configured_segment_bytes()).count();
        self.shared.metrics.pinned.set(pinned as i64);
        if !votes.is_empty() {
            for key in votes.into_iter().take(COPY_STEP_LOGS) {
                self.copy(key, false);
            }
            return Ok(());
        }
        let cheap = entries.iter().map(|(_, bytes)| bytes).sum::<u64>()
            <= self.segments.configured_segment_bytes() / COPY_DIVISOR;
        let sparse = self.segments.len() > SEGMENTS_RELAXED
            && self.usage.live_bytes() < self.segments.used_bytes() / 2;
        if !cheap && !sparse {
            return Ok(());
        }
        if pinned > 0 {
            if self.warned_segment != Some(oldest) {
                self.warned_segment = Some(oldest);
                let (key, bytes) =
                    entries.iter().max_by_key(|(_, bytes)| bytes).expect("there is at least one pinned log");
                tracing::warn!(
                    log = %key,
                    bytes,
                    segments = self.segments.len(),
                    dir = %self.segments.dir().display(),
                    "log is too large to be copied forward; old segments stay on disk until it is purged"
                );
            }
            return Ok(());
        }
        let mut step = 0;
        for (key, bytes) in entries.into_iter().take(COPY_STEP_LOGS) {
            if step > 0 && step + bytes > COPY_STEP_BYTES {
                break;
            }
            step += bytes;
            self.copy(key, true);
        }
        Ok(())
    }

    /// Queues a copy of the log's current in-memory state. The copy is written in order with the log's other changes.
    fn copy(&mut self, key: LogKey, with_entries: bool) {
        let take = |state: &State| {
            let entries: Option<Vec<(LogId, Source)>> =
                with_entries.then(|| state.slots().map(|slot| (slot.id, Source::of(slot))).collect());
            let payloads = state.slots().map(|slot| ENTRY_OVERHEAD_BYTES + slot.payload_bytes as usize);
            let bytes = if with_entries { payloads.sum() } else { 0 };
            let vote = state.vote.as_ref().map_or(0, |vote| vote.len());
            let copy = Change::Copy { vote: state.vote.clone(), purged: state.purged, entries };
            (copy, ENTRY_OVERHEAD_BYTES + vote + bytes)
        };
        if self.shared.submit_copy(&self.shared.cell(key), take) {
            self.copying.insert(key);
        }
    }
}

/// Adds the records of an item to the frame, and updates the segment usage.
fn encode(
    item: &mut Item,
    segment: u64,
    frame: &mut FrameWriter<'_>,
    usage: &mut SegmentUsage,
    shared: &Shared,
) -> Result<Offsets, Failed> {
    let key = item.cell.key;
    let mut offsets = Offsets::new();
    let mut append = |frame: &mut FrameWriter<'_>, usage: &mut SegmentUsage, id: LogId, payload: &[u8]| {
        offsets.push(frame.entry(key, id, payload));
        let bytes = (ENTRY_OVERHEAD_BYTES + payload.len()) as u64;
        usage.append(key, segment, id.index, id.index, bytes);
    };
    match &item.change {
        Change::Append(entries) => {
            for entry in entries {
                append(frame, usage, entry.id, &entry.payload);
            }
        }
        Change::Vote(vote) => {
            frame.vote(key, vote);
            usage.vote(key, segment);
        }
        Change::Truncate(from) => {
            frame.truncate(key, *from);
            usage.truncate(key, *from);
        }
        Change::Purge(upto) => {
            frame.purge(key, *upto);
            usage.purge(key, segment, upto.index);
        }
        Change::Destroy => {
            frame.destroy(key);
            usage.destroy(key);
        }
        Change::Barrier => {}
        Change::Copy { vote, purged, entries } => {
            let replaces = entries.is_some();
            frame.state(key, replaces, vote.as_deref(), *purged);
            usage.state(key, segment, replaces, vote.is_some(), purged.map(|id| id.index));
            let read = || read_entries(key, entries.clone().unwrap_or_default());
            for entry in shared.progress().disk_call(read)? {
                append(frame, usage, entry.id, &entry.payload);
            }
            shared.metrics.copied_bytes.inc_by(item.bytes as u64);
        }
    }
    Ok(offsets)
}
