//! The gRPC and HTTP ports: connections, deadlines and shutdown.

pub(super) mod connection;
pub(super) mod deadline;
mod graceful_close;
pub mod grpc;
pub mod http;
mod input_pacing;
pub(super) mod listen;
mod local_socket;
mod streams;
