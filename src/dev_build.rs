//! The differences of a development build: it reports that it is slow, and tests can speed up its background loops or
//! make it act as an older release.

use std::sync::LazyLock;
use std::time::Duration;

/// Whether the program was compiled without optimisation. `build.rs` sets the variable.
pub const IS_UNOPTIMISED: bool = matches!(env!("OPT_LEVEL").as_bytes(), b"0");

/// The whole number in `RUSHKV_LOOP_SPEEDUP`. Release builds ignore the variable. So do unit tests, in which a seed must
/// always replay the same simulation.
static SPEEDUP: LazyLock<u32> = LazyLock::new(|| number("RUSHKV_LOOP_SPEEDUP").unwrap_or(1).max(1));

fn number(variable: &str) -> Option<u32> {
    std::env::var(variable).ok().filter(|_| cfg!(all(debug_assertions, not(test))))?.parse().ok()
}

/// Returns the newest cluster version that the node reports to others: `supported`, or the lower one in
/// `RUSHKV_PRETEND_VERSION`. The test of rolling upgrades uses this as its older release.
pub fn cluster_version(supported: u32) -> u32 {
    number("RUSHKV_PRETEND_VERSION").map_or(supported, |pretended| pretended.min(supported))
}

/// Returns the pause of a background loop, divided by `RUSHKV_LOOP_SPEEDUP`, so that tests of real processes wait less.
///
/// Use this only for pauses. A shorter timeout, election timeout or silence limit would make a busy machine look like a
/// failed one.
pub fn pause(interval: Duration) -> Duration {
    interval / *SPEEDUP
}
