//! Checks that a history of a small store is strictly serializable: one order of all calls explains all responses, and each
//! call takes effect between its invocation and its response. A check of each key or tag alone would miss a torn transaction.
//!
//! The search goes through the history in time order, and keeps every state that is still possible, together with the calls in
//! flight that have taken effect in it. A response drops the states in which its call can't have taken effect.

use std::collections::{BTreeMap, HashSet};

/// The number of keys. They are identified by their index.
pub const KEYS: usize = 8;

/// The search gives up at this many states. Histories of the usual length need a few hundred.
const STATES_MAX: usize = 2_000_000;

/// An operation on one key. A record with `lives_ns` may expire that long after the invocation of its call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Get(usize),
    Put {
        key: usize,
        value: i64,
        lives_ns: Option<u64>,
    },
    /// A put that makes the whole call fail if the key exists.
    Create {
        key: usize,
        value: i64,
    },
    Delete(usize),
    Add {
        key: usize,
        delta: i64,
    },
    Touch {
        key: usize,
        lives_ns: u64,
    },
}

/// A transaction. Gets and writes are transactions with one step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Call {
    /// Keys with the values that they must have.
    pub conditions: Vec<(usize, Option<i64>)>,
    pub then: Vec<Step>,
    pub otherwise: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Whether the conditions held, and the result of each step: the value of a get, the sum of an addition, and 1 if a delete
    /// or a touch has found its key.
    Ran(bool, Vec<Option<i64>>),
    /// A create has found its key, so the call had no effect.
    Failed,
    /// The call has taken effect, but its results were lost.
    Lost,
    /// The call may take effect at any later time, or never.
    Unknown,
}

#[derive(Debug, Clone)]
pub struct Entry {
    pub call: Call,
    pub answer: Answer,
    pub invoked_ns: u64,
    pub answered_ns: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Record {
    value: i64,
    may_expire_ns: u64,
}

type Store = [Option<Record>; KEYS];

/// A possible state, with one bit for each call in flight that has taken effect in it.
type Candidate = (Store, u128);

impl Step {
    pub fn key(self) -> usize {
        match self {
            Step::Get(key) | Step::Delete(key) => key,
            Step::Put { key, .. }
            | Step::Create { key, .. }
            | Step::Add { key, .. }
            | Step::Touch { key, .. } => key,
        }
    }

    /// Returns the result, or `None` if the step fails.
    fn run(self, store: &mut Store, invoked_ns: u64) -> Option<Option<i64>> {
        let record = &mut store[self.key()];
        let old = *record;
        let expiry = |lives_ns: Option<u64>| lives_ns.map_or(u64::MAX, |lives_ns| invoked_ns + lives_ns);
        Some(match self {
            Step::Get(_) => old.map(|old| old.value),
            Step::Create { .. } if old.is_some() => return None,
            Step::Create { value, .. } => {
                *record = Some(Record { value, may_expire_ns: u64::MAX });
                None
            }
            Step::Put { value, lives_ns, .. } => {
                *record = Some(Record { value, may_expire_ns: expiry(lives_ns) });
                None
            }
            Step::Delete(_) => record.take().map(|_| 1),
            Step::Add { delta, .. } => {
                let sum = record.get_or_insert(Record { value: 0, may_expire_ns: u64::MAX });
                sum.value += delta;
                Some(sum.value)
            }
            Step::Touch { lives_ns, .. } => record.as_mut().map(|record| {
                record.may_expire_ns = expiry(Some(lives_ns));
                1
            }),
        })
    }
}

impl Entry {
    /// Returns the store after the call, unless the call would have had another answer.
    fn run(&self, before: Store) -> Option<Store> {
        let Call { conditions, then, otherwise } = &self.call;
        let succeeded =
            conditions.iter().all(|(key, value)| before[*key].map(|record| record.value) == *value);
        let mut after = before;
        let steps = if succeeded { then } else { otherwise };
        let results: Option<Vec<_>> =
            steps.iter().map(|step| step.run(&mut after, self.invoked_ns)).collect();
        match (&self.answer, results) {
            (Answer::Ran(held, expected), Some(results)) => {
                (*held == succeeded && *expected == results).then_some(after)
            }
            (Answer::Lost | Answer::Unknown, Some(_)) => Some(after),
            (Answer::Failed, None) => Some(before),
            _ => None,
        }
    }

    fn only_reads(&self) -> bool {
        let gets = |steps: &[Step]| steps.iter().all(|step| matches!(step, Step::Get(_)));
        match self.answer {
            Answer::Ran(succeeded, _) => gets(if succeeded { &self.call.then } else { &self.call.otherwise }),
            Answer::Failed => true,
            Answer::Lost | Answer::Unknown => false,
        }
    }
}

/// Returns a description of the first response that no order explains.
pub fn check(history: &[Entry]) -> Result<(), String> {
    let invocations = history.iter().enumerate().map(|(at, entry)| (entry.invoked_ns, false, at));
    let answered = history.iter().enumerate().filter(|(_, entry)| entry.answer != Answer::Unknown);
    let mut events: Vec<_> =
        invocations.chain(answered.map(|(at, entry)| (entry.answered_ns, true, at))).collect();
    events.sort_unstable();

    // The calls in flight, by their bits.
    let mut in_flight: BTreeMap<u128, &Entry> = BTreeMap::new();
    let mut bits = vec![0; history.len()];
    let mut candidates: HashSet<Candidate> = [([None; KEYS], 0)].into();
    for (now_ns, is_answer, at) in events {
        if !is_answer {
            let free = (0..u128::BITS).map(|shift| 1 << shift).find(|bit| !in_flight.contains_key(bit));
            bits[at] = free.ok_or("too many calls are in flight")?;
            in_flight.insert(bits[at], &history[at]);
            continue;
        }
        let next = complete(&candidates, &in_flight, bits[at], now_ns)?;
        in_flight.remove(&bits[at]);
        if next.is_empty() {
            let values = |(store, _): &Candidate| store.map(|record| record.map(|record| record.value));
            let states: Vec<_> = candidates.iter().take(4).map(values).collect();
            return Err(format!(
                "no order explains {:?}\npossible states: {states:?}\nin flight: {:#?}",
                history[at],
                Vec::from_iter(in_flight.values().map(|entry| format!("{entry:?}")))
            ));
        }
        candidates = next;
    }
    Ok(())
}

/// Returns the candidates in which the call with the bit `answered` has taken effect. Others only do if they come before it.
fn complete(
    candidates: &HashSet<Candidate>,
    in_flight: &BTreeMap<u128, &Entry>,
    answered: u128,
    now_ns: u64,
) -> Result<HashSet<Candidate>, String> {
    let unknown = in_flight.iter().filter(|(_, entry)| entry.answer == Answer::Unknown);
    let unknown: Vec<u128> = unknown.map(|(bit, _)| *bit).collect();
    // An unknown call that has not been needed can still take effect later, so the same state with it adds nothing.
    let is_redundant = |(store, done): Candidate, others: &HashSet<Candidate>| {
        unknown.iter().any(|bit| done & bit != 0 && others.contains(&(store, done & !bit)))
    };
    let mut open: std::collections::VecDeque<Candidate> = candidates.iter().copied().collect();
    let mut seen = HashSet::new();
    let mut next = HashSet::new();
    while let Some((store, mut done)) = open.pop_front() {
        // A read changes nothing, so the first place where it fits is as good as any.
        for (bit, entry) in in_flight {
            if done & bit == 0 && entry.only_reads() && entry.run(store).is_some() {
                done |= bit;
            }
        }
        if !seen.insert((store, done)) || is_redundant((store, done), &seen) {
            continue;
        } else if seen.len() > STATES_MAX {
            return Err("the search has too many states".into());
        } else if done & answered != 0 {
            next.insert((store, done & !answered));
            continue;
        }
        for key in (0..KEYS).filter(|key| store[*key].is_some_and(|record| record.may_expire_ns <= now_ns)) {
            let mut expired = store;
            expired[key] = None;
            open.push_back((expired, done));
        }
        let waiting = in_flight.iter().filter(|(bit, entry)| done & **bit == 0 && !entry.only_reads());
        open.extend(waiting.filter_map(|(bit, entry)| Some((entry.run(store)?, done | bit))));
    }
    Ok(next.iter().copied().filter(|candidate| !is_redundant(*candidate, &next)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(then: &[Step], results: &[Option<i64>], invoked_ns: u64, answered_ns: u64) -> Entry {
        let call = Call { then: then.to_vec(), ..Call::default() };
        Entry { call, answer: Answer::Ran(true, results.to_vec()), invoked_ns, answered_ns }
    }

    fn put(key: usize, lives_ns: Option<u64>) -> Step {
        Step::Put { key, value: 1, lives_ns }
    }

    fn get(key: usize, value: Option<i64>, at_ns: u64) -> Entry {
        entry(&[Step::Get(key)], &[value], at_ns, at_ns + 1)
    }

    #[test]
    fn a_torn_transaction_is_found_although_each_key_is_linearizable() {
        let both = entry(&[put(0, None), put(1, None)], &[None, None], 0, 100);
        for both in [both.clone(), Entry { answer: Answer::Unknown, ..both }] {
            assert_eq!(check(&[both.clone(), get(0, None, 10), get(1, Some(1), 20)]), Ok(()));
            check(&[both, get(0, Some(1), 10), get(1, None, 20)]).unwrap_err();
        }
    }

    #[test]
    fn write_skew_is_found() {
        let unless = |other, own| {
            let mut entry = entry(&[put(own, None)], &[None], 0, 10);
            entry.call.conditions.push((other, None));
            entry
        };
        check(&[unless(0, 1), unless(1, 0)]).unwrap_err();
    }

    #[test]
    fn a_call_takes_effect_once_and_before_its_response() {
        let add = entry(&[Step::Add { key: 0, delta: 1 }], &[Some(1)], 0, 10);
        check(&[add.clone(), get(0, None, 20)]).unwrap_err();
        check(&[Entry { answer: Answer::Unknown, ..add }, get(0, Some(2), 20)]).unwrap_err();
    }

    #[test]
    fn a_record_expires_after_its_time_and_for_good() {
        let expiring = entry(&[put(0, Some(50))], &[None], 0, 10);
        assert_eq!(check(&[expiring.clone(), get(0, Some(1), 60), get(0, None, 70)]), Ok(()));
        check(&[expiring.clone(), get(0, None, 20)]).unwrap_err();
        check(&[expiring, get(0, None, 60), get(0, Some(1), 70)]).unwrap_err();
    }
}
