//! Accepts connections, and closes the oldest replaceable one if there are too many. When the server stops, asks the
//! open connections to finish and closes those that do not finish in time.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use crate::tls::Tls;

/// How long to wait before the next `accept` if the last one failed because a resource, such as file descriptors or
/// memory, was exhausted. Retrying immediately would only fail again.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A flood of connections must not keep a stopping server accepting.
const BACKLOG_SERVED_MAX: usize = 128;

/// Resolves when a connection has to end, because the server stops or a cluster secret was removed.
pub(crate) async fn stopped(mut stopping: watch::Receiver<bool>) {
    // Ignore an error: it means that the sender was dropped, so the server has already stopped.
    let _ = stopping.wait_for(|stopping| *stopping).await;
}

/// A connection holds this value as long as the server may close it to make room for newer ones. The oldest connection
/// is closed first, because it is idle, slow or deliberately held open. To lock other clients out, an attacker would
/// have to reconnect fast enough to evict their connections while those are still replaceable.
#[derive(Debug)]
pub(in crate::api) struct Replaceable {
    own: Arc<()>,
    _all: Arc<()>,
}

/// Serves connections until `shutdown` resolves, then waits up to `drain` for the open ones to finish.
///
/// At most `replaceable_max` connections hold a [`Replaceable`]. `refused` is called whenever one is closed because of
/// this limit. `serve` is called with each accepted connection, its [`Replaceable`], and a flag that becomes true when
/// the connection should end. This also happens when a secret of `tls` is removed. Returns the number of connections
/// that were still open at the end of `drain`.
pub(in crate::api) async fn run<S, F>(
    listener: TcpListener,
    tls: Option<&Tls>,
    replaceable_max: usize,
    drain: Duration,
    shutdown: impl Future<Output = ()>,
    refused: impl Fn(),
    serve: S,
) -> usize
where
    S: Fn(TcpStream, Replaceable, watch::Receiver<bool>) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    let mut by_age = ByAge::new(replaceable_max);
    let mut stopping = watch::Sender::new(false);
    // Without TLS, this receiver has no sender, and never reports a change.
    let mut removals = tls.map_or_else(|| watch::Sender::new(0).subscribe(), Tls::removals);
    let mut shutdown = std::pin::pin!(shutdown);
    loop {
        tokio::select! {
            () = &mut shutdown => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            Ok(()) = removals.changed() => {
                stopping.send_replace(true);
                // This does not affect the connections that are accepted from now on.
                stopping = watch::Sender::new(false);
            }
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    // Don't let a flood of new connections delay the release of finished ones.
                    while connections.try_join_next().is_some() {}
                    if by_age.is_full() {
                        refused();
                        // Wait until a connection has ended. Otherwise, a flood of new connections could use up all file
                        // descriptors before the runtime drops the closed ones.
                        if by_age.close_oldest() {
                            connections.join_next().await;
                        }
                    }
                    // Disable Nagle's algorithm: responses are written in full, so waiting for more data would only
                    // delay them.
                    if let Err(error) = stream.set_nodelay(true) {
                        tracing::debug!(%error, "failed to set TCP_NODELAY");
                    }
                    let replaceable = by_age.replaceable();
                    let own = Arc::downgrade(&replaceable.own);
                    let handle = connections.spawn(serve(stream, replaceable, stopping.subscribe()));
                    by_age.push(own, handle);
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, open = connections.len(), "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
    // Close the listener before draining, so that new clients are refused immediately instead of waiting in the
    // backlog.
    for stream in close(listener) {
        connections.spawn(serve(stream, by_age.replaceable(), stopping.subscribe()));
    }
    stopping.send_replace(true);
    let drained = async { while connections.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(drain, drained).await;
    let unfinished = connections.len();
    connections.shutdown().await;
    unfinished
}

/// Closes a listener, and returns the connections in its backlog. Their clients may already have sent a request.
fn close(listener: TcpListener) -> Vec<TcpStream> {
    // The listener does not block, so this ends once the backlog is empty.
    let Ok(listener) = listener.into_std() else { return Vec::new() };
    let waiting = listener.incoming().map_while(Result::ok).take(BACKLOG_SERVED_MAX);
    waiting
        .filter_map(|stream| stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)).ok())
        .collect()
}

/// The connections that the server may close to make room for newer ones.
struct ByAge {
    /// The oldest connections come first. Those that no longer hold their [`Replaceable`] are removed later.
    handles: VecDeque<(Weak<()>, AbortHandle)>,
    /// Each [`Replaceable`] has a clone of this value.
    all: Arc<()>,
    max: usize,
}

impl ByAge {
    fn new(max: usize) -> ByAge {
        ByAge { handles: VecDeque::new(), all: Arc::default(), max }
    }

    fn replaceable(&self) -> Replaceable {
        Replaceable { own: Arc::default(), _all: self.all.clone() }
    }

    fn is_full(&self) -> bool {
        Arc::strong_count(&self.all) > self.max
    }

    /// Adds a connection. `own` belongs to its [`Replaceable`].
    fn push(&mut self, own: Weak<()>, handle: AbortHandle) {
        // Remove stale handles, because a handle keeps its connection's memory allocated. Long-lived connections at the
        // front can hide stale handles, so sweep the whole queue at twice the limit, when at least half are stale.
        while self.handles.front().is_some_and(|(own, _)| own.strong_count() == 0) {
            self.handles.pop_front();
        }
        if self.handles.len() >= 2 * self.max {
            self.handles.retain(|(own, _)| own.strong_count() > 0);
        }
        self.handles.push_back((own, handle));
    }

    /// Returns false if there is no connection to close, because all of them have dropped their [`Replaceable`].
    fn close_oldest(&mut self) -> bool {
        while let Some((own, oldest)) = self.handles.pop_front() {
            if own.strong_count() > 0 {
                oldest.abort();
                return true;
            }
        }
        false
    }
}

/// Returns whether an `accept` error concerns the incoming connection and not the listener.
fn is_connection_error(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a connection that ends when the returned value is dropped.
    fn connect(by_age: &mut ByAge) -> (Replaceable, tokio::task::JoinHandle<()>) {
        let replaceable = by_age.replaceable();
        let task = tokio::spawn(std::future::pending::<()>());
        by_age.push(Arc::downgrade(&replaceable.own), task.abort_handle());
        (replaceable, task)
    }

    /// Models a scraper that keeps its connection, and a probe that opens a new one each time.
    #[tokio::test]
    async fn handles_of_finished_connections_are_dropped() {
        let mut by_age = ByAge::new(4);
        let (_open, task) = connect(&mut by_age);
        for _ in 0..100 {
            drop(connect(&mut by_age));
            assert!(by_age.handles.len() <= 2 * by_age.max, "{}", by_age.handles.len());
        }
        assert!(by_age.close_oldest());
        assert!(task.await.unwrap_err().is_cancelled());
    }

    #[tokio::test]
    async fn only_replaceable_connections_are_counted_and_closed() {
        let mut by_age = ByAge::new(2);
        let (first, kept) = connect(&mut by_age);
        let (_second, closed) = connect(&mut by_age);
        assert!(by_age.is_full());
        drop(first);
        assert!(!by_age.is_full());
        assert!(by_age.close_oldest());
        assert!(closed.await.unwrap_err().is_cancelled());
        assert!(!kept.is_finished());
    }
}
