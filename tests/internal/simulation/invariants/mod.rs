//! Invariants that must hold in every run, with one file per property. A violation panics with the name of the
//! property.
//!
//! Messages, applied entries, acknowledged writes and opened replicas are checked as soon as they occur. Changed logs
//! are compared each time before the simulated time advances.

mod acknowledged;
mod balances;
mod completeness;
mod election;
mod matching;
mod replica_ids;
mod safety;
mod same_state;
mod votes;

pub(super) use acknowledged::Acknowledged;
pub(super) use balances::{ACCOUNTS, Balances};
pub(super) use election::Election;
pub(super) use matching::Matching;
pub(super) use replica_ids::ReplicaIds;
pub(super) use safety::Safety;
pub(super) use same_state::SameState;
pub(super) use votes::Votes;

pub(super) use completeness::check as check_completeness;

/// The state of all invariant checks.
#[derive(Debug, Default)]
pub(super) struct Invariants {
    pub(super) election: Election,
    pub(super) matching: Matching,
    pub(super) safety: Safety,
    pub(super) acknowledged: Acknowledged,
    pub(super) same_state: SameState,
    pub(super) replica_ids: ReplicaIds,
    pub(super) votes: Votes,
    pub(super) balances: Balances,
}
