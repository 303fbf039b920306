//! Time limits that scale with `RUSHKV_SLACK`, for machines that run other work at the same time.

use std::time::Duration;

/// Multiplies a limit by `RUSHKV_SLACK`.
pub fn scaled(limit: Duration) -> Duration {
    limit
        * std::env::var("RUSHKV_SLACK")
            .map_or(1, |slack| slack.parse().expect("RUSHKV_SLACK is a whole number"))
}

/// Returns whether tests also check limits on latency. These hold only with an optimised server on an idle machine, so
/// only `benches/run latency` asks for them.
pub fn checks_latency() -> bool {
    std::env::var_os("RUSHKV_CHECK_LATENCY").is_some()
}
