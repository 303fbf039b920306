//! Transactions: what a partition decides, stores and locks for them. `src/router/txn/` sends the steps between partitions.
//!
//! **In one partition**, the leader evaluates a transaction just before it appends the result, as a
//! [procedure](rushkv_raft::Procedure). The entry is valid only at the index for which it was computed.
//!
//! **Across partitions**, this is two-phase commit with presumed abort (Mohan, Lindsay and Obermarck, 1986).
//! No value flows from one key to another, so each partition evaluates its
//! *slice* alone. The *home* is the partition of the key with the highest hash, and its leader coordinates an *attempt*:
//!
//! ```text
//!  home                                      each other partition
//!  notes the attempt as running
//!  ── Prepare ─────────────────────────────▶ evaluates both branches, logs them as an intent, and so locks its tags
//!  Decide: logs its own writes, the reply
//!  and a decision. This is the commit.
//!  ── Finish ──────────────────────────────▶ logs the records of the chosen branch, and deletes the intent
//!  Forget: deletes the decision
//!  ◀─ Ask ────────────────────────────────── if an intent has lasted for a while
//! ```
//!
//! Four rules make this strictly serializable. None of them uses a clock: timeouts only decide when to give up.
//!
//! 1. **Nothing changes a locked tag.** The leader keeps writes out of its log. Reads wait, too, unless the lock is *shared*: its
//!    transaction does not write the tag. Applying an entry never checks a lock, so a replay needs none. All tags are locked at the
//!    commit, so the transaction takes effect at that instant.
//! 2. **No decision means abort, unless the attempt is running.** An attempt runs only in the term in which it began, and
//!    Decide ends it. Ask is a procedure in the same log, so either it sees the decision, or there will never be one. An abort
//!    is never stored, and a home that loses its leader loses nothing else.
//! 3. **A decision stays until each of its intents is finished.** Finish and Ask always log an entry, because a deposed
//!    leader might not have the intent or the decision.
//! 4. **The time of a locked tag stands still.** A key that Prepare has seen alive neither expires for readers, nor is removed.
//!    Once it should have expired, no further transaction shares its lock.
//!
//! A procedure can follow the Finish of an exclusive lock in the same batch: both take effect at their indexes, or neither does. So
//! transactions on one tag take two commits each, which a [`convoy`] of them shares.
//!
//! The first attempt sends all Prepares together, and hardly waits for locks. Later ones lock partitions by rising hash, and all
//! tags of a partition together, so they can't deadlock. A transaction that only reads takes no locks, but a [`snapshot`].
//!
//! | file | contents |
//! |---|---|
//! | [`entries`] | intents, decisions, and how they are logged and stored |
//! | [`slices`] | divides a transaction, and merges the results of its slices |
//! | [`steps`] | the messages between partitions, and the procedures that decide them |
//! | [`evaluation`] | runs a transaction or a slice on the leader's records |
//! | [`scheduler`] | which waiting proposal goes next |
//! | [`convoy`] | several intents on one busy tag |
//! | [`locks`], [`home`] | what a replica keeps in memory as a participant, and as a home |
//! | [`snapshot`] | reads several partitions at one instant |
//! | [`apply`] | the part of the state machine that stores intents and decisions |
//!
//! `docs/decisions/transactions.md` has the alternatives, and how splits and recoveries fit in.

pub(super) mod apply;
pub mod convoy;
pub(super) mod entries;
mod evaluation;
mod home;
mod locks;
mod scheduler;
mod slices;
pub mod snapshot;
pub mod steps;
#[cfg(test)]
mod tests;

use rushkv_raft::{Admission, Gate, Queued};
use tokio::sync::Notify;
use tokio::time::Instant;

pub use entries::{AttemptId, Decision, Finished, Intent, IntentId, Lock, Prepared, Released};
pub use evaluation::{
    Evaluated, Failure, ReadLimit, decode_reply, encode_request, exceeds_read_limit, is_kept_alive, read,
    response_bytes, shortened,
};
pub use home::{Due, Home};
pub use locks::{Blocker, Frozen, Locks, Waited, Wanted, is_locked_error, locked_error};
pub use slices::{Merger, Positions, Report, Slice, divide, footprint};
use snapshot::{Holds, Pins};

/// The transactions across partitions and the snapshots that are in progress in a replica.
#[derive(Debug, Default)]
pub struct Pending {
    pub locks: Locks,
    pub home: Home,
    pub holds: Holds,
    pub pins: Pins,
}

impl Pending {
    /// Ends a hold before its time.
    pub fn release_hold(&self, number: u64) {
        self.holds.remove(number);
        self.locks.gate_changed.notify_one();
    }
}

impl Gate for Pending {
    fn is_open(&self) -> bool {
        self.locks.is_empty() && self.holds.is_empty()
    }

    fn admit(&self, queue: &mut [Queued<'_>], released: &[u64]) -> Vec<Admission> {
        let now = Instant::now();
        if !self.locks.has_readers() && scheduler::may_linger(queue, now) {
            return vec![Admission::Wait; queue.len()];
        }
        self.home.drop_ended(queue.iter_mut().filter_map(|queued| queued.demand.link.as_mut()));
        let holds = self.holds.current(now);
        let is_held = |needs: &_, since| snapshot::delays(&holds, needs, since);
        // A plain command would take effect even if the entry with the release did not.
        let blocker =
            |needs: &_, is_procedure| self.locks.blocker(needs, if is_procedure { released } else { &[] });
        scheduler::decide(queue, blocker, is_held, now)
    }

    fn changed(&self) -> &Notify {
        &self.locks.gate_changed
    }
}
