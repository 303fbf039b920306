//! The gRPC services, one file each.

mod backup;
mod cluster;
pub(super) mod health;
pub(super) mod kv;
pub(super) mod legacy;
mod maintenance;
mod peer;
pub(super) mod pipeline;
pub(super) mod services;
mod users;
pub(super) mod watch;
