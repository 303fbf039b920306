//! What the [traffic](crate::traffic) of a user counts of each request.

use bytes::Bytes;
use prost::Message as _;
use rushkv_protocol::WatchOptions;
use rushkv_protocol::txn::Access;

use super::{Get, GetBatch, Request};
use crate::access::Effect;
use crate::error::{Error, Result};
use crate::kv::{Keys, Record, Txn, Write};
use crate::proto::v1;
use crate::request::{Attempt, WriteBatch};
use crate::traffic::is_failure;

/// The defaults are those of a stream, which counts its own messages.
pub(in crate::api) trait Counted: Request {
    fn method(&self) -> &'static str;

    fn keys(&self) -> impl Iterator<Item = (&Bytes, Effect)> {
        std::iter::empty()
    }

    fn request_bytes(&self) -> usize {
        self.keys().map(|(key, _)| key.len()).sum()
    }

    /// Returns the size of a response, and the first failure among its parts.
    fn sent(_: &Self::Response) -> (usize, Option<&Error>) {
        (0, None)
    }
}

fn first_failure<T>(results: &[Result<T>]) -> Option<&Error> {
    results.iter().filter_map(|result| result.as_ref().err()).find(|error| is_failure(error))
}

fn value_bytes(found: &Option<Record>) -> usize {
    found.as_ref().map_or(0, |record| record.value.len())
}

impl Counted for (Write, Option<Attempt>) {
    fn method(&self) -> &'static str {
        self.0.action.properties().path
    }

    fn keys(&self) -> impl Iterator<Item = (&Bytes, Effect)> {
        std::iter::once((&self.0.key, Effect::Write))
    }

    fn request_bytes(&self) -> usize {
        self.0.bytes()
    }
}

impl Counted for WriteBatch {
    fn method(&self) -> &'static str {
        "BatchWrite"
    }

    fn keys(&self) -> impl Iterator<Item = (&Bytes, Effect)> {
        self.ops.iter().map(|write| (&write.key, Effect::Write))
    }

    fn request_bytes(&self) -> usize {
        self.ops.iter().map(Write::bytes).sum()
    }

    fn sent(results: &Self::Response) -> (usize, Option<&Error>) {
        (0, first_failure(results))
    }
}

impl Counted for Get {
    fn method(&self) -> &'static str {
        "Get"
    }

    fn keys(&self) -> impl Iterator<Item = (&Bytes, Effect)> {
        std::iter::once((&self.0, Effect::Read))
    }

    fn sent(found: &Self::Response) -> (usize, Option<&Error>) {
        (value_bytes(found), None)
    }
}

impl Counted for GetBatch {
    fn method(&self) -> &'static str {
        "BatchGet"
    }

    fn keys(&self) -> impl Iterator<Item = (&Bytes, Effect)> {
        self.0.iter().map(|key| (key, Effect::Read))
    }

    fn sent(results: &Self::Response) -> (usize, Option<&Error>) {
        (results.iter().flatten().map(value_bytes).sum(), first_failure(results))
    }
}

impl Counted for (Txn, Option<Attempt>) {
    fn method(&self) -> &'static str {
        "Txn"
    }

    fn keys(&self) -> impl Iterator<Item = (&Bytes, Effect)> {
        let effect = |access| if matches!(access, Access::Write(_)) { Effect::Write } else { Effect::Read };
        self.0.accesses().map(move |access| (access.key(), effect(access)))
    }

    fn request_bytes(&self) -> usize {
        self.0.bytes()
    }

    fn sent(response: &Self::Response) -> (usize, Option<&Error>) {
        (response.encoded_len(), None)
    }
}

impl Counted for v1::ScanRequest {
    fn method(&self) -> &'static str {
        "Scan"
    }
}

impl Counted for (Keys, WatchOptions) {
    fn method(&self) -> &'static str {
        "Watch"
    }
}
