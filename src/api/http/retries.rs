//! Repeats writes whose leader has failed. Other errors are not retried here: the router has done that, or they are backpressure.
//! The request id and the revisions come from [the client](super::since) if that repeats writes, too. Otherwise, the node
//! chooses them, like a client library.
//!
//! All attempts at a write have the same id, so it takes effect at most once. See `docs/decisions/safe-retries.md`.

use std::time::Duration;

use parking_lot::Mutex;
use rushkv_protocol::safe_retries::{Next, Progress, RequestIds, Revisions};
use tokio::time::{Instant, sleep};

use super::reply::Reply;
use super::request::HttpCall;
use super::since::{self, Repeatable};
use crate::api::Backend;
use crate::api::entry::{Api, Counted, Request};
use crate::error::{Error, Happened, Reason, Result};
use crate::kv::{Outcome, Write};
use crate::placement::hash;
use crate::request::{Attempt, WriteBatch};

/// The time between two attempts. It can be short, because the router waits for the next leader.
const PAUSE: Duration = Duration::from_millis(25);

/// How often tokens get the revisions of this node's replicas. Writes alone would leave those of some partitions old, and a
/// leader that has restarted since then could not tell whether it has missed an attempt.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Executes the writes of all HTTP clients of a port.
pub(super) struct Retries<N> {
    api: Api<N>,
    ids: RequestIds,
    revisions: Revisions,
    refreshed_at: Mutex<Instant>,
}

/// The response to a write or a transaction.
type Response<M> = <(M, Option<Attempt>) as Request>::Response;

/// A write of a batch that needs another attempt.
struct Pending {
    /// Its position in the client's batch.
    index: usize,
    progress: Progress,
}

impl<N: Backend> Retries<N> {
    pub fn new(api: Api<N>) -> Result<Retries<N>> {
        Ok(Retries {
            api,
            ids: RequestIds::new()?,
            revisions: Revisions::default(),
            refreshed_at: Mutex::new(Instant::now()),
        })
    }

    /// Executes a write or a transaction in the partition of `key`. `revision` returns the revision in a response.
    pub async fn one<M: Clone>(
        &self,
        call: &HttpCall,
        key: &[u8],
        message: &M,
        revision: fn(&Response<M>) -> u64,
    ) -> Result<Response<M>>
    where
        (M, Option<Attempt>): Counted,
    {
        let client = since::read(&call.head.headers, || self.api.node.served_cluster())?;
        let (id, revisions) = self.start(client.as_ref());
        let known_revision = revisions.of(hash(key));
        let mut progress = Progress::new(known_revision);
        loop {
            let request = (message.clone(), Some(Attempt { id, known_revision: progress.known_revision }));
            let result = self.api.execute(&call.origin, request, call.clock.unary()).await.result;
            let (result, next) = self.record(&mut progress, key, result, revision);
            if client.is_some() && is_forgotten(&result) {
                return Err(self.refusal(known_revision > 0, &[hash(key)])?);
            }
            match within_deadline(next, Instant::now(), call.clock.unary().node) {
                Next::Never => return result,
                Next::AfterPause => sleep(PAUSE).await,
                Next::Immediately => {}
            }
        }
    }

    /// Executes a batch, and returns one result for each write. The writes to a partition lose their leader together, so
    /// they are repeated together, as the protocol requires.
    pub async fn batch(&self, call: &HttpCall, writes: &[Write]) -> Result<Vec<Result<Outcome>>> {
        let client = since::read(&call.head.headers, || self.api.node.served_cluster())?;
        let (id, revisions) = self.start(client.as_ref());
        let memory_before = call.origin.grants.bytes.amount();
        let mut pending = Vec::with_capacity(writes.len());
        for (index, write) in writes.iter().enumerate() {
            pending.push(Pending { index, progress: Progress::new(revisions.of(hash(&write.key))) });
        }
        if client.is_some() && pending.iter().any(|write| write.progress.known_revision == 0) {
            return Err(self.ask_for_token(call, id, writes).await?);
        }
        // `latest` has one result for each pending write, and `results` one for each write of the client.
        let mut latest = self.attempt_batch(call, id, writes, &pending).await?;
        let mut results = latest.clone();
        loop {
            let mut soonest = Next::Never;
            for (mut write, result) in std::mem::take(&mut pending).into_iter().zip(latest) {
                let key = &writes[write.index].key;
                let (result, next) = self.record(&mut write.progress, key, result, revision_of);
                let next = if client.is_some() && is_forgotten(&result) { Next::Never } else { next };
                results[write.index] = result;
                soonest = soonest.min(next);
                if next != Next::Never {
                    pending.push(write);
                }
            }
            match within_deadline(soonest, Instant::now(), call.clock.unary().node) {
                Next::Never => return Ok(results),
                Next::AfterPause => sleep(PAUSE).await,
                Next::Immediately => {}
            }
            // Each attempt reserves the memory for its operations again.
            call.origin.grants.bytes.shrink_to(memory_before);
            latest = match self.attempt_batch(call, id, writes, &pending).await {
                Ok(outcomes) => outcomes,
                // By now, an error of the whole request would hide the writes that have happened.
                Err(error) => vec![Err(error); pending.len()],
            };
        }
    }

    /// Executes the pending writes once.
    async fn attempt_batch(
        &self,
        call: &HttpCall,
        id: [u8; 16],
        writes: &[Write],
        pending: &[Pending],
    ) -> Result<Vec<Result<Outcome>>> {
        let mut ops = Vec::with_capacity(pending.len());
        let mut attempts = Vec::with_capacity(pending.len());
        for write in pending {
            ops.push(writes[write.index].clone());
            attempts.push(Attempt { id, known_revision: write.progress.known_revision });
        }
        self.api.execute(&call.origin, WriteBatch { ops, attempts }, call.clock.unary()).await.result
    }

    /// Returns the id of a write, and where its revisions come from.
    fn start<'a>(&'a self, client: Option<&'a Repeatable>) -> ([u8; 16], &'a Revisions) {
        client.map_or_else(|| (self.ids.next(), &self.revisions), |client| (client.id, &client.revisions))
    }

    /// Refuses a whole batch whose token lacks a partition. An attempt without revisions has no effect, but makes each leader
    /// name its own.
    async fn ask_for_token(&self, call: &HttpCall, id: [u8; 16], writes: &[Write]) -> Result<Error> {
        let pending =
            Vec::from_iter((0..writes.len()).map(|index| Pending { index, progress: Progress::new(0) }));
        let results = self.attempt_batch(call, id, writes, &pending).await?;
        for (mut write, result) in pending.into_iter().zip(results) {
            let key = &writes[write.index].key;
            let (result, _) = self.record(&mut write.progress, key, result, revision_of);
            if self.revisions.of(hash(key)) == 0 {
                result?;
            }
        }
        self.refusal(false, &hashes_of(writes))
    }

    /// Returns the error for an attempt whose revision a leader has not accepted. Only the client knows whether it may use
    /// a newer one.
    fn refusal(&self, had_revision: bool, hashes: &[u64]) -> Result<Error> {
        let error = match had_revision {
            true => Error::new(
                Reason::RequestForgotten,
                "this attempt had no effect, but its token is too old to tell whether an earlier one had; if there was none, \
                 send the write again with the header RushKV-Since from this response",
            ),
            false => Error::new(
                Reason::SinceRequired,
                "nothing was written; send the write again with the header RushKV-Since from this response",
            ),
        };
        Ok(error.with(since::METADATA, self.token(hashes)?))
    }

    /// Adds the token for the next write, if the client needs one. `batch` has the writes that it may have to send again.
    pub fn with_token(&self, call: &HttpCall, mut reply: Reply, batch: &[Write]) -> Reply {
        // The write has happened, so an error must not replace its response.
        if call.head.headers.contains_key(since::KEY_HEADER)
            && let Ok(token) = self.token(&hashes_of(batch))
        {
            reply.headers_mut().extend(since::header(&token));
        }
        reply
    }

    fn token(&self, hashes: &[u64]) -> Result<String> {
        if let Some(mut at) = self.refreshed_at.try_lock().filter(|at| at.elapsed() >= REFRESH_INTERVAL) {
            *at = Instant::now();
            for (hash, revision) in self.api.node.local_revisions() {
                self.revisions.advance(hash, revision);
            }
        }
        since::issue(self.revisions.all(), hashes, &self.api.node.served_cluster()?)
    }

    /// Records the result of an attempt. Returns the result to report if there is no further attempt, and whether to
    /// make one.
    fn record<T>(
        &self,
        progress: &mut Progress,
        key: &[u8],
        result: Result<T>,
        revision: fn(&T) -> u64,
    ) -> (Result<T>, Next) {
        match result {
            Ok(response) => {
                self.revisions.advance(hash(key), revision(&response));
                (Ok(response), Next::Never)
            }
            Err(error) => {
                let was_unanswered = error.happened() == Happened::Unknown;
                let (error, next) = progress.fail(error, &self.revisions);
                // If the write certainly has not happened, the client can repeat it safely.
                let next =
                    if was_unanswered || error.happened() == Happened::Unknown { next } else { Next::Never };
                (Err(error), next)
            }
        }
    }
}

fn is_forgotten<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.reason == Reason::RequestForgotten)
}

/// Returns the hashes in ascending order.
fn hashes_of(writes: &[Write]) -> Vec<u64> {
    let mut hashes = Vec::from_iter(writes.iter().map(|write| hash(&write.key)));
    hashes.sort_unstable();
    hashes
}

fn revision_of(outcome: &Outcome) -> u64 {
    outcome.revision
}

/// Cancels the next attempt if the pause before it would use up the rest of the time.
fn within_deadline(next: Next, now: Instant, deadline: Instant) -> Next {
    match next {
        Next::AfterPause if now + PAUSE >= deadline => Next::Never,
        _ => next,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::api::fake::Fake;

    /// Fails the attempts at a write for these reasons. Returns the reported reason and the next step after the last.
    fn after(reasons: &[Reason]) -> (Reason, Next) {
        let retries = Retries::new(Api { node: Arc::new(Fake::default()) }).unwrap();
        let mut progress = Progress::new(7);
        let mut last = None;
        for reason in reasons {
            let (result, next) =
                retries.record(&mut progress, b"k", Err(Error::new(*reason, "test")), revision_of);
            last = Some((result.unwrap_err().reason, next));
        }
        last.unwrap()
    }

    #[test]
    fn only_an_unknown_outcome_is_retried() {
        assert_eq!(after(&[Reason::OutcomeUnknown]), (Reason::OutcomeUnknown, Next::AfterPause));
        for reason in [Reason::Unavailable, Reason::Overloaded, Reason::DeadlineExceeded] {
            assert_eq!(after(&[reason]), (reason, Next::Never));
        }
    }

    #[test]
    fn an_outcome_stays_unknown_until_an_attempt_decides_it() {
        assert_eq!(after(&[Reason::OutcomeUnknown, Reason::Unavailable]).0, Reason::OutcomeUnknown);
        let decided = after(&[Reason::OutcomeUnknown, Reason::PreconditionFailed]);
        assert_eq!(decided, (Reason::PreconditionFailed, Next::Never));
    }

    #[test]
    fn a_pause_has_to_end_before_the_deadline() {
        let now = Instant::now();
        assert_eq!(within_deadline(Next::AfterPause, now, now + PAUSE * 2), Next::AfterPause);
        assert_eq!(within_deadline(Next::AfterPause, now, now + PAUSE), Next::Never);
        assert_eq!(within_deadline(Next::Immediately, now, now), Next::Immediately);
    }
}
