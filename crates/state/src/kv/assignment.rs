//! Assignments: the range of the hash space that a partition holds, and the log index from which the range applies.
//!
//! Earlier assignments are kept for replays of the log. Each write must be accepted or rejected according to the
//! assignment that was in effect when the write was first applied.
//!
//! A [`Lift`] adds an assignment with the generation of the previous one. Readers of the feed and splits follow generations,
//! so they don't notice it.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rushkv_base::codec::{Malformed, encode};
use rushkv_protocol::write::effect::{Moment, revision_after_loss};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// How many assignments a partition keeps before it forgets old lifts.
const KEPT: usize = 32;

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

/// Leaves behind the revisions and ETags that a partition may have used before all its disks were put back to older copies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Lift {
    /// The least revision of this entry, from the leader's clock.
    pub revision: u64,
    /// A random number, so that ETags don't depend on that clock.
    pub etag_seed: u64,
}

/// Returns the moment of the entry at `index`, given the assignment that is in effect there.
pub(super) fn moment(assignment: Option<&Assignment>, index: u64, now: u64) -> Moment {
    let (revision_base, etag_seed) = assignment.map_or((0, 0), |it| (it.revision_base, it.etag_seed));
    Moment { revision: revision_base + index, now, etag_seed }
}

/// The assignments of a partition, each with the log index of its command, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignments(Vec<(u64, Assignment)>);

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
    pub(super) fn assign(&mut self, index: u64, mut assignment: Assignment) -> bool {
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

    /// Returns the assignment with which a recovery continues at `index`.
    pub(super) fn raised(&self, index: u64, least: u64) -> Option<Assignment> {
        let old = *self.at(index)?;
        Some(Assignment {
            revision_base: revision_after_loss(least, old.revision_base + index),
            // With a clock that is behind, two recoveries of the same disk get the same revisions.
            etag_seed: xxh3_64_with_seed(&least.to_le_bytes(), old.etag_seed),
            generation: old.generation + 1,
            child: None,
            ..old
        })
    }

    /// Applies a lift at `index`. Returns false if it is already known. It may forget lifts that had ended by `needed_from`.
    pub(super) fn lift(&mut self, index: u64, lift: Lift, needed_from: u64) -> bool {
        let Some(&(_, old)) = self.0.last().filter(|(since, _)| *since < index) else { return false };
        let revision_base = old.revision_base.max(lift.revision.saturating_sub(index));
        self.0.push((index, Assignment { revision_base, etag_seed: lift.etag_seed, ..old }));
        while self.0.len() > KEPT
            && let Some(before) = self
                .0
                .windows(3)
                .position(|three| three[0].1.generation == three[1].1.generation && three[2].0 <= needed_from)
        {
            self.0.remove(before + 1);
        }
        true
    }

    /// Returns the assignment that begins each generation, with the index of its entry.
    pub fn generations(&self) -> impl DoubleEndedIterator<Item = (u64, Assignment)> {
        self.0.chunk_by(|one, next| one.1.generation == next.1.generation).map(|generation| generation[0])
    }

    /// Returns whether a lift has skipped this revision. Whoever has seen it has seen writes that are lost.
    pub fn has_skipped(&self, revision: u64) -> bool {
        self.0.windows(2).any(|pair| {
            let ((_, old), (index, new)) = (pair[0], pair[1]);
            old.generation == new.generation
                && (old.revision_base + index..new.revision_base + index).contains(&revision)
        })
    }

    /// Returns a log index that the partition had reached when a client saw `revision`, or 0 if that is not known.
    pub fn index_at(&self, revision: u64) -> u64 {
        if self.has_skipped(revision) {
            return 0;
        }
        // A split keeps the base of its parent. Where a new generation raises it, earlier revisions are from another log.
        let continues = |(_, old): &(u64, Assignment), (_, new): &(u64, Assignment)| {
            old.generation == new.generation || old.revision_base == new.revision_base
        };
        let Some(run) = self.0.chunk_by(continues).next_back() else { return revision };
        let found = run.iter().rfind(|(since, one)| one.revision_base + since <= revision).or(run.first());
        found.map_or(0, |(_, one)| revision.saturating_sub(one.revision_base))
    }

    pub(super) fn encode(&self) -> Bytes {
        self.0.iter().flat_map(encode).collect()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Assignments, Malformed> {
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

    fn lifted(assignments: &mut Assignments, index: u64, revision: u64, needed_from: u64) -> bool {
        assignments.lift(index, Lift { revision, etag_seed: index }, needed_from)
    }

    #[test]
    fn a_lift_skips_revisions_within_its_generation() {
        let mut assignments = Assignments::default();
        assert!(!lifted(&mut assignments, 2, 5000, 0), "there is nothing to lift yet");
        assignments.assign(5, assignment(1));
        assert!(lifted(&mut assignments, 9, 5000, 0));
        assert!(!lifted(&mut assignments, 9, 5000, 0), "replayed");
        assert!(lifted(&mut assignments, 12, 7, 0), "the clock is behind");
        assert_eq!([8, 9, 12].map(|index| assignments.revision(index)), [108, 5000, 5003]);
        assert_eq!([8, 9, 12].map(|index| assignments.at(index).unwrap().etag_seed), [0, 9, 12]);
        assert_eq!(Vec::from_iter(assignments.generations()), [(5, assignment(1))]);
        let revisions = [108, 109, 4999, 5000, 5003];
        assert_eq!(
            revisions.map(|revision| assignments.has_skipped(revision)),
            [false, true, true, false, false]
        );
        assert_eq!(revisions.map(|revision| assignments.index_at(revision)), [8, 0, 0, 9, 12]);
        assignments.assign(20, assignment(2));
        assert_eq!(assignments.index_at(108), 8, "a split keeps the base");
        assignments.assign(30, assignment(50));
        assert_eq!([108, 5031].map(|revision| assignments.index_at(revision)), [0, 31]);
    }

    #[test]
    fn old_lifts_are_forgotten_once_no_replay_needs_them() {
        for (needed_from, kept) in [(0, 101), (u64::MAX, KEPT)] {
            let mut assignments = Assignments::default();
            assignments.assign(5, assignment(1));
            for number in 1..=100 {
                lifted(&mut assignments, number * 10, number * 1000, needed_from);
            }
            assert_eq!(assignments.0.len(), kept);
            assert_eq!([6, 1005].map(|index| assignments.revision(index)), [106, 100_005]);
            // A retry must never count as younger than it is.
            assert!((1..=100).all(|number| assignments.index_at(number * 1000 + 1) <= number * 10 + 1));
        }
    }
}
