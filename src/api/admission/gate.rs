//! Admits or rejects each call of gRPC and HTTP, before its message is read.

use std::sync::Arc;

use tokio::sync::watch;
use tonic::codegen::http::HeaderMap;

use super::authenticator::Authenticator;
use super::caller::connection_closing;
use super::connection_state::{Connection, Remote};
use super::origin::Origin;
use super::request_body::CallGrants;
use super::response;
use crate::access::{Effect, Lifetime, Method};
use crate::api::{Backend, ControlPlane};
use crate::error::{Error, Reason, Result, excerpt, invalid};
use crate::metrics;
use crate::transport::{CLUSTER, REQUESTED_CLUSTER};

/// The methods of `Kv` that take an `Idempotency-Key` over HTTP.
pub(crate) const REPEATABLE_METHODS: [&str; 6] = ["Put", "Delete", "Add", "Touch", "BatchWrite", "Txn"];

/// The checks that all calls on a port have to pass.
pub(in crate::api) struct Gate {
    pub authenticator: Arc<Authenticator>,
    check_cluster: ClusterCheck,
}

/// Fails unless the node belongs to the cluster with this id.
type ClusterCheck = Box<dyn Fn(&str) -> Result<()> + Send + Sync>;

impl Gate {
    pub fn new<N: ControlPlane>(node: Arc<N>, metrics: Arc<metrics::Grpc>) -> Gate {
        let authenticator = Authenticator::new(node.clone(), metrics);
        Gate { authenticator, check_cluster: Box::new(move |id: &str| check_cluster(&*node, Some(id))) }
    }

    /// Checks the rights of the caller, and reserves the resources for a call.
    pub fn admit(
        &self,
        method: &Method,
        headers: &HeaderMap,
        connection: &Arc<Connection>,
        stopping: &watch::Receiver<bool>,
    ) -> Result<Origin> {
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
        if method.effect == Effect::Write {
            check_idempotency_key(method, headers)?;
            check_grpc_conditions(headers)?;
        }
        let share = caller.share(connection).clone();
        response::check_room(method, &share)?;
        let grants = Arc::new(CallGrants::new(method, &share, headers)?);
        let connection = connection.clone();
        Ok(Origin { connection, caller, share, grants })
    }
}

/// A client that sends such a header repeats its write, and relies on the server to notice.
fn check_idempotency_key(method: &Method, headers: &HeaderMap) -> Result<()> {
    let is_supported = |name: &str| name == "idempotency-key" && is_repeatable(method) && !is_grpc(headers);
    let mut names = headers.keys().map(|name| name.as_str());
    let Some(name) = names.find(|name| name.ends_with("idempotency-key") && !is_supported(name)) else {
        return Ok(());
    };
    invalid(format!(
        "this call would ignore the header {}, so a repeated write could take effect twice; only the HTTP routes for keys, \
         batches and transactions take it, under the name Idempotency-Key",
        excerpt(name)
    ))
}

fn is_repeatable(method: &Method) -> bool {
    method.path.strip_prefix("/rushkv.v1.Kv/").is_some_and(|name| REPEATABLE_METHODS.contains(&name))
}

fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get("content-type").is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
}

/// gRPC has its preconditions in the request. Ignoring those of HTTP would make a write unconditional.
fn check_grpc_conditions(headers: &HeaderMap) -> Result<()> {
    let has_condition = headers.contains_key("if-match") || headers.contains_key("if-none-match");
    if has_condition && is_grpc(headers) {
        let message = "If-Match and If-None-Match are headers of the HTTP API; in gRPC, set the precondition of the request";
        return invalid(message);
    }
    Ok(())
}

/// Returns an error if the call is addressed to another cluster.
pub(in crate::api) fn check_cluster(node: &impl Backend, cluster: Option<&str>) -> Result<()> {
    let Some(cluster) = cluster.filter(|id| !node.belongs_to_cluster(id)) else { return Ok(()) };
    let message = "the call is addressed to a cluster that this node does not belong to; if the cluster is being \
                   restored, retry afterwards; if the node has started without its data, mount its disk; to use a new \
                   cluster, restart the client";
    Err(Error::new(Reason::WrongCluster, message).with(REQUESTED_CLUSTER, excerpt(cluster)))
}
