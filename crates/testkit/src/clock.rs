//! A fake wall clock that can jump while a process runs. libfaketime (a Debian package) intercepts the process's calls
//! to the C library and reads the offset from a file. The monotonic clock is not affected.

use std::path::{Path, PathBuf};

/// The directory in which libfaketime keeps the memory shared by a process's threads. File names contain the process
/// id.
const SHARED_MEMORY_DIR: &str = "/dev/shm";
const PREFIXES: [&str; 2] = ["faketime_shm_", "sem.faketime_sem_"];

/// Sets a clock to this many hours ahead of the real time.
pub fn set(clock: &Path, hours: i64) {
    // The library may read the file at any time, so replace the file atomically.
    let new = clock.with_extension("new");
    std::fs::write(&new, format!("{hours:+}h\n")).expect("the clock can be written");
    std::fs::rename(new, clock).expect("the clock can be replaced");
}

/// Returns the environment variables that attach a process to the clock.
pub fn env(clock: &Path) -> Vec<(&'static str, String)> {
    vec![
        ("LD_PRELOAD", library().display().to_string()),
        ("FAKETIME_TIMESTAMP_FILE", clock.display().to_string()),
        ("FAKETIME_NO_CACHE", "1".into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
        ("NO_FAKE_STAT", "1".into()),
    ]
}

/// Removes the shared memory files of killed processes. They would cause a new process with the same id to fail.
pub fn clean_up() {
    for left in std::fs::read_dir(SHARED_MEMORY_DIR).expect("shared memory can be listed").flatten() {
        let name = left.file_name();
        let pid = PREFIXES.iter().find_map(|prefix| name.to_str()?.strip_prefix(prefix));
        if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            // Ignore errors, because another test may remove the file at the same time.
            let _ = std::fs::remove_file(left.path());
        }
    }
}

fn library() -> PathBuf {
    let architectures = std::fs::read_dir("/usr/lib").expect("/usr/lib can be listed").flatten();
    let mut found = architectures.map(|one| one.path().join("faketime/libfaketime.so.1"));
    found.find(|path| path.exists()).expect("libfaketime is installed (make test-deps)")
}
