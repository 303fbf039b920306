//! Holds the promises of `docs/reference/compatibility.md`, with what each release has left in `tests/fixtures/releases`.
//!
//! If one of these tests fails, change the code. The fixtures of a published release never change.

mod api;
mod data;
mod interfaces;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Statements about an interface, such as that a field has a type. A compatible change only adds some.
type Promises = BTreeSet<String>;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the directory of each release.
fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(repository().join("tests/fixtures/releases")).unwrap();
    let releases: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(!releases.is_empty());
    releases
}

#[track_caller]
fn assert_kept(file: &Path, promised: &Promises, present: &Promises) {
    assert!(!promised.is_empty(), "{} promises nothing", file.display());
    let broken: Vec<&String> = promised.difference(present).collect();
    assert!(broken.is_empty(), "these promises of {} no longer hold: {broken:#?}", file.display());
}
