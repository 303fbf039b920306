//! Support code for the tests in `tests/`: nodes and clusters, loads that check every response, and faults.
//!
//! Most tests start with [`cluster::Cluster`] for real processes, or with [`in_process::TestNode`] for a node within the
//! test's process. Functions panic instead of returning errors, which fails the test.

#![allow(clippy::unwrap_used, missing_debug_implementations)]

// Nodes and clusters.
pub mod cluster;
pub mod http;
pub mod in_process;
pub mod metrics;
pub mod peer;
mod ports;
pub mod process;
pub mod time_limits;
pub mod tools;

// A load that checks every response.
pub mod load;

// Faults and attacks. `clock`, `faulty_disk` and `network` need root or Debian packages.
pub mod attack_target;
pub mod clock;
pub mod corruption;
#[cfg(target_os = "linux")]
pub mod faulty_disk;
pub mod http2;
#[cfg(target_os = "linux")]
pub mod network;

// Scenarios. Most of them run briefly in `tests/processes`, and at length in `tests/system`.
pub mod bootstrap;
pub mod churn;
pub mod failover;
pub mod kill;
pub mod mass_expiry;

use std::path::PathBuf;

/// Returns the path of `rushkv`, `rushkvctl` or `rushkv-cli` from the same build as the running test.
#[track_caller]
pub fn program(name: &str) -> PathBuf {
    // Cargo puts tests into `build/PACKAGE/HASH/out`, below the directory with the programs.
    let path = std::env::current_exe().unwrap().ancestors().nth(5).unwrap().join(name);
    assert!(path.exists(), "{} does not exist; `make build MODE=dev` builds it", path.display());
    path
}
