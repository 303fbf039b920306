//! Assigns a range of the hash space to each partition that this node leads. A partition without a range rejects all
//! keys.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::{Reconciler, plan};
use crate::kv;
use crate::raft::Role;
use crate::supervisor::{Ending, Pulse};

/// Interval between checks while a partition has no range. It is short because clients are waiting for the range.
const PAUSE: Duration = Duration::from_millis(20);

/// Maximum interval between checks otherwise. A change in group 0 triggers a check immediately.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Timeout for one proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn run(reconciler: Arc<Reconciler>, pulse: Pulse) -> Ending {
    loop {
        let mut cluster = reconciler.view.cluster.subscribe();
        cluster.mark_unchanged();
        let pause = if reconciler.assign_ranges().await { PAUSE } else { PAUSE_MAX };
        // Wait for the next change, but no longer than the pause.
        drop(pulse.wait(timeout(pause, cluster.changed())).await);
    }
}

impl Reconciler {
    /// Proposes the ranges that are missing from the partitions that this node leads. Returns whether any replica on
    /// this node lacked its range.
    async fn assign_ranges(&self) -> bool {
        let Some(cluster) = self.view.cluster() else { return false };
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let mut is_any = false;
        let mut proposals = Vec::new();
        for (id, replica) in self.replicas.all() {
            if replica.group.condition().is_stopped() {
                continue;
            }
            let (known, status) = (replica.totals.assignment(), replica.group.status());
            let is_voter = status.is_voter(replica.group.key().replica);
            let missing = plan::missing_range(&cluster.state, &cluster.routing, id, known, is_voter);
            let Some(range) = missing else { continue };
            is_any = true;
            if status.role == Role::Leader {
                let command = kv::encode_command(&kv::Command::Assign(range));
                proposals.push(async move { replica.group.propose(command, deadline).await });
            }
        }
        for error in join_all(proposals).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "failed to assign a range to a partition, retrying");
        }
        is_any
    }
}
