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
mod users;

use crate::error::{Result, to_status};

type RpcResult<T> = Result<tonic::Response<T>, tonic::Status>;

fn respond<T>(result: Result<T>) -> RpcResult<T> {
    result.map(tonic::Response::new).map_err(|error| to_status(&error))
}
