//! Sends calls through a [pipeline](rushkv_protocol::pipeline). Defines which calls support this, and converts their responses.

use std::sync::Arc;
use std::time::Duration;

use rushkv_protocol::error::{Error, Reason, Result, from_operation};
use rushkv_protocol::pipeline::PendingCall;
use rushkv_protocol::proto::v1;
use rushkv_protocol::proto::v1::pipeline_request::Call;
use rushkv_protocol::proto::v1::pipeline_response::Outcome;
use rushkv_protocol::rpc::{Failed, Leader};
use rushkv_protocol::types::{Epoch, PartitionId};
use rushkv_protocol::write::{Attempt, Write};
use tokio::time::Instant;
use tonic::Response;
use tonic::metadata::MetadataMap;

use super::{Caller, Kind, update_health, with_endpoint};
use crate::endpoints::Endpoint;

/// A transaction with more tags may be slow.
const FEW_TAGS_MAX: usize = 16;

impl Caller<'_> {
    /// Makes one attempt at a read through a pipeline. Returns `None` if there is none, or after any failure.
    pub(crate) async fn try_pipelined<M: Pipelined>(
        self,
        endpoint: &Arc<Endpoint>,
        message: &M,
        deadline: Instant,
    ) -> Option<M::Output> {
        let codec = Codec { bytes: M::bytes, call: M::call, answer: M::answer };
        let codec = self.inner.settings.pipelined.then_some(codec)?;
        let call = codec.start(endpoint, message, deadline.saturating_duration_since(Instant::now()))?;
        let _in_flight = endpoint.load.add();
        Some(self.await_pipelined(Kind::Read, endpoint, call, deadline).await?.ok()?.into_inner())
    }

    /// Waits for the response to a call that was sent through a pipeline. Returns the same result as
    /// [`Caller::attempt`], or `None` if the server ended the pipeline before it read the call. In that case, the call
    /// needs a stream of its own.
    pub(super) async fn await_pipelined<R>(
        self,
        kind: Kind,
        endpoint: &Arc<Endpoint>,
        call: PipelinedCall<R>,
        deadline: Instant,
    ) -> Option<Result<Response<R>, Failed>> {
        let started = Instant::now();
        let PipelinedCall { pending, decode } = call;
        endpoint.health.note_request();
        let result = match pending.response(kind, self.send_timeout(), deadline).await? {
            Ok(answer) => match convert_response(answer, decode) {
                (Ok(message), metadata) => {
                    Ok(Response::from_parts(metadata, message, tonic::Extensions::default()))
                }
                (Err(error), metadata) => Err(Failed { error, responded: true, was_sent: true, metadata }),
            },
            Err(failed) => Err(failed),
        };
        update_health(endpoint, started, &result);
        Some(result.map_err(|failed| Failed { error: with_endpoint(endpoint, failed.error), ..failed }))
    }
}

/// A call that was sent through a pipeline.
pub(super) struct PipelinedCall<R> {
    pending: PendingCall,
    /// Converts the outcome to the response. Returns `None` if the outcome belongs to a different kind of call.
    decode: fn(Outcome) -> Option<R>,
}

/// A request that can be sent through a pipeline.
pub(crate) trait Pipelined: Clone {
    type Output;

    /// Returns the approximate size of the request in bytes.
    fn bytes(&self) -> usize;
    fn call(&self) -> Call;
    /// Returns whether a healthy node may need seconds for it, so that a shorter attempt would never succeed.
    fn is_slow(&self) -> bool {
        false
    }
    /// Converts the outcome to the response. Returns `None` if the outcome belongs to a different kind of call.
    fn answer(outcome: Outcome) -> Option<Self::Output>;
}

/// The methods of [`Pipelined`] as function pointers. Calls that can't be pipelined pass `None` instead, so their
/// requests don't have to implement the trait.
pub(super) struct Codec<M, R> {
    pub(super) bytes: fn(&M) -> usize,
    pub(super) call: fn(&M) -> Call,
    pub(super) answer: fn(Outcome) -> Option<R>,
}

impl<M, R> Clone for Codec<M, R> {
    fn clone(&self) -> Codec<M, R> {
        *self
    }
}

impl<M, R> Copy for Codec<M, R> {}

impl<M, R> Codec<M, R> {
    /// Sends a request through one of the endpoint's pipelines. Returns `None` if the request needs a stream of its
    /// own.
    pub(super) fn start(self, endpoint: &Endpoint, message: &M, left: Duration) -> Option<PipelinedCall<R>> {
        let pending = endpoint.start_pipelined(|| (self.call)(message), (self.bytes)(message), left)?;
        Some(PipelinedCall { pending, decode: self.answer })
    }
}

impl Pipelined for (Write, Attempt) {
    type Output = v1::write_outcome::Outcome;

    fn bytes(&self) -> usize {
        self.0.bytes()
    }

    fn call(&self) -> Call {
        self.0.to_wire(Some(self.1)).into()
    }

    fn answer(outcome: Outcome) -> Option<Self::Output> {
        outcome.of_write()
    }
}

impl Pipelined for (crate::Txn, Attempt) {
    type Output = v1::TxnResponse;

    fn bytes(&self) -> usize {
        self.0.bytes()
    }

    fn call(&self) -> Call {
        Call::Txn(self.0.to_wire(Some(self.1)))
    }

    /// Under contention, a transaction locks its partitions one after the other.
    fn is_slow(&self) -> bool {
        self.0.accesses().count() > FEW_TAGS_MAX && self.0.tags().len() > FEW_TAGS_MAX
    }

    fn answer(outcome: Outcome) -> Option<v1::TxnResponse> {
        if let Outcome::Txn(answer) = outcome { Some(answer) } else { None }
    }
}

impl Pipelined for v1::GetRequest {
    type Output = v1::GetResponse;

    fn bytes(&self) -> usize {
        self.key.len()
    }

    fn call(&self) -> Call {
        Call::Get(self.clone())
    }

    fn answer(outcome: Outcome) -> Option<v1::GetResponse> {
        if let Outcome::Get(answer) = outcome { Some(answer) } else { None }
    }
}

impl Pipelined for v1::ScanRequest {
    type Output = v1::ScanResponse;

    fn bytes(&self) -> usize {
        self.start.len() + self.end.len()
    }

    fn call(&self) -> Call {
        Call::Scan(Box::new(self.clone()))
    }

    fn answer(outcome: Outcome) -> Option<v1::ScanResponse> {
        if let Outcome::Scan(answer) = outcome { Some(answer) } else { None }
    }
}

/// Converts a response from a pipeline. The leader hint becomes metadata, as in responses to individual calls.
fn convert_response<R>(
    answer: v1::PipelineResponse,
    decode: fn(Outcome) -> Option<R>,
) -> (Result<R>, MetadataMap) {
    let mut metadata = MetadataMap::new();
    if let Some(v1::LeaderHint { address, partition, epoch, cluster_id }) = answer.leader {
        let (epoch, partition) = (Epoch(epoch), PartitionId(partition));
        Leader { cluster_id, epoch, partition, address }.write(&mut metadata);
    }
    let result = match answer.outcome {
        Some(Outcome::Error(error)) => Err(from_operation(error)),
        outcome => outcome.and_then(decode).ok_or_else(mismatched),
    };
    (result, metadata)
}

/// Returns the error for a response that does not belong to its call. Its reason also means that the outcome of a write is
/// unknown.
pub(crate) fn mismatched() -> Error {
    Error::new(Reason::Internal, "invalid response: the outcome is missing or belongs to another call")
}
