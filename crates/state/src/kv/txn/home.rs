//! What a replica knows as the home of transactions: the running attempts, and the decisions that it still has to deliver.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use rushkv_base::runtime::{injected, random_id};
use rushkv_base::types::PartitionId;
use rushkv_raft::Link;
use tokio::sync::Notify;

use super::steps::{Fate, Finish};
use super::{AttemptId, Decision, IntentId};

/// Maximum number of stored decisions, and of aborts that wait to be sent.
const PENDING_MAX: usize = 4096;

#[derive(Debug, Default)]
pub struct Home {
    state: Mutex<State>,
    /// Wakes the task that sends Finish and Forget.
    has_work: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The number of the last attempt.
    last_number: Option<u64>,
    /// Each attempt that can still commit, with the term in which it began.
    running: BTreeMap<AttemptId, u64>,
    /// The predecessor of each running attempt that has one. Its decision has to stay, because the Decide looks for it.
    predecessors: BTreeMap<AttemptId, AttemptId>,
    /// The stored decisions, without the intents that this replica knows to be finished.
    decisions: BTreeMap<AttemptId, Decision>,
    /// Sending these only saves time, because an intent without a decision is aborted when its partition asks.
    aborts: Vec<(AttemptId, IntentId)>,
}

/// What the leader of a home has to do next.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    pub finishes: BTreeMap<PartitionId, Vec<Finish>>,
    /// The decisions whose intents are all finished.
    pub delivered: Vec<AttemptId>,
}

/// The attempts that this replica coordinates.
impl Home {
    /// Returns the number for a new attempt, or `None` if the operating system has no random numbers.
    ///
    /// Consecutive numbers keep the stored decisions next to each other, where the engine finds them fastest.
    pub fn next_number(&self) -> Option<u64> {
        let mut state = self.state.lock();
        state.last_number = state.last_number.or_else(random_id).map(|last| last.wrapping_add(1));
        state.last_number
    }

    /// `term` must be one in which this replica is already the leader. Otherwise, an earlier leader could abort the attempt.
    pub fn begin(&self, attempt: AttemptId, term: u64) {
        self.state.lock().running.insert(attempt, term);
    }

    /// Ends an attempt, and returns its term if it was running. Only the caller that gets this may commit or abort it.
    pub fn end(&self, attempt: AttemptId) -> Option<u64> {
        let mut state = self.state.lock();
        state.predecessors.remove(&attempt);
        state.running.remove(&attempt)
    }

    /// Notes the predecessor of a running attempt in its [convoy](super::convoy).
    pub fn follow(&self, attempt: AttemptId, predecessor: AttemptId) {
        self.state.lock().predecessors.insert(attempt, predecessor);
    }

    /// Stops Decides from waiting for predecessors that have ended. The links have the numbers of attempts.
    pub(super) fn drop_ended<'a>(&self, links: impl Iterator<Item = &'a mut Link>) {
        let mut running = None;
        for link in links.filter(|link| link.after.is_some()) {
            let running: &BTreeSet<u64> =
                running.get_or_insert_with(|| self.state.lock().running.keys().map(|it| it.number).collect());
            link.after.take_if(|number| !running.contains(number));
        }
    }

    pub fn is_running(&self, attempt: AttemptId) -> bool {
        self.state.lock().running.contains_key(&attempt)
    }

    /// Releases the intents of an attempt that will never have a decision.
    pub fn abort(&self, attempt: AttemptId, intents: &[IntentId]) {
        let mut state = self.state.lock();
        let room = PENDING_MAX.saturating_sub(state.aborts.len());
        state.aborts.extend(intents.iter().take(room).map(|intent| (attempt, *intent)));
        self.has_work.notify_one();
    }
}

/// The stored decisions.
impl Home {
    pub(super) fn add(&self, decision: Decision) {
        self.state.lock().decisions.insert(decision.attempt, decision);
        self.has_work.notify_one();
    }

    pub(super) fn remove(&self, attempt: AttemptId) {
        self.state.lock().decisions.remove(&attempt);
    }

    pub(super) fn replace(&self, decisions: Vec<Decision>) {
        self.state.lock().decisions =
            decisions.into_iter().map(|decision| (decision.attempt, decision)).collect();
        self.has_work.notify_one();
    }

    pub fn decision_count(&self) -> usize {
        self.state.lock().decisions.len()
    }

    pub(super) fn has_room(&self) -> bool {
        self.decision_count() < PENDING_MAX
    }

    /// Resolves when there may be something new to send. Only one task may call this.
    pub async fn changed(&self) {
        self.has_work.notified().await;
    }

    /// Returns what to send to the partitions that are not busy with an earlier message. Aborts are returned only once.
    pub fn take_due(&self, is_busy: impl Fn(PartitionId) -> bool) -> Due {
        let mut due = Due::default();
        let State { decisions, aborts, predecessors, .. } = &mut *self.state.lock();
        let needed = BTreeSet::from_iter(predecessors.values());
        for Decision { attempt, succeeded, intents } in decisions.values() {
            if intents.is_empty() && !needed.contains(attempt) || injected!(DecisionDeletedEarly) {
                due.delivered.push(*attempt);
            }
            for intent in intents.iter().filter(|intent| !is_busy(intent.partition)) {
                let fate = Fate::Commit { succeeded: *succeeded };
                let finish = Finish { attempt: *attempt, index: intent.index, fate };
                due.finishes.entry(intent.partition).or_default().push(finish);
            }
        }
        for (attempt, intent) in aborts.extract_if(.., |(_, intent)| !is_busy(intent.partition)) {
            let finish = Finish { attempt, index: intent.index, fate: Fate::Abort };
            due.finishes.entry(intent.partition).or_default().push(finish);
        }
        // A message can end early, and a convoy is finished from its start.
        due.finishes.values_mut().for_each(|finishes| finishes.sort_by_key(|finish| finish.index));
        due
    }

    /// Notes that a partition has logged the end of these intents.
    pub fn acknowledge(&self, partition: PartitionId, finished: &[Finish]) {
        let mut state = self.state.lock();
        for finish in finished {
            if let Some(decision) = state.decisions.get_mut(&finish.attempt) {
                decision.intents.retain(|intent| intent.partition != partition);
            }
        }
    }
}
