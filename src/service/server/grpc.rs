//! The gRPC server.
//!
//! The server uses hyper directly instead of tonic's server. When a client's deadline passes, tonic's server responds
//! with `CANCELLED` and drops the call, so the client would not learn whether an in-flight write may have taken place.
//! tonic's server also has no connection limit and no drain deadline.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{Semaphore, watch};
use tonic::codegen::http::{Request, Response, StatusCode, header};
use tonic::codegen::{BoxFuture, Service as _};
use tonic::{Code, Status};

use super::connection::{self, Remote};
use super::deadline::Clock;
use super::{listen, local_socket};
use crate::error::{Error, Reason, to_status};
use crate::limits;
use crate::metrics;
use crate::proto::original::rush_kv_server::RushKvServer;
use crate::proto::v1::cluster_server::ClusterServer;
use crate::proto::v1::kv_server::KvServer;
use crate::proto::v1::maintenance_server::MaintenanceServer;
use crate::proto::v1::peer_server::PeerServer;
use crate::proto::v1::users_server::UsersServer;
use crate::service::Backend;
use crate::service::admission::caller::{Authenticator, Origin, connection_closing};
use crate::service::admission::fair_share::{Connection, Pools};
use crate::service::admission::request_body::{CallGrants, PartialMessage, RequestBody};
use crate::service::admission::response;
use crate::service::admission::response::{End, ResponseBody};
use crate::service::api::pipeline::ShutdownSignal;
use crate::service::api::{cluster, health, kv, legacy, maintenance, peer, users};
use crate::tls::Tls;

/// The sockets that the server accepts connections on.
#[derive(Debug)]
pub struct Listeners {
    pub port: TcpListener,
    /// For clients that can't use TLS. They act as the user `anonymous`.
    pub plaintext: Option<TcpListener>,
    /// The socket for the administrators of this machine.
    pub local: Option<UnixListener>,
}

impl From<TcpListener> for Listeners {
    fn from(port: TcpListener) -> Listeners {
        Listeners { port, plaintext: None, local: None }
    }
}

/// Limits and timeouts of the gRPC server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Maximum number of connections from clients after the HTTP/2 preface. Connections from other nodes don't count.
    pub connections_max: usize,
    /// Maximum number of connections per listener that have yet to complete the TLS handshake, send the HTTP/2 preface
    /// or (on a secured node) present a valid token. Beyond this limit, the oldest one is closed.
    pub handshakes_max: usize,
    pub calls_max: usize,
    pub scans_max: usize,
    /// Maximum total size of the requests in flight, in bytes.
    pub request_bytes_max: usize,
    /// Maximum total size of the responses that clients have not read yet, in bytes.
    pub response_bytes_max: usize,
    /// A response is aborted if the client reads nothing for this long.
    pub response_idle: Duration,
    /// How long in-flight calls may take after shutdown begins. After that, their connections are closed.
    pub drain: Duration,
    /// A connection that has not completed the TLS handshake and sent the HTTP/2 preface within this time is closed.
    pub handshake: Duration,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            connections_max: limits::CONNECTIONS_MAX,
            handshakes_max: limits::HANDSHAKES_MAX,
            calls_max: limits::CALLS_MAX,
            scans_max: limits::SCANS_MAX,
            request_bytes_max: limits::REQUEST_BYTES_MAX,
            response_bytes_max: limits::RESPONSE_BYTES_MAX,
            response_idle: limits::RESPONSE_IDLE_MAX,
            drain: Duration::from_secs(10),
            handshake: limits::HANDSHAKE_TIMEOUT,
        }
    }
}

/// Path of the call that carries Raft messages between two nodes, on one long-lived stream in each direction.
const EXCHANGE: &str = "/rushkv.v1.Transport/Exchange";

/// Path of the call that carries many requests on one stream. During shutdown, the stream ends when its in-flight
/// requests have finished.
const PIPELINE: &str = "/rushkv.v1.Kv/Pipeline";

/// Calls whose response stream has no natural end. The server ends them when it stops.
const LONG_LIVED: [&str; 5] = [
    EXCHANGE,
    "/rushkv.v1.Cluster/WatchTopology",
    "/grpc.health.v1.Health/Watch",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// Calls whose response stream may outlast the caller's rights. The server ends such a stream when the caller loses
/// these rights. Pipelines instead check the rights for each call.
pub(in crate::service) const REVOCABLE: [&str; 2] =
    ["/rushkv.v1.Kv/Scan", "/rushkv.v1.Cluster/WatchTopology"];

/// Serves until `shutdown` resolves, then lets in-flight calls finish for up to `options.drain`.
///
/// # Errors
/// Returns an error if the service descriptors can't be decoded, which is a bug in the build.
pub async fn serve<N: Backend>(
    listeners: impl Into<Listeners>,
    node: Arc<N>,
    metrics: Arc<metrics::Grpc>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let Listeners { port, plaintext, local } = listeners.into();
    let health = health::Health::new(node.clone()).await;
    let dispatch = Arc::new(Dispatch::new(node, &health, metrics, options)?);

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
    let accept_local = async {
        if let Some(listener) = local {
            local_socket::serve(listener, dispatch.clone(), stopping.clone()).await;
        }
    };
    let accept_port = accept(port, Remote::Unknown, &dispatch, stopping.clone());
    let ((), on_port, on_plaintext, ()) = tokio::join!(shutdown, accept_port, accept_plaintext, accept_local);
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
        || dispatch.metrics.connection_refused("handshake_limit"),
        |stream, replaceable, stopping| {
            connection::serve(stream, plaintext, replaceable, dispatch.clone(), stopping)
        },
    )
    .await
}

type Handler =
    Box<dyn Fn(Request<RequestBody>) -> BoxFuture<Response<tonic::body::Body>, Infallible> + Send + Sync>;

/// Dispatches calls to services by name, and holds the state that all calls share.
pub(super) struct Dispatch {
    services: HashMap<&'static str, Handler>,
    pub(super) authenticator: Arc<Authenticator>,
    /// `None` if the port only accepts plaintext.
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) is_disk_fast: Arc<dyn Fn() -> bool + Send + Sync>,
    pub(super) metrics: Arc<metrics::Grpc>,
    pub(super) pools: Pools,
    /// One permit per connection from a client.
    pub(super) clients: Arc<Semaphore>,
    pub(super) options: Options,
}

/// Wraps a service in a [`Handler`].
macro_rules! handler {
    ($server:expr) => {{
        let server = $server;
        Box::new(move |request: Request<RequestBody>| server.clone().call(request)) as Handler
    }};
}

impl Dispatch {
    fn new<N: Backend>(
        node: Arc<N>,
        health: &Arc<health::Health<N>>,
        metrics: Arc<metrics::Grpc>,
        options: Options,
    ) -> io::Result<Dispatch> {
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(crate::proto::DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let pools = Pools::new(&options, metrics.answer_bytes.clone());
        let tls = node.tls();
        let authenticator = Authenticator::new(node.clone(), metrics.clone());
        let reader = node.clone();
        let is_disk_fast = Arc::new(move || reader.is_disk_fast());
        let kv = kv::Service::new(node.clone(), metrics.clone());
        let max = limits::DECODE_BYTES_MAX;
        let mut services: Vec<(&'static str, Handler)> = vec![
            (
                "rushkv.RushKV",
                handler!(
                    RushKvServer::new(legacy::Service::new(node.clone())).max_decoding_message_size(max)
                ),
            ),
            ("rushkv.v1.Kv", handler!(KvServer::new(kv).max_decoding_message_size(max))),
            (
                "rushkv.v1.Cluster",
                handler!(
                    ClusterServer::new(cluster::Service::new(node.clone())).max_decoding_message_size(max)
                ),
            ),
            ("grpc.health.v1.Health", handler!(health.service())),
            (
                "grpc.reflection.v1.ServerReflection",
                handler!(reflection().build_v1().map_err(io::Error::other)?),
            ),
            (
                "grpc.reflection.v1alpha.ServerReflection",
                handler!(reflection().build_v1alpha().map_err(io::Error::other)?),
            ),
        ];
        if let Some(node) = node.peer() {
            let transport = node.transport().server(node.clone());
            services.push(("rushkv.v1.Transport", handler!(transport)));
            let maintenance = MaintenanceServer::new(maintenance::Service::new(node.clone()))
                .max_decoding_message_size(max);
            services.push(("rushkv.v1.Maintenance", handler!(maintenance)));
            let users = UsersServer::new(users::Service::new(node.clone())).max_decoding_message_size(max);
            services.push(("rushkv.v1.Users", handler!(users)));
            let peers = PeerServer::new(peer::Service::new(node.clone())).max_decoding_message_size(max);
            let peers = handler!(peers);
            let checked_peers = move |request: Request<RequestBody>| {
                let number = request.headers().get(crate::transport::NODE).map(|value| value.to_str());
                match node.check_recipient(number.map(|number| number.unwrap_or_default())) {
                    Ok(()) => peers(request),
                    Err(error) => Box::pin(std::future::ready(Ok(to_status(&error).into_http()))),
                }
            };
            services.push(("rushkv.v1.Peer", Box::new(checked_peers)));
        }
        Ok(Dispatch {
            services: services.into_iter().collect(),
            authenticator,
            tls,
            is_disk_fast,
            metrics,
            pools,
            clients: Arc::new(Semaphore::new(options.connections_max)),
            options,
        })
    }

    /// Handles a call. `stopping` becomes true when its connection has to end.
    pub(super) async fn call(
        self: Arc<Self>,
        request: Request<Incoming>,
        connection: Arc<Connection>,
        stopping: watch::Receiver<bool>,
    ) -> Result<Response<ResponseBody>, Infallible> {
        let path = request.uri().path();
        let call = self.metrics.call(path);
        let (grants, memory) = match path.starts_with("/grpc.") {
            true => (CallGrants::for_probe(&connection), connection.probe_memory.clone()),
            false => (CallGrants::new(&connection), connection.response_memory.clone()),
        };
        let grants = Arc::new(grants);
        let (is_long_lived, is_revocable) = (LONG_LIVED.contains(&path), REVOCABLE.contains(&path));
        let bound = response::bound(path);
        // When a cluster secret is removed, connections from other nodes are closed gracefully. Someone who has the old
        // secret could keep such a connection open for a while, so reject new calls on it.
        let is_ending = connection.remote == Remote::Node && *stopping.borrow();
        let identified = match is_ending {
            true => Err(connection_closing()),
            false => self.authenticator.identify(&request, &connection),
        };
        let admitted = identified.and_then(|caller| {
            bound.room.map_or(Ok(()), |room| memory.check_room(room))?;
            Ok(Origin { connection: connection.clone(), caller })
        });
        let (response, revoked) = match admitted {
            Ok(origin) => {
                let revoked = if is_revocable { origin.caller.revoked() } else { None };
                (self.respond(request, origin, &grants, &stopping).await, revoked)
            }
            Err(error) => (to_status(&error).into_http(), None),
        };
        let (parts, body) = response.into_parts();
        let end = End { stopping: is_long_lived.then_some(stopping), revoked };
        let response = (&parts.headers, body);
        let body = ResponseBody::new(response, call, grants, memory, &connection, bound.refusable, end);
        Ok(Response::from_parts(parts, body))
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
        origin: Origin,
        grants: &Arc<CallGrants>,
        stopping: &watch::Receiver<bool>,
    ) -> Response<tonic::body::Body> {
        let grpc = |value: &header::HeaderValue| value.as_bytes().starts_with(b"application/grpc");
        if !request.headers().get(header::CONTENT_TYPE).is_some_and(grpc) {
            // The gRPC protocol requires this status for any other content type.
            let mut response = Response::new(tonic::body::Body::empty());
            *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
            return response;
        }
        let refuse = |reason, message: String| to_status(&Error::new(reason, message)).into_http();
        let path = request.uri().path();
        let service =
            path.strip_prefix('/').and_then(|path| path.split_once('/')).map(|(service, _)| service);
        let Some((service, handler)) = service.and_then(|name| self.services.get_key_value(name)) else {
            return refuse(Reason::Unimplemented, format!("this server has no method {path:?}"));
        };
        if path == EXCHANGE {
            // The transport has limits of its own. Raft messages are never refused here, because replication must
            // continue under load.
            let credential = origin.caller.credential(stopping);
            let request = request.map(|body| RequestBody::unbounded(body).with_credential(credential));
            return match handler(request).await {
                Ok(response) => response,
                Err(never) => match never {},
            };
        }
        if let Err(error) = grants.admit() {
            return to_status(&error).into_http();
        }
        if path == PIPELINE {
            let partial = Arc::new(PartialMessage::new(&origin.connection));
            let mut request = request.map(|body| RequestBody::messages(body, partial.clone()));
            request.extensions_mut().insert(partial);
            request.extensions_mut().insert(origin);
            request.extensions_mut().insert(ShutdownSignal(stopping.clone()));
            return match handler(request).await {
                Ok(response) => with_detail(response),
                Err(never) => match never {},
            };
        }
        let clock = Clock::start(request.headers());
        let deadline = clock.limit(limits::CALL_DEADLINE_DEFAULT, limits::CALL_DEADLINE_MAX).client;
        let credential = origin.caller.credential(stopping);
        let mut request =
            request.map(|body| RequestBody::new(body, grants.clone(), deadline).with_credential(credential));
        request.extensions_mut().insert(clock);
        request.extensions_mut().insert(origin);
        match handler(request).await {
            Ok(response) if service.starts_with("grpc.") => response,
            Ok(response) => with_detail(response),
            Err(never) => match never {},
        }
    }
}

/// Adds an error detail to failures that have none, so that the client knows that the call had no effect. RushKV's
/// services attach a detail to every error. An error without a detail comes from tonic and occurred before the call
/// reached a service: the request was too large or could not be decoded.
fn with_detail(response: Response<tonic::body::Body>) -> Response<tonic::body::Body> {
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    if status.code() == Code::Ok || !status.details().is_empty() {
        return response;
    }
    let reason = match status.code() {
        Code::OutOfRange | Code::ResourceExhausted => Reason::TooLarge,
        Code::Unimplemented => Reason::Unimplemented,
        _ => Reason::InvalidArgument,
    };
    let message = match reason {
        Reason::TooLarge => format!("the request is too large: {}", status.message()),
        Reason::Unimplemented => format!("this server has no such method: {}", status.message()),
        _ => format!("the request can't be decoded: {}", status.message()),
    };
    to_status(&Error::new(reason, message)).into_http()
}
