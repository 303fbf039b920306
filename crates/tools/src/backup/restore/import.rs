//! Sends the changes of a backup to the closed partitions of a cluster.
//!
//! Each partition stores the position of its last import, so the tool keeps no state between attempts.

use std::time::Instant;

use bytes::Bytes;
use futures_util::future::{FutureExt as _, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rushkv_client::Client;
use rushkv_protocol::limits::BATCH_OPERATIONS_MAX;
use rushkv_protocol::proto::v1::{Change, ClearPartitionRequest, Cut, ImportRecordsRequest, PartitionState};

use super::BATCH_BYTES;
use super::replay::{Replay, place_of};
use crate::backup::format::Frame;
use crate::backup::{Result, bar, patiently};
use crate::terminal::Printer;

const CLEARS_MAX: usize = 8;

/// The place of a change in its backup. It does not depend on whether other segments can be read.
#[derive(Clone, Copy)]
struct Place {
    segment: u64,
    change: u32,
}

impl Place {
    const END: Place = Place { segment: u64::MAX, change: 0 };

    /// Positions compare like places, and come after those of `ClearPartition`.
    fn position(self) -> [u8; 13] {
        let mut position = [1; 13];
        position[1..9].copy_from_slice(&self.segment.to_be_bytes());
        position[9..].copy_from_slice(&self.change.to_be_bytes());
        position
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

/// Replays the changes. Keys that expire before `limit` are left out, and the partition time becomes the Unix time.
pub async fn import(
    replay: &Replay,
    limit: u64,
    closed: &Cut,
    client: &Client,
    printer: &Printer,
) -> Result<()> {
    let bar = bar(printer, replay.segment_count(), "restoring");
    let started = Instant::now();
    let mut partitions = closed.partitions.clone();
    let mut segments = replay.frames(0..replay.segment_count());
    let mut next = segments.next().await;
    while let Some((segment, frames)) = next {
        let parts = divide(replay, limit, &partitions, segment, frames?);
        let sent =
            partitions.iter_mut().zip(parts).map(|(partition, part)| send_all(client, partition, part));
        (_, next) = tokio::try_join!(try_join_all(sent), segments.next().map(Ok))?;
        bar.inc(1);
    }
    let now = if limit == 0 { 0 } else { closed.at_unix_ms + started.elapsed().as_millis() as u64 };
    let time = now.max(replay.dated.latest);
    try_join_all(partitions.iter_mut().map(|partition| send(client, partition, Vec::new(), Place::END, time)))
        .await
        .map(drop)
}

/// Returns the changes of a segment that each partition still lacks, with their expiry in its time.
fn divide(
    replay: &Replay,
    limit: u64,
    partitions: &[PartitionState],
    segment: u64,
    frames: Vec<Frame>,
) -> Vec<Vec<(Place, Change)>> {
    let mut parts = vec![Vec::new(); partitions.len()];
    let changes = frames.into_iter().flat_map(|frame| frame.changes.into_iter().chain(frame.page));
    for (number, change) in (0..).zip(changes) {
        let place = Place { segment, change: number };
        let at = place_of(partitions, &change.key);
        let Some(partition) =
            partitions.get(at).filter(|state| state.import_position[..] < place.position()[..])
        else {
            continue;
        };
        let change = match replay.expiry(&change.key, change.expiry_ms, limit) {
            // The time of a partition never goes back, and an earlier restore may have advanced it.
            Some(expiry) if expiry > 0 && limit == 0 => Change {
                expiry_ms: expiry.saturating_add(partition.time_ms.saturating_sub(replay.dated.latest)),
                ..change
            },
            Some(expiry) => Change { expiry_ms: expiry, ..change },
            None => Change { key: change.key, ..Change::default() },
        };
        parts[at].push((place, change));
    }
    parts
}

async fn send_all(client: &Client, to: &mut PartitionState, changes: Vec<(Place, Change)>) -> Result<()> {
    let mut changes = changes.into_iter().peekable();
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some((place, change)) = changes.next() {
        bytes += change.key.len() + change.value.len();
        batch.push(change);
        if bytes >= BATCH_BYTES || batch.len() == BATCH_OPERATIONS_MAX || changes.peek().is_none() {
            send(client, to, std::mem::take(&mut batch), place, 0).await?;
            bytes = 0;
        }
    }
    Ok(())
}

async fn send(
    client: &Client,
    to: &mut PartitionState,
    changes: Vec<Change>,
    last: Place,
    time_ms: u64,
) -> Result<()> {
    let position = Bytes::copy_from_slice(&last.position());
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
