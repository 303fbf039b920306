//! Tests rushkv-cli as a process against a real node.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::Stdio;
use std::time::{Duration, Instant};

use rushkv_testkit::tools::{Node, cli, cli_command, ok, parts};
use rustix::process::{Pid, Signal, kill_process};

#[test]
fn original_commands_still_work() {
    let node = Node::start();
    let put = r#"-commands=put user:1 {"name":"Alice","age":30}"#;
    assert_eq!(ok(cli(&node, &["-batch", put])), "OK\n");
    assert_eq!(ok(cli(&node, &["-batch", "-commands=get user:1"])), "{\"name\":\"Alice\",\"age\":30}\n");
    assert_eq!(ok(cli(&node, &["-batch", "-commands", "delete user:1"])), "OK\n");
    let (exit, out, err) = parts(cli(&node, &["-batch", "-commands=get user:1; put a 1; get a"]));
    assert_eq!((exit, out.as_str()), (3, "OK\n1\n"), "{err}");
    assert!(err.contains("key not found: user:1"), "{err}");
}

#[test]
fn exit_codes_distinguish_errors() {
    let mut node = Node::start();
    let exit = |node: &Node, words: &[&str]| parts(cli(node, words)).0;
    assert_eq!(exit(&node, &["put", "k", "1", "--if-absent"]), 0);
    assert_eq!(exit(&node, &["put", "k", "2", "--if-absent"]), 4);
    let etag = || {
        let record: serde_json::Value =
            serde_json::from_str(&ok(cli(&node, &["get", "k", "-ojson"]))).unwrap();
        record["etag"].as_str().unwrap().to_string()
    };
    let old = etag();
    ok(cli(&node, &["-commands=delete k; put k 1"]));
    assert_eq!(exit(&node, &["put", "k", "2", "--if-match", &old]), 4, "the version is 1 again");
    let current = etag();
    ok(cli(&node, &["touch", "k", "1h"]));
    assert_eq!(exit(&node, &["put", "k", "2", "--if-match", &current]), 0);
    assert_eq!(exit(&node, &["delete", "k", "--if-match", &current]), 4);
    assert_eq!(exit(&node, &["exists", "k"]), 0);
    assert_eq!(exit(&node, &["exists", "other"]), 3);
    assert_eq!(exit(&node, &["get", "other"]), 3);
    assert_eq!(exit(&node, &["get"]), 2);
    assert_eq!(exit(&node, &["put", &"k".repeat(4097), "v"]), 2);
    node.kill();
    assert_eq!(exit(&node, &["-timeout=300ms", "exists", "k"]), 5);
    node.restart();
    let (exit, out, err) = parts(cli(&node, &["get", "k"]));
    assert_eq!((exit, out.as_str()), (0, "2"), "acknowledged writes survive kill -9: {err}");
}

#[test]
fn an_export_reads_the_snapshot_that_it_is_given() {
    let node = Node::start();
    ok(cli(&node, &["put", "k", "old"]));
    let id = ok(cli(&node, &["snapshot", "--prefix", "k"]));
    ok(cli(&node, &["put", "k", "new"]));
    let export = || parts(cli(&node, &["export", "--snapshot", id.trim(), "--prefix", "k", "-"]));
    assert!(export().1.contains("old"));
    assert_eq!(export().0, 0, "an export has closed a snapshot that it had not opened");
    ok(cli(&node, &["snapshot", "--close", id.trim()]));
    assert_eq!(export().0, 5);
    for mistake in [["snapshot", "save", "backup.db"], ["snapshot", "--close", "typo"]] {
        assert_eq!(parts(cli(&node, &mistake)).0, 2, "{mistake:?}");
    }
}

/// Closes the output early, as `| head` does. The exit code must be the same as after SIGPIPE.
#[test]
fn batch_stops_when_its_output_is_closed() {
    let node = Node::start();
    assert_eq!(parts(cli(&node, &["put", "k", "1"])).0, 0);
    for command in ["-commands=get k; delete k", "-commands=get other; get k; delete k"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = cli_command(&node, &["-batch", command]).stdout(writer).output().unwrap();
        assert_eq!(output.status.code(), Some(141), "{command}: {output:?}");
        assert_eq!(parts(cli(&node, &["exists", "k"])).0, 0, "{command}: a later command was executed");
    }
}

#[test]
fn bytes_go_through_pipes_unchanged() {
    let node = Node::start();
    let value: Vec<u8> = (0..=255u8).cycle().take(1024 * 1024).collect();
    let mut put = cli_command(&node, &["put", "blob", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    put.stdin.take().unwrap().write_all(&value).unwrap();
    assert!(put.wait().unwrap().success());
    assert_eq!(cli(&node, &["get", "blob"]).stdout, value);
}

#[test]
fn prompt_commands_work_from_a_pipe() {
    let node = Node::start();
    let mut process = cli_command(&node, &[])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = b"put k a value; with \"quotes\n\nget k\nexists none\nDEL k\nhelp\nq\nput late 1\n";
    process.stdin.take().unwrap().write_all(lines).unwrap();
    let (exit, out, err) = parts(process.wait_with_output().unwrap());
    assert!(out.starts_with("OK\na value; with \"quotes\nno\nOK\nCommands:\n"), "{out}\n{err}");
    assert_eq!(exit, 3, "exists reported a missing key");
    assert_eq!(parts(cli(&node, &["exists", "late"])).0, 3, "commands after quit are ignored");
}

#[test]
fn batch_stops_at_the_first_error() {
    let node = Node::start();
    let mut process = cli_command(&node, &["--stop-on-error"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    process.stdin.take().unwrap().write_all(b"put a 1\n\nput --if-absnt a 2\nput b 1\n").unwrap();
    let (exit, out, err) = parts(process.wait_with_output().unwrap());
    assert_eq!((exit, out.as_str()), (2, "OK\n"), "{err}");
    assert!(err.contains("stopped at line 3"), "{err}");
    assert_eq!(ok(cli(&node, &["scan"])), "a\t1\n");
}

#[test]
fn scans_and_stats_return_the_data() {
    let node = Node::start();
    for n in 0..30 {
        ok(cli(&node, &["put", &format!("user:{n:02}"), &format!("v{n}")]));
    }
    let keys = ok(cli(&node, &["scan", "--prefix", "user:1", "--keys-only"]));
    let want: String = (10..20).map(|n| format!("user:{n}\n")).collect();
    assert_eq!(keys, want, "keys are in order across partitions");
    let reverse = ok(cli(&node, &["scan", "user:", "--reverse", "--limit", "2"]));
    assert_eq!(reverse, "user:29\tv29\nuser:28\tv28\n");
    let range = ok(cli(&node, &["scan", "--start", "user:28", "--end", "user:29", "-o", "json"]));
    let record: serde_json::Value = serde_json::from_str(&range).unwrap();
    assert_eq!((&record["key"], &record["value"]), (&"user:28".into(), &"v28".into()));
    assert_eq!(ok(cli(&node, &["get", "user:03", "--stale"])), "v3");

    let stats: serde_json::Value = serde_json::from_str(&ok(cli(&node, &["stats", "-o=json"]))).unwrap();
    assert_eq!(stats["key_count"], 30, "{stats}");
    assert_eq!(stats["node_count"], 1);
    assert_eq!(stats["partition_count"], stats["partitions_with_leader"]);
    assert!(stats["data_bytes"].as_u64().unwrap() > 0 && stats["wal_bytes"].as_u64().unwrap() > 0, "{stats}");
    let cluster = ok(cli(&node, &["cluster"]));
    assert!(cluster.starts_with("node1\t") && cluster.ends_with("\ttrue\n"), "{cluster}");
}

#[test]
fn closed_output_is_no_error() {
    let node = Node::start();
    let lines: String =
        (0..5000).map(|n| format!("{{\"key\":\"k{n:05}\",\"value\":\"{n:0200}\"}}\n")).collect();
    let input = node.dir().join("in.jsonl");
    std::fs::write(&input, lines).unwrap();
    ok(cli(&node, &["import", input.to_str().unwrap()]));
    let mut scan =
        cli_command(&node, &["scan"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut first = String::new();
    BufReader::new(scan.stdout.take().unwrap()).read_line(&mut first).unwrap();
    assert!(first.starts_with("k00000\t"), "{first}");
    let (exit, _, err) = parts(scan.wait_with_output().unwrap());
    assert_eq!((exit, err.as_str()), (0, ""));
}

#[test]
fn bench_runs_against_a_node() {
    let node = Node::start();
    let words = ["bench", "mixed", "--clients", "8", "--keys", "500", "-d", "1s", "-o", "json"];
    let (code, out, err) = parts(cli(&node, &words));
    assert_eq!(code, 0, "{out}\n{err}");
    // Of the profiles in Cargo.toml that build programs, only the unoptimised one has debug assertions.
    assert_eq!(err.contains("unoptimised build on node1"), cfg!(debug_assertions), "{err}");
    let log = node.log();
    assert_eq!(log.lines().next().unwrap().contains("unoptimised"), cfg!(debug_assertions), "{log}");
    let response: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(response["results"].as_array().unwrap().len(), 2, "{response}");
    assert_eq!(response["errors"], serde_json::json!({}));
    assert_eq!(ok(cli(&node, &["scan", "--keys-only"])), "", "the benchmark removes its keys");
}

#[test]
fn the_command_of_a_lock_never_outlives_the_tool() {
    let node = Node::start();
    for (name, signal, code, exists) in
        [("terminated", Signal::TERM, Some(128 + 15), 3), ("killed", Signal::KILL, None, 0)]
    {
        let words = ["lock", "--ttl", "1m", name, "--", "sh", "-c", "echo started; exec sleep 600"];
        let mut tool = cli_command(&node, &words).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(tool.stdout.take().unwrap());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        assert_eq!(line, "started\n");
        kill_process(Pid::from_raw(tool.id().cast_signed()).unwrap(), signal).unwrap();
        assert_eq!(tool.wait().unwrap().code(), code, "{name}");
        // The command inherited this pipe, so reading to EOF blocks until the command exits.
        output.read_to_string(&mut line).unwrap();
        assert_eq!(
            parts(cli(&node, &["exists", name])).0,
            exists,
            "{name}: only a clean end releases the lock"
        );
    }
}

#[test]
fn all_processes_of_a_command_end_before_its_lock_is_lost() {
    let mut node = Node::start();
    // The command exits on SIGTERM, but its child process ignores the signal.
    let script = "(trap '' TERM; exec sleep 600) & echo started; wait";
    let words = ["lock", "--ttl", "2s", "--timeout", "1s", "l", "--", "sh", "-c", script];
    let mut tool = cli_command(&node, &words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut output = BufReader::new(tool.stdout.take().unwrap());
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    assert_eq!(line, "started\n");
    node.kill();
    let since = Instant::now();
    // All processes inherited this pipe, so reading to EOF blocks until they have all exited.
    output.read_to_string(&mut line).unwrap();
    assert!(since.elapsed() < Duration::from_secs(300));
    let (exit, _, err) = parts(tool.wait_with_output().unwrap());
    assert!(exit == 5 && err.contains("could not be renewed"), "{exit}: {err}");
}

#[test]
fn all_processes_of_a_command_end_before_its_lock_is_released() {
    let node = Node::start();
    // The command exits on a signal or at the end of its input. Its child process takes a second to stop.
    let script = "(trap 'sleep 1; : > stopped; exit' TERM; echo started; \
                  while :; do sleep 0.1; done) & read line; exit 9";
    for (signal, code) in [(Some(Signal::TERM), 128 + 15), (None, 9)] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = cli_command(&node, &["lock", "--ttl", "1m", "l", "--", "sh", "-c", script]);
        command.current_dir(dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        // The shell reports that `sleep` was terminated.
        let mut tool = command.stderr(Stdio::null()).spawn().unwrap();
        let input = tool.stdin.take();
        let mut line = String::new();
        BufReader::new(tool.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "started\n");
        match signal {
            Some(signal) => kill_process(Pid::from_raw(tool.id().cast_signed()).unwrap(), signal).unwrap(),
            None => drop(input),
        }
        assert_eq!(tool.wait().unwrap().code(), Some(code));
        assert!(dir.path().join("stopped").exists(), "{signal:?}: a process has outlived the lock");
        assert_eq!(parts(cli(&node, &["exists", "l"])).0, 3, "{signal:?}: the lock is released");
    }
}

#[test]
fn the_demo_runs() {
    let node = Node::start();
    let output = std::process::Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/cli_demo.sh"))
        .arg(&node.server)
        .env("RUSHKV_CLI", rushkv_testkit::program("rushkv-cli"))
        .output()
        .unwrap();
    let out = ok(output);
    assert!(out.contains("(exit code 4)") && out.contains("Bob; the builder"), "{out}");
    assert_eq!(ok(cli(&node, &["scan", "--keys-only"])), "", "the demo removes its keys");
}

mod slow {
    use super::*;

    #[test]
    fn import_continues_after_a_node_restart() {
        let mut node = Node::start();
        let count = 40_000;
        let lines: String =
            (0..count).map(|n| format!("{{\"key\":\"k{n:06}\",\"value\":\"v{n}\"}}\n")).collect();
        let input = node.dir().join("in.jsonl");
        std::fs::write(&input, &lines).unwrap();
        let words = ["import", input.to_str().unwrap(), "--batch-keys", "50"];
        let started = Instant::now();
        let import = cli_command(&node, &words).stderr(Stdio::piped()).spawn().unwrap();
        while parts(cli(&node, &["exists", "k000000"])).0 != 0 {
            assert!(started.elapsed() < Duration::from_secs(60), "no key was imported");
        }
        node.kill();
        node.restart();
        let (exit, _, err) = parts(import.wait_with_output().unwrap());
        assert_eq!(exit, 0, "{err}");
        let keys = ok(cli(&node, &["scan", "--keys-only"]));
        assert_eq!(keys.lines().count(), count);
    }

    #[test]
    fn interrupted_import_explains_how_to_resume() {
        let mut node = Node::start();
        let dir = tempfile::tempdir().unwrap();
        let note = dir.path().join("users.jsonl.progress");
        std::fs::write(dir.path().join("users.jsonl"), "{\"key\":\"a\",\"value\":\"1\"}\nnonsense\n")
            .unwrap();
        let import = |node: &Node, words: &[&str]| {
            let command = cli_command(node, words).current_dir(dir.path()).output();
            parts(command.expect("rushkv-cli runs"))
        };
        // Fixing the line changes the file, so `--resume` would not work. The error must not suggest it.
        let (exit, _, err) = import(&node, &["import", "users.jsonl"]);
        assert!(
            exit == 2 && err.contains("nothing was written") && !err.contains("--resume"),
            "{exit}: {err}"
        );
        assert!(err.contains("line 2") && !note.exists(), "{err}");

        let lines: String = (0..60_000).map(|n| format!("{{\"key\":\"k{n}\",\"value\":\"v\"}}\n")).collect();
        std::fs::write(dir.path().join("users.jsonl"), lines).unwrap();
        let words = [
            "import",
            "users.jsonl",
            "--batch-keys",
            "2",
            "--in-flight",
            "1",
            "--retry-for",
            "1s",
            "--timeout",
            "1s",
        ];
        let mut command = cli_command(&node, &words);
        let running = command.current_dir(dir.path()).stderr(Stdio::piped()).spawn().unwrap();
        let since = Instant::now();
        while !note.exists() {
            assert!(since.elapsed() < Duration::from_secs(60), "no progress file was written");
            std::thread::sleep(Duration::from_millis(5));
        }
        node.kill();
        let (exit, _, err) = parts(running.wait_with_output().unwrap());
        assert!(exit != 0 && err.contains("--resume") && !err.contains("No such file"), "{exit}: {err}");
        assert!(note.exists());
        node.restart();
        let (exit, _, err) = import(&node, &["import", "users.jsonl", "--resume"]);
        assert!(exit == 0 && !note.exists(), "{exit}: {err}");
    }

    #[test]
    fn killed_import_can_be_resumed() {
        let node = Node::start();
        let count = 60_000;
        let lines: String =
            (0..count).map(|n| format!("{{\"key\":\"k{n:06}\",\"value\":\"v{n}\"}}\n")).collect();
        let input = node.dir().join("in.jsonl");
        std::fs::write(&input, &lines).unwrap();
        let input = input.to_str().unwrap();
        let note = node.dir().join("in.jsonl.progress");

        let words = ["import", input, "--batch-keys", "20", "--in-flight", "2"];
        let mut import = cli_command(&node, &words).stderr(Stdio::null()).spawn().unwrap();
        let since = Instant::now();
        while !note.exists() && import.try_wait().unwrap().is_none() {
            assert!(since.elapsed() < Duration::from_secs(60), "no progress file was written");
            std::thread::sleep(Duration::from_millis(5));
        }
        let is_running = import.try_wait().unwrap().is_none();
        import.kill().unwrap();
        import.wait().unwrap();
        let (exit, _, err) = parts(cli(&node, &["import", input, "--resume"]));
        assert_eq!(exit, 0, "{err}");
        if is_running {
            assert!(err.contains("resuming after line "), "{err}");
        }

        let output = node.dir().join("out.jsonl");
        ok(cli(&node, &["export", output.to_str().unwrap()]));
        let exported = std::fs::read_to_string(&output).unwrap();
        let records: String =
            exported.split_inclusive('\n').filter(|it| !it.contains("rushkv_export")).collect();
        assert!(records == lines, "{} of {count} lines were exported", records.lines().count());
    }
}

#[test]
fn a_transaction_tells_a_failed_condition_from_other_failures() {
    let node = Node::start();
    ok(cli(&node, &["put", "{t}text", "a"]));
    for (flag, text, code) in [
        ("--if", "{t}text absent", 4),
        ("--if", "{t} empty", 4),
        ("--then", "incr {t}text", 1),
        ("--if", "other empty", 2),
        ("--then", "put {t}a 1; put {t}b 2", 2),
        ("--if", "{t}text value >= a", 2),
        ("--else", "get {t}text", 2),
    ] {
        assert_eq!(parts(cli(&node, &["txn", "--then", "incr {t}n", flag, text])).0, code, "{text}");
    }
    let out = ok(cli(&node, &["-o", "json", "txn", "--then", "incr {t}n", "--then", "get {t}none"]));
    let printed: serde_json::Value = serde_json::from_str(&out).unwrap();
    let (etag, revision) = (printed["results"][0]["etag"].as_str().unwrap(), &printed["revision"]);
    let added = serde_json::json!({"key": "{t}n", "existed": false, "version": 1, "value": 1, "etag": etag, "revision": revision});
    assert_eq!(printed["results"], serde_json::json!([added, null]));
}

#[test]
fn a_watch_marks_transactions_and_ends_with_its_reader() {
    use std::io::BufRead as _;
    let node = Node::start();
    let mut watch =
        cli_command(&node, &["-o", "json", "watch"]).stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut lines = std::io::BufReader::new(watch.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), r#"{"event":"synced"}"#);
    ok(cli(&node, &["txn", "--then", "put {t}1 a", "--then", "put {t}2 b"]));
    assert!(lines.take(2).map(|line| line.contains(r#""more":true"#)).eq([true, false]));
    assert!(watch.wait().unwrap().success());
}

#[test]
fn a_dry_run_writes_nothing_and_a_pipe_says_how_far_it_got() {
    use std::io::Write as _;
    use std::process::Stdio;
    let node = Node::start();
    let line = "{\"key\":\"a\",\"value\":\"1\"}\n";
    let import = |input: &str, flags: &[&str]| {
        let mut command = cli_command(&node, &["import", "-"]);
        let mut child = command.args(flags).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        parts(child.wait_with_output().unwrap())
    };
    assert_eq!(import(line, &["--dry-run"]).0, 0);
    assert_eq!(parts(cli(&node, &["get", "a"])).0, 3);
    let (exit, _, err) = import(&format!("{line}nonsense\n"), &[]);
    assert!(exit == 2 && err.contains("all lines up to line 1 are written"), "{err}");
    assert_eq!(ok(cli(&node, &["get", "a"])), "1");
}

#[test]
fn a_watch_continues_from_its_position_file() {
    let node = Node::start();
    let file = node.dir().join("position");
    let watch = || ok(cli(&node, &["watch", "--limit", "1", "--position-file", file.to_str().unwrap()]));
    ok(cli(&node, &["put", "old", "1"]));
    assert!(watch().contains("old"));
    ok(cli(&node, &["put", "new", "2"]));
    let printed = watch();
    assert!(printed.contains("new") && !printed.contains("old") && !printed.contains("reset"), "{printed}");
}

#[test]
fn a_watch_that_is_killed_in_its_first_copy_starts_with_a_reset() {
    let node = Node::start();
    let file = node.dir().join("position");
    let words = ["watch", "--limit", "1", "--position-file", file.to_str().unwrap()];
    // The second record does not fit into the pipe.
    ok(cli(&node, &["put", "a", "1"]));
    ok(cli(&node, &["put", "b", &"v".repeat(100_000)]));
    let mut watch = cli_command(&node, &words).stdout(Stdio::piped()).spawn().unwrap();
    watch.stdout.as_mut().unwrap().read_exact(&mut [0; 8]).unwrap();
    watch.kill().unwrap();
    watch.wait().unwrap();
    ok(cli(&node, &["delete", "a"]));
    assert!(ok(cli(&node, &words)).starts_with("reset\n"));
}

#[test]
fn an_import_writes_the_lines_of_a_pipe_that_stays_open() {
    let node = Node::start();
    let mut import =
        cli_command(&node, &["import", "-"]).stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    writeln!(import.stdin.as_mut().unwrap(), r#"{{"key":"a","value":"1"}}"#).unwrap();
    let started = Instant::now();
    while !cli(&node, &["exists", "a"]).status.success() {
        assert!(started.elapsed() < Duration::from_secs(60), "the line was held back");
    }
    assert!(import.wait().unwrap().success());
}
