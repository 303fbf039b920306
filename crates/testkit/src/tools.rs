//! Runs a real node and the command-line tools as processes, for the tests of the tools.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::ports::free_port;
use crate::program;
use crate::time_limits::scaled;

/// Time limit for a newly started node to respond.
pub const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A node with a temporary data directory. Dropping it kills the process.
pub struct Node {
    pub server: String,
    port: u16,
    dir: tempfile::TempDir,
    process: Option<Child>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Node {
    /// Starts a node with the flags of the original Go version, and waits until it responds.
    pub fn start() -> Node {
        let port = free_port();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut node = Node { server: format!("localhost:{port}"), port, dir, process: None };
        node.restart();
        node
    }

    /// Starts the node again with the same data.
    pub fn restart(&mut self) {
        assert!(self.process.is_none(), "still running");
        let log = File::create(self.dir.path().join("log")).expect("a log file");
        let process = Command::new(program("rushkv"))
            .arg("-id=node1")
            .arg("-addr=localhost")
            .arg(format!("-port={}", self.port))
            .arg(format!("-data={}", self.dir.path().join("data").display()))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("the same file twice"))
            .stderr(log)
            .spawn()
            .expect("rushkv starts");
        self.process = Some(process);
        let since = Instant::now();
        // Exit code 0 means that the key exists, 3 that it does not. Both are responses.
        while !matches!(cli(self, &["-timeout=500ms", "exists", "k"]).status.code(), Some(0 | 3)) {
            let process = self.process.as_mut().expect("started above");
            let ended = process.try_wait().expect("the process is a child");
            assert!(
                ended.is_none() && since.elapsed() < scaled(START_TIMEOUT),
                "no response: {ended:?}\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Kills the process like `kill -9`.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

fn tool(name: &str, node: &Node, words: &[&str]) -> Command {
    let mut command = Command::new(program(name));
    command.arg(format!("-server={}", node.server)).args(words);
    command.env_remove("RUSHKV_SERVER").env_remove("RUSHKV_URL").stdin(Stdio::null());
    command
}

pub fn cli_command(node: &Node, words: &[&str]) -> Command {
    tool("rushkv-cli", node, words)
}

pub fn cli(node: &Node, words: &[&str]) -> Output {
    cli_command(node, words).output().expect("rushkv-cli runs")
}

pub fn ctl(node: &Node, words: &[&str]) -> Output {
    tool("rushkvctl", node, words).output().expect("rushkvctl runs")
}

/// Returns the standard output of a run that must have succeeded.
#[track_caller]
pub fn ok(output: Output) -> String {
    let (out, err) = texts(&output);
    assert!(output.status.success(), "{:?}\n{out}\n{err}", output.status);
    out
}

/// Returns exit code, standard output and standard error.
pub fn parts(output: Output) -> (i32, String, String) {
    let (out, err) = texts(&output);
    (output.status.code().expect("not killed"), out, err)
}

fn texts(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}
