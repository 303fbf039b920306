//! What the replicas of a node need done in the background. `node/jobs.rs` starts it.

pub mod checkpoints;
pub mod old_values;
pub mod reconnection;
