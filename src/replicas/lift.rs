//! Lifts the revisions of a partition before the first write that this process logs in it (invariant 44).
//!
//! A node can't tell a restart from a start on older copies of all disks. In that case, the partition would use revisions and
//! ETags again that clients still hold.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;
use tokio::time::timeout_at;

use super::clock::revision_by_clock;
use super::{Replica, Replicas, refused};
use crate::error::{Error, Reason, Result};
use crate::kv::{self, Command, Lift};
use crate::raft::ProposeError;
use crate::request::Deadline;
use crate::runtime::random_id;

/// Even with a clock that is far ahead, revisions stay exact as numbers in JSON.
const REVISION_MAX: u64 = 3 << 51;

/// What a replica has lifted since it was opened.
#[derive(Debug, Default)]
pub(super) struct Lifted {
    /// A new generation returns to the ETags of the cluster, so it needs a lift of its own.
    generation: AtomicU64,
    /// Held during a lift, so that concurrent writes share one.
    turn: Mutex<()>,
}

impl Replicas {
    pub(super) fn needs_lift(&self, replica: &Replica) -> bool {
        let lifted = replica.lifted.generation.load(Ordering::Acquire);
        !self.view.is_founder.load(Ordering::Relaxed)
            && replica.totals.assignment().is_some_and(|range| range.is_open && range.generation != lifted)
            // A restart must not raise the version, which would end the way back to the previous release.
            && self.view.cluster_version() >= Command::Lift(Lift::default()).needed_version()
    }

    /// Returns once the lift is applied. After an error, the caller's write has certainly not happened.
    pub(super) async fn lift(&self, replica: &Replica, deadline: Deadline) -> Result<()> {
        let late = |_| Error::new(Reason::DeadlineExceeded, "the deadline passed while the write was queued");
        let _turn = timeout_at(deadline, replica.lifted.turn.lock()).await.map_err(late)?;
        let Some(range) = replica.totals.assignment().filter(|_| self.needs_lift(replica)) else {
            return Ok(());
        };
        let etag_seed = random_id().ok_or_else(|| refused("the operating system has no random numbers"))?;
        let lift = Command::Lift(Lift { revision: revision_by_clock().min(REVISION_MAX), etag_seed });
        let group = replica.group.key().group;
        match replica.group.propose(kv::encode_command(&lift), deadline).await {
            Ok(_) => {
                replica.lifted.generation.store(range.generation, Ordering::Release);
                Ok(())
            }
            Err(ProposeError::Unknown(_)) => Err(self.view.no_leader(group)),
            Err(error) => Err(self.proposal_error(group, error)),
        }
    }
}
