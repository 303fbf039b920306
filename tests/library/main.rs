//! Tests that run the server's code within the test's process, and checks of the repository.
//!
//! None of them starts a program. Until a child process has loaded its program, it holds the file locks of all threads,
//! and a test that reopens a data directory would find it locked.

#![allow(clippy::unwrap_used)] // a panic fails the test

mod api_cluster;
mod api_http;
mod api_input;
mod api_kv;
mod api_ranges;
mod api_scans;
mod api_snapshots;
mod api_txn;
mod api_txn_across;
mod api_watch;
mod config_load;
mod forwarded_users;
mod node;
mod quotas;
mod readme;
mod tidy;
mod work_budget;
