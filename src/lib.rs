//! The RushKV server, a distributed key-value store.
//!
//! The modules are listed from the lowest layer to the highest, and import only from lower layers. `ARCHITECTURE.md`
//! describes them and shows which file to edit for each kind of change.

// The lower layers are crates of their own.
pub use rushkv_base::{
    codec, corruption, crash_point, disk, fair_limit, hint, limits, registry, runtime, types, version, waits,
};
pub use rushkv_raft as raft;
pub use rushkv_state::{access, kv, meta, placement};
pub use rushkv_storage::{self as storage, wal};

// Helpers for all layers.
mod dev_build;
pub mod proto;
pub mod supervisor;
mod timed_read;

// Independent building blocks.
pub mod metrics;
mod os;
pub mod tls;

// The history of data directories, and the connections between nodes.
pub mod lineage;
pub mod transport;

// The parts of a node, and what builds them.
pub mod problem;
pub mod request;
pub mod traffic;

pub mod budget;
pub mod view;

pub mod replicas;

pub mod peer;

pub mod router;

pub mod cluster;

pub mod compaction;
pub mod integrity;

mod migration;

pub mod node;

// The configuration, the servers and the daemon process.
pub mod api;
pub mod config;
pub mod daemon;

#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;

// Tests that need private items of the server. They are compiled with its unit tests.
#[cfg(test)]
#[path = "../tests/internal/reference/mod.rs"]
mod reference;
#[cfg(test)]
#[path = "../tests/internal/simulation/mod.rs"]
mod simulation;

pub use rushkv_protocol::error;
#[cfg(test)]
use rushkv_tools::history;
