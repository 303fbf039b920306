//! The gRPC API. `rushkv-protocol` defines the messages and services; `build.rs` generates their descriptors.

pub use rushkv_protocol::proto::{original, v1};

/// The files in `proto/` as an encoded `FileDescriptorSet`, for server reflection and grpcurl.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/rushkv.pb"));
