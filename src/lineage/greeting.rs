//! What two nodes tell each other about their data directories when they connect, and what follows from it.

use borsh::{BorshDeserialize, BorshSerialize};

/// A directory remembers this many runs. A witness of an earlier one takes the directory for outdated, which is the safe side.
const RUNS_MAX: usize = 1000;

/// The last batch of a run that the directory has lost, but that a doubt has covered.
const COVERED: u64 = u64::MAX;

/// The time from one start of a node to the next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Run {
    /// A random number, so that no start of a copy resembles a start of its original.
    pub id: u64,
    /// The last batch of the write-ahead log that is known to be durable.
    pub batch: u64,
}

/// The runs that have led to the present state of a data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Runs {
    /// Oldest first.
    pub earlier: Vec<Run>,
    pub current: Run,
}

impl Runs {
    /// Ends the current run with `next.batch`, and starts the next one.
    pub fn start(&mut self, next: Run) {
        self.remember(Run { batch: next.batch, ..self.current });
        self.current = next;
    }

    /// Records that a doubt covers all that was written in this run.
    pub fn cover(&mut self, id: u64) {
        self.remember(Run { id, batch: COVERED });
    }

    pub fn has_covered(&self, id: u64) -> bool {
        self.contains(Run { id, batch: COVERED })
    }

    fn remember(&mut self, run: Run) {
        if self.earlier.len() >= RUNS_MAX {
            self.earlier.remove(0);
        }
        self.earlier.push(run);
    }

    pub fn contains(&self, seen: Run) -> bool {
        self.earlier.iter().chain([&self.current]).any(|run| run.id == seen.id && run.batch >= seen.batch)
    }
}

/// The latest state of another member that a node has witnessed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Sighting {
    pub run: Run,
    /// A hash of the address that the member had. `None` if the witness was outdated itself, and may have seen a copy.
    pub address: Option<u32>,
}

impl Sighting {
    pub fn is_at(&self, address: u32) -> bool {
        self.address.is_none_or(|own| own == address)
    }
}

/// What a node says when it connects to another one, or responds to it.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Greeting {
    pub runs: Runs,
    /// A hash of the sender's address.
    pub address: u32,
    /// Whether the sender no longer takes part in its cluster.
    pub is_isolated: bool,
    /// What the sender has witnessed of the recipient.
    pub sighting: Option<Sighting>,
}

impl Greeting {
    /// Returns whether the sender has all that was witnessed of it.
    pub fn is_current(&self, sighting: Option<Sighting>) -> bool {
        // Within the sender's current run, frames on other connections can overtake the greeting.
        let has = |seen: Sighting| seen.run.id == self.runs.current.id || self.runs.contains(seen.run);
        !self.is_isolated && sighting.is_none_or(has)
    }
}

/// Which of two nodes has opened their connection. Only being called proves that a node has a member's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    ThisNode,
    Peer,
}

/// What a node does after a greeting. The sighting is that of a state which the node has lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Connect,
    /// One of the two is outdated, and this connection can't change that.
    Disconnect,
    /// This node becomes doubtful, and waits for the witness to call.
    Doubt(Sighting),
    /// This node becomes doubtful, and continues as the member.
    Cover(Sighting),
    /// This node is an outdated copy at another address.
    Isolate(Sighting),
}

/// `may_move` says that an operator allows this node to continue as the member at any address.
pub(super) fn judge(own: &Greeting, theirs: &Greeting, caller: Caller, may_move: bool) -> Verdict {
    if own.is_isolated || theirs.is_isolated {
        return Verdict::Disconnect;
    }
    let is_peer_current = theirs.is_current(own.sighting);
    let Some(lost) = theirs.sighting.filter(|seen| !own.runs.contains(seen.run)) else {
        return if is_peer_current { Verdict::Connect } else { Verdict::Disconnect };
    };
    let is_in_place = lost.is_at(own.address);
    let is_peer_in_place = own.sighting.is_none_or(|seen| seen.is_at(theirs.address));
    match caller {
        Caller::ThisNode if may_move => Verdict::Cover(lost),
        Caller::ThisNode if is_peer_current && is_in_place => Verdict::Doubt(lost),
        Caller::ThisNode if is_peer_current => Verdict::Isolate(lost),
        // Each of the two has lost what the other has witnessed, so neither would accept the other's call.
        Caller::ThisNode if is_in_place && is_peer_in_place => Verdict::Cover(lost),
        Caller::Peer if is_peer_current && is_in_place => Verdict::Cover(lost),
        Caller::ThisNode | Caller::Peer => Verdict::Disconnect,
    }
}
