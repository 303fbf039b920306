//! Crash points: named places in the code where a test can kill the process, to check what state a crash leaves behind.
//!
//! With the feature `testing`, the environment variable `RUSHKV_CRASH_AT=name` selects a crash point. A process that
//! reaches it kills itself with SIGKILL, so that nothing is flushed or dropped. Release builds have no crash points.

/// Kills the process if the environment selects this crash point.
#[cfg(feature = "testing")]
pub fn reached(name: &str) {
    if std::env::var_os(VARIABLE).is_none_or(|wanted| wanted != name) {
        return;
    }
    // SIGKILL takes effect before the call returns. If the process is not allowed to send it, abort instead.
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    std::process::abort();
}

/// Does nothing in a release build.
#[cfg(not(feature = "testing"))]
#[inline]
pub fn reached(_name: &str) {}

/// Environment variable that selects a crash point.
#[cfg(feature = "testing")]
const VARIABLE: &str = "RUSHKV_CRASH_AT";
