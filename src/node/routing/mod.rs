//! Runs each request on the node that leads its partition: this node or another one.

pub(super) mod deposed_leader;
pub(super) mod forward_limit;
mod forwarded;
pub(super) mod grpc_peers;
mod leader;
pub(super) mod local;
mod local_scan;
mod metadata;
pub(super) mod metrics;
pub(crate) mod peers;
pub(super) mod read_budget;
pub(super) mod remote;
pub(super) mod router;
pub(super) mod scan;
mod stale_read;
#[cfg(test)]
pub(super) mod tests;
