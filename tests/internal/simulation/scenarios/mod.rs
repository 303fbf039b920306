//! A scenario starts a cluster, does something to it, and checks a promise from the outside. The invariants are checked
//! during all of them.

pub mod backup;
pub mod deletions;
pub mod drain;
pub mod expiry;
pub mod forgetting;
pub mod healing;
pub mod healing_limits;
pub mod healing_rules;
pub mod locks;
pub mod moves;
pub mod repetition;
pub mod routing;
pub mod settings;
pub mod snapshot_steps;
pub mod snapshots;
pub mod splits;
pub mod transaction_steps;
pub mod transactions;
pub mod watch;
pub mod zones;
