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
mod users;
pub(super) mod watch;
