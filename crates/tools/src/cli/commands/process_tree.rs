//! Runs a command below a [guard], and keeps track of all processes that it starts.
//!
//! The command stays in this process group, so that it can use the terminal. Its descendants may leave the group or lose
//! their parents, so the guard adopts orphans if the system allows that. So does this process, in case the guard is killed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, getpgid, getpgrp, kill_process, wait};

use super::guard;
use crate::os::{self, Process, descendants};

/// How often to continue a guard that Ctrl-Z may have stopped before it could handle signals.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The exit code if the guard was killed. The command then receives SIGKILL.
const EXIT_KILLED: u8 = 128 + 9;

/// The guard, the command and its descendants.
pub(super) struct ProcessTree {
    command: Pid,
    /// `None` once the guard has ended.
    guard: Option<Pid>,
    socket: tokio::net::UnixStream,
    /// The children that this process had before, such as the `tee` in `rushkv-cli ... > >(tee log)`.
    others: BTreeSet<i32>,
}

impl ProcessTree {
    /// Starts a command, whose first word is the program.
    pub fn start(words: &[OsString], variable: (&str, String), stdin: Stdio) -> io::Result<ProcessTree> {
        let others = descendants(&BTreeSet::new()).iter().map(|process| process.proc_id).collect();
        os::adopt_orphans()?;
        let (mut socket, inherited) = UnixStream::pair()?;
        fcntl_setfd(&inherited, FdFlags::empty())?;
        let mut guard = Command::new(os::this_program()?);
        guard
            .arg0(guard::NAME)
            .arg(inherited.as_raw_fd().to_string())
            .args(words)
            .envs([variable])
            .stdin(stdin);
        let guard = Pid::from_child(&guard.spawn()?);
        drop(inherited);

        let command = await_start(&mut socket, guard)?;
        socket.set_nonblocking(true)?;
        Ok(ProcessTree {
            command,
            guard: Some(guard),
            socket: tokio::net::UnixStream::from_std(socket)?,
            others,
        })
    }

    /// Waits for the exit code of the command. If you cancel this, it is not lost.
    pub async fn exit_code(&self) -> u8 {
        let mut number = [0; 4];
        while self.socket.readable().await.is_ok() {
            match self.socket.try_read(&mut number) {
                Ok(4) => return u8::try_from(i32::from_be_bytes(number)).unwrap_or(u8::MAX),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Ok(_) | Err(_) => break,
            }
        }
        EXIT_KILLED
    }

    /// Collects the children that have ended.
    pub fn reap(&mut self) {
        while let Ok(Some((pid, _))) = wait(WaitOptions::NOHANG) {
            self.guard.take_if(|guard| *guard == pid);
        }
    }

    /// Returns whether any process is left. A process can't hide by forking, because its ancestor stays visible until it
    /// is reaped.
    pub fn is_running(&mut self) -> bool {
        self.reap();
        self.guard.is_some() || !descendants(&self.others).is_empty()
    }

    /// Sends a signal to the processes that have left this process group, and so receive none from the terminal.
    pub fn signal_other_groups(&self, signal: Signal) {
        for Process { pid, .. } in descendants(&self.others) {
            if getpgid(Some(pid)).is_ok_and(|group| group != getpgrp()) {
                // The process may be ending at this moment, or belong to another user.
                let _ = kill_process(pid, signal);
            }
        }
    }

    /// Sends a signal to all processes, parents first. Returns whether any of them has received it.
    pub fn signal(&self, signal: Signal) -> bool {
        let pids = match self.guard {
            Some(_) => os::processes_of(self.command, &self.others),
            None => descendants(&self.others).iter().map(|process| process.pid).collect(),
        };
        // A process may be ending at this moment, or belong to another user.
        pids.into_iter().filter(|pid| kill_process(*pid, signal).is_ok()).count() > 0
    }
}

/// Returns the process id of the command.
fn await_start(socket: &mut UnixStream, guard: Pid) -> io::Result<Pid> {
    socket.set_read_timeout(Some(START_CHECK_INTERVAL))?;
    let mut number = [0; 4];
    while let Err(error) = socket.read_exact(&mut number) {
        if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
            // The guard was killed, maybe after it has started the command. This counts as a command that was killed.
            return Ok(guard);
        }
        kill_process(guard, Signal::CONT)?;
    }
    let number = i32::from_be_bytes(number);
    Pid::from_raw(number.max(0)).ok_or_else(|| io::Error::from_raw_os_error(-number))
}
