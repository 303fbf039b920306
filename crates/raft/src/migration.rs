//! What a migration needs to convert the replicas of a stopped node: their records, and the commands in their logs.

use std::io;

use bytes::Bytes;
use openraft::EntryPayload;
use rushkv_base::types::{LogId, LogKey};
use rushkv_storage::{Batch, wal};

use crate::codec::{decode_entry, encode_entry};
use crate::log::storage::durably;
use crate::state::keyspace::Keyspace;
use crate::state::replica_store::{Store, StoreError};
use crate::types::StoredMembership;

/// Number of log bytes that are read and written at a time.
const CHUNK_BYTES: usize = 1024 * 1024;

/// Returns the keyspace of a replica that is [present](Store::present).
pub fn keyspace_of(store: &Store, key: LogKey) -> Result<Keyspace, StoreError> {
    Ok(store.replica(key)?.keyspace)
}

/// Keeps the next start from replaying the entries up to `index`, whose effects the records must have. Returns the entry up to
/// which the log can then be purged.
pub fn skip_replay(store: &Store, log: &wal::Log, index: Option<u64>) -> Result<Option<LogId>, StoreError> {
    let replica = store.replica(log.key())?;
    let (mut applied, mut membership) = (replica.applied, replica.membership);
    let end = index.map_or(0, |index| index + 1);
    loop {
        let entries = log.entries(applied.map_or(0, |id| id.index + 1), end, CHUNK_BYTES)?;
        let Some(last) = entries.last() else { break };
        applied = Some(last.id);
        for entry in entries {
            let entry = decode_entry(entry)?;
            if let EntryPayload::Membership(newer) = entry.payload {
                membership = StoredMembership::new(Some(entry.log_id), newer);
            }
        }
    }
    if applied != replica.applied {
        // The engine may have lost the batch with this membership, and no replay writes it again.
        let mut batch = Batch::default();
        Store::record_membership(&mut batch, log.key(), &membership);
        store.engine().apply(batch)?;
        store.progressed(log.key(), replica.keyspace.id(), applied, membership);
        store.checkpoint()?;
    }
    // The log lacks this entry if the installation of a snapshot was interrupted. The next start completes that.
    Ok(applied.filter(|id| log.id_at(id.index) == Some(*id)))
}

/// Copies a log to an empty one, without the entries up to `purged`. `convert` receives the index and the bytes of each
/// command, and `on_copied` the number of entries in each chunk.
pub async fn copy_log(
    from: &wal::Log,
    to: &wal::Log,
    purged: Option<LogId>,
    mut convert: impl FnMut(u64, Bytes) -> io::Result<Bytes>,
    mut on_copied: impl FnMut(u64),
) -> io::Result<()> {
    if let Some(vote) = from.vote() {
        durably(|done| to.save_vote(vote, done)).await?;
    }
    let purged = purged.max(from.purged());
    if let Some(purged) = purged {
        durably(|done| to.purge(purged, done)).await?;
    }
    let mut next = purged.map(|id| id.index + 1).or(from.first_index()).unwrap_or(0);
    loop {
        let mut converted = Vec::new();
        for entry in from.entries(next, u64::MAX, CHUNK_BYTES).map_err(io::Error::other)? {
            let mut entry = decode_entry(entry).map_err(io::Error::other)?;
            if let EntryPayload::Normal(command) = &mut entry.payload {
                command.bytes = convert(entry.log_id.index, std::mem::take(&mut command.bytes))?;
            }
            converted.push(encode_entry(entry));
        }
        let count = converted.len() as u64;
        if count == 0 {
            return Ok(());
        }
        durably(|done| to.append(converted, done)).await?;
        on_copied(count);
        next += count;
    }
}
