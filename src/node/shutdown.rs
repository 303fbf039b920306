//! Stops a node without making clients wait for an election, and without a recovery at the next start.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::Node;
use crate::error::{Error, Reason, Result, refused};
use crate::raft;
use crate::request::Deadline;
use crate::types::{GroupId, LogKey};

/// How long to wait for the new leader to commit the old leader's entries and to report this.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// Transfers the leadership of every group that this node leads (invariant 12). Only voters that have caught up can
    /// take over. After that, this node can stop without making clients wait for an election.
    pub async fn transfer_leaderships(&self, deadline: Deadline) {
        self.status.is_stopping.store(true, Ordering::Relaxed);
        join_all(self.replicas.groups().iter().map(|group| transfer_leaderships(group, deadline))).await;
    }

    /// Rejects new calls, waits for those in flight, checkpoints the engine and closes everything. If this takes longer
    /// than the deadline, the next start runs a recovery.
    pub async fn shutdown(&self, deadline: Deadline) -> Result<()> {
        // Wait only for half of the remaining time, so that a call that hangs does not use up the time needed to close the
        // data directory.
        let now = Instant::now();
        if !self.router.leaders.close(now + deadline.saturating_duration_since(now) / 2).await {
            tracing::warn!(
                "calls were still in flight at the deadline; their callers will not receive a response"
            );
        }
        self.supervisor.stop_tasks().await;
        // During a replay, the engine contains data from different points in time until every replica has been opened
        // again. If the node stops before that, don't mark the stop as clean: the next start has to repeat the replay,
        // and must not trust the engine's own records of what was applied.
        let groups = self.replicas.groups();
        // Ignore unopened replicas of group 0. They belong to bootstraps that never completed, and are no longer used.
        let recovered = self.replicas.store.unopened().iter().all(|key| key.group == GroupId::META);
        // A replica that was still being opened has not been recovered either.
        let is_held = |key: &LogKey| groups.iter().any(|group| group.key() == *key);
        let recovered = recovered && self.replicas.store.opened().iter().all(is_held);
        let whole = recovered || !self.replicas.store.is_replay();
        let stopping = async {
            for group in &groups {
                group.shutdown().await;
            }
            self.transport.shutdown();
        };
        if tokio::time::timeout_at(deadline, stopping).await.is_err() {
            return Err(refused("the groups did not stop before the deadline; the next start will recover"));
        }
        let (replicas, data_dir) = (self.replicas.clone(), self.data_dir.clone());
        let closing = tokio::task::spawn_blocking(move || -> Result<()> {
            replicas.store.checkpoint().map_err(refused)?;
            replicas.store.engine().close().map_err(refused)?;
            replicas.wal.close().map_err(refused)?;
            replicas.lineage.save_all().map_err(refused)?;
            if whole {
                data_dir.mark_clean_stop().map_err(refused)?;
            }
            // Use only half of the remaining time, so that the stop does not count as failed.
            let now = std::time::Instant::now();
            replicas.save_feed(data_dir.path(), now + deadline.into_std().saturating_duration_since(now) / 2);
            Ok(())
        });
        match tokio::time::timeout_at(deadline, closing).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => Err(Error::new(Reason::Internal, error.to_string())),
            Err(_) => Err(refused("closing took longer than the deadline; the next start will recover")),
        }
    }
}

async fn transfer_leaderships(group: &raft::Group, deadline: Deadline) {
    let status = group.status();
    if status.role != raft::Role::Leader || status.voters.len() < 2 {
        return;
    }
    match group.step_down(deadline).await {
        Ok(true) => {}
        // The leadership has moved anyway: another replica was elected, or the chosen one took over late.
        Ok(false) if group.status().leader.is_some_and(|leader| leader != group.key().replica) => {}
        Ok(false) => tracing::warn!(key = %group.key(), "no replica has taken over the leadership in time"),
        Err(error) => tracing::warn!(key = %group.key(), %error, "failed to transfer the leadership"),
    }
    // Wait for the results of the last writes, because clients can't receive them after the ports are closed.
    group.wait_for_proposals(deadline.min(Instant::now() + HANDOVER_TIMEOUT)).await;
}
