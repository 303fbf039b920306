//! The port for monitoring: `/metrics` for Prometheus, `/livez` and `/readyz` for supervisors and load balancers.
//!
//! A node is live while all of its event loops respond. A node that is not live should be restarted. A node is ready
//! unless another node would serve clients better: see `cluster/status/readiness.rs`.
//!
//! Anyone may check whether the node is live and ready. To read the metrics or the details of problems, clients need
//! TLS and the token of a user with the rule `monitor`. Neither is needed if the node is not secured, or if
//! `metrics.open` is set. If only the local host can connect to this port, other clients get everything but the names of users
//! and quotas.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::routing::get;
use axum::{Extension, Router};
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus::Registry;
use rushkv_protocol::token::TokenHash;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tonic::codegen::Service as _;

use crate::access::Action;
use crate::api::ControlPlane;
use crate::api::admission::authenticator::Authenticator;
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

/// What all routes share.
struct Responder<N> {
    node: Arc<N>,
    registry: Registry,
    /// The tokens of all users. `None` if everyone who can connect may read the metrics and the details of problems.
    tokens: Option<watch::Receiver<Arc<TokenIndex>>>,
    /// Whether only the local host can connect.
    is_local: bool,
    /// Counts and logs rejected requests.
    authenticator: Arc<Authenticator>,
}

/// Who has sent a request. Each request has this in its extensions.
#[derive(Debug, Clone, Copy)]
struct Client {
    address: Option<SocketAddr>,
    is_encrypted: bool,
}

/// Which metrics a client may read.
#[derive(Debug, Clone, Copy)]
enum Access {
    All,
    /// All but the names of users and the prefixes of quotas.
    Anonymous,
}

/// Why a client may not read the metrics.
struct Denial {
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
    let tokens = (is_secured && !are_metrics_open).then(|| node.tokens());
    let authenticator = Authenticator::new(node.clone(), metrics);
    let router = routes(Responder { node, registry, tokens, is_local, authenticator });
    let refused = || tracing::debug!("closed the oldest HTTP connection: connection limit reached");
    let serve_one = |stream, replaceable, stopping| {
        connection(stream, tls.clone(), replaceable, router.clone(), stopping)
    };
    listen::run(listener, tls.as_deref(), CONNECTIONS_MAX, DRAIN, shutdown, refused, serve_one).await;
    Ok(())
}

/// Serves a connection, with or without TLS.
async fn connection(
    stream: TcpStream,
    tls: Option<Arc<Tls>>,
    _replaceable: Replaceable,
    router: Router,
    stopping: watch::Receiver<bool>,
) {
    let client = Client { address: stream.peer_addr().ok(), is_encrypted: false };
    let Some(tls) = tls else { return serve_http1(stream, client, router, stopping).await };
    let accepted = tokio::select! {
        accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept_http(stream)) => accepted,
        () = listen::stopped(stopping.clone()) => return,
    };
    match accepted {
        Ok(Ok(Accepted::Plaintext(stream))) => serve_http1(stream, client, router, stopping).await,
        Ok(Ok(Accepted::Client(stream) | Accepted::Peer(stream))) => {
            // Box the future, so that connections without TLS don't need memory for it.
            Box::pin(serve_http1(stream, Client { is_encrypted: true, ..client }, router, stopping)).await;
        }
        Ok(Err(error)) => tracing::debug!(%error, "TLS handshake on the HTTP port failed"),
        Err(_) => {}
    }
}

async fn serve_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    client: Client,
    router: Router,
    stopping: watch::Receiver<bool>,
) {
    let service = service_fn(move |request: Request<Incoming>| {
        // No route has a body.
        let mut request = request.map(|_| Body::empty());
        request.extensions_mut().insert(client);
        router.clone().call(request)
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

fn routes<N: ControlPlane>(responder: Responder<N>) -> Router {
    Router::<Arc<Responder<N>>>::new()
        .route("/metrics", get(export_metrics::<N>))
        .route("/livez", get(check_liveness::<N>))
        .route("/readyz", get(check_readiness::<N>))
        .method_not_allowed_fallback(no_route)
        .fallback(no_route)
        .with_state(Arc::new(responder))
}

async fn export_metrics<N: ControlPlane>(
    State(responder): State<Arc<Responder<N>>>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
) -> Response<String> {
    let access = match responder.check_access(&headers, client) {
        Ok(access) => access,
        Err(Denial { status, label, message }) => {
            responder.authenticator.record_refusal(label, client.address, &format!("/metrics: {message}"));
            let mut response = text(status, message + "\n");
            if status == StatusCode::UNAUTHORIZED {
                let scheme = HeaderValue::from_static("Bearer");
                response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
            }
            return response;
        }
    };
    // Formatting the metrics takes time. Let other tasks run between the requests of a client that sends many of them.
    tokio::task::yield_now().await;
    let exported = match access {
        Access::All => metrics::text(&responder.registry),
        Access::Anonymous => metrics::anonymous_text(&responder.registry),
    };
    match exported {
        Ok(exported) => {
            let mut response = text(StatusCode::OK, exported);
            let content_type = HeaderValue::from_static(metrics::CONTENT_TYPE);
            response.headers_mut().insert(header::CONTENT_TYPE, content_type);
            response
        }
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

async fn check_liveness<N: ControlPlane>(
    State(responder): State<Arc<Responder<N>>>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
) -> Response<String> {
    let problem = liveness_problem(&*responder.node, PROBE_TIMEOUT).await;
    responder.respond_to_probe(&headers, client, &problem)
}

async fn check_readiness<N: ControlPlane>(
    State(responder): State<Arc<Responder<N>>>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
) -> Response<String> {
    let problems = responder.node.unready();
    let lines = problems.iter().map(|problem| format!("{}: {problem}\n", problem.kind.reason));
    responder.respond_to_probe(&headers, client, &lines.collect::<String>())
}

async fn no_route(method: Method) -> Response<String> {
    match method {
        Method::GET | Method::HEAD => text(StatusCode::NOT_FOUND, "use /metrics, /livez or /readyz\n".into()),
        _ => text(StatusCode::METHOD_NOT_ALLOWED, "use GET\n".into()),
    }
}

impl<N: ControlPlane> Responder<N> {
    /// Decides which metrics a client may read.
    fn check_access(&self, headers: &HeaderMap, client: Client) -> Result<Access, Denial> {
        match self.check_token(headers, client) {
            Err(_) if self.is_local => Ok(Access::Anonymous),
            checked => checked,
        }
    }

    fn check_token(&self, headers: &HeaderMap, client: Client) -> Result<Access, Denial> {
        let refuse = |status, label, message: &str| Err(Denial { status, label, message: message.into() });
        let Some(tokens) = &self.tokens else { return Ok(Access::All) };
        if !client.is_encrypted {
            let message =
                "use https and a token, or set metrics.open = true in the configuration of the node";
            return refuse(StatusCode::FORBIDDEN, "no_token", message);
        }
        let header = headers.get(header::AUTHORIZATION);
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
            Ok(login) if login.user.rules.allow(Action::Monitor) => Ok(Access::All),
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
    fn respond_to_probe(&self, headers: &HeaderMap, client: Client, problems: &str) -> Response<String> {
        let (status, message) = match problems {
            "" => (StatusCode::OK, "ok\n"),
            problems if self.check_access(headers, client).is_ok() => {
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
