//! Compares the committed files with newly generated ones.

use std::path::Path;

use rushkv_codegen::{FILES, committed, generate};

#[test]
fn the_committed_code_is_current() {
    let fresh = tempfile::tempdir().unwrap();
    generate(fresh.path()).unwrap();
    for file in FILES {
        let read = |dir: &Path| std::fs::read(dir.join(file)).unwrap();
        assert!(
            read(fresh.path()) == read(&committed()),
            "crates/protocol/src/proto/{file} is stale; run `make generate`"
        );
    }
}
