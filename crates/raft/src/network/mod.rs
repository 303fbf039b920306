//! Sends and receives messages and snapshots between the replicas of a group.

pub(super) mod carrier;
pub(super) mod client;
pub(super) mod message;
pub(super) mod snapshot_receive;
pub(super) mod snapshot_send;
