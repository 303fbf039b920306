//! Bugs that a database could have, injected into the in-memory server to test that the linearizability checker detects
//! them.

use std::collections::BTreeMap;

use bytes::Bytes;
use rushkv_protocol::proto::v1;
use rushkv_protocol::{Action, Outcome, Precondition, Write};
use tonic::Status;

use super::State;

/// A bug in the server. It affects only some of the calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Some reads return old data.
    StaleRead,
    /// Some puts are acknowledged but not applied.
    LostWrite,
    /// Some puts are applied again a little later, as if they were sent twice.
    DuplicateWrite,
    /// Writes are acknowledged before they are fsynced. A crash then loses all writes since the last flush.
    AcknowledgesBeforeFsync,
    /// Some writes are applied although their precondition does not hold.
    IgnoresPrecondition,
    /// For a while, an old leader serves calls concurrently with the new one. This happens if a restarted leader
    /// continues without an election (invariant 1). The writes that the old leader accepts are lost.
    TwoLeaders,
    /// Two replicas differ, and the outdated one replaces the other.
    RepairsFromOutdatedReplica,
    /// Some puts in batches are acknowledged but not applied.
    LostBatchWrite,
    /// Some scans omit an existing key.
    IncompleteScan,
}

impl Bug {
    pub const ALL: [Bug; 9] = [
        Bug::StaleRead,
        Bug::LostWrite,
        Bug::DuplicateWrite,
        Bug::AcknowledgesBeforeFsync,
        Bug::IgnoresPrecondition,
        Bug::TwoLeaders,
        Bug::RepairsFromOutdatedReplica,
        Bug::LostBatchWrite,
        Bug::IncompleteScan,
    ];
}

type Records = BTreeMap<Bytes, v1::Record>;

/// The server's bug, and the data that is needed to simulate it.
#[derive(Debug, Default)]
pub struct BugState {
    bug: Option<Bug>,
    calls: u64,
    /// An earlier copy of the records.
    old: Records,
    /// The second leader's records, while there are two leaders.
    other: Option<Records>,
    /// The bug affects the first suitable call whose number is at least this high.
    next_failure: u64,
    /// A put to repeat, and a call number. The put is repeated just before that call.
    repeat: Option<(u64, Write)>,
}

impl BugState {
    pub fn new(bug: Bug) -> BugState {
        BugState { bug: Some(bug), ..BugState::default() }
    }
}

/// The number of calls between two occurrences of a recurring bug.
const FAILURE_INTERVAL: u64 = 97;

/// The number of the call at which one-time bugs start.
const SINGLE_FAILURE: u64 = 1500;

/// The number of calls during which there are two leaders.
const TWO_LEADERS_DURATION: u64 = 200;

/// The number of calls between two copies of the records.
const COPY_INTERVAL: u64 = 64;

fn is_put(write: &Write) -> bool {
    matches!(write.action, Action::Put { .. })
}

impl State {
    /// Counts a get, write or scan before it is executed. Returns the bug, if there is one, and the number of the
    /// call.
    fn count_call(&self) -> (Option<Bug>, u64) {
        let mut state = self.bug_state.lock();
        let Some(bug) = state.bug else { return (None, 0) };
        state.calls += 1;
        let call = state.calls;
        let mut records = self.records.lock();
        match bug {
            Bug::AcknowledgesBeforeFsync if call == SINGLE_FAILURE => records.clone_from(&state.old),
            Bug::RepairsFromOutdatedReplica if call == SINGLE_FAILURE => {
                for (key, record) in records.iter_mut() {
                    if let Some(old) = state.old.get(key) {
                        record.clone_from(old);
                    }
                }
            }
            Bug::TwoLeaders if call == SINGLE_FAILURE => state.other = Some(records.clone()),
            Bug::TwoLeaders if call == SINGLE_FAILURE + TWO_LEADERS_DURATION => state.other = None,
            _ => {}
        }
        if call.is_multiple_of(COPY_INTERVAL) && (call < SINGLE_FAILURE || bug == Bug::StaleRead) {
            state.old.clone_from(&records);
        }
        drop(records);
        if let Some((_, request)) = state.repeat.take_if(|(at, _)| *at <= call) {
            // Ignore the response, because no client is waiting for it.
            let _ = self.write(request);
        }
        (Some(bug), call)
    }

    /// Runs `work` on the records of the leader that serves this call. If there are two leaders, they alternate.
    fn run_on_leader<R>(&self, call: u64, work: impl FnOnce() -> R) -> R {
        let mut state = self.bug_state.lock();
        let Some(other) = state.other.as_mut().filter(|_| call.is_multiple_of(2)) else {
            drop(state);
            return work();
        };
        std::mem::swap(&mut *self.records.lock(), other);
        let result = work();
        std::mem::swap(&mut *self.records.lock(), other);
        result
    }

    pub(super) fn buggy_get(&self, key: &Bytes) -> Option<v1::Record> {
        let (bug, call) = self.count_call();
        if bug == Some(Bug::StaleRead) && self.should_fail(call) {
            return self.bug_state.lock().old.get(key).cloned();
        }
        self.run_on_leader(call, || self.records.lock().get(key).cloned())
    }

    /// Returns whether the bug affects this call. In each interval, it affects only the first call for which this is
    /// checked.
    fn should_fail(&self, call: u64) -> bool {
        let mut state = self.bug_state.lock();
        let is_due = call >= state.next_failure;
        if is_due {
            state.next_failure = call + FAILURE_INTERVAL;
        }
        is_due
    }

    pub(super) fn buggy_write(&self, mut request: Write) -> Result<Outcome, Status> {
        let (bug, call) = self.count_call();
        match bug.filter(|_| is_put(&request)) {
            Some(Bug::LostWrite) if self.should_fail(call) => return self.lose_put(request),
            Some(Bug::DuplicateWrite)
                if request.precondition == Precondition::None && self.should_fail(call) =>
            {
                self.bug_state.lock().repeat = Some((call + 20, request.clone()));
            }
            Some(Bug::IgnoresPrecondition) if call.is_multiple_of(20) => {
                request.precondition = Precondition::None
            }
            _ => {}
        }
        self.run_on_leader(call, || self.write(request))
    }

    /// Returns the response to a put without applying it.
    fn lose_put(&self, request: Write) -> Result<Outcome, Status> {
        let before = self.records.lock().clone();
        let answer = self.write(request);
        *self.records.lock() = before;
        answer
    }

    pub(super) fn buggy_write_of_batch(&self, request: Write) -> Result<Outcome, Status> {
        let (bug, calls) = {
            let state = self.bug_state.lock();
            (state.bug, state.calls)
        };
        match bug.filter(|_| is_put(&request)) {
            Some(Bug::LostBatchWrite) if self.should_fail(calls) => self.lose_put(request),
            _ => self.buggy_write(request),
        }
    }

    /// Returns the result of a scan. `select` chooses the records.
    pub(super) fn buggy_scan(&self, select: impl Fn(&Records) -> Vec<v1::Record>) -> Vec<v1::Record> {
        let (bug, call) = self.count_call();
        if bug == Some(Bug::StaleRead) && self.should_fail(call) {
            return select(&self.bug_state.lock().old);
        }
        let mut found = self.run_on_leader(call, || select(&self.records.lock()));
        if bug == Some(Bug::IncompleteScan) && !found.is_empty() && self.should_fail(call) {
            found.remove(0);
        }
        found
    }
}
