//! All that depends on the operating system. The portable variants are for development on macOS.

use std::fs;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Whether the daemon's allocator is jemalloc.
pub const HAS_JEMALLOC: bool = cfg!(all(feature = "jemalloc", target_os = "linux"));

/// The limit on open files if there is no hard limit. macOS then refuses a higher one, and Linux always has a hard limit.
pub const OPEN_FILES_MAX: u64 = 10_240;

/// The running program, even if its file was replaced. Only Linux has this path.
pub const RUNNING_PROGRAM: &str = "/proc/self/exe";

/// Where cgroups are mounted.
pub const CGROUP_MOUNT: &str = "/sys/fs/cgroup";

/// Returns the cgroups of this process, one per line. The text is empty on a system without cgroups.
pub fn cgroups() -> String {
    fs::read_to_string("/proc/self/cgroup").unwrap_or_default()
}

/// Returns the directories of the given cgroups and of their parents, for one controller. `cgroups` has the format of
/// `/proc/self/cgroup`, and `mount` is the directory where cgroups are mounted.
///
/// In a container, the mounted directory is often the container's own cgroup, even though `cgroups` lists the host
/// path. Some of the directories then don't exist.
pub fn cgroup_directories(cgroups: &str, mount: &Path, controller: &str) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for line in cgroups.lines() {
        // ID:CONTROLLERS:PATH. Version 2 of cgroups has a single hierarchy, whose list of controllers is empty.
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let mount = match controllers {
            "" => mount.to_path_buf(),
            _ if controllers.split(',').any(|name| name == controller) => mount.join(controller),
            _ => continue,
        };
        directories
            .extend(Path::new(path.trim_start_matches('/')).ancestors().map(|group| mount.join(group)));
    }
    directories
}

/// The resources that this process uses. All are 0 on a system without `/proc`.
pub struct Usage {
    pub open_files: u64,
    pub virtual_bytes: u64,
    pub resident_bytes: u64,
    pub threads: u64,
}

pub fn usage() -> Usage {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let field = |name: &str| -> u64 {
        let rest = status.lines().find_map(|line| line.strip_prefix(name));
        rest.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0)
    };
    Usage {
        // Don't count the descriptor that reads the directory.
        open_files: fs::read_dir("/proc/self/fd").map_or(0, |files| files.skip(1).count() as u64),
        virtual_bytes: field("VmSize:") * 1024,
        resident_bytes: field("VmRSS:") * 1024,
        threads: field("Threads:"),
    }
}

/// Returns the size of the machine's memory. It does not come from `/proc/meminfo`, which the systemd unit hides.
#[allow(unsafe_code)] // sysconf takes no pointer, and has no precondition
pub fn memory_bytes() -> u64 {
    let read = |name| u64::try_from(unsafe { libc::sysconf(name) }).unwrap_or(0);
    read(libc::_SC_PHYS_PAGES).saturating_mul(read(libc::_SC_PAGESIZE))
}

/// Returns the address of a socket that has no file.
pub fn abstract_socket(name: &[u8]) -> std::io::Result<SocketAddr> {
    cfg_select! {
        target_os = "linux" => <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name),
        _ => Err(std::io::Error::other(format!("only Linux has sockets like @{}; use a path", name.escape_ascii()))),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    #[cfg(target_os = "linux")]
    fn the_memory_is_what_the_kernel_reports() {
        let machine = rustix::system::sysinfo();
        assert_eq!(super::memory_bytes(), machine.totalram * u64::from(machine.mem_unit));
    }
}
