//! Election safety: each group has at most one leader per term. Only leaders send entries and heartbeats.

use std::collections::BTreeMap;

use crate::types::{GroupId, ReplicaId};

/// The leader of each term.
#[derive(Debug, Default)]
pub struct Election(BTreeMap<(GroupId, u64), ReplicaId>);

impl Election {
    /// Records that `replica` acts as the leader of `term`. Returns whether this is the first time.
    pub fn leads(&mut self, group: GroupId, term: u64, replica: ReplicaId) -> bool {
        let before = self.0.insert((group, term), replica);
        let before = before.inspect(|before| {
            assert!(
                *before == replica,
                "election safety: {before} and {replica} lead {group} in term {term}"
            );
        });
        before.is_none()
    }

    /// Returns the newest term in which the group had a leader.
    pub fn newest(&self, group: GroupId) -> u64 {
        self.0.range((group, 0)..=(group, u64::MAX)).next_back().map_or(0, |((_, term), _)| *term)
    }

    /// Returns the number of terms with a leader, over all groups.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}
