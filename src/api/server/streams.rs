//! Runs the HTTP/2 streams of a connection in the connection's own task.
//!
//! By default, hyper starts a task for each stream. Each of these tasks would wake the connection's task, which would
//! write every response with a system call of its own. In a single task, all responses that are ready are written
//! together.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use prometheus::IntCounter;

use crate::api::admission::response;

/// Number of responses to collect before the connection writes them. The limit keeps the first of many responses from
/// waiting for the last.
const RESPONSES_PER_ROUND: usize = 64;

/// Number of times that the streams and the connection are polled before other tasks run.
const ROUNDS_PER_POLL: usize = 4;

/// The streams of one connection.
pub(super) struct Streams {
    new: NewStreams,
    running: FuturesUnordered<BoxFuture<'static, ()>>,
}

/// Receives the connection's new streams from hyper.
#[derive(Clone)]
pub(super) struct NewStreams {
    streams: Arc<Mutex<Vec<BoxFuture<'static, ()>>>>,
    idle: Duration,
    aborted: IntCounter,
}

impl<F> hyper::rt::Executor<F> for NewStreams
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, stream: F) {
        let stream = response::abort_if_unread(stream, self.idle, self.aborted.clone());
        self.streams.lock().push(Box::pin(stream));
    }
}

impl Streams {
    /// A stream is aborted and counted in `aborted` if the client reads nothing of its response for `idle`.
    pub fn new(idle: Duration, aborted: IntCounter) -> Streams {
        let new = NewStreams { streams: Arc::default(), idle, aborted };
        Streams { new, running: FuturesUnordered::new() }
    }

    /// Returns the executor for hyper's connection.
    pub fn executor(&self) -> NewStreams {
        self.new.clone()
    }

    /// Runs the connection and its streams until the connection ends.
    pub async fn run<C: Future>(&mut self, mut connection: Pin<&mut C>) -> C::Output {
        poll_fn(|cx| {
            for _ in 0..ROUNDS_PER_POLL {
                // Poll the streams before the connection, which then writes their responses.
                let mut finished = 0;
                while finished < RESPONSES_PER_ROUND && self.poll_streams(cx).is_ready() {
                    finished += 1;
                }
                if let Poll::Ready(ended) = connection.as_mut().poll(cx) {
                    return Poll::Ready(ended);
                }
                let new = std::mem::take(&mut *self.new.streams.lock());
                if new.is_empty() && finished < RESPONSES_PER_ROUND {
                    return Poll::Pending;
                }
                self.running.extend(new);
            }
            // Let other tasks run.
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await
    }

    /// Polls the streams that can continue. Resolves when one of them has ended, and is pending if none has.
    fn poll_streams(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Exempt the streams from Tokio's task budget, which is sized for a single stream. The connection still needs a
        // budget, because a client can send frames endlessly.
        let next = pin!(tokio::task::unconstrained(self.running.next()));
        match next.poll(cx) {
            Poll::Ready(Some(())) => Poll::Ready(()),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        // Each stream holds an executor, and thus the list that contains it.
        let new = std::mem::take(&mut *self.new.streams.lock());
        drop(new);
    }
}
