//! The corruption marker: a file in an engine's directory that is written when a write operation detects possible
//! corruption.
//!
//! Engines also read existing data when they write or merge files. So corruption can crash every process that opens the
//! engine, even if no client reads the corrupted records. The marker makes the next start check the engine
//! (`crates/raft/src/state/engine_rebuild.rs`). If the marker can't be written, the error is only logged, because the
//! disk then has a more urgent problem.

use std::io;
use std::path::Path;

use parking_lot::Mutex;
use rushkv_base::corruption::Corruption;
use rushkv_base::disk;

use super::Error;

const MARKER: &str = "corrupted.rushkv";

pub(super) fn write(dir: &Path, error: &Error) {
    request_rebuild(dir, &error.to_string());
}

/// Makes the next start check the engine in `dir` because of this error, or rebuild it if a merge has failed.
pub fn request_rebuild(dir: &Path, error: &str) {
    // Several threads may find corruption concurrently, but there is only one file.
    static LOCK: Mutex<()> = Mutex::new(());
    let _guard = LOCK.lock();
    if let Err(failed) = disk::write_atomic(&dir.join(MARKER), error.as_bytes()) {
        tracing::error!(
            %error,
            %failed,
            "can't record possible corruption; the next start will not check the storage engine"
        );
    }
}

/// Returns the error that the marker in `dir` contains, or `None` if there is no marker.
pub fn suspicion(dir: &Path) -> io::Result<Option<Corruption>> {
    match std::fs::read(dir.join(MARKER)) {
        Ok(why) => Ok(Some(Corruption::decode(&String::from_utf8_lossy(&why)))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Deletes the marker durably.
pub fn clear_corruption_marker(dir: &Path) -> io::Result<()> {
    std::fs::remove_file(dir.join(MARKER))?;
    disk::sync_dir(dir)
}
