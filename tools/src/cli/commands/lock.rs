//! Implements the command `lock`, which runs another command while it holds a lock.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, getpid, getppid, kill_process, kill_process_group, set_parent_process_death_signal,
    test_kill_process_group,
};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::data::bytes;
use crate::cli::Session;
use crate::cli::args::Lock as Args;
use crate::terminal::text::escape;
use crate::terminal::{Fault, Outcome};
use rushkv_client::error::{Error, Reason};
use rushkv_client::{Lock, LockOptions};

/// How often to check whether a command has ended after it has received SIGTERM.
const END_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The environment variable with the fencing token.
const TOKEN_VARIABLE: &str = "RUSHKV_FENCING_TOKEN";

pub(in crate::cli) async fn run(session: &mut Session, args: Args) -> Outcome {
    let name = escape(args.name.as_encoded_bytes());
    let lock = acquire(session, &args, &name).await?;
    session.printer.flush()?;
    let ended = hold(&lock, &args).await;
    if !matches!(ended, Ok(None))
        && let Err(error) = lock.release().await
    {
        session.printer.message(&format!("releasing the lock {name}: {error}"));
    }
    let Some(status) = ended? else {
        let message = format!("the lock {name} could not be renewed, so the command was terminated");
        return Err(Fault::Call(Error::new(Reason::Unavailable, message)));
    };
    // Shells return the same code for a process that was killed by a signal.
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    Ok(u8::try_from(code).unwrap_or(u8::MAX))
}

async fn acquire(session: &mut Session, args: &Args, name: &str) -> Result<Lock, Fault> {
    let client = session.client.clone();
    let attempt = |wait| {
        let options = LockOptions { value: args.value.clone().map(bytes), wait };
        client.lock_with(bytes(args.name.clone()), args.ttl, options)
    };
    let once = Some(Duration::ZERO);
    match attempt(once).await {
        Err(error) if error.reason == Reason::PreconditionFailed && args.wait != once => {
            session.printer.message(&format!("waiting for the lock {name}"));
            Ok(attempt(args.wait).await?)
        }
        result => Ok(result?),
    }
}

/// Runs the command until all of its processes have ended. Returns `None` if the command was terminated because the
/// lock could not be renewed.
async fn hold(lock: &Lock, args: &Args) -> Result<Option<ExitStatus>, Fault> {
    let fault = |error| Fault::local("handling signals", error);
    let mut terminated = signal(SignalKind::terminate()).map_err(fault)?;
    let mut interrupted = signal(SignalKind::interrupt()).map_err(fault)?;
    let mut process = Process::start(&args.command, lock.fencing_token())?;
    let mut is_terminating = false;
    let ended = loop {
        tokio::select! {
            status = process.child.wait() => {
                break status.map(Some).map_err(|error| Fault::local("waiting for the command", error));
            }
            () = lock.time_left_below(args.ttl / 3) => break Ok(None),
            _ = terminated.recv() => {
                process.signal(Signal::TERM);
                is_terminating = true;
            }
            // A terminal sends this signal to the command, too.
            _ = interrupted.recv() => if !process.is_interactive {
                process.signal(Signal::INT);
            },
        }
    };
    // Many programs abort their shutdown if they receive a second signal.
    if !is_terminating && process.is_running() {
        process.signal(Signal::TERM);
    }
    let since = Instant::now();
    while process.is_running() {
        // The wait is limited even while the lock is renewed. In a container without an init process, orphans are never
        // reaped, so they stay in the process group.
        if lock.time_left() <= args.ttl / 20 || since.elapsed() >= args.ttl {
            process.signal(Signal::KILL);
            // The kernel kills the process as soon as possible. Nothing more can be done if waiting for it fails.
            let _ = process.child.wait().await;
            break;
        }
        sleep(END_CHECK_INTERVAL).await;
    }
    ended
}

/// The command that runs while the lock is held.
struct Process {
    child: Child,
    pid: Pid,
    /// Whether the command may use a terminal. Otherwise, it has a process group of its own, so that signals also reach
    /// the processes that it starts.
    is_interactive: bool,
}

impl Process {
    fn start(words: &[OsString], fencing_token: u64) -> Result<Process, Fault> {
        let Some((program, arguments)) = words.split_first() else {
            return Err(Fault::Usage("missing command".into()));
        };
        let mut command = Command::new(program);
        command.args(arguments).env(TOKEN_VARIABLE, fencing_token.to_string()).kill_on_drop(true);
        let is_interactive = std::io::stdin().is_terminal();
        if !is_interactive {
            command.process_group(0);
        }
        let tool = Some(getpid());
        // Without this, the command would continue without a lock if this process were killed.
        #[allow(unsafe_code)]
        // The function only makes system calls, which are allowed between fork and exec.
        unsafe {
            command.pre_exec(move || {
                set_parent_process_death_signal(Some(Signal::KILL))?;
                // The kernel does not send the signal if the parent died before the call above.
                if getppid() == tool { Ok(()) } else { Err(Errno::SRCH.into()) }
            });
        }
        let child = command.spawn();
        let child =
            child.map_err(|error| Fault::local(format!("starting {}", program.to_string_lossy()), error))?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let pid = pid.expect("a process has an id until its exit status has been read");
        Ok(Process { child, pid, is_interactive })
    }

    /// Sends a signal. Call this only while the command or its group is running, because the id can be reused later.
    fn signal(&self, signal: Signal) {
        // Ignore errors, because the process may be ending at this moment.
        let _ = match self.is_interactive {
            true => kill_process(self.pid, signal),
            false => kill_process_group(self.pid, signal),
        };
    }

    /// Returns whether the command or another process in its group is running.
    fn is_running(&mut self) -> bool {
        // The command stays in its process group until it is reaped.
        let has_ended = !matches!(self.child.try_wait(), Ok(None));
        match self.is_interactive {
            true => !has_ended,
            false => test_kill_process_group(self.pid) != Err(Errno::SRCH),
        }
    }
}

#[cfg(test)]
mod tests {
    use rushkv_client::error::to_status;
    use rushkv_client::testing::{Act, Fake};

    use super::*;
    use crate::cli::tests::{cli, records};

    #[tokio::test]
    async fn a_command_runs_while_the_lock_is_held() {
        let fake = Fake::start().await;
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let script = format!("echo $RUSHKV_FENCING_TOKEN > {}; exit 9", file.display());
        let output = cli(&fake, &["lock", "l", "--", "sh", "-c", &script]).await;
        assert_eq!((output.exit, output.err.as_str()), (9, ""), "the exit code is that of the command");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "1\n");
        assert!(records(&fake).is_empty(), "the lock is released");

        let output = cli(&fake, &["lock", "l", "--", "/does/not/exist", "-batch"]).await;
        assert!(output.exit == 1 && output.err.contains("starting /does/not/exist"), "{output:?}");
        assert!(records(&fake).is_empty());
        assert_eq!(cli(&fake, &["lock", "l"]).await.exit, 2);
    }

    #[tokio::test]
    async fn a_taken_lock_is_reported_after_the_waiting_time() {
        let fake = Fake::start().await;
        fake.put("l", "other");
        for (wait, message) in [("0", "someone else holds the lock l"), ("1s", "waiting for the lock l")] {
            let output = cli(&fake, &["lock", "--wait", wait, "l", "--", "true"]).await;
            assert!(output.exit == 4 && output.err.contains(message), "{output:?}");
        }
    }

    #[tokio::test]
    async fn a_command_ends_before_its_lock_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("started");
        // The command ignores SIGTERM.
        let script = format!("trap '' TERM; : > {}; exec sleep 600", file.display());
        let fake = Fake::with(Box::new(move |call, _| match call {
            "touch" if file.exists() => Act::Fail(to_status(&Error::new(Reason::Unavailable, "no leader"))),
            _ => Act::Work,
        }))
        .await;
        let started = Instant::now();
        let output = cli(&fake, &["lock", "--ttl", "1s", "l", "--", "sh", "-c", &script]).await;
        assert!(output.exit == 5 && output.err.contains("could not be renewed"), "{output:?}");
        assert!(started.elapsed() < Duration::from_secs(300));
    }
}
