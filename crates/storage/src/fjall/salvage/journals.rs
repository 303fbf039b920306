//! Reads the writes from the journals that are not in tables yet, and continues after a corrupted batch.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use crate::durable_mark::DurableMark;
use crate::fjall::journal::{Batch, Item, find_batch, journals, read_batch};
use crate::salvage::{Loss, Sink};

/// The last value of each key of a tree, both as they are encoded.
pub(super) type Writes = BTreeMap<Vec<u8>, Vec<u8>>;

struct Found {
    /// `None` if the batch is corrupted.
    sequence_number: Option<u64>,
    items: Vec<Item>,
    /// Where a corrupted batch is.
    place: String,
}

/// Returns the writes by the ids of their keyspaces. `flushed` has the sequence number for each keyspace below which its
/// tables have all writes.
pub(super) fn read(
    dir: &Path,
    flushed: &BTreeMap<u64, u64>,
    sink: &mut Sink<'_>,
) -> io::Result<BTreeMap<u64, Writes>> {
    let durable = DurableMark::read(dir).unwrap_or(0);
    let mut batches = Vec::new();
    for path in journals(dir)?.into_values() {
        match std::fs::read(&path) {
            Ok(bytes) => parse(&path, &bytes, &mut batches),
            Err(error) => sink.lose(Loss::Unknown(format!("{}: {error}", path.display()))),
        }
    }

    let mut writes: BTreeMap<u64, Writes> = BTreeMap::new();
    // The sequence number after that of the last batch.
    let mut end = 0;
    let last_flushed = flushed.values().copied().max().unwrap_or(0);
    let mut batches = batches.into_iter().peekable();
    while let Some(Found { sequence_number, items, place }) = batches.next() {
        let next = batches.peek().and_then(|next| next.sequence_number).unwrap_or(u64::MAX);
        if sequence_number.is_none() {
            // After the last checkpoint, this is a torn write. The log has those entries, and all later ones.
            if end.max(last_flushed) >= durable && next >= durable.max(last_flushed) {
                break;
            }
            sink.lose(Loss::Unknown(format!("{place} is corrupted")));
        }
        // A sequence number has no checksum. If it is out of order, the batch counts as being just before the next one.
        let guess = if next == u64::MAX { end.max(last_flushed) } else { next.saturating_sub(1).max(end) };
        let number = sequence_number
            .filter(|number| *number >= end && (*number < next || next < end))
            .unwrap_or(guess);
        end = number.saturating_add(1);
        // A corrupted batch is used as far as it can be parsed. Each record has a checksum of its own.
        for item in
            items.iter().filter(|item| flushed.get(&item.keyspace).is_some_and(|flushed| number >= *flushed))
        {
            writes.entry(item.keyspace).or_default().insert(item.key().to_vec(), item.value().to_vec());
        }
    }
    if end.max(last_flushed) < durable {
        sink.lose(Loss::Unknown("the end of the journal is missing".into()));
    }
    Ok(writes)
}

fn parse(path: &Path, bytes: &[u8], batches: &mut Vec<Found>) {
    // fjall fills a new journal with zeros.
    let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let mut at = 0;
    while at < written {
        let mut items = Vec::new();
        let (sequence_number, next) = match read_batch(&mut &bytes[at..], &mut items) {
            Ok(Batch::Whole { sequence_number, bytes }) => (Some(sequence_number), at + bytes as usize),
            _ => (None, find_batch(&bytes[at + 1..written]).map_or(written, |found| at + 1 + found)),
        };
        let place = if sequence_number.is_some() {
            String::new()
        } else {
            format!("the batch at byte {at} of {}", path.display())
        };
        batches.push(Found { sequence_number, items, place });
        at = next;
    }
}
