//! The two deadlines of a call.
//!
//! The node's deadline is slightly earlier than the client's, so that the node's own result can reach the client in
//! time. This result says whether a write may have taken place. If the node overruns its deadline, the service responds
//! at the client's deadline instead: a read has failed, and the outcome of a write is unknown.

use std::future::ready;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::Either;
use tokio::time::Instant;

use crate::error::{Error, Reason, Result};
use crate::request::Deadline;

/// Maximum difference between the client's and the node's deadline. Normally, the difference is a tenth of the timeout.
const MARGIN_MAX: Duration = Duration::from_millis(100);

/// The two deadlines of a call.
#[derive(Debug, Clone, Copy)]
pub struct Deadlines {
    /// The time by which the node must return a result.
    pub node: Deadline,
    /// The time by which the client must receive a response.
    pub client: Instant,
}

impl Deadlines {
    pub fn new(arrived: Instant, timeout: Duration) -> Deadlines {
        let margin = (timeout / 10).min(MARGIN_MAX);
        Deadlines { node: arrived + (timeout - margin), client: arrived + timeout }
    }

    // Calls are large futures, and an `async fn` would store each one twice: as an argument and across the await.

    /// Runs a read-only call. If the client's deadline passes, the call fails.
    pub fn read<T>(self, call: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
        tokio::time::timeout_at(self.client, call).map(|done| {
            done.unwrap_or_else(|_| {
                Err(Error::new(Reason::DeadlineExceeded, "the deadline passed before the read finished"))
            })
        })
    }

    /// Runs a call that writes. If the client's deadline passes, the outcome of the call is unknown.
    pub fn write<T>(self, call: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
        if Instant::now() >= self.node {
            let late = Error::new(Reason::DeadlineExceeded, "the deadline passed before the write started");
            return Either::Left(ready(Err(late)));
        }
        Either::Right(tokio::time::timeout_at(self.client, call).map(|done| {
            done.unwrap_or_else(|_| {
                Err(Error::new(
                    Reason::OutcomeUnknown,
                    "the deadline passed while the write was in flight; it may have taken place, or may still take \
                     place",
                ))
            })
        }))
    }
}
