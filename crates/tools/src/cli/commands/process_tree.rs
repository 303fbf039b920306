//! Runs a command, and keeps track of all processes that it starts.
//!
//! The command stays in this process group, so that it can use the terminal. Its descendants may leave the group or lose
//! their parents, so this process adopts orphans, and finds them in `/proc`.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpgid, getpgrp, getpid, getppid, kill_process,
    set_child_subreaper, set_parent_process_death_signal, wait,
};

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
        let tool = Some(getpid());
        set_child_subreaper(tool)?;
        let others = descendants(&BTreeSet::new()).iter().map(|process| process.proc_id).collect();
        let mut command = Command::new(program);
        command.args(arguments).envs([variable]).stdin(stdin);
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

/// A process in `/proc`. That directory may belong to an outer namespace, which has other ids.
struct Process {
    proc_id: i32,
    /// The id in the namespace of this process.
    pid: Pid,
}

/// Returns the id of a process's parent in `/proc`, and its own ids from the outermost namespace to its own.
fn read_ids(name: &str) -> Option<(i32, Vec<i32>)> {
    // The name of a process may not be UTF-8.
    let status = fs::read(format!("/proc/{name}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let field = |key: &str| -> Option<Vec<i32>> {
        let line = status.lines().find_map(|line| line.strip_prefix(key))?;
        line.split_whitespace().map(|id| id.parse().ok()).collect()
    };
    Some((
        *field("PPid:")?.first()?,
        field("NSpid:").or_else(|| field("Pid:")).filter(|ids| !ids.is_empty())?,
    ))
}

/// Returns the descendants of this process, parents first, except for `others` and their descendants.
fn descendants(others: &BTreeSet<i32>) -> Vec<Process> {
    let Some((_, own)) = read_ids("self") else { return Vec::new() };
    let names = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let all: Vec<(i32, Vec<i32>)> =
        names.filter(|name| name.parse::<i32>().is_ok()).filter_map(|name| read_ids(&name)).collect();
    let (mut found, mut parents) = (Vec::new(), vec![own[0]]);
    while let Some(parent) = parents.pop() {
        for (_, ids) in all.iter().filter(|(of, ids)| *of == parent && !others.contains(&ids[0])) {
            parents.push(ids[0]);
            let pid = ids.get(own.len() - 1).copied().and_then(Pid::from_raw);
            found.extend(pid.map(|pid| Process { proc_id: ids[0], pid }));
        }
    }
    found
}
