//! The gRPC services and the HTTP endpoint: thin adapters between the wire protocols and the node.
//!
//! The services check each request against the limits, convert it to the node's types, and convert the result back.
//! They make no decisions and never retry.
//!
//! - [`grpc`]: one port for all gRPC services: `rushkv.RushKV` (the six calls of the original Go version), those in
//!   `rushkv.v1`, health checks and reflection.
//! - [`http`]: `/metrics`, `/livez`, `/readyz`.

mod admission;
mod api;
mod backend;
mod entry;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod server;

pub use backend::Backend;

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;
