//! Derives from the reports of a group's replicas what a doubtful one may have forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rushkv_base::types::{LogId, ReplicaId};

use super::Survey;
use crate::types::{Vote, VoteRequest, log_id};

/// After this time, a candidate no longer waits for votes, so a forgotten one can't help a candidate that does not report.
const ELECTION_MAX: Duration = Duration::from_secs(1);

/// A voter counts as missing after this time. Until then, it may only be starting.
const MISSING_AFTER: Duration = Duration::from_secs(3);

/// How many terms a group skips when it continues without a missing voter. That voter may know later terms, and if they
/// were used again, different entries would have the same log id.
const SKIPPED_TERMS: u64 = 1_000_000;

/// The state of a replica, at a time after the doubt has begun.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Report {
    pub term: u64,
    pub last: Option<LogId>,
    /// The voters according to its log. There are two sets during a change, and none in an empty log.
    pub voters: Vec<BTreeSet<u64>>,
    pub leads: bool,
    pub is_doubtful: bool,
    /// Whether the replica was contradicted, and can neither vote nor pass on its entries.
    pub is_stopped: bool,
}

/// Reports by replica id, including that of the doubtful replica itself.
pub(super) type Reports = BTreeMap<u64, Report>;

/// A term and a log id that cover all forgotten votes and entries that the group may have relied on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Floor {
    pub term: u64,
    pub last: Option<LogId>,
}

impl Floor {
    /// Returns whether the replica may grant or send this request. A pre-vote binds nobody, so its term does not matter.
    pub fn allows_pre_vote(self, request: &VoteRequest) -> bool {
        request.last_log_id.as_ref().map(log_id) >= self.last
    }

    pub fn allows_vote(self, request: &VoteRequest) -> bool {
        self.allows_pre_vote(request) && request.vote.leader_id.term > self.term
    }

    /// Returns whether a log with this vote and this last entry refuses all that the floor refuses.
    pub fn is_reached(self, vote: &Vote, last: Option<LogId>) -> bool {
        // A replica that knows the leader of a term grants no other vote in it.
        (vote.leader_id.term, vote.committed) >= (self.term, true) && last >= self.last
    }
}

/// Returns the voters according to the most advanced log. The doubtful replica may have forgotten changes.
pub(super) fn voters(reports: &Reports) -> &[BTreeSet<u64>] {
    reports
        .values()
        .filter(|report| !report.is_stopped)
        .max_by_key(|report| report.last)
        .map_or(&[], |report| &report.voters)
}

/// Returns the state of a survey after a round of reports, which were requested `age` after the doubt began. A sole
/// voter also needs the reports of the `holders`, and waits while they are unknown.
pub(super) fn decide(
    survey: &Survey,
    reports: &Reports,
    holders: Option<&[ReplicaId]>,
    age: Duration,
) -> Survey {
    let sets = voters(reports);
    let mut voters: BTreeSet<u64> = sets.iter().flatten().copied().collect();
    if voters.len() == 1 {
        let Some(holders) = holders else { return survey.clone() };
        voters.extend(holders.iter().map(|holder| holder.0));
    }
    // A leader that is being removed is no voter, but may still count the acknowledgements that it has received.
    let counted = reports
        .iter()
        .filter(|(id, report)| !report.is_stopped && (report.leads || voters.contains(id)))
        .map(|(_, report)| report);
    let Some(term) = counted.clone().map(|report| report.term).max() else { return survey.clone() };
    let floor = Floor { term, last: counted.clone().filter_map(|report| report.last).max() };

    let is_majority = |counts: fn(&Report) -> bool| {
        sets.iter()
            .all(|set| set.iter().filter(|id| reports.get(id).is_some_and(counts)).count() > set.len() / 2)
    };
    let is_covered = |report: &Report| report.last <= floor.last;
    let missing: Vec<ReplicaId> = voters
        .iter()
        .filter(|id| !reports.get(id).is_some_and(is_covered))
        .map(|id| ReplicaId(*id))
        .collect();
    let has_free_majority = is_majority(|report| !report.is_doubtful);
    let has_leader = counted.clone().any(|report| report.leads && !report.is_doubtful && report.term == term);
    let is_conclusive = missing.is_empty() || (has_free_majority && has_leader && age >= ELECTION_MAX);
    let is_stuck = !has_free_majority && is_majority(|report| !report.is_stopped) && age >= MISSING_AFTER;

    match survey {
        // Both floors are sufficient. The earlier one may name an entry that was never committed, and no longer exists.
        Survey::Done(earlier) if is_conclusive => {
            Survey::Done(Floor { term: earlier.term.min(term), last: earlier.last.min(floor.last) })
        }
        _ if is_conclusive => Survey::Done(floor),
        // A floor is useless if only a missing voter has its entry.
        Survey::Done(earlier) if !is_stuck || earlier.last <= floor.last => survey.clone(),
        _ if !is_stuck => Survey::Asking,
        Survey::LossAccepted(accepted) if missing.iter().all(|voter| accepted.contains(voter)) => {
            Survey::Done(Floor { term: term + SKIPPED_TERMS, ..floor })
        }
        _ => Survey::Waiting(missing),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::raft_log_id;

    fn decide(survey: &Survey, reports: &Reports, age: Duration) -> Survey {
        super::decide(survey, reports, Some(&[]), age)
    }

    fn floor(term: u64, index: u64) -> Floor {
        Floor { term, last: Some(LogId { term: 2, index }) }
    }

    /// Returns reports from the first voters, whose logs end at these indexes. The first one is doubtful.
    fn reports(voters: u64, ends: &[u64]) -> Reports {
        let report = |id, index| Report {
            term: 2,
            last: Some(LogId { term: 2, index }),
            voters: vec![(1..=voters).collect()],
            leads: false,
            is_doubtful: id == 1,
            is_stopped: false,
        };
        (1..).zip(ends).map(|(id, index)| (id, report(id, *index))).collect()
    }

    #[test]
    fn the_reports_of_all_voters_suffice_even_if_all_are_doubtful() {
        let mut all = reports(3, &[5, 9, 7]);
        all.values_mut().for_each(|report| report.is_doubtful = true);
        assert_eq!(decide(&Survey::Asking, &all, Duration::ZERO), Survey::Done(floor(2, 9)));
        assert_eq!(decide(&Survey::Asking, &reports(1, &[5]), Duration::ZERO), Survey::Done(floor(2, 5)));
    }

    #[test]
    fn a_leader_is_current_only_with_a_majority_that_is_free_of_doubt() {
        let mut most = reports(5, &[5, 9, 7, 7]);
        assert_eq!(decide(&Survey::Asking, &most, MISSING_AFTER), Survey::Asking, "no leader");
        most.get_mut(&2).unwrap().leads = true;
        assert_eq!(decide(&Survey::Asking, &most, Duration::ZERO), Survey::Asking, "too early");
        assert_eq!(decide(&Survey::Asking, &most, ELECTION_MAX), Survey::Done(floor(2, 9)));
        most.get_mut(&4).unwrap().term = 3;
        assert_eq!(decide(&Survey::Asking, &most, MISSING_AFTER), Survey::Asking, "a later term");
        most.remove(&4);
        let waiting = Survey::Waiting(vec![ReplicaId(4), ReplicaId(5)]);
        assert_eq!(decide(&Survey::Asking, &most, MISSING_AFTER), waiting);
    }

    #[test]
    fn the_most_advanced_log_names_the_voters() {
        let mut old = reports(3, &[5, 9, 7]);
        old.get_mut(&2).unwrap().voters.push([1, 2, 4].into());
        assert_eq!(decide(&Survey::Asking, &old, MISSING_AFTER), Survey::Waiting(vec![ReplicaId(4)]));
        let empty = [(1, Report::default())].into();
        assert_eq!(decide(&Survey::Asking, &empty, MISSING_AFTER), Survey::Asking);
    }

    #[test]
    fn an_accepted_loss_covers_only_the_voters_that_were_missing() {
        let two = reports(3, &[5, 7]);
        let accepted = |id| Survey::LossAccepted(vec![ReplicaId(id)]);
        assert_eq!(decide(&accepted(3), &two, MISSING_AFTER), Survey::Done(floor(2 + SKIPPED_TERMS, 7)));
        assert_eq!(decide(&accepted(2), &two, MISSING_AFTER), Survey::Waiting(vec![ReplicaId(3)]));
        assert_eq!(decide(&accepted(3), &reports(3, &[5]), MISSING_AFTER), Survey::Asking);
    }

    #[test]
    fn a_stopped_voter_is_missing_only_if_it_has_the_best_log() {
        for (end, expected) in [(6, Survey::Done(floor(2, 7))), (8, Survey::Waiting(vec![ReplicaId(3)]))] {
            let mut all = reports(3, &[5, 7]);
            all.insert(
                3,
                Report { last: floor(2, end).last, is_doubtful: true, is_stopped: true, ..Report::default() },
            );
            assert_eq!(decide(&Survey::Asking, &all, MISSING_AFTER), expected);
        }
    }

    #[test]
    fn an_outdated_sole_voter_waits_for_the_holders() {
        let decide = |holders| super::decide(&Survey::Asking, &reports(1, &[5]), holders, MISSING_AFTER);
        assert_eq!(decide(None), Survey::Asking);
        assert_eq!(decide(Some(&[ReplicaId(1), ReplicaId(2)])), Survey::Waiting(vec![ReplicaId(2)]));
        assert_eq!(decide(Some(&[ReplicaId(1)])), Survey::Done(floor(2, 5)));
    }

    #[test]
    fn a_floor_stays_within_reach() {
        let done = Survey::Done(floor(2, 9));
        assert_eq!(decide(&done, &reports(3, &[5, 20, 20]), MISSING_AFTER), done);
        assert_eq!(decide(&done, &reports(3, &[5, 9]), MISSING_AFTER), done);
        assert_eq!(decide(&done, &reports(3, &[5, 8, 8]), MISSING_AFTER), Survey::Done(floor(2, 8)));
        assert_eq!(decide(&done, &reports(3, &[5, 8]), MISSING_AFTER), Survey::Waiting(vec![ReplicaId(3)]));
    }

    #[test]
    fn a_floor_stands_for_a_vote_and_an_entry() {
        let floor = floor(3, 9);
        let request =
            |term, index| VoteRequest::new(Vote::new(term, 1), Some(raft_log_id(LogId { term: 2, index })));
        assert!(floor.allows_vote(&request(4, 9)));
        assert!(!floor.allows_vote(&request(4, 8)));
        assert!(!floor.allows_vote(&request(3, 9)));
        assert!(floor.is_reached(&Vote::new_committed(3, 1), floor.last));
        assert!(!floor.is_reached(&Vote::new(3, 1), floor.last));
        assert!(!floor.is_reached(&Vote::new(4, 1), None));
    }
}
