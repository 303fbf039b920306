//! Runs the commands of the tutorials against a real node. Each `bash` block must succeed, and the `text` block after
//! it shows the end of its output.

use std::process::{Command, Stdio};

use rushkv_testkit::program;
use rushkv_testkit::tools::{Node, ok};

/// Returns the language and the text of each code block.
fn blocks(page: &str) -> Vec<(&str, &str)> {
    let parts = page.split("\n```").skip(1).step_by(2);
    parts.map(|block| block.split_once('\n').expect("a block starts with its language")).collect()
}

fn follow(page: &str) {
    let node = Node::start();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let tools = program("rushkv-cli");
    let tools = tools.parent().expect("a program is in a directory").display();
    let path = format!("{tools}:{}", std::env::var("PATH").expect("PATH is set"));
    let mut output = String::new();
    for (language, text) in blocks(page) {
        println!("{language}: {text}");
        if language == "bash" {
            let mut bash = Command::new("bash");
            bash.args(["-euc", text]).current_dir(&dir).stdin(Stdio::null());
            bash.env("PATH", &path).env("RUSHKV_SERVER", &node.server).env_remove("RUSHKV_URL");
            output = ok(bash.output().expect("bash runs"));
        } else {
            assert_eq!(language, "text");
            assert!(output.trim_end().ends_with(text), "the output is:\n{output}");
        }
    }
}

#[test]
fn sessions_expire() {
    follow(include_str!("../../docs/guides/sessions.md"));
}

#[test]
fn a_resource_rejects_outdated_fencing_tokens() {
    follow(include_str!("../../docs/guides/locks.md"));
}

#[test]
fn a_job_goes_to_one_worker() {
    follow(include_str!("../../docs/guides/transactions.md"));
}

#[test]
fn a_snapshot_keeps_the_old_balances() {
    follow(include_str!("../../docs/guides/snapshots.md"));
}

#[test]
fn a_service_follows_its_configuration() {
    follow(include_str!("../../docs/guides/watch.md"));
}
