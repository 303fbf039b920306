//! Receives snapshots. Records are written to a new keyspace as they arrive, and the keyspace is installed at the end. Each
//! group receives only one snapshot at a time. If a newer one starts, the transfer of the previous one is aborted.

use std::sync::Arc;
use std::time::Duration;

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::storage::Snapshot;
use rushkv_base::types::{LogKey, ReplicaId};
use rushkv_base::{crash_point, runtime};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::message::{SnapshotAnswer, SnapshotRequest};
use crate::Metrics;
use crate::state::keyspace::Keyspace;
use crate::state::machine::StateError;
use crate::state::replica_store::Store;
use crate::state::snapshot::{Received, SnapshotData};
use crate::state::state_machine::{Failure, StateMachine};
use crate::types::{SnapshotMeta, TypeConfig, Vote};

/// Maximum number of messages in the queue. A sender never has this many messages in flight.
pub(crate) const QUEUE_MAX: usize = 16;

/// A transfer is aborted if no message arrives for this long. This is longer than a sender waits for any response in
/// the middle of a transfer.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// A message from a snapshot transfer, on its way to the group's [`Receiver`].
pub(crate) struct Part {
    pub from: ReplicaId,
    pub request: SnapshotRequest,
    pub answer: oneshot::Sender<Result<SnapshotAnswer, String>>,
}

struct Transfer {
    from: ReplicaId,
    session: u64,
    vote: Vote,
    meta: SnapshotMeta,
    received: Arc<Received>,
    /// The next expected sequence number.
    next: u64,
}

/// Receives snapshots for one group until its queue is closed.
pub(crate) struct Receiver {
    pub key: LogKey,
    pub raft: Raft<TypeConfig, StateMachine>,
    pub store: Arc<Store>,
    /// Verifies the records of a snapshot: see [`Machine::verify`](crate::Machine::verify).
    pub verify: fn(&Keyspace) -> Result<(), StateError>,
    pub failure: Failure,
    pub metrics: Metrics,
}

impl Receiver {
    pub async fn run(self, mut queue: mpsc::Receiver<Part>) {
        let mut transfer: Option<Transfer> = None;
        loop {
            let part = match &transfer {
                Some(_) => timeout(IDLE_MAX, queue.recv()).await,
                None => Ok(queue.recv().await),
            };
            match part {
                Ok(Some(part)) => {
                    let answer = self.take(&mut transfer, part.from, part.request).await;
                    // Ignore a failed send: the sender of the snapshot may have stopped waiting.
                    let _ = part.answer.send(answer);
                }
                Ok(None) => return,
                Err(_) => self.abandon(&mut transfer, "no message from the sender"),
            }
        }
    }

    fn abandon(&self, transfer: &mut Option<Transfer>, why: &str) {
        if let Some(transfer) = transfer.take() {
            self.metrics.snapshots_abandoned.inc();
            let (from, chunks) = (transfer.from, transfer.next);
            tracing::info!(key = %self.key, %from, chunks, why, "incoming snapshot aborted");
        }
    }

    async fn take(
        &self,
        transfer: &mut Option<Transfer>,
        from: ReplicaId,
        request: SnapshotRequest,
    ) -> Result<SnapshotAnswer, String> {
        let session = match request {
            SnapshotRequest::Begin { session, vote, meta } => {
                let mine = self.raft.server_metrics().borrow_watched().vote;
                // This is not the same as `!(vote < mine)`, because votes for two different candidates in the same term
                // can't be compared.
                let follows = vote >= mine;
                if !follows {
                    return Ok(SnapshotAnswer::Ended(mine));
                }
                self.abandon(transfer, "a newer snapshot has started");
                // The leader starts again whenever its majority has been silent for a moment, which the installation
                // itself can cause. Spare it a second transfer.
                if vote == mine && self.has_applied(&meta) {
                    return Ok(SnapshotAnswer::Ended(vote));
                }
                let received = Arc::new(Received::new(self.store.clone()));
                *transfer = Some(Transfer { from, session, vote, meta, received, next: 0 });
                return Ok(SnapshotAnswer::Accepted);
            }
            SnapshotRequest::Records { session, .. } | SnapshotRequest::End { session, .. } => session,
        };
        let Some(current) = transfer.as_mut().filter(|t| t.from == from && t.session == session) else {
            return Err("there is no such snapshot transfer".to_string());
        };
        match request {
            SnapshotRequest::Begin { .. } => unreachable!("`Begin` is handled above"),
            SnapshotRequest::Records { sequence, records, .. } => {
                if sequence != current.next {
                    let next = current.next;
                    self.abandon(transfer, "a chunk is missing");
                    return Err(format!("received chunk {sequence}; expected chunk {next}"));
                }
                let count = records.len() as u64;
                let bytes: usize = records.iter().map(|(key, value)| key.len() + value.len()).sum();
                let received = current.received.clone();
                let written = runtime::spawn_blocking(move || received.write(records, false)).await;
                match written {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        self.abandon(transfer, "a chunk could not be written");
                        return Err(error.to_string());
                    }
                    Err(error) => return Err(error.to_string()),
                }
                current.next += 1;
                self.metrics.snapshot_records_received.inc_by(count);
                self.metrics.snapshot_bytes_received.inc_by(bytes as u64);
                crash_point::reached("snapshot.chunk-written");
                Ok(SnapshotAnswer::Accepted)
            }
            SnapshotRequest::End { messages, .. } => {
                if messages != current.next {
                    self.abandon(transfer, "the last chunks are missing");
                    return Err(format!("the snapshot has {messages} chunks, and some of them are missing"));
                }
                match transfer.take() {
                    Some(whole) => self.install(whole).await,
                    None => Err("there is no such snapshot transfer".to_string()),
                }
            }
        }
    }

    /// Returns whether this replica has applied, and so has durably stored, all entries that a snapshot covers.
    fn has_applied(&self, meta: &SnapshotMeta) -> bool {
        let applied = self.raft.metrics().borrow_watched().last_applied;
        applied
            .zip(meta.last_log_id)
            .is_some_and(|(applied, last)| last <= applied && last.index <= applied.index)
    }

    async fn install(&self, transfer: Transfer) -> Result<SnapshotAnswer, String> {
        let Transfer { vote, meta, received, from, .. } = transfer;
        if let Some(keyspace) = received.keyspace() {
            let (verify, received) = (self.verify, received.clone());
            let verified = runtime::spawn_blocking(move || {
                received.write(Vec::new(), true)?;
                verify(&keyspace)
            })
            .await;
            if let Err(error) = verified.map_err(|error| error.to_string())? {
                self.metrics.snapshots_abandoned.inc();
                match &error {
                    StateError::Unsupported(_) => self.stop(error.to_string()).await,
                    _ if error.is_damage() => tracing::error!(
                        key = %self.key,
                        %from,
                        %error,
                        "snapshot rejected: the sender's replica is corrupted"
                    ),
                    _ => tracing::warn!(key = %self.key, %from, %error, "snapshot rejected"),
                }
                return Err(format!("the snapshot failed verification: {error}"));
            }
        }
        let received = Arc::into_inner(received).ok_or("a chunk is still being written")?;
        let committed = self.raft.with_raft_state(|state| state.local_committed().copied()).await;
        if let (Some(last), Some(committed)) =
            (meta.last_log_id, committed.map_err(|error| error.to_string())?)
            && last.cmp(&committed) != last.index.cmp(&committed.index)
        {
            // openraft would panic, or apply entries that are not committed (invariant 25).
            self.metrics.snapshots_abandoned.inc();
            return Err(format!("a snapshot up to {last} contradicts the committed entry {committed}"));
        }
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Received(received) };
        match self.raft.install_full_snapshot(vote, snapshot).await {
            Ok(answer) => Ok(SnapshotAnswer::Ended(answer.vote)),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Stops the group when a snapshot comes from a newer version, so that the process exits, just as it does on an
    /// unknown command. This replica can't catch up until it is upgraded.
    async fn stop(&self, why: String) {
        self.failure.get_or_init(|| why);
        // Ignore the result: the core may have stopped already.
        let _ = self.raft.shutdown().await;
    }
}
