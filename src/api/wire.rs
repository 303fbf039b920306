//! Converts protobuf messages to requests, for gRPC and HTTP. The entry point then checks limits and rights.

use std::mem::take;

use bytes::Bytes;
use rushkv_protocol::WatchOptions;

use crate::error::{Error, Reason, Result};
use crate::kv::{Keys, Write};
use crate::limits::{check_batch, check_key};
use crate::proto::v1;
use crate::request::{Attempt, Consistency, Source, WriteBatch};

pub(in crate::api) fn invalid(message: impl Into<String>) -> Error {
    Error::new(Reason::InvalidArgument, message)
}

/// Checks a key that the caller wants to locate. Every user may locate every key.
pub(in crate::api) fn key_to_locate(key: Bytes) -> Result<Bytes> {
    check_key(&key)?;
    Ok(key)
}

/// Converts the two fields that say which state a read sees.
pub(in crate::api) fn source(number: i32, snapshot: &str) -> Result<Source> {
    match consistency(number)? {
        consistency if snapshot.is_empty() => Ok(Source::Current(consistency)),
        Consistency::Linearizable => snapshot.parse().map(Source::Snapshot),
        Consistency::Stale => Err(invalid("a read from a snapshot can't be stale; omit its consistency")),
    }
}

/// Converts a consistency level from the wire format. Returns an error for an unknown level, which a newer client may
/// send.
pub(in crate::api) fn consistency(number: i32) -> Result<Consistency> {
    match v1::Consistency::try_from(number) {
        Ok(v1::Consistency::Linearizable) => Ok(Consistency::Linearizable),
        Ok(v1::Consistency::Stale) => Ok(Consistency::Stale),
        Err(_) => Err(invalid(format!("this version does not support consistency {number}"))),
    }
}

/// Converts all operations, or returns the first error, because a batch with an invalid operation is rejected as a
/// whole.
pub(in crate::api) fn batch(mut request: v1::BatchWriteRequest) -> Result<WriteBatch> {
    // Only the operations count towards the size of the batch.
    let (id, known_revisions) = (take(&mut request.request_id), take(&mut request.known_revisions));
    check_batch(request.operations.len(), prost::Message::encoded_len(&request))?;
    let convert = |operation: v1::WriteOperation| {
        let operation =
            operation.operation.ok_or_else(|| invalid("expected a put, a delete, a touch or an add"))?;
        match Write::from_wire(operation)? {
            (write, None) => Ok(write),
            (_, Some(_)) => Err(invalid("only the whole batch can have a request id")),
        }
    };
    let attempts = match Attempt::from_wire(&id, u64::from(!known_revisions.is_empty()))? {
        None => Vec::new(),
        Some(Attempt { id, .. }) if known_revisions.len() == request.operations.len() => {
            known_revisions.into_iter().map(|known_revision| Attempt { id, known_revision }).collect()
        }
        Some(_) => {
            return Err(invalid("a batch with a request id needs a known revision for each operation"));
        }
    };
    let numbered = request.operations.into_iter().enumerate();
    let ops = numbered
        .map(|(index, operation)| convert(operation).map_err(|error| error.in_batch("operation", index)));
    Ok(WriteBatch { ops: ops.collect::<Result<_>>()?, attempts })
}

pub(in crate::api) fn watch(request: v1::WatchRequest) -> Result<(Keys, WatchOptions)> {
    let v1::WatchRequest { key, prefix, start, end, position, changes_only, keys_only, touches } = request;
    let keys = Keys::from_range(v1::KeyRange { key, prefix, start, end })?;
    Ok((keys, WatchOptions { position, changes_only, keys_only, touches }))
}
