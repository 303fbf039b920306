//! The `rushkv.v1.Kv` service: reads, writes and scans keys.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::page::Range;
use super::pipeline::Pipeline;
use super::request;
use crate::access::Action;
use crate::error::{Error, Happened, Reason, Result, excerpt, to_status};
use crate::kv;
use crate::limits::{
    CALL_DEADLINE_DEFAULT, CALL_DEADLINE_MAX, MESSAGE_BYTES_MAX, OPERATION_BYTES, SCAN_MESSAGE_RECORDS,
};
use crate::metrics;
use crate::node::{Consistency, Routed, RoutedBatch, ScanQuery, on_behalf_of};
use crate::proto::v1;
use crate::proto::v1::kv_server::Kv;
use crate::proto::v1::write_operation::Operation;
use crate::service::Backend;
use crate::service::admission::caller::{Caller, Origin};
use crate::service::admission::fair_share::{Grant, Resource, Share};
use crate::service::server::deadline::Clock;
use crate::transport::REQUESTED_CLUSTER;
use crate::types::PartitionId;

/// Number of pages that a scan reads ahead, so that the next page is read while the current one is sent to the client.
const SCAN_PAGES_AHEAD: usize = 1;

#[derive(Debug)]
pub(in crate::service) struct Service<N> {
    node: Arc<N>,
    metrics: Arc<metrics::Grpc>,
}

/// Returns an error if the call is addressed to another cluster.
pub(in crate::service) fn check_cluster(node: &impl Backend, cluster: Option<&str>) -> Result<()> {
    let Some(cluster) = cluster.filter(|id| !node.belongs_to_cluster(id)) else { return Ok(()) };
    let message = "the call is addressed to a cluster that this node does not belong to";
    Err(Error::new(Reason::Unavailable, message).with(REQUESTED_CLUSTER, excerpt(cluster)))
}

impl<N> Service<N> {
    pub fn new(node: Arc<N>, metrics: Arc<metrics::Grpc>) -> Service<N> {
        Service { node, metrics }
    }
}

/// Counts the memory that the operations or keys of a batch need once they are decoded.
fn count_items<T>(request: &Request<T>, items: usize) -> Result<()> {
    Origin::of(request).grants.bytes.try_add(items * OPERATION_BYTES)
}

type RpcResult<T> = std::result::Result<Response<T>, Status>;

fn respond<T>(result: Result<T>) -> RpcResult<T> {
    result.map(Response::new).map_err(|error| to_status(&error))
}

/// Builds the response to a routed call. Adds the leader hint, if there is one, to both successful and failed
/// responses.
fn respond_with_leader<T, R>(done: Result<Routed<T>>, outcome: impl FnOnce(T) -> Result<R>) -> RpcResult<R> {
    let (result, leader) = match done {
        Ok(Routed { result, leader }) => (result.and_then(outcome), leader),
        Err(error) => (Err(error), None),
    };
    let mut response = respond(result);
    if let Some(leader) = leader {
        leader.write(match &mut response {
            Ok(response) => response.metadata_mut(),
            Err(status) => status.metadata_mut(),
        });
    }
    response
}

impl<N: Backend> Service<N> {
    async fn write<R>(&self, request: Request<Operation>, response: fn(kv::Outcome) -> R) -> RpcResult<R> {
        let (limit, caller) = (Clock::of(&request).unary(), Caller::of(&request));
        let written = async {
            let (write, attempt) = request::write(request.into_inner(), &caller)?;
            limit.write(async { Ok(self.node.write(write, attempt, limit.node).await) }).await
        };
        respond_with_leader(written.await, |outcome| Ok(response(outcome)))
    }
}

#[tonic::async_trait]
impl<N: Backend> Kv for Service<N> {
    async fn put(&self, request: Request<v1::PutRequest>) -> RpcResult<v1::PutResponse> {
        let response = |it: kv::Outcome| v1::PutResponse { version: it.version, revision: it.revision };
        self.write(request.map(Operation::Put), response).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> RpcResult<v1::DeleteResponse> {
        let response = |it: kv::Outcome| v1::DeleteResponse { existed: it.existed, revision: it.revision };
        self.write(request.map(Operation::Delete), response).await
    }

    async fn touch(&self, request: Request<v1::TouchRequest>) -> RpcResult<v1::TouchResponse> {
        let response = |it: kv::Outcome| v1::TouchResponse { existed: it.existed, revision: it.revision };
        self.write(request.map(Operation::Touch), response).await
    }

    async fn add(&self, request: Request<v1::AddRequest>) -> RpcResult<v1::AddResponse> {
        let response = |it: kv::Outcome| v1::AddResponse {
            value: it.sum.unwrap_or(0),
            version: it.version,
            revision: it.revision,
        };
        self.write(request.map(Operation::Add), response).await
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> RpcResult<v1::GetResponse> {
        let (limit, caller) = (Clock::of(&request).unary(), Caller::of(&request));
        let share = Origin::of(&request).share.clone();
        let request = request.into_inner();
        let read = async {
            let key = request::key(request.key.clone(), Action::Read, &caller)?;
            let consistency = request::consistency(request.consistency)?;
            limit.read(async { Ok(self.node.get(key, consistency, limit.node).await) }).await
        };
        respond_with_leader(read.await, |found| {
            // Don't copy a value that would be refused.
            share.check_room(Resource::Responses, found.as_ref().map_or(0, |found| found.value.len()))?;
            Ok(v1::GetResponse { record: found.map(|found| found.to_wire(request.key)) })
        })
    }

    type ScanStream = ScanStream;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> RpcResult<ScanStream> {
        // If the client sets no timeout, use the longest one, because the duration of a scan depends on the size of its
        // range, and because the client can resume an interrupted scan. Each page also has its own deadline.
        let deadline = Clock::of(&request).limit(CALL_DEADLINE_MAX, CALL_DEADLINE_MAX).node;
        let Origin { share, caller, .. } = Origin::of(&request).clone();
        let request = request.into_inner();
        let scan = || {
            let range = request::range(&request, &caller)?;
            Ok(Scan {
                consistency: request::consistency(request.consistency)?,
                keys_only: request.keys_only,
                skip: request::skipped_partitions(&request)?,
                remaining: if request.limit == 0 { u64::MAX } else { request.limit },
                rest: range.resume(&request.page_token)?,
                range,
                deadline,
                page_timeout: match request.message_timeout_ms {
                    0 => CALL_DEADLINE_DEFAULT,
                    timeout => Duration::from_millis(timeout.into()),
                },
                share: share.clone(),
            })
        };
        let scan: Scan = scan().map_err(|error| to_status(&error))?;
        let (pages, stream) = mpsc::channel(SCAN_PAGES_AHEAD);
        let node = self.node.clone();
        // The task ends at the end of the range, at the deadline, or when the stream is dropped.
        tokio::spawn(on_behalf_of(caller.login().cloned(), scan.run(node, pages)));
        Ok(Response::new(ScanStream { pages: stream, ended: false }))
    }

    type PipelineStream = Pipeline;

    async fn pipeline(&self, request: Request<Streaming<v1::PipelineRequest>>) -> RpcResult<Pipeline> {
        respond(Pipeline::new(self.node.clone(), self.metrics.clone(), request))
    }

    async fn batch_write(
        &self,
        request: Request<v1::BatchWriteRequest>,
    ) -> RpcResult<v1::BatchWriteResponse> {
        let (limit, caller) = (Clock::of(&request).unary(), Caller::of(&request));
        let written = async {
            count_items(&request, request.get_ref().operations.len())?;
            let batch = request::batch(request.into_inner(), &caller)?;
            let ops = batch.ops.clone();
            if ops.is_empty() {
                return Ok(Routed { result: Ok(v1::BatchWriteResponse::default()), leader: None });
            }
            let write = async { Ok(self.node.write_batch(batch, limit.node).await) };
            let RoutedBatch { results, leader } = limit.write(write).await?;
            if results.len() != ops.len() {
                let message =
                    format!("the node returned {} outcomes for {} operations", results.len(), ops.len());
                return Err(Error::new(Reason::Internal, message));
            }
            let outcomes = ops.iter().zip(results).map(|(op, outcome)| write_outcome(op, outcome)).collect();
            Ok(Routed { result: Ok(v1::BatchWriteResponse { outcomes }), leader })
        };
        respond_with_leader(written.await, Ok)
    }

    async fn batch_get(&self, request: Request<v1::BatchGetRequest>) -> RpcResult<v1::BatchGetResponse> {
        let (limit, caller) = (Clock::of(&request).unary(), Caller::of(&request));
        let read = async {
            count_items(&request, request.get_ref().keys.len())?;
            let (origin, request) = (Origin::of(&request).clone(), request.into_inner());
            let consistency = request::consistency(request.consistency)?;
            let keys = request::batch_keys(request.keys, &caller)?;
            if keys.is_empty() {
                return Ok(Routed { result: Ok(v1::BatchGetResponse::default()), leader: None });
            }
            let read = async { Ok(self.node.get_batch(keys.clone(), consistency, limit.node).await) };
            let RoutedBatch { results, leader } = limit.read(origin.count_records(read)).await?;
            Ok(Routed { result: Ok(v1::BatchGetResponse { results: fill(keys, results) }), leader })
        };
        respond_with_leader(read.await, Ok)
    }
}

fn write_outcome(write: &kv::Write, outcome: Result<kv::Outcome>) -> v1::WriteOutcome {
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
fn fill(keys: Vec<Bytes>, found: Vec<Result<Option<kv::Record>>>) -> Vec<v1::BatchGetResult> {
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

/// An in-flight scan.
struct Scan {
    /// The requested range. Page tokens are only valid for this range.
    range: Range,
    /// The part of the range that has not been read yet.
    rest: Range,
    remaining: u64,
    keys_only: bool,
    skip: BTreeSet<PartitionId>,
    consistency: Consistency,
    deadline: Instant,
    /// How long the node may take to read a page.
    page_timeout: Duration,
    share: Arc<Share>,
}

/// A page that is waiting to be sent to the client.
#[derive(Debug)]
struct BufferedPage {
    message: v1::ScanResponse,
    last: bool,
    /// Accounts for the message's memory until the response body takes over.
    _grant: Grant,
}

type Page = std::result::Result<BufferedPage, Status>;

impl Scan {
    async fn run<N: Backend>(mut self, node: Arc<N>, pages: mpsc::Sender<Page>) {
        loop {
            let page = tokio::select! {
                page = self.next(&*node) => page,
                () = pages.closed() => return,
            };
            let page = page.map_err(|error| to_status(&error));
            let last = !matches!(page, Ok(BufferedPage { last: false, .. }));
            // If the client has not read its pages by the deadline, the channel closes early. The stream then reports
            // an error.
            match tokio::time::timeout_at(self.deadline, pages.send(page)).await {
                Ok(Ok(())) if !last => {}
                _ => return,
            }
        }
    }

    async fn next<N: Backend>(&mut self, node: &N) -> Result<BufferedPage> {
        if self.rest.is_empty() {
            return self.buffer(v1::ScanResponse::default(), true);
        }
        self.share.check_room(Resource::Responses, MESSAGE_BYTES_MAX)?;
        let limit = usize::try_from(self.remaining).unwrap_or(usize::MAX).min(SCAN_MESSAGE_RECORDS);
        let query = ScanQuery {
            start: self.rest.start.clone(),
            end: self.rest.end.clone(),
            reverse: self.rest.reverse,
            limit,
            keys_only: self.keys_only,
            consistency: self.consistency,
            skip: self.skip.clone(),
        };
        let deadline = self.deadline.min(Instant::now() + self.page_timeout);
        // The node should return by its deadline. The timeout is a safeguard and expires one second later.
        let page = tokio::time::timeout_at(deadline + Duration::from_secs(1), node.scan(query, deadline))
            .await
            .unwrap_or_else(|_| Err(scan_deadline_exceeded()))?;

        self.remaining = self.remaining.saturating_sub(page.records.len() as u64);
        let mut page_token = Bytes::new();
        if page.more {
            let Some((key, _)) = page.records.last() else {
                return Err(Error::new(
                    Reason::Internal,
                    "the node returned an empty scan page, but reported more records",
                ));
            };
            page_token = self.range.token(key);
            self.rest = self.rest.after(key);
        }
        let last = !page.more || self.remaining == 0;
        let records = page.records.into_iter().map(|(key, found)| {
            let mut record = found.to_wire(key);
            if self.keys_only {
                record.value = Bytes::new();
            }
            record
        });
        let message = v1::ScanResponse { records: records.collect(), page_token };
        self.buffer(message, last)
    }

    fn buffer(&self, message: v1::ScanResponse, last: bool) -> Result<BufferedPage> {
        let bytes = message.encoded_len() + message.records.len() * size_of::<v1::Record>();
        Ok(BufferedPage { _grant: self.share.reserve(Resource::Responses, bytes)?, message, last })
    }
}

fn scan_deadline_exceeded() -> Error {
    Error::new(
        Reason::DeadlineExceeded,
        "the deadline passed before the scan finished; resume from the last page_token",
    )
}

/// The response stream of a scan. It ends without an error only after the last message, so that a client can't mistake
/// an interrupted scan for a complete one.
#[derive(Debug)]
pub(in crate::service) struct ScanStream {
    pages: mpsc::Receiver<Page>,
    ended: bool,
}

impl tokio_stream::Stream for ScanStream {
    type Item = std::result::Result<v1::ScanResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        self.pages.poll_recv(cx).map(|page| {
            let page = page.unwrap_or_else(|| Err(to_status(&scan_deadline_exceeded())));
            self.ended = !matches!(page, Ok(BufferedPage { last: false, .. }));
            Some(page.map(|page| page.message))
        })
    }
}

#[cfg(test)]
mod unit {
    use super::*;

    fn found(bytes: usize) -> Result<Option<kv::Record>> {
        let value = vec![0; bytes].into();
        Ok(Some(kv::Record {
            value,
            version: 1,
            create_revision: u64::MAX,
            mod_revision: u64::MAX,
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
