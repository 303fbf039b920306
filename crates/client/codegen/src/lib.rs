//! Generates the messages, clients and servers in `crates/client/src/proto/` from `proto/`.
//!
//! The generated code is committed, so that users of `rushkv-client` don't need a protobuf compiler or its
//! dependencies. `make generate` updates it; a test fails if it is stale.

use std::error::Error;
use std::path::{Path, PathBuf};

const PROTOS: [&str; 7] = [
    "rushkv.proto",
    "rushkv/v1/kv.proto",
    "rushkv/v1/cluster.proto",
    "rushkv/v1/transport.proto",
    "rushkv/v1/maintenance.proto",
    "rushkv/v1/users.proto",
    "rushkv/v1/peer.proto",
];

/// The generated files: one for each protobuf package.
pub const FILES: [&str; 2] = ["rushkv.rs", "rushkv.v1.rs"];

/// Returns the root directory of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Returns the directory that contains the committed files.
pub fn committed() -> PathBuf {
    repository().join("crates/client/src/proto")
}

/// Generates [`FILES`] in the directory `out`.
pub fn generate(out: &Path) -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(PROTOS, [repository().join("proto")])?;
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::proto::codec::ProstCodec")
        .server_mod_attribute(".", "#[cfg(any(test, feature = \"server\"))]")
        .emit_rerun_if_changed(false)
        .out_dir(out)
        .compile_fds(descriptors)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_committed_code_is_current() {
        let fresh = tempfile::tempdir().unwrap();
        generate(fresh.path()).unwrap();
        for file in FILES {
            let read = |dir: &Path| std::fs::read_to_string(dir.join(file)).unwrap();
            assert!(
                read(fresh.path()) == read(&committed()),
                "crates/client/src/proto/{file} is stale; run `make generate`"
            );
        }
    }
}
