//! Tests for checking the data directory.

use std::fs;

use super::*;

#[test]
fn unusable_data_directory_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    prepare_data_dir(&dir.path().join("a/b")).unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    for path in [file.clone(), file.join("below")] {
        let error = prepare_data_dir(&path).unwrap_err();
        assert!(error.starts_with(&format!("data_dir = \"{}\": can't be used: ", path.display())), "{error}");
        assert!(error.contains("choose a directory"), "{error}");
    }
}
