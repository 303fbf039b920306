//! Updates `crates/protocol/src/proto/`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    rushkv_codegen::generate(&rushkv_codegen::committed())
}
