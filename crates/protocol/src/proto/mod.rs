//! Messages, clients and servers of the gRPC API, generated from `proto/` by `make generate`.

#![allow(missing_docs, clippy::all, clippy::pedantic)]

pub(crate) mod codec;
mod copy_position;
mod lists;
mod unknown_fields;

/// The original API of the Go version, with its six calls: `rushkv.RushKV`.
pub mod original {
    include!("rushkv.rs");
}

/// The current API: package `rushkv.v1`.
pub mod v1 {
    include!("rushkv.v1.rs");
    include!("writes.rs");
}

/// The files in `proto/` as an encoded `FileDescriptorSet`, for server reflection and grpcurl.
#[cfg(feature = "server")]
pub static DESCRIPTORS: &[u8] = include_bytes!("descriptors.pb");
