//! Encodes and decodes the responses that replicas send to each other.

use bytes::{BufMut, Bytes};
use openraft::raft::{
    AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteResponse,
};

use super::*;
use crate::codec::{put_vote, put_voters, take_voters};
use crate::doubt::floor::Report;
use crate::group::read_index::Verdict;
use crate::types::{RaftLogId, TypeConfig};

const DONE: u8 = 0;
const CONFLICT: u8 = 1;
const HIGHER_VOTE: u8 = 2;
const NOT_FLUSHED: u8 = 3;

/// Encodes the response to an append. The hint of a conflict is left out: without it, the leader finds the last common
/// entry by bisection, and has one claim less to validate.
pub(crate) fn encode_append_answer(answer: &AppendResult<TypeConfig>) -> Bytes {
    let mut out = start(APPEND, 1 + VOTE_BYTES);
    match answer {
        Ok(_) => out.put_u8(DONE),
        Err(AppendError::Conflict { .. }) => out.put_u8(CONFLICT),
        Err(AppendError::HigherVote(vote)) => {
            out.put_u8(HIGHER_VOTE);
            put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

/// Decodes the response to an append that contained the entries after `prev`, up to `last`.
pub(crate) fn decode_append_answer(
    answer: Bytes,
    prev: Option<RaftLogId>,
    last: Option<RaftLogId>,
) -> Result<AppendResult<TypeConfig>, Malformed> {
    let mut input = answer_to(APPEND, answer)?;
    let answer = match (input.u8()?, prev) {
        (DONE, _) => Ok(last),
        (CONFLICT, Some(prev)) => Err(AppendError::Conflict { log_id: prev, hint: None }),
        (CONFLICT, None) => return Err(input.error("conflict before the first entry")),
        (HIGHER_VOTE, _) => Err(AppendError::HigherVote(take_vote(&mut input)?)),
        (other, _) => return Err(input.error(format!("unknown response {other}"))),
    };
    input.end()?;
    Ok(answer)
}

/// Encodes the response to a vote or pre-vote request.
pub(crate) fn encode_vote_answer(answer: &VoteResponse<TypeConfig>) -> Bytes {
    let mut out = start(VOTE, VOTE_BYTES + LOG_ID_BYTES_MAX + 1);
    put_vote(&mut out, &answer.vote);
    put_log_id(&mut out, id(answer.last_log_id.as_ref()));
    out.put_u8(u8::from(answer.vote_granted));
    out.freeze()
}

pub(crate) fn decode_vote_answer(answer: Bytes) -> Result<VoteResponse<TypeConfig>, Malformed> {
    let mut input = answer_to(VOTE, answer)?;
    let vote = take_vote(&mut input)?;
    let last = take_log_id(&mut input)?.map(raft_log_id);
    let granted = take_flag(&mut input)?;
    input.end()?;
    Ok(VoteResponse::new(vote, last, granted))
}

const UNKNOWN: u8 = 0;
const CONFIRMED: u8 = 1;
const SUPERSEDED: u8 = 2;

pub(crate) fn encode_confirm_answer(verdict: Verdict) -> Bytes {
    let mut out = start(CONFIRM, 1);
    out.put_u8(match verdict {
        Verdict::Unknown => UNKNOWN,
        Verdict::Confirmed => CONFIRMED,
        Verdict::Superseded => SUPERSEDED,
    });
    out.freeze()
}

pub(crate) fn decode_confirm_answer(answer: Bytes) -> Result<Verdict, Malformed> {
    let mut input = answer_to(CONFIRM, answer)?;
    let verdict = match input.u8()? {
        UNKNOWN => Verdict::Unknown,
        CONFIRMED => Verdict::Confirmed,
        SUPERSEDED => Verdict::Superseded,
        other => return Err(input.error(format!("unknown response {other}"))),
    };
    input.end()?;
    Ok(verdict)
}

pub(crate) fn encode_position_answer(applied: Option<LogId>) -> Bytes {
    let mut out = start(POSITION, LOG_ID_BYTES_MAX);
    put_log_id(&mut out, applied);
    out.freeze()
}

/// Returns `None` if the receiver is not confirmed as the leader with this vote.
pub(crate) fn decode_position_answer(answer: Bytes, leader: &Vote) -> Result<Option<LogId>, Malformed> {
    let mut input = answer_to(POSITION, answer)?;
    let applied = take_log_id(&mut input)?;
    if let Some(applied) = applied.filter(|applied| applied.term != leader.leader_id.term) {
        return Err(input.error(format!("{applied} can't be the position of the leader with vote {leader}")));
    }
    input.end()?;
    Ok(applied)
}

pub(crate) fn encode_transfer_answer(answer: &TransferLeaderResponse<TypeConfig>) -> Bytes {
    let mut out = start(TRANSFER_LEADER, 1 + VOTE_BYTES);
    match answer {
        Ok(()) => out.put_u8(DONE),
        Err(TransferLeaderError::VoteChanged { actual, .. }) => {
            out.put_u8(HIGHER_VOTE);
            put_vote(&mut out, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
            out.put_u8(NOT_FLUSHED);
            put_log_id(&mut out, id(actual.as_ref()));
        }
    }
    out.freeze()
}

pub(crate) fn decode_transfer_answer(
    answer: Bytes,
    request: &TransferLeaderRequest<TypeConfig>,
) -> Result<TransferLeaderResponse<TypeConfig>, Malformed> {
    let mut input = answer_to(TRANSFER_LEADER, answer)?;
    let answer = match input.u8()? {
        DONE => Ok(()),
        HIGHER_VOTE => Err(TransferLeaderError::VoteChanged {
            expected: *request.from_leader(),
            actual: take_vote(&mut input)?,
        }),
        NOT_FLUSHED => Err(TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: take_log_id(&mut input)?.map(raft_log_id),
        }),
        other => return Err(input.error(format!("unknown response {other}"))),
    };
    input.end()?;
    Ok(answer)
}

pub(crate) fn encode_snapshot_answer(answer: &SnapshotAnswer) -> Bytes {
    match answer {
        SnapshotAnswer::Accepted => {
            let mut out = start(SNAPSHOT_RECORDS, 1);
            out.put_u8(DONE);
            out.freeze()
        }
        SnapshotAnswer::Ended(vote) => {
            let mut out = start(SNAPSHOT_RECORDS, 1 + VOTE_BYTES);
            out.put_u8(HIGHER_VOTE);
            put_vote(&mut out, vote);
            out.freeze()
        }
    }
}

pub(crate) fn decode_snapshot_answer(answer: Bytes) -> Result<SnapshotAnswer, Malformed> {
    let mut input = answer_to(SNAPSHOT_RECORDS, answer)?;
    let answer = match input.u8()? {
        DONE => SnapshotAnswer::Accepted,
        HIGHER_VOTE => SnapshotAnswer::Ended(take_vote(&mut input)?),
        other => return Err(input.error(format!("unknown response {other}"))),
    };
    input.end()?;
    Ok(answer)
}

pub(crate) fn encode_report(report: &Report) -> Bytes {
    let mut out = start(REPORT, 128);
    out.put_u64_le(report.term);
    put_log_id(&mut out, report.last);
    put_voters(&mut out, &report.voters);
    out.put_u8(u8::from(report.leads));
    out.put_u8(u8::from(report.is_doubtful));
    out.put_u8(u8::from(report.is_stopped));
    out.freeze()
}

pub(crate) fn decode_report(answer: Bytes) -> Result<Report, Malformed> {
    let mut input = answer_to(REPORT, answer)?;
    let report = Report {
        term: input.u64()?,
        last: take_log_id(&mut input)?,
        voters: take_voters(&mut input)?,
        leads: take_flag(&mut input)?,
        is_doubtful: take_flag(&mut input)?,
        is_stopped: take_flag(&mut input)?,
    };
    if report.term > COUNTER_MAX {
        return Err(input.error(format!("term {} is too high", report.term)));
    }
    input.end()?;
    Ok(report)
}

fn answer_to(kind: u8, answer: Bytes) -> Result<Reader, Malformed> {
    let mut input = Reader::new("raft response", answer);
    match take_kind(&mut input)? {
        found if found == kind => Ok(input),
        found => Err(input.error(format!("response to a request of kind {found}; expected kind {kind}"))),
    }
}
