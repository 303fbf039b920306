//! Process-wide concerns: panics, exits, the limit on open files, signals and restarts.

use std::backtrace::Backtrace;
use std::os::unix::process::CommandExt as _;
use std::panic::PanicHookInfo;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::Level;

use super::{logging, stderr, systemd};
use crate::limits;

/// How long the end of the process waits for the readers of its output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the queued output is written, but not for a reader that has stalled. Call this before the process ends.
pub fn flush_output() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    systemd::flush(deadline);
    stderr::flush(deadline);
}

/// Ends the process without running any destructor.
pub fn exit(code: u8) -> ! {
    flush_output();
    std::process::exit(i32::from(code))
}

/// Logs the reason and aborts the process. It does not use the logger, which may be the cause.
pub fn abort(reason: &str) -> ! {
    logging::write_plain(Level::ERROR, reason);
    flush_output();
    std::process::abort()
}

/// Makes a panic in any thread or task abort the process. Otherwise, the node would keep serving without the task that
/// panicked.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|info| {
        let backtrace = Backtrace::force_capture();
        abort(&format!("{}\n{backtrace}", describe(info)));
    }));
}

fn describe(info: &PanicHookInfo<'_>) -> String {
    let message = info.payload_as_str().unwrap_or("(no message)");
    let thread = std::thread::current();
    let location = info.location().map_or_else(|| "an unknown location".to_string(), ToString::to_string);
    let meaning = match info.location().is_some_and(|location| is_in_sled(location.file())) {
        true => SLED_PANICKED,
        false => PANICKED,
    };
    format!(
        "rushkv {} panicked in thread {} at {location}: {message}\n{meaning}",
        env!("CARGO_PKG_VERSION"),
        thread.name().unwrap_or("(unnamed)"),
    )
}

const PANICKED: &str = "This is a bug. The process stops; the next start recovers acknowledged writes from the log. \
                        Please report it with the lines below.";

/// sled often panics on corrupted files instead of returning an error.
const SLED_PANICKED: &str = "The storage engine sled can't read its files. The process stops. If this happens on every \
                             start, the files are corrupted: see docs/operations/replace-node.md.";

fn is_in_sled(file: &str) -> bool {
    file.split(['/', '\\']).any(|part| part.starts_with("sled-"))
}

/// Raises the limit on open files to the maximum, because a storage engine keeps hundreds of files open and each
/// connection needs a file descriptor. Returns the new limit, or `None` if the number of open files is not limited.
pub fn raise_open_files() -> Result<Option<u64>, std::io::Error> {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.or(limit.current.map(|current| current.max(crate::os::OPEN_FILES_MAX)));
    if limit.current != wanted {
        setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum: limit.maximum })?;
    }
    Ok(wanted)
}

/// Returns the current limit on open files, or `None` if their number is not limited.
pub fn open_files() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Returns the maximum number of client connections. Half of the file limit, but at most 2048 files, is reserved for
/// the log, the storage engine and connections to other nodes, because the node would fail without them. A fifth of the
/// rest is left for connections whose handshake is incomplete.
pub fn connections_max(open_files: Option<u64>) -> usize {
    let Some(limit) = open_files else { return limits::CONNECTIONS_MAX };
    let rest = (limit / 2).min(2048);
    let room = (limit - rest) / 5 * 4;
    usize::try_from(room).map_or(limits::CONNECTIONS_MAX, |room| room.min(limits::CONNECTIONS_MAX))
}

/// Replaces this process with a new instance of the program, with the same arguments and process ID. Adds `variables`
/// to its environment. Returns only on failure.
pub fn reexec(variables: &[(&str, &str)]) -> std::io::Error {
    let mut args = std::env::args_os();
    // Run the program by its path, so that the process keeps its name. If an upgrade has replaced the file, run the
    // executable of the current process instead.
    let program = std::env::current_exe().ok().filter(|path| path.is_file());
    let mut command = Command::new(program.unwrap_or_else(|| crate::os::RUNNING_PROGRAM.into()));
    if let Some(name) = args.next() {
        command.arg0(name);
    }
    flush_output();
    command.args(args).envs(variables.iter().copied()).exec()
}

/// A request to the running process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Stop the node. Contains the name of the signal: SIGTERM or SIGINT.
    Stop(&'static str),
    /// Reload the configuration (SIGHUP).
    Reload,
}

/// Signal handlers. [`Signals::new`] installs them.
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    pub fn new() -> std::io::Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }
}

/// A source of requests: signals or, in tests, a channel.
pub trait Requests: Send {
    /// Returns the next request. This method is cancel-safe: no request is lost if the future is dropped.
    fn next(&mut self) -> impl Future<Output = Request> + Send;
}

impl Requests for Signals {
    async fn next(&mut self) -> Request {
        // Use a biased `select!`, so that a stop takes precedence over a reload.
        tokio::select! {
            biased;
            Some(()) = self.terminate.recv() => Request::Stop("SIGTERM"),
            Some(()) = self.interrupt.recv() => Request::Stop("SIGINT"),
            Some(()) = self.hangup.recv() => Request::Reload,
            else => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Environment variable that marks the child process. The test runs itself again as a child and checks how the
    /// child exits.
    const CHILD: &str = "RUSHKV_TEST_CHILD_PANICS";

    #[test]
    fn distinguishes_panics_in_sled() {
        assert!(is_in_sled("/somewhere/sled-0.34.7/src/serialization.rs"));
        assert!(!is_in_sled("crates/storage/src/sled/mod.rs"));
    }

    #[test]
    fn panic_in_a_task_aborts_with_location() {
        use std::os::unix::process::ExitStatusExt as _;
        if std::env::var_os(CHILD).is_some() {
            abort_on_panic();
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
            let task = runtime.spawn(async { panic!("the index is {}", 7) });
            // Without the hook, the runtime would catch the panic and the process would exit successfully.
            let _ = runtime.block_on(task);
            return;
        }
        let name = "daemon::process::tests::panic_in_a_task_aborts_with_location";
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child
            .args(["--exact", name, "--nocapture"])
            .env(CHILD, "1")
            .env_remove("JOURNAL_STREAM")
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.signal(), Some(rustix::process::Signal::ABORT.as_raw()), "{stderr}");
        let backtrace = "   0: ";
        for part in [env!("CARGO_PKG_VERSION"), "src/daemon/process.rs:", "the index is 7", backtrace] {
            assert!(stderr.contains(part), "{part} is missing:\n{stderr}");
        }
    }

    #[tokio::test]
    async fn signals_are_requests() {
        use rustix::process::{Signal, getpid, kill_process};
        let mut signals = Signals::new().unwrap();
        for (sent, request) in [
            (Signal::HUP, Request::Reload),
            (Signal::TERM, Request::Stop("SIGTERM")),
            (Signal::INT, Request::Stop("SIGINT")),
        ] {
            kill_process(getpid(), sent).unwrap();
            assert_eq!(signals.next().await, request);
        }
    }

    #[test]
    fn reserves_files_for_the_node() {
        let cases = [(1024, 408), (4096, 1636), (10_000, 6360), (65_536, limits::CONNECTIONS_MAX)];
        for (open_files, connections) in cases {
            assert_eq!(connections_max(Some(open_files)), connections, "{open_files}");
        }
        assert_eq!(connections_max(None), limits::CONNECTIONS_MAX);
    }

    #[test]
    fn raises_open_files_to_the_hard_limit() {
        let limit = raise_open_files().unwrap();
        assert_eq!(getrlimit(Resource::Nofile).current, limit);
    }
}
