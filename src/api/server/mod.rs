//! The port for gRPC and HTTP, and the port for monitoring: connections and shutdown.

mod connection;
mod graceful_close;
pub mod grpc;
mod input_pacing;
mod local_socket;
pub mod monitoring;
mod streams;
