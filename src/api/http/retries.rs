//! Repeats writes whose leader has failed. HTTP clients have no library that gives each write a request id, so the node does
//! it for them, with the same rules. Other errors are not retried here: the router has done that, or they are backpressure.

use std::time::Duration;

use rushkv_protocol::safe_retries::{Next, Progress, RequestIds, Revisions};
use tokio::time::{Instant, sleep};

use super::request::Call;
use crate::api::Backend;
use crate::api::entry::{Api, Request};
use crate::error::{Happened, Result};
use crate::kv::{Outcome, Write};
use crate::placement::hash;
use crate::request::{Attempt, WriteBatch};

const PAUSE: Duration = Duration::from_millis(25);

pub(super) struct Retries<N> {
    api: Api<N>,
    ids: RequestIds,
    revisions: Revisions,
}

/// The response to a write or a transaction.
type Response<M> = <(M, Option<Attempt>) as Request>::Response;

impl<N: Backend> Retries<N> {
    pub fn new(api: Api<N>) -> Result<Retries<N>> {
        Ok(Retries { api, ids: RequestIds::new()?, revisions: Revisions::default() })
    }

    /// Executes a write or a transaction in the partition of `key`.
    pub async fn one<M: Clone>(
        &self,
        call: &Call,
        key: &[u8],
        message: &M,
        revision: fn(&Response<M>) -> u64,
    ) -> Result<Response<M>>
    where
        (M, Option<Attempt>): Request,
    {
        let (id, mut progress) = (self.ids.next(), self.start(key));
        loop {
            let request = (message.clone(), Some(Attempt { id, known_revision: progress.known_revision }));
            let result = self.api.execute(&call.origin, request, call.clock.unary()).await.result;
            let (result, next) = self.record(&mut progress, key, result, revision);
            if !pause(next, call).await {
                return result;
            }
        }
    }

    /// The writes to a partition lose their leader together, so they are repeated together, as the protocol requires.
    pub async fn batch(&self, call: &Call, writes: &[Write]) -> Result<Vec<Result<Outcome>>> {
        let (id, memory) = (self.ids.next(), call.origin.grants.bytes.amount());
        let mut open: Vec<_> = writes.iter().map(|write| self.start(&write.key)).enumerate().collect();
        let mut results = Vec::new();
        loop {
            let attempt = |it: &Progress| Attempt { id, known_revision: it.known_revision };
            let (ops, attempts) = open.iter().map(|(at, it)| (writes[*at].clone(), attempt(it))).unzip();
            let done =
                self.api.execute(&call.origin, WriteBatch { ops, attempts }, call.clock.unary()).await.result;
            // After the first attempt, an error of the whole request would hide the writes that have happened.
            if results.is_empty() {
                results = done.clone()?;
            }
            let (done, mut soonest) =
                (done.unwrap_or_else(|error| vec![Err(error); open.len()]), Next::Never);
            for ((at, mut progress), result) in std::mem::take(&mut open).into_iter().zip(done) {
                let (result, next) = self.record(&mut progress, &writes[at].key, result, |it| it.revision);
                (results[at], soonest) = (result, soonest.min(next));
                open.extend((next != Next::Never).then_some((at, progress)));
            }
            if !pause(soonest, call).await {
                return Ok(results);
            }
            call.origin.grants.bytes.shrink_to(memory);
        }
    }

    fn start(&self, key: &[u8]) -> Progress {
        // With 0, a write could not be repeated, unlike others in its batch. Revision 1 is older than all writes.
        Progress::new(self.revisions.of(hash(key)).max(1))
    }

    /// Returns the result to report if there is no further attempt, and whether to make one.
    fn record<T>(
        &self,
        progress: &mut Progress,
        key: &[u8],
        result: Result<T>,
        revision: fn(&T) -> u64,
    ) -> (Result<T>, Next) {
        match result.map_err(|error| progress.fail(error, &self.revisions)) {
            Ok(response) => {
                self.revisions.advance(hash(key), revision(&response));
                (Ok(response), Next::Never)
            }
            Err((error, next)) if error.happened() == Happened::Unknown => (Err(error), next),
            Err((error, _)) => (Err(error), Next::Never),
        }
    }
}

/// Returns false if there is no further attempt.
async fn pause(next: Next, call: &Call) -> bool {
    if next != Next::AfterPause || Instant::now() + PAUSE >= call.clock.unary().node {
        return next == Next::Immediately;
    }
    sleep(PAUSE).await;
    true
}
