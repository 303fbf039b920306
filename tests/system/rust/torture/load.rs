//! A checked load: `rushkv-cli bench --check` in a process of its own.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rushkv_testkit::time_limits::scaled;
use rustix::process::{Pid, Signal, kill_process};

/// Timeout for the last calls and the check. On a busy machine, more outcomes are unknown, so its search takes longer.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Load {
    child: Child,
    dir: tempfile::TempDir,
}

impl Load {
    /// Starts the load. Some of its keys expire.
    pub fn start(servers: &str) -> Load {
        let program = rushkv_testkit::program("rushkv-cli");
        let dir = tempfile::tempdir().unwrap();
        let file = |name| std::fs::File::create(dir.path().join(name)).unwrap();
        let child = Command::new(&program)
            .args(["-s", servers, "--timeout", "3s", "-o", "json"])
            .args(["bench", "--check", "--http", "-c", "16", "--keys", "10", "-d", "1h"])
            .stdin(Stdio::null())
            .stdout(file("out"))
            .stderr(file("talk"))
            .spawn()
            .unwrap();
        let mut load = Load { child, dir };
        // The tool gives up if a fault hits its first calls, so wait for a write.
        let scan = || Command::new(&program).args(["-s", servers, "scan", "bench:"]).output().unwrap().stdout;
        let started = Instant::now();
        while scan().is_empty() {
            assert!(
                !load.has_exited() && started.elapsed() < EXIT_TIMEOUT,
                "the load does not start: {}",
                load.talk()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        load
    }

    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Makes the load finish its calls and check the history. Returns the exit code.
    pub async fn stop(&mut self) -> Option<i32> {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        // A background job ignores SIGINT, and so do the programs that it starts.
        kill_process(pid, Signal::TERM).unwrap();
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.code();
            }
            assert!(started.elapsed() < scaled(EXIT_TIMEOUT), "the check does not finish: {}", self.talk());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub fn out(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("out")).unwrap()
    }

    pub fn talk(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("talk")).unwrap()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
