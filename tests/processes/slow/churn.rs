//! Changes the membership of a cluster while its nodes are killed, once per engine: see `crates/testkit/src/churn.rs`.
//! `RUSHKV_CHURN_TOLERANCE_S` is the number of seconds after a kill during which calls may fail. The default is
//! generous, because the machine may be building and testing at the same time. `churn_long.rs` checks the documented
//! limit.

use std::time::Duration;

use rushkv_testkit::churn;
use rushkv_testkit::time_limits;

/// Returns how long calls may fail after a kill.
fn tolerated() -> Duration {
    let seconds =
        std::env::var("RUSHKV_CHURN_TOLERANCE_S").map_or(15, |seconds| seconds.parse().expect("a number"));
    time_limits::scaled(Duration::from_secs(seconds))
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_join_and_leave_while_others_are_killed_on_fjall() {
    churn::churn("fjall", tolerated()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_join_and_leave_while_others_are_killed_on_sled() {
    churn::churn("sled", tolerated()).await;
}
