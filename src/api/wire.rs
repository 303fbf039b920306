//! Converts protobuf messages to requests, for gRPC and HTTP. The entry point then checks limits and rights.

use std::collections::BTreeSet;
use std::mem::take;

use bytes::Bytes;
use rushkv_protocol::WatchOptions;

use crate::error::{Error, Reason, Result};
use crate::kv::{Keys, Write};
use crate::limits::{KEY_BYTES_MAX, PARTITIONS_MAX, check_batch, check_key, check_size};
use crate::meta::Generations;
use crate::proto::v1;
use crate::request::{Attempt, Consistency, ScanQuery, WriteBatch};
use crate::types::PartitionId;

pub(in crate::api) fn invalid(message: impl Into<String>) -> Error {
    Error::new(Reason::InvalidArgument, message)
}

/// Checks a key that the caller wants to locate. Every user may locate every key.
pub(in crate::api) fn key_to_locate(key: Bytes) -> Result<Bytes> {
    check_key(&key)?;
    Ok(key)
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
    let keys = match Keys::from_wire(prefix, start, end)? {
        range if key.is_empty() => range,
        range if range == Keys::default() => check_key(&key).map(|()| Keys::one(key))?,
        _ => return Err(invalid("a watch takes either a key, or a prefix, or start and end")),
    };
    Ok((keys, WatchOptions { position, changes_only, keys_only, touches }))
}

/// Validates and converts another node's request for a part of a scan. The result contains each partition once, in
/// order. A bound may be the successor of a key, and thus one byte longer than the longest key.
pub(in crate::api) fn partial_scan(
    request: v1::ReadRangeRequest,
    consistency: Consistency,
) -> Result<(Generations, ScanQuery)> {
    check_size("the scan has", request.partitions.len(), PARTITIONS_MAX as usize, "partitions")?;
    for (subject, bound) in [("start is", &request.start), ("end is", &request.end)] {
        check_size(subject, bound.as_ref().map_or(0, Bytes::len), KEY_BYTES_MAX + 1, "bytes")?;
    }
    let partitions = request.partitions.into_iter().map(|(id, generation)| (PartitionId(id), generation));
    let query = ScanQuery {
        start: request.start,
        end: request.end,
        reverse: request.reverse,
        limit: request.limit as usize,
        keys_only: request.keys_only,
        consistency,
        skip: BTreeSet::new(),
    };
    Ok((partitions.collect(), query))
}
