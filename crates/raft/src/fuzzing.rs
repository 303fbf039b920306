//! Fuzz targets for messages between replicas and for stored Raft data. Each decoder must return either an error or a
//! value that can be encoded and decoded again without changes.

use bytes::Bytes;
use rushkv_base::types::{LogId, ReplicaId};
use rushkv_storage::wal;

use super::codec::{
    decode_entry, decode_stored_membership, decode_vote, encode_entry, encode_stored_membership, encode_vote,
};
use super::types::raft_log_id;
use crate::network::message::{
    Request, decode_append_answer, decode_confirm_answer, decode_report, decode_snapshot_answer,
    decode_transfer_answer, decode_vote_answer, encode_append, encode_append_answer, encode_confirm,
    encode_confirm_answer, encode_position, encode_report, encode_report_request, encode_snapshot,
    encode_snapshot_answer, encode_transfer, encode_transfer_answer, encode_vote_answer, encode_vote_request,
};

const FROM: ReplicaId = ReplicaId(7);

fn encode(request: &Request) -> Bytes {
    match request {
        Request::Append(append) => encode_append(append),
        Request::Vote(vote) => encode_vote_request(vote, false),
        Request::PreVote(vote) => encode_vote_request(vote, true),
        Request::TransferLeader(transfer) => encode_transfer(transfer),
        Request::Snapshot(part) => encode_snapshot(part),
        Request::Report => encode_report_request(),
        Request::Confirm(vote) => encode_confirm(vote),
        Request::Position(vote) => encode_position(vote),
    }
}

/// Decodes the input as a request. Returns whether the input is a valid request.
pub fn message(input: &[u8]) -> bool {
    let Ok(request) = Request::decode(FROM, Bytes::copy_from_slice(input)) else { return false };
    let written = encode(&request);
    let again = Request::decode(FROM, written.clone()).expect("an encoded request is valid");
    assert_eq!(encode(&again), written);
    true
}

/// Decodes the input as a response to each kind of request. Returns whether at least one decoder accepts the input.
pub fn answer(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let prev = Some(raft_log_id(LogId { term: 1, index: 1 }));
    let transfer = Request::decode(FROM, Bytes::from_static(&TRANSFER));
    let Ok(Request::TransferLeader(transfer)) = transfer else {
        panic!("TRANSFER is not a transfer request")
    };
    let _ = decode_append_answer(bytes.clone(), None, None);
    let written = [
        decode_append_answer(bytes.clone(), prev, prev).map(|answer| encode_append_answer(&answer)),
        decode_vote_answer(bytes.clone()).map(|answer| encode_vote_answer(&answer)),
        decode_snapshot_answer(bytes.clone()).map(|answer| encode_snapshot_answer(&answer)),
        decode_transfer_answer(bytes.clone(), &transfer).map(|answer| encode_transfer_answer(&answer)),
        decode_confirm_answer(bytes.clone()).map(encode_confirm_answer),
    ];
    let read = written.iter().flatten().count();
    assert!(written.iter().flatten().all(|written| *written == bytes));
    let report = decode_report(bytes);
    if let Ok(report) = &report {
        assert_eq!(decode_report(encode_report(report)).ok().as_ref(), Some(report));
    }
    read > 0 || report.is_ok()
}

/// Decodes the input as a stored entry, as a vote and as a membership. Returns whether at least one decoder accepts the
/// input.
pub fn stored(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let vote = decode_vote(bytes.clone());
    if let Ok(vote) = &vote {
        assert_eq!(encode_vote(vote), bytes);
    }
    let id = LogId { term: 3, index: 9 };
    let entry = decode_entry(wal::Entry { id, payload: bytes.clone() });
    if let Ok(entry) = &entry {
        let written = encode_entry(entry.clone());
        assert_eq!(decode_entry(written).expect("an encoded entry is valid"), *entry);
    }
    let membership = decode_stored_membership(bytes);
    if let Ok(membership) = &membership {
        let written = encode_stored_membership(membership);
        assert_eq!(decode_stored_membership(written).expect("an encoded membership is valid"), *membership);
    }
    vote.is_ok() || entry.is_ok() || membership.is_ok()
}

/// A request from the leader of term 5 to transfer leadership to replica 9.
const TRANSFER: [u8; 28] =
    [1, 4, 5, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 1, 9, 0, 0, 0, 0, 0, 0, 0, 0];

fn vote(term: u64, committed: u8) -> Vec<u8> {
    [&term.to_le_bytes()[..], &FROM.0.to_le_bytes(), &[committed]].concat()
}

fn log_id(term: u64, index: u64) -> Vec<u8> {
    [&[1][..], &term.to_le_bytes(), &index.to_le_bytes()].concat()
}

/// Returns an encoded membership with a single configuration, which consists of replicas 7 and 9.
fn membership() -> Vec<u8> {
    let replicas = [&2u32.to_le_bytes()[..], &7u64.to_le_bytes(), &9u64.to_le_bytes()].concat();
    [&1u32.to_le_bytes()[..], &replicas, &replicas].concat()
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes()[..], bytes].concat()
}

/// Returns at least one valid request of each kind.
pub fn message_seeds() -> Vec<Vec<u8>> {
    let stamped = [&[3][..], &[5; 8], b"command"].concat();
    let request = [&[4][..], &[5; 16], b"command"].concat();
    let stamped_request = [&[5][..], &[5; 24], b"command"].concat();
    let membership_entry = [vec![2], membership()].concat();
    let payloads = [vec![0], b"\x01command".to_vec(), membership_entry, stamped, request, stamped_request];
    let entries: Vec<u8> =
        payloads.iter().flat_map(|payload| [5u64.to_le_bytes().to_vec(), sized(payload)].concat()).collect();
    let append = [vec![1, 1], vote(5, 1), log_id(4, 8), log_id(4, 8), 6u32.to_le_bytes().to_vec(), entries];
    let begin =
        [vec![1, 5], vec![3; 8], vote(5, 1), log_id(4, 8), sized(&[log_id(4, 7), membership()].concat())];
    let records = [vec![1, 6], vec![0; 16], 1u32.to_le_bytes().to_vec(), sized(b"key"), sized(b"value")];
    vec![
        append.concat(),
        [vec![1, 1], vote(5, 1), vec![0, 0], vec![0; 4]].concat(),
        [vec![1, 2], vote(5, 0), log_id(4, 8), vec![0]].concat(),
        [vec![1, 2], vote(5, 0), vec![0, 1], vote(4, 1)].concat(),
        [vec![1, 3], vote(5, 0), vec![0, 0]].concat(),
        TRANSFER.to_vec(),
        begin.concat(),
        records.concat(),
        [vec![1, 7], vec![0; 16]].concat(),
        [vec![1, 8], vote(5, 1)].concat(),
        vec![1, 9],
    ]
}

pub fn answer_seeds() -> Vec<Vec<u8>> {
    vec![
        vec![1, 1, 0],
        vec![1, 1, 1],
        [vec![1, 1, 2], vote(5, 1)].concat(),
        [vec![1, 2], vote(5, 0), log_id(4, 8), vec![1]].concat(),
        [vec![1, 4, 3], log_id(4, 8)].concat(),
        [vec![1, 6, 2], vote(5, 1)].concat(),
        vec![1, 8, 0],
        vec![1, 8, 1],
        vec![1, 8, 2],
        [vec![1, 9], vec![0; 8], log_id(4, 8), vec![0; 4], vec![1, 0, 0]].concat(),
    ]
}

pub fn stored_seeds() -> Vec<Vec<u8>> {
    let membership_entry = [vec![2], membership()].concat();
    vec![
        vote(5, 1),
        vec![0],
        b"\x01command".to_vec(),
        membership_entry,
        [log_id(4, 7), membership()].concat(),
    ]
}
