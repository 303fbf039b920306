//! Encodes the responses and the errors of requests between nodes.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;

use crate::codec::{decode, encode};
use crate::error::{Error, Happened, Reason, Refusal, Result};
use crate::kv::Record;
use crate::proto::v1;
use crate::proto::v1::peer_reply::Outcome;
use crate::replicas::snapshots::PinnedRecord;
use crate::types::PartitionId;
use crate::waits::{Wait, Waits};

/// What a handler returns. Each [`Request`](super::Request) names one such type.
pub trait Response: Sized {
    /// # Errors
    /// Returns an error that is part of the response, but has no encoding there.
    fn into_wire(self) -> Result<Bytes>;

    fn from_wire(bytes: Bytes) -> Option<Self>;

    /// Returns the size of the values that the receiver has to reserve, as a local handler does while it reads them.
    fn value_bytes(&self) -> Option<usize> {
        None
    }
}

macro_rules! responses {
    ($encode:expr, $decode:expr; $($type:ty),*) => {$(
        impl Response for $type {
            fn into_wire(self) -> Result<Bytes> {
                Ok($encode(&self).into())
            }

            fn from_wire(bytes: Bytes) -> Option<Self> {
                $decode(bytes).ok()
            }
        }
    )*};
}
pub(super) use responses;

impl Response for Vec<PinnedRecord> {
    fn into_wire(self) -> Result<Bytes> {
        Ok(encode(&self))
    }

    fn from_wire(bytes: Bytes) -> Option<Self> {
        decode("response", &bytes).ok()
    }

    fn value_bytes(&self) -> Option<usize> {
        Some(self.iter().flatten().flatten().map(|record| record.value.len()).sum())
    }
}

/// The result for each key of a read. Between nodes, one error fails them all.
pub type KeyResults = Vec<Result<Option<Record>>>;

impl Response for KeyResults {
    fn into_wire(self) -> Result<Bytes> {
        Ok(encode(&self.into_iter().collect::<Result<Vec<_>>>()?))
    }

    fn from_wire(bytes: Bytes) -> Option<KeyResults> {
        Some(decode::<Vec<_>>("response", &bytes).ok()?.into_iter().map(Ok).collect())
    }

    fn value_bytes(&self) -> Option<usize> {
        Some(self.iter().flatten().flatten().map(|record| record.value.len()).sum())
    }
}

#[derive(BorshSerialize, BorshDeserialize)]
struct WireError {
    reason: String,
    message: String,
    metadata: BTreeMap<String, String>,
    refusal: Option<Refusal>,
    partition: Option<PartitionId>,
}

/// Returns an error that every member of a cluster with this version can decode, and that says the same about a write.
pub fn for_version(mut error: Error, version: u32) -> Error {
    error.refusal = error.refusal.filter(|refusal| refusal.needed_version() <= version);
    if error.reason.needed_version() > version {
        let row = error.reason.row();
        error.reason = match row.happened {
            Happened::Unknown => Reason::OutcomeUnknown,
            Happened::No if row.grpc == tonic::Code::Unavailable => Reason::Unavailable,
            Happened::No => Reason::ClusterRefused,
        };
    }
    error
}

/// Returns the reply with an encoded response, or with an error.
pub fn to_reply(id: u64, result: Result<Bytes>) -> v1::PeerReply {
    let outcome = match result {
        Ok(response) => Outcome::Response(response),
        Err(Error { reason, message, metadata, refusal, partition, .. }) => {
            let reason = reason.row().name.into();
            Outcome::Error(encode(&WireError { reason, message, metadata, refusal, partition }))
        }
    };
    v1::PeerReply { id, outcome: Some(outcome), ..v1::PeerReply::default() }
}

/// Adds where the time of the request went.
pub fn with_waits(reply: v1::PeerReply, waits: &Waits) -> v1::PeerReply {
    let [lock_ms, disk_ms, replication_ms] = Wait::ALL.map(|wait| waits.get(wait));
    v1::PeerReply { lock_ms, disk_ms, replication_ms, ..reply }
}

/// # Errors
/// Returns the error in the reply. If the reply is malformed, a write may have taken effect.
pub fn from_reply<T: Response>(reply: v1::PeerReply) -> Result<T> {
    match reply.outcome {
        Some(Outcome::Response(response)) => expected(T::from_wire(response)),
        Some(Outcome::Error(error)) => Err(expected(decode_error(&error))?),
        Some(Outcome::Closed(_)) | None => expected(None),
    }
}

/// Returns a response, or an error if it was not of the type that its request names.
pub fn expected<T>(response: Option<T>) -> Result<T> {
    response.ok_or_else(|| Error::new(Reason::Internal, "the response does not match the request"))
}

fn decode_error(bytes: &[u8]) -> Option<Error> {
    let wire: WireError = decode("error", bytes).ok()?;
    let mut error = Error::new(Reason::from_name(&wire.reason).unwrap_or(Reason::Internal), wire.message);
    error.metadata = wire.metadata;
    error.refusal = wire.refusal;
    error.partition = wire.partition;
    Some(error)
}
