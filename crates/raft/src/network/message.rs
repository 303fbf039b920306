//! Messages between the replicas of a group, and their encoding (`docs/internals/formats/raft-messages.md`).
//!
//! Decoding rejects messages that would make openraft panic: a leader's vote must be committed, entries must be
//! consecutive, and no entry may have a later term than the leader that sends it.

mod answer;
#[cfg(test)]
mod tests;

use bytes::{BufMut, Bytes, BytesMut};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};

pub(crate) use answer::{
    decode_append_answer, decode_confirm_answer, decode_position_answer, decode_report,
    decode_snapshot_answer, decode_transfer_answer, decode_vote_answer, encode_append_answer,
    encode_confirm_answer, encode_position_answer, encode_report, encode_snapshot_answer,
    encode_transfer_answer, encode_vote_answer,
};

use rushkv_base::codec::{Malformed, Reader, Writer as _};
use rushkv_base::types::{LogId, ReplicaId};
use rushkv_storage::Pair;

use crate::codec;
use crate::codec::{
    decode_payload, decode_stored_membership, encode_stored_membership, payload_bytes, put_log_id,
    put_payload, put_vote,
};
use crate::types::{Entry, RaftLogId, SnapshotMeta, TypeConfig, Vote, log_id, raft_log_id};

/// Version of the encoding. It is the first byte of every message.
const VERSION: u8 = 1;

const APPEND: u8 = 1;
const VOTE: u8 = 2;
const PRE_VOTE: u8 = 3;
const TRANSFER_LEADER: u8 = 4;
const SNAPSHOT_BEGIN: u8 = 5;
const SNAPSHOT_RECORDS: u8 = 6;
const SNAPSHOT_END: u8 = 7;
const CONFIRM: u8 = 8;
const REPORT: u8 = 9;
const POSITION: u8 = 10;

/// Returns the lowest version of the protocol between nodes that has this encoded request. A carrier sends it only to a node
/// that speaks that version.
pub fn needed_protocol(request: &[u8]) -> u32 {
    match request {
        [VERSION, kind, ..] if *kind > POSITION => 4,
        [VERSION, POSITION, ..] => 3,
        _ => 2,
    }
}

pub(crate) type Append = AppendEntriesRequest<TypeConfig>;

/// A request from one replica to another.
#[derive(Debug)]
pub(crate) enum Request {
    Append(Append),
    Vote(VoteRequest<TypeConfig>),
    PreVote(VoteRequest<TypeConfig>),
    TransferLeader(TransferLeaderRequest<TypeConfig>),
    Snapshot(SnapshotRequest),
    /// Asks whether the leader's vote is still the newest vote that the receiver has granted.
    Confirm(Vote),
    /// Asks for the state of the receiver, on behalf of a doubtful replica.
    Report,
    /// Asks the leader with this vote what it has applied, and confirms that the sender has granted no newer vote.
    Position(Vote),
}

/// A message that transfers a part of a snapshot. The sender chooses a `session` number, which identifies the transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SnapshotRequest {
    Begin {
        session: u64,
        vote: Vote,
        meta: SnapshotMeta,
    },
    /// A chunk of records. `sequence` is the number of the chunk, starting at 0.
    Records {
        session: u64,
        sequence: u64,
        records: Vec<Pair>,
    },
    /// The end of the snapshot. `messages` is the number of `Records` messages that were sent.
    End {
        session: u64,
        messages: u64,
    },
}

/// The response to a [`SnapshotRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SnapshotAnswer {
    /// The part was accepted, and the sender can continue.
    Accepted,
    /// The transfer has ended. Contains the receiver's vote. If it equals the sender's vote, the snapshot was
    /// installed.
    Ended(Vote),
}

fn start(kind: u8, bytes: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(2 + bytes);
    out.put_u8(VERSION);
    out.put_u8(kind);
    out
}

const VOTE_BYTES: usize = 17;
const LOG_ID_BYTES_MAX: usize = 17;

/// Size of an entry's header in a message, which consists of the term and the length of the payload.
const ENTRY_BYTES: usize = 12;

fn id(id: Option<&RaftLogId>) -> Option<LogId> {
    id.map(log_id)
}

/// Encodes an append. The indexes of the entries are left out, because they are consecutive.
pub(crate) fn encode_append(request: &Append) -> Bytes {
    let next = request.prev_log_id.map_or(0, |prev| prev.index + 1);
    let indexes = request.entries.iter().map(|entry| entry.log_id.index);
    assert!(
        indexes.eq(next..next + request.entries.len() as u64),
        "entries are not consecutive from index {next}"
    );
    let entries: usize =
        request.entries.iter().map(|entry| ENTRY_BYTES + payload_bytes(&entry.payload)).sum();
    let mut out = start(APPEND, VOTE_BYTES + 2 * LOG_ID_BYTES_MAX + 4 + entries);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, id(request.prev_log_id.as_ref()));
    put_log_id(&mut out, id(request.leader_commit.as_ref()));
    out.put_u32_le(
        u32::try_from(request.entries.len()).expect("the number of entries in a message is limited"),
    );
    for entry in &request.entries {
        out.put_u64_le(entry.log_id.leader_id.term);
        let bytes = payload_bytes(&entry.payload);
        out.put_u32_le(u32::try_from(bytes).expect("entries are smaller than 4 GiB"));
        put_payload(&mut out, &entry.payload);
    }
    out.freeze()
}

pub(crate) fn encode_vote_request(request: &VoteRequest<TypeConfig>, pre: bool) -> Bytes {
    let mut out = start(if pre { PRE_VOTE } else { VOTE }, 2 * VOTE_BYTES + LOG_ID_BYTES_MAX + 1);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, id(request.last_log_id.as_ref()));
    out.put_u8(u8::from(request.leadership_transfer_from.is_some()));
    if let Some(leader) = &request.leadership_transfer_from {
        put_vote(&mut out, leader);
    }
    out.freeze()
}

pub(crate) fn encode_transfer(request: &TransferLeaderRequest<TypeConfig>) -> Bytes {
    let mut out = start(TRANSFER_LEADER, VOTE_BYTES + 8 + LOG_ID_BYTES_MAX);
    put_vote(&mut out, request.from_leader());
    out.put_u64_le(*request.to_node_id());
    put_log_id(&mut out, id(request.last_log_id()));
    out.freeze()
}

pub(crate) fn encode_snapshot(request: &SnapshotRequest) -> Bytes {
    match request {
        SnapshotRequest::Begin { session, vote, meta } => {
            let mut out = start(SNAPSHOT_BEGIN, 128);
            out.put_u64_le(*session);
            put_vote(&mut out, vote);
            put_log_id(&mut out, id(meta.last_log_id.as_ref()));
            out.write_bytes(&encode_stored_membership(&meta.last_membership));
            out.freeze()
        }
        SnapshotRequest::Records { session, sequence, records } => {
            let bytes: usize = records.iter().map(|(key, value)| 8 + key.len() + value.len()).sum();
            let mut out = start(SNAPSHOT_RECORDS, 20 + bytes);
            out.put_u64_le(*session);
            out.put_u64_le(*sequence);
            out.put_u32_le(
                u32::try_from(records.len()).expect("the number of records in a message is limited"),
            );
            for (key, value) in records {
                out.write_bytes(key);
                out.write_bytes(value);
            }
            out.freeze()
        }
        SnapshotRequest::End { session, messages } => {
            let mut out = start(SNAPSHOT_END, 16);
            out.put_u64_le(*session);
            out.put_u64_le(*messages);
            out.freeze()
        }
    }
}

pub(crate) fn encode_confirm(vote: &Vote) -> Bytes {
    let mut out = start(CONFIRM, VOTE_BYTES);
    put_vote(&mut out, vote);
    out.freeze()
}

pub(crate) fn encode_position(leader: &Vote) -> Bytes {
    let mut out = start(POSITION, VOTE_BYTES);
    put_vote(&mut out, leader);
    out.freeze()
}

/// Encodes the request for a report. It changes nothing on its receiver.
pub fn encode_report_request() -> Bytes {
    start(REPORT, 0).freeze()
}

impl Request {
    /// Decodes a request from the replica `from`. Rejects requests that contain another replica's vote.
    pub(crate) fn decode(from: ReplicaId, message: Bytes) -> Result<Request, Malformed> {
        let mut input = Reader::new("raft message", message);
        let kind = take_kind(&mut input)?;
        let request = match kind {
            APPEND => Request::Append(take_append(&mut input)?),
            VOTE => Request::Vote(take_vote_request(&mut input)?),
            PRE_VOTE => Request::PreVote(take_vote_request(&mut input)?),
            TRANSFER_LEADER => {
                let vote = take_leaders_vote(&mut input)?;
                let to = input.u64()?;
                let last = take_log_id(&mut input)?.map(raft_log_id);
                Request::TransferLeader(TransferLeaderRequest::new(vote, to, last))
            }
            SNAPSHOT_BEGIN => Request::Snapshot(take_snapshot_begin(&mut input)?),
            SNAPSHOT_RECORDS => Request::Snapshot(take_snapshot_records(&mut input)?),
            SNAPSHOT_END => {
                let (session, messages) = (input.u64()?, input.u64()?);
                Request::Snapshot(SnapshotRequest::End { session, messages })
            }
            CONFIRM => Request::Confirm(take_leaders_vote(&mut input)?),
            REPORT => Request::Report,
            POSITION => Request::Position(take_leaders_vote(&mut input)?),
            other => return Err(input.error(format!("unknown kind {other}"))),
        };
        let sender_vote = match &request {
            Request::Append(append) => Some(append.vote),
            Request::Vote(vote) | Request::PreVote(vote) => Some(vote.vote),
            Request::TransferLeader(transfer) => Some(*transfer.from_leader()),
            Request::Snapshot(SnapshotRequest::Begin { vote, .. }) | Request::Confirm(vote) => Some(*vote),
            Request::Snapshot(_) | Request::Report | Request::Position(_) => None,
        };
        match sender_vote {
            Some(vote) if vote.leader_id.voted_for != from.0 => {
                let voter = ReplicaId(vote.leader_id.voted_for);
                Err(input.error(format!("{from} sent the vote of {voter}")))
            }
            _ => {
                input.end()?;
                Ok(request)
            }
        }
    }
}

fn take_kind(input: &mut Reader) -> Result<u8, Malformed> {
    match input.u8()? {
        VERSION => input.u8(),
        other => Err(input.error(format!("unsupported version {other}; the supported version is {VERSION}"))),
    }
}

/// Highest valid term and index in a message. No log ever reaches this value, and higher values could overflow when
/// they are incremented. The limit does not apply to stored data, so that a replica that has accepted the highest value
/// can continue from there.
const COUNTER_MAX: u64 = u64::MAX / 4;

fn take_log_id(input: &mut Reader) -> Result<Option<LogId>, Malformed> {
    let id = codec::take_log_id(input)?;
    match id {
        Some(LogId { term, index }) if term.max(index) > COUNTER_MAX => {
            Err(input.error(format!("term {term} or index {index} is too high")))
        }
        id => Ok(id),
    }
}

fn take_vote(input: &mut Reader) -> Result<Vote, Malformed> {
    let vote = codec::take_vote(input)?;
    match vote.leader_id.term {
        ..=COUNTER_MAX => Ok(vote),
        term => Err(input.error(format!("term {term} is too high"))),
    }
}

fn take_leaders_vote(input: &mut Reader) -> Result<Vote, Malformed> {
    let vote = take_vote(input)?;
    match vote.committed {
        true => Ok(vote),
        false => Err(input.error("the leader's vote is not committed")),
    }
}

fn take_append(input: &mut Reader) -> Result<Append, Malformed> {
    let vote = take_leaders_vote(input)?;
    let prev = take_log_id(input)?;
    let leader_commit = take_log_id(input)?.map(raft_log_id);
    let count = input.u32()? as usize;
    let mut entries = Vec::with_capacity(count.min(input.remaining() / ENTRY_BYTES));
    let mut before = prev;
    for _ in 0..count {
        let index = match before {
            Some(before) => {
                before.index.checked_add(1).ok_or_else(|| input.error("the entry index overflows"))?
            }
            None => 0,
        };
        let id = LogId { term: input.u64()?, index };
        if before.is_some_and(|before| before.term > id.term) || id.term > vote.leader_id.term {
            return Err(
                input.error(format!("entry {id} can't follow {before:?} in a message with vote {vote}"))
            );
        }
        let payload = decode_payload(id, input.bytes()?)?;
        entries.push(Entry { log_id: raft_log_id(id), payload });
        before = Some(id);
    }
    Ok(Append { vote, prev_log_id: prev.map(raft_log_id), entries, leader_commit })
}

fn take_vote_request(input: &mut Reader) -> Result<VoteRequest<TypeConfig>, Malformed> {
    let vote = take_vote(input)?;
    if vote.committed {
        return Err(input.error("the candidate's vote is already committed"));
    }
    let mut request = VoteRequest::new(vote, take_log_id(input)?.map(raft_log_id));
    if take_flag(input)? {
        request.leadership_transfer_from = Some(take_leaders_vote(input)?);
    }
    Ok(request)
}

fn take_flag(input: &mut Reader) -> Result<bool, Malformed> {
    match input.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        other => Err(input.error(format!("invalid flag {other}"))),
    }
}

fn take_snapshot_begin(input: &mut Reader) -> Result<SnapshotRequest, Malformed> {
    let session = input.u64()?;
    let vote = take_leaders_vote(input)?;
    let Some(last) = take_log_id(input)? else {
        return Err(input.error("the snapshot has no last entry"));
    };
    if last.term > vote.leader_id.term {
        return Err(input.error(format!("a snapshot up to {last} can't have vote {vote}")));
    }
    let last_membership = decode_stored_membership(input.bytes()?)?;
    if last_membership.log_id().as_ref().map(log_id) > Some(last) {
        return Err(input.error(format!("the membership is newer than the snapshot, which ends at {last}")));
    }
    let meta = SnapshotMeta { last_log_id: Some(raft_log_id(last)), last_membership };
    Ok(SnapshotRequest::Begin { session, vote, meta })
}

fn take_snapshot_records(input: &mut Reader) -> Result<SnapshotRequest, Malformed> {
    let (session, sequence) = (input.u64()?, input.u64()?);
    let count = input.u32()? as usize;
    let mut records = Vec::with_capacity(count.min(input.remaining() / 8));
    for _ in 0..count {
        records.push((input.bytes()?, input.bytes()?));
    }
    Ok(SnapshotRequest::Records { session, sequence, records })
}
