//! Serves one connection to the gRPC port: the TLS handshake, the connection preface, and HTTP/2.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::graceful_close::{AnyStream, LentStream, ReturnedStream, lend};
use super::grpc::Dispatch;
use super::input_pacing::Pacing;
use super::listen::{self, Replaceable};
use super::streams::Streams;
use crate::api::admission::connection_state::Connection;
use crate::limits;
use crate::tls::{Accepted, Tls};

/// The connection preface that an HTTP/2 client sends (RFC 9113, section 3.4).
const PREFACE: [u8; 24] = *b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The fatal TLS alert "protocol version" (RFC 8446, section 6).
const TLS_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 70];

/// Idle connections are pinged at this interval, and closed if the ping is not acknowledged in time.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits on streams that a client resets before the server accepts them (CVE-2023-44487), and on streams that the
/// server resets because of client errors (CVE-2025-8671). If either limit is exceeded, the connection is closed.
const PENDING_RESETS_MAX: usize = 20;
const ERROR_RESETS_MAX: usize = 1024;

/// How long to wait during shutdown for a client to close its connection. Most clients close it as soon as they receive
/// the GOAWAY frame.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// How long a client has to finish its calls and read their errors, once its connection must end because of its token.
/// A removed user must hold nothing after a second.
const REJECTED_GRACE: Duration = Duration::from_millis(750);

/// Who opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Remote {
    /// Another node, which has proved that it has the cluster secret.
    Node,
    /// A client that uses TLS.
    Client,
    /// A client that can't use TLS, on the port that is reserved for such clients.
    Anonymous,
    /// A program on the same machine that uses the Unix socket, with the ID of its user.
    Local(u32),
    /// A client or a node that does not use TLS. Since it may be a node, all calls are allowed. A secured node does not
    /// accept such connections.
    Unknown,
}

/// A connection that has not yet completed the TLS handshake and sent the HTTP/2 preface.
struct Opening {
    replaceable: Replaceable,
    deadline: Instant,
    address: Option<SocketAddr>,
}

/// Serves one connection until it closes. `plaintext` is the [`Remote`] of connections without TLS. If it is
/// [`Remote::Anonymous`], the port accepts only plaintext.
pub(super) async fn serve(
    stream: TcpStream,
    plaintext: Remote,
    replaceable: Replaceable,
    dispatch: Arc<Dispatch>,
    stopping: watch::Receiver<bool>,
) {
    let open = dispatch.metrics.connections.clone();
    open.inc();
    let _open = Guard(move || open.dec());
    let deadline = Instant::now() + dispatch.options.handshake;
    let opening = Opening { replaceable, deadline, address: stream.peer_addr().ok() };
    match dispatch.tls.clone().filter(|_| plaintext != Remote::Anonymous) {
        None => serve_client(Box::new(stream), plaintext, opening, dispatch, stopping).await,
        // Box the future, so that connections without TLS don't need memory for it.
        Some(tls) => Box::pin(wait_for_tls(stream, tls, opening, dispatch, stopping)).await,
    }
}

/// Serves one connection to the Unix socket until it closes.
pub(super) async fn serve_local(
    stream: UnixStream,
    dispatch: Arc<Dispatch>,
    stopping: watch::Receiver<bool>,
) {
    let Ok(peer) = stream.peer_cred() else { return };
    let deadline = Instant::now() + dispatch.options.handshake;
    let mut stream: AnyStream = Box::new(stream);
    if has_preface(&mut stream, deadline, &dispatch, &stopping).await {
        let state = Connection::new(&dispatch.pools, (Remote::Local(peer.uid()), None), false, None);
        serve_http2(lend(stream, &PREFACE, None), state, dispatch, stopping).await;
    }
}

/// Performs the TLS handshake, and serves the connection.
async fn wait_for_tls(
    stream: TcpStream,
    tls: Arc<Tls>,
    opening: Opening,
    dispatch: Arc<Dispatch>,
    stopping: watch::Receiver<bool>,
) {
    let accepted = tokio::select! {
        accepted = timeout_at(opening.deadline, tls.accept(stream)) => accepted,
        () = listen::stopped(stopping.clone()) => return,
    };
    match accepted {
        Ok(Ok(Accepted::Client(stream))) => {
            serve_client(Box::new(stream), Remote::Client, opening, dispatch, stopping).await;
        }
        // Don't wait for the preface of another node, because it waits for the server's first frame (see
        // [`Tls::connect`]). Other nodes are exempt from the limits on connections, because the cluster depends on
        // them.
        Ok(Ok(Accepted::Peer(stream))) => {
            let Opening { replaceable, deadline, address } = opening;
            drop(replaceable);
            let stream = lend(Box::new(stream), &[], Some(deadline));
            let state = Connection::new(&dispatch.pools, (Remote::Node, address), false, None);
            serve_http2(stream, state, dispatch, stopping).await;
        }
        Ok(Ok(Accepted::Plaintext(stream))) if tls.transition().is_some() => {
            serve_client(Box::new(stream), Remote::Unknown, opening, dispatch, stopping).await;
        }
        Ok(Ok(Accepted::Plaintext(stream))) => {
            dispatch.metrics.connection_refused("plaintext");
            refuse_plaintext(stream).await;
        }
        // The client closed the connection, as port checks do.
        Ok(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => {}
        Ok(Err(error)) => {
            tracing::debug!(%error, "TLS handshake failed");
            dispatch.metrics.connection_refused("tls");
        }
        Err(_) => dispatch.metrics.connection_refused("silent"),
    }
}

/// Closes a connection that does not use TLS. Sends an alert, from which clients can tell that the node requires TLS.
async fn refuse_plaintext(mut stream: TcpStream) {
    // Ignore an error: the client may have closed the connection already.
    let _ = stream.write_all(&TLS_ALERT).await;
    let (lent, returned) = lend(Box::new(stream), &[], None);
    drop(lent);
    returned.close(LINGER_MAX).await;
}

/// Serves a client once it has sent the connection preface.
async fn serve_client(
    mut stream: AnyStream,
    remote: Remote,
    opening: Opening,
    dispatch: Arc<Dispatch>,
    stopping: watch::Receiver<bool>,
) {
    if !has_preface(&mut stream, opening.deadline, &dispatch, &stopping).await {
        return;
    }
    // If clients need a token, the connection stays replaceable until a token arrives. Otherwise, anyone could use up
    // all connections.
    let is_stranger = dispatch.authenticator.needs_token(remote);
    let replaceable = Some(opening.replaceable).filter(|_| is_stranger);
    let state = Connection::new(&dispatch.pools, (remote, opening.address), is_stranger, replaceable);
    let has_share = remote != Remote::Anonymous || dispatch.authenticator.admit_anonymous(&state);
    match dispatch.clients.clone().try_acquire_owned() {
        Ok(_permit) if has_share => {
            serve_http2(lend(stream, &PREFACE, None), state, dispatch, stopping).await
        }
        _ => dispatch.closed("limit", opening.address, "too many connections are open; closed a new one"),
    }
}

/// Reads the connection preface. Returns false if the connection must be closed.
async fn has_preface(
    stream: &mut AnyStream,
    deadline: Instant,
    dispatch: &Dispatch,
    stopping: &watch::Receiver<bool>,
) -> bool {
    // Read the preface here, because hyper would wait for it without a timeout. Besides, connections that don't use
    // HTTP/2 (from scanners, browsers or clients of other protocols) are then closed without a response.
    let preface = tokio::select! {
        read = timeout_at(deadline, preface(stream)) => read,
        () = listen::stopped(stopping.clone()) => return false,
    };
    match preface {
        Ok(Ok(true)) => return true,
        Ok(Ok(false)) => dispatch.metrics.connection_refused("not_http2"),
        // The client closed the connection before it had sent the whole preface, as port checks do.
        Ok(Err(_)) => {}
        Err(_) => dispatch.metrics.connection_refused("silent"),
    }
    false
}

async fn serve_http2(
    (mut stream, returned_stream): (LentStream, ReturnedStream),
    state: Arc<Connection>,
    dispatch: Arc<Dispatch>,
    stopping: watch::Receiver<bool>,
) {
    stream.pacing = (state.remote != Remote::Node).then(|| Pacing::new(state.clone()));
    let idle = dispatch.options.response_idle;
    let aborted = dispatch.metrics.responses_aborted.clone();
    let mut streams = Streams::new(idle, aborted.clone(), dispatch.is_disk_fast.clone());
    let mut builder = hyper::server::conn::http2::Builder::new(streams.executor());
    builder
        // gRPC does not use this header.
        .auto_date_header(false)
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits::STREAMS_PER_CONNECTION_MAX)
        .max_header_list_size(limits::HEADER_BYTES_MAX)
        .initial_stream_window_size(limits::STREAM_WINDOW)
        .initial_connection_window_size(limits::CONNECTION_WINDOW)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_local_error_reset_streams(ERROR_RESETS_MAX);
    let signal = stopping.clone();
    let is_rejected = Notify::new();
    let must_end = async {
        tokio::select! {
            () = listen::stopped(stopping) => {}
            () = is_rejected.notified() => {}
        }
    };
    let service = service_fn(|request| dispatch.call(request, &state, &signal));
    let connection = builder.serve_connection(TokioIo::new(stream), service);
    // Resolves to true after a graceful shutdown. At that point, the connection has been dropped, and has returned its
    // stream.
    let served = async {
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            ended = streams.run(connection.as_mut()) => ended.map(|()| false),
            () = must_end => {
                connection.as_mut().graceful_shutdown();
                // If the server is stopping, it closes the connection before this timeout expires.
                match timeout(limits::CALL_DEADLINE_MAX, streams.run(connection.as_mut())).await {
                    Ok(ended) => ended.map(|()| true),
                    Err(_) => Ok(false),
                }
            }
        }
    };
    tokio::select! {
        result = served => match result {
            Ok(true) => returned_stream.close(LINGER_MAX).await,
            Ok(false) => {}
            Err(error) => tracing::debug!(%error, "connection failed"),
        },
        // Wait for twice the idle limit. By then, every stream that can be reset individually has been reset.
        count = state.lingering.wait_until_stuck(idle * 2) => {
            aborted.inc_by(count as u64);
            dispatch.closed("unread", state.address, UNREAD);
        }
        () = state.overflow.notified() => dispatch.closed("unread", state.address, UNREAD),
        () = reject(&state, &dispatch, &is_rejected) => {}
    }
}

const UNREAD: &str = "closed a connection whose client does not read its responses";

/// Notifies `is_rejected` when a stranger has spent its budget, or when a token of the connection is no longer accepted.
/// Resolves if that is still so after a grace period.
async fn reject(state: &Connection, dispatch: &Dispatch, is_rejected: &Notify) {
    loop {
        tokio::select! {
            () = state.over_budget.notified() => {
                let problem = "closing a connection without a valid token: too many rejected calls or bytes";
                dispatch.closed("no_token", state.address, problem);
            }
            () = dispatch.authenticator.revoked(state) => {}
        }
        is_rejected.notify_one();
        sleep(REJECTED_GRACE).await;
        if state.is_stranger() || dispatch.authenticator.is_revoked(state) {
            return;
        }
    }
}

/// Reads the connection preface. Returns false as soon as the input differs from the expected bytes.
async fn preface(stream: &mut AnyStream) -> io::Result<bool> {
    let mut read = [0; PREFACE.len()];
    let mut len = 0;
    while len < PREFACE.len() {
        let count = stream.read(&mut read[len..]).await?;
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        len += count;
        if read[..len] != PREFACE[..len] {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Runs a closure when dropped.
struct Guard<F: FnMut()>(F);

impl<F: FnMut()> Drop for Guard<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
