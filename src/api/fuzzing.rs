//! Fuzz target for request validation. Any input must yield either a request within the limits or an error.

use bytes::Bytes;
use prost::Message;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};

use super::admission::caller::Caller;
use super::deadline::Clock;
use super::entry::page_token::Range;
use super::entry::{self, Request as _};
use super::wire;
use crate::error::{Error, Happened, Result, from_status, to_status};
use crate::kv::Write;
use crate::limits::{BATCH_OPERATIONS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::proto::v1;
use crate::proto::v1::write_operation::Operation;

fn within_limits(op: &Write) {
    assert!((1..=KEY_BYTES_MAX).contains(&op.key.len()));
    assert!(op.action.properties().value.len() <= VALUE_BYTES_MAX);
}

/// Returns the value of `result`, or `None` if it is an error. Asserts that the error is unchanged after it has been
/// converted to a gRPC status and back.
fn accepted<T>(result: Result<T>) -> Option<T> {
    result.map_err(|error: Error| assert_eq!(from_status(&to_status(&error), Happened::Unknown), error)).ok()
}

/// Decodes the input as a request. The first byte selects the type of request.
pub fn run(input: &[u8]) -> bool {
    let Some((&kind, bytes)) = input.split_first() else { return false };
    let caller = &Caller::Anyone;
    match kind % 6 {
        0 => {
            let put = v1::PutRequest::decode(bytes).ok().and_then(|put| {
                accepted(Write::from_wire(Operation::Put(put)).and_then(|write| write.check(caller)))
            });
            put.iter().for_each(|write| within_limits(&write.0));
            put.is_some()
        }
        1 => {
            let delete = v1::DeleteRequest::decode(bytes).ok().and_then(|one| {
                accepted(Write::from_wire(Operation::Delete(one)).and_then(|write| write.check(caller)))
            });
            delete.iter().for_each(|write| within_limits(&write.0));
            delete.is_some()
        }
        2 => {
            let batch = v1::BatchWriteRequest::decode(bytes)
                .ok()
                .and_then(|all| accepted(wire::batch(all).and_then(|batch| batch.check(caller))));
            assert!(batch.as_ref().is_none_or(|batch| batch.ops.len() <= BATCH_OPERATIONS_MAX));
            batch.iter().flat_map(|batch| &batch.ops).for_each(within_limits);
            batch.is_some()
        }
        3 => {
            let Ok(request_message) = v1::BatchGetRequest::decode(bytes) else { return false };
            accepted(wire::consistency(request_message.consistency));
            let keys =
                accepted(entry::check_keys(&request_message.keys, caller).map(|()| request_message.keys));
            assert!(keys.iter().flatten().all(|key| (1..=KEY_BYTES_MAX).contains(&key.len())));
            keys.is_some()
        }
        4 => {
            let Ok(request_message) = v1::ScanRequest::decode(bytes) else { return false };
            accepted(entry::scan::range(&request_message, caller))
                .is_some_and(|range| scan(&range, &request_message.page_token))
        }
        _ => {
            let Ok(value) = HeaderValue::from_bytes(bytes) else { return false };
            Clock::start(&HeaderMap::from_iter([(HeaderName::from_static("grpc-timeout"), value)])).unary();
            true
        }
    }
}

/// Checks that every accepted page token resumes within the range, and that the range accepts the tokens that it
/// creates.
fn scan(range: &Range, token: &Bytes) -> bool {
    let resumed = accepted(range.resume(token));
    if let Some(rest) = &resumed {
        assert!(token.is_empty() || *rest == range.after(&token.slice(9..)));
    }
    if let Some(start) = range.start.clone().filter(|start| !start.is_empty() && !range.is_empty()) {
        let rest = accepted(range.resume(&range.token(&start))).expect("the range accepts its own token");
        assert_eq!(rest, range.after(&start));
    }
    resumed.is_some()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let key = Bytes::from_static(b"key");
    let precondition = |condition| Some(v1::Precondition { condition: Some(condition) });
    use v1::precondition::Condition::{Absent, CreateRevision, Version};
    let put = v1::PutRequest {
        key: key.clone(),
        value: "v".into(),
        precondition: precondition(Version(3)),
        ttl_ms: 1000,
        ..Default::default()
    };
    let touch = v1::TouchRequest { key: key.clone(), ttl_ms: 1000, ..Default::default() };
    let add = v1::AddRequest {
        key: key.clone(),
        delta: -1,
        precondition: precondition(CreateRevision(5)),
        ..Default::default()
    };
    let delete =
        v1::DeleteRequest { key: key.clone(), precondition: precondition(Version(4)), ..Default::default() };
    let absent = v1::PutRequest { precondition: precondition(Absent(true)), ..put.clone() };
    let operation = |operation| v1::WriteOperation { operation: Some(operation) };
    let operations = vec![
        operation(Operation::Put(put.clone())),
        operation(Operation::Delete(delete.clone())),
        operation(Operation::Touch(touch)),
        operation(Operation::Add(add)),
    ];
    let whole = Range { start: Some(key.clone()), ..Range::default() };
    let scan = v1::ScanRequest { start: key.clone(), page_token: whole.token(&key), ..Default::default() };
    let prefix = v1::ScanRequest { prefix: key.clone(), limit: 3, reverse: true, ..Default::default() };
    let with = |kind: u8, message: Vec<u8>| [vec![kind], message].concat();
    vec![
        with(0, put.encode_to_vec()),
        with(0, absent.encode_to_vec()),
        with(1, delete.encode_to_vec()),
        with(2, v1::BatchWriteRequest { operations, ..Default::default() }.encode_to_vec()),
        with(
            3,
            v1::BatchGetRequest { keys: vec![key], consistency: 1, ..Default::default() }.encode_to_vec(),
        ),
        with(4, scan.encode_to_vec()),
        with(4, prefix.encode_to_vec()),
        with(5, b"250m".to_vec()),
    ]
}
