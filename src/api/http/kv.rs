//! The routes that read and write keys. Each one converts its request for the entry point, which checks limits and rights.

use std::sync::Arc;

use axum::http::{HeaderValue, Method as Verb, StatusCode};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::etags::{self, Verdict};
use super::reply::{self, Reply};
use super::request::HttpCall;
use super::retries::Retries;
use super::{problem, watch};
use crate::api::Backend;
use crate::api::entry::{Api, CloseSnapshot, Count, DeleteRange, FirstPage, Get, GetBatch, OpenSnapshot};
use crate::api::grpc::kv::{fill, write_outcome};
use crate::api::wire::{self, invalid};
use crate::error::{Error, Reason, Result, excerpt, from_operation};
use crate::kv::{Record, Txn, Write};
use crate::limits::SCAN_MESSAGE_RECORDS;
use crate::proto::v1;
use crate::proto::v1::write_operation::Operation;
use crate::proto::v1::write_outcome::Outcome;

/// Each route with its method of `rushkv.v1.Kv`. The OpenAPI file is generated from this table.
///
/// Clients and proxies rewrite paths that contain `..` or `//`, but leave parameters alone. So each operation on one key has
/// a route that takes the key as a parameter, and a shorter one for keys that people type.
pub const ROUTES: [(Verb, &str, &str); 20] = [
    (Verb::GET, "/v1/value", "Get"),
    (Verb::PUT, "/v1/value", "Put"),
    (Verb::DELETE, "/v1/value", "Delete"),
    (Verb::POST, "/v1/add", "Add"),
    (Verb::POST, "/v1/touch", "Touch"),
    (Verb::GET, "/v1/kv/{*key}", "Get"),
    (Verb::PUT, "/v1/kv/{*key}", "Put"),
    (Verb::DELETE, "/v1/kv/{*key}", "Delete"),
    (Verb::POST, "/v1/add/{*key}", "Add"),
    (Verb::POST, "/v1/touch/{*key}", "Touch"),
    (Verb::GET, "/v1/kv", "Scan"),
    (Verb::GET, "/v1/count", "Count"),
    (Verb::POST, "/v1/count", "Count"),
    (Verb::POST, "/v1/delete-range", "DeleteRange"),
    (Verb::POST, "/v1/batch-get", "BatchGet"),
    (Verb::POST, "/v1/batch-write", "BatchWrite"),
    (Verb::POST, "/v1/txn", "Txn"),
    (Verb::POST, "/v1/snapshot", "OpenSnapshot"),
    (Verb::DELETE, "/v1/snapshot", "CloseSnapshot"),
    (Verb::GET, "/v1/watch", "Watch"),
];

/// Number of records in a page if the client sets no limit.
const PAGE_RECORDS: u64 = 100;

/// The handlers of [`ROUTES`].
pub(super) struct Service<N> {
    api: Api<N>,
    retries: Retries<N>,
}

impl<N: Backend> Service<N> {
    pub fn new(node: Arc<N>) -> Result<Service<N>> {
        let api = Api { node };
        let retries = Retries::new(api.clone())?;
        Ok(Service { api, retries })
    }

    /// Executes a call of the method with this name.
    pub fn call(self: Arc<Self>, name: &'static str, call: HttpCall) -> BoxFuture<'static, Result<Reply>> {
        match name {
            "Get" => self.get(call).boxed(),
            "Scan" => self.scan(call).boxed(),
            "Count" => self.count(call).boxed(),
            "DeleteRange" => self.delete_range(call).boxed(),
            "BatchGet" => self.batch_get(call).boxed(),
            "BatchWrite" => self.batch_write(call).boxed(),
            "Txn" => self.txn(call).boxed(),
            "OpenSnapshot" => self.open_snapshot(call).boxed(),
            "CloseSnapshot" => self.close_snapshot(call).boxed(),
            "Watch" => watch::start(self.api.clone(), call).boxed(),
            write => self.write(write, call).boxed(),
        }
    }

    async fn get(self: Arc<Self>, mut call: HttpCall) -> Result<Reply> {
        let key = call.take_key()?;
        let request = call.message(v1::GetRequest::default())?;
        let get = Get(key.clone(), wire::source(request.consistency, &request.snapshot)?);
        let found = self.api.execute(&call.origin, get, call.clock.unary()).await.result?;
        let Some(record) = found else {
            // This is a reply and not an error, so that the metrics count it as a success, as they do in gRPC.
            let message = format!("the key {:?} does not exist", excerpt(&String::from_utf8_lossy(&key)));
            return Ok(problem::respond(&Error::new(Reason::NotFound, message)));
        };
        let etag = record.etag;
        match etags::check_read(&call.head.headers, etag) {
            Verdict::Send => Ok(record_reply(record)),
            Verdict::NotModified => {
                let mut reply = record_reply(Record { value: Bytes::new(), ..record });
                *reply.status_mut() = StatusCode::NOT_MODIFIED;
                Ok(reply)
            }
            Verdict::PreconditionFailed => {
                Err(Error::new(Reason::PreconditionFailed, format!("the ETag of the key is now {etag}")))
            }
        }
    }

    async fn write(self: Arc<Self>, name: &str, mut call: HttpCall) -> Result<Reply> {
        let key = call.take_key()?;
        let operation = operation(name, &mut call)?;
        let precondition = etags::precondition(&call.head.headers)?;
        let (write, _) = Write::from_wire(operation)?;
        let write = Write { key, precondition, ..write };
        let outcome = self.retries.one(&call, &write.key, &write, |outcome| outcome.revision).await?;
        let mut reply = match outcome.to_wire(&write.action) {
            Outcome::Put(response) => call.reply(&response),
            Outcome::Delete(response) => call.reply(&response),
            Outcome::Touch(response) => call.reply(&response),
            Outcome::Add(response) => call.reply(&response),
            Outcome::Error(error) => return Err(from_operation(error)),
        };
        if let Some(etag) = outcome.etag {
            etags::set(&mut reply, etag);
        }
        Ok(self.retries.with_token(&call, reply, &[]))
    }

    /// Returns one page. The client continues with its `page_token`.
    async fn scan(self: Arc<Self>, mut call: HttpCall) -> Result<Reply> {
        let scan = call.message(v1::ScanRequest { limit: PAGE_RECORDS, ..Default::default() })?;
        // With any other limit, the scan would read pages that are never sent.
        if !(1..=SCAN_MESSAGE_RECORDS as u64).contains(&scan.limit) {
            let hint = format!("use 1 to {SCAN_MESSAGE_RECORDS}, and page_token for more");
            return Err(invalid(format!("limit is {}; {hint}", scan.limit)));
        }
        let page = FirstPage { scan, bytes_max: usize::MAX };
        Ok(call.reply(&self.api.execute(&call.origin, page, call.clock.unary()).await.result?))
    }

    async fn count(self: Arc<Self>, mut call: HttpCall) -> Result<Reply> {
        let request = Count::from_wire(call.message(v1::CountRequest::default())?)?;
        Ok(call.reply(&self.api.execute(&call.origin, request, call.clock.unary()).await.result?))
    }

    /// The status is 202 until the deletion is complete, so that a script can't overlook the token.
    async fn delete_range(self: Arc<Self>, mut call: HttpCall) -> Result<Reply> {
        let request = DeleteRange::from_wire(call.message(v1::DeleteRangeRequest::default())?)?;
        let response = self.api.execute(&call.origin, request, call.clock.unary()).await.result?;
        let mut reply = call.reply(&response);
        if !response.page_token.is_empty() {
            *reply.status_mut() = StatusCode::ACCEPTED;
        }
        Ok(reply)
    }

    async fn batch_get(self: Arc<Self>, mut call: HttpCall) -> Result<Reply> {
        let request = call.message(v1::BatchGetRequest::default())?;
        let batch = GetBatch(request.keys.clone(), wire::source(request.consistency, &request.snapshot)?);
        let found = self.api.execute(&call.origin, batch, call.clock.unary()).await.result?;
        Ok(call.reply(&v1::BatchGetResponse { results: fill(request.keys, found) }))
    }

    async fn batch_write(self: Arc<Self>, mut call: HttpCall) -> Result<Reply> {
        let request = call.message(v1::BatchWriteRequest::default())?;
        let writes = wire::batch(request)?.ops;
        let results = self.retries.batch(&call, &writes).await?;
        let outcomes =
            writes.iter().zip(results).map(|(write, result)| write_outcome(write, result)).collect();
        let reply = call.reply(&v1::BatchWriteResponse { outcomes });
        Ok(self.retries.with_token(&call, reply, &writes))
    }

    async fn open_snapshot(self: Arc<Self>, mut call: HttpCall) -> Result<Reply> {
        let request = OpenSnapshot::from_wire(call.message(v1::OpenSnapshotRequest::default())?)?;
        Ok(call.reply(&self.api.execute(&call.origin, request, call.clock.unary()).await.result?))
    }

    async fn close_snapshot(self: Arc<Self>, mut call: HttpCall) -> Result<Reply> {
        let request = CloseSnapshot::from_wire(call.message(v1::CloseSnapshotRequest::default())?)?;
        Ok(call.reply(&self.api.execute(&call.origin, request, call.clock.unary()).await.result?))
    }

    async fn txn(self: Arc<Self>, mut call: HttpCall) -> Result<Reply> {
        let request = call.message(v1::TxnRequest::default())?;
        let (txn, _) = Txn::from_wire(request)?;
        // Only a valid transaction has a key that stands for its partition.
        txn.check()?;
        let response = self.retries.one(&call, &txn.key(), &txn, |response| response.revision).await?;
        Ok(self.retries.with_token(&call, call.reply(&response), &[]))
    }
}

/// Returns the message for the write with this name, without its key and its precondition.
fn operation(name: &str, call: &mut HttpCall) -> Result<Operation> {
    match name {
        "Put" => {
            // The body is the value, so it must not be parsed as JSON.
            let value = std::mem::take(&mut call.body);
            let put = call.message(v1::PutRequest::default())?;
            Ok(Operation::Put(v1::PutRequest { value, ..put }))
        }
        "Delete" => call.message(v1::DeleteRequest::default()).map(Operation::Delete),
        "Touch" => call.message(v1::TouchRequest::default()).map(Operation::Touch),
        "Add" => call.message(v1::AddRequest { delta: 1, ..Default::default() }).map(Operation::Add),
        _ => Err(Error::new(Reason::Unimplemented, format!("HTTP has no route for {name}"))),
    }
}

/// The body is the plain value, so the other fields of the record are headers.
fn record_reply(record: Record) -> Reply {
    let mut reply = reply::new("application/octet-stream", record.value);
    etags::set(&mut reply, record.etag);
    reply.headers_mut().insert("rushkv-version", HeaderValue::from(record.version));
    reply.headers_mut().insert("rushkv-create-revision", HeaderValue::from(record.create_revision));
    reply.headers_mut().insert("rushkv-mod-revision", HeaderValue::from(record.mod_revision));
    if record.expiry > 0 {
        reply.headers_mut().insert("rushkv-ttl-ms", HeaderValue::from(record.expiry));
    }
    reply
}
