//! Reports to `tracing`: a span for each call of the application, and events for retries and for failures in the background.

use std::time::Duration;

use futures_util::TryFutureExt as _;
use parking_lot::Mutex;
use rushkv_protocol::Action;
use rushkv_protocol::error::{Error, Reason, Result};
use tokio::time::Instant;
use tracing::field::Empty;
use tracing::{Instrument as _, Span, info, info_span, warn};

use crate::Client;
use crate::lease::is_temporary;

/// In an outage, each call retries several times per second, which would flood the log.
const RETRY_LOG_INTERVAL: Duration = Duration::from_secs(1);

impl Client {
    /// Runs a call in a span, whose fields follow the conventions of OpenTelemetry. It has no key, because that may be a secret.
    pub(crate) fn traced<T, F>(
        &self,
        operation: &'static str,
        call: F,
    ) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: Future<Output = Result<T>>,
    {
        let span = match self.is_traced {
            true => info_span!(
                "call",
                otel.name = operation,
                otel.kind = "client",
                otel.status_code = Empty,
                db.system.name = "rushkv",
                db.operation.name = operation,
                error.type = Empty,
            ),
            false => Span::none(),
        };
        let failed = span.clone();
        let record = move |error: &Error| {
            failed.record("otel.status_code", "error").record("error.type", error.reason.row().name);
        };
        call.inspect_err(record).instrument(span)
    }

    /// Returns a client for the requests that a call consists of, and for those in the background.
    pub(crate) fn untraced(&self) -> Client {
        Client { is_traced: false, ..self.clone() }
    }
}

pub(crate) fn operation_of(action: &Action) -> &'static str {
    match action {
        Action::Put { .. } | Action::PutKeepingTtl { .. } => "put",
        Action::Delete => "delete",
        Action::Touch { .. } => "touch",
        Action::Persist => "persist",
        Action::Add { .. } => "add",
    }
}

/// Reports the errors of a task that has no caller to return them to, and so retries after each one.
#[derive(Debug)]
pub(crate) struct FailureLog {
    task: &'static str,
    has_warned: bool,
}

impl FailureLog {
    pub fn new(task: &'static str) -> FailureLog {
        FailureLog { task, has_warned: false }
    }

    /// Warns once between two successes, and returns whether it did so now. An outage is logged for its nodes instead, and a
    /// failed precondition is an answer.
    pub fn record<T>(&mut self, result: &Result<T>) -> bool {
        match result.as_ref().err().filter(|error| error.reason != Reason::PreconditionFailed) {
            Some(error) if !is_temporary(error) && !self.has_warned => {
                self.has_warned = true;
                warn!(task = self.task, error = error.message, "background task has failed; retrying");
                return true;
            }
            None if self.has_warned => {
                self.has_warned = false;
                info!(task = self.task, "background task works again");
            }
            _ => {}
        }
        false
    }
}

/// Logs the retries of a client, but at most one in each interval.
#[derive(Debug, Default)]
pub(crate) struct RetryLog(Mutex<RetryLogState>);

#[derive(Debug, Default)]
struct RetryLogState {
    logged_at: Option<Instant>,
    /// The number of retries since then.
    omitted: u64,
}

impl RetryLog {
    pub fn record(&self, error: &Error) {
        // This is how a client learns the revision for its first write.
        if error.reason == Reason::RequestForgotten {
            return;
        }
        let mut state = self.0.lock();
        if state.logged_at.is_some_and(|at| at.elapsed() < RETRY_LOG_INTERVAL) {
            state.omitted += 1;
            return;
        }
        let omitted = std::mem::take(&mut state.omitted);
        state.logged_at = Some(Instant::now());
        drop(state);
        info!(error = error.message, omitted, "retrying a call");
    }
}
