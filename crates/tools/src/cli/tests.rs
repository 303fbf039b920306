//! Tests the rushkv-cli commands against an in-memory server.

use std::io::Write;
use std::sync::Arc;

use crate::terminal::Printer;
use crate::terminal::testing::{Sink, ToolOutput, run_program};
use rushkv_client::error::{Error, Reason};
use rushkv_fake::{Act, Fake, authority, forward_from_tls, refusing};
use rushkv_protocol::error::to_status;

pub(crate) async fn cli(fake: &Fake, words: &[&str]) -> ToolOutput {
    run_program(super::run, &fake.address, words).await
}

#[tokio::test]
async fn subcommands_put_get_and_delete() {
    let fake = Fake::start().await;
    let output = cli(&fake, &["put", "k", "v 1"]).await;
    assert_eq!((output.text().as_str(), output.exit), ("OK\n", 0), "{output:?}");
    let output = cli(&fake, &["get", "k"]).await;
    assert_eq!((output.text().as_str(), output.exit), ("v 1", 0), "the format plain prints only the value");
    let output = cli(&fake, &["get", "k", "-o", "table"]).await;
    assert_eq!(output.text(), "v 1\n");
    let output = cli(&fake, &["get", "k", "-o", "json", "--stale"]).await;
    let want = r#"{"create_revision":1,"etag":"0000000000001000","key":"k","mod_revision":1,"stale":true,"value":"v 1","version":1}"#;
    assert_eq!(output.text().trim_end(), want);
    let output = cli(&fake, &["exists", "k"]).await;
    assert_eq!((output.text().as_str(), output.exit), ("yes\n", 0));
    assert_eq!(cli(&fake, &["del", "k"]).await.exit, 0);
    for words in [["get", "k"], ["delete", "k"]] {
        let output = cli(&fake, &words).await;
        assert_eq!(output.exit, 3);
        assert!(output.out.is_empty());
        assert_eq!(output.err, "error: key not found: k\n");
    }
    let output = cli(&fake, &["exists", "k"]).await;
    assert_eq!((output.text().as_str(), output.exit, output.err.as_str()), ("no\n", 3, ""));
}

#[tokio::test]
async fn keys_expire_after_the_time_in_the_command() {
    let fake = Fake::start().await;
    let text = async |words: &[&str]| {
        let output = cli(&fake, words).await;
        (output.text(), output.exit)
    };
    assert_eq!(text(&["put", "k", "v", "--ttl", "30m"]).await, ("OK\n".into(), 0));
    assert_eq!(text(&["ttl", "k"]).await, ("1800s\n".into(), 0));
    assert_eq!(text(&["touch", "k", "500ms"]).await, ("OK\n".into(), 0));
    assert_eq!(text(&["ttl", "k", "-ojson"]).await, ("{\"key\":\"k\",\"ttl_ms\":500}\n".into(), 0));
    assert!(text(&["scan", "-ojson"]).await.0.contains("\"ttl_ms\":500"));
    assert_eq!(
        text(&["-batch", "-commands=put --ttl=1h a b; ttl a; put a b; ttl a"]).await.0,
        "OK\n3600s\nOK\nnone\n"
    );
    assert_eq!(text(&["touch", "none", "1s"]).await.1, 3);
    assert_eq!(text(&["ttl", "none"]).await.1, 3);
    assert_eq!(text(&["put", "k", "v", "--ttl", "0"]).await.1, 2);
}

#[tokio::test]
async fn counters_are_incremented() {
    let fake = Fake::start().await;
    for (words, sum) in
        [(&["incr", "n"][..], "1\n"), (&["incr", "n", "41"], "42\n"), (&["incr", "n", "-50"], "-8\n")]
    {
        assert_eq!(cli(&fake, words).await.text(), sum);
    }
    let output = cli(&fake, &["incr", "n", "-o", "json"]).await;
    let want = r#"{"etag":"0000000000004000","existed":true,"key":"n","revision":4,"value":-7,"version":4}"#;
    assert_eq!(output.text().trim_end(), want);
    fake.put("text", "v");
    assert_eq!(cli(&fake, &["-batch", "-commands=incr text; incr n -1"]).await.exit, 4);
}

#[tokio::test]
async fn people_see_once_per_command_that_a_read_is_stale() {
    let fake = Fake::start().await;
    ["a", "b", "c"].iter().for_each(|key| fake.put(key, "v"));
    for words in [&["get", "a"][..], &["scan"]] {
        for (format, count) in [("table", 1), ("plain", 0), ("json", 0)] {
            let fresh = cli(&fake, &[words, &["-o", format]].concat()).await;
            let stale = cli(&fake, &[words, &["-o", format, "--stale"]].concat()).await;
            assert_eq!(stale.err.matches("the data may be out of date").count(), count, "{stale:?}");
            assert!(!fresh.err.contains("out of date"), "{fresh:?}");
            assert!(format == "json" || stale.out == fresh.out, "{stale:?} {fresh:?}");
        }
    }
}

#[tokio::test]
async fn values_from_files_are_not_changed() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("value");
    let value = b"\x00\xff\r\nraw\n";
    std::fs::write(&file, value).unwrap();
    let file = file.to_str().unwrap();
    assert_eq!(cli(&fake, &["put", "k", "--value-file", file]).await.exit, 0);
    assert_eq!(cli(&fake, &["get", "k"]).await.out, value);
    let output = cli(&fake, &["get", "k", "-ojson"]).await;
    assert!(output.text().contains(r#""value_base64":"AP8NCnJhdwo=""#), "{output:?}");
    let output = cli(&fake, &["get", "k", "-o=table"]).await;
    assert_eq!(output.text(), "\\u{0}\\xff\\r\\nraw\\n\n");

    std::fs::write(file, vec![0; rushkv_protocol::limits::VALUE_BYTES_MAX + 1]).unwrap();
    let output = cli(&fake, &["put", "k", "--value-file", file]).await;
    assert_eq!(output.exit, 2);
    assert!(output.err.contains("1048576"), "{output:?}");
    let output = cli(&fake, &["put", "k", "--value-file", "/does/not/exist"]).await;
    assert_eq!(output.exit, 1);
    assert!(output.err.contains("/does/not/exist"), "{output:?}");
}

#[tokio::test]
async fn preconditions_are_checked() {
    let fake = Fake::start().await;
    assert_eq!(cli(&fake, &["put", "k", "1", "--if-absent"]).await.exit, 0);
    let output = cli(&fake, &["put", "k", "2", "--if-absent"]).await;
    assert_eq!(output.exit, 4);
    insta::assert_snapshot!("conflict", output.err);
    let output = cli(&fake, &["put", "k", "2", "--if-match", "0000000000000007", "-o", "json"]).await;
    assert_eq!(output.exit, 4);
    insta::assert_snapshot!("conflict_json", output.err.replace(&fake.address, "SERVER"));
    assert_eq!(cli(&fake, &["put", "k", "2", "-if-match=0000000000001000"]).await.exit, 0);
    assert_eq!(cli(&fake, &["delete", "k", "--if-match", "0000000000001000"]).await.exit, 4);
    assert_eq!(cli(&fake, &["delete", "k", "--if-exists"]).await.exit, 0);
}

#[tokio::test]
async fn errors_have_different_exit_codes() {
    for (reason, exit) in [
        (Reason::InvalidArgument, 2),
        (Reason::DiskLow, 5),
        (Reason::OutcomeUnknown, 6),
        (Reason::ReplicaCorrupted, 5),
        (Reason::Unimplemented, 1),
        (Reason::Internal, 1),
    ] {
        let fake =
            Fake::with(Box::new(move |_, _| Act::Fail(to_status(&Error::new(reason, "reason"))))).await;
        fake.state.requests.are_screened.store(true, std::sync::atomic::Ordering::SeqCst);
        let output = cli(&fake, &["put", "k", "v"]).await;
        assert_eq!(output.exit, exit, "{reason:?}");
        assert!(output.err.contains("SERVER: reason"), "{output:?}");
    }
    let output = run_program(super::run, &refusing(), &["--timeout", "1s", "exists", "k"]).await;
    assert_eq!(output.exit, 5, "an error must not look like a missing key");
    assert!(output.out.is_empty());
    assert!(output.err.contains("Connection refused"), "{output:?}");
    let output = run_program(super::run, "no:port:here", &["get", "k"]).await;
    assert_eq!(output.exit, 2, "{output:?}");
}

#[tokio::test]
async fn another_server_is_used_if_one_is_down() {
    let fake = Fake::start().await;
    fake.put("k", "v");
    let dead = refusing();
    let both = format!("{dead},{}", fake.address);
    let started = std::time::Instant::now();
    for (address, words) in [(&both, &["get", "k"][..]), (&dead, &["-s", &fake.address, "get", "k"])] {
        let output = run_program(super::run, address, words).await;
        assert_eq!((output.text().as_str(), output.exit), ("v", 0), "{output:?}");
    }
    let output = run_program(super::run, &dead, &["put", "k", "v"]).await;
    assert_eq!(output.exit, 5);
    assert!(output.err.contains("SERVER") && output.err.contains("Connection refused"), "{output:?}");
    let took = started.elapsed();
    assert!(took < std::time::Duration::from_secs(4), "took {took:?}, although no server can be reached");
}

#[tokio::test]
async fn flags_for_tls_and_tokens_are_supported() {
    let (fake, ca) = (Fake::start().await, authority(1));
    let address = forward_from_tls(&ca, &fake.address).await;
    let token = "rushkv-token-00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_string()
    };
    let (ca_file, other_ca) = (write("ca.pem", &ca.pem()), write("other.pem", &authority(2).pem()));
    let token_file = write("token", token);
    let words = ["put", "k", "v", "--ca-file", &ca_file, "--token-file", &token_file];
    let output = run_program(super::run, &address, &words).await;
    assert_eq!((output.text().as_str(), output.exit), ("OK\n", 0), "{output:?}");
    assert!(fake.state.authorizations.lock().iter().eq([&format!("Bearer {token}")]));

    let output = run_program(super::run, &address, &["get", "k", "--ca-file", &other_ca]).await;
    assert_eq!(
        (output.exit, output.err.lines().count()),
        (5, 1),
        "the message contains the hint: {output:?}"
    );
    assert!(output.err.contains("use the URL or the CA file of this cluster"), "{output:?}");
}

#[tokio::test]
async fn invalid_command_lines_are_rejected() {
    let fake = Fake::start().await;
    for words in
        [&["get"][..], &["put", "k"], &["frobnicate"], &["-batch", "get", "k"], &["-batch", "-commands= ; "]]
    {
        let output = cli(&fake, words).await;
        assert_eq!(output.exit, 2, "{words:?}: {output:?}");
        assert!(output.out.is_empty() && !output.err.is_empty());
    }
    let output = cli(&fake, &["--version"]).await;
    assert_eq!(
        (output.text().as_str(), output.exit),
        (concat!("rushkv-cli ", env!("CARGO_PKG_VERSION"), "\n"), 0)
    );
    assert_eq!(cli(&fake, &["-help"]).await.exit, 0);
    assert!(fake.calls().is_empty());
}

#[tokio::test]
async fn a_concurrent_batch_keeps_the_order_of_its_output() {
    let fake = Fake::start().await;
    let puts: Vec<String> = (0..200).map(|n| format!("put k{n} v{n}")).collect();
    let output = cli(&fake, &["--in-flight=64", "-commands", &puts.join(";")]).await;
    assert_eq!((output.text(), output.exit), ("OK\n".repeat(200), 0), "{output:?}");
    let line = "get k1; get none; bogus; scan k19 --keys-only; get k2; exists k3; exit; put k1 x";
    let output = cli(&fake, &["-batch", "-in-flight", "8", "-commands", line]).await;
    let scanned: String =
        std::iter::once("k19\n".into()).chain((190..200).map(|n| format!("k{n}\n"))).collect();
    assert_eq!((output.text(), output.exit), (format!("v1\n{scanned}v2\nyes\n"), 3), "{output:?}");
    let errors: Vec<&str> = output.err.lines().filter(|line| line.starts_with("error")).collect();
    assert!(errors[0].contains("none") && errors[1].contains("bogus") && errors.len() == 2, "{output:?}");
    assert_eq!(cli(&fake, &["get", "k1"]).await.text(), "v1", "commands after exit do not run");
    assert_eq!(cli(&fake, &["--in-flight=2", "get", "k1"]).await.exit, 2);
    let output = cli(&fake, &["--in-flight=2", "-commands", "import -; put a 1;; get k2"]).await;
    assert_eq!((output.text().as_str(), output.exit), ("OK\nv2\n", 2), "{output:?}");
}

#[tokio::test]
async fn commands_run_concurrently() {
    // The server responds only after all requests have arrived.
    let all = Arc::new(tokio::sync::Barrier::new(32));
    let fake = Fake::with(Box::new(move |_, _| Act::Meet(all.clone()))).await;
    let gets: Vec<String> = (0..32).map(|n| format!("exists k{n}")).collect();
    let output = cli(&fake, &["--timeout=5s", "--in-flight=32", "-commands", &gets.join(";")]).await;
    assert_eq!((output.text(), output.exit), ("no\n".repeat(32), 3), "{output:?}");
}

#[tokio::test]
async fn original_batch_mode_is_supported() {
    let fake = Fake::start().await;
    let put = r#"-commands=put user:1 {"name":"Alice","age":30}"#;
    let output = cli(&fake, &["-batch", put]).await;
    assert_eq!((output.text().as_str(), output.exit), ("OK\n", 0), "{output:?}");
    let output = cli(&fake, &["-batch", "-commands=get user:1"]).await;
    assert_eq!(output.text(), "{\"name\":\"Alice\",\"age\":30}\n");
    let output = cli(&fake, &["-batch=true", "-commands", "put a \"x;y\"; get a; exists b"]).await;
    assert_eq!((output.text().as_str(), output.exit), ("OK\n\"x;y\"\nno\n", 3));

    let output = cli(&fake, &["-batch", "-commands=get none; bogus; get a; put b 1; exit; put c 1"]).await;
    assert_eq!(output.exit, 3, "the exit code is that of the first failure");
    assert_eq!(output.text(), "\"x;y\"\nOK\n", "all other commands before exit run");
    insta::assert_snapshot!("batch_failures", output.err);
    let output = cli(&fake, &["-batch", "-commands=bogus; get none"]).await;
    assert_eq!(output.exit, 2);
    let output = cli(&fake, &["-batch", "-commands=help"]).await;
    insta::assert_snapshot!("batch_help", output.text());
}

#[tokio::test]
async fn stop_on_error_stops_a_batch() {
    let fake = Fake::start().await;
    let line = "-commands=put a 1; get none; put b 1";
    let output = cli(&fake, &["-batch", "--stop-on-error", line]).await;
    assert_eq!((output.text().as_str(), output.exit), ("OK\n", 3), "{output:?}");
    assert!(output.err.ends_with("stopped at command 2: get none: exit code 3\n"), "{output:?}");
    assert_eq!(records(&fake).len(), 1);
    for words in [&["--stop-on-error", "get", "a"][..], &["--stop-on-error", "--in-flight=2", line]] {
        assert_eq!(cli(&fake, words).await.exit, 2, "{words:?}");
    }
}

#[tokio::test]
async fn scans_support_all_formats() {
    let fake = Fake::start().await;
    for (key, value) in [("a", "1"), ("user:1", "Alice"), ("user:2", "Bob\twith\ttabs"), ("z", "")] {
        fake.put(key, value);
    }
    for (name, words) in [
        ("scan_table", &["scan", "-o", "table"][..]),
        ("scan_plain", &["scan", "--prefix", "user:"]),
        ("scan_json", &["scan", "user:", "-o", "json", "--reverse"]),
        ("scan_keys", &["scan", "--keys-only", "--limit", "3", "-o", "table"]),
        ("scan_range", &["scan", "--start", "b", "--end", "z", "--keys-only"]),
    ] {
        let output = cli(&fake, words).await;
        assert_eq!(output.exit, 0, "{output:?}");
        insta::assert_snapshot!(name, output.text());
    }
    let output = cli(&fake, &["scan", "--prefix", "u", "--start", "a"]).await;
    assert_eq!(output.exit, 2);
}

#[tokio::test]
async fn an_incomplete_stale_scan_prints_all_other_records_and_fails() {
    for format in ["table", "plain", "json"] {
        // The first stream fails after its first message.
        let fake = Fake::with(Box::new(|_, number| match number {
            0 => Act::Fail(to_status(&rushkv_protocol::error::missing_partitions(&[2]))),
            _ => Act::Work,
        }))
        .await;
        let keys = ["k1", "k2", "k3", "k4", "k5"];
        keys.iter().for_each(|key| fake.put(key, "v"));
        let output = cli(&fake, &["scan", "--stale", "-o", format]).await;
        assert!(output.exit == 5 && output.err.contains("no replica of p2"), "{output:?}");
        assert!(keys.iter().all(|key| output.text().contains(key)), "{output:?}");
    }
}

#[tokio::test]
async fn print0_adds_a_nul_byte_after_each_key_and_value() {
    let fake = Fake::start().await;
    fake.put("a b\n", "1\t");
    fake.put("c", "");
    assert_eq!(cli(&fake, &["scan", "--print0"]).await.text(), "a b\n\x001\t\0c\0\0");
    assert_eq!(cli(&fake, &["scan", "--print0", "--keys-only"]).await.text(), "a b\n\0c\0");
    fake.put("d", "x\0y");
    assert_eq!(cli(&fake, &["scan", "--print0", "--keys-only"]).await.exit, 0);
    let output = cli(&fake, &["scan", "--print0"]).await;
    assert!(
        output.exit == 1 && output.err.contains("can't print d"),
        "a NUL byte in a value would look like its end: {output:?}"
    );
    assert_eq!(cli(&fake, &["scan", "--print0", "-o", "json"]).await.exit, 2);
}

#[tokio::test]
async fn cluster_and_stats_support_all_formats() {
    let fake = Fake::start().await;
    for command in ["cluster", "stats"] {
        for format in ["table", "plain", "json"] {
            let output = cli(&fake, &[command, "-o", format]).await;
            assert_eq!(output.exit, 0, "{output:?}");
            insta::assert_snapshot!(format!("{command}_{format}"), output.text());
        }
    }
}

#[tokio::test]
async fn manual_and_completions_are_generated() {
    let fake = Fake::start().await;
    for (kind, part) in [
        ("man", ".SH \"COMMAND: IMPORT\""),
        ("bash", "_rushkv__cli()"),
        ("zsh", "#compdef rushkv-cli"),
        ("fish", "complete -c rushkv-cli"),
    ] {
        let output = cli(&fake, &["--generate", kind]).await;
        assert_eq!(output.exit, 0);
        assert!(output.text().contains(part), "{kind}: {}", output.text());
    }
}

/// An output that has been closed, for example by `head`.
struct ClosedPipe;

impl Write for ClosedPipe {
    fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
        Err(std::io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn closed_output_is_not_reported_as_an_error() {
    let fake = Fake::start().await;
    fake.put("a", "1");
    let batch = ["-batch", "-commands=get a; get a"];
    for (words, expected) in [(&["scan"][..], 0), (&batch, crate::terminal::EXIT_PIPE)] {
        let (exit, err) = run_with_stdout(&fake, words, ClosedPipe).await;
        assert_eq!(exit, expected, "{words:?}");
        assert_eq!(err, "");
    }
    assert_eq!(fake.calls(), ["scan", "get"], "no further command must run");
}

/// Runs the program with stdout connected to `out`. Returns its exit code and its stderr.
async fn run_with_stdout(fake: &Fake, words: &[&str], out: impl Write + Send + 'static) -> (u8, String) {
    let mut args: Vec<std::ffi::OsString> = vec!["p".into(), "--server".into(), (&fake.address).into()];
    args.extend(words.iter().map(Into::into));
    let err = Sink::default();
    let printer = Printer::to(Box::new(out), Box::new(err.clone()));
    let exit = tokio::task::spawn_blocking(move || super::run(args, printer)).await.unwrap();
    let err = String::from_utf8(err.0.lock().clone()).unwrap();
    (exit, err)
}

/// Stdout is buffered, so the program only notices at the end that stdout was closed.
#[tokio::test]
async fn results_determine_the_exit_code_even_if_stdout_is_closed() {
    let loses = |call: &str, number: usize| match call {
        "put" if number.is_multiple_of(50) => Act::Lose,
        _ => Act::Work,
    };
    let fake = Fake::with(Box::new(loses)).await;
    for (words, expected) in [
        (&["exists", "other"][..], 3),
        (&["bench", "--check", "-n", "4000", "-c", "8"], 7),
        (&["bench", "put", "-n", "10"], 0),
    ] {
        let (exit, err) = run_with_stdout(&fake, words, std::io::BufWriter::new(ClosedPipe)).await;
        assert_eq!(exit, expected, "{words:?}: {err}");
    }
    // Large results don't fit into the buffer.
    let txn = ["txn", "--if", "k exists", "--else", "get k"];
    assert_eq!(run_with_stdout(&fake, &txn, ClosedPipe).await.0, 4);
}

/// Returns `count` records as JSON lines. Every fourth key is encoded in base64.
fn lines(count: u32) -> String {
    let line = |n: u32| match n % 4 {
        0 => format!(
            "{{\"key_base64\":\"{}\",\"value\":\"v{n}\"}}\n",
            base64(format!("k{n}\u{ff}").as_bytes())
        ),
        _ => format!("{{\"key\":\"k{n}\",\"value\":\"v{n}\"}}\n"),
    };
    (0..count).map(line).collect()
}

fn base64(bytes: &[u8]) -> String {
    use ::base64::Engine as _;
    ::base64::engine::general_purpose::STANDARD.encode(bytes)
}

struct Files {
    dir: tempfile::TempDir,
    input: String,
    output: String,
    progress: String,
}

fn files(content: &str) -> Files {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_string();
    let (input, output, progress) = (path("in.jsonl"), path("out.jsonl"), path("in.jsonl.progress"));
    std::fs::write(&input, content).unwrap();
    Files { dir, input, output, progress }
}

pub(super) fn records(fake: &Fake) -> Vec<(Vec<u8>, Vec<u8>)> {
    let records = fake.state.records.lock();
    records.values().map(|record| (record.key.to_vec(), record.value.to_vec())).collect()
}

#[tokio::test]
async fn exports_contain_the_imported_records() {
    let files = files(&lines(2500));
    let fake = Fake::start().await;
    let output = cli(&fake, &["import", &files.input, "--batch-keys", "100", "-o", "json"]).await;
    assert_eq!(output.exit, 0, "{output:?}");
    let result: serde_json::Value = serde_json::from_str(&output.text()).unwrap();
    assert_eq!((&result["written"], &result["complete"]), (&2500.into(), &true.into()));
    assert!(output.err.contains("2500 keys written"), "{output:?}");
    assert!(!std::path::Path::new(&files.progress).exists(), "the progress file must be deleted");
    assert_eq!(cli(&fake, &["touch", "k1", "1h"]).await.exit, 0);

    assert_eq!(cli(&fake, &["export", &files.output]).await.exit, 0);
    let exported = std::fs::read_to_string(&files.output).unwrap();
    let to_stdout = cli(&fake, &["export", "-"]).await;
    assert_eq!(to_stdout.text().lines().count(), exported.lines().count());
    let other = Fake::start().await;
    assert_eq!(cli(&other, &["import", &files.output]).await.exit, 0);
    assert_eq!(records(&other), records(&fake));
    assert_eq!(records(&fake).len(), 2500);
    let seconds: u64 = cli(&other, &["ttl", "k1"]).await.text().trim_end_matches("s\n").parse().unwrap();
    assert!((3500..=3600).contains(&seconds), "{seconds}");

    let again = cli(&fake, &["export", &files.output]).await;
    assert_eq!(again.exit, 2, "an existing file must not be replaced without --force");
    assert!(again.err.contains("--force"), "{again:?}");
    assert_eq!(cli(&fake, &["export", &files.output, "--force", "--prefix", "k1"]).await.exit, 0);
    assert!(std::fs::read_to_string(&files.output).unwrap().lines().count() < 2500);
}

#[tokio::test]
async fn a_failed_export_keeps_the_old_file() {
    let fake = Fake::with(Box::new(|call, _| match call {
        // The scan returns one message before it fails.
        "scan" => Act::Fail(to_status(&Error::new(Reason::InvalidArgument, "lost"))),
        _ => Act::Work,
    }))
    .await;
    (0..50).for_each(|n| fake.put(&format!("k{n:02}"), "v"));
    let files = files("the last good backup\n");
    for words in
        [&["export", "--force", &files.input][..], &["export", &files.output], &["export", &files.input]]
    {
        let output = cli(&fake, words).await;
        assert_eq!(output.exit, 2, "{output:?}");
        let names: Vec<_> =
            files.dir.path().read_dir().unwrap().map(|one| one.unwrap().file_name()).collect();
        assert_eq!(names, ["in.jsonl"], "{words:?}");
        assert_eq!(std::fs::read_to_string(&files.input).unwrap(), "the last good backup\n");
    }
}

#[tokio::test]
async fn an_export_to_a_pipe_writes_to_the_pipe() {
    use std::os::fd::AsRawFd as _;
    let fake = Fake::start().await;
    fake.put("k", "v");
    let (reader, writer) = std::io::pipe().unwrap();
    let output = cli(&fake, &["export", &format!("/dev/fd/{}", writer.as_raw_fd())]).await;
    drop(writer);
    let exported = std::io::read_to_string(reader).unwrap();
    assert_eq!(exported.lines().nth(1), Some("{\"key\":\"k\",\"value\":\"v\"}"), "{output:?}");
}

#[tokio::test]
async fn an_import_succeeds_without_its_progress_file() {
    let files = files(&lines(10));
    // Create a directory in place of the progress file, because it can't be replaced or deleted like a file.
    std::fs::create_dir(&files.progress).unwrap();
    let fake = Fake::start().await;
    let output = cli(&fake, &["import", &files.input]).await;
    assert_eq!((output.exit, records(&fake).len()), (0, 10), "{output:?}");
    assert!(output.err.contains("no longer needed"), "{output:?}");
}

#[tokio::test]
async fn a_key_that_occurs_twice_keeps_its_last_value() {
    let content: String =
        (0..3000).map(|n| format!("{{\"key\":\"k{}\",\"value\":\"{n}\"}}\n", n % 7)).collect();
    let files = files(&content);
    let fake = Fake::start().await;
    let output = cli(&fake, &["import", &files.input, "--batch-keys", "3"]).await;
    assert_eq!(output.exit, 0, "{output:?}");
    for (key, value) in records(&fake) {
        let number: u32 = String::from_utf8(key[1..].to_vec()).unwrap().parse().unwrap();
        let last = (0..3000).rev().find(|n| n % 7 == number).unwrap();
        assert_eq!(value, last.to_string().into_bytes(), "k{number}");
    }
}

#[tokio::test]
async fn a_failed_import_can_be_resumed() {
    let files = files(&lines(2000));
    let full = Fake::with(Box::new(|call, number| match call {
        // `number` also counts the first call, which requests the cluster's id.
        "batch_write" if number > 40 => Act::Fail(to_status(&Error::new(Reason::DiskLow, "full"))),
        _ => Act::Work,
    }))
    .await;
    let output = cli(&full, &["import", &files.input, "--batch-keys", "10", "--in-flight", "4"]).await;
    assert_eq!(output.exit, 5, "{output:?}");
    assert!(output.err.contains("in.jsonl: line ") && output.err.contains("full"), "{output:?}");
    let progress: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&files.progress).unwrap()).unwrap();
    let done = progress["lines"].as_u64().unwrap() as usize;
    assert!(done > 100 && done < 500, "{progress}");
    // All lines before the saved position must have been written.
    let written = records(&full);
    for n in 0..done {
        assert!(
            written.iter().any(|(_, value)| *value == format!("v{n}").into_bytes()),
            "line {n} of {done}"
        );
    }

    let other = Fake::start().await;
    let output = cli(&other, &["import", &files.input, "--resume", "-o", "json"]).await;
    assert_eq!(output.exit, 0, "{output:?}");
    assert!(output.err.contains(&format!("resuming after line {done}")), "{output:?}");
    assert_eq!(records(&other).len(), 2000 - done);
    assert!(!std::path::Path::new(&files.progress).exists());
    let output = cli(&other, &["import", &files.input, "--resume"]).await;
    assert_eq!(output.exit, 0);
    assert!(output.err.contains("no saved progress found"), "{output:?}");
    assert_eq!(records(&other).len(), 2000);
}

#[tokio::test]
async fn an_import_reports_an_invalid_line_and_writes_nothing() {
    let good = lines(120);
    for (invalid, why) in [
        ("{\"key\":\"k\"}\n", "neither value"),
        ("nonsense\n", "expected"),
        ("{\"key\":\"k\",\"value\":\"v\",\"ttl\":5}\n", "ttl"),
        ("{\"key\":\"\",\"value\":\"v\"}\n", "at least 1 byte"),
    ] {
        let files = files(&format!("{good}\n{invalid}{good}"));
        let fake = Fake::start().await;
        for flag in ["--batch-keys=7", "--dry-run"] {
            let output = cli(&fake, &["import", &files.input, flag]).await;
            assert_eq!(output.exit, 2, "{output:?}");
            assert!(output.err.contains("in.jsonl: line 122: ") && output.err.contains(why), "{output:?}");
            assert_eq!(records(&fake).len(), 0);
        }
    }
}

#[tokio::test]
async fn an_import_retries_failures_and_unknown_outcomes() {
    let files = files(&lines(300));
    let fake = Fake::with(Box::new(|call, number| match (call, number % 5) {
        ("batch_write", 2) => Act::ExecuteThenFail(to_status(&Error::new(Reason::OutcomeUnknown, "timeout"))),
        ("batch_write", 4) => Act::Fail(to_status(&Error::new(Reason::Overloaded, "busy"))),
        _ => Act::Work,
    }))
    .await;
    let words = ["--timeout=2s", "import", &files.input, "--batch-keys", "20"];
    let output = cli(&fake, &words).await;
    assert_eq!(output.exit, 0, "{output:?}");
    assert_eq!(records(&fake).len(), 300);

    let dead = Fake::with(Box::new(|call, _| match call {
        "batch_write" => Act::Fail(to_status(&Error::new(Reason::OutcomeUnknown, "timeout"))),
        _ => Act::Work,
    }))
    .await;
    dead.state.requests.are_screened.store(true, std::sync::atomic::Ordering::SeqCst);
    let words = ["--timeout=2s", "import", &files.input, "--retry-for", "500ms"];
    let output = cli(&dead, &words).await;
    assert_eq!(output.exit, 6, "{output:?}");
}

#[tokio::test]
async fn import_and_export_reject_invalid_arguments() {
    let fake = Fake::start().await;
    for (words, exit) in [
        (&["import", "-", "--resume"][..], 2),
        (&["import", "/does/not/exist"], 1),
        (&["export", "/does/not/exist/f"], 1),
        (&["import"], 2),
    ] {
        let output = cli(&fake, words).await;
        assert_eq!(output.exit, exit, "{words:?}: {output:?}");
    }
}
