//! Tests the daemon under a service manager: notifications, reloads and exit codes.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// Timeout for each wait. It allows for a debug build on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A daemon, and the socket on which it notifies its service manager.
struct Daemon {
    child: Child,
    manager: UnixDatagram,
    notifications: String,
    dir: TempDir,
}

impl Daemon {
    fn start(args: &[&str]) -> Daemon {
        Daemon::start_in(TempDir::new().expect("temporary directory"), args)
    }

    fn start_in(dir: TempDir, args: &[&str]) -> Daemon {
        let path = dir.path().join("notify");
        let _ = std::fs::remove_file(&path);
        let manager = UnixDatagram::bind(&path).expect("a socket");
        manager.set_read_timeout(Some(Duration::from_millis(50))).expect("a timeout");
        let log =
            std::fs::File::options().create(true).append(true).open(dir.path().join("log")).expect("log");
        let child = Command::new(rushkv_testkit::program("rushkv"))
            .args(["-addr=127.0.0.1", "-port=0"])
            .args(args)
            .current_dir(&dir)
            .env("NOTIFY_SOCKET", &path)
            .env("WATCHDOG_USEC", "400000")
            .env_remove("WATCHDOG_PID")
            .env_remove("JOURNAL_STREAM")
            .stdin(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the program starts");
        Daemon { child, manager, notifications: String::new(), dir }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).expect("log")
    }

    fn receive_notifications(&mut self) {
        let mut buffer = [0; 4096];
        while let Ok(length) = self.manager.recv(&mut buffer) {
            self.notifications.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
    }

    /// Waits until the notifications after the first `from` bytes contain `part`.
    fn wait_for_notification(&mut self, from: usize, part: &str) {
        let start = Instant::now();
        let mut ended = false;
        while start.elapsed() < TIMEOUT && !ended {
            // Check the process first, so that messages from before its exit are still received.
            ended = self.child.try_wait().expect("the process is a child").is_some();
            self.receive_notifications();
            if self.notifications[from..].contains(part) {
                return;
            }
        }
        panic!("{part:?} was not sent; sent:\n{}\nlog:\n{}", &self.notifications[from..], self.log());
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).expect("a process id");
        kill_process(pid, signal).expect("the daemon is running");
    }

    fn wait(&mut self) -> ExitStatus {
        let start = Instant::now();
        while start.elapsed() < TIMEOUT {
            if let Some(status) = self.child.try_wait().expect("the process is a child") {
                self.receive_notifications();
                return status;
            }
            // Receive messages, or the daemon would block on the full socket.
            self.receive_notifications();
        }
        panic!("the daemon does not exit; log:\n{}", self.log());
    }

    /// Waits for the log line that contains `what`, and returns its address.
    fn address(&self, what: &str) -> String {
        let start = Instant::now();
        loop {
            if let Some(line) = self.log().lines().find(|line| line.contains(what)) {
                return line.rsplit_once("addr=").expect("an address").1.to_string();
            }
            assert!(start.elapsed() < TIMEOUT, "{what:?} was not logged:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn http(&self, path: &str) -> String {
        let mut stream =
            TcpStream::connect(self.address("listening for HTTP")).expect("the HTTP port is open");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            .expect("the request is sent");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("the response is text");
        answer
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Ignore errors, because most tests have already stopped the daemon.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn daemon_reports_readiness_and_stops_on_request() {
    let mut daemon = Daemon::start(&[]);
    daemon.wait_for_notification(0, "READY=1\nSTATUS=serving");
    daemon.wait_for_notification(0, "WATCHDOG=1\n");
    assert!(daemon.http("/readyz").starts_with("HTTP/1.1 200"), "{}", daemon.log());
    assert!(daemon.http("/livez").starts_with("HTTP/1.1 200"));
    assert!(daemon.http("/metrics").contains("rushkv_build_info"));
    TcpStream::connect(daemon.address("listening for gRPC")).expect("gRPC is served");
    daemon.signal(Signal::TERM);
    assert_eq!(daemon.wait().code(), Some(0), "{}", daemon.log());
    assert!(daemon.notifications.contains("STOPPING=1"), "{}", daemon.notifications);
    let ready = daemon.notifications.find("READY=1").expect("ready");
    assert!(
        daemon.notifications.find("STATUS=opening").expect("opening") < ready,
        "{}",
        daemon.notifications
    );
    assert!(daemon.log().contains("stopped"), "{}", daemon.log());
}

/// jemalloc silently uses its defaults if it does not find the symbol with the settings.
#[test]
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
fn the_allocator_uses_the_settings_of_the_program() {
    let mut daemon = Daemon::start(&[]);
    daemon.wait_for_notification(0, "READY=1");
    let threads = std::fs::read_dir(format!("/proc/{}/task", daemon.child.id())).expect("threads");
    let name = |thread: std::io::Result<std::fs::DirEntry>| {
        // The thread may have ended in the meantime.
        std::fs::read_to_string(thread.expect("a thread").path().join("comm")).unwrap_or_default()
    };
    let names: Vec<String> = threads.map(name).collect();
    assert!(names.iter().any(|name| name.starts_with("jemalloc")), "{names:?}");
}

/// jemalloc reads its settings only when the program starts, so the daemon restarts itself to change them.
#[test]
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
fn nodes_with_little_memory_change_the_settings_of_the_allocator() {
    for (memory, is_changed) in [("memory=128MiB", true), ("memory=256MiB", true), ("memory=512MiB", false)] {
        let mut daemon = Daemon::start(&["--set", memory]);
        daemon.wait_for_notification(0, "READY=1");
        let environment =
            std::fs::read(format!("/proc/{}/environ", daemon.child.id())).expect("the environment");
        let environment = String::from_utf8_lossy(&environment);
        assert_eq!(environment.contains("_RJEM_MALLOC_CONF="), is_changed, "{memory}: {environment}");
        assert_eq!(daemon.log().matches("starting rushkv").count(), 1, "{}", daemon.log());
        assert!(!daemon.log().contains("<jemalloc>"), "invalid settings:\n{}", daemon.log());
    }
}

#[test]
fn reload_applies_valid_settings_only() {
    let dir = TempDir::new().expect("temporary directory");
    let file = dir.path().join("rushkv.toml");
    std::fs::write(&file, "node_id = 'node1'\ndata_dir = './data'\n").expect("write");
    let mut daemon = Daemon::start_in(dir, &["--config", "rushkv.toml"]);
    daemon.wait_for_notification(0, "READY=1");
    std::fs::write(&file, "node_id = 'node1'\ndata_dir = './other'\nlog.level = 'debug'\n").expect("write");
    let from = daemon.notifications.len();
    daemon.signal(Signal::HUP);
    daemon.wait_for_notification(from, "RELOADING=1\nMONOTONIC_USEC=");
    daemon.wait_for_notification(from, "READY=1\nSTATUS=reloaded: log.level; restart required: data_dir");
    std::fs::write(&file, "nodeid = 'a'\n").expect("write");
    let from = daemon.notifications.len();
    daemon.signal(Signal::HUP);
    daemon.wait_for_notification(
        from,
        "READY=1\nSTATUS=reload failed, keeping the old configuration: rushkv.toml:1:1: nodeid",
    );
    daemon.signal(Signal::INT);
    assert_eq!(daemon.wait().code(), Some(0), "{}", daemon.log());
}

#[test]
fn second_daemon_on_the_same_data_is_rejected() {
    let mut first = Daemon::start(&["-data=data"]);
    first.wait_for_notification(0, "READY=1");
    let data = format!("-data={}", first.dir.path().join("data").display());
    let mut second = Daemon::start(&[&data]);
    assert_eq!(second.wait().code(), Some(1), "{}", second.log());
    let log = second.log();
    assert!(log.contains("ERROR") && log.contains(data.trim_start_matches("-data=")), "{log}");
    assert!(log.contains("use"), "{log}");
    assert!(!second.notifications.contains("READY"), "{}", second.notifications);
    first.signal(Signal::TERM);
    assert_eq!(first.wait().code(), Some(0));
}

/// The systemd unit restarts the daemon for ever, unless it exits with 78.
#[test]
fn only_settings_that_can_never_work_exit_with_78() {
    let mut first = Daemon::start(&["-data=data", "-id=first"]);
    first.wait_for_notification(0, "READY=1");
    first.signal(Signal::TERM);
    first.wait();
    let data = format!("-data={}", first.dir.path().join("data").display());
    for (flags, code, why) in [
        (["-id=other", "--set=weight=1"], 78, "belongs to node"),
        (["-id=first", "--set=storage.engine=sled"], 78, "was written with fjall"),
        // No host has this address, which is reserved for documentation.
        (["-id=first", "--set=metrics.addr=192.0.2.1:9180"], 1, "no such address"),
    ] {
        let mut daemon = Daemon::start(&[&data, flags[0], flags[1]]);
        assert_eq!(daemon.wait().code(), Some(code), "{}", daemon.log());
        assert!(daemon.log().contains(why), "{}", daemon.log());
    }
}

/// Reading this file at its start fails with EIO.
#[test]
#[cfg(target_os = "linux")]
fn an_io_error_is_no_invalid_configuration() {
    for flag in ["--config=/proc/self/mem", "--set=security.secret_file=/proc/self/mem"] {
        let mut daemon = Daemon::start(&["-data=data", flag]);
        assert_eq!(daemon.wait().code(), Some(1), "{}", daemon.log());
        assert!(daemon.log().contains("Input/output error"), "{}", daemon.log());
    }
}

#[test]
fn daemon_starts_again_after_a_kill() {
    let mut dir = TempDir::new().expect("temporary directory");
    for _ in 0..3 {
        let mut daemon = Daemon::start_in(dir, &[]);
        daemon.wait_for_notification(0, "READY=1");
        daemon.signal(Signal::KILL);
        daemon.wait();
        dir = std::mem::replace(&mut daemon.dir, TempDir::new().expect("temporary directory"));
    }
    let mut daemon = Daemon::start_in(dir, &[]);
    daemon.wait_for_notification(0, "READY=1");
}
