//! Limits the memory that the allocator keeps on nodes with little memory.

use std::io;

use super::process;
use crate::budget::memory::NORMAL_BYTES;

/// jemalloc reads additional settings from this environment variable, but only when the program starts.
const VARIABLE: &str = "_RJEM_MALLOC_CONF";

/// Settings for nodes with little memory. They cost CPU time: unused memory is returned after 0.1 s instead of 1 s,
/// all threads share two arenas instead of four per core, and no thread keeps free blocks of more than 4 KiB.
const SMALL: &str = "dirty_decay_ms:100,narenas:2,tcache_max:4096,oversize_threshold:524288";

/// Settings for nodes with up to twice as much. What the allocator keeps would otherwise grow with the cores of the machine, even in
/// a small container, and by up to a MiB with each thread. Free ranges of 512 KiB are returned at once, because a second of large
/// values would fill a quarter of the total.
const MEDIUM: &str = "narenas:4,tcache_max:4096,oversize_threshold:524288";

/// Restarts the program with different allocator settings if the node has little memory. Call
/// this before the process changes any state.
///
/// # Errors
/// Returns an error if the program can't be restarted. The process can then continue with the current settings.
pub fn configure(memory_bytes: u64) -> io::Result<()> {
    let is_configured = std::env::var_os(VARIABLE).is_some();
    let settings = if memory_bytes < NORMAL_BYTES { SMALL } else { MEDIUM };
    match crate::os::HAS_JEMALLOC && memory_bytes < 2 * NORMAL_BYTES && !is_configured {
        true => Err(process::reexec(&[(VARIABLE, settings)])),
        false => Ok(()),
    }
}
