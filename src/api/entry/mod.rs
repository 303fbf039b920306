//! The one entry point for reads and writes of keys: [`Api::execute`]. It knows no protocol. A protocol identifies the
//! caller, converts its message to a [`Request`], and converts the result back.
//!
//! The slot and the memory for the message itself are reserved earlier, before it is read: see
//! [`admission`](super::admission).

mod counted;
mod deletes;
pub(super) mod page_token;
mod ranges;
pub(super) mod scan;
mod snapshot;
#[cfg(test)]
mod tests;
mod txn;
pub(super) mod watch;

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::Either;
use rushkv_protocol::token::bind_request_id;

use super::Backend;
use super::admission::caller::Caller;
use super::admission::origin::Origin;
use crate::access::{Action, Effect};
use crate::budget::Call;
use crate::budget::deadline::Deadlines;
use crate::error::{Error, Reason, Result};
use crate::kv::{Outcome, Record, Write};
use crate::limits::{BATCH_OPERATIONS_MAX, OPERATION_BYTES, check_key, check_size};
use crate::request::{Attempt, Consistency, Routed, RoutedBatch, Source, WriteBatch};
use crate::waits::Stopwatch;
pub(super) use counted::Counted;
use deletes::Deletes;
pub(super) use ranges::{Count, DeleteRange};
pub(super) use scan::FirstPage;
pub(super) use snapshot::{CloseSnapshot, OpenSnapshot};

/// Executes the requests of all protocols.
#[derive(Debug)]
pub(super) struct Api<N> {
    pub node: Arc<N>,
}

impl<N> Clone for Api<N> {
    fn clone(&self) -> Api<N> {
        Api { node: self.node.clone() }
    }
}

impl<N: Backend> Api<N> {
    /// Checks a request against the limits and the rights of its caller, and runs it within the caller's share and the
    /// deadlines.
    pub async fn execute<R: Counted>(
        &self,
        origin: &Origin,
        request: R,
        limit: Deadlines,
    ) -> Routed<R::Response> {
        let traffic = origin.traffic(self.node.traffic());
        let served = if request.is_stale_read() { Ok(()) } else { origin.caller.check_not_cut_off() };
        let request = match served.and_then(|()| request.check(&origin.caller)) {
            Ok(request) => request,
            Err(error) => {
                traffic.refuse();
                return Err(error).into();
            }
        };
        if traffic.begin(request.keys().count(), request.request_bytes()) {
            request.keys().for_each(|(key, effect)| self.node.traffic().sample(traffic, key, effect));
        }
        let method = request.method();
        let first_key = request.keys().next().map(|(key, _)| key.clone());
        let since = Stopwatch::start();

        let effect = request.effect();
        let call = origin.call(limit.node);
        let done = {
            // The future is large, and each wrapper would otherwise copy it.
            let running = pin!(request.run(&self.node, origin, &call));
            let done = match effect {
                Effect::Read => Either::Left(limit.read(running.map(Ok))),
                Effect::Write => Either::Right(limit.write(running.map(Ok))),
            };
            done.await.unwrap_or_else(|late| Err(late).into())
        };

        let (bytes, error) = done.result.as_ref().map_or_else(|error| (0, Some(error)), R::sent);
        if let Some(error) = error {
            origin.grants.reason.get_or_init(|| error.reason);
        }
        traffic.respond(bytes, error);
        traffic.time(method, first_key.as_deref(), since, &call.waits, error);
        done
    }
}

/// Something that a client asks for. Only [`Api::execute`] calls these methods.
pub(super) trait Request: Send + Sized {
    type Response: Send;
    /// Decides whether a missed deadline is a failure or an unknown outcome.
    fn effect(&self) -> Effect;

    /// Decides whether a node that is cut off from group 0 serves the request to a user.
    fn is_stale_read(&self) -> bool {
        false
    }

    /// Checks the limits, and the rights of the caller.
    fn check(self, caller: &Caller) -> Result<Self>;

    /// Runs the request. Memory for its operations and its records counts towards the share of `origin`.
    fn run(
        self,
        node: &Arc<impl Backend>,
        origin: &Origin,
        call: &Call,
    ) -> impl Future<Output = Routed<Self::Response>> + Send;
}

impl Request for (Write, Option<Attempt>) {
    type Response = Outcome;

    fn effect(&self) -> Effect {
        Effect::Write
    }

    fn check(self, caller: &Caller) -> Result<Self> {
        let (write, attempt) = self;
        check_write(&write, caller)?;
        Ok((write, attempt.map(|attempt| bind(attempt, caller))))
    }

    async fn run(self, node: &Arc<impl Backend>, origin: &Origin, call: &Call) -> Routed<Outcome> {
        let (write, attempt) = self;
        let deletes = Deletes::among([Some(&write)]);
        let done = node.write(write, attempt, call).await;
        deletes.count(node.traffic(), origin, |_| done.result.as_ref().is_ok_and(|outcome| outcome.existed));
        done
    }
}

impl Request for WriteBatch {
    /// One result for each write.
    type Response = Vec<Result<Outcome>>;

    fn effect(&self) -> Effect {
        Effect::Write
    }

    /// A batch with an invalid write is rejected as a whole.
    fn check(self, caller: &Caller) -> Result<Self> {
        Write::check_batch(&self.ops)?;
        for (index, write) in self.ops.iter().enumerate() {
            check_rights(write, caller).map_err(|error| error.in_batch("operation", index))?;
        }
        // All attempts have the same id.
        let id = self.attempts.first().map(|attempt| bind(*attempt, caller).id).unwrap_or_default();
        let attempts = self.attempts.into_iter().map(|attempt| Attempt { id, ..attempt }).collect();
        Ok(WriteBatch { attempts, ..self })
    }

    async fn run(self, node: &Arc<impl Backend>, origin: &Origin, call: &Call) -> Routed<Self::Response> {
        let count = self.ops.len();
        if let Some(early) = admit_batch(count, origin) {
            return early.into();
        }
        let deletes = Deletes::among(self.ops.iter().map(Some));
        let RoutedBatch { results, leader } = node.write_batch(self, call).await;
        deletes.count(
            node.traffic(),
            origin,
            |at| matches!(results.get(at), Some(Ok(outcome)) if outcome.existed),
        );
        if results.len() != count {
            let message = format!("the node returned {} outcomes for {count} operations", results.len());
            return Err(Error::new(Reason::Internal, message)).into();
        }
        Routed { result: Ok(results), leader }
    }
}

/// A read of one key.
#[derive(Debug)]
pub(super) struct Get(pub Bytes, pub Source);

impl Request for Get {
    type Response = Option<Record>;

    fn effect(&self) -> Effect {
        Effect::Read
    }

    fn is_stale_read(&self) -> bool {
        self.1 == Source::Current(Consistency::Stale)
    }

    fn check(self, caller: &Caller) -> Result<Self> {
        check_read(&self.0, caller).map(|()| self)
    }

    async fn run(self, node: &Arc<impl Backend>, _: &Origin, call: &Call) -> Routed<Option<Record>> {
        let Get(key, source) = self;
        if let Err(error) = call.check_room(0) {
            return Err(error).into();
        }
        let read = match source {
            Source::Current(consistency) => node.get(key, consistency, call).await,
            Source::Snapshot(id) => {
                let found = node.get_in_snapshot(&id, &[key], call).await;
                found.map(|mut found| found.pop().flatten()).into()
            }
        };
        // Don't copy a value that would be refused.
        read.and_then(|found| {
            call.check_room(found.as_ref().map_or(0, |found| found.value.len())).map(|()| found)
        })
    }
}

/// A read of several keys.
#[derive(Debug)]
pub(super) struct GetBatch(pub Vec<Bytes>, pub Source);

impl Request for GetBatch {
    /// The results for the first keys, as many as fit into a message.
    type Response = Vec<Result<Option<Record>>>;

    fn effect(&self) -> Effect {
        Effect::Read
    }

    fn is_stale_read(&self) -> bool {
        self.1 == Source::Current(Consistency::Stale)
    }

    fn check(self, caller: &Caller) -> Result<Self> {
        check_keys(&self.0, caller).map(|()| self)
    }

    async fn run(self, node: &Arc<impl Backend>, origin: &Origin, call: &Call) -> Routed<Self::Response> {
        let GetBatch(keys, source) = self;
        if let Some(early) = admit_batch(keys.len(), origin) {
            return early.into();
        }
        match source {
            Source::Current(consistency) => {
                let RoutedBatch { results, leader } = node.get_batch(keys, consistency, call).await;
                Routed { result: Ok(results), leader }
            }
            Source::Snapshot(id) => {
                let found = node.get_in_snapshot(&id, &keys, call).await;
                found.map(|found| found.into_iter().map(Ok).collect()).into()
            }
        }
    }
}

/// Counts the memory for the items of a batch. Returns the response if the batch is empty or has no room.
fn admit_batch<T>(items: usize, origin: &Origin) -> Option<Result<Vec<T>>> {
    match origin.grants.bytes.try_add(items * OPERATION_BYTES) {
        Err(error) => Some(Err(error)),
        Ok(()) => (items == 0).then(|| Ok(Vec::new())),
    }
}

/// Binds a request id to the caller's user. Only the node that the client has called knows the user, so a forwarded id is
/// not bound again.
fn bind(attempt: Attempt, caller: &Caller) -> Attempt {
    let id = caller.login().map_or(attempt.id, |login| bind_request_id(&attempt.id, &login.user.name));
    Attempt { id, ..attempt }
}

pub(super) fn check_write(write: &Write, caller: &Caller) -> Result<()> {
    write.check()?;
    check_rights(write, caller)
}

fn check_rights(write: &Write, caller: &Caller) -> Result<()> {
    caller.check_key(Action::Write, &write.key)?;
    match write.action.properties().reveals_value {
        true => caller.check_key(Action::Read, &write.key),
        false => Ok(()),
    }
}

fn check_read(key: &[u8], caller: &Caller) -> Result<()> {
    check_key(key)?;
    caller.check_key(Action::Read, key)
}

pub(super) fn check_keys(keys: &[Bytes], caller: &Caller) -> Result<()> {
    check_size("the batch has", keys.len(), BATCH_OPERATIONS_MAX, "keys")?;
    let check =
        |(index, key): (usize, &Bytes)| check_read(key, caller).map_err(|error| error.in_batch("key", index));
    keys.iter().enumerate().try_for_each(check)
}
