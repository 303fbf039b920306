//! The `rushkv` daemon.

/// Replaces the system allocator, which would account for a fifth of the CPU time in batch writes; see
/// docs/decisions/memory.md.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Allocator settings. Unused memory is returned to the system after 1 s instead of 10 s, because each memtable flush
/// frees several MiB. The background thread does this even while the process is idle. `daemon/allocator.rs` changes
/// these settings on low-memory nodes.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[allow(unsafe_code)] // jemalloc finds its settings by the name of the symbol
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
pub static ALLOCATOR_SETTINGS: &[u8; 68] =
    b"background_thread:true,max_background_threads:1,dirty_decay_ms:1000\0";

fn main() -> std::process::ExitCode {
    rushkv::daemon::run()
}
