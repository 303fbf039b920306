//! Keeps the cluster in the shape that group 0 describes. Group 0 holds the goal: the members, and the nodes of each
//! partition. Operators and self-healing only ever change that goal, and each node works towards it on its own. So nobody
//! coordinates a change, and a crash leaves nothing to clean up.
//!
//! Most parts decide in a `plan.rs` without side effects, and act in a short loop.

pub mod audit;
pub mod backup;
pub mod changes;
pub mod gauges;
pub mod healing;
pub mod impairment;
pub mod lost_state;
pub mod membership;
pub mod moves;
pub mod options;
pub mod quotas;
pub mod recovery;
pub mod settings;
pub mod status;
pub mod top;
pub mod users;
