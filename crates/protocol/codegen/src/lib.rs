//! Generates the messages, clients and servers in `crates/protocol/src/proto/` from `proto/`.
//!
//! The generated code is committed, so that users of `rushkv-client` don't need a protobuf compiler or its
//! dependencies. `make generate` updates it; a test fails if it is stale.

mod schemas;

use std::error::Error;
use std::path::{Path, PathBuf};

const PROTOS: [&str; 9] = [
    "rushkv.proto",
    "rushkv/v1/kv.proto",
    "rushkv/v1/cluster.proto",
    "rushkv/v1/transport.proto",
    "rushkv/v1/maintenance.proto",
    "rushkv/v1/users.proto",
    "rushkv/v1/usage.proto",
    "rushkv/v1/backup.proto",
    "rushkv/v1/peer.proto",
];

/// The generated files: one for each protobuf package, the conversions between the messages of batches and pipelines,
/// the fields of requests, and the descriptors.
pub const FILES: [&str; 5] = ["rushkv.rs", "rushkv.v1.rs", "writes.rs", "schemas.rs", "descriptors.pb"];

/// Returns the root directory of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Returns the directory that contains the committed files.
pub fn committed() -> PathBuf {
    repository().join("crates/protocol/src/proto")
}

/// Generates [`FILES`] in the directory `out`.
pub fn generate(out: &Path) -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(PROTOS, [repository().join("proto")])?;
    std::fs::write(out.join("descriptors.pb"), protox::prost::Message::encode_to_vec(&descriptors))?;
    let messages = descriptors.file.iter().flat_map(|file| &file.message_type);
    let fields =
        messages.filter(|message| message.name() == "WriteOperation").flat_map(|message| &message.field);
    let variant = |name: &str| name.split('_').map(|word| word[..1].to_uppercase() + &word[1..]).collect();
    let writes: Vec<String> = fields.map(|field| variant(field.name())).collect();
    std::fs::write(out.join("writes.rs"), conversions(&writes))?;
    std::fs::write(out.join("schemas.rs"), schemas::generate(&descriptors.file))?;
    tonic_prost_build::configure()
        .bytes(".")
        // Each call in a pipeline would otherwise be as large as this one.
        .boxed(".rushkv.v1.PipelineRequest.call.scan")
        .codec_path("crate::proto::codec::ProstCodec")
        .server_mod_attribute(".", "#[cfg(any(test, feature = \"server\"))]")
        .emit_rerun_if_changed(false)
        .out_dir(out)
        .compile_fds(descriptors)?;
    Ok(())
}

/// Batches, transactions and pipelines list the same writes in `oneof`s of their own. Returns the conversions between them, which
/// don't compile if one of the lists lacks a write.
fn conversions(writes: &[String]) -> String {
    let mut code = String::from("// This file is @generated from codegen/src/writes.template.\n");
    for line in include_str!("writes.template").split_inclusive('\n') {
        match line.contains("WRITE") {
            true => code.extend(writes.iter().map(|write| line.replace("WRITE", write))),
            false => code += line,
        }
    }
    code
}
