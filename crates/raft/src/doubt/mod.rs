//! Keeps a replica that may have forgotten votes or entries from acting as if it had not (invariant 38).
//! `docs/decisions/lost-state.md` explains the design.
//!
//! Such a replica is *doubtful*. It takes no part in its group until the reports of the other voters give it a *floor*: a
//! term and a log id that cover all that it may have forgotten. It then acts as if it had voted in that term and had that
//! entry. The doubt ends when its own log has reached the floor.
//!
//! This file has the state of all replicas on a node. [`floor`] decides, and [`survey`] collects the reports.

pub(super) mod floor;
pub(super) mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use borsh::{BorshDeserialize, BorshSerialize};
use parking_lot::Mutex;
use rushkv_base::types::{GroupId, LogKey, NodeId, ReplicaId};
use rushkv_storage::wal;
use tokio::sync::watch;

use crate::group::condition::Log;
use floor::Floor;

/// The part of [`Doubts`] that has to survive a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct StoredDoubts {
    /// While there is a doubt: the replicas that are free of it. All others are doubtful, even new ones, because an old
    /// copy of a node does not know which replicas the node had later.
    cleared: Option<BTreeSet<LogKey>>,
    /// The member that has seen a later state of this node. A sole voter may then have forgotten that it is no longer alone.
    witness: Option<NodeId>,
    /// The replicas that have applied an entry which a leader has contradicted.
    contradicted: BTreeSet<LogKey>,
}

/// Which replicas of a node are doubtful or contradicted. The node stores [`Doubts::stored`].
#[derive(Debug, Default)]
pub struct Doubts {
    state: Mutex<State>,
    raised: watch::Sender<()>,
    /// False only if no replica is doubtful or contradicted. That saves each call and each message the lock.
    is_any: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    stored: StoredDoubts,
    /// Counts the doubts that were raised, so that the result of an earlier survey can't end a later doubt.
    generation: u64,
    surveys: BTreeMap<LogKey, Survey>,
    /// See [`Doubts::set_holders`].
    holders: BTreeMap<LogKey, Vec<ReplicaId>>,
}

/// How far a doubtful replica is with its survey.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Survey {
    #[default]
    Asking,
    /// A majority responds, but only these voters know what this replica may have forgotten.
    Waiting(Vec<ReplicaId>),
    /// An operator has decided to continue without these voters.
    LossAccepted(Vec<ReplicaId>),
    Done(Floor),
}

impl State {
    fn is_doubtful(&self, key: LogKey) -> bool {
        self.stored.cleared.as_ref().is_some_and(|cleared| !cleared.contains(&key))
    }
}

impl Doubts {
    pub fn new(stored: StoredDoubts) -> Doubts {
        let is_any = AtomicBool::new(stored != StoredDoubts::default());
        Doubts { state: Mutex::new(State { stored, ..State::default() }), is_any, ..Doubts::default() }
    }

    pub fn stored(&self) -> StoredDoubts {
        self.state.lock().stored.clone()
    }

    /// Makes all replicas of the node doubtful, also those that it opens later.
    pub fn raise(&self, witness: Option<NodeId>) {
        let mut state = self.state.lock();
        self.is_any.store(true, Ordering::SeqCst);
        state.stored.witness = witness.or(state.stored.witness);
        state.holders.clear();
        state.stored.cleared = Some(BTreeSet::new());
        state.generation += 1;
        state.surveys.clear();
        self.raised.send_replace(());
    }

    pub fn witness(&self) -> Option<NodeId> {
        self.state.lock().stored.witness
    }

    /// Names the present replicas of a group. If there is a witness, a sole voter waits for this, and for their reports.
    pub fn set_holders(&self, key: LogKey, holders: Vec<ReplicaId>) {
        self.state.lock().holders.insert(key, holders);
    }

    /// Returns `None` if the holders are needed, but not known yet.
    fn holders(&self, key: LogKey) -> Option<Vec<ReplicaId>> {
        let state = self.state.lock();
        if state.stored.witness.is_some() { state.holders.get(&key).cloned() } else { Some(Vec::new()) }
    }

    /// Returns whether the replica with this log may lead. A sole voter needs no message for that, which could be refused.
    pub(super) fn may_lead(&self, log: &wal::Log) -> bool {
        self.witness().is_none() || self.check(log.key(), |floor| log.last() >= floor.last).is_ok()
    }

    /// Returns whether new replicas start as doubtful.
    pub fn is_raised(&self) -> bool {
        self.state.lock().stored.cleared.is_some()
    }

    /// Ends the doubt if none of `replicas` is doubtful. They must include all that the node may have had and still needs.
    pub fn end(&self, replicas: &[LogKey]) {
        let mut state = self.state.lock();
        if !replicas.iter().any(|key| state.is_doubtful(*key)) {
            state.stored.cleared = None;
            state.stored.witness = None;
            self.is_any.store(!state.stored.contradicted.is_empty(), Ordering::SeqCst);
            state.surveys.clear();
        }
    }

    /// Returns how far the log of a replica is trusted.
    pub fn log(&self, key: LogKey) -> Log {
        if !self.is_any.load(Ordering::SeqCst) {
            return Log::Trusted;
        }
        let state = self.state.lock();
        // A contradiction in group 0 counts for all replicas, which could otherwise be moved to the wrong nodes.
        if state.stored.contradicted.iter().any(|one| *one == key || one.group == GroupId::META) {
            return Log::Contradicted;
        }
        if state.is_doubtful(key) { Log::Doubtful } else { Log::Trusted }
    }

    /// Returns the voters that a doubtful replica waits for, if its group could serve without them.
    pub fn missing_voters(&self, key: LogKey) -> Vec<ReplicaId> {
        match self.state.lock().surveys.get(&key) {
            Some(Survey::Waiting(missing) | Survey::LossAccepted(missing)) => missing.clone(),
            _ => Vec::new(),
        }
    }

    /// Lets a replica continue without its [missing voters](Doubts::missing_voters), if the nodes of all of them are lost.
    /// Returns whether it was waiting, and now continues.
    pub fn accept_loss(&self, key: LogKey, is_lost: impl Fn(NodeId) -> bool) -> bool {
        let mut state = self.state.lock();
        let Some(Survey::Waiting(missing)) = state.surveys.get(&key).cloned() else { return false };
        let is_accepted = missing.iter().all(|voter| is_lost(voter.node()));
        if is_accepted {
            state.surveys.insert(key, Survey::LossAccepted(missing));
        }
        is_accepted
    }

    /// Records that a replica may have the only copy of acknowledged writes, and must be kept (invariant 40).
    pub fn mark_contradicted(&self, key: LogKey) {
        let mut state = self.state.lock();
        self.is_any.store(true, Ordering::SeqCst);
        state.stored.contradicted.insert(key);
    }

    /// Succeeds if a replica is free of doubt, or has a floor that `allows` a message.
    pub(super) fn check(&self, key: LogKey, allows: impl FnOnce(Floor) -> bool) -> Result<(), String> {
        let state = self.state.lock();
        match state.surveys.get(&key) {
            _ if !state.is_doubtful(key) => Ok(()),
            Some(Survey::Done(floor)) if allows(*floor) => Ok(()),
            _ => Err("the replica may have forgotten votes or entries".to_string()),
        }
    }

    fn generation(&self) -> u64 {
        self.state.lock().generation
    }

    /// Advances the survey of a replica. Returns its floor, if it has one.
    fn advance(&self, key: LogKey, generation: u64, next: impl FnOnce(&Survey) -> Survey) -> Option<Floor> {
        let mut state = self.state.lock();
        if state.generation != generation {
            return None;
        }
        let survey = state.surveys.entry(key).or_default();
        *survey = next(survey);
        match survey {
            Survey::Done(floor) => Some(*floor),
            _ => None,
        }
    }

    fn clear(&self, key: LogKey, generation: u64) {
        let mut state = self.state.lock();
        if state.generation == generation
            && let Some(cleared) = &mut state.stored.cleared
        {
            cleared.insert(key);
            state.surveys.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_continues_only_if_all_its_missing_voters_are_lost() {
        let doubts = Doubts::default();
        let replica = |node| ReplicaId::new(NodeId(node), 1);
        let key = LogKey { group: GroupId::META, replica: replica(1) };
        doubts.advance(key, doubts.generation(), |_| Survey::Waiting(vec![replica(2), replica(3)]));
        let accept = |lost: &[u32]| doubts.accept_loss(key, |node| lost.contains(&node.0));
        assert_eq!(
            [accept(&[]), accept(&[2]), accept(&[3, 4]), accept(&[2, 3, 4])],
            [false, false, false, true]
        );
    }
}
