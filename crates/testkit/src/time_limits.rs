//! Time limits that scale with `RUSHKV_SLACK`, for machines that run other work at the same time.

use std::time::Duration;

/// Multiplies a limit by `RUSHKV_SLACK`.
pub fn scaled(limit: Duration) -> Duration {
    limit
        * std::env::var("RUSHKV_SLACK")
            .map_or(1, |slack| slack.parse().expect("RUSHKV_SLACK is a whole number"))
}
