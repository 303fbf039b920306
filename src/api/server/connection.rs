//! Serves one connection to the gRPC port: the TLS handshake, the connection preface, and HTTP/2 or HTTP/1.1.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::graceful_close::{AnyStream, LentStream, lend};
use super::grpc::Dispatch;
use super::input_pacing::Pacing;
use super::streams::Streams;
use crate::api::admission::connection_state::{Connection, Remote};
use crate::api::admission::response::abort_if_unread;
use crate::api::http;
use crate::api::listen::{self, Replaceable};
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

/// How long a stopping server still serves connections that are idle or new. HTTP/1.1 has no message that could warn them,
/// and a request that is on its way when they are closed would have an unknown outcome.
const LAST_REQUEST_WAIT: Duration = Duration::from_secs(1);

/// Asks clients to close an idle connection before [`limits::HTTP1_IDLE_MAX`], for the same reason.
const KEEP_ALIVE: HeaderValue = HeaderValue::from_static("timeout=70");

/// How long a client has to finish its calls and read their errors, once its connection must end because of its token.
/// A removed user must hold nothing after a second.
const REJECTED_GRACE: Duration = Duration::from_millis(750);

/// A connection that has not yet completed the TLS handshake and sent the HTTP/2 preface.
struct Opening {
    replaceable: Replaceable,
    deadline: Instant,
    address: Option<SocketAddr>,
}

/// What a connection has started with.
enum Start {
    /// Another node, whose preface has to arrive by this time.
    Peer(Instant),
    Http2,
    /// The first bytes of a request, whose headers have to arrive by this time.
    Http1(Bytes, Instant),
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

/// Serves one connection to a Unix socket until it closes. `remote` takes the ID of the local user.
pub(super) async fn serve_local(
    stream: UnixStream,
    remote: fn(u32) -> Remote,
    dispatch: Arc<Dispatch>,
    stopping: watch::Receiver<bool>,
) {
    let Ok(peer) = stream.peer_cred() else { return };
    let deadline = Instant::now() + dispatch.options.handshake;
    let mut stream: AnyStream = Box::new(stream);
    if let Some(start) = read_start(&mut stream, deadline, &dispatch, &stopping).await {
        let state = Connection::new(&dispatch.pools, (remote(peer.uid()), None), false, None);
        serve_requests(stream, start, state, dispatch, stopping).await;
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
        () = last_request_is_over(&stopping) => return,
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

            let state = Connection::new(&dispatch.pools, (Remote::Node, address), false, None);
            serve_requests(Box::new(stream), Start::Peer(deadline), state, dispatch, stopping).await;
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

/// Closes a connection that does not use TLS. Sends an alert, from which gRPC clients can tell that the node requires TLS,
/// or an error that people can read.
async fn refuse_plaintext(stream: TcpStream) {
    let (mut stream, deadline): (AnyStream, _) = (Box::new(stream), Instant::now() + LINGER_MAX);
    let refusal = match timeout_at(deadline, preface(&mut stream, deadline)).await {
        Ok(Ok(Some(Start::Http1(..)))) => http::tls_required().into_bytes(),
        _ => TLS_ALERT.to_vec(),
    };
    // Ignore an error: the client may have closed the connection already.
    let _ = stream.write_all(&refusal).await;
    let (lent, returned) = lend(stream, Bytes::new(), None);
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
    let Some(start) = read_start(&mut stream, opening.deadline, &dispatch, &stopping).await else { return };
    // If clients need a token, the connection stays replaceable until a token arrives. Otherwise, anyone could use up
    // all connections.
    let is_stranger = dispatch.gate.authenticator.needs_token(remote);
    let replaceable = is_stranger.then_some(opening.replaceable);
    let state = Connection::new(&dispatch.pools, (remote, opening.address), is_stranger, replaceable);
    let has_share = remote != Remote::Anonymous || dispatch.gate.authenticator.admit_anonymous(&state);
    match dispatch.clients.clone().try_acquire_owned() {
        Ok(_permit) if has_share => serve_requests(stream, start, state, dispatch, stopping).await,
        _ => dispatch.closed("limit", opening.address, "too many connections are open; closed a new one"),
    }
}

/// Returns `None` if the connection must be closed.
async fn read_start(
    stream: &mut AnyStream,
    deadline: Instant,
    dispatch: &Dispatch,
    stopping: &watch::Receiver<bool>,
) -> Option<Start> {
    // Read the preface here, because hyper would wait for it without a timeout.
    let preface = tokio::select! {
        read = timeout_at(deadline, preface(stream, deadline)) => read,
        () = last_request_is_over(stopping) => return None,
    };
    match preface {
        Ok(Ok(Some(start))) => return Some(start),
        Ok(Ok(None)) => dispatch.metrics.connection_refused("not_http"),
        // The client closed the connection before it had sent the whole preface, as port checks do.
        Ok(Err(_)) => {}
        Err(_) => dispatch.metrics.connection_refused("silent"),
    }
    None
}

/// Serves a connection until it closes, or exceeds a limit.
async fn serve_requests(
    stream: AnyStream,
    start: Start,
    state: Arc<Connection>,
    dispatch: Arc<Dispatch>,
    stopping: watch::Receiver<bool>,
) {
    let (mut stream, returned_stream) = match &start {
        Start::Peer(deadline) => lend(stream, Bytes::new(), Some(*deadline)),
        Start::Http2 => lend(stream, Bytes::from_static(&PREFACE), None),
        Start::Http1(read, _) => lend(stream, read.clone(), None),
    };
    let is_http1 = matches!(start, Start::Http1(..));
    stream.pacing = (state.remote != Remote::Node).then(|| Pacing::new(state.clone(), is_http1));
    let is_rejected = Notify::new();
    let must_end = async {
        tokio::select! {
            () = listen::stopped(stopping.clone()), if !is_http1 => {}
            () = last_request_is_over(&stopping) => {}
            () = is_rejected.notified() => {}
        }
    };
    // Resolves to true if the client may still have to read a response. At that point, the stream has been returned.
    let served = async {
        match start {
            Start::Http1(_, deadline) => {
                serve_http1(stream, deadline, &state, &dispatch, &stopping, must_end).await
            }
            _ => serve_http2(stream, &state, &dispatch, &stopping, must_end).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "connection failed");
                false
            }),
        }
    };
    tokio::select! {
        must_linger = served => if must_linger {
            returned_stream.close(LINGER_MAX).await;
        },
        // Wait for twice the idle limit. By then, every stream that can be reset individually has been reset.
        count = state.lingering.wait_until_stuck(dispatch.options.response_idle * 2) => {
            dispatch.metrics.responses_aborted.inc_by(count as u64);
            dispatch.closed("unread", state.address, UNREAD);
        }
        () = state.overflow.notified() => dispatch.closed("unread", state.address, UNREAD),
        () = reject(&state, &dispatch, &is_rejected) => {}
    }
}

async fn last_request_is_over(stopping: &watch::Receiver<bool>) {
    listen::stopped(stopping.clone()).await;
    sleep(LAST_REQUEST_WAIT).await;
}

async fn serve_http1(
    stream: LentStream,
    deadline: Instant,
    state: &Arc<Connection>,
    dispatch: &Arc<Dispatch>,
    stopping: &watch::Receiver<bool>,
    must_end: impl Future<Output = ()>,
) -> bool {
    let has_request = AtomicBool::new(false);
    let service = service_fn(|request| {
        has_request.store(true, Ordering::Relaxed);
        dispatch.call(request, state, stopping).map_ok(|mut response| {
            match *stopping.borrow() {
                true => response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close")),
                false => response.headers_mut().insert("keep-alive", KEEP_ALIVE),
            };
            response
        })
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(limits::HTTP1_IDLE_MAX)
        .max_buf_size(limits::HEADER_BYTES_MAX as usize);
    let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    let is_silent = async {
        sleep_until(deadline).await;
        !has_request.load(Ordering::Relaxed)
    };
    let served = async {
        tokio::select! {
            // hyper has already responded to a malformed request.
            _ = connection.as_mut() => {}
            true = is_silent => dispatch.metrics.connection_refused("silent"),
            () = must_end => {
                connection.as_mut().graceful_shutdown();
                let _ = timeout(limits::CALL_DEADLINE_MAX, connection.as_mut()).await;
            }
        }
    };
    abort_if_unread(served, dispatch.options.response_idle, dispatch.metrics.responses_aborted.clone()).await;
    true
}

/// Returns true after a graceful shutdown.
async fn serve_http2(
    stream: LentStream,
    state: &Arc<Connection>,
    dispatch: &Arc<Dispatch>,
    stopping: &watch::Receiver<bool>,
    must_end: impl Future<Output = ()>,
) -> hyper::Result<bool> {
    let aborted = dispatch.metrics.responses_aborted.clone();
    let mut streams = Streams::new(dispatch.options.response_idle, aborted);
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
    let service = service_fn(|request| dispatch.call(request, state, stopping));
    let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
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
            () = dispatch.gate.authenticator.revoked(state) => {}
        }
        is_rejected.notify_one();
        sleep(REJECTED_GRACE).await;
        if state.is_stranger() || dispatch.gate.authenticator.is_revoked(state) {
            return;
        }
    }
}

/// Reads the preface of HTTP/2, or until the input differs from it. Returns `None` if it can't be HTTP/1.1 either.
async fn preface(stream: &mut AnyStream, deadline: Instant) -> io::Result<Option<Start>> {
    let mut read = [0; PREFACE.len()];
    let mut len = 0;
    while len < PREFACE.len() {
        let count = stream.read(&mut read[len..]).await?;
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        len += count;
        if read[..len] != PREFACE[..len] {
            let is_verb = read[0].is_ascii_uppercase() && !read.starts_with(b"PRI ");
            return Ok(is_verb.then(|| Start::Http1(Bytes::copy_from_slice(&read[..len]), deadline)));
        }
    }
    Ok(Some(Start::Http2))
}

/// Runs a closure when dropped.
struct Guard<F: FnMut()>(F);

impl<F: FnMut()> Drop for Guard<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
