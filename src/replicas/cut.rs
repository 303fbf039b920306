//! Takes part in a cut, for a partition that this node leads. The router runs the rounds.

use super::Replicas;
use crate::error::Result;
use crate::kv;
use crate::proto::v1::PartitionState;
use crate::request::{Consistency, CutRequest, CutRound, Deadline};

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
        let mut hold = None;
        match round {
            CutRound::Probe => {}
            CutRound::Prepare => replica.hold.check()?,
            CutRound::Hold => replica.hold.start(&replica.group).await?,
            CutRound::Release => hold = replica.hold.take(),
        }
        // The release confirms the leadership for the hold, too.
        if round != CutRound::Hold {
            self.intact_replica(partition, Consistency::Linearizable, deadline).await?;
        }
        let (view, index) = self.leader_view(partition, &replica, deadline).await?;
        drop(hold);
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
