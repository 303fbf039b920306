//! Checks the documented guarantees of a three-node cluster with many repetitions per engine: 50 kills of one node, 20
//! kills of all nodes and 30 planned stops. Also expires a million keys in the same second on one node.
//! `RUSHKV_LONG_NODE_KILLS`, `RUSHKV_LONG_ALL_KILLS`, `RUSHKV_LONG_STOPS`, `RUSHKV_LONG_EXPIRING_KEYS` and
//! `RUSHKV_LONG_EXPIRING_NODES` change these numbers.

use std::time::Duration;

use rushkv_testkit::failover::{PauseLimits, kill_all_nodes, kill_one_at_a_time, rolling_restart};
use rushkv_testkit::mass_expiry;
use rushkv_testkit::time_limits::{checks_latency, scaled};

/// Limits on how long writes take to resume in every partition that the killed node led.
const KILL_LIMITS: PauseLimits =
    PauseLimits { median: Duration::from_secs(2), worst: Duration::from_secs(5) };

/// Limits for the longest write during a planned stop. `worst` allows for sixteen writers and three unoptimised nodes
/// that share two cores with other work.
const STOP_LIMITS: PauseLimits =
    PauseLimits { median: Duration::from_millis(200), worst: Duration::from_millis(400) };

fn scaled_limits(limits: PauseLimits) -> PauseLimits {
    PauseLimits { median: scaled(limits.median), worst: scaled(limits.worst) }
}

/// A planned stop must never be worse than a kill.
fn stop_limits() -> PauseLimits {
    match checks_latency() {
        true => STOP_LIMITS,
        false => scaled_limits(KILL_LIMITS),
    }
}

fn times(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |times| times.parse().expect("the variable is a whole number"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_killed_under_load_on_fjall() {
    kill_one_at_a_time("fjall", times("RUSHKV_LONG_NODE_KILLS", 50), scaled_limits(KILL_LIMITS)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_killed_under_load_on_sled() {
    kill_one_at_a_time("sled", times("RUSHKV_LONG_NODE_KILLS", 50), scaled_limits(KILL_LIMITS)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_stop_barely_delays_writes_on_fjall() {
    rolling_restart("fjall", times("RUSHKV_LONG_STOPS", 30), stop_limits()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_stop_barely_delays_writes_on_sled() {
    rolling_restart("sled", times("RUSHKV_LONG_STOPS", 30), stop_limits()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_are_killed_simultaneously_on_fjall() {
    kill_all_nodes("fjall", times("RUSHKV_LONG_ALL_KILLS", 20)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_are_killed_simultaneously_on_sled() {
    kill_all_nodes("sled", times("RUSHKV_LONG_ALL_KILLS", 20)).await;
}

/// Needs an optimised build (`RUSHKV_PROGRAM`). With more than one node, the machine needs two cores for each.
/// Otherwise, calls wait for the removals on all nodes.
#[tokio::test(flavor = "multi_thread")]
async fn a_million_keys_expire_in_the_same_second() {
    let keys = times("RUSHKV_LONG_EXPIRING_KEYS", 1_000_000);
    mass_expiry::expire_together(keys, times("RUSHKV_LONG_EXPIRING_NODES", 1)).await;
}
