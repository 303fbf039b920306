//! Tests with real replicas in one process: openraft's storage suite, replication, membership changes and crashes.

pub(super) mod cluster;
pub(super) mod contradictions;
mod crashes;
mod follower_reads;
pub(super) mod membership;
pub(super) mod replication;
mod slow_views;
pub(super) mod stalled_disk;
pub(super) mod storage_suite;
