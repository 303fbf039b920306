//! A small process between `rushkv-cli lock` and its command. If `rushkv-cli` is killed, the guard kills all processes of the
//! command, which would otherwise continue without the lock.
//!
//! The guard is this program under another name. It sends two numbers over a socket: the process id of the command, or the
//! negated code of the error that kept it from starting, and later its exit code. The socket ends when `rushkv-cli` does.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process, setpgid, wait};

use crate::os;
use crate::terminal::signals;

/// The name of the process. It differs from that of the tool, so that `pkill rushkv-cli` leaves the guard to do its work.
pub(in crate::cli) const NAME: &str = "rushkv-guard";

/// How long to keep killing. Processes that are left are stuck in the kernel, or belong to another user.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(2);

/// Takes the descriptor of the socket, and the words of the command.
pub(in crate::cli) fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    if run(args).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run(mut args: impl Iterator<Item = OsString>) -> io::Result<()> {
    let descriptor = args.next().and_then(|word| word.to_str()?.parse().ok());
    let mut socket = os::inherited_socket(descriptor.ok_or(io::ErrorKind::InvalidInput)?)?;
    let tool = socket.try_clone()?;
    os::set_process_name(NAME);
    // The tool decides what each signal means.
    signals::disregard_all();

    let mut command = Command::new(args.next().ok_or(io::ErrorKind::InvalidInput)?);
    command.args(args);
    os::adopt_orphans()?;
    os::end_with_this_process(&mut command);
    let command = match command.spawn() {
        Ok(child) => Pid::from_child(&child),
        Err(error) => {
            let code = error.raw_os_error().unwrap_or(Errno::INVAL.raw_os_error());
            return socket.write_all(&(-code).to_be_bytes());
        }
    };
    // The command stays in the group of the tool. A SIGKILL for that group must leave the guard, for those that have left it.
    let _ = setpgid(None, None);
    std::thread::Builder::new().spawn(move || kill_after_end_of(tool, command))?;
    // These writes only fail if the tool is gone, which the thread handles.
    let _ = socket.write_all(&command.as_raw_nonzero().get().to_be_bytes());
    loop {
        match wait(WaitOptions::empty()) {
            Ok(Some((pid, status))) if pid == command => {
                drop(socket.write_all(&exit_code(status).to_be_bytes()))
            }
            Ok(_) | Err(Errno::INTR) => {}
            // No process is left.
            Err(_) => return Ok(()),
        }
    }
}

/// Shells return the same code for a process that was killed by a signal.
fn exit_code(status: WaitStatus) -> i32 {
    status.exit_status().or(status.terminating_signal().map(|number| 128 + number)).unwrap_or(1)
}

fn kill_after_end_of(mut tool: UnixStream, command: Pid) {
    // The tool sends nothing, so this returns when it has ended.
    let _ = tool.read_exact(&mut [0]);
    let since = Instant::now();
    // Processes may start others in the meantime. The main thread ends the guard as soon as none is left.
    while since.elapsed() < KILL_TIMEOUT {
        for pid in os::processes_of(command, &BTreeSet::new()) {
            let _ = kill_process(pid, Signal::KILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    std::process::exit(1);
}
