//! Searches for an order of the operations on one key that explains all responses.
//!
//! The algorithm follows Wing and Gong (1993) and Lowe (2017, "just-in-time linearization"). It processes the history
//! in time order and tracks all possible states of the key. Each state includes the in-flight operations that have
//! already taken effect in it. When an operation completes, it must have taken effect, so states in which this is
//! impossible are dropped. If no state is left, no order explains the response.
//!
//! Reads and rejected writes are placed at the first position that fits. They don't change the state, so placing them
//! early can't rule out a valid order. The exception is a read that reveals the revision of a write with an unknown
//! outcome: it may have seen a later write with the same result, so it is tried at every position.
//!
//! A record can disappear at any moment after its time to live is over. Each such moment leads to another state.
//!
//! An operation with an unknown outcome stays in flight forever, and may never take effect. Many such operations could
//! lead to a huge number of states. Two rules limit this number:
//!
//! - Interchangeable operations are only tried in the order of their invocation, because an earlier one can always take
//!   the place of a later one. Deletes are interchangeable if they have the same precondition. The same applies to
//!   additions of the same number, and to writes of values that were never read.
//! - If two states differ only in which operations with an unknown outcome have taken effect, one is dropped if the
//!   other needed only a subset of its operations.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::Operation;
use super::model::{Answer, Call, Condition, State, UNREAD};

/// The result of the search for one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    Linearizable,
    Violated(Unexplained),
    /// The budget was exhausted.
    Undecided,
}

/// The first response that no order explains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Unexplained {
    /// The index of the operation.
    pub operation: usize,
    /// Some of the possible states just before the response.
    pub possible: Vec<State>,
    /// Indexes of the operations that were in flight at that time.
    pub in_flight: Vec<usize>,
}

/// Maximum number of possible states in the result.
const SHOWN_MAX: usize = 8;

/// A possible state of the key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Candidate {
    state: State,
    /// In-flight operations that have taken effect and will complete, sorted.
    done: Vec<u32>,
    /// Operations with an unknown outcome that have taken effect, sorted.
    unknown: Vec<u32>,
}

impl Candidate {
    fn has(&self, id: u32) -> bool {
        self.done.binary_search(&id).is_ok() || self.unknown.binary_search(&id).is_ok()
    }

    /// Returns the candidate after the operation `id` has taken effect and led to `state`.
    fn after(&self, state: State, id: u32, has_unknown_outcome: bool) -> Candidate {
        let Candidate { mut done, mut unknown, .. } = self.clone();
        let applied = if has_unknown_outcome { &mut unknown } else { &mut done };
        if let Err(at) = applied.binary_search(&id) {
            applied.insert(at, id);
        }
        Candidate { state, done, unknown }
    }
}

/// Identifies a group of interchangeable operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Interchangeable {
    Put(Condition),
    Delete(Condition),
    /// An earlier operation allows the record to disappear earlier, so it can take the place of a later one.
    PutExpiring,
    Touch,
    Add(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    // The order of the variants matters: if times are equal, invocations come first, because the operations may have
    // overlapped.
    Invoked(usize),
    Answered(usize),
}

/// Runs the search. `budget` limits how often the model is called.
pub(super) fn search(operations: &[Operation], budget: u64) -> Verdict {
    Search::new(operations, budget).run()
}

struct Search<'a> {
    operations: &'a [Operation],
    calls: Vec<Call>,
    /// In-flight operations: individual ones, and interchangeable ones in the order of their invocation.
    single: Vec<u32>,
    interchangeable: BTreeMap<Interchangeable, Vec<u32>>,
    budget: u64,
}

impl<'a> Search<'a> {
    fn new(operations: &'a [Operation], budget: u64) -> Search<'a> {
        // After an addition, a read returns the sum instead of the value that was written.
        let has_additions = operations.iter().any(|operation| matches!(operation.call, Call::Add { .. }));
        let read: HashSet<u64> = (operations.iter())
            .filter_map(|operation| match operation.answer {
                Answer::Found { value, .. } => Some(value),
                _ => None,
            })
            .collect();
        let is_read = |value: &u64| has_additions || read.contains(value);
        let calls = (operations.iter())
            .map(|operation| match operation.call {
                Call::Put { value, condition } if !is_read(&value) => Call::Put { value: UNREAD, condition },
                Call::PutExpiring { value, lives_ns } => {
                    let value = if is_read(&value) { value } else { UNREAD };
                    Call::PutExpiring { value, lives_ns: operation.invoked_ns.saturating_add(lives_ns) }
                }
                Call::Touch { lives_ns } => {
                    Call::Touch { lives_ns: operation.invoked_ns.saturating_add(lives_ns) }
                }
                call => call,
            })
            .collect();
        Search { operations, calls, single: Vec::new(), interchangeable: BTreeMap::new(), budget }
    }

    fn run(mut self) -> Verdict {
        let mut events: Vec<(u64, Event)> = Vec::with_capacity(2 * self.operations.len());
        for (index, operation) in self.operations.iter().enumerate() {
            events.push((operation.invoked_ns, Event::Invoked(index)));
            if operation.answer != Answer::Unknown {
                events.push((operation.answered_ns, Event::Answered(index)));
            }
        }
        events.sort_unstable();
        let mut candidates: HashSet<Candidate> =
            [Candidate { state: State::default(), done: Vec::new(), unknown: Vec::new() }].into();
        for (_, event) in events {
            match event {
                Event::Invoked(index) => self.invoke(index),
                Event::Answered(index) => {
                    let Some(next) = self.complete(index, &candidates) else { return Verdict::Undecided };
                    if next.is_empty() {
                        return Verdict::Violated(self.unexplained(index, &candidates));
                    }
                    candidates = next;
                }
            }
        }
        Verdict::Linearizable
    }

    fn invoke(&mut self, index: usize) {
        let id = u32::try_from(index).expect("a history has fewer than 4 billion operations");
        let has_unknown_outcome = self.operations[index].answer == Answer::Unknown;
        match self.calls[index] {
            Call::Put { value: UNREAD, condition } if has_unknown_outcome => {
                self.interchangeable.entry(Interchangeable::Put(condition)).or_default().push(id);
            }
            Call::Delete { condition } if has_unknown_outcome => {
                self.interchangeable.entry(Interchangeable::Delete(condition)).or_default().push(id);
            }
            Call::PutExpiring { value: UNREAD, .. } if has_unknown_outcome => {
                self.interchangeable.entry(Interchangeable::PutExpiring).or_default().push(id);
            }
            Call::Touch { .. } if has_unknown_outcome => {
                self.interchangeable.entry(Interchangeable::Touch).or_default().push(id);
            }
            Call::Add { delta } if has_unknown_outcome => {
                self.interchangeable.entry(Interchangeable::Add(delta)).or_default().push(id);
            }
            _ => self.single.push(id),
        }
    }

    /// Returns the candidates in which the operation has taken effect, or `None` if the budget is exhausted.
    fn complete(&mut self, index: usize, candidates: &HashSet<Candidate>) -> Option<HashSet<Candidate>> {
        let id = u32::try_from(index).expect("a history has fewer than 4 billion operations");
        let mut next = MinimalCandidates::default();
        let mut seen = MinimalCandidates::default();
        // Grouped by the number of operations with an unknown outcome, to try candidates with fewer of them first.
        let mut open: BTreeMap<usize, Vec<Candidate>> = BTreeMap::new();
        for candidate in candidates {
            let candidate = self.with_reads(candidate.clone())?;
            if seen.add(&candidate) {
                open.entry(candidate.unknown.len()).or_default().push(candidate);
            }
        }
        while let Some(mut fewest) = open.first_entry() {
            let Some(mut candidate) = fewest.get_mut().pop() else {
                fewest.remove();
                continue;
            };
            if let Ok(at) = candidate.done.binary_search(&id) {
                candidate.done.remove(at);
                next.add(&candidate);
                continue;
            }
            // The record may have expired before the operation took effect, which happened no later than the response.
            if let Some(state) = candidate.state.expired(self.operations[index].answered_ns) {
                let following = self.with_reads(Candidate { state, ..candidate.clone() })?;
                if seen.add(&following) {
                    open.entry(following.unknown.len()).or_default().push(following);
                }
            }
            for other in self.next_operations(&candidate) {
                self.budget = self.budget.checked_sub(1)?;
                let answer = self.operations[other as usize].answer;
                let Some(state) = candidate.state.after(self.calls[other as usize], answer) else { continue };
                let following = candidate.after(state, other, answer == Answer::Unknown);
                let following = self.with_reads(following)?;
                if seen.add(&following) {
                    open.entry(following.unknown.len()).or_default().push(following);
                }
            }
        }
        self.single.retain(|other| *other != id);
        Some(next.into_candidates())
    }

    /// Applies all in-flight reads and rejected writes whose responses match the current state.
    fn with_reads(&mut self, mut candidate: Candidate) -> Option<Candidate> {
        for id in &self.single {
            let operation = &self.operations[*id as usize];
            let is_read =
                matches!(operation.answer, Answer::Found { .. } | Answer::Missing | Answer::Refused { .. });
            if !is_read {
                continue;
            }
            let Err(at) = candidate.done.binary_search(id) else { continue };
            self.budget = self.budget.checked_sub(1)?;
            if candidate.state.after(operation.call, operation.answer) == Some(candidate.state) {
                candidate.done.insert(at, *id);
            }
        }
        Some(candidate)
    }

    /// Returns the in-flight operations that may take effect next. In each group of interchangeable operations, only
    /// the first one has to be tried. Among operations with a known revision, only the one with the lowest revision can
    /// be next.
    fn next_operations(&self, candidate: &Candidate) -> Vec<u32> {
        let is_open = |id: &&u32| !candidate.has(**id);
        let interchangeable =
            self.interchangeable.values().filter_map(|ids| ids.iter().find(is_open)).copied();
        let revision = |id: &u32| match self.operations[*id as usize].answer {
            Answer::Written { revision, .. }
            | Answer::Deleted { revision, .. }
            | Answer::Touched { revision, .. }
            | Answer::Added { revision, .. } => Some(revision),
            _ => None,
        };
        let open = self.single.iter().filter(is_open);
        let lowest = open.clone().filter_map(revision).min();
        let single = open.filter(|id| revision(id).is_none_or(|own| Some(own) == lowest)).copied();
        single.chain(interchangeable).collect()
    }

    fn unexplained(&self, operation: usize, candidates: &HashSet<Candidate>) -> Unexplained {
        let mut possible: Vec<State> = Vec::new();
        for candidate in candidates {
            if !possible.contains(&candidate.state) && possible.len() < SHOWN_MAX {
                possible.push(candidate.state);
            }
        }
        possible.sort_unstable_by_key(|state| (state.revision, state.record.map(|record| record.version)));
        let interchangeable = self.interchangeable.values().flatten();
        let mut in_flight: Vec<usize> =
            self.single.iter().chain(interchangeable).map(|id| *id as usize).collect();
        // The operation itself is no longer in flight.
        in_flight.retain(|index| *index != operation);
        in_flight.sort_unstable();
        Unexplained { operation, possible, in_flight }
    }
}

/// A set of candidates without redundant ones. A candidate is redundant if another one has the same state and the same
/// `done` operations, but needed only a subset of its `unknown` operations.
#[derive(Default)]
struct MinimalCandidates(HashMap<(State, Vec<u32>), Vec<Vec<u32>>>);

impl MinimalCandidates {
    /// Adds a candidate. Returns false if it is redundant.
    fn add(&mut self, candidate: &Candidate) -> bool {
        let is_subset = |small: &[u32], large: &[u32]| small.iter().all(|id| large.binary_search(id).is_ok());
        let all = self.0.entry((candidate.state, candidate.done.clone())).or_default();
        if all.iter().any(|other| is_subset(other, &candidate.unknown)) {
            return false;
        }
        all.retain(|other| !is_subset(&candidate.unknown, other));
        all.push(candidate.unknown.clone());
        true
    }

    fn into_candidates(self) -> HashSet<Candidate> {
        let mut candidates = HashSet::new();
        for ((state, done), all) in self.0 {
            candidates.extend(all.into_iter().map(|unknown| Candidate {
                state,
                done: done.clone(),
                unknown,
            }));
        }
        candidates
    }
}
