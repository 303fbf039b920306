//! Converts the intents of a partition, and the commands that depend on their bytes.
//!
//! Format 19 has shared locks, so the range of each locked tag has become an `Option`. All old locks are exclusive.

use std::io;

use bytes::Bytes;

use super::rewriter::Rewriter;
use crate::raft::Keyspace;
use crate::storage::{self, Order, Staged, prefix_range};

const INTENTS: &[u8] = b"x";
const TOTALS: &[u8] = b"t";

/// Variants of a command.
const VERDICT: u8 = 4;
const PREPARED: u8 = 10;

/// The variant of a verdict with the hash of the majority.
const MAJORITY: u8 = 0;

/// Stages the intents, and the totals, which end with the sum of their checksums.
///
/// Corrupted data stays as it is, so that the node quarantines only this replica when it opens it (invariant 15).
pub(super) fn stage_intents(keyspace: &Keyspace, staged: &mut Staged) -> storage::Result<()> {
    match try_stage_intents(keyspace, staged) {
        Err(storage::Error::Corrupt { .. }) => Ok(()),
        staged => staged,
    }
}

fn try_stage_intents(keyspace: &Keyspace, staged: &mut Staged) -> storage::Result<()> {
    let mut difference = 0u64;
    for pair in keyspace.view()?.scan(prefix_range(INTENTS), Order::Ascending) {
        let (key, stored) = pair?;
        let checksum = |body: &[u8]| crc32c::crc32c_append(crc32c::crc32c(&key), body);
        let intact = stored.split_last_chunk().filter(|(body, sum)| checksum(body).to_le_bytes() == **sum);
        let Some((old, _)) = intact else { continue };
        let Ok(new) = Rewriter::run(old, intent) else { continue };
        difference = difference.wrapping_add(checksum(&new).into()).wrapping_sub(checksum(old).into());
        staged.put(keyspace.key(&key), [&new[..], &checksum(&new).to_le_bytes()].concat().into());
    }
    // A sum that was wrong stays wrong, because it shows that an intent is lost.
    if difference != 0
        && let Some((others, sum)) = keyspace.get(TOTALS)?.as_deref().and_then(<[u8]>::split_last_chunk)
    {
        let sum = u64::from_le_bytes(*sum).wrapping_add(difference);
        staged.put(keyspace.key(TOTALS), [others, &sum.to_le_bytes()].concat().into());
    }
    Ok(())
}

pub(super) fn convert_command(command: Bytes) -> io::Result<Bytes> {
    // The first byte says whether the command needs a stamp.
    let converted = match command[..] {
        [_, PREPARED, ..] => Rewriter::run(&command, |fields| {
            fields.keep::<(bool, u8, u64)>()?;
            intent(fields)
        }),
        // The majority's hash includes the old checksums of intents, so it would quarantine a replica that computes its own
        // only now. No replica has a hash for the index 0.
        [_, VERDICT, MAJORITY, ..] => Rewriter::run(&command, |fields| {
            fields.keep::<(bool, u8, u8)>()?;
            fields.remove::<u64>()?;
            fields.insert(0u64)
        }),
        _ => return Ok(command),
    };
    converted.map(Bytes::from)
}

fn intent(fields: &mut Rewriter<'_>) -> io::Result<()> {
    // The attempt, the home, the user, the revision and the stamp.
    fields.keep::<([u64; 2], u32, u64, u64, u64)>()?;
    fields.each(|tag| {
        tag.keep::<u64>()?;
        let range = tag.remove::<(Bytes, Bytes)>()?;
        tag.insert(Some(range))
    })
}
