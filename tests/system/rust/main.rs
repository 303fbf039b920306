//! The system tests that are written in Rust. They take long, or need root and the packages of `make test-deps`.
//! `make test-system ONLY=MODULE` runs one module.

#![allow(clippy::unwrap_used)] // a panic fails the test

mod backup_long;
mod bootstrap_long;
mod churn_long;
mod cluster_long;
mod crash_long;
mod disk_space;
mod growth;
mod partition;
mod power_loss;
mod power_loss_engine;
mod snapshot_catch_up;
mod topology_long;
mod torture;
mod transfers;
mod wrong_clock;
