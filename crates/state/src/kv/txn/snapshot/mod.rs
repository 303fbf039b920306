//! Reads the keys of a [`Scope`] in several partitions at one instant, without locks. Read-only transactions, the snapshots of clients and the
//! cuts of backups all do this. `src/router/txn/passes.rs` sends the steps.
//!
//! A *pass* has two rounds, each of which goes to all partitions concurrently:
//!
//! 1. **Open.** The leader opens a view, and names the *writers* in it: the intents that may change the scope.
//! 2. **Validate.** The leader confirms that it still leads, and that the scope has had no change, no expiry and no new writer. Meanwhile,
//!    the home of each writer has to answer a **Poll**: its attempt is still running.
//!
//! Each view was then current at the instant between the rounds, and no writer had committed. Even a deposed home may say so, because
//! nobody else can commit its attempts.
//!
//! If passes keep failing, Open also places a [hold](Holds), which delays the writes to the scope. Holds only make success likely, so they
//! can end at any time. Under a hold, Open waits only for the writers whose attempts have ended. The Decide of any other may be
//! waiting for the same hold in its home.
//!
//! A client's snapshot is read after the pass, from [pins](Pin). `docs/decisions/transactions.md` has the alternatives.

mod holds;
mod pins;
mod scope;

use std::ops::Bound;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use rushkv_base::types::{NodeId, PartitionId};
use rushkv_raft::KeyspaceView;
use rushkv_storage::Order;

use super::{AttemptId, Frozen, Report};
use crate::kv::expiry::{index_key, split_index_key};
use crate::kv::feed::{Detail, Read, Ring, Stop};
use crate::kv::{Assignment, Assignments, StateError, Totals, Txn};
pub(super) use holds::delays;
pub use holds::{HOLD_MAX, Hold, Holds};
pub use pins::{Ending, Overflow, Pin, Pins, Room};
pub use scope::Scope;

/// The first step of a pass.
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Open {
    pub scope: Scope,
    /// The [generation](Assignment::generation) that the partition must have. Otherwise, keys could be missing.
    pub generation: u64,
    pub reading: Reading,
    /// Whether to confirm the leadership first, because there may be no Validate.
    pub confirms: bool,
    pub hold: Option<Hold>,
    /// Under a hold, the log indexes of the writers whose attempts have ended.
    pub ended: Vec<u64>,
}

/// What an [`Open`] does with its view.
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Reading {
    /// Evaluates a slice without writes.
    Slice(Arc<Txn>),
    /// Pins the scope, for the snapshot with this number.
    Pin(u64),
    /// Describes the partition, for a cut.
    State,
}

/// The response to an [`Open`].
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Opened {
    pub seen: Seen,
    pub writers: Vec<Writer>,
    pub content: Content,
}

impl Opened {
    /// Returns the memory that the results in it need, in bytes.
    pub fn bytes(&self) -> usize {
        match &self.content {
            Content::Report(report) => report.bytes(),
            Content::Pinned(_) | Content::State(_) => 0,
        }
    }
}

/// The result of each kind of [`Reading`].
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
#[allow(clippy::large_enum_variant)] // most reads have a report, so a box would only add an allocation
pub enum Content {
    Report(Report),
    /// The node that has the pin.
    Pinned(NodeId),
    /// An encoded `PartitionState`.
    State(Vec<u8>),
}

/// An intent that may change keys of a scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Writer {
    /// The log index of its Prepare.
    pub index: u64,
    pub attempt: AttemptId,
    pub home: PartitionId,
}

/// The state of a partition that an [`Open`] has seen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Seen {
    pub generation: u64,
    /// The log index of the last entry in the view.
    pub index: u64,
    /// No record that was alive in the scope has an earlier expiry.
    pub alive_until: u64,
}

/// The second step of a pass.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Validity {
    pub scope: Scope,
    pub seen: Seen,
}

/// What a replica has in memory about a scope, between two applies.
#[derive(Debug, Clone)]
pub struct Standing {
    pub index: u64,
    pub assignment: Option<Assignment>,
    assignments: Arc<Assignments>,
    pub time: u64,
    pub has_expiring_keys: bool,
    pub frozen: Frozen,
    pub writers: Vec<Writer>,
}

impl Standing {
    /// Call this while no entry is being applied. `index` is that of the last one.
    pub fn of(totals: &Totals, scope: &Scope, index: u64) -> Standing {
        let locks = &totals.pending.locks;
        let has_expiring_keys = totals.expiring_keys() > 0;
        let frozen = match !has_expiring_keys || locks.is_empty() {
            true => Frozen::default(),
            false => scope.tags().map_or_else(|| locks.frozen(), |tags| locks.frozen_among(&tags, &[])),
        };
        let writers = locks.writers_in(scope);
        Standing {
            index,
            assignment: totals.assignment(),
            assignments: totals.assignments(),
            time: totals.time(),
            has_expiring_keys,
            frozen,
            writers,
        }
    }

    /// Returns whether the partition serves clients with this generation.
    pub fn serves(&self, generation: u64) -> bool {
        self.assignment.is_some_and(|assignment| assignment.is_open && assignment.generation == generation)
    }

    /// Returns whether [`Standing::alive_until`] has to read the view.
    pub fn has_stopped_clocks(&self) -> bool {
        self.frozen.earliest(self.time) < self.time
    }

    /// Returns [`Seen::alive_until`]. A record that only a lock keeps alive vanishes with that lock, and the feed does not show it.
    pub fn alive_until(&self, view: &KeyspaceView, scope: &Scope) -> Result<u64, StateError> {
        let first = self.first_overdue(view, scope, self.frozen.earliest(self.time), true)?;
        Ok(first.unwrap_or(self.time))
    }

    /// Returns whether a record in the scope has expired since it was seen. If it has been removed, too, the feed shows that.
    pub fn has_expiry(&self, view: &KeyspaceView, validity: &Validity) -> Result<bool, StateError> {
        Ok(self.first_overdue(view, &validity.scope, validity.seen.alive_until, false)?.is_some())
    }

    /// Returns the first expiry between `from` and the partition time, among the records in the scope that a lock keeps alive, or among the others.
    fn first_overdue(
        &self,
        view: &KeyspaceView,
        scope: &Scope,
        from: u64,
        is_alive: bool,
    ) -> Result<Option<u64>, StateError> {
        let range = (Bound::Included(index_key(from, &[])), Bound::Excluded(index_key(self.time, &[])));
        for pair in view.scan(range, Order::Ascending) {
            let (expiry, key) = split_index_key(pair?.0)?;
            if scope.contains(&key) && (expiry >= self.frozen.time_of(&key, self.time)) == is_alive {
                return Ok(Some(expiry));
            }
        }
        Ok(None)
    }

    /// Returns whether the scope has had no change and no new writer since it was seen. Comparing the records would miss a key
    /// that was created and deleted again.
    pub fn is_unchanged(&self, feed: &Ring, Validity { scope, seen }: &Validity) -> bool {
        if !self.serves(seen.generation) || seen.index > self.index {
            return false;
        }
        if self.writers.iter().any(|writer| writer.index > seen.index) {
            return false;
        }
        let until = self.assignments.revision(self.index);
        let mut after = self.assignments.revision(seen.index);
        loop {
            match feed.read(scope.ranges(), after, until, Detail::Keys) {
                Read::Batch(batch) if !batch.changes.is_empty() => return false,
                Read::Batch(batch) if batch.stop == Stop::Full => after = batch.revision,
                Read::Batch(_) => return true,
                Read::Gap { .. } => return false,
            }
        }
    }
}
