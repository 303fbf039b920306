//! Tests the two programs as processes. This package needs at least one such integration test. Otherwise, `cargo
//! test` would not build the programs, and the server's tests could not run them.

mod signals_and_pipes;

use std::process::{Command, Output};

fn run(program: &str, args: &[&str]) -> (Option<i32>, String, String) {
    let Output { status, stdout, stderr } = Command::new(program)
        .args(args)
        .env_remove("RUSHKV_SERVER")
        .env_remove("RUSHKV_URL")
        .env_remove("RUSHKV_CA_FILE")
        .env_remove("RUSHKV_TOKEN_FILE")
        .output()
        .expect("the program runs");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("the output is UTF-8");
    (status.code(), text(stdout), text(stderr))
}

#[test]
fn programs_print_their_version() {
    for (name, path) in
        [("rushkv-cli", env!("CARGO_BIN_EXE_rushkv-cli")), ("rushkvctl", env!("CARGO_BIN_EXE_rushkvctl"))]
    {
        let (code, stdout, stderr) = run(path, &["--version"]);
        assert_eq!((code, stderr.as_str()), (Some(0), ""));
        assert!(stdout.starts_with(&format!("{name} {}", env!("CARGO_PKG_VERSION"))), "{stdout}");
    }
}

#[test]
fn an_unreachable_server_is_named_on_stderr() {
    // Port 1 is reserved, and nothing listens on it.
    let args = ["-s", "127.0.0.1:1", "--timeout", "200ms"];
    for (path, command) in [
        (env!("CARGO_BIN_EXE_rushkv-cli"), ["get", "key"].as_slice()),
        (env!("CARGO_BIN_EXE_rushkvctl"), ["cluster", "info"].as_slice()),
    ] {
        let (code, stdout, stderr) = run(path, &[&args, command].concat());
        assert_ne!(code, Some(0));
        assert_eq!(stdout, "");
        assert!(stderr.contains("127.0.0.1:1"), "{stderr}");
    }
}
