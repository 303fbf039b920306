//! Repeats a write until it has an outcome, by the rules of [`rushkv_protocol::safe_retries`].

use std::time::Duration;

use rushkv_protocol::backoff::{Backoff, jittered};
use rushkv_protocol::error::{Error, Result, UNREACHED};
use rushkv_protocol::partitioning;
use rushkv_protocol::proto::v1::write_operation::Operation;
use rushkv_protocol::proto::v1::write_outcome::Outcome as WriteResponse;
use rushkv_protocol::rpc::GatedChannel;
use rushkv_protocol::safe_retries::is_late_for_lock;
pub(crate) use rushkv_protocol::safe_retries::{Next, Progress, RequestIds, Revisions};
use rushkv_protocol::write::{Attempt, Outcome, Write};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::call::{Caller, Kind, Pipelined, backoff, divide_deadline, limit_attempt, mismatched};
use super::{Client, kv_client};

/// A write to one key. It takes effect at most once, however often it is sent.
pub(super) struct RepeatableWrite<'a> {
    client: &'a Client,
    hash: u64,
    message: (Write, Attempt),
    progress: Progress,
}

impl<'a> RepeatableWrite<'a> {
    pub(super) fn new(client: &'a Client, write: Write) -> Result<RepeatableWrite<'a>> {
        write.check()?;
        let hash = partitioning::hash(&write.key);
        let progress = Progress::new(client.inner.revisions.of(hash));
        Ok(RepeatableWrite { client, hash, message: (write, client.caller().first_attempt()), progress })
    }

    /// Makes attempts until the client's timeout.
    pub(super) async fn send(&mut self) -> Result<Outcome> {
        let RepeatableWrite { client, hash, message, progress } = self;
        let response =
            client.caller().repeat(*hash, message, progress, client.deadline(), send_write).await?;
        let outcome = Outcome::from_wire(&response, &message.0.action).ok_or_else(mismatched)?;
        client.inner.revisions.advance(*hash, outcome.revision);
        Ok(outcome)
    }

    /// Returns whether sending it again can still reveal an unknown outcome.
    pub(super) fn may_repeat(&self) -> bool {
        self.progress.may_repeat()
    }
}

impl Caller<'_> {
    pub(super) fn first_attempt(self) -> Attempt {
        Attempt { id: self.inner.request_ids.next(), known_revision: 0 }
    }

    /// Repeats attempts until the deadline, as long as the message is certain to take effect only once.
    pub(super) async fn repeat<M, R, F>(
        self,
        hash: u64,
        message: &mut (M, Attempt),
        progress: &mut Progress,
        deadline: Instant,
        send: impl Fn(GatedChannel, Request<(M, Attempt)>) -> F,
    ) -> Result<R>
    where
        (M, Attempt): Pipelined<Output = R>,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let revisions = &self.inner.revisions;
        let mut backoff = backoff();
        loop {
            message.1.known_revision = progress.known_revision;
            let until = match message.is_slow() {
                true => deadline,
                false => limit_attempt(self.attempt_deadline(progress, deadline), deadline),
            };
            let allowed = until.saturating_duration_since(Instant::now());
            let error =
                match self.repeating(progress).call_leader(Kind::Write, hash, message, until, &send).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };
            let cause = self.judge_unreached(error, allowed, until, deadline);
            let (error, next) = progress.fail(cause.clone(), revisions);
            if is_late_for_lock(&error, deadline - Instant::now())
                || !pause(next, &mut backoff, deadline).await
            {
                return Err(error);
            }
            self.inner.retry_log.record(&cause);
        }
    }

    /// Returns the deadline of the next attempt. This leaves time for other endpoints.
    /// The last attempt gets all of the remaining time, because large values can need it on a slow connection.
    pub(super) fn attempt_deadline(self, progress: &Progress, deadline: Instant) -> Instant {
        divide_deadline(deadline, self.inner.pool.usable(&[]).saturating_sub(progress.unanswered()))
    }

    /// An attempt that has reached no node ends the call, unless it was `allowed` less time than the call may try for.
    pub(super) fn judge_unreached(
        self,
        mut error: Error,
        allowed: Duration,
        until: Instant,
        deadline: Instant,
    ) -> Error {
        if until < deadline && allowed < self.inner.settings.unreachable_after {
            error.metadata.remove(UNREACHED);
        }
        error
    }
}

/// Sends a write as a call of its own.
async fn send_write(
    channel: GatedChannel,
    request: Request<(Write, Attempt)>,
) -> Result<Response<WriteResponse>, Status> {
    let (metadata, extensions, (write, attempt)) = request.into_parts();
    let (mut kv, request) = (kv_client(channel), Request::from_parts(metadata, extensions, ()));
    Ok(match write.to_wire(Some(attempt)) {
        Operation::Put(it) => kv.put(request.map(|()| it)).await?.map(WriteResponse::Put),
        Operation::Delete(it) => kv.delete(request.map(|()| it)).await?.map(WriteResponse::Delete),
        Operation::Touch(it) => kv.touch(request.map(|()| it)).await?.map(WriteResponse::Touch),
        Operation::Add(it) => kv.add(request.map(|()| it)).await?.map(WriteResponse::Add),
    })
}

/// Pauses before the next attempt. Returns false if a retry is not allowed, or if there is no time for one.
pub(super) async fn pause(next: Next, backoff: &mut Backoff, deadline: Instant) -> bool {
    let pause = match next {
        Next::Immediately => Duration::ZERO,
        Next::AfterPause => jittered(backoff.fail()),
        Next::Never => return false,
    };
    if Instant::now() + pause >= deadline {
        return false;
    }
    sleep(pause).await;
    true
}

#[cfg(test)]
mod tests {
    use rushkv_protocol::error::Reason;

    use super::*;

    #[tokio::test]
    async fn the_last_attempt_has_all_of_the_remaining_time() {
        let client = crate::Client::connect("a:1,b:1,c:1").unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut progress = Progress::new(7);
        let mut next = || {
            let until = client.caller().attempt_deadline(&progress, deadline);
            progress.fail(Error::new(Reason::OutcomeUnknown, ""), &Revisions::default());
            until
        };
        let (first, second, last) = (next(), next(), next());
        assert!(first < second && second < deadline);
        assert_eq!(last, deadline);
    }
}
