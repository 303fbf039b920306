//! All that depends on the operating system. The portable variants are for development on macOS.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{FromRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::Pid;

pub struct Process {
    /// The id in the system's list of processes. `/proc` may belong to an outer namespace, which has other ids.
    pub proc_id: i32,
    /// The id in the namespace of this process.
    pub pid: Pid,
}

/// Returns whether this process ignores a signal. One that the system lacks counts as ignored.
#[allow(unsafe_code)] // all zeros are a valid action, and the call only writes to that
pub fn is_ignored(signal: i32) -> bool {
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action) != 0
            || action.sa_sigaction == libc::SIG_IGN
    }
}

/// Takes over a socket that the parent has left open, and keeps it from the children of this process. Call this before
/// anything else opens a file.
#[allow(unsafe_code)] // the descriptor is open, and nothing else in this process knows it
pub fn inherited_socket(descriptor: RawFd) -> io::Result<UnixStream> {
    if descriptor <= libc::STDERR_FILENO || unsafe { libc::fcntl(descriptor, libc::F_GETFD) } < 0 {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let socket = unsafe { UnixStream::from_raw_fd(descriptor) };
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    Ok(socket)
}

/// Returns a path that starts this program. The one in `/proc` also works after an upgrade has replaced the file.
pub fn this_program() -> io::Result<PathBuf> {
    let link = Path::new("/proc/self/exe");
    if link.exists() {
        return Ok(link.into());
    }
    std::env::current_exe().or_else(|error| std::env::args_os().next().map(PathBuf::from).ok_or(error))
}

/// Returns the [`descendants`] of this process. If the system does not list them, it returns only the command.
pub fn processes_of(command: Pid, others: &BTreeSet<i32>) -> Vec<Pid> {
    let found: Vec<Pid> = descendants(others).iter().map(|process| process.pid).collect();
    if found.is_empty() { vec![command] } else { found }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::collections::BTreeSet;
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;
    use std::{fs, io};

    use rustix::io::Errno;
    use rustix::process::{
        Pid, Signal, getpid, getppid, set_child_subreaper, set_parent_process_death_signal,
    };

    use super::Process;

    /// Sets the name that `ps` shows and `pkill` matches.
    pub fn set_process_name(name: &str) {
        // Without `/proc`, neither of them works.
        let _ = fs::write("/proc/self/comm", name);
    }

    /// Makes this process the parent of each descendant that loses its own.
    pub fn adopt_orphans() -> io::Result<()> {
        Ok(set_child_subreaper(Some(getpid()))?)
    }

    /// Makes a command receive SIGKILL when the calling thread ends.
    pub fn end_with_this_process(command: &mut Command) {
        let parent = Some(getpid());
        #[allow(unsafe_code)]
        // The function only makes system calls, which are allowed between fork and exec.
        unsafe {
            command.pre_exec(move || {
                set_parent_process_death_signal(Some(Signal::KILL))?;
                // The kernel does not send the signal if the parent died before the call above.
                if getppid() == parent { Ok(()) } else { Err(Errno::SRCH.into()) }
            });
        }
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
    pub fn descendants(others: &BTreeSet<i32>) -> Vec<Process> {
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
}

#[cfg(any(test, not(target_os = "linux")))]
mod portable {
    use std::collections::BTreeSet;
    use std::io;
    use std::process::{Command, Stdio};

    use super::{Pid, Process};

    // Other systems can do none of these three. `CONTRIBUTING.md` has the consequences.
    pub fn set_process_name(_: &str) {}

    pub fn adopt_orphans() -> io::Result<()> {
        Ok(())
    }

    pub fn end_with_this_process(_: &mut Command) {}

    pub fn descendants(others: &BTreeSet<i32>) -> Vec<Process> {
        let all = list().unwrap_or_default();
        let mut found = Vec::new();
        let mut parents = vec![std::process::id().cast_signed()];
        while let Some(parent) = parents.pop() {
            for &(proc_id, _) in all.iter().filter(|(id, of)| *of == parent && !others.contains(id)) {
                parents.push(proc_id);
                found.extend(Pid::from_raw(proc_id).map(|pid| Process { proc_id, pid }));
            }
        }
        found
    }

    /// Returns the id of each process and of its parent, except for the process that makes the list.
    fn list() -> io::Result<Vec<(i32, i32)>> {
        let ps =
            Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]).stdout(Stdio::piped()).spawn()?;
        let own = ps.id().cast_signed();
        let output = ps.wait_with_output()?.stdout;
        let parse = |line: &str| {
            let mut ids = line.split_whitespace().map(|id| id.parse().ok());
            ids.next()?.zip(ids.next()?)
        };
        Ok(String::from_utf8_lossy(&output).lines().filter_map(parse).filter(|(id, _)| *id != own).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_and_missing_signals_are_recognized() {
        // Each Rust program ignores SIGPIPE.
        assert_eq!([libc::SIGPIPE, libc::SIGSEGV, 1000].map(is_ignored), [true, false, true]);
    }

    /// These tests need `ps`, which is not part of the toolchain.
    mod slow {
        use std::io::{BufRead as _, BufReader};
        use std::process::{Command, Stdio};

        use crate::os::portable;

        #[test]
        fn other_systems_find_a_command_before_its_children() {
            let mut command = Command::new("sh");
            command
                .args(["-c", "sh -c 'echo $$; read line'; true"])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            portable::set_process_name("test");
            portable::adopt_orphans().unwrap();
            portable::end_with_this_process(&mut command);
            let mut child = command.spawn().unwrap();
            let line = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
            let ids = [child.id().cast_signed(), line.parse().unwrap()];
            let found_without = |other| -> Vec<i32> {
                let all = portable::descendants(&[other].into());
                all.iter().map(|process| process.proc_id).filter(|id| ids.contains(id)).collect()
            };
            assert_eq!(found_without(0), ids);
            assert!(found_without(ids[0]).is_empty());
            child.wait().unwrap();
        }
    }
}
