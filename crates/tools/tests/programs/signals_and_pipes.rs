//! Tests the commands of `rushkv-cli` that handle signals, start processes or read stdin.

#![allow(clippy::unwrap_used)] // a panic fails the test

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use rushkv_client::error::{Error, Reason};
use rushkv_fake::{Act, Fake};
use rushkv_protocol::error::to_status;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

fn start(fake: &Fake, words: &[&str]) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rushkv-cli"));
    command.env_remove("RUSHKV_URL").args(["-s", &fake.address]).args(words).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Returns the exit code, stdout and stderr. This blocks until all processes that have inherited the pipes have ended.
fn finish(tool: Child) -> (i32, String, String) {
    let output = tool.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Waits until the command prints a newline.
fn wait_until_started(tool: &mut Child) {
    tool.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
}

fn keys(fake: &Fake) -> usize {
    fake.state.records.lock().len()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_runs_while_the_lock_is_held() {
    let fake = Fake::start().await;
    let result = finish(start(&fake, &["lock", "l", "--", "sh", "-c", "echo $RUSHKV_FENCING_TOKEN; exit 9"]));
    assert_eq!((result, keys(&fake)), ((9, "1\n".into(), String::new()), 0));
    let (code, _, err) = finish(start(&fake, &["lock", "l", "--", "/does/not/exist", "-batch"]));
    assert!(code == 1 && err.contains("starting /does/not/exist") && keys(&fake) == 0, "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_names_the_holder() {
    let fake = Fake::start().await;
    let mut holder = start(&fake, &["lock", "l", "--", "sh", "-c", "echo; cat"]);
    wait_until_started(&mut holder);
    let (code, _, err) = finish(start(&fake, &["lock", "--wait=0", "l", "--", "true"]));
    assert!(code == 4 && err.contains(&format!(":{}:", holder.id())), "{err}");
    let mut waiter = start(&fake, &["lock", "l", "--", "true"]);
    let mut line = String::new();
    BufReader::new(waiter.stderr.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert!(line.starts_with("waiting for") && line.contains(&format!(":{}:", holder.id())), "{line}");
    assert_eq!((finish(holder).0, finish(waiter).0), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_ends_before_its_lock_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("started");
    let script = format!("trap '' TERM; : > {}; exec sleep 600", file.display());
    let fake = Fake::with(Box::new(move |call, _| match call {
        "touch" if file.exists() => Act::Fail(to_status(&Error::new(Reason::Unavailable, "no leader"))),
        _ => Act::Work,
    }))
    .await;
    let (code, _, err) = finish(start(&fake, &["lock", "--ttl", "1s", "l", "--", "sh", "-c", &script]));
    assert!(code == 5 && err.contains("could not be renewed"), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_that_was_taken_away_is_an_error() {
    let fake = Fake::start().await;
    let mut tool = start(&fake, &["lock", "l", "--", "sh", "-c", "echo; cat"]);
    wait_until_started(&mut tool);
    fake.state.records.lock().clear();
    let (code, _, err) = finish(tool);
    assert!(code == 5 && err.contains("was deleted or taken"), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_ends_all_descendants_and_the_batch() {
    let fake = Fake::start().await;
    for signal in [Signal::TERM, Signal::USR1, Signal::ALARM] {
        // The grandchild has no parent any more, and has left the process group.
        let mut tool = start(
            &fake,
            &["-commands=lock l -- sh -c \"(setsid sleep 600 &); echo; sleep 600\"; put after 1"],
        );
        wait_until_started(&mut tool);
        kill_process(Pid::from_child(&tool), Signal::TSTP).unwrap();
        kill_process(Pid::from_child(&tool), signal).unwrap();
        assert_eq!((finish(tool).0, keys(&fake)), (128 + signal.as_raw(), 0), "{signal:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_process_outlives_a_tool_that_is_killed() {
    let fake = Fake::start().await;
    // The loop waits until the guard has its own process group.
    let orphan =
        "(setsid sleep 600 &); until kill -s 0 -- -$PPID 2> /dev/null; do :; done; echo; sleep 600; true";
    // This process receives SIGTERM when the command has ended, and has a long time until SIGKILL.
    let straggler = "trap '' TERM; (while kill -0 $$ 2> /dev/null; do sleep 0.01; done; echo; sleep 600) &";
    for (name, script) in [("orphan", orphan), ("group", orphan), ("straggler", straggler)] {
        let mut tool = start(&fake, &["lock", "--ttl", "1h", name, "--", "sh", "-c", script]);
        wait_until_started(&mut tool);
        let kill = if name == "group" { kill_process_group } else { kill_process };
        kill(Pid::from_child(&tool), Signal::KILL).unwrap();
        // This returns when all processes that have inherited the pipes have ended.
        tool.wait_with_output().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_ends_with_its_guard() {
    let fake = Fake::start().await;
    let tool = start(&fake, &["lock", "l", "--", "sh", "-c", "sleep 600 & kill -9 $PPID; wait"]);
    assert_eq!((finish(tool).0, keys(&fake)), (128 + 9, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_reads_the_rest_of_its_batch() {
    let fake = Fake::start().await;
    let mut tool = start(&fake, &[]);
    let mut input = tool.stdin.take().unwrap();
    input.write_all(b"lock l -- sh -c 'echo; cat'\n").unwrap();
    wait_until_started(&mut tool);
    input.write_all(b"import /dev/stdin\nput --value-file - k\n# put comment 1\nput after 1\n").unwrap();
    drop(input);
    let (code, out, err) = finish(tool);
    assert_eq!(
        (code, out.as_str(), err.matches("use a file").count(), keys(&fake)),
        (2, "OK\n", 2, 1),
        "{err}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_is_imported_from_a_pipe_only_if_it_is_complete() {
    let fake = Fake::start().await;
    fake.put("k", "v");
    let (_, export, _) = finish(start(&fake, &["export", "-"]));
    let without_trailer = &export[..=export.trim_end().rfind('\n').unwrap()];
    for (input, expected) in [(export.as_str(), 0), (without_trailer, 2), ("", 2)] {
        let tool = start(&fake, &["import", "/dev/stdin"]);
        tool.stdin.as_ref().unwrap().write_all(input.as_bytes()).unwrap();
        assert_eq!(finish(tool).0, expected, "{input}");
    }
}
