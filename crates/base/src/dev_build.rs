//! Lets tests speed up the background loops of a development build.
//!
//! Builds without the feature `testing` ignore the variable. So does the simulation, in which a seed must always replay
//! the same run.

#[cfg(feature = "testing")]
use std::sync::LazyLock;
use std::time::Duration;

#[cfg(feature = "testing")]
use crate::runtime::is_simulated;

/// Returns the pause of a background loop, divided by the whole number in `RUSHKV_LOOP_SPEEDUP`, so that tests of real
/// processes wait less.
///
/// Use this only for pauses. A shorter timeout, election timeout or silence limit would make a busy machine look like a
/// failed one.
pub fn pause(interval: Duration) -> Duration {
    #[cfg(feature = "testing")]
    if !is_simulated() {
        static SPEEDUP: LazyLock<u32> = LazyLock::new(|| {
            std::env::var("RUSHKV_LOOP_SPEEDUP").ok().and_then(|text| text.parse().ok()).unwrap_or(1).max(1)
        });
        return interval / *SPEEDUP;
    }
    interval
}
