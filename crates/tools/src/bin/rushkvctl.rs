//! Entry point of `rushkvctl`; see `rushkv_tools::ctl`.

use std::process::ExitCode;

/// `backup run` lasts for months. With glibc's allocator, its memory grew with each of the first full backups.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    rushkv_tools::ctl::main()
}
