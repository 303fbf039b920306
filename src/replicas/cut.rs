//! Takes part in a cut, for a partition that this node leads. The router runs the rounds.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{Replica, Replicas, refused};
use crate::error::Result;
use crate::kv;
use crate::proto::v1::PartitionState;
use crate::request::{Consistency, CutRequest, CutRound, Deadline};
use crate::runtime::injected;

/// How long a cut waits for committed transactions to be finished, and how long it can pause new commits in total.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(1);

impl Replicas {
    /// Runs one round, and returns the state of the partition. Fails unless that has the requested generation, and totals
    /// that count only its own records.
    pub(crate) async fn cut_local(&self, request: CutRequest, deadline: Deadline) -> Result<PartitionState> {
        let CutRequest { partition, generation, round } = request;
        let replica = self.replica(partition).ok_or_else(|| self.no_replica(partition))?;
        let moved = || self.view.moved_error(partition, [].iter());
        if replica.generation().is_none_or(|current| current < generation) {
            // If this replica does not lead, the caller needs that error to find the one that does.
            self.readable_replica(partition, Consistency::Linearizable, deadline).await?;
            return Err(moved());
        }
        // The writes continue when this is dropped, so also after an error.
        let mut barrier = None;
        match round {
            CutRound::Probe => {}
            CutRound::Prepare => replica.barrier.check()?,
            CutRound::Drain => drain(&replica).await,
            CutRound::Barrier => replica.barrier.start(&replica.group).await?,
            CutRound::Release => {
                barrier = replica.barrier.take();
                // The caller compares the revisions before and after this, so these are the decisions of the cut.
                let has_decisions = replica.pending.home.decision_count() > 0;
                replica.pending.pause_decisions(None);
                if has_decisions && !injected!(CutIgnoresDecisions) {
                    return Err(refused(format!(
                        "partition {partition} has a transaction that is not finished yet"
                    )));
                }
            }
        }
        // The release confirms the leadership for the drain and the barrier, too.
        if !matches!(round, CutRound::Drain | CutRound::Barrier) {
            self.intact_replica(partition, Consistency::Linearizable, deadline).await?;
        }
        let (view, index) = self.leader_view(partition, &replica, deadline).await?;
        drop(barrier);
        let read = move |view: &_| {
            if kv::is_splitting(view)? { Ok(None) } else { kv::state(view, partition.0, index) }
        };
        let state = self.read_view(partition, view, read).await?;
        if !replica.group.leads() || !replica.is_intact() {
            return Err(self.view.no_leader(partition.group()));
        }
        state.filter(|state| state.generation == generation).ok_or_else(moved)
    }
}

/// Makes it likely that the partition has no decision during the barrier. Without decisions, each transaction is in all partitions
/// of a cut, or in none.
async fn drain(replica: &Replica) {
    if injected!(CutIgnoresDecisions) {
        return;
    }
    let pending = &replica.pending;
    pending.pause_decisions(Some(Instant::now() + PAUSE_MAX));
    let drained = async {
        // Commits that have passed the gate may not be applied yet.
        replica.group.flush_proposals().await;
        pending.home.wait_until_empty().await;
    };
    // The release fails if this was not enough.
    let _ = timeout(DRAIN_TIMEOUT, drained).await;
}
