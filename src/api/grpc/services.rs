//! Builds the gRPC services of a port, and passes each admitted call to the one that its path names.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::{Future, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service as _};
use tonic::{Code, Status};

use super::{NodeService, cluster, health, kv, legacy};
use crate::access::{Method, Pool};
use crate::api::ControlPlane;
use crate::api::admission::origin::Origin;
use crate::api::admission::request_body::DrainedBody;
use crate::budget::refusal_log;
use crate::error::{Error, Happened, Reason, excerpt, from_status, to_status};
use crate::node::Node;
use crate::proto::original::rush_kv_server::RushKvServer;
use crate::proto::v1::backup_server::BackupServer;
use crate::proto::v1::cluster_server::ClusterServer;
use crate::proto::v1::kv_server::KvServer;
use crate::proto::v1::maintenance_server::MaintenanceServer;
use crate::proto::v1::peer_server::PeerServer;
use crate::proto::v1::usage_server::UsageServer;
use crate::proto::v1::users_server::UsersServer;
use crate::{limits, metrics};

/// The descriptors of all services.
pub(in crate::api) const DESCRIPTOR_SETS: [&[u8]; 4] = [
    crate::proto::DESCRIPTORS,
    tonic_health::pb::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
];

/// The services of a port, by name.
#[derive(Default)]
pub(in crate::api) struct Services(HashMap<&'static str, Handler>);

type Handler = Box<dyn Fn(Request<Body>) -> BoxFuture<Response<Body>, Infallible> + Send + Sync>;

/// Wraps a service in a [`Handler`] that decodes messages of at most `$bytes_max`.
macro_rules! handler {
    ($server:expr) => {
        handler!($server, limits::DECODE_BYTES_MAX, std::convert::identity)
    };
    ($server:expr, $bytes_max:expr, $convert_body:expr) => {{
        let server = $server.max_decoding_message_size($bytes_max);
        Box::new(move |request: Request<Body>| server.clone().call(request.map($convert_body))) as Handler
    }};
}

impl Services {
    /// Returns the services for administrators and other nodes. They use the parts of a real node.
    pub fn of_node(node: Arc<Node>, metrics: Arc<metrics::Grpc>) -> Services {
        let transport = node.transport.server(node.replicas.clone());
        let transport = move |request: Request<Body>| transport.clone().call(request);
        let service = NodeService { node: node.clone(), metrics };
        let peers = handler!(PeerServer::new(service.clone()));
        let checked_peers = move |request: Request<Body>| {
            let number = request.headers().get(crate::transport::NODE).map(|value| value.to_str());
            match node.membership.check_recipient(number.map(|number| number.unwrap_or_default())) {
                Ok(()) => peers(request),
                Err(error) => Box::pin(ready(Ok(to_status(&error).into_http()))),
            }
        };
        Services(HashMap::from([
            ("rushkv.v1.Transport", Box::new(transport) as Handler),
            ("rushkv.v1.Maintenance", handler!(MaintenanceServer::new(service.clone()))),
            ("rushkv.v1.Users", handler!(UsersServer::new(service.clone()))),
            ("rushkv.v1.Usage", handler!(UsageServer::new(service.clone()))),
            ("rushkv.v1.Backup", handler!(BackupServer::new(service))),
            ("rushkv.v1.Peer", Box::new(checked_peers) as Handler),
        ]))
    }

    /// Adds the services for applications, which also run on the fake node of the tests.
    ///
    /// # Errors
    /// Returns an error if the descriptors can't be decoded, which is a bug in the build.
    pub fn add_for_clients<N: ControlPlane>(
        &mut self,
        node: Arc<N>,
        health: &Arc<health::Health<N>>,
        metrics: &Arc<metrics::Grpc>,
    ) -> io::Result<()> {
        let reflection = || {
            // Each version of the reflection service adds its own descriptors.
            let [own, health, ..] = DESCRIPTOR_SETS;
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(own)
                .register_encoded_file_descriptor_set(health)
                // With this, grpcurl shows the reason of an error.
                .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        };
        let v1 = reflection().build_v1().map_err(io::Error::other)?;
        let v1alpha = reflection().build_v1alpha().map_err(io::Error::other)?;
        let probe_max = limits::PROBE_BYTES_MAX;
        self.0.extend([
            ("rushkv.RushKV", handler!(RushKvServer::new(legacy::Service::new(node.clone())))),
            ("rushkv.v1.Kv", handler!(KvServer::new(kv::Service::new(node.clone(), metrics.clone())))),
            ("rushkv.v1.Cluster", handler!(ClusterServer::new(cluster::Service::new(node)))),
            ("grpc.health.v1.Health", handler!(health.service(), probe_max, std::convert::identity)),
            ("grpc.reflection.v1.ServerReflection", handler!(v1, probe_max, DrainedBody::new)),
            ("grpc.reflection.v1alpha.ServerReflection", handler!(v1alpha, probe_max, DrainedBody::new)),
        ]);
        Ok(())
    }

    /// Passes an admitted call to its service.
    pub fn call(
        &self,
        method: &Method,
        request: Request<Body>,
        origin: &Origin,
    ) -> impl Future<Output = Response<Body>> + use<> {
        let (service, _) = method.path[1..].split_once('/').expect("METHODS holds /service/method");
        let response = match self.0.get(service) {
            Some(handler) => handler(request),
            None => Box::pin(ready(Ok(to_status(&unknown_method(method.path)).into_http()))),
        };
        let (has_details, client) =
            (method.pool != Pool::Transport && !service.starts_with("grpc."), origin.connection.address);
        response.map(move |Ok(it)| if has_details { with_detail(it, client) } else { it })
    }
}

pub(in crate::api) fn unknown_method(path: &str) -> Error {
    Error::new(Reason::Unimplemented, format!("this server has no method {:?}", excerpt(path)))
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
