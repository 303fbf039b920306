//! Lifts the revisions of a partition before the first write that this process logs in it (invariant 44).
//!
//! A node can't tell a restart from a start on older copies of all disks. In that case, the partition would use revisions and
//! ETags again that clients still hold.
//!
//! The entries of elections come before a lift, and can have the revision of a lost write. So no reader of the feed gets such a
//! revision as its position, and one that names it has seen that write.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::timeout_at;

use super::{Replica, Replicas};
use crate::error::{Error, Reason, Result, refused};
use crate::kv::{self, Assignments, Command, Lift};
use crate::raft::ProposeError;
use crate::request::Deadline;
use crate::runtime::random_id;
use crate::view::clock::revision_by_clock;

/// Even with a clock that is far ahead, revisions stay exact as numbers in JSON.
const REVISION_MAX: u64 = 3 << 51;

/// What a replica has lifted since it was opened.
#[derive(Debug, Default)]
pub(super) struct Lifted {
    /// A new generation returns to the ETags of the cluster, so it needs a lift of its own.
    generation: AtomicU64,
    /// The last term in which this replica has logged an entry for the readers of its feed.
    term: AtomicU64,
    /// Held during a lift, so that concurrent writes share one.
    turn: Mutex<()>,
}

impl Lifted {
    async fn wait_for_turn(&self, deadline: Deadline) -> Result<MutexGuard<'_, ()>> {
        let late = |_| Error::new(Reason::DeadlineExceeded, "the deadline passed while the call was queued");
        timeout_at(deadline, self.turn.lock()).await.map_err(late)
    }
}

impl Replicas {
    pub(super) fn needs_lift(&self, replica: &Replica) -> bool {
        let lifted = replica.lifted.generation.load(Ordering::Acquire);
        !self.view.is_founder.load(Ordering::Relaxed)
            && replica.totals.assignment().is_some_and(|range| range.is_open && range.generation != lifted)
            && self.has_lifts()
    }

    /// Returns once the lift is applied. After an error, the caller's write has certainly not happened.
    pub(super) async fn lift(&self, replica: &Replica, deadline: Deadline) -> Result<()> {
        let _turn = replica.lifted.wait_for_turn(deadline).await?;
        let Some(range) = replica.totals.assignment().filter(|_| self.needs_lift(replica)) else {
            return Ok(());
        };
        let etag_seed = random_id().ok_or_else(|| refused("the operating system has no random numbers"))?;
        let lift = Command::Lift(Lift { revision: revision_by_clock().min(REVISION_MAX), etag_seed });
        self.log(replica, &lift, deadline).await?;
        replica.lifted.generation.store(range.generation, Ordering::Release);
        Ok(())
    }

    /// Returns the term of a leader whose newest revision may still be that of its election.
    pub(super) fn term_to_pass(&self, replica: &Replica) -> Option<u64> {
        let passed = replica.lifted.term.load(Ordering::Acquire);
        replica.group.leading_term().filter(|term| *term != passed && self.has_lifts())
    }

    /// Returns once the newest revision is beyond the election of `term`, and beyond all that lost writes can have had.
    pub(super) async fn pass_election(&self, replica: &Replica, term: u64, deadline: Deadline) -> Result<()> {
        if self.needs_lift(replica) {
            self.lift(replica, deadline).await?;
        }
        let _turn = replica.lifted.wait_for_turn(deadline).await?;
        if replica.lifted.term.load(Ordering::Acquire) < term {
            // This command has no effect, whereas the partition has to remember each lift.
            self.log(replica, &Command::Forget(Vec::new()), deadline).await?;
            replica.lifted.term.store(term, Ordering::Release);
        }
        Ok(())
    }

    /// Returns whether a reader with this position has seen writes that a rollback of all disks has lost.
    pub(super) fn is_lost(&self, replica: &Replica, assignments: &Assignments, position: u64) -> bool {
        assignments.has_skipped(position)
            || replica.feed.doubtful_elections(self.may_be_copy()).contains(&position)
    }

    /// Leaders of earlier releases do hand out their elections, so an upgrade must not count. It needn't: if the copy is of a
    /// stopped node, all lost writes came after a lift.
    pub(super) fn may_be_copy(&self) -> bool {
        !self.store.was_clean() && self.has_lifts()
    }

    /// A restart must not raise the version, which would end the way back to the previous release.
    fn has_lifts(&self) -> bool {
        self.view.cluster_version() >= Command::Lift(Lift::default()).needed_version()
    }

    async fn log(&self, replica: &Replica, command: &Command, deadline: Deadline) -> Result<()> {
        let group = replica.group.key().group;
        match replica.group.propose(kv::encode_command(command), deadline).await {
            Ok(_) => Ok(()),
            Err(ProposeError::Unknown(_)) => Err(self.view.no_leader(group)),
            Err(error) => Err(self.proposal_error(group, error)),
        }
    }
}
