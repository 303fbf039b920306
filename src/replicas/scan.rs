//! Reads one page of a scan from this node's replicas, by merging one view of each partition.

use std::collections::BinaryHeap;
use std::ops::Bound;

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::requests::with_partition;
use super::txn::Cleared;
use super::{Replicas, costs};
use crate::budget::Call;
use crate::budget::work::Kind;
use crate::error::{Error, Reason, Result};
use crate::kv::txn::{Frozen, Wanted};
use crate::limits::{SCAN_MESSAGE_BYTES, SCAN_MESSAGE_RECORDS};
use crate::meta::Generations;
use crate::raft::{Space, SpaceView};
use crate::request::{Consistency, ScanPage, ScanQuery};
use crate::storage::{self, Order};
use crate::types::PartitionId;
use crate::{kv, placement, runtime};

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
        let keys = &[kv::Keys {
            start: query.start.clone().unwrap_or_default(),
            end: query.end.clone().unwrap_or_default(),
        }];
        for _ in 0..VIEW_ATTEMPTS {
            let reads = partitions.iter().map(|(partition, generation)| async move {
                let replica = self.readable_replica(*partition, query.consistency, call.deadline).await;
                let (replica, space) = replica.map_err(|error| with_partition(error, *partition))?;
                self.check_complete(*partition, &replica)
                    .map_err(|error| with_partition(error, *partition))?;
                let range = replica.totals.assignment().filter(|it| it.generation == *generation);
                let range = range.ok_or_else(|| {
                    with_partition(self.view.moved_error(*partition, [].iter()), *partition)
                })?;
                let cleared = match query.consistency {
                    Consistency::Linearizable => {
                        let waited = self.await_locks(
                            *partition,
                            (&replica, &space),
                            Wanted::Ranges(keys),
                            call.deadline,
                        );
                        waited.await.map_err(|error| with_partition(error, *partition))?
                    }
                    Consistency::Stale => Cleared::default(),
                };
                Ok::<_, Error>((Source { partition: *partition, space, range, cleared }, replica))
            });
            let (spaces, replicas): (Vec<_>, Vec<_>) = try_join_all(reads).await?.into_iter().unzip();
            let asked = query.clone();
            // The merge holds the next record of each partition.
            let large = replicas.iter().filter(|replica| replica.has_large_values()).count();
            let permit =
                self.work.wait_for_turn(Kind::Scan, costs::PAGE + large * costs::LARGE_READ, call).await?;
            let page = permit.run(move || scan_page(&spaces, &asked)).await?;
            match page {
                Err((_, kv::ReadError::Storage(storage::Error::ViewExpired { .. }))) => {}
                Err((partition, error)) => {
                    return Err(with_partition(self.read_error(partition, &error), partition));
                }
                Ok(page) => {
                    // Check the ranges after the read, because a partition may delete the records of keys that it no
                    // longer holds.
                    let mut found = partitions.iter().zip(&replicas);
                    let moved = found.find(|((_, generation), replica)| {
                        replica.totals.assignment().is_none_or(|now| now.generation != **generation)
                    });
                    return match moved {
                        Some(((partition, _), _)) => {
                            Err(with_partition(self.view.moved_error(*partition, [].iter()), *partition))
                        }
                        None => Ok(page),
                    };
                }
            }
        }
        Err(Error::new(
            Reason::Overloaded,
            "the view of the scan expired repeatedly because of heavy writes; request smaller pages",
        ))
    }
}

/// A partition that a page is read from.
struct Source {
    partition: PartitionId,
    space: Space,
    range: kv::Assignment,
    cleared: Cleared,
}

impl Source {
    fn open(&self) -> std::result::Result<(SpaceView, Frozen), kv::ReadError> {
        let view = self.space.view()?;
        let frozen = self.cleared.frozen_in(&view)?;
        Ok((view, frozen))
    }
}

/// Merges the records of several partitions in key order.
fn scan_page(
    spaces: &[Source],
    query: &ScanQuery,
) -> std::result::Result<ScanPage, (PartitionId, kv::ReadError)> {
    let views = spaces.iter().map(|source| source.open().map_err(|error| (source.partition, error)));
    let views = views.collect::<std::result::Result<Vec<_>, _>>()?;
    let start = query.start.clone().map_or(Bound::Unbounded, Bound::Included);
    let end = query.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
    let order = if query.reverse { Order::Descending } else { Order::Ascending };
    let mut sources: Vec<_> = (views.iter().zip(spaces))
        .map(|((view, frozen), Source { partition, range, .. })| {
            // After a split, the partition has records of the other half for a while.
            let is_own =
                |key: &Bytes| range.contains(placement::hash(key)) || runtime::injected!(ScanNotFiltered);
            let records = kv::scan(view, (start.clone(), end.clone()), order, frozen.clone());
            (*partition, records.filter(move |record| record.as_ref().map_or(true, |(key, _)| is_own(key))))
        })
        .collect();

    let mut heads = BinaryHeap::new();
    for (index, (partition, source)) in sources.iter_mut().enumerate() {
        if let Some(record) = source.next() {
            let (key, record) = record.map_err(|error| (*partition, error))?;
            heads.push(Head { key, record, index, reverse: query.reverse });
        }
    }
    let limit = query.limit.min(SCAN_MESSAGE_RECORDS);
    let mut records = Vec::new();
    let mut bytes = 0;
    let mut read_bytes = 0;
    while records.len() < limit && bytes < SCAN_MESSAGE_BYTES && read_bytes < READ_BYTES_MAX {
        let Some(Head { key, mut record, index, .. }) = heads.pop() else {
            break;
        };
        let (partition, source) = &mut sources[index];
        if let Some(next) = source.next() {
            let (key, record) = next.map_err(|error| (*partition, error))?;
            heads.push(Head { key, record, index, reverse: query.reverse });
        }
        read_bytes += record.value.len();
        if query.keys_only {
            record.value = Bytes::new();
        }
        bytes += key.len() + record.value.len();
        records.push((key, record));
    }
    Ok(ScanPage { records, more: !heads.is_empty() })
}

/// The next record from one partition. The greatest element in the heap is the next record of the merged page.
struct Head {
    key: Bytes,
    record: kv::Record,
    index: usize,
    reverse: bool,
}

impl Ord for Head {
    fn cmp(&self, other: &Head) -> std::cmp::Ordering {
        let by_key = self.key.cmp(&other.key);
        if self.reverse { by_key } else { by_key.reverse() }
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Head) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head {
    fn eq(&self, other: &Head) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Head {}
