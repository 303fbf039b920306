//! A replica votes for at most one candidate per term, and persists its vote across crashes.

use std::collections::BTreeMap;

use crate::types::{LogKey, NodeId, ReplicaId};

/// The candidates that each replica voted for, by term.
#[derive(Debug, Default)]
pub struct Votes {
    granted: BTreeMap<LogKey, BTreeMap<u64, ReplicaId>>,
    /// A node whose disk has lost data. It may forget its votes, but must still not vote twice.
    pub forgetful: Option<NodeId>,
}

impl Votes {
    pub fn granted(&mut self, voter: LogKey, term: u64, candidate: ReplicaId) {
        let first = *self.granted.entry(voter).or_default().entry(term).or_insert(candidate);
        assert!(first == candidate, "votes: {voter} votes for {first} and for {candidate} in term {term}");
    }

    /// Checks that a replica that is opened again has persisted the latest term in which it voted.
    pub fn remembered(&self, voter: LogKey, term: u64) {
        let voted =
            self.granted.get(&voter).and_then(|votes| votes.keys().next_back()).copied().unwrap_or_default();
        assert!(
            voted <= term || self.forgetful == Some(voter.replica.node()),
            "votes: {voter} voted in term {voted}, but its log only contains term {term} after a crash"
        );
    }
}
