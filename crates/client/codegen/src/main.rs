//! Updates `crates/client/src/proto/`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    rushkv_codegen::generate(&rushkv_codegen::committed())
}
