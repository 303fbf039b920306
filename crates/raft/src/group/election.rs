//! Configures openraft, including the heartbeat and election timeouts, and counts the elections that a replica wins.

use std::time::Duration;

use rushkv_base::runtime;
use rushkv_base::types::LogKey;

use super::status::{Changes, Role};

/// Returns the configuration for openraft. It implements invariants 1, 7, 16 and 20.
pub(super) fn config(key: LogKey) -> openraft::Config {
    let paced = |ms| runtime::paced(Duration::from_millis(ms)).as_millis() as u64;
    openraft::Config {
        cluster_name: key.group.to_string(),
        heartbeat_interval: paced(150),
        election_timeout_min: paced(450),
        election_timeout_max: paced(650),
        quorum_loss_probe_interval: Some(paced(1300)),
        enable_pre_vote: Some(true),
        // Otherwise, a leader that restarts would start an election without a pre-vote, and depose its successor.
        enable_leader_restore: Some(false),
        // Followers apply only what their leader has applied, so that they can serve reads (`follower_reads.rs`).
        enable_relaxed_read: Some(true),
        // If a follower's disk has lost the end of its log, let the leader send those entries again.
        // `network/client.rs` then logs an error.
        allow_log_reversion: Some(true),
        // Disable automatic snapshots and purges, because RushKV purges the log itself, at checkpoints.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // Allow many small entries in one message. The size of a message is limited when the entries are read from the
        // log.
        max_payload_entries: 1024,
        ..openraft::Config::default()
    }
}

/// Counts the elections that this replica wins.
pub(super) async fn count_elections(mut changes: Changes, won: prometheus::IntCounter) {
    let mut role = changes.role();
    loop {
        let before = std::mem::replace(&mut role, changes.role());
        if role == Role::Leader && before != Role::Leader {
            won.inc();
        }
        if !changes.changed().await {
            return;
        }
    }
}
