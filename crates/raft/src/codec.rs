//! Encodes and decodes the votes, log entries and memberships that are stored on disk. The encoding does not depend on
//! openraft, so the library can be replaced without converting existing data. The format is documented in
//! `docs/internals/formats/raft.md`.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;
use rushkv_base::codec::{Malformed, Reader};
use rushkv_base::hint::START_NEWER;
use rushkv_base::types::LogId;
use rushkv_storage::wal;

use super::types::{Command, Entry, Membership, Payload, StoredMembership, Vote, log_id, raft_log_id};

const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERSHIP: u8 = 2;
const STAMPED_COMMAND: u8 = 3;
const REQUEST: u8 = 4;
const STAMPED_REQUEST: u8 = 5;

const STAMP_BYTES: usize = 8;

/// Size of an encoded request id.
const ID_BYTES: usize = 16;

/// Encodes a vote: the term, the replica voted for, and whether a majority has granted the vote.
pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    let mut out = BytesMut::with_capacity(17);
    put_vote(&mut out, vote);
    out.freeze()
}

pub(crate) fn decode_vote(bytes: Bytes) -> Result<Vote, Malformed> {
    let mut input = Reader::new("vote", bytes);
    let vote = take_vote(&mut input)?;
    input.end()?;
    Ok(vote)
}

pub(crate) fn put_vote(out: &mut BytesMut, vote: &Vote) {
    out.put_u64_le(vote.leader_id.term);
    out.put_u64_le(vote.leader_id.voted_for);
    out.put_u8(u8::from(vote.committed));
}

pub(crate) fn take_vote(input: &mut Reader) -> Result<Vote, Malformed> {
    let term = input.u64()?;
    let replica = input.u64()?;
    match input.u8()? {
        0 => Ok(Vote::new(term, replica)),
        1 => Ok(Vote::new_committed(term, replica)),
        other => Err(input.error(format!("invalid committed flag {other}"))),
    }
}

pub(crate) fn encode_entry(entry: Entry) -> wal::Entry {
    let payload = match &entry.payload {
        EntryPayload::Blank => Bytes::from_static(&[BLANK]),
        payload => {
            let mut out = BytesMut::with_capacity(payload_bytes(payload));
            put_payload(&mut out, payload);
            out.freeze()
        }
    };
    wal::Entry { id: log_id(&entry.log_id), payload }
}

pub(crate) fn decode_entry(entry: wal::Entry) -> Result<Entry, Malformed> {
    let payload = decode_payload(entry.id, entry.payload)?;
    Ok(Entry { log_id: raft_log_id(entry.id), payload })
}

/// Returns the length of the encoded payload.
pub(crate) fn payload_bytes(payload: &Payload) -> usize {
    match payload {
        EntryPayload::Blank => 1,
        EntryPayload::Normal(Command { stamp, request, bytes }) => {
            1 + stamp.map_or(0, |_| STAMP_BYTES) + request.map_or(0, |_| ID_BYTES) + bytes.len()
        }
        EntryPayload::Membership(membership) => {
            let configs = membership.get_joint_config();
            let ids = configs.iter().map(BTreeSet::len).sum::<usize>() + membership.nodes().count();
            1 + 4 + 4 * (configs.len() + 1) + 8 * ids
        }
    }
}

pub(crate) fn put_payload(out: &mut BytesMut, payload: &Payload) {
    match payload {
        EntryPayload::Blank => out.put_u8(BLANK),
        EntryPayload::Normal(Command { stamp, request, bytes }) => {
            out.put_u8(match (stamp, request) {
                (None, None) => COMMAND,
                (Some(_), None) => STAMPED_COMMAND,
                (None, Some(_)) => REQUEST,
                (Some(_), Some(_)) => STAMPED_REQUEST,
            });
            if let Some(stamp) = stamp {
                out.put_u64_le(*stamp);
            }
            if let Some(id) = request {
                out.put_slice(id);
            }
            out.put_slice(bytes);
        }
        EntryPayload::Membership(membership) => {
            out.put_u8(MEMBERSHIP);
            put_membership(out, membership);
        }
    }
}

/// Decodes a payload. Commands are not copied: they share the memory of `payload`.
pub(crate) fn decode_payload(id: LogId, payload: Bytes) -> Result<Payload, Malformed> {
    let mut input = Reader::new("log entry", payload);
    let payload = match input.u8()? {
        BLANK => EntryPayload::Blank,
        kind @ (COMMAND | STAMPED_COMMAND | REQUEST | STAMPED_REQUEST) => {
            let stamp = match kind {
                STAMPED_COMMAND | STAMPED_REQUEST => Some(input.u64()?),
                _ => None,
            };
            let request = match kind {
                REQUEST | STAMPED_REQUEST => Some(input.u128()?.to_le_bytes()),
                _ => None,
            };
            EntryPayload::Normal(Command { stamp, request, bytes: input.rest() })
        }
        MEMBERSHIP => EntryPayload::Membership(take_membership(&mut input)?),
        other => return Err(input.error(format!("unknown entry kind {other} at {id}; {START_NEWER}"))),
    };
    input.end()?;
    Ok(payload)
}

/// Encodes the last applied membership and the log id of its entry.
pub(crate) fn encode_stored_membership(stored: &StoredMembership) -> Bytes {
    let mut out = BytesMut::new();
    put_log_id(&mut out, stored.log_id().as_ref().map(log_id));
    put_membership(&mut out, stored.membership());
    out.freeze()
}

pub(crate) fn decode_stored_membership(bytes: Bytes) -> Result<StoredMembership, Malformed> {
    let mut input = Reader::new("membership", bytes);
    let id = take_log_id(&mut input)?;
    let membership = take_membership(&mut input)?;
    input.end()?;
    Ok(StoredMembership::new(id.map(raft_log_id), membership))
}

/// Encodes an optional log id. The first byte shows whether there is a log id.
pub(crate) fn put_log_id(out: &mut BytesMut, id: Option<LogId>) {
    match id {
        None => out.put_u8(0),
        Some(id) => {
            out.put_u8(1);
            out.put_u64_le(id.term);
            out.put_u64_le(id.index);
        }
    }
}

pub(crate) fn take_log_id(input: &mut Reader) -> Result<Option<LogId>, Malformed> {
    match input.u8()? {
        0 => Ok(None),
        1 => Ok(Some(LogId { term: input.u64()?, index: input.u64()? })),
        other => Err(input.error(format!("invalid log id flag {other}"))),
    }
}

fn put_membership(out: &mut BytesMut, membership: &Membership) {
    put_voters(out, membership.get_joint_config());
    put_replicas(out, membership.nodes().map(|(id, ())| *id));
}

pub(crate) fn put_voters(out: &mut BytesMut, sets: &[BTreeSet<u64>]) {
    put_count(out, sets.len());
    for set in sets {
        put_replicas(out, set.iter().copied());
    }
}

fn put_replicas(out: &mut BytesMut, ids: impl Iterator<Item = u64>) {
    let ids: BTreeSet<u64> = ids.collect();
    put_count(out, ids.len());
    for id in ids {
        out.put_u64_le(id);
    }
}

fn put_count(out: &mut BytesMut, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("memberships are small"));
}

fn take_membership(input: &mut Reader) -> Result<Membership, Malformed> {
    let configs = take_voters(input)?;
    let nodes = take_replicas(input)?;
    Membership::new(
        configs,
        nodes.into_iter().map(|id| (id, ())).collect::<std::collections::BTreeMap<_, _>>(),
    )
    .map_err(|error| input.error(error.to_string()))
}

pub(crate) fn take_voters(input: &mut Reader) -> Result<Vec<BTreeSet<u64>>, Malformed> {
    (0..input.u32()?).map(|_| take_replicas(input)).collect()
}

fn take_replicas(input: &mut Reader) -> Result<BTreeSet<u64>, Malformed> {
    (0..input.u32()?).map(|_| input.u64()).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn round_trip(entry: Entry) {
        assert_eq!(encode_entry(entry.clone()).payload.len(), payload_bytes(&entry.payload));
        assert_eq!(decode_entry(encode_entry(entry.clone())).unwrap(), entry);
    }

    #[test]
    fn entries_round_trip() {
        let id = raft_log_id(LogId { term: 3, index: 7 });
        round_trip(Entry { log_id: id, payload: EntryPayload::Blank });
        for stamp in [None, Some(9)] {
            for request in [None, Some([7; 16])] {
                let bytes = Bytes::from_static(b"put");
                let command = Command { stamp, request, bytes };
                round_trip(Entry { log_id: id, payload: EntryPayload::Normal(command) });
            }
        }
        let membership = Membership::new(
            vec![[1, 2, 3].into(), [2, 3, 4].into()],
            (1..=6).map(|id| (id, ())).collect::<std::collections::BTreeMap<u64, ()>>(),
        )
        .unwrap();
        round_trip(Entry { log_id: id, payload: EntryPayload::Membership(membership.clone()) });
        let stored = StoredMembership::new(Some(id), membership);
        assert_eq!(decode_stored_membership(encode_stored_membership(&stored)).unwrap(), stored);
        let empty = StoredMembership::default();
        assert_eq!(decode_stored_membership(encode_stored_membership(&empty)).unwrap(), empty);
    }

    #[test]
    fn the_format_of_entries_never_changes() {
        let encoded = |stamp, request| {
            let payload = EntryPayload::Normal(Command { stamp, request, bytes: "put".into() });
            encode_entry(Entry { log_id: raft_log_id(LogId::default()), payload }).payload
        };
        assert_eq!(encoded(None, None), b"\x01put"[..]);
        assert_eq!(encoded(Some(258), None), b"\x03\x02\x01\0\0\0\0\0\0put"[..]);
        let id = Some(*b"0123456789abcdef");
        assert_eq!(encoded(None, id), b"\x040123456789abcdefput"[..]);
        assert_eq!(encoded(Some(258), id), b"\x05\x02\x01\0\0\0\0\0\x000123456789abcdefput"[..]);
    }

    #[test]
    fn an_entry_of_an_unknown_kind_asks_for_the_newer_version() {
        let error = decode_payload(LogId::default(), Bytes::from_static(&[9])).unwrap_err().to_string();
        assert!(
            error.contains("unknown entry kind 9") && error.contains("start the newer version"),
            "{error}"
        );
    }

    proptest! {
        #[test]
        fn votes_round_trip(term: u64, replica: u64, committed: bool) {
            let vote = if committed { Vote::new_committed(term, replica) } else { Vote::new(term, replica) };
            prop_assert_eq!(decode_vote(encode_vote(&vote)).unwrap(), vote);
        }

        #[test]
        fn malformed_bytes_do_not_panic(bytes: Vec<u8>) {
            let bytes = Bytes::from(bytes);
            let _ = decode_vote(bytes.clone());
            let _ = decode_stored_membership(bytes.clone());
            let _ = decode_entry(wal::Entry { id: LogId::default(), payload: bytes });
        }
    }
}
