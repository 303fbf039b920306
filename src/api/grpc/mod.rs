//! The gRPC services, one file each.

pub(super) mod backup;
pub(super) mod cluster;
pub(super) mod health;
pub(super) mod kv;
pub(super) mod legacy;
pub(super) mod maintenance;
pub(super) mod peer;
pub(super) mod pipeline;
pub(super) mod users;
pub(super) mod watch;
