//! A file with the first sequence number of each journal.
//!
//! Sequence numbers have no checksum in a journal. A flipped bit in one of them breaks their order, except in the very
//! first batch, which follows no other. If that number became lower, fjall would take the batch for flushed, and skip it.
//!
//! Like the [durable mark](crate::durable_mark), the file is not fsynced. If it is missing or torn, there is
//! nothing to compare with until the next checkpoint.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use rushkv_base::codec::{verified, with_checksum};
use rushkv_base::disk::ignore_missing;

use super::journal;
use super::version::invalid;

const FILE: &str = "journals.rushkv";

/// The first sequence numbers by the numbers of their journals.
type Starts = BTreeMap<u64, u64>;

/// Adds the journals whose first batch is below the sequence number `durable`. A crash could still replace a later one.
pub(super) fn record(dir: &Path, durable: u64) -> io::Result<()> {
    let recorded = read(dir)?;
    let mut starts = Starts::new();
    for (number, path) in journal::journals(dir)? {
        // Reading a known journal again could make its corruption look right.
        let start = match recorded.get(&number) {
            Some(start) => Some(*start),
            None => journal::first_sequence_number(&path)?.filter(|start| *start < durable),
        };
        starts.extend(start.map(|start| (number, start)));
    }
    if starts == recorded {
        return Ok(());
    }
    write(dir, &starts)
}

/// # Errors
/// Returns invalid data if a journal starts with another number than the recorded one.
pub(super) fn check(dir: &Path) -> io::Result<()> {
    let recorded = read(dir)?;
    for (number, path) in journal::journals(dir)? {
        let Some(start) = recorded.get(&number) else { continue };
        if journal::first_sequence_number(&path)? != Some(*start) {
            return Err(invalid(format!("{} is corrupted at byte 0", path.display())));
        }
    }
    Ok(())
}

fn read(dir: &Path) -> io::Result<Starts> {
    let file = ignore_missing(fs::read(dir.join(FILE)))?.unwrap_or_default();
    let content = verified(&file).unwrap_or_default();
    let pairs = content.as_chunks::<16>().0.iter().map(|pair| pair.as_slice());
    Ok(pairs.map(|mut pair| (pair.get_u64_le(), pair.get_u64_le())).collect())
}

fn write(dir: &Path, starts: &Starts) -> io::Result<()> {
    let mut file = Vec::new();
    for (number, start) in starts {
        file.put_u64_le(*number);
        file.put_u64_le(*start);
    }
    fs::write(dir.join(FILE), with_checksum(file))
}
