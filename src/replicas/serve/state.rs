//! Describes a partition that this node leads, for backups and restores.

use crate::error::Result;
use crate::kv;
use crate::proto::v1::PartitionState;
use crate::raft::KeyspaceView;
use crate::replicas::{Replicas, Source};
use crate::request::Deadline;
use crate::types::PartitionId;

impl Replicas {
    /// Returns the present state of a partition, even of a closed one. Fails unless it has this generation.
    pub(crate) async fn state_local(
        &self,
        partition: PartitionId,
        generation: u64,
        deadline: Deadline,
    ) -> Result<PartitionState> {
        let (replica, _) = self.intact_replica(partition, Source::Leader, deadline).await?;
        let (view, index) = self.leader_view(partition, &replica, |index| index, deadline).await?;
        let state = self.state_in(partition, view, index).await?;
        if !replica.group.leads() || !replica.is_intact() {
            return Err(self.view.no_leader(partition.group()));
        }
        match state.generation == generation {
            true => Ok(state),
            false => Err(self.view.moved_error(partition, [].iter())),
        }
    }

    /// Returns the state in a view whose last entry is at `index`. Fails unless its totals count only the partition's own records.
    pub(super) async fn state_in(
        &self,
        partition: PartitionId,
        view: KeyspaceView,
        index: u64,
    ) -> Result<PartitionState> {
        let read = move |view: &_| {
            if kv::is_splitting(view)? { Ok(None) } else { kv::state(view, partition.0, index) }
        };
        let state = self.read_view(partition, view, read).await?;
        state.ok_or_else(|| self.view.moved_error(partition, [].iter()))
    }
}
