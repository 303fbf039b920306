//! Lets a state machine keep proposals out of the log while it has locks or holds. Only the leader does this, so applying an
//! entry never depends on them.
//!
//! This module only defines the questions. What a tag is, and who goes first, is up to the state machine.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use rushkv_base::fair_limit::Holder;
use rushkv_base::waits::Waits;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::ProposeError;

/// Decides which proposals may enter the log.
pub trait Gate: fmt::Debug + Send + Sync {
    /// Returns whether nothing is locked or held. This is called for each batch, so it has to be quick.
    fn is_open(&self) -> bool;

    /// Returns an admission for each proposal. `queue` is in the order of arrival, and the locks of all earlier entries have been
    /// applied. The batch already begins with the entries that end the locks in `released`. The proposals that go follow in the order of their
    /// [`Stage`]s.
    fn admit(&self, queue: &mut [Queued<'_>], released: &[u64]) -> Vec<Admission>;

    /// Notified when a waiting proposal may be able to go.
    fn changed(&self) -> &Notify;
}

/// A proposal at the gate.
#[derive(Debug)]
pub struct Queued<'a> {
    pub command: &'a Bytes,
    pub demand: &'a mut Demand,
    pub deadline: Instant,
    pub is_procedure: bool,
}

/// The order within a batch. Its proposals are concurrent, so any order is linearizable. In this one, a tag can be released,
/// written and locked again in one commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Release,
    Procedure,
    Lock,
    /// These come last, so that procedures need not know what they will do.
    Command,
}

impl Stage {
    pub fn of(needs: &Needs, is_procedure: bool) -> Stage {
        match needs {
            Needs::Release => Stage::Release,
            Needs::Lock(_) => Stage::Lock,
            _ if is_procedure => Stage::Procedure,
            _ => Stage::Command,
        }
    }
}

/// What a proposal asks of the gate.
#[derive(Debug, Default)]
pub struct Demand {
    pub needs: Needs,
    /// Whose share the proposal uses while it waits.
    pub user: Holder,
    /// When to stop waiting, if that is before the deadline.
    pub until: Option<Instant>,
    /// Since when the request has been waiting. The gate sets this, unless an earlier attempt has waited already.
    pub since: Option<Instant>,
    /// When a hold first made the proposal wait. The gate sets this.
    pub held_since: Option<Instant>,
    /// When another user first took a lock that the proposal waits for. The gate sets this.
    pub passed_over_at: Option<Instant>,
    /// Receives the time that the proposal has waited for locks.
    pub waits: Option<Arc<Waits>>,
    /// Locks of one user with the same number can take a tag together, each on top of the one before.
    pub convoy: Option<u32>,
    pub link: Option<Link>,
}

/// The place of a procedure in a series that has to enter the log in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    pub id: u64,
    /// It rises along the series. A batch has its procedures in this order.
    pub turn: u64,
    /// The id of the previous procedure, until that no longer matters.
    pub after: Option<u64>,
}

/// The tags that must be free.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Needs {
    /// The gate reads them from the command. Most proposals meet no lock, so nobody computes them before.
    #[default]
    Unknown,
    Nothing,
    /// Nothing, for an entry that releases locks. While nobody waits for these, it can wait for another entry to share a commit with.
    Release,
    /// The entry uses the tags, and leaves them free.
    Write(Footprint),
    /// The same, for a procedure whose transaction has locks in other groups.
    Decide(Footprint),
    /// The entry locks the tags.
    Lock(Footprint),
    /// No tag may be locked.
    Everything,
}

impl Needs {
    pub fn footprint(&self) -> Option<&Footprint> {
        match self {
            Needs::Write(footprint) | Needs::Decide(footprint) | Needs::Lock(footprint) => Some(footprint),
            Needs::Unknown | Needs::Nothing | Needs::Release | Needs::Everything => None,
        }
    }
}

/// What a proposal reads and writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Footprint {
    /// The tags that others may read, but not write.
    pub shared: Vec<u64>,
    /// The tags that others may not use at all.
    pub exclusive: Vec<u64>,
    /// The keys that it may change.
    pub written: Vec<Bytes>,
}

/// What happens to a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    Go,
    Wait,
    Refuse(ProposeError),
}
