//! Reads ranges from this node's replicas. This file reads one page of a scan, by merging one view of each partition, or one pin.
//!
//! The merge also counts the keys that it does not show: deleted, expired and moved ones, and those that are newer than a snapshot.
//! No partition reads ahead over them, and a page ends among them if they are many. So the next page never repeats much work.

mod count;
mod deletion;
mod heads;
mod input;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::budget::Call;
use crate::budget::work::Kind;
use crate::error::{Error, Reason, Result};
use crate::kv::txn::Frozen;
use crate::kv::{self, Keys, StateError};
use crate::limits::{SCAN_MESSAGE_BYTES, SCAN_MESSAGE_RECORDS};
use crate::meta::Generations;
use crate::raft::KeyspaceView;
use crate::replicas::serve::errors::with_partition;
use crate::replicas::{Replicas, Source, costs};
use crate::request::{Rest, ScanPage, ScanQuery};
use crate::storage::{self, Order};
use crate::version::VERSION_6;
use crate::waits::Wait;
use heads::Heads;
use input::{Failure, Input};

/// How many times to try a read if its view expires.
const VIEW_ATTEMPTS: usize = 3;

/// How much a page may read without returning it. The page ends there.
#[derive(Debug, Clone, Copy)]
struct Effort {
    /// The number of keys that it does not show.
    hidden: usize,
    /// Without this, a page of keys could read a thousand large values.
    value_bytes: usize,
}

const ON_THREAD: Effort = Effort { hidden: 2 * SCAN_MESSAGE_RECORDS, value_bytes: 8 * 1024 * 1024 };

/// A short page is read on the caller's thread, which takes less time than handing it to another one.
const IN_PLACE: Effort = Effort { hidden: 64, value_bytes: 128 * 1024 };
const IN_PLACE_PARTITIONS_MAX: usize = 16;
const IN_PLACE_RECORDS_MAX: usize = 256;

/// If the limit is higher, the attempt in place is in vain for each page of a long scan, so it gives up early.
const PROBED_RECORDS: usize = 32;

impl Replicas {
    /// Reads a page from this node's replicas. If one of them can't be read, the error names its partition.
    ///
    /// # Errors
    /// Returns [`Reason::Moved`] if a replica's range of the hash space is not the one that the caller expects, because
    /// keys could be missing from the page.
    pub(crate) async fn scan_local(
        &self,
        partitions: &Generations,
        query: &ScanQuery,
        source: Source,
        call: &Call,
    ) -> Result<ScanPage> {
        let keys = query.keys();
        let current = partitions.iter().map(|(&partition, &generation)| {
            self.current_input((partition, generation), &keys, source, call)
                .map_err(move |error| with_partition(error, partition))
        });
        let inputs: Arc<[Input]> = match &query.snapshot {
            Some(id) => self.pinned_inputs(id, &keys, call)?.into(),
            None => try_join_all(current).await?.into(),
        };
        if let Some(page) = self.scan_in_place(&inputs, query) {
            return inputs.iter().try_for_each(|input| self.check_input(input)).map(|()| page);
        }
        let may_end_anywhere = self.view.cluster_version() >= VERSION_6;
        let effort = if may_end_anywhere { ON_THREAD } else { Effort { hidden: usize::MAX, ..ON_THREAD } };
        let (query, slow_pages) = (query.clone(), self.slow_pages.clone());
        let read = move |inputs: &[Input]| {
            let started = Instant::now();
            let page = scan_page(inputs, &query, query.limit, effort)?;
            slow_pages.note_page(page.records.len(), started.elapsed());
            Ok(page)
        };
        // The future is boxed, because a short scan would otherwise need memory for it.
        Box::pin(self.read_on_thread(inputs, read, call)).await
    }

    /// Returns the page if it is short. An error is left to the next attempt.
    fn scan_in_place(&self, inputs: &[Input], query: &ScanQuery) -> Option<ScanPage> {
        let started = Instant::now();
        if inputs.len() > IN_PLACE_PARTITIONS_MAX || !self.may_read_in_place(started) {
            return None;
        }
        let limit = if query.limit <= IN_PLACE_RECORDS_MAX { query.limit } else { PROBED_RECORDS };
        let page = scan_page(inputs, query, limit, IN_PLACE).ok()?;
        self.slow_pages.note_page(page.records.len(), started.elapsed());
        match page.rest {
            // Large values wait for the turn of their user, as in a get.
            _ if page.records.iter().any(|(_, record)| record.value.len() > kv::LARGE_VALUE_BYTES) => None,
            Rest::None => Some(page),
            Rest::AfterLastRecord if page.records.len() == query.limit => Some(page),
            Rest::AfterLastRecord | Rest::After(_) => None,
        }
    }

    /// Returns whether a range has so few keys that it is best read on the caller's thread.
    pub(in crate::replicas) fn is_short(&self, view: &KeyspaceView, keys: &Keys) -> bool {
        let started = Instant::now();
        if !self.may_read_in_place(started) {
            return false;
        }
        let mut entries = kv::entries(view, keys, Order::Ascending, Frozen::default());
        let is_small = |entry: Result<kv::Entry, _>| {
            entry.is_ok_and(|(_, record)| {
                record.is_none_or(|record| record.value.len() <= kv::LARGE_VALUE_BYTES)
            })
        };
        let is_short = entries.by_ref().take(PROBED_RECORDS).all(is_small) && entries.next().is_none();
        self.slow_pages.note_page(0, started.elapsed());
        is_short
    }

    fn may_read_in_place(&self, now: Instant) -> bool {
        self.is_disk_fast() && !self.slow_pages.is_recent(now)
    }

    /// Runs `read` when it is the turn of the caller, and checks afterwards that the inputs were still valid.
    async fn read_on_thread<T: Send + 'static>(
        &self,
        inputs: Arc<[Input]>,
        read: impl Fn(&[Input]) -> Result<T, Failure> + Clone + Send + 'static,
        call: &Call,
    ) -> Result<T> {
        let has_large_values = inputs.iter().any(|input| input.replica.has_large_values());
        let for_heads = if has_large_values { heads::BYTES_MAX + costs::LARGE_READ } else { 0 };
        let cost = costs::PAGE + inputs.len() * costs::ITERATOR + for_heads;
        for _ in 0..VIEW_ATTEMPTS {
            let permit = self.work.wait_for_turn(Kind::Scan, cost, call).await?;
            let (shared, read) = (inputs.clone(), read.clone());
            return match call.waits.during(Wait::Disk, permit.run(move || read(&shared))).await? {
                Err((_, StateError::Storage(storage::Error::ViewExpired { .. }))) => continue,
                Err((partition, error)) => Err(with_partition(self.read_error(partition, &error), partition)),
                Ok(found) => inputs.iter().try_for_each(|input| self.check_input(input)).map(|()| found),
            };
        }
        Err(Error::new(
            Reason::Overloaded,
            "the view of the scan expired repeatedly because of heavy writes; request smaller pages",
        ))
    }
}

/// Merges up to `limit` records of several partitions in key order.
fn scan_page(inputs: &[Input], query: &ScanQuery, limit: usize, effort: Effort) -> Result<ScanPage, Failure> {
    let views = inputs.iter().map(Input::view).collect::<Result<Vec<_>, _>>()?;
    let order = if query.reverse { Order::Descending } else { Order::Ascending };
    let mut ranges = vec![query.keys(); inputs.len()];
    let mut heads = Heads::new(query.reverse);
    for ((input, view), keys) in inputs.iter().zip(&views).zip(&mut ranges) {
        // The engine need not read a value that can't be in the page.
        match (&heads.end, order) {
            (None, _) => {}
            (Some(end), Order::Ascending) => keys.end = end.clone(),
            (Some(end), Order::Descending) => keys.start = end.clone(),
        }
        heads.add(input.partition, input.entries(view, keys, order)?)?;
    }

    let limit = limit.min(SCAN_MESSAGE_RECORDS);
    let mut records = Vec::new();
    let (mut page_bytes, mut value_bytes, mut hidden) = (0, 0, 0);
    loop {
        let is_full =
            records.len() >= limit || page_bytes >= SCAN_MESSAGE_BYTES || value_bytes >= effort.value_bytes;
        // A full page still steps over hidden keys, because they may be all that is left.
        if is_full && heads.is_record_next() {
            return Ok(ScanPage { records, rest: Rest::AfterLastRecord });
        }
        match heads.take_first()? {
            Some((key, Some(mut record))) => {
                value_bytes += record.value.len();
                if query.keys_only {
                    record.value = Bytes::new();
                }
                page_bytes += key.len() + record.value.len();
                records.push((key, record));
            }
            Some((key, None)) if hidden >= effort.hidden => {
                return Ok(ScanPage { records, rest: Rest::After(key) });
            }
            Some((_, None)) => hidden += 1,
            None if heads.end.is_some() => return Ok(ScanPage { records, rest: Rest::AfterLastRecord }),
            None => return Ok(ScanPage { records, rest: Rest::None }),
        }
    }
}
