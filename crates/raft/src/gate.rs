//! Lets a state machine keep proposals out of the log while it holds locks. Only the leader does this, so applying an entry
//! never depends on a lock.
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
    /// Returns whether nothing is locked. This is called for each batch, so it has to be quick.
    fn is_open(&self) -> bool;

    /// Returns an admission for each proposal. `queue` is in the order of arrival, and the locks of all earlier entries have been
    /// applied. Among the proposals that go, procedures enter the log first.
    fn admit(&self, queue: &mut [Queued<'_>]) -> Vec<Admission>;

    /// Notified when a waiting proposal may be able to go.
    fn changed(&self) -> &Notify;
}

/// A proposal at the gate.
#[derive(Debug)]
pub struct Queued<'a> {
    pub command: &'a Bytes,
    pub demand: &'a mut Demand,
    pub deadline: Instant,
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
    /// Receives the time that the proposal has waited for locks.
    pub waits: Option<Arc<Waits>>,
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
    Write(Vec<u64>),
    /// The same, for a procedure that also has to wait while the state machine pauses decisions.
    Decide(Vec<u64>),
    /// The entry locks the tags.
    Lock(Vec<u64>),
    /// No tag may be locked.
    Everything,
}

/// What happens to a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    Go,
    Wait,
    Refuse(ProposeError),
}
