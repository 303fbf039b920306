//! Assignments: the range of the hash space that a partition holds, and the log index from which the range applies.
//!
//! Earlier assignments are kept for replays of the log. Each write must be accepted or rejected according to the
//! assignment that was in effect when the write was first applied.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_base::codec::{Malformed, encode};
use rushkv_protocol::write::effect::Moment;

/// The range of the hash space that a partition holds. The partition rejects keys outside this range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Assignment {
    /// Start of the range of [key hashes](crate::placement::hash). Both ends are inclusive.
    pub first: u64,
    pub last: u64,
    /// Sequence number of this assignment within the partition, starting at 1.
    pub generation: u64,
    /// Added to a write's log index to get its revision. It never falls. Imported records keep their revisions, and the base
    /// ensures that their next ones are greater.
    pub revision_base: u64,
    /// Makes the [ETags](rushkv_protocol::Etag::of_write) of this cluster differ from those of any other, whose revisions
    /// may be the same.
    pub etag_seed: u64,
    /// A closed partition takes only imports, and its time stands still.
    pub is_open: bool,
    /// The partition that gets the rest of the previous range, if this assignment is part of a split.
    pub child: Option<u32>,
}

impl Assignment {
    pub fn contains(&self, hash: u64) -> bool {
        (self.first..=self.last).contains(&hash)
    }

    /// Returns whether clients may use the keys with this hash.
    pub fn serves(&self, hash: u64) -> bool {
        self.is_open && self.contains(hash)
    }
}

/// Returns the moment of the entry at `index`, given the assignment that is in effect there.
pub(super) fn moment(assignment: Option<&Assignment>, index: u64, now: u64) -> Moment {
    let (revision_base, etag_seed) = assignment.map_or((0, 0), |it| (it.revision_base, it.etag_seed));
    Moment { revision: revision_base + index, now, etag_seed }
}

/// The assignments of a partition, each with the log index of its command, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Assignments(Vec<(u64, Assignment)>);

impl Assignments {
    /// Returns the assignment that is in effect at `index`, or `None` before the first one.
    pub fn at(&self, index: u64) -> Option<&Assignment> {
        self.0.iter().rev().find(|(since, _)| *since <= index).map(|(_, assignment)| assignment)
    }

    pub fn newest(&self) -> Option<&Assignment> {
        self.at(u64::MAX)
    }

    /// Returns the revision of the entry at `index`.
    pub fn revision(&self, index: u64) -> u64 {
        self.at(index).map_or(0, |assignment| assignment.revision_base) + index
    }

    /// Adds an assignment that takes effect at `index`. Returns false if it is already known or outdated.
    pub fn assign(&mut self, index: u64, mut assignment: Assignment) -> bool {
        let is_known = self
            .0
            .last()
            .is_some_and(|(since, newest)| *since >= index || newest.generation >= assignment.generation);
        if is_known {
            return false;
        }
        if let Some(before) = self.newest() {
            assignment.revision_base = assignment.revision_base.max(before.revision_base);
        }
        self.0.push((index, assignment));
        true
    }

    /// Returns the assignments, each with the revision of its own entry.
    pub fn history(&self) -> Arc<[(u64, Assignment)]> {
        self.0.iter().map(|(since, assignment)| (assignment.revision_base + since, *assignment)).collect()
    }

    pub fn encode(&self) -> Bytes {
        self.0.iter().flat_map(encode).collect()
    }

    pub fn decode(bytes: Bytes) -> Result<Assignments, Malformed> {
        let mut rest = &bytes[..];
        let all = std::iter::from_fn(|| (!rest.is_empty()).then(|| BorshDeserialize::deserialize(&mut rest)));
        all.collect::<Result<_, _>>()
            .map(Assignments)
            .map_err(|error| Malformed::new("assignments", error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assignment(generation: u64) -> Assignment {
        Assignment {
            first: 0,
            last: u64::MAX >> generation,
            generation,
            revision_base: generation * 100,
            etag_seed: 0,
            is_open: true,
            child: None,
        }
    }

    #[test]
    fn each_log_entry_uses_the_assignment_in_force() {
        let mut assignments = Assignments::default();
        assert_eq!((assignments.at(1), assignments.revision(1)), (None, 1));
        assert!(assignments.assign(5, assignment(1)));
        assert!(!assignments.assign(6, assignment(1)), "proposed again");
        assert!(assignments.assign(9, assignment(2)));
        assert!(!assignments.assign(10, assignment(1)), "delayed");
        for _ in 0..2 {
            let generation = |index| assignments.at(index).map_or(0, |assignment| assignment.generation);
            assert_eq!([4, 5, 8, 9, 20].map(generation), [0, 1, 1, 2, 2]);
            assert_eq!([8, 9].map(|index| assignments.revision(index)), [108, 209]);
            // Replaying the log adds no assignments.
            assert!(!assignments.assign(5, assignment(1)) && !assignments.assign(9, assignment(2)));
        }
        assert_eq!(Assignments::decode(assignments.encode()).unwrap(), assignments);
        assert!(assignment(1).contains(u64::MAX >> 1) && !assignment(1).contains(1 << 63));
    }
}
