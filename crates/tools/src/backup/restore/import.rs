//! Sends the changes of a backup to the closed partitions of a cluster.
//!
//! Each partition stores the position of its last import, so the tool keeps no state between attempts.

use bytes::Bytes;
use futures_util::future::{FutureExt as _, try_join_all};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use rushkv_client::Client;
use rushkv_protocol::limits::BATCH_OPERATIONS_MAX;
use rushkv_protocol::proto::v1::{Change, ClearPartitionRequest, Cut, ImportRecordsRequest, PartitionState};

use super::BATCH_BYTES;
use super::replay::unix_expiry;
use crate::backup::format::Frame;
use crate::backup::{Result, bar, patiently, place_of};
use crate::terminal::Printer;

const CLEARS_MAX: usize = 8;

/// The place of a change in its backup. It does not depend on whether other segments can be read.
#[derive(Clone, Copy)]
struct Place {
    segment: u32,
    /// Starts at 1.
    change: u32,
}

impl Place {
    const START: Place = Place { segment: 0, change: 0 };
    const END: Place = Place { segment: u32::MAX, change: u32::MAX };
}

/// What the positions of an import say about its source. That of a whole restore is the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mark {
    /// Counts the steps of a standby. Step 0 is a whole backup.
    pub step: u32,
    /// The files of the points before and after the step.
    pub from: String,
    pub to: String,
}

impl Mark {
    const ORDER_BYTES: usize = 13;

    /// Returns the start of a position. It compares like steps and places, and comes after those of `ClearPartition`.
    fn order(&self, place: Place) -> [u8; Mark::ORDER_BYTES] {
        let mut order = [1; Mark::ORDER_BYTES];
        order[1..]
            .copy_from_slice([self.step, place.segment, place.change].map(u32::to_be_bytes).as_flattened());
        order
    }

    fn position(&self, place: Place) -> Bytes {
        [&self.order(place), self.from.as_bytes(), b" ", self.to.as_bytes()].concat().into()
    }

    pub fn parse(position: &[u8]) -> Option<Mark> {
        let ([1, step @ .., _, _, _, _, _, _, _, _], names) =
            position.split_first_chunk::<{ Mark::ORDER_BYTES }>()?
        else {
            return None;
        };
        let (from, to) = str::from_utf8(names).ok()?.split_once(' ')?;
        Some(Mark { step: u32::from_be_bytes(*step), from: from.into(), to: to.into() })
    }

    pub fn is_done(&self, closed: &Cut) -> bool {
        closed.partitions.iter().all(|state| state.import_position == self.position(Place::END))
    }
}

/// Removes the records of a restore that was replaced.
pub async fn clear(closed: &Cut, client: &Client, printer: &Printer) -> Result<()> {
    let has_old_records = |state: &&PartitionState| {
        state.key_count > 0 && state.import_position.first().is_none_or(|byte| *byte == 0)
    };
    let partitions: Vec<&PartitionState> = closed.partitions.iter().filter(has_old_records).collect();
    let bar = &bar(printer, partitions.len() as u64, "removing the earlier restore");
    let clear = async |&PartitionState { partition, generation, .. }| {
        let mut next = Some(Bytes::new());
        while let Some(start_key) = next {
            let request = ClearPartitionRequest { partition, generation, start_key };
            next = patiently(|| client.clear_partition(request.clone())).await?.next_key;
        }
        bar.inc(1);
        Ok(())
    };
    stream::iter(partitions).map(Ok).try_for_each_concurrent(CLEARS_MAX, clear).await
}

pub struct Importer<'a> {
    client: &'a Client,
    partitions: Vec<PartitionState>,
    mark: Mark,
}

impl<'a> Importer<'a> {
    pub fn new(client: &'a Client, closed: &Cut, mark: Mark) -> Importer<'a> {
        Importer { client, partitions: closed.partitions.clone(), mark }
    }

    /// Stores the mark in the first partition. Fails if another process has stored another one meanwhile.
    pub async fn claim(&mut self) -> Result<()> {
        let start = self.mark.position(Place::START);
        match self
            .partitions
            .first_mut()
            .filter(|first| first.import_position[..] < self.mark.order(Place::START)[..])
        {
            Some(first) => send(self.client, first, Vec::new(), start, 0).await,
            None => Ok(()),
        }
    }

    /// Replays changes that lead to `cut`, whose time is `at`. Keys that expire before `limit` are left out.
    pub async fn import(
        &mut self,
        segments: impl Stream<Item = (u64, Result<Vec<Frame>>)>,
        cut: &Cut,
        at: u64,
        limit: u64,
        bar: &ProgressBar,
    ) -> Result<()> {
        let mut segments = Box::pin(segments);
        let mut next = segments.next().await;
        while let Some((segment, frames)) = next {
            let parts = self.divide(segment as u32, frames?, cut, at, limit);
            let Importer { client, partitions, mark } = self;
            let sent = partitions.iter_mut().zip(parts).map(|(to, part)| send_all(client, to, mark, part));
            (_, next) = tokio::try_join!(try_join_all(sent), segments.next().map(Ok))?;
            bar.inc(1);
        }
        Ok(())
    }

    /// Marks the import as complete, and advances the time of the partitions, which is now the Unix time.
    pub async fn end(&mut self, time: u64) -> Result<()> {
        let end = self.mark.position(Place::END);
        let behind = self.partitions.iter_mut().filter(|state| state.import_position <= end);
        try_join_all(behind.map(|to| send(self.client, to, Vec::new(), end.clone(), time))).await.map(drop)
    }

    /// Returns the changes of a segment that each partition still lacks, with their expiry in its time.
    fn divide(
        &self,
        segment: u32,
        frames: Vec<Frame>,
        cut: &Cut,
        at: u64,
        limit: u64,
    ) -> Vec<Vec<(Place, Change)>> {
        let mut parts = vec![Vec::new(); self.partitions.len()];
        let changes = frames.into_iter().flat_map(|frame| frame.changes.into_iter().chain(frame.page));
        for (number, change) in (1..).zip(changes) {
            let place = Place { segment, change: number };
            let index = place_of(&self.partitions, &change.key);
            let lacks_it = |state: &&PartitionState| state.import_position[..] < self.mark.order(place)[..];
            let Some(partition) = self.partitions.get(index).filter(lacks_it) else { continue };
            let change = match unix_expiry(cut, at, &change.key, change.expiry_ms, limit) {
                // The time of a partition never goes back, and an earlier restore may have advanced it.
                Some(expiry) if expiry > 0 && limit == 0 => Change {
                    expiry_ms: expiry.saturating_add(partition.time_ms.saturating_sub(at)),
                    ..change
                },
                Some(expiry) => Change { expiry_ms: expiry, ..change },
                None => Change { key: change.key, ..Change::default() },
            };
            parts[index].push((place, change));
        }
        parts
    }
}

async fn send_all(
    client: &Client,
    to: &mut PartitionState,
    mark: &Mark,
    changes: Vec<(Place, Change)>,
) -> Result<()> {
    let mut changes = changes.into_iter().peekable();
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some((place, change)) = changes.next() {
        bytes += change.key.len() + change.value.len();
        batch.push(change);
        if bytes >= BATCH_BYTES || batch.len() == BATCH_OPERATIONS_MAX || changes.peek().is_none() {
            send(client, to, std::mem::take(&mut batch), mark.position(place), 0).await?;
            bytes = 0;
        }
    }
    Ok(())
}

async fn send(
    client: &Client,
    to: &mut PartitionState,
    changes: Vec<Change>,
    position: Bytes,
    time_ms: u64,
) -> Result<()> {
    let after = std::mem::replace(&mut to.import_position, position.clone());
    let request = ImportRecordsRequest {
        partition: to.partition,
        generation: to.generation,
        after,
        position,
        time_ms,
        changes,
    };
    patiently(|| client.import_records(to.first_hash, &request)).await
}
