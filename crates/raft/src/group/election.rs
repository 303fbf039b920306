//! Configures openraft, including the heartbeat and election timeouts, and counts the elections that a replica wins.
//!
//! These timeouts find a leader that has failed. A new group has none, and a leader that has restarted knows that its term is over.
//! So one replica *campaigns* at once then. It only asks for pre-votes, which disturb no other leader.

use std::time::Duration;

use openraft::raft::{VoteRequest, VoteResponse};
use rushkv_base::runtime;
use rushkv_base::types::LogKey;

use super::Group;
use super::status::{Changes, Role};
use crate::types::{TypeConfig, Vote};

/// A campaign is repeated at this interval, because the other replicas may still be starting. After that, the timeouts take over.
const CAMPAIGN_PAUSE: Duration = Duration::from_millis(25);
const CAMPAIGN_ROUNDS: u32 = 80;

/// Followers that have kept running refuse their restarted leader for this long, which is enough to elect one of them.
const FOLLOWERS_FIRST: Duration = Duration::from_secs(2);

impl Group {
    /// Asks for pre-votes until the group has a leader. Only one replica of a group should do so, or they would split the votes.
    pub fn campaign(&self) {
        let group = self.clone();
        runtime::spawn(async move {
            for _ in 0..CAMPAIGN_ROUNDS {
                let status = group.status();
                if status.leader.is_some() || !group.may_lead() {
                    return;
                }
                // Another round would end an election that is waiting for the disks. An error means that the group has stopped.
                if status.role != Role::Candidate && group.raft.trigger().elect(true).await.is_err() {
                    return;
                }
                tokio::time::sleep(CAMPAIGN_PAUSE).await;
            }
        });
    }

    /// Starts an election without waiting for a timeout, if this replica is the only voter.
    pub async fn elect_if_alone(&self) {
        if !self.may_lead() {
            return;
        }
        self.raft.runtime_config().elect(true);
        let status = self.status();
        if status.voters == [self.key.replica] && status.role != Role::Leader {
            // Ignore the error: it means that the group has stopped, and `Group::stopped` reports the reason.
            let _ = self.raft.trigger().elect(false).await;
        }
    }

    /// Campaigns if this replica has led other voters before its restart. They must all decide with [`grants_pre_vote`], as they do
    /// from cluster version 6.
    pub fn campaign_if_former_leader(&self) {
        let has_led = |vote: Vote| vote.committed && vote.leader_id.voted_for == self.key.replica.0;
        if self.status().voters != [self.key.replica] && self.log_store.vote().is_some_and(has_led) {
            self.campaign();
        }
    }
}

/// Corrects openraft's answer to a pre-vote of the leader that this replica follows, which has probably restarted. `silence` is the
/// time since its last append, if there was one since this replica has started.
///
/// If both have restarted, the leader may go on, although openraft would refuse it to protect that very leader. Otherwise, a follower
/// should take over, because only followers still remember the request ids that clients are about to repeat.
pub(super) fn grants_pre_vote(
    request: &VoteRequest<TypeConfig>,
    answer: &VoteResponse<TypeConfig>,
    silence: Option<Duration>,
) -> bool {
    let candidate = request.vote.leader_id;
    let leader = answer.vote.leader_id;
    let is_own_leader =
        answer.vote.committed && candidate.voted_for == leader.voted_for && candidate.term > leader.term;
    match silence {
        _ if !is_own_leader => answer.vote_granted,
        None => answer.vote_granted || request.last_log_id >= answer.last_log_id,
        Some(silence) => answer.vote_granted && silence >= FOLLOWERS_FIRST,
    }
}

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
