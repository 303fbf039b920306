//! Runs a command, and keeps track of all processes that it starts.
//!
//! The command stays in this process group, so that it can use the terminal. Its descendants may leave the group or lose
//! their parents, so this process adopts orphans if the system allows that.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpgid, getpgrp, kill_process, wait};

use crate::os::{Process, bind_to_this_process, descendants};

/// The command and its descendants.
pub(super) struct ProcessTree {
    command: Pid,
    /// The status of the command, once it has ended.
    status: Option<WaitStatus>,
    /// The children that this process had before, such as the `tee` in `rushkv-cli ... > >(tee log)`.
    others: BTreeSet<i32>,
}

impl ProcessTree {
    /// Starts a command, whose first word is the program.
    pub fn start(words: &[OsString], variable: (&str, String), stdin: Stdio) -> io::Result<ProcessTree> {
        let (program, arguments) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let others = descendants(&BTreeSet::new()).iter().map(|process| process.proc_id).collect();
        let mut command = Command::new(program);
        command.args(arguments).envs([variable]).stdin(stdin);
        bind_to_this_process(&mut command)?;
        Ok(ProcessTree { command: Pid::from_child(&command.spawn()?), status: None, others })
    }

    /// Collects the processes that have ended. Returns the exit code of the command if it is one of them.
    pub fn reap(&mut self) -> Option<u8> {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            self.status = self.status.or(Some(status).filter(|_| pid == self.command));
        }
        // Shells return the same code for a process that was killed by a signal.
        let code =
            self.status?.exit_status().or(self.status?.terminating_signal().map(|number| 128 + number))?;
        Some(u8::try_from(code).unwrap_or(u8::MAX))
    }

    /// Returns whether any process is left. A process can't hide by forking, because its ancestor stays visible until it
    /// is reaped.
    pub fn is_running(&mut self) -> bool {
        self.reap().is_none() || !descendants(&self.others).is_empty()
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
        let mut pids: Vec<Pid> = descendants(&self.others).iter().map(|process| process.pid).collect();
        if pids.is_empty() && self.status.is_none() {
            pids.push(self.command); // there is no /proc
        }
        // A process may be ending at this moment, or belong to another user.
        pids.into_iter().filter(|pid| kill_process(*pid, signal).is_ok()).count() > 0
    }
}
