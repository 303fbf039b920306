//! The applied state of a replica: its state machine, its keyspace in the storage engine, and its snapshots.

pub(super) mod engine_rebuild;
pub(super) mod gc;
pub(super) mod keyspace;
pub(super) mod machine;
pub(super) mod progress;
pub(super) mod readers;
pub(super) mod replica_store;
pub(super) mod salvage;
pub(super) mod snapshot;
pub(super) mod state_machine;
