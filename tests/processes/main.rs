//! Tests that run the three programs as processes, on loopback: single nodes, clusters and the tools.

#![allow(clippy::unwrap_used)] // a panic fails the test

mod backup;
mod bad_input;
mod cli_node;
mod cli_ranges;
mod cluster;
mod compatibility;
mod config_program;
mod crash;
mod ctl_node;
mod daemon_process;
mod interfaces;
mod salvage;
mod security;
mod slow;
mod tutorials;
