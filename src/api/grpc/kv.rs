//! The `rushkv.v1.Kv` service: reads, writes, scans and watches keys.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::TryStreamExt as _;
use prost::Message as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Streaming};

use super::RpcResult;
use super::kv_pipeline::KvCalls;
use super::pipeline::Pipeline;
use super::streaming::{Placeholder, encode, encode_watch, with_own_body};
use crate::api::Backend;
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::api::entry::{self, Api, CloseSnapshot, Count, DeleteRange, Get, GetBatch, OpenSnapshot};
use crate::api::wire;
use crate::error::{Error, Happened, Result, to_status};
use crate::limits::{CALL_DEADLINE_MAX, MESSAGE_BYTES_MAX, WATCH_DEADLINE_MAX};
use crate::proto::v1;
use crate::proto::v1::kv_server::Kv;
use crate::proto::v1::write_operation::Operation;
use crate::request::Routed;
use crate::transport::CLUSTER;
use crate::{kv, metrics};

#[derive(Debug)]
pub(in crate::api) struct Service<N> {
    api: Api<N>,
    metrics: Arc<metrics::Grpc>,
}

impl<N> Service<N> {
    pub fn new(node: Arc<N>, metrics: Arc<metrics::Grpc>) -> Service<N> {
        Service { api: Api { node }, metrics }
    }
}

/// Builds a response. Adds the leader hint, if there is one, to both successful and failed responses.
pub(super) fn respond<T>(Routed { result, leader }: Routed<T>) -> RpcResult<T> {
    let mut response = result.map(Response::new).map_err(|error| to_status(&error));
    if let Some(leader) = leader {
        leader.write(match &mut response {
            Ok(response) => response.metadata_mut(),
            Err(status) => status.metadata_mut(),
        });
    }
    response
}

impl<N: Backend> Service<N> {
    /// Executes a call with a single response. `convert` turns its message into a request.
    async fn execute<M, R: entry::Counted>(
        &self,
        request: Request<M>,
        convert: impl FnOnce(M) -> Result<R>,
    ) -> Routed<R::Response> {
        let (limit, origin) = (Clock::of(&request).unary(), Origin::of(&request).clone());
        match convert(request.into_inner()) {
            Ok(request) => self.api.execute(&origin, request, limit).await,
            Err(error) => Err(error).into(),
        }
    }

    async fn write<R: From<kv::Outcome>>(&self, request: Request<Operation>) -> RpcResult<R> {
        respond(self.execute(request, kv::Write::from_wire).await.map(R::from))
    }
}

#[tonic::async_trait]
impl<N: Backend> Kv for Service<N> {
    async fn put(&self, request: Request<v1::PutRequest>) -> RpcResult<v1::PutResponse> {
        self.write(request.map(Operation::Put)).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> RpcResult<v1::DeleteResponse> {
        self.write(request.map(Operation::Delete)).await
    }

    async fn touch(&self, request: Request<v1::TouchRequest>) -> RpcResult<v1::TouchResponse> {
        self.write(request.map(Operation::Touch)).await
    }

    async fn add(&self, request: Request<v1::AddRequest>) -> RpcResult<v1::AddResponse> {
        self.write(request.map(Operation::Add)).await
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> RpcResult<v1::GetResponse> {
        let key = request.get_ref().key.clone();
        let found = self
            .execute(request, |get| Ok(Get(get.key, wire::source(get.consistency, &get.snapshot)?)))
            .await;
        respond(found.map(|found| v1::GetResponse { record: found.map(|found| found.to_wire(key)) }))
    }

    type ScanStream = Placeholder<v1::ScanResponse>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> RpcResult<Self::ScanStream> {
        // If the client sets no timeout, use the longest one, because the duration of a scan depends on the size of its
        // range, and because the client can resume an interrupted scan. Each page also has its own deadline.
        let limit = Clock::of(&request).limit(CALL_DEADLINE_MAX, CALL_DEADLINE_MAX);
        let (origin, request) = (Origin::of(&request).clone(), request.into_inner());
        let pages = respond(self.api.execute(&origin, request, limit).await)?.into_inner();
        Ok(with_own_body(pages.map_ok(|page| encode(&[page]))))
    }

    async fn count(&self, request: Request<v1::CountRequest>) -> RpcResult<v1::CountResponse> {
        respond(self.execute(request, Count::from_wire).await)
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> RpcResult<v1::DeleteRangeResponse> {
        respond(self.execute(request, DeleteRange::from_wire).await)
    }

    async fn txn(&self, request: Request<v1::TxnRequest>) -> RpcResult<v1::TxnResponse> {
        respond(self.execute(request, kv::Txn::from_wire).await)
    }

    async fn open_snapshot(
        &self,
        request: Request<v1::OpenSnapshotRequest>,
    ) -> RpcResult<v1::OpenSnapshotResponse> {
        respond(self.execute(request, OpenSnapshot::from_wire).await)
    }

    async fn close_snapshot(
        &self,
        request: Request<v1::CloseSnapshotRequest>,
    ) -> RpcResult<v1::CloseSnapshotResponse> {
        respond(self.execute(request, CloseSnapshot::from_wire).await)
    }

    type WatchStream = Placeholder<v1::WatchResponse>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let limit = Clock::of(&request).limit(WATCH_DEADLINE_MAX, WATCH_DEADLINE_MAX);
        let origin = Origin::of(&request).clone();
        let request = wire::watch(request.into_inner()).map_err(|error| to_status(&error))?;
        let responses = respond(self.api.execute(&origin, request, limit).await)?.into_inner();
        let responses = ReceiverStream::new(responses).map(|boxed| *boxed);
        Ok(with_own_body(responses.map_ok(|(response, _grant)| encode_watch(response))))
    }

    type PipelineStream = Pipeline<v1::PipelineResponse>;

    async fn pipeline(
        &self,
        request: Request<Streaming<v1::PipelineRequest>>,
    ) -> RpcResult<Self::PipelineStream> {
        let cluster_id =
            request.metadata().get(CLUSTER).map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
        let calls = KvCalls { api: self.api.clone(), metrics: self.metrics.clone(), cluster_id };
        respond(Pipeline::new(calls, request).into())
    }

    async fn batch_write(
        &self,
        request: Request<v1::BatchWriteRequest>,
    ) -> RpcResult<v1::BatchWriteResponse> {
        let mut writes = Vec::new();
        let convert = |message| wire::batch(message).inspect(|batch| writes.clone_from(&batch.ops));
        let results = self.execute(request, convert).await;
        respond(results.map(|results| {
            let outcomes = writes.iter().zip(results).map(|(write, outcome)| write_outcome(write, outcome));
            v1::BatchWriteResponse { outcomes: outcomes.collect() }
        }))
    }

    async fn batch_get(&self, request: Request<v1::BatchGetRequest>) -> RpcResult<v1::BatchGetResponse> {
        let keys = request.get_ref().keys.clone();
        let found = self
            .execute(request, |get| Ok(GetBatch(get.keys, wire::source(get.consistency, &get.snapshot)?)))
            .await;
        respond(found.map(|found| v1::BatchGetResponse { results: fill(keys, found) }))
    }
}

pub(in crate::api) fn write_outcome(write: &kv::Write, outcome: Result<kv::Outcome>) -> v1::WriteOutcome {
    let outcome = outcome.map(|outcome| outcome.to_wire(&write.action)).unwrap_or_else(|error| {
        let happened = error.happened();
        v1::write_outcome::Outcome::Error(operation_error(error, happened))
    });
    v1::WriteOutcome { outcome: Some(outcome) }
}

/// Converts an error to its wire format. `happened` says whether the operation may have taken place. For a write, it
/// comes from the error table. For a read, it is always [`Happened::No`].
pub(super) fn operation_error(error: Error, happened: Happened) -> v1::OperationError {
    let row = error.reason.row();
    v1::OperationError {
        reason: row.name.into(),
        message: error.message,
        happened: happened.as_str().into(),
        code: row.grpc as i32,
        metadata: error.metadata.into_iter().collect(),
    }
}

/// Builds one result per key. If a record would make the message too large, its result and all following ones are
/// `not_read`.
pub(in crate::api) fn fill(
    keys: Vec<Bytes>,
    found: Vec<Result<Option<kv::Record>>>,
) -> Vec<v1::BatchGetResult> {
    use v1::batch_get_result::Result as Found;
    // Any key may end up as `not_read`, so reserve space for that result for each key: a tag, a length, a tag and a
    // bool.
    const NOT_READ_BYTES: usize = 4;
    let mut room = MESSAGE_BYTES_MAX - keys.len() * NOT_READ_BYTES;
    let mut full = false;
    let mut found = found.into_iter();
    let mut one = |key: Bytes| {
        if full {
            return Found::NotRead(true);
        }
        let result = match found.next() {
            None => Found::NotRead(true),
            Some(Ok(None)) => Found::NotFound(true),
            Some(Ok(Some(one))) => Found::Record(one.to_wire(key)),
            Some(Err(error)) => Found::Error(operation_error(error, Happened::No)),
        };
        let result = v1::BatchGetResult { result: Some(result) };
        // The result itself, and the tag and length in front of it.
        let size = result.encoded_len() + 1 + 5;
        if size > room {
            full = true;
            return Found::NotRead(true);
        }
        room -= size;
        result.result.unwrap_or(Found::NotRead(true))
    };
    keys.into_iter().map(|key| v1::BatchGetResult { result: Some(one(key)) }).collect()
}

#[cfg(test)]
mod unit {
    use super::*;
    use crate::error::Reason;

    fn found(bytes: usize) -> Result<Option<kv::Record>> {
        let value = vec![0; bytes].into();
        Ok(Some(kv::Record {
            value,
            version: 1,
            create_revision: u64::MAX,
            mod_revision: u64::MAX,
            etag: Default::default(),
            expiry: u64::MAX,
        }))
    }

    #[test]
    fn a_batch_get_stays_within_the_message_limit_and_marks_unread_keys() {
        use v1::batch_get_result::Result as Found;
        for (count, bytes) in [(4, 1024 * 1024), (4096, 4096), (4096, 740), (1, 0), (300, 10_463)] {
            let keys: Vec<Bytes> = (0..count).map(|i| format!("key{i:08}").into()).collect();
            let results = fill(keys.clone(), (0..count).map(|_| found(bytes)).collect());
            let kind = |found: &Found| match found {
                Found::Record(_) => 'r',
                Found::NotRead(true) => 'n',
                _ => '?',
            };
            let kinds: String = results.iter().map(|r| kind(r.result.as_ref().unwrap())).collect();
            let read = kinds.chars().take_while(|kind| *kind == 'r').count();
            assert_eq!(kinds, "r".repeat(read) + &"n".repeat(count - read));
            let size = v1::BatchGetResponse { results }.encoded_len();
            assert!(size <= MESSAGE_BYTES_MAX, "{count} of {bytes}: {size}");
            // Every record that fits must be included.
            assert!(
                read == count || size + bytes + 64 > MESSAGE_BYTES_MAX - 4096 * 8,
                "{count} of {bytes}: {size}"
            );
        }
    }

    #[test]
    fn keys_without_a_result_are_marked_not_read() {
        use v1::batch_get_result::Result as Found;
        let keys = ["a", "b", "c"].map(Bytes::from).to_vec();
        let found = vec![Err(Error::new(Reason::Unavailable, "no leader")), Ok(None)];
        let results: Vec<Found> = fill(keys, found).into_iter().map(|r| r.result.unwrap()).collect();
        let Found::Error(error) = &results[0] else { panic!("{results:?}") };
        assert_eq!((error.reason.as_str(), error.code), ("UNAVAILABLE", 14));
        assert_eq!(results[1..], [Found::NotFound(true), Found::NotRead(true)]);
    }
}
