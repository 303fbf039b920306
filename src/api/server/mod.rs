//! The port for gRPC and HTTP, and the port for monitoring: connections, deadlines and shutdown.

pub(super) mod connection;
pub(super) mod deadline;
mod graceful_close;
pub mod grpc;
mod input_pacing;
pub(super) mod listen;
mod local_socket;
pub mod monitoring;
mod streams;
