//! The gRPC server. It passes all other requests on its port to the [HTTP API](crate::api::http).
//!
//! The server uses hyper directly instead of tonic's server. When a client's deadline passes, tonic's server responds
//! with `CANCELLED` and drops the call, so the client would not learn whether an in-flight write may have taken place.
//! tonic's server also has no connection limit and no drain deadline.

use std::collections::HashMap;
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
use tonic::codegen::http::{HeaderMap, Request, Response, Version, header};
use tonic::codegen::{BoxFuture, Service as _};
use tonic::{Code, Status};

use super::{connection, local_socket};
use crate::access::{self, Lifetime, Method, Pool, Right};
use crate::api::admission::caller::{Authenticator, Origin, connection_closing};
use crate::api::admission::connection_state::{Connection, Remote};
use crate::api::admission::fair_share::Pools;
use crate::api::admission::refusal_log;
use crate::api::admission::request_body::{CallGrants, DrainedBody, PartialMessage, RequestBody};
use crate::api::admission::response::{self, CallState, ResponseBody};
use crate::api::deadline::Clock;
use crate::api::grpc::pipeline::ShutdownSignal;
use crate::api::grpc::watch::use_own_body;
use crate::api::grpc::{backup, cluster, health, kv, legacy, maintenance, peer, users};
pub use crate::api::options::Options;
use crate::api::{Backend, http, listen};
use crate::error::{Error, Happened, Reason, excerpt, from_status, to_status};
use crate::proto::original::rush_kv_server::RushKvServer;
use crate::proto::v1::backup_server::BackupServer;
use crate::proto::v1::cluster_server::ClusterServer;
use crate::proto::v1::kv_server::KvServer;
use crate::proto::v1::maintenance_server::MaintenanceServer;
use crate::proto::v1::peer_server::PeerServer;
use crate::proto::v1::users_server::UsersServer;
use crate::router::authorization::on_behalf_of;
use crate::tls::Tls;
use crate::transport::CLUSTER;
use crate::{limits, metrics};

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

/// The descriptors of all services.
pub(in crate::api) const DESCRIPTOR_SETS: [&[u8]; 4] = [
    crate::proto::DESCRIPTORS,
    tonic_health::pb::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
];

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

type Handler = Box<dyn Fn(Request<Body>) -> BoxFuture<Response<Body>, Infallible> + Send + Sync>;

/// Fails unless the node belongs to the cluster with this id.
type ClusterCheck = Box<dyn Fn(&str) -> Result<(), Error> + Send + Sync>;

/// Dispatches calls to services by name, and holds the state that all calls share.
pub(in crate::api) struct Dispatch {
    services: HashMap<&'static str, Handler>,
    http: http::Routes,
    pub(in crate::api) authenticator: Arc<Authenticator>,
    /// `None` if the port only accepts plaintext.
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) is_disk_fast: Arc<dyn Fn() -> bool + Send + Sync>,
    check_cluster: ClusterCheck,
    pub(in crate::api) metrics: Arc<metrics::Grpc>,
    pub(super) pools: Arc<Pools>,
    /// One permit per connection from a client.
    pub(super) clients: Arc<Semaphore>,
    pub(in crate::api) options: Options,
}

/// Wraps a service in a [`Handler`].
macro_rules! handler {
    ($server:expr) => {
        handler!($server, std::convert::identity)
    };
    ($server:expr, $convert_body:expr) => {{
        let server = $server;
        Box::new(move |request: Request<Body>| server.clone().call(request.map($convert_body))) as Handler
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
            // Each version of the reflection service adds its own descriptors.
            let [own, health, ..] = DESCRIPTOR_SETS;
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(own)
                .register_encoded_file_descriptor_set(health)
                // With this, grpcurl shows the reason of an error.
                .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        };
        let pools = Pools::new(&options, metrics.answer_bytes.clone());
        node.report_problems_of_port(pools.clone());
        let tls = node.tls();
        let authenticator = Authenticator::new(node.clone(), metrics.clone());
        let reader = node.clone();
        let is_disk_fast = Arc::new(move || reader.is_disk_fast());
        let member = node.clone();
        let check_cluster = Box::new(move |id: &str| kv::check_cluster(&*member, Some(id)));
        let kv = kv::Service::new(node.clone(), metrics.clone());
        let (max, probe_max) = (limits::DECODE_BYTES_MAX, limits::PROBE_BYTES_MAX);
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
            ("grpc.health.v1.Health", handler!(health.service().max_decoding_message_size(probe_max))),
            (
                "grpc.reflection.v1.ServerReflection",
                handler!(
                    reflection().build_v1().map_err(io::Error::other)?.max_decoding_message_size(probe_max),
                    DrainedBody::new
                ),
            ),
            (
                "grpc.reflection.v1alpha.ServerReflection",
                handler!(
                    reflection()
                        .build_v1alpha()
                        .map_err(io::Error::other)?
                        .max_decoding_message_size(probe_max),
                    DrainedBody::new
                ),
            ),
        ];
        if let Some(node) = node.peer() {
            node.status.port_metrics.get_or_init(|| metrics.clone());
            let transport = node.transport.server(node.replicas.clone());
            services.push(("rushkv.v1.Transport", handler!(transport)));
            let maintenance = MaintenanceServer::new(maintenance::Service::new(node.clone()))
                .max_decoding_message_size(max);
            services.push(("rushkv.v1.Maintenance", handler!(maintenance)));
            let users = UsersServer::new(users::Service::new(node.clone())).max_decoding_message_size(max);
            services.push(("rushkv.v1.Users", handler!(users)));
            let backup =
                BackupServer::new(backup::Service { node: node.clone() }).max_decoding_message_size(max);
            services.push(("rushkv.v1.Backup", handler!(backup)));
            let peers = PeerServer::new(peer::Service::new(node.clone())).max_decoding_message_size(max);
            let peers = handler!(peers);
            let checked_peers = move |request: Request<Body>| {
                let number = request.headers().get(crate::transport::NODE).map(|value| value.to_str());
                match node.membership.check_recipient(number.map(|number| number.unwrap_or_default())) {
                    Ok(()) => peers(request),
                    Err(error) => Box::pin(ready(Ok(to_status(&error).into_http()))),
                }
            };
            services.push(("rushkv.v1.Peer", Box::new(checked_peers)));
        }
        Ok(Dispatch {
            services: services.into_iter().collect(),
            http: http::Routes::new(node, options.has_console)?,
            authenticator,
            tls,
            is_disk_fast,
            check_cluster,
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
            let port = http::Port {
                dispatch: self.clone(),
                connection: connection.clone(),
                stopping: stopping.clone(),
            };
            return Either::Right(Either::Left(
                self.http.call(request, port).map(|it| Ok(it.map(EitherBody::Right))),
            ));
        }
        let path = request.uri().path();
        let call = self.metrics.call(path);
        let method = access::method(path).ok_or_else(|| unknown_method(path));
        match method.and_then(|it| Ok((it, self.admit(it, request.headers(), connection, stopping)?))) {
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

    /// Checks the rights of the caller, and reserves the resources for a call.
    pub(in crate::api) fn admit(
        &self,
        method: &Method,
        headers: &HeaderMap,
        connection: &Arc<Connection>,
        stopping: &watch::Receiver<bool>,
    ) -> Result<Origin, Error> {
        // When a cluster secret is removed, connections from other nodes are closed gracefully. Someone who has the old
        // secret could keep such a connection open for a while, so reject new calls on it.
        if connection.remote == Remote::Node && *stopping.borrow() {
            return Err(connection_closing());
        }
        // Check this first, because another cluster would reject the token, and the client would not try the next node. A
        // pipeline checks each of its calls instead.
        if let Some(cluster) = headers.get(CLUSTER).filter(|_| method.lifetime != Lifetime::Pipelined) {
            (self.check_cluster)(&String::from_utf8_lossy(cluster.as_bytes()))?;
        }
        let caller = self.authenticator.identify(method, headers, connection)?;
        let share = caller.share(connection).clone();
        response::check_room(method, &share)?;
        let grants = Arc::new(CallGrants::new(method, &share, headers)?);
        Ok(Origin { connection: connection.clone(), caller, share, grants, is_forwarded: false })
    }

    /// Passes an admitted call to its service.
    pub(in crate::api) fn call_service(
        &self,
        method: &Method,
        request: Request<Body>,
        origin: &Origin,
    ) -> impl Future<Output = Response<Body>> + use<> {
        let (service, _) = method.path[1..].split_once('/').expect("METHODS holds /service/method");
        let response = match self.services.get(service) {
            Some(handler) => handler(request),
            None => Box::pin(ready(Ok(to_status(&unknown_method(method.path)).into_http()))),
        };
        // For calls on keys, the entry point does this.
        let login = origin.caller.login().filter(|_| method.right != Right::Keys).cloned();
        let (has_details, client) =
            (method.pool != Pool::Transport && !service.starts_with("grpc."), origin.connection.address);
        on_behalf_of(login, response)
            .map(move |Ok(it)| if has_details { with_detail(it, client) } else { it })
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        method: &'static Method,
        origin: Origin,
        call: metrics::Call,
        stopping: watch::Receiver<bool>,
    ) -> Result<Response<EitherBody<ResponseBody, http::Body>>, Infallible> {
        let mut response =
            self.call_service(method, prepare(request, method, origin.clone(), &stopping), &origin).await;
        let Origin { connection, caller, share, grants, .. } = origin;
        if method.pool == Pool::Streams {
            // The first request is gone. From now on, the pool of streams covers the memory.
            grants.bytes.shrink_to(0);
            use_own_body(&mut response);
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

fn unknown_method(path: &str) -> Error {
    Error::new(Reason::Unimplemented, format!("this server has no method {:?}", excerpt(path)))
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
    request.extensions_mut().insert(clock);
    request.extensions_mut().insert(origin);
    request.map(Body::new)
}

/// Adds an error detail to failures that have none, so that the client knows that the call had no effect. RushKV's
/// services attach a detail to every error. An error without a detail comes from tonic and occurred before the call
/// reached a service: the request was too large, was compressed or could not be decoded.
fn with_detail(response: Response<Body>, client: Option<SocketAddr>) -> Response<Body> {
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    let (reason, message) = match status.code() {
        Code::Ok => return response,
        code if !status.details().is_empty() => {
            if code == Code::InvalidArgument && from_status(&status, Happened::No).reason == Reason::TooLarge
            {
                refusal_log::limit_reached("size", client, status.message());
            }
            return response;
        }
        Code::OutOfRange | Code::ResourceExhausted => {
            let message = format!("the request is too large: {}", status.message());
            refusal_log::limit_reached("size", client, &message);
            (Reason::TooLarge, message)
        }
        Code::Unimplemented => (Reason::Unimplemented, "this server does not support compression".into()),
        _ => (Reason::InvalidArgument, format!("the request can't be decoded: {}", status.message())),
    };
    to_status(&Error::new(reason, message)).into_http()
}
