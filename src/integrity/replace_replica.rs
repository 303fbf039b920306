//! Replaces corrupted replicas on this node if the other replicas of the group agree with each other. Group 0 assigns a
//! new replica in place of the corrupted one, and the new replica copies all data from the group's leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::Integrity;
use crate::raft::{Disposal, Log};
use crate::runtime::unix_ms;
use crate::supervisor::{Ending, Pulse};
use crate::types::{LogKey, PartitionId};
use crate::{dev_build, meta, raft};

/// How often to look for corrupted replicas on this node.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Pause between attempts to replace the same replica. It is long because whatever prevents the replacement usually
/// lasts for a while.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn run(integrity: Arc<Integrity>, pulse: Pulse) -> Ending {
    let mut tried: HashMap<LogKey, Instant> = HashMap::new();
    loop {
        pulse.pause(dev_build::pause(CHECK_INTERVAL)).await;
        let cleanup = integrity.clone();
        // A join error means that the runtime is shutting down.
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || cleanup.remove_replaced_engine()).await {
            tracing::warn!(%error, "failed to remove the corrupted storage engine that was replaced; will retry");
        }
        for (partition, replica) in integrity.replicas.all() {
            pulse.beat();
            let key = replica.group.key();
            let is_due =
                tried.get(&key).is_none_or(|last| last.elapsed() >= dev_build::pause(RETRY_INTERVAL));
            match integrity.replicas.disposal(&replica) {
                // What the node has witnessed may be forgotten, but this mark is not.
                Disposal::Preserve if replica.group.condition().log != Log::Contradicted => {
                    integrity.replicas.store.doubts().mark_contradicted(key);
                }
                Disposal::Quarantine if is_due => {
                    tried.insert(key, Instant::now());
                    integrity.replace_suspect(partition, &replica).await;
                }
                Disposal::Replace if is_due => {
                    tried.insert(key, Instant::now());
                    integrity.replace_corrupted(partition, key).await;
                }
                _ => {}
            }
        }
    }
}

/// Makes this node step down as the leader of partitions whose local replica is suspect. A suspect leader rejects
/// requests that another leader may be able to serve. This runs separately from [`run`], which contacts other nodes
/// for one partition after another and would delay the transfer.
pub(crate) async fn step_down(integrity: Arc<Integrity>) -> Ending {
    let led = integrity.replicas.all().into_iter().filter(|(_, replica)| {
        integrity.replicas.disposal(replica) == Disposal::Quarantine
            && replica.group.status().role == raft::Role::Leader
    });
    let transfers = led.map(|(partition, replica)| async move {
        let key = replica.group.key();
        match replica.group.step_down(Instant::now() + REQUEST_TIMEOUT).await {
            Ok(_) => tracing::warn!(%partition, %key, "suspect leader has stepped down"),
            Err(error) => tracing::debug!(%partition, %key, %error, "suspect leader failed to step down"),
        }
    });
    join_all(transfers).await;
    Ok(())
}

impl Integrity {
    async fn replace_corrupted(self: &Arc<Integrity>, partition: PartitionId, key: LogKey) {
        let Some(cluster) = self.view.cluster() else { return };
        if !cluster.state.current_replicas(partition).contains(&key.replica) {
            // The replica is already being removed.
            return;
        }
        // Without this check, the new replica could be a copy of corrupted data, and outvote the correct replicas.
        if !self.others_agree(partition, key.replica).await {
            tracing::warn!(%partition, %key, "corrupted replica not replaced: the others disagree or are too few");
            return;
        }
        // Group 0 uses the time only to limit how often replicas are rebuilt.
        let now = unix_ms() / 1000;
        let command = meta::Command::ReplaceCorrupted { partition, replica: key.replica, at: now };
        match self.router.metadata.change(&command, Instant::now() + REQUEST_TIMEOUT).await {
            Ok(_) => tracing::warn!(%partition, %key, "replacing corrupted replica"),
            Err(error) => tracing::warn!(%partition, %key, %error, "failed to replace corrupted replica"),
        }
    }
}
