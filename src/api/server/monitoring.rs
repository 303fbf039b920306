//! The port for monitoring: `/metrics` for Prometheus, `/livez` and `/readyz` for supervisors and load balancers.
//!
//! A node is live while all of its event loops respond. A node that is not live should be restarted. A node is ready
//! unless another node would serve clients better: see `cluster/status/readiness.rs`.
//!
//! Anyone may check whether the node is live and ready. To read the metrics or the details of problems, clients need
//! TLS and the token of a user with the rule `monitor`. Neither is needed if the node is not secured, if only the local
//! host can connect to this port, or if `metrics.open` is set.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus::Registry;
use rushkv_protocol::token::TokenHash;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tonic::codegen::http::request::Parts;

use crate::access::Action;
use crate::api::ControlPlane;
use crate::api::admission::caller::Authenticator;
use crate::api::listen::{self, Replaceable};
use crate::limits::HANDSHAKE_TIMEOUT;
use crate::meta::{TokenError, TokenIndex};
use crate::metrics;
use crate::runtime::unix_ms;
use crate::tls::{Accepted, Tls};

/// How long `/livez` waits for the node's event loops. They don't wait for the disk, but a busy machine may delay them.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of open connections, enough for a few scrapers and probes. When another client connects, the oldest
/// connection is closed, so that idle or slow clients can't block a supervisor's probe.
const CONNECTIONS_MAX: usize = 64;

/// How long a client may take to send a request's headers. This also limits how long a connection may stay idle.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a request, in bytes. Requests consist only of a path and headers.
const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// How long in-flight requests may take after shutdown begins.
const DRAIN: Duration = Duration::from_secs(1);

/// Responds to all requests.
struct Responder<N> {
    node: Arc<N>,
    registry: Registry,
    /// The tokens of all users. `None` if everyone who can connect may read the metrics and the details of problems.
    tokens: Option<watch::Receiver<Arc<TokenIndex>>>,
    /// Counts and logs rejected requests.
    authenticator: Arc<Authenticator>,
}

/// Who has sent a request.
#[derive(Debug, Clone, Copy)]
struct Client {
    address: Option<SocketAddr>,
    is_encrypted: bool,
}

/// Why a client may not read the metrics.
struct Refusal {
    status: StatusCode,
    /// The reason label for the metric that counts rejected calls.
    label: &'static str,
    /// What the client must change.
    message: String,
}

/// Serves until `shutdown` resolves. If `are_metrics_open` is true, everyone who can connect may read the metrics.
///
/// # Errors
/// Returns an error if the address of the listener is unknown. Errors from accepting connections are logged, and the
/// server continues.
pub async fn serve<N: ControlPlane>(
    listener: TcpListener,
    node: Arc<N>,
    registry: Registry,
    metrics: Arc<metrics::Grpc>,
    are_metrics_open: bool,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let tls = node.tls();
    // During a transition, Prometheus may still be configured for plaintext.
    let is_secured = tls.as_ref().is_some_and(|tls| tls.transition().is_none());
    let is_local = listener.local_addr()?.ip().to_canonical().is_loopback();
    let tokens = (is_secured && !is_local && !are_metrics_open).then(|| node.tokens());
    let authenticator = Authenticator::new(node.clone(), metrics);
    let responder = Arc::new(Responder { node, registry, tokens, authenticator });
    let refused = || tracing::debug!("closed the oldest HTTP connection: connection limit reached");
    let serve_one = |stream, replaceable, stopping| {
        connection(stream, tls.clone(), replaceable, responder.clone(), stopping)
    };
    listen::run(listener, tls.as_deref(), CONNECTIONS_MAX, DRAIN, shutdown, refused, serve_one).await;
    Ok(())
}

/// Serves a connection, with or without TLS.
async fn connection<N: ControlPlane>(
    stream: TcpStream,
    tls: Option<Arc<Tls>>,
    _replaceable: Replaceable,
    responder: Arc<Responder<N>>,
    stopping: watch::Receiver<bool>,
) {
    let client = Client { address: stream.peer_addr().ok(), is_encrypted: false };
    let Some(tls) = tls else { return serve_http1(stream, client, responder, stopping).await };
    let accepted = tokio::select! {
        accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept_http(stream)) => accepted,
        () = listen::stopped(stopping.clone()) => return,
    };
    match accepted {
        Ok(Ok(Accepted::Plaintext(stream))) => serve_http1(stream, client, responder, stopping).await,
        Ok(Ok(Accepted::Client(stream) | Accepted::Peer(stream))) => {
            // Box the future, so that connections without TLS don't need memory for it.
            Box::pin(serve_http1(stream, Client { is_encrypted: true, ..client }, responder, stopping)).await;
        }
        Ok(Err(error)) => tracing::debug!(%error, "TLS handshake on the HTTP port failed"),
        Err(_) => {}
    }
}

async fn serve_http1<N: ControlPlane>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    client: Client,
    responder: Arc<Responder<N>>,
    stopping: watch::Receiver<bool>,
) {
    let service = service_fn(move |request: Request<Incoming>| {
        let (head, _) = request.into_parts();
        let responder = responder.clone();
        async move { Ok::<_, Infallible>(responder.respond(&head, client).await) }
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADERS_TIMEOUT).max_buf_size(REQUEST_BYTES_MAX);
    let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = listen::stopped(stopping) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "HTTP connection failed");
    }
}

impl<N: ControlPlane> Responder<N> {
    async fn respond(&self, request: &Parts, client: Client) -> Response<String> {
        if !matches!(request.method, Method::GET | Method::HEAD) {
            return text(StatusCode::METHOD_NOT_ALLOWED, "use GET\n".into());
        }
        match request.uri.path() {
            "/metrics" => self.export_metrics(request, client).await,
            "/livez" => {
                let problem = liveness_problem(&*self.node, PROBE_TIMEOUT).await;
                self.respond_to_probe(request, client, &problem)
            }
            "/readyz" => {
                let problems = self.node.unready();
                let lines =
                    problems.iter().map(|problem| format!("{}: {}\n", problem.reason, problem.message));
                self.respond_to_probe(request, client, &lines.collect::<String>())
            }
            _ => text(StatusCode::NOT_FOUND, "use /metrics, /livez or /readyz\n".into()),
        }
    }

    async fn export_metrics(&self, request: &Parts, client: Client) -> Response<String> {
        if let Err(Refusal { status, label, message }) = self.check_access(request, client) {
            self.authenticator.record_refusal(label, client.address, &format!("/metrics: {message}"));
            let mut response = text(status, message + "\n");
            if status == StatusCode::UNAUTHORIZED {
                let scheme = HeaderValue::from_static("Bearer");
                response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
            }
            return response;
        }
        // Formatting the metrics takes time. Let other tasks run between the requests of a client that sends many of
        // them.
        tokio::task::yield_now().await;
        match metrics::text(&self.registry) {
            Ok(exported) => {
                let mut response = text(StatusCode::OK, exported);
                let content_type = HeaderValue::from_static(metrics::CONTENT_TYPE);
                response.headers_mut().insert(header::CONTENT_TYPE, content_type);
                response
            }
            Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }

    /// Checks that a client may read the metrics.
    fn check_access(&self, request: &Parts, client: Client) -> Result<(), Refusal> {
        let refuse = |status, label, message: &str| Err(Refusal { status, label, message: message.into() });
        let Some(tokens) = &self.tokens else { return Ok(()) };
        if !client.is_encrypted {
            let message =
                "use https and a token, or set metrics.open = true in the configuration of the node";
            return refuse(StatusCode::FORBIDDEN, "no_token", message);
        }
        let header = request.headers.get(header::AUTHORIZATION);
        let Some(token) = header.and_then(|value| TokenHash::from_header(value.as_bytes())) else {
            let message = "send the token of a user: authorization: Bearer TOKEN";
            let label = if header.is_some() { "invalid_token" } else { "no_token" };
            return refuse(StatusCode::UNAUTHORIZED, label, message);
        };
        let index = tokens.borrow().clone();
        match index.find(&token, unix_ms()) {
            Ok(_) if index.outdated.is_some() => refuse(
                StatusCode::SERVICE_UNAVAILABLE,
                "outdated_users",
                "the users of this node are outdated",
            ),
            Ok(login) if login.user.rules.allow(Action::Monitor) => Ok(()),
            Ok(login) => {
                let message = format!("the user {} needs the rule \"monitor\"", login.user.name);
                refuse(StatusCode::FORBIDDEN, "not_allowed", &message)
            }
            Err(TokenError::Expired) => {
                refuse(StatusCode::UNAUTHORIZED, "expired_token", "the token has expired")
            }
            Err(TokenError::Unknown) => {
                refuse(StatusCode::UNAUTHORIZED, "invalid_token", "the token is unknown or revoked")
            }
        }
    }

    /// Returns `ok` or the problems, followed by the node's name on the last line. The name shows whether the response
    /// came from the expected node or from another one at the same address. Clients without access only learn that
    /// there is a problem.
    fn respond_to_probe(&self, request: &Parts, client: Client, problems: &str) -> Response<String> {
        let (status, message) = match problems {
            "" => (StatusCode::OK, "ok\n"),
            problems if self.check_access(request, client).is_ok() => {
                (StatusCode::SERVICE_UNAVAILABLE, problems)
            }
            _ => (StatusCode::SERVICE_UNAVAILABLE, "the node has a problem\n"),
        };
        text(status, format!("{message}node: {}\n", self.node.name()))
    }
}

fn text(status: StatusCode, text: String) -> Response<String> {
    let mut response = Response::new(text);
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// Returns why the node is not live, as a line of text. The text is empty if the node is live.
async fn liveness_problem<N: ControlPlane>(node: &N, timeout: Duration) -> String {
    match tokio::time::timeout(timeout, node.probe()).await {
        Ok(Ok(())) => String::new(),
        Ok(Err(error)) => format!("{error}\n"),
        Err(_) => format!("the node's event loops did not respond within {} s\n", timeout.as_secs_f64()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fake::Fake;

    #[tokio::test]
    async fn a_stalled_node_is_not_live() {
        let node = Fake::default();
        assert_eq!(liveness_problem(&node, PROBE_TIMEOUT).await, "");
        node.stalled.store(true, std::sync::atomic::Ordering::Relaxed);
        let problem = liveness_problem(&node, Duration::from_millis(20)).await;
        assert_eq!(problem, "the node's event loops did not respond within 0.02 s\n");
    }
}
