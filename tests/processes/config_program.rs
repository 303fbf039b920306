//! Tests the daemon's command line: help, configuration checks and startup errors.

use std::fs;
use std::process::{Command, Output};

use tempfile::TempDir;

/// Runs the daemon in `dir`, without the caller's RushKV settings, and with a fixed terminal width.
fn rushkv(dir: &TempDir, args: &[&str]) -> Output {
    let mut command = Command::new(rushkv_testkit::program("rushkv"));
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"RUSHKV") {
            command.env_remove(name);
        }
    }
    let command = command.args(args).current_dir(dir).env_remove("JOURNAL_STREAM").env("COLUMNS", "100");
    command.output().expect("the program runs")
}

/// Runs the daemon, and returns its exit code, standard output and standard error, with the version replaced by a
/// constant.
fn run_and_capture(dir: &TempDir, args: &[&str]) -> String {
    let output = rushkv(dir, args);
    let text = format!(
        "$ rushkv {}\nexit code {}\n-- stdout\n{}-- stderr\n{}",
        args.join(" "),
        output.status.code().map_or("none".to_string(), |code| code.to_string()),
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    // The default depends on the memory of the machine.
    let shown = "resolves to 256MiB";
    let memory = text.lines().find(|line| line.starts_with("memory = \"auto\""));
    let resolved = memory.and_then(|line| line.rsplit_once("; ")).map_or(shown, |(_, resolved)| resolved);
    text.replace(env!("CARGO_PKG_VERSION"), "VERSION").replace(resolved, shown)
}

fn dir_with(text: &str) -> TempDir {
    let dir = TempDir::new().expect("temporary directory");
    fs::write(dir.path().join("rushkv.toml"), text).expect("write");
    dir
}

#[test]
fn help_and_version() {
    let dir = dir_with("");
    insta::assert_snapshot!("help", run_and_capture(&dir, &["--help"]));
    insta::assert_snapshot!("help_short", run_and_capture(&dir, &["-h"]));
    insta::assert_snapshot!("version", run_and_capture(&dir, &["-version"]));
    insta::assert_snapshot!("usage", run_and_capture(&dir, &["-prot=8080"]));
    assert_eq!(rushkv(&dir, &["-help"]).stdout, rushkv(&dir, &["--help"]).stdout);
}

#[test]
fn check_config_reports_all_problems_and_exits_78() {
    let dir = dir_with("node_id = 'a b'\nadrr = 'x'\n[storage]\nengine = 'redb'\n");
    insta::assert_snapshot!(
        "check_config",
        run_and_capture(&dir, &["--config", "rushkv.toml", "--check-config"])
    );
    let dir = dir_with("node_id = 'a'\naddr = '0.0.0.0'\nsecurity.insecure = true\n");
    insta::assert_snapshot!(
        "check_config_holds",
        run_and_capture(&dir, &["--config=rushkv.toml", "--check-config"])
    );
}

#[test]
fn check_config_includes_the_secret_file() {
    let dir = dir_with("data_dir = 'data'\naddr = '0.0.0.0'\nadvertise_addr = '10.0.0.1'\n");
    let check = |code: i32, part: &str| {
        let output = rushkv(&dir, &["--config", "rushkv.toml", "--check-config"]);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code() == Some(code) && text.contains(part), "{:?}: {text}", output.status);
    };
    check(78, "create it on one node with: rushkvctl secret generate");
    let file = dir.path().join("cluster.secret");
    rushkv_protocol::secret::create(&file).expect("create");
    check(0, "The configuration is valid");
    fs::write(&file, "nonsense").expect("write");
    check(78, "line 1 is not a secret");
}

#[test]
fn print_config_includes_the_source_of_each_value() {
    let dir = dir_with("node_id = 'a'\n[cluster]\npartitions = 64\n");
    insta::assert_snapshot!(
        "print_config",
        run_and_capture(
            &dir,
            &["--config", "rushkv.toml", "-port", "8081", "--set", "log.level=debug", "--print-config"]
        )
    );
    insta::assert_snapshot!(
        "print_config_original",
        run_and_capture(
            &dir,
            &["-id=node1", "-addr=localhost", "-port=8080", "-data=./data/node1", "--print-config"]
        )
    );
}

#[test]
fn port_in_use_is_reported_before_data_is_created() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = taken.local_addr().expect("bound").port();
    let dir = dir_with("");
    let output = rushkv(&dir, &["-addr=127.0.0.1", &format!("-port={port}"), "--set", "metrics.addr=off"]);
    assert_eq!(output.status.code(), Some(1));
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains(&format!("addr = \"127.0.0.1:{port}\": can't listen")), "{error}");
    assert!(error.contains("choose another port"), "{error}");
    assert!(!dir.path().join("data").exists());
}

#[test]
fn a_new_node_that_other_hosts_can_reach_needs_a_secret() {
    let dir = dir_with("");
    let output = rushkv(&dir, &["-addr=0.0.0.0", "-port=0"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(78), "{error}");
    assert!(error.contains("create it on one node with: rushkvctl secret generate"), "{error}");
    assert!(!dir.path().join("data").exists());
}

#[test]
fn messages_have_priorities_only_in_the_journal() {
    use std::os::unix::fs::MetadataExt as _;
    let dir = dir_with("zoone = 'a'\n");
    let journal = fs::File::create(dir.path().join("journal")).expect("create");
    let meta = journal.metadata().expect("metadata");
    let stream = format!("{}:{}", meta.dev(), meta.ino());
    for (stream, expected) in
        [(stream.as_str(), "<3>rushkv.toml:1:1: zoone"), ("1:2", "rushkv.toml:1:1: zoone")]
    {
        journal.set_len(0).expect("truncate");
        let mut command = Command::new(rushkv_testkit::program("rushkv"));
        let args = ["--config", "rushkv.toml", "--check-config"];
        let command = command.args(args).current_dir(&dir).env("JOURNAL_STREAM", stream);
        let append = fs::File::options().append(true).open(dir.path().join("journal")).expect("open");
        let status = command.stderr(append).status().expect("the program runs");
        assert_eq!(status.code(), Some(78));
        let text = fs::read_to_string(dir.path().join("journal")).expect("read");
        assert!(text.starts_with(expected), "{stream}: {text}");
        let prefixed = text.lines().filter(|line| line.starts_with("<3>")).count();
        assert_eq!(prefixed, if expected.starts_with('<') { text.lines().count() } else { 0 });
    }
}

#[test]
fn files_for_packaging_are_generated() {
    let dir = dir_with("");
    for kind in ["man", "bash", "zsh", "fish", "config", "protoset"] {
        let output = rushkv(&dir, &["--generate", kind]);
        assert!(output.status.success() && !output.stdout.is_empty() && output.stderr.is_empty(), "{kind}");
    }
}
