//! Repeatedly changes the membership of a cluster while its nodes are killed, with different random choices each time:
//! see `crates/testkit/src/churn.rs`. Calls may fail only for as long as documented. `RUSHKV_LONG_CHURNS` sets the number of runs
//! per engine.

use std::time::Duration;

use rushkv_testkit::churn;
use rushkv_testkit::time_limits;

/// Documented limit: after a kill, every partition has a leader again within this time, even while replicas are being
/// moved.
const TOLERATED: Duration = Duration::from_secs(5);

async fn run_repeatedly(engine: &'static str) {
    let times = std::env::var("RUSHKV_LONG_CHURNS").map_or(3, |times| times.parse().expect("a number"));
    for _ in 0..times {
        churn::churn(engine, time_limits::scaled(TOLERATED)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_join_and_leave_while_others_are_killed_on_fjall() {
    run_repeatedly("fjall").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_join_and_leave_while_others_are_killed_on_sled() {
    run_repeatedly("sled").await;
}
