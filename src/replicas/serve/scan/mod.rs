//! Reads one page of a scan from this node's replicas, by merging one view of each partition, or one pin.

mod heads;

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::budget::Call;
use crate::budget::work::Kind;
use crate::error::{Error, Reason, Result, invalid};
use crate::kv::txn::Wanted;
use crate::limits::{SCAN_MESSAGE_BYTES, SCAN_MESSAGE_RECORDS};
use crate::meta::Generations;
use crate::raft::{Keyspace, KeyspaceView};
use crate::replicas::serve::errors::with_partition;
use crate::replicas::serve::txn::Cleared;
use crate::replicas::snapshots::OpenPin;
use crate::replicas::{Replica, Replicas, costs};
use crate::request::{Consistency, ScanPage, ScanQuery, SnapshotId};
use crate::storage::{self, Order};
use crate::types::PartitionId;
use crate::waits::Wait;
use crate::{kv, placement, runtime};
use heads::{Heads, Records};

/// How many times to try to read a page if its view expires.
const VIEW_ATTEMPTS: usize = 3;

/// A page ends after this much was read. Without it, a page of keys could read a thousand large values.
const READ_BYTES_MAX: usize = 8 * 1024 * 1024;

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
        call: &Call,
    ) -> Result<ScanPage> {
        for _ in 0..VIEW_ATTEMPTS {
            let current = partitions.iter().map(|(&partition, &generation)| {
                Source::await_readable(self, partition, generation, query, call)
                    .map_err(move |error| with_partition(error, partition))
            });
            let sources: Arc<[Source]> = match &query.snapshot {
                Some(id) => self.pinned_sources(id, query, call)?.into(),
                None => try_join_all(current).await?.into(),
            };
            let has_large_values = sources.iter().any(|source| source.replica.has_large_values());
            let for_heads = if has_large_values { heads::BYTES_MAX + costs::LARGE_READ } else { 0 };
            let cost = costs::PAGE + sources.len() * costs::ITERATOR + for_heads;
            let permit = self.work.wait_for_turn(Kind::Scan, cost, call).await?;
            let read = {
                let sources = sources.clone();
                let query = query.clone();
                move || scan_page(&sources, &query)
            };
            let started = Instant::now();
            let page = call.waits.during(Wait::Disk, permit.run(read)).await?;
            self.slow_pages.note_page(page.as_ref().map_or(0, |page| page.records.len()), started.elapsed());
            return match page {
                Err((_, kv::StateError::Storage(storage::Error::ViewExpired { .. }))) => continue,
                Err((partition, error)) => Err(with_partition(self.read_error(partition, &error), partition)),
                Ok(page) => sources.iter().try_for_each(|source| self.check_source(source)).map(|()| page),
            };
        }
        Err(Error::new(
            Reason::Overloaded,
            "the view of the scan expired repeatedly because of heavy writes; request smaller pages",
        ))
    }

    fn pinned_sources(&self, id: &SnapshotId, query: &ScanQuery, call: &Call) -> Result<Vec<Source>> {
        let pins = self.open_pins(id, call)?;
        if pins.first().is_some_and(|open| !open.pin.scope().covers(&query.keys())) {
            return invalid(format!("the snapshot does not contain {}; open one that does", query.keys()));
        }
        let source = |open: OpenPin| Source {
            partition: open.partition,
            replica: open.replica.clone(),
            keyspace: open.keyspace.clone(),
            state: State::Pinned(open),
        };
        Ok(pins.into_iter().map(source).collect())
    }

    /// Checks a source after the read, because a partition may delete the records of keys that it no longer holds.
    fn check_source(&self, Source { partition, replica, state, .. }: &Source) -> Result<()> {
        match state {
            State::Pinned(open) => self.check_pin(open),
            State::Current { range, .. } => {
                match replica.totals.assignment().is_some_and(|now| now.generation == range.generation) {
                    true => Ok(()),
                    false => Err(with_partition(self.view.moved_error(*partition, [].iter()), *partition)),
                }
            }
        }
    }
}

/// A partition that a page is read from.
struct Source {
    partition: PartitionId,
    replica: Replica,
    keyspace: Keyspace,
    state: State,
}

/// Which state of a partition a page shows.
enum State {
    Current { range: kv::Assignment, cleared: Cleared },
    Pinned(OpenPin),
}

impl Source {
    /// Waits until the partition can be read at the consistency of the query.
    async fn await_readable(
        replicas: &Replicas,
        partition: PartitionId,
        generation: u64,
        query: &ScanQuery,
        call: &Call,
    ) -> Result<Source> {
        let confirmed = replicas.readable_replica(partition, query.consistency.into(), call.deadline);
        let (replica, keyspace) = call.waits.during(Wait::Replication, confirmed).await?;
        replicas.check_complete(partition, &replica)?;
        let range = replica.totals.assignment().filter(|range| range.generation == generation);
        let range = range.ok_or_else(|| replicas.view.moved_error(partition, [].iter()))?;
        let keys = [query.keys()];
        let cleared = match query.consistency {
            Consistency::Linearizable => {
                let _waiting = call.waits.begin(Wait::Lock);
                replicas
                    .await_locks(partition, (&replica, &keyspace), Wanted::Ranges(&keys), call.deadline)
                    .await?
            }
            Consistency::Stale => Cleared::default(),
        };
        Ok(Source { partition, replica, keyspace, state: State::Current { range, cleared } })
    }

    /// Iterates over the records in a range. `view` must have been opened after this source.
    fn records<'a>(
        &'a self,
        view: &'a KeyspaceView,
        keys: &'a kv::Keys,
        order: Order,
    ) -> std::result::Result<Records<'a>, kv::StateError> {
        let (range, cleared) = match &self.state {
            State::Pinned(open) => return Ok(Box::new(open.pin.scan(view, keys, order))),
            State::Current { range, cleared } => (range, cleared),
        };
        let end = if keys.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(keys.end.clone()) };
        let records =
            kv::scan(view, (Bound::Included(keys.start.clone()), end), order, cleared.frozen_in(view)?);
        // After a split, the partition has records of the other half for a while.
        let is_own =
            |key: &Bytes| range.contains(placement::hash(key)) || runtime::injected!(ScanNotFiltered);
        Ok(Box::new(records.filter(move |record| record.as_ref().map_or(true, |(key, _)| is_own(key)))))
    }
}

/// Merges the records of several partitions in key order.
fn scan_page(
    partitions: &[Source],
    query: &ScanQuery,
) -> std::result::Result<ScanPage, (PartitionId, kv::StateError)> {
    let open = |source: &Source| source.keyspace.view().map_err(|error| (source.partition, error.into()));
    let views = partitions.iter().map(open).collect::<std::result::Result<Vec<_>, _>>()?;
    let order = if query.reverse { Order::Descending } else { Order::Ascending };
    let mut ranges = vec![query.keys(); partitions.len()];
    let mut heads = Heads::new(query.reverse);
    for ((source, view), keys) in partitions.iter().zip(&views).zip(&mut ranges) {
        // The engine need not read a value that can't be in the page.
        match (&heads.end, order) {
            (None, _) => {}
            (Some(end), Order::Ascending) => keys.end = end.clone(),
            (Some(end), Order::Descending) => keys.start = end.clone(),
        }
        let records = source.records(view, keys, order).map_err(|error| (source.partition, error))?;
        heads.add_next(source.partition, records)?;
    }

    let limit = query.limit.min(SCAN_MESSAGE_RECORDS);
    let mut records = Vec::new();
    let mut bytes = 0;
    let mut read_bytes = 0;
    while records.len() < limit && bytes < SCAN_MESSAGE_BYTES && read_bytes < READ_BYTES_MAX {
        let Some((key, mut record)) = heads.take_first()? else {
            break;
        };
        read_bytes += record.value.len();
        if query.keys_only {
            record.value = Bytes::new();
        }
        bytes += key.len() + record.value.len();
        records.push((key, record));
    }
    Ok(ScanPage { records, more: heads.has_more() })
}
