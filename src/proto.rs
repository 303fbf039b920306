//! The gRPC API, which `rushkv-protocol` defines.

pub use rushkv_protocol::proto::{DESCRIPTORS, original, v1};
