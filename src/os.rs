//! All that depends on the operating system. The portable variants are for development on macOS.

use std::os::unix::net::SocketAddr;

/// Whether the daemon's allocator is jemalloc.
pub const HAS_JEMALLOC: bool = cfg!(all(feature = "jemalloc", target_os = "linux"));

/// The limit on open files if there is no hard limit. macOS then refuses a higher one, and Linux always has a hard limit.
pub const OPEN_FILES_MAX: u64 = 10_240;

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
