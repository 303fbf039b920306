//! Placement: pure functions that map keys to hashes, hashes to partitions, and partitions to nodes.
//! `docs/internals/placement.md` explains the method.

mod absent;
mod assignment;
mod growth;
mod min_cost_flow;
mod quota;
mod ring;
mod substitute;
#[cfg(test)]
mod tests;

pub use absent::place_around;
pub use assignment::{Placement, check, place};
pub use growth::{Tally, partitions_for_data, partitions_needed};
pub use ring::Candidate;
pub use rushkv_protocol::partitioning::{Route, RoutingTable, hash, hash_tag};
pub use substitute::substitute;
