//! The differences of a development build: it reports that it is slow, and tests can speed up its background loops.

use std::sync::LazyLock;
use std::time::Duration;

/// Whether the program was compiled without optimisation. `build.rs` sets the variable.
pub const IS_UNOPTIMISED: bool = matches!(env!("OPT_LEVEL").as_bytes(), b"0");

/// The whole number in `RUSHKV_LOOP_SPEEDUP`. Release builds ignore the variable. So do unit tests, in which a seed must
/// always replay the same simulation.
static SPEEDUP: LazyLock<u32> = LazyLock::new(|| {
    let variable =
        std::env::var("RUSHKV_LOOP_SPEEDUP").ok().filter(|_| cfg!(all(debug_assertions, not(test))));
    variable.and_then(|factor| factor.parse().ok()).unwrap_or(1).max(1)
});

/// Returns the pause of a background loop, divided by `RUSHKV_LOOP_SPEEDUP`, so that tests of real processes wait less.
///
/// Use this only for pauses. A shorter timeout, election timeout or silence limit would make a busy machine look like a
/// failed one.
pub fn pause(interval: Duration) -> Duration {
    interval / *SPEEDUP
}
