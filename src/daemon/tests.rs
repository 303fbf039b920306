//! Tests for checking the data directory, and for exit codes.

use std::fs;

use rustix::io::Errno;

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

#[test]
fn only_an_error_that_may_pass_lets_the_service_manager_try_again() {
    assert_eq!(
        exit_code_for([Errno::NOENT.raw_os_error(), Errno::IO.raw_os_error()]),
        ExitCode::from(EXIT_FAILED)
    );
    assert_eq!(exit_code_for([Errno::ACCESS.raw_os_error()]), ExitCode::from(EXIT_CONFIG));
    assert_eq!(exit_code_for(None), ExitCode::from(EXIT_CONFIG));
}

#[test]
fn unreadable_files_report_their_errno() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rushkv.toml");
    let sources = Sources { config: Some(file.clone()), host_name: "host".into(), ..Sources::default() };
    assert_eq!(config::load(&sources).unwrap_err()[0].errno, Some(Errno::NOENT.raw_os_error()));

    fs::write(&file, "").unwrap();
    std::os::unix::fs::symlink("missing", dir.path().join("cluster.secret")).unwrap();
    let loaded = config::load(&sources).unwrap();
    assert_eq!(security::decide(&loaded).unwrap_err().errno, Some(Errno::NOENT.raw_os_error()));
}
