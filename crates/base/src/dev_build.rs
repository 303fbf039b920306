//! Lets tests speed up the background loops of a development build, or make it act as the next release.
//!
//! Builds without the feature `testing` ignore the variables. So does the simulation, in which a seed must always replay
//! the same run.

#[cfg(feature = "testing")]
use std::sync::LazyLock;
use std::time::Duration;

#[cfg(feature = "testing")]
use crate::runtime::is_simulated;

#[cfg(feature = "testing")]
fn number(variable: &str) -> Option<u32> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Returns whether `RUSHKV_NEXT_RELEASE=1` makes the node act as the next release, for the test of rolling upgrades. It
/// then supports one more cluster version, which writes to keys that start with `next-release` need.
#[cfg(feature = "testing")]
pub(crate) fn is_next_release() -> bool {
    static IS_NEXT: LazyLock<bool> = LazyLock::new(|| number("RUSHKV_NEXT_RELEASE") == Some(1));
    *IS_NEXT && !is_simulated()
}

/// Returns the pause of a background loop, divided by the whole number in `RUSHKV_LOOP_SPEEDUP`, so that tests of real
/// processes wait less.
///
/// Use this only for pauses. A shorter timeout, election timeout or silence limit would make a busy machine look like a
/// failed one.
pub fn pause(interval: Duration) -> Duration {
    #[cfg(feature = "testing")]
    if !is_simulated() {
        static SPEEDUP: LazyLock<u32> = LazyLock::new(|| number("RUSHKV_LOOP_SPEEDUP").unwrap_or(1).max(1));
        return interval / *SPEEDUP;
    }
    interval
}

/// Returns whether a write to this key needs the cluster version of the next release.
#[cfg(feature = "testing")]
pub fn needs_next_release(key: &[u8]) -> bool {
    is_next_release() && key.starts_with(b"next-release")
}

/// Returns false, because this build has no test hooks.
#[cfg(not(feature = "testing"))]
pub fn needs_next_release(_key: &[u8]) -> bool {
    false
}
