//! The routes that read and write keys.

use std::sync::Arc;

use axum::http::{HeaderValue, Method as Verb, StatusCode, header};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryStreamExt as _};
use rushkv_protocol::{Etag, Precondition};

use super::reply::{self, Reply};
use super::request::Call;
use super::retries::Retries;
use super::{problem, watch};
use crate::api::Backend;
use crate::api::entry::{Api, Get, GetBatch};
use crate::api::grpc::kv::{fill, write_outcome};
use crate::api::wire::{self, consistency, invalid};
use crate::error::{Error, Reason, Result, excerpt, from_operation};
use crate::kv::{Txn, Write};
use crate::limits::SCAN_MESSAGE_RECORDS;
use crate::proto::v1;
use crate::proto::v1::write_operation::Operation;
use crate::proto::v1::write_outcome::Outcome;

/// Each route with its method of `rushkv.v1.Kv`. The OpenAPI file is generated from this table.
pub const ROUTES: [(Verb, &str, &str); 10] = [
    (Verb::GET, "/v1/kv/{*key}", "Get"),
    (Verb::PUT, "/v1/kv/{*key}", "Put"),
    (Verb::DELETE, "/v1/kv/{*key}", "Delete"),
    (Verb::POST, "/v1/add/{*key}", "Add"),
    (Verb::POST, "/v1/touch/{*key}", "Touch"),
    (Verb::GET, "/v1/kv", "Scan"),
    (Verb::POST, "/v1/batch-get", "BatchGet"),
    (Verb::POST, "/v1/batch-write", "BatchWrite"),
    (Verb::POST, "/v1/txn", "Txn"),
    (Verb::GET, "/v1/watch", "Watch"),
];

/// Number of records in a page if the client sets no limit.
const PAGE_RECORDS: u64 = 100;

pub(super) struct Service<N> {
    api: Api<N>,
    retries: Retries<N>,
}

impl<N: Backend> Service<N> {
    pub fn new(node: Arc<N>) -> Result<Service<N>> {
        let api = Api { node };
        Ok(Service { retries: Retries::new(api.clone())?, api })
    }

    pub fn call(self: Arc<Self>, name: &'static str, call: Call) -> BoxFuture<'static, Result<Reply>> {
        match name {
            "Get" => self.get(call).boxed(),
            "Scan" => self.scan(call).boxed(),
            "BatchGet" => self.batch_get(call).boxed(),
            "BatchWrite" => self.batch_write(call).boxed(),
            "Txn" => self.txn(call).boxed(),
            "Watch" => watch::start(self.api.clone(), call).boxed(),
            write => self.write(write, call).boxed(),
        }
    }

    async fn get(self: Arc<Self>, mut call: Call) -> Result<Reply> {
        let get = Get(call.key(), consistency(call.message(v1::GetRequest::default())?.consistency)?);
        let Some(record) = self.api.execute(&call.origin, get, call.clock.unary()).await.result? else {
            // As in gRPC, the metrics count this as a success.
            let message =
                format!("the key {:?} does not exist", excerpt(&String::from_utf8_lossy(&call.key())));
            return Ok(problem::respond(&Error::new(Reason::NotFound, message)));
        };
        let etag = Etag { create_revision: record.create_revision, version: record.version };
        let matches = |name| {
            call.etags(name)
                .iter()
                .map(|it| *it == "*" || it.parse() == Ok(etag))
                .reduce(|one, other| one || other)
        };
        if matches(header::IF_MATCH) == Some(false) {
            return Err(Error::new(Reason::PreconditionFailed, format!("the ETag of the key is now {etag}")));
        }
        let (status, value) = match matches(header::IF_NONE_MATCH) {
            Some(true) => (StatusCode::NOT_MODIFIED, Bytes::new()),
            _ => (StatusCode::OK, record.value),
        };
        let mut reply = with_etag(reply::new("application/octet-stream", value), etag);
        *reply.status_mut() = status;
        reply.headers_mut().insert("rushkv-revision", record.mod_revision.into());
        if record.expiry > 0 {
            reply.headers_mut().insert("rushkv-ttl-ms", record.expiry.into());
        }
        Ok(reply)
    }

    async fn write(self: Arc<Self>, name: &str, mut call: Call) -> Result<Reply> {
        let operation = match name {
            "Put" => {
                let value = std::mem::take(&mut call.body);
                Operation::Put(v1::PutRequest { value, ..call.message(Default::default())? })
            }
            "Delete" => Operation::Delete(call.message(Default::default())?),
            "Touch" => Operation::Touch(call.message(Default::default())?),
            "Add" => Operation::Add(call.message(v1::AddRequest { delta: 1, ..Default::default() })?),
            _ => return Err(Error::new(Reason::Unimplemented, format!("HTTP has no route for {name}"))),
        };
        let write =
            Write { key: call.key(), precondition: call.precondition()?, ..Write::from_wire(operation)?.0 };
        let outcome = self.retries.one(&call, &write.key, &write, |it| it.revision).await?;
        let reply = match outcome.to_wire(&write.action) {
            Outcome::Put(it) => call.reply(&it),
            Outcome::Delete(it) => call.reply(&it),
            Outcome::Touch(it) => call.reply(&it),
            Outcome::Add(it) => call.reply(&it),
            Outcome::Error(error) => return Err(from_operation(error)),
        };
        // The outcome does not say when an overwritten key was created.
        Ok(match (outcome.version, write.precondition) {
            (1, _) => with_etag(reply, Etag { create_revision: outcome.revision, version: 1 }),
            (version @ 2.., Precondition::Etag(old)) => with_etag(reply, Etag { version, ..old }),
            _ => reply,
        })
    }

    async fn scan(self: Arc<Self>, mut call: Call) -> Result<Reply> {
        let scan = call.message(v1::ScanRequest { limit: PAGE_RECORDS, ..Default::default() })?;
        if !(1..=SCAN_MESSAGE_RECORDS as u64).contains(&scan.limit) {
            let hint = format!("use 1 to {SCAN_MESSAGE_RECORDS}, and page_token for more");
            return Err(invalid(format!("limit is {}; {hint}", scan.limit)));
        }
        let mut pages = self.api.execute(&call.origin, scan, call.clock.unary()).await.result?;
        let page = pages.try_next().await?.unwrap_or_default();
        Ok(call.reply(&page))
    }

    async fn batch_get(self: Arc<Self>, mut call: Call) -> Result<Reply> {
        let get = call.message(v1::BatchGetRequest::default())?;
        let batch = GetBatch(get.keys.clone(), consistency(get.consistency)?);
        let found = self.api.execute(&call.origin, batch, call.clock.unary()).await.result?;
        Ok(call.reply(&v1::BatchGetResponse { results: fill(get.keys, found) }))
    }

    async fn batch_write(self: Arc<Self>, mut call: Call) -> Result<Reply> {
        let writes = wire::batch(call.message(Default::default())?)?.ops;
        let results = self.retries.batch(&call, &writes).await?;
        let outcomes =
            writes.iter().zip(results).map(|(write, result)| write_outcome(write, result)).collect();
        Ok(call.reply(&v1::BatchWriteResponse { outcomes }))
    }

    async fn txn(self: Arc<Self>, mut call: Call) -> Result<Reply> {
        let (txn, _) = Txn::from_wire(call.message(Default::default())?)?;
        txn.check()?;
        let response = self.retries.one(&call, &txn.key(), &txn, |it| it.revision).await?;
        Ok(call.reply(&response))
    }
}

fn with_etag(mut reply: Reply, etag: Etag) -> Reply {
    let value = HeaderValue::try_from(format!("\"{etag}\"")).expect("an ETag is printable");
    reply.headers_mut().insert(header::ETAG, value);
    reply
}
