//! Encodes and decodes the store's own keys and values in the engine, and the checkpoint file.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use rushkv_base::codec::{Malformed, Reader, Writer as _, verified, with_checksum};
use rushkv_base::hint::{START_NEWER, START_OVER};
use rushkv_base::types::{GroupId, LogId, LogKey, ReplicaId};

use super::{InitialState, Progress};
use crate::codec::{decode_stored_membership, encode_stored_membership, put_log_id, take_log_id};
use crate::state::keyspace::KeyspaceId;

/// Decodes the group and the replica id from an engine key. The first byte of the key is its kind.
pub(super) fn decode_replica_key(key: Bytes) -> Result<LogKey, Malformed> {
    let mut input = Reader::new("engine key", key.slice(1..));
    // Numbers in keys are big-endian, so that the keys are sorted by number.
    let group = GroupId(input.u32()?.swap_bytes());
    let replica = ReplicaId(input.u64()?.swap_bytes());
    Ok(LogKey { group, replica })
}

pub(super) const STATE: u8 = b's';
pub(super) const APPLIED: u8 = b'a';
pub(super) const MEMBERSHIP: u8 = b'm';
pub(super) const DAMAGE: u8 = b'x';
pub(super) const SUSPECT: u8 = b'q';
pub(super) const DESTROYED: u8 = b't';

pub(super) fn replica_key(kind: u8, key: LogKey) -> Bytes {
    let mut out = BytesMut::with_capacity(13);
    out.put_u8(kind);
    out.put_u32(key.group.0);
    out.put_u64(key.replica.0);
    out.freeze()
}

pub(super) fn state_key(key: LogKey) -> Bytes {
    replica_key(STATE, key)
}

pub(super) fn applied_key(key: LogKey) -> Bytes {
    replica_key(APPLIED, key)
}

pub(crate) fn membership_key(key: LogKey) -> Bytes {
    replica_key(MEMBERSHIP, key)
}

pub(crate) fn damage_key(key: LogKey) -> Bytes {
    replica_key(DAMAGE, key)
}

pub(super) fn decode_applied(bytes: Bytes) -> Result<Option<LogId>, Malformed> {
    let mut input = Reader::new("applied log id", bytes);
    let id = take_log_id(&mut input)?;
    input.end()?;
    Ok(id)
}

pub(super) fn encode_initial_state(initial: &InitialState) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u32_le(initial.keyspace.0);
    put_log_id(&mut out, initial.applied);
    out.write_bytes(&encode_stored_membership(&initial.membership));
    out.freeze()
}

pub(super) fn decode_initial_state(bytes: Bytes) -> Result<InitialState, Malformed> {
    let mut input = Reader::new("replica state", bytes);
    let keyspace = KeyspaceId(input.u32()?);
    let applied = take_log_id(&mut input)?;
    let membership = decode_stored_membership(input.bytes()?)?;
    input.end()?;
    Ok(InitialState { keyspace, applied, membership })
}

/// First bytes of the checkpoint file. They identify the file type and its version.
pub(super) const CHECKPOINT_MAGIC: &[u8; 8] = b"RKVCKPT1";

pub(super) fn encode_checkpoint(progress: &BTreeMap<LogKey, Progress>) -> Bytes {
    let mut out = BytesMut::new();
    out.put_slice(CHECKPOINT_MAGIC);
    out.put_u32_le(u32::try_from(progress.len()).expect("a node has fewer than 4 billion replicas"));
    for (key, progress) in progress {
        out.put_u32_le(key.group.0);
        out.put_u64_le(key.replica.0);
        out.put_u32_le(progress.keyspace.0);
        put_log_id(&mut out, progress.applied);
        out.write_bytes(&encode_stored_membership(&progress.membership));
    }
    with_checksum(out).into()
}

pub(super) fn decode_checkpoint(content: &[u8]) -> Result<BTreeMap<LogKey, Progress>, Malformed> {
    let bad = |problem: &str, hint: &str| Malformed::new("checkpoint file", format!("{problem}; {hint}"));
    let Some(body) = verified(content) else {
        let problem = "its checksum does not match: the file was changed or the disk is failing";
        return Err(bad(problem, START_OVER));
    };
    let Some(body) = body.strip_prefix(CHECKPOINT_MAGIC.as_slice()) else {
        return Err(bad("unsupported format version", START_NEWER));
    };
    let mut input = Reader::new("checkpoint file", Bytes::copy_from_slice(body));
    let mut progress = BTreeMap::new();
    for _ in 0..input.u32()? {
        let key = LogKey { group: GroupId(input.u32()?), replica: ReplicaId(input.u64()?) };
        let keyspace = KeyspaceId(input.u32()?);
        let applied = take_log_id(&mut input)?;
        let membership = decode_stored_membership(input.bytes()?)?;
        progress.insert(key, Progress { keyspace, applied, membership });
    }
    input.end()?;
    Ok(progress)
}
