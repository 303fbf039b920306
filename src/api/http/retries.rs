//! Repeats writes whose leader has failed. HTTP clients have no library that gives each write a request id, so the node does
//! it for them, with the same rules. Other errors are not retried here: the router has done that, or they are backpressure.
//!
//! All attempts at a write have the same id, so it takes effect at most once. See `docs/decisions/safe-retries.md`.

use std::time::Duration;

use rushkv_protocol::safe_retries::{Next, Progress, RequestIds, Revisions};
use tokio::time::{Instant, sleep};

use super::request::HttpCall;
use crate::api::Backend;
use crate::api::entry::{Api, Counted, Request};
use crate::error::{Happened, Result};
use crate::kv::{Outcome, Write};
use crate::placement::hash;
use crate::request::{Attempt, WriteBatch};

/// The time between two attempts. It can be short, because the router waits for the next leader.
const PAUSE: Duration = Duration::from_millis(25);

/// Executes the writes of all HTTP clients of a port.
pub(super) struct Retries<N> {
    api: Api<N>,
    ids: RequestIds,
    revisions: Revisions,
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
        Ok(Retries { api, ids: RequestIds::new()?, revisions: Revisions::default() })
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
        let id = self.ids.next();
        let mut progress = self.start(key);
        loop {
            let request = (message.clone(), Some(Attempt { id, known_revision: progress.known_revision }));
            let result = self.api.execute(&call.origin, request, call.clock.unary()).await.result;
            let (result, next) = self.record(&mut progress, key, result, revision);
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
        let id = self.ids.next();
        let memory_before = call.origin.grants.bytes.amount();
        let mut pending = Vec::with_capacity(writes.len());
        for (index, write) in writes.iter().enumerate() {
            pending.push(Pending { index, progress: self.start(&write.key) });
        }
        // `latest` has one result for each pending write, and `results` one for each write of the client.
        let mut latest = self.attempt_batch(call, id, writes, &pending).await?;
        let mut results = latest.clone();
        loop {
            let mut soonest = Next::Never;
            for (mut write, result) in std::mem::take(&mut pending).into_iter().zip(latest) {
                let key = &writes[write.index].key;
                let (result, next) = self.record(&mut write.progress, key, result, revision_of);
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

    fn start(&self, key: &[u8]) -> Progress {
        Progress::new(self.revisions.of(hash(key)))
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
    use crate::error::{Error, Reason};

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
