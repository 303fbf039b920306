//! The differences of a development build: it reports that it is slow, and tests can speed up its background loops or
//! make it act as the next release.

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

/// Returns whether `RUSHKV_NEXT_RELEASE=1` makes the node act as the next release, for the test of rolling upgrades. It
/// then supports one more cluster version, which writes to keys that start with `next-release` need.
pub fn is_next_release() -> bool {
    static IS_NEXT: LazyLock<bool> = LazyLock::new(|| number("RUSHKV_NEXT_RELEASE") == Some(1));
    *IS_NEXT
}

/// Returns the pause of a background loop, divided by `RUSHKV_LOOP_SPEEDUP`, so that tests of real processes wait less.
///
/// Use this only for pauses. A shorter timeout, election timeout or silence limit would make a busy machine look like a
/// failed one.
pub fn pause(interval: Duration) -> Duration {
    interval / *SPEEDUP
}
