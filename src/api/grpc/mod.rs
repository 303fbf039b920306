//! The gRPC services, one file each.

mod backup;
mod cluster;
pub(super) mod health;
pub(super) mod kv;
mod kv_pipeline;
pub(super) mod legacy;
mod maintenance;
pub(super) mod peer;
pub(super) mod pipeline;
pub(super) mod services;
pub(super) mod streaming;
mod usage;
mod users;

use std::sync::Arc;

use crate::error::{Result, to_status};
use crate::metrics;
use crate::node::Node;

/// Implements the services that need a real node. They share one type, because the compiler proves for each such type
/// that a node is `Sync`, which takes seconds.
#[derive(Debug, Clone)]
struct NodeService {
    node: Arc<Node>,
    metrics: Arc<metrics::Grpc>,
}

type RpcResult<T> = Result<tonic::Response<T>, tonic::Status>;

fn respond<T>(result: Result<T>) -> RpcResult<T> {
    result.map(tonic::Response::new).map_err(|error| to_status(&error))
}
