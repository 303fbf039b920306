//! Decides the outcome of a consistency check from the hashes of the replicas (invariant 11). The functions are pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::ReplicaId;

/// The result of comparing the replicas of a group by their hashes at one log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agreement {
    /// All replicas hold the same data.
    Same(u128),
    /// Some replicas did not respond, and the responses of the others are not enough for a decision.
    Incomplete,
    /// A strict majority of the voters has this hash, and at least one replica has a different one.
    Majority(u128),
    /// Replicas differ, and no majority shows which are correct.
    None,
}

/// Compares the hashes. Only voters count: a learner may have copied all of its data from the leader, so it can be
/// outvoted but can't outvote others. A strict majority of the voters decides, and a single voter is not a majority. A
/// replica that did not respond is treated as if it could have any hash.
pub fn compare(
    voters: &[ReplicaId],
    learners: &[ReplicaId],
    hashes: &BTreeMap<ReplicaId, u128>,
) -> Agreement {
    let hash_of = |replica: &ReplicaId| hashes.get(replica).copied();
    let mut counts: BTreeMap<u128, usize> = BTreeMap::new();
    for hash in voters.iter().filter_map(hash_of) {
        *counts.entry(hash).or_default() += 1;
    }
    let winner = counts.iter().find(|(_, count)| **count * 2 > voters.len() && **count > 1);
    let all: BTreeSet<u128> = voters.iter().chain(learners).filter_map(hash_of).collect();
    let is_whole = voters.iter().chain(learners).all(|member| hash_of(member).is_some());
    match (all.first(), winner) {
        (Some(hash), _) if all.len() == 1 && is_whole => Agreement::Same(*hash),
        (_, Some((hash, _))) if all.len() > 1 => Agreement::Majority(*hash),
        // Voters differ from each other, or the only voter differs from a learner.
        _ if counts.len() > 1 || (all.len() > 1 && voters.len() == 1) => Agreement::None,
        _ => Agreement::Incomplete,
    }
}

/// Returns whether all voters other than `replica` have responded, hold the same data, and are a majority on their own.
/// If so, the replica can be discarded without losing data.
pub fn others_agree(replica: ReplicaId, voters: &[ReplicaId], hashes: &BTreeMap<ReplicaId, u128>) -> bool {
    let others: Vec<ReplicaId> = voters.iter().copied().filter(|voter| *voter != replica).collect();
    let distinct: BTreeSet<Option<u128>> = others.iter().map(|other| hashes.get(other).copied()).collect();
    others.len() * 2 > voters.len() && distinct.len() == 1 && !distinct.contains(&None)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::NodeId;

    fn replica(node: u32) -> ReplicaId {
        ReplicaId::new(NodeId(node), 1)
    }

    /// Compares the given hashes of voters and learners. 0 stands for a replica that did not respond.
    fn compared(voters: &[u128], learners: &[u128]) -> Agreement {
        let hashes: Vec<u128> = voters.iter().chain(learners).copied().collect();
        let ids: Vec<ReplicaId> = (1..).take(hashes.len()).map(replica).collect();
        let hashes = ids.iter().copied().zip(hashes).filter(|(_, hash)| *hash > 0).collect();
        compare(&ids[..voters.len()], &ids[voters.len()..], &hashes)
    }

    #[test]
    fn a_strict_majority_of_the_voters_decides() {
        assert_eq!(compared(&[7, 7, 7], &[]), Agreement::Same(7));
        assert_eq!(compared(&[7, 8, 7], &[]), Agreement::Majority(7));
        assert_eq!(compared(&[8, 7, 9], &[]), Agreement::None);
        assert_eq!(compared(&[7, 7, 0], &[]), Agreement::Incomplete);
        assert_eq!(compared(&[7, 8, 0], &[]), Agreement::None);
        assert_eq!(compared(&[7, 7, 8, 0, 0], &[]), Agreement::None);
        assert_eq!(compared(&[7, 7, 7, 8, 8], &[]), Agreement::Majority(7));
        assert_eq!(compared(&[0, 0, 0], &[]), Agreement::Incomplete);
    }

    #[test]
    fn learners_can_lose_but_never_outvote() {
        assert_eq!(compared(&[7, 7, 7], &[8, 8, 8, 8]), Agreement::Majority(7));
        assert_eq!(compared(&[7, 7, 8], &[8, 8]), Agreement::Majority(7));
        assert_eq!(compared(&[7, 7, 7], &[0]), Agreement::Incomplete);
        // Too few voters responded to decide against the learner.
        assert_eq!(compared(&[7, 7, 0, 0, 0], &[8]), Agreement::Incomplete);
        assert_eq!(compared(&[7, 0, 0], &[8]), Agreement::Incomplete);
        // During a replacement, a learner that was copied from one voter does not count against the other voter.
        assert_eq!(compared(&[7, 8], &[7]), Agreement::None);
        assert_eq!(compared(&[7, 7], &[8]), Agreement::Majority(7));
    }

    #[test]
    fn a_single_voter_is_not_a_majority() {
        assert_eq!(compared(&[7], &[8]), Agreement::None);
        assert_eq!(compared(&[7], &[7]), Agreement::Same(7));
        assert_eq!(compared(&[7], &[]), Agreement::Same(7));
        assert_eq!(compared(&[7], &[8, 7]), Agreement::None);
        assert_eq!(compared(&[7], &[8, 8]), Agreement::None);
        assert_eq!(compared(&[7, 8], &[]), Agreement::None);
        assert_eq!(compared(&[7, 0], &[]), Agreement::Incomplete);
    }

    #[test]
    fn a_replica_can_be_spared_if_a_majority_agrees_without_it() {
        let ids: Vec<ReplicaId> = (1..=3).map(replica).collect();
        let is_expendable = |hashes: &[u128], voters: &[ReplicaId], replica| {
            let hashes = ids.iter().copied().zip(hashes.iter().copied()).filter(|(_, hash)| *hash > 0);
            others_agree(replica, voters, &hashes.collect())
        };
        assert!(is_expendable(&[7, 7, 0], &ids, ids[2]));
        assert!(is_expendable(&[7, 7, 8], &ids, ids[2]));
        assert!(!is_expendable(&[7, 8, 0], &ids, ids[2]), "the others differ");
        assert!(!is_expendable(&[7, 0, 0], &ids, ids[2]), "one of them did not respond");
        assert!(!is_expendable(&[7, 0, 0], &ids[..2], ids[1]), "one of two is not a majority");
        assert!(is_expendable(&[7, 0, 0], &ids[..1], ids[1]), "a learner is not a voter");
    }

    proptest! {
        #[test]
        fn late_responses_do_not_change_a_majority(
            mut voters in prop::collection::vec(0_u128..4, 3..8), rest in prop::collection::vec(1_u128..4, 8),
        ) {
            let Agreement::Majority(hash) = compared(&voters, &[]) else { return Ok(()) };
            for (voter, later) in voters.iter_mut().zip(rest) {
                if *voter == 0 {
                    *voter = later;
                }
            }
            prop_assert_eq!(compared(&voters, &[]), Agreement::Majority(hash));
        }
    }
}
