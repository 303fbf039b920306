//! Checkpoints make applied entries durable in the engine, so that the log can be purged.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus::{Histogram, Registry};
use tokio::time::Instant;

use crate::error::{Result, refused};
use crate::raft::Group;
use crate::registry::RegistryExt as _;
use crate::replicas::Replicas;
use crate::supervisor::{Ending, Pulse};

/// Maximum time until an applied entry is covered by a checkpoint.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

/// Checkpoint interval while disk space is low. It is shorter because checkpoints free old log segments.
const CHECKPOINT_INTERVAL_LOW: Duration = Duration::from_secs(5);

/// Interval between checks of the disk and the log.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Registers the metrics of this module.
///
/// # Errors
/// Returns an error if `registry` already has a metric with this name.
pub(crate) fn register(registry: &Registry) -> prometheus::Result<Histogram> {
    registry.histogram(
        "rushkv_node_checkpoint_duration_seconds",
        "Duration of checkpoints, which make the engine durable so that the log can be purged.",
        &[0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0],
    )
}

pub(crate) async fn watch_log(replicas: Arc<Replicas>, pulse: Pulse) -> Ending {
    Err(pulse.wait(replicas.wal.failed()).await.to_string())
}

/// Deletes the records of replicas that have left. This is a job of its own, because it can wait for a merge.
pub(crate) async fn sweep(replicas: Arc<Replicas>) -> Ending {
    let swept = crate::runtime::try_blocking(move || replicas.store.sweep_retired()).await;
    swept.map_err(|error| format!("failed to delete replaced data: {error}"))
}

pub(crate) async fn run(replicas: Arc<Replicas>, pulse: Pulse, checkpoint_seconds: Histogram) -> Ending {
    let mut last_checkpoint = Instant::now();
    let mut log_bytes = 0;
    let mut applied = 0;
    // Whether the log is completely purged. A checkpoint leaves the newest entries in the log, and the next one purges
    // them if no other entries were applied in between.
    let mut is_purged = false;
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        pulse.wait(tick.tick()).await;
        let store = replicas.store.clone();
        // A join error means that the runtime is shutting down.
        let _ = crate::runtime::spawn_blocking(move || store.sync_commit_records()).await;
        let written = replicas.wal.written_bytes();
        let now_applied = replicas.applied_sum();
        // Limit the size of the log, and how much of it has to be replayed after a restart.
        let grown = written.saturating_sub(log_bytes) >= replicas.memory.checkpoint_log_bytes;
        let is_low = replicas.disk.is_low();
        replicas.wal.set_disk_low(is_low);
        let (interval, has_news) = match is_low {
            true => (CHECKPOINT_INTERVAL_LOW, now_applied != applied || !is_purged),
            false => (CHECKPOINT_INTERVAL, now_applied != applied),
        };
        let is_wanted = replicas.wants_checkpoint.swap(false, Ordering::Relaxed);
        if !(grown || is_wanted || has_news && last_checkpoint.elapsed() >= interval) {
            continue;
        }
        let timer = checkpoint_seconds.start_timer();
        // The process must exit, because the contents of the disk are unknown after a failed fsync.
        replicas.checkpoint().await.map_err(|error| format!("checkpoint failed: {error}"))?;
        timer.observe_duration();
        is_purged = now_applied == applied;
        (last_checkpoint, log_bytes, applied) = (Instant::now(), written, now_applied);
    }
}

impl Replicas {
    /// Makes all applied entries durable in the engine, and purges them from the log.
    pub async fn checkpoint(&self) -> std::result::Result<(), String> {
        let store = self.store.clone();
        let reached = crate::runtime::try_blocking(move || store.checkpoint()).await?;
        let is_low = self.disk.is_low();
        let lagging = self.groups().iter().map(Group::lagging_entries).collect();
        let lagging_entries_max = self.memory.lagging_entries_per_group(lagging);
        // While a slow node receives a large replica, the log can grow beyond its usual limit. It may use half of the
        // disk space that this node can spare.
        let used_bytes = self.disk.reserve_bytes.saturating_mul(2).saturating_add(self.wal.disk_bytes());
        let spare_bytes = self.disk.free_bytes().saturating_sub(used_bytes);
        for (_, replica) in self.all() {
            replica.group.set_snapshot_log_bytes(replica.totals.bytes().min(spare_bytes));
        }
        for (key, applied) in reached {
            let held = || self.with_group(key.group, Group::clone).filter(|group| group.key() == key);
            let Some((group, applied)) = held().zip(applied) else { continue };
            match group.checkpointed(applied, is_low, lagging_entries_max).await {
                Ok(()) => {}
                // The replica was destroyed in the meantime, or it is quarantined.
                Err(error) if held().is_none_or(|group| group.condition().is_stopped()) => {
                    tracing::info!(%key, %error, "log not purged: its replica has stopped");
                }
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    }

    /// Returns a number that changes whenever an entry is applied.
    fn applied_sum(&self) -> u64 {
        self.groups().iter().filter_map(|group| group.status().applied).map(|id| id.index).sum()
    }

    /// Makes the state of group 0 durable in the engine, including the members' addresses. If all nodes are killed at
    /// the same time, they need these addresses to find each other before any of them can apply its log.
    pub(crate) async fn persist_addresses(&self) -> Result<()> {
        let store = self.store.clone();
        crate::runtime::try_blocking(move || store.checkpoint()).await.map(drop).map_err(refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::start;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_process_ends_if_its_replica_of_group_0_is_corrupted() {
        let dir = tempfile::tempdir().unwrap();
        let node = start(dir.path(), &Registry::new()).await;
        node.view.local_member().unwrap().meta.quarantine("a test".into()).await.unwrap();
        let limit = Duration::from_secs(60);
        let why = tokio::time::timeout(limit, node.supervisor.failed()).await.expect("the process ends");
        assert!(why.to_string().contains("is quarantined: a test"), "{why}");
        // Ignore the result, because the node has failed.
        let _ = node.shutdown(Instant::now() + limit).await;
    }
}
