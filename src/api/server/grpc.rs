//! The gRPC server. It passes all other requests on its port to the [HTTP API](crate::api::http).
//!
//! The server uses hyper directly instead of tonic's server. When a client's deadline passes, tonic's server responds
//! with `CANCELLED` and drops the call, so the client would not learn whether an in-flight write may have taken place.
//! tonic's server also has no connection limit and no drain deadline.

use std::convert::Infallible;
use std::future::{Future, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::Either;
use http_body_util::Either as EitherBody;
use hyper::body::Incoming;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{Semaphore, watch};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, Version, header};

use super::{connection, local_socket};
use crate::access::{self, Lifetime, Method, Pool};
use crate::api::admission::connection_state::{Connection, Remote};
use crate::api::admission::gate::Gate;
use crate::api::admission::origin::Origin;
use crate::api::admission::request_body::{PartialMessage, RequestBody};
use crate::api::admission::response::{CallState, ResponseBody};
use crate::api::deadline::Clock;
use crate::api::grpc::health;
use crate::api::grpc::peer::FailedWith;
use crate::api::grpc::pipeline::ShutdownSignal;
use crate::api::grpc::services::{Services, unknown_method};
use crate::api::grpc::streaming::take_own_body;
pub use crate::api::options::Options;
use crate::api::{ControlPlane, http, listen};
use crate::budget::fair_share::Pools;
use crate::budget::refusal_log;
use crate::error::to_status;
use crate::metrics;
use crate::node::Node;
use crate::tls::Tls;

/// The sockets that the server accepts connections on.
#[derive(Debug)]
pub struct Listeners {
    pub port: TcpListener,
    /// For clients that can't use TLS. They act as the user `anonymous`.
    pub plaintext: Option<TcpListener>,
    /// The socket for the administrators of this machine.
    pub local: Option<UnixListener>,
    /// The socket for the backup service of this machine.
    pub local_backup: Option<UnixListener>,
}

impl From<TcpListener> for Listeners {
    fn from(port: TcpListener) -> Listeners {
        Listeners { port, plaintext: None, local: None, local_backup: None }
    }
}

/// Serves until `shutdown` resolves, then lets in-flight calls finish for up to `options.drain`.
///
/// # Errors
/// Returns an error if the service descriptors can't be decoded, which is a bug in the build.
pub async fn serve(
    listeners: impl Into<Listeners>,
    node: Arc<Node>,
    metrics: Arc<metrics::Grpc>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    node.status.port_metrics.get_or_init(|| metrics.clone());
    let services = Services::of_node(node.clone(), metrics.clone());
    serve_with(listeners.into(), node, services, metrics, options, shutdown).await
}

/// Like [`serve`], but for any node. The port has `services`, and those for applications.
pub(in crate::api) async fn serve_with<N: ControlPlane>(
    listeners: Listeners,
    node: Arc<N>,
    mut services: Services,
    metrics: Arc<metrics::Grpc>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let Listeners { port, plaintext, local, local_backup } = listeners;
    let health = health::Health::new(node.clone()).await;
    services.add_for_clients(node.clone(), &health, &metrics)?;
    let dispatch = Arc::new(Dispatch::new(node, services, metrics, options)?);

    let (stop, stopping) = watch::channel(false);
    let shutdown = async {
        tokio::select! {
            () = shutdown => {}
            () = health.watch() => {}
        }
        // Report NOT_SERVING before any connection closes, so that health watchers receive it.
        health.stop().await;
        stop.send_replace(true);
    };
    let accept_plaintext = async {
        match plaintext {
            Some(listener) => accept(listener, Remote::Anonymous, &dispatch, stopping.clone()).await,
            None => 0,
        }
    };
    let accept_local = local_socket::serve(local, Remote::Local, dispatch.clone(), stopping.clone());
    let accept_backup =
        local_socket::serve(local_backup, Remote::LocalBackup, dispatch.clone(), stopping.clone());
    let accept_port = accept(port, Remote::Unknown, &dispatch, stopping.clone());
    let ((), on_port, on_plaintext, (), ()) =
        tokio::join!(shutdown, accept_port, accept_plaintext, accept_local, accept_backup);
    let unfinished = on_port + on_plaintext;
    if unfinished > 0 {
        tracing::warn!(
            connections = unfinished,
            "closed connections that did not finish within the drain period"
        );
    }
    Ok(())
}

/// Accepts connections until `shutdown` becomes true. `plaintext` is the [`Remote`] of connections without TLS. Returns
/// the number of connections that did not finish within the drain period.
async fn accept(
    listener: TcpListener,
    plaintext: Remote,
    dispatch: &Arc<Dispatch>,
    shutdown: watch::Receiver<bool>,
) -> usize {
    listen::run(
        listener,
        dispatch.tls.as_deref(),
        dispatch.options.handshakes_max,
        dispatch.options.drain,
        listen::stopped(shutdown),
        || {
            dispatch.closed(
                "handshake_limit",
                None,
                "too many connections are in their handshake; closed the oldest",
            )
        },
        |stream, replaceable, stopping| {
            connection::serve(stream, plaintext, replaceable, dispatch.clone(), stopping)
        },
    )
    .await
}

/// Dispatches each request to gRPC or HTTP, and holds the state that all connections share.
pub(super) struct Dispatch {
    services: Arc<Services>,
    http: http::Routes,
    pub gate: Arc<Gate>,
    /// `None` if the port only accepts plaintext.
    pub tls: Option<Arc<Tls>>,
    pub metrics: Arc<metrics::Grpc>,
    pub pools: Arc<Pools>,
    /// One permit per connection from a client.
    pub clients: Arc<Semaphore>,
    pub options: Options,
}

impl Dispatch {
    fn new<N: ControlPlane>(
        node: Arc<N>,
        services: Services,
        metrics: Arc<metrics::Grpc>,
        options: Options,
    ) -> io::Result<Dispatch> {
        let pools = Pools::new(options.pool_sizes(), metrics.answer_bytes.clone());
        node.report_problems_of_port(pools.clone());
        let tls = node.tls();
        let gate = Arc::new(Gate::new(node.clone(), metrics.clone()));
        let services = Arc::new(services);
        let shared = http::Shared {
            gate: gate.clone(),
            services: services.clone(),
            metrics: metrics.clone(),
            host_names: options.host_names.clone(),
            work: node.work_budget(),
        };
        Ok(Dispatch {
            services,
            http: http::Routes::new(node, shared, options.has_console)?,
            gate,
            tls,
            metrics,
            pools,
            clients: Arc::new(Semaphore::new(options.connections_max)),
            options,
        })
    }

    /// Counts and logs a connection that the server closes because of a limit.
    pub(super) fn closed(&self, limit: &'static str, client: Option<SocketAddr>, problem: &str) {
        self.metrics.connection_refused(limit);
        refusal_log::limit_reached(limit, client, problem);
    }

    /// Handles a call. `stopping` becomes true when its connection has to end.
    ///
    /// The call is admitted or rejected immediately, not when its future is polled. Otherwise, the requests of many
    /// connections could wait in memory without being counted.
    pub(super) fn call(
        self: &Arc<Self>,
        request: Request<Incoming>,
        connection: &Arc<Connection>,
        stopping: &watch::Receiver<bool>,
    ) -> impl Future<Output = Result<Response<EitherBody<ResponseBody, http::Body>>, Infallible>> + use<>
    {
        let is_grpc = |value: &header::HeaderValue| value.as_bytes().starts_with(b"application/grpc");
        if request.version() != Version::HTTP_2
            || !request.headers().get(header::CONTENT_TYPE).is_some_and(is_grpc)
        {
            let response = self.http.call(request, connection, stopping);
            return Either::Right(Either::Left(response.map(|response| Ok(response.map(EitherBody::Right)))));
        }
        let path = request.uri().path();
        let call = self.metrics.call(path);
        let method = access::method(path).ok_or_else(|| unknown_method(path));
        let admitted = method.and_then(|method| {
            let origin = self.gate.admit(method, request.headers(), connection, stopping)?;
            Ok((method, origin))
        });
        match admitted {
            Ok((method, origin)) => {
                Either::Left(self.clone().respond(request, method, origin, call, stopping.clone()))
            }
            Err(error) => {
                let state = CallState::without_method(call, connection.refuse(), connection.clone());
                let response = ResponseBody::wrap(to_status(&error).into_http(), state, None);
                Either::Right(Either::Right(ready(Ok(response.map(EitherBody::Left)))))
            }
        }
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        method: &'static Method,
        origin: Origin,
        mut call: metrics::CallTimer,
        stopping: watch::Receiver<bool>,
    ) -> Result<Response<EitherBody<ResponseBody, http::Body>>, Infallible> {
        let mut response =
            self.services.call(method, prepare(request, method, origin.clone(), &stopping), &origin).await;
        if let Some(FailedWith(code)) = response.extensions().get() {
            call.failed(*code);
        }
        call.set_reason(origin.grants.reason.get().copied());
        let Origin { connection, caller, share, grants, .. } = origin;
        if method.pool == Pool::Streams {
            // The first request is gone. From now on, the pool of streams covers the memory.
            grants.bytes.shrink_to(0);
        }
        if method.lifetime != Lifetime::Unary
            && let Some(body) = take_own_body(response.extensions_mut())
        {
            *response.body_mut() = body;
        }
        let (revoked, stopping) = match method.lifetime {
            Lifetime::Unary | Lifetime::Pipelined => (None, None),
            Lifetime::Finite => (caller.revoked(), None),
            Lifetime::Endless | Lifetime::Duplex => (caller.revoked(), Some(stopping)),
        };
        let state =
            CallState { call, method: Some(method), connection, share, _grants: Some(grants), revoked };
        Ok(ResponseBody::wrap(response, state, stopping).map(EitherBody::Left))
    }
}

/// Limits the body of a request, and adds the extensions that the services need.
fn prepare(
    mut request: Request<Incoming>,
    method: &Method,
    origin: Origin,
    stopping: &watch::Receiver<bool>,
) -> Request<Body> {
    let clock = Clock::start(request.headers());
    let mut request = if method.lifetime == Lifetime::Pipelined {
        let partial = Arc::new(PartialMessage::new(&origin.share));
        request.extensions_mut().insert(partial.clone());
        request.extensions_mut().insert(ShutdownSignal(stopping.clone()));
        request.map(|body| RequestBody::messages(body, partial))
    } else {
        let body = |body| match method.pool {
            Pool::Transport => RequestBody::unbounded(body),
            _ => RequestBody::new(body, origin.grants.clone(), clock.unary().client),
        };
        request.map(body).map(|body| body.with_credential(origin.caller.credential(stopping)))
    };
    if let Some(address) = origin.connection.address.filter(|_| method.pool == Pool::Transport) {
        request.extensions_mut().insert(crate::transport::RemoteIp(address.ip()));
    }
    request.extensions_mut().insert(clock);
    request.extensions_mut().insert(origin);
    request.map(Body::new)
}
