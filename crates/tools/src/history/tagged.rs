//! Generates transactions on the keys of one tag, and checks their responses and the events of watchers.
//!
//! No search is needed, because revisions state the order. Each transaction reads all keys, and may put its own number
//! into two of them. So whoever sees that number also learns the revision, even if the outcome was unknown.

use std::collections::BTreeMap;

use bytes::Bytes;
use rushkv_client::{Condition, EventKind, Keys, Op, OpResult, Record, Txn, TxnOutcome, Update, Write};

use super::{Report, Violation};

const KEYS: usize = 4;

/// The revision and the number of the transaction that has written a key, or zeros.
type Cell = (u64, usize);
type State = [Cell; KEYS];

/// The history of one tag. Times are nanoseconds on one clock.
#[derive(Debug)]
pub struct TagHistory {
    prefix: String,
    calls: Vec<Call>,
    /// The state that a response has shown last.
    latest: State,
    watchers: BTreeMap<u32, Vec<(u64, Seen)>>,
}

#[derive(Debug)]
struct Call {
    /// Writes this key and the next.
    writes: Option<usize>,
    /// The revision that the first of these keys must have.
    guard: Option<u64>,
    invoked_ns: u64,
    may_have_written: bool,
    answer: Option<Answer>,
}

#[derive(Debug)]
struct Answer {
    ns: u64,
    succeeded: bool,
    revision: u64,
    read: Option<State>,
}

#[derive(Debug)]
enum Seen {
    Start,
    Reset,
    Synced,
    Events(Vec<(Cell, usize)>),
}

impl TagHistory {
    /// Starts the history of a prefix, which contains a tag and has no keys yet.
    pub fn new(prefix: String) -> TagHistory {
        TagHistory { prefix, calls: Vec::new(), latest: State::default(), watchers: BTreeMap::new() }
    }

    pub fn keys(&self) -> [Bytes; KEYS] {
        std::array::from_fn(|at| format!("{}{at}", self.prefix).into())
    }

    /// Returns the next transaction and its number. Its outcome is unknown until it is [ended](TagHistory::end).
    pub fn start(&mut self, random: u64, now_ns: u64) -> (usize, Txn) {
        let (number, keys, first, kind) =
            (self.calls.len(), self.keys(), random as usize % KEYS, (random >> 8) % 4);
        let (writes, guard) = ((kind > 0).then_some(first), (kind > 1).then_some(self.latest[first].0));
        self.calls.push(Call { writes, guard, invoked_ns: now_ns, may_have_written: true, answer: None });
        let scan = Op::Scan {
            keys: Keys::prefix(self.prefix.clone()),
            limit: 0,
            keys_only: false,
            reverse: kind == 2,
        };
        let mut txn = Txn::default().then(scan.clone()).otherwise(scan);
        txn.conditions.extend(guard.map(|revision| Condition::ModRevision(keys[first].clone(), revision)));
        txn.then.extend(
            writes
                .into_iter()
                .flat_map(pair)
                .map(|at| Write::put(keys[at].clone(), number.to_string()).into()),
        );
        (number, txn)
    }

    /// Records a response, or `None` if the transaction certainly had no effect.
    pub fn end(&mut self, number: usize, outcome: Option<TxnOutcome>, ns: u64) {
        self.calls[number].may_have_written = outcome.as_ref().is_some_and(|outcome| outcome.succeeded);
        let Some(TxnOutcome { succeeded, revision, results, .. }) = outcome else { return };
        let read = results.map(|results| {
            let mut state = State::default();
            if let Some(OpResult::Scan(records)) = results.first() {
                records.iter().filter_map(|record| self.cell(record)).for_each(|(cell, at)| state[at] = cell);
            }
            state
        });
        self.latest = read.unwrap_or(self.latest);
        self.calls[number].answer = Some(Answer { ns, succeeded, revision, read });
    }

    /// Records that a watcher is about to start or to resume.
    pub fn start_watch(&mut self, watcher: u32, ns: u64) {
        self.watchers.entry(watcher).or_default().push((ns, Seen::Start));
    }

    /// Records an update, which may also contain the events of other keys.
    pub fn watched(&mut self, watcher: u32, update: &Update, ns: u64) {
        let seen = match update {
            Update::Events(events) => {
                let events = events.iter().filter(|event| event.kind != EventKind::Touch);
                Seen::Events(events.filter_map(|event| self.cell(&event.record)).collect())
            }
            Update::Synced => Seen::Synced,
            Update::Reset => Seen::Reset,
            _ => return,
        };
        if !matches!(&seen, Seen::Events(events) if events.is_empty()) {
            self.watchers.entry(watcher).or_default().push((ns, seen));
        }
    }

    fn cell(&self, record: &Record) -> Option<(Cell, usize)> {
        let number = |bytes| str::from_utf8(bytes).ok()?.parse::<usize>().ok();
        let at = number(record.key.strip_prefix(self.prefix.as_bytes())?).filter(|at| *at < KEYS)?;
        Some(((record.mod_revision, number(&record.value).unwrap_or(usize::MAX)), at))
    }

    /// Checks the history, and adds the result to `report`.
    pub fn check(&self, report: &mut Report) {
        report.transactions += self.calls.iter().filter(|call| call.answer.is_some()).count();
        report.events += self.events().count();
        let checked = self.states().and_then(|states| {
            let known = self.known_revisions();
            self.check_calls(&states, &known)?;
            self.watchers.values().try_for_each(|seen| check_watcher(seen, &states, &known))
        });
        let violation =
            |text| Violation { key: self.prefix.clone(), text: format!("tag {}: {text}", self.prefix) };
        report.violations.extend(checked.err().map(violation));
    }

    fn events(&self) -> impl Iterator<Item = (u64, Cell)> {
        self.watchers.values().flatten().flat_map(|(ns, seen)| {
            let events = if let Seen::Events(events) = seen { &events[..] } else { &[] };
            events.iter().map(|(cell, _)| (*ns, *cell))
        })
    }

    /// Returns each write that a response or an event has shown, with the time.
    fn sightings(&self) -> impl Iterator<Item = (u64, Cell)> {
        let answered = self.calls.iter().enumerate().filter_map(|(number, call)| {
            let answer = call.answer.as_ref()?;
            let own = call.writes.filter(|_| answer.succeeded).map(|_| (answer.revision, number));
            Some(answer.read.into_iter().flatten().chain(own).map(|cell| (answer.ns, cell)))
        });
        answered.flatten().chain(self.events()).filter(|(_, (revision, _))| *revision > 0)
    }

    /// Returns the state after each write. A write that nobody has seen was overwritten, and does not matter.
    fn states(&self) -> Result<BTreeMap<u64, State>, String> {
        let (mut writers, mut revisions) = (BTreeMap::new(), BTreeMap::new());
        for (_, (revision, number)) in self.sightings() {
            let (writer, first) =
                (*writers.entry(revision).or_insert(number), *revisions.entry(number).or_insert(revision));
            if (writer, first) != (number, revision) {
                return Err(format!(
                    "transaction {number} at revision {revision} also ran at {first}, or shares it with {writer}"
                ));
            }
        }
        let (mut state, mut states) = (State::default(), BTreeMap::from([(0, State::default())]));
        for (revision, number) in writers {
            let first =
                self.calls.get(number).filter(|call| call.may_have_written).and_then(|call| call.writes);
            let first = first
                .ok_or(format!("transaction {number} had no effect, but is seen at revision {revision}"))?;
            pair(first).into_iter().for_each(|at| state[at] = (revision, number));
            states.insert(revision, state);
        }
        Ok(states)
    }

    /// Returns the newest write that anybody has seen, from each point in time on.
    fn known_revisions(&self) -> BTreeMap<u64, u64> {
        let mut sightings: Vec<_> = self.sightings().collect();
        sightings.sort_unstable();
        sightings.dedup_by(|(_, later), (_, earlier)| later <= earlier);
        sightings.into_iter().map(|(ns, (revision, _))| (ns, revision)).collect()
    }

    fn check_calls(&self, states: &BTreeMap<u64, State>, known: &BTreeMap<u64, u64>) -> Result<(), String> {
        for (number, call) in self.calls.iter().enumerate() {
            let Some(answer @ Answer { read: Some(read), .. }) = &call.answer else { continue };
            let state = before(states, answer.revision + u64::from(call.writes.is_none()));
            let holds = call.writes.zip(call.guard).is_none_or(|(at, revision)| state[at].0 == revision);
            if *read != state || answer.succeeded != holds {
                return Err(format!("transaction {number} does not match the state {state:?}: {call:?}"));
            }
            let known = before(known, call.invoked_ns);
            if newest(&state) < known {
                return Err(format!(
                    "transaction {number} is older than revision {known}, which was seen before: {call:?}"
                ));
            }
        }
        Ok(())
    }
}

fn check_watcher(
    seen: &[(u64, Seen)],
    states: &BTreeMap<u64, State>,
    known: &BTreeMap<u64, u64>,
) -> Result<(), String> {
    let (mut copy, mut is_complete, mut started_ns) = (State::default(), false, 0);
    for (ns, seen) in seen {
        match seen {
            Seen::Start => started_ns = *ns,
            Seen::Reset => (copy, is_complete) = (State::default(), false),
            Seen::Synced
                if states.get(&newest(&copy)) != Some(&copy) || newest(&copy) < before(known, started_ns) =>
            {
                return Err(format!("a watcher is synced with the wrong or outdated state {copy:?}"));
            }
            Seen::Synced => is_complete = true,
            Seen::Events(events) => {
                for events in events.chunk_by(|(one, _), (next, _)| one == next) {
                    let expected = states.range(newest(&copy) + 1..).next().map(|(_, state)| *state);
                    let are_new =
                        events.iter().all(|(cell, at)| std::mem::replace(&mut copy[*at], *cell) < *cell);
                    if !are_new || (is_complete && expected != Some(copy)) {
                        return Err(format!(
                            "a watcher has lost or doubled an event: {events:?} does not lead to {expected:?}"
                        ));
                    }
                }
            }
        }
    }
    Ok(())
}

fn pair(first: usize) -> [usize; 2] {
    [first, (first + 1) % KEYS]
}

fn newest(state: &State) -> u64 {
    state.iter().map(|(revision, _)| *revision).max().unwrap_or(0)
}

fn before<T: Copy + Default>(values: &BTreeMap<u64, T>, bound: u64) -> T {
    values.range(..bound).next_back().map(|(_, value)| *value).unwrap_or_default()
}
