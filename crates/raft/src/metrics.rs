//! Prometheus metrics, aggregated over all Raft groups on a node. There is no group label, because it would multiply
//! the number of series by the number of partitions.

use prometheus::{Histogram, IntCounter, Registry};
use rushkv_base::registry::RegistryExt as _;

/// Metrics of all Raft groups on a node. Clones update the same series.
#[derive(Debug, Clone)]
pub struct Metrics {
    pub(crate) propose_seconds: Histogram,
    pub(crate) proposals_per_message: Histogram,
    pub(crate) apply_seconds: Histogram,
    pub(crate) requests_repeated: IntCounter,
    pub(crate) requests_forgotten: IntCounter,
    pub(crate) readers_per_round: Histogram,
    pub(crate) read_rounds_unconfirmed: IntCounter,
    pub(crate) appends_sent: IntCounter,
    pub(crate) entries_sent: IntCounter,
    pub(crate) append_conflicts: IntCounter,
    pub(crate) heartbeats_sent: IntCounter,
    pub(crate) appends_received: IntCounter,
    pub(crate) entries_received: IntCounter,
    pub(crate) heartbeats_received: IntCounter,
    pub(crate) votes_received: IntCounter,
    pub(crate) refused: IntCounter,
    pub(crate) elections_won: IntCounter,
    pub(crate) snapshot_bytes_sent: IntCounter,
    pub(crate) snapshot_records_sent: IntCounter,
    pub(crate) snapshots_sent: IntCounter,
    pub(crate) snapshot_bytes_received: IntCounter,
    pub(crate) snapshot_records_received: IntCounter,
    pub(crate) snapshots_installed: IntCounter,
    pub(crate) snapshots_abandoned: IntCounter,
}

/// Histogram buckets for durations in seconds. They cover everything from an apply in memory to a write on a stalled
/// disk.
const SECONDS: [f64; 16] = [
    0.000_01, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0,
    5.0, 30.0,
];

/// Histogram buckets for the number of requests in a batch.
const COUNTS: [f64; 10] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0];

impl Metrics {
    /// Registers the metrics in `registry`. Fails only if they are already registered.
    pub fn register(registry: &Registry) -> Result<Metrics, prometheus::Error> {
        Ok(Metrics {
            propose_seconds: registry.histogram(
                "rushkv_raft_propose_duration_seconds",
                "Time to replicate and apply a proposal, excluding the time in the queue.",
                &SECONDS,
            )?,
            proposals_per_message: registry.histogram(
                "rushkv_raft_proposals_per_message",
                "Proposals that were passed to the consensus core in one message.",
                &COUNTS,
            )?,
            apply_seconds: registry.histogram(
                "rushkv_raft_apply_duration_seconds",
                "Time to apply one batch of committed entries to the engine.",
                &SECONDS,
            )?,
            requests_repeated: registry.counter(
                "rushkv_raft_requests_repeated_total",
                "Writes that a client sent again and that took effect only once.",
            )?,
            requests_forgotten: registry.counter(
                "rushkv_raft_requests_forgotten_total",
                "Repeated writes that were rejected because this node no longer knows whether they took effect.",
            )?,
            readers_per_round: registry.histogram(
                "rushkv_raft_readers_per_round",
                "Linearizable reads that shared one leadership confirmation.",
                &COUNTS,
            )?,
            read_rounds_unconfirmed: registry.counter(
                "rushkv_raft_read_rounds_unconfirmed_total",
                "Failed leadership confirmations for reads: no majority responded, or a new leader was not ready.",
            )?,
            appends_sent: registry.counter(
                "rushkv_raft_appends_sent_total",
                "Appends sent to followers, excluding heartbeats.",
            )?,
            entries_sent: registry.counter(
                "rushkv_raft_entries_sent_total",
                "Log entries sent to followers, including retries.",
            )?,
            append_conflicts: registry.counter(
                "rushkv_raft_append_conflicts_total",
                "Appends that a follower rejected because its log differs.",
            )?,
            heartbeats_sent: registry.counter("rushkv_raft_heartbeats_sent_total", "Heartbeats sent to followers.")?,
            appends_received: registry.counter(
                "rushkv_raft_appends_received_total",
                "Appends received from leaders, excluding heartbeats.",
            )?,
            entries_received: registry.counter(
                "rushkv_raft_entries_received_total",
                "Log entries received from leaders, including retries.",
            )?,
            heartbeats_received: registry.counter(
                "rushkv_raft_heartbeats_received_total",
                "Heartbeats received from leaders.",
            )?,
            votes_received: registry.counter(
                "rushkv_raft_votes_received_total",
                "Vote and pre-vote requests received.",
            )?,
            refused: registry.counter(
                "rushkv_raft_messages_refused_total",
                "Messages from other replicas that were rejected, because of a full queue or a quarantined replica.",
            )?,
            elections_won: registry.counter(
                "rushkv_raft_elections_won_total",
                "Elections won by replicas of this node.",
            )?,
            snapshot_bytes_sent: registry.counter(
                "rushkv_raft_snapshot_sent_bytes_total",
                "Bytes of records sent in snapshots.",
            )?,
            snapshot_records_sent: registry.counter(
                "rushkv_raft_snapshot_records_sent_total",
                "Records sent in snapshots.",
            )?,
            snapshots_sent: registry.counter(
                "rushkv_raft_snapshots_sent_total",
                "Snapshots sent and installed by the receiver.",
            )?,
            snapshot_bytes_received: registry.counter(
                "rushkv_raft_snapshot_received_bytes_total",
                "Bytes of records received in snapshots.",
            )?,
            snapshot_records_received: registry.counter(
                "rushkv_raft_snapshot_records_received_total",
                "Records received in snapshots.",
            )?,
            snapshots_installed: registry.counter(
                "rushkv_raft_snapshots_installed_total",
                "Snapshots installed on this node.",
            )?,
            snapshots_abandoned: registry.counter(
                "rushkv_raft_snapshots_abandoned_total",
                "Incoming snapshots that were aborted.",
            )?,
        })
    }
}
