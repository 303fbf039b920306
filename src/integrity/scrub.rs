//! Scrubs the storage engine (invariant 11).
//!
//! A scrub slowly reads all records of each replica and compares them with the hash of the replica's writes. This finds
//! records that have changed on disk, even if no client reads them. A replica that fails verification is quarantined if
//! the other replicas hold its data. Otherwise it is suspect: it keeps its files, and serves stale reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use prometheus::{IntCounter, IntGauge, Registry};
use tokio::time::{Instant, sleep, timeout};

use super::Integrity;
use crate::budget::Call;
use crate::error::Result;
use crate::hint::SAVE_LAST_COPY;
use crate::kv::{self, StateError};
use crate::meta::Setting;
use crate::peer;
use crate::proto::v1;
use crate::raft::{Disposal, Keyspace, Records};
use crate::registry::RegistryExt as _;
use crate::replicas::Replica;
use crate::replicas::scrub_requests::PendingChecks;
use crate::runtime::unix_ms;
use crate::storage;
use crate::supervisor::{Ending, Pulse};
use crate::types::PartitionId;

/// The delay between the start of the node and the first scrub.
const FIRST_AFTER: Duration = Duration::from_secs(15 * 60);

/// The reader pauses for `REST` after every `CHUNK_BYTES`, which limits it to 20 MiB/s.
const CHUNK_BYTES: usize = 1024 * 1024;
const REST: Duration = Duration::from_millis(50);

/// The number of attempts to read a replica. An engine that keeps its views in memory may expire them under heavy
/// writes, so the last attempt reads without pauses.
const ATTEMPTS: u32 = 3;

/// Pause before another attempt to read a replica that is recovering, or whose view expired.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout for starting a scrub on the other nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Metrics {
    passes: IntCounter,
    bytes: IntCounter,
    damaged: IntCounter,
    skipped: IntCounter,
    ended: IntGauge,
}

impl Metrics {
    /// # Errors
    /// Returns an error if a metric with one of these names is already registered.
    pub fn register(registry: &Registry) -> prometheus::Result<Metrics> {
        Ok(Metrics {
            passes: registry
                .counter("rushkv_node_scrub_passes_total", "Finished scrubs of the storage engine.")?,
            bytes: registry.counter(
                "rushkv_node_scrub_bytes_total",
                "Bytes of keys and records that scrubs have read.",
            )?,
            damaged: registry.counter(
                "rushkv_node_scrub_corrupted_total",
                "Replicas that failed verification in a scrub. Each was stopped, or serves stale reads only.",
            )?,
            skipped: registry.counter(
                "rushkv_node_scrub_skipped_total",
                "Replicas that a scrub could not read completely because of recovery or heavy writes.",
            )?,
            ended: registry.gauge(
                "rushkv_node_scrub_last_pass_timestamp_seconds",
                "Unix time when the last scrub finished; 0 if none has finished since the start.",
            )?,
        })
    }
}

/// The result of reading one replica.
enum ReadResult {
    Valid,
    Corrupted(Keyspace, String),
    /// The view expired, or the replica is recovering or was removed.
    Skipped,
}

/// Stops the reading thread when dropped.
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub(crate) async fn run(integrity: Arc<Integrity>, pulse: Pulse, metrics: Metrics) -> Ending {
    let started = Instant::now();
    let mut last: Option<Instant> = None;
    loop {
        // Nothing notifies of a failed merge, or of the time for the next scrub.
        let _ = pulse
            .wait(timeout(Duration::from_secs(2), integrity.replicas.scrub_requests.notify.notified()))
            .await;
        let PendingChecks { all, unreadable } =
            std::mem::take(&mut *integrity.replicas.scrub_requests.pending.lock());
        let replicas = integrity.replicas.all();
        for (partition, replica) in replicas.iter().filter(|(partition, _)| unreadable.contains(partition)) {
            check(&integrity, *partition, replica, &metrics).await;
        }
        check_failed_merges(&integrity, &metrics).await;
        let interval = Duration::from_secs(integrity.settings.setting(Setting::ScrubInterval));
        let is_due = match last {
            None => started.elapsed() >= FIRST_AFTER,
            Some(last) => last.elapsed() >= interval,
        };
        if all || is_due && !interval.is_zero() {
            for (partition, replica) in &replicas {
                pulse.beat();
                check(&integrity, *partition, replica, &metrics).await;
            }
            metrics.ended.set(i64::try_from(unix_ms() / 1000).unwrap_or(i64::MAX));
            metrics.passes.inc();
            tracing::info!("scrub finished");
            last = Some(Instant::now());
        }
    }
}

/// Handles the replicas whose files can no longer be merged. If only deleted records are corrupted, a rebuild of the engine
/// loses nothing, so the process exits for that.
async fn check_failed_merges(integrity: &Integrity, metrics: &Metrics) {
    let meta = integrity.view.local_member().and_then(|member| member.meta.stale().ok()?.merge_failure());
    if let Some(why) = meta {
        return integrity.exit_for_rebuild(&why);
    }
    for (partition, replica) in integrity.replicas.all() {
        let Some(keyspace) = replica.group.stale().ok().filter(|_| replica.group.condition().is_intact())
        else {
            continue;
        };
        let Some(why) = keyspace.merge_failure() else { continue };
        replica.read_failure.lock().get_or_insert_with(|| why.clone());
        match read(integrity, &replica, metrics).await {
            ReadResult::Valid if integrity.can_rebuild_engine() => return integrity.exit_for_rebuild(&why),
            ReadResult::Skipped => {}
            // The replica can't take writes for much longer either way.
            ReadResult::Valid | ReadResult::Corrupted(..) => {
                metrics.damaged.inc();
                integrity.handle_corruption(partition, &replica, &keyspace, why).await;
            }
        }
    }
}

async fn check(integrity: &Integrity, partition: PartitionId, replica: &Replica, metrics: &Metrics) {
    if replica.group.condition().is_stopped() {
        return;
    }
    match read(integrity, replica, metrics).await {
        ReadResult::Valid => *replica.read_failure.lock() = None,
        ReadResult::Skipped => metrics.skipped.inc(),
        ReadResult::Corrupted(keyspace, why) => {
            tracing::error!(%partition, key = %replica.group.key(), why, "replica failed verification");
            metrics.damaged.inc();
            integrity.handle_corruption(partition, replica, &keyspace, why).await;
        }
    }
}

async fn read(integrity: &Integrity, replica: &Replica, metrics: &Metrics) -> ReadResult {
    for attempt in 1..=ATTEMPTS {
        if attempt > 1 {
            sleep(RETRY_INTERVAL).await;
        }
        let Ok(keyspace) = replica.group.stale() else { continue };
        if !replica.totals.is_consistent() {
            continue;
        }
        let has_pauses = attempt < ATTEMPTS;
        let bytes = metrics.bytes.clone();
        let stopped = Arc::new(AtomicBool::new(false));
        let _stop = StopOnDrop(stopped.clone());
        let read = keyspace.clone();
        let mut reading = tokio::task::spawn_blocking(move || {
            let view = read.long_view()?;
            let mut unpaused_bytes = 0;
            kv::verify(&view, |read| {
                bytes.inc_by(read as u64);
                unpaused_bytes += read;
                if has_pauses && unpaused_bytes >= CHUNK_BYTES {
                    unpaused_bytes = 0;
                    std::thread::sleep(REST);
                }
                !stopped.load(Ordering::Relaxed)
            })
        });
        let reading = loop {
            // Stop when disk space is low, because the view keeps deleted records on disk.
            if integrity.replicas.disk.is_low() {
                return ReadResult::Skipped;
            }
            if let Ok(reading) = timeout(RETRY_INTERVAL, &mut reading).await {
                break reading;
            }
        };
        if !replica.group.holds(&keyspace) {
            // A snapshot has replaced the records, and with them any corruption.
            continue;
        }
        match reading {
            Ok(Ok(Some(_))) => return ReadResult::Valid,
            Ok(Err(StateError::Malformed(malformed))) => {
                return ReadResult::Corrupted(keyspace, malformed.to_string());
            }
            Ok(Err(StateError::Storage(error @ storage::Error::Corrupt { .. }))) => {
                return ReadResult::Corrupted(keyspace, error.to_string());
            }
            Ok(Err(StateError::Storage(error))) => {
                tracing::debug!(%error, attempt, "failed to read a replica")
            }
            Ok(Err(error @ StateError::Unsupported(_))) => {
                integrity.supervisor.fail(format!("{}: {error}", replica.group.key()));
                return ReadResult::Skipped;
            }
            Ok(Ok(None)) | Err(_) => {}
        }
    }
    ReadResult::Skipped
}

impl Integrity {
    /// Starts a scrub on every node.
    pub async fn scrub(&self) -> Result<v1::ScrubResponse> {
        let _call = self.router.leaders.enter()?;
        let state = self.view.require_cluster()?;
        let call = &Call::internal(Instant::now() + REQUEST_TIMEOUT);
        let asked = state.state.members.iter().map(|(number, member)| async move {
            let failed = self.router.peers.call(self, *number, peer::Scrub {}, call).await.err();
            failed.map(|error| format!("{}: {}", member.name, error.message))
        });
        let unreachable: Vec<String> =
            futures_util::future::join_all(asked).await.into_iter().flatten().collect();
        let nodes = u32::try_from(state.state.members.len()).unwrap_or(u32::MAX);
        Ok(v1::ScrubResponse { node_count: nodes, unreachable_nodes: unreachable })
    }

    /// Handles a replica that failed verification. Quarantines the replica if the other replicas have all of its data.
    /// Otherwise the replica remains a member of its group, but serves only stale reads.
    async fn handle_corruption(
        &self,
        partition: PartitionId,
        replica: &Replica,
        keyspace: &Keyspace,
        why: String,
    ) {
        let key = replica.group.key();
        // Mark the replica as suspect before asking the others. If two replicas are corrupted, neither may rely on the
        // other.
        let is_new = match replica.group.mark_suspect(keyspace, &why).await {
            Ok(is_new) => is_new,
            Err(error) => {
                return self
                    .supervisor
                    .fail(format!("partition {partition}: failed to record the corruption: {error}"));
            }
        };
        if self.replace_suspect(partition, replica).await || !is_new {
            return;
        }
        match replica.group.is_last_copy() {
            true => {
                tracing::error!(%partition, %key, "suspect replica serves only stale reads; {SAVE_LAST_COPY}")
            }
            false => {
                tracing::error!(%partition, %key, "suspect replica not replaced yet: no other replicas are known to agree")
            }
        }
    }

    /// Quarantines a suspect replica if the other replicas have all of its data. Returns whether the replica is no
    /// longer suspect.
    pub(super) async fn replace_suspect(&self, partition: PartitionId, replica: &Replica) -> bool {
        let is_replaceable = self.replicas.disposal(replica) == Disposal::Quarantine
            && self.others_agree(partition, replica.group.key().replica).await;
        // A snapshot may have replaced the corrupted records in the meantime.
        let Records::Suspect(why) = replica.group.condition().records else { return true };
        if is_replaceable && let Err(error) = replica.group.quarantine(why.to_string()).await {
            self.supervisor.fail(format!("partition {partition}: failed to record the corruption: {error}"));
        }
        is_replaceable
    }
}
