//! Sends snapshots. The records are read from a pinned view and sent in chunks, with a few chunks in flight at a time.
//!
//! [`Outgoing`] records which snapshots are being sent, so that the log entries after them are kept for the receivers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::StorageError;
use openraft::errors::{ErrorSource as _, StreamingError, Unreachable};
use openraft::impls::BoxedErrorSource;
use openraft::network::RPCTypes;
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use rushkv_base::runtime;
use rushkv_base::types::ReplicaId;
use rushkv_storage::{self as storage, Pair};
use tokio::time::{Instant, timeout};

use super::carrier::{CarrierError, Class};
use super::client::{CallError, Peer, unreachable};
use super::message::{SnapshotAnswer, SnapshotRequest, decode_snapshot_answer, encode_snapshot};
use crate::state::snapshot::{Pinned, RaftSnapshot, SnapshotData};
use crate::types::{TypeConfig, Vote};

/// Approximate size of a chunk. It is large enough that the fixed cost of a message is negligible, and small enough
/// that both sides can hold a few chunks in memory.
const CHUNK_BYTES: usize = 512 * 1024;

/// Maximum number of chunks in flight. The sender can read one chunk while the network carries a second and the
/// receiver writes a third. The fourth provides slack.
const IN_FLIGHT_MAX: usize = 4;

/// Timeout for one chunk. The receiver writes the chunk to its engine, which may have to wait for a stalled disk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Base timeout for the receiver to verify the snapshot, make it durable and install it. It is longer than the longest
/// disk stall that a node tolerates (two minutes).
const INSTALL_TIMEOUT: Duration = Duration::from_secs(150);
/// For large snapshots, the timeout is extended, assuming that the receiver processes at least this many bytes per
/// second. Even a slow disk is ten times as fast. The timeout is generous because a snapshot that times out has to be
/// sent again from the start.
const INSTALL_BYTES_PER_SECOND: u64 = 4 * 1024 * 1024;
/// Maximum timeout, including the extension for large snapshots. The transport closes a connection after an hour
/// without a response.
const INSTALL_TIMEOUT_MAX: Duration = Duration::from_secs(3500);

/// Minimum time to keep the log entries that follow a snapshot after it has been sent, so that the receiver can catch
/// up. After a slower transfer, they are kept for as long as the transfer took.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a snapshot has to be sent again to a replica that has already installed one.
const OUTDATED: &str = "the last copy took so long that the log with later writes was deleted; raise the setting \
                        memory to keep more of it, or wait until clients write less";

type Error = StreamingError<TypeConfig>;

/// The snapshots that a group is sending or has recently sent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outgoing(Arc<State>);

#[derive(Debug, Default)]
struct State {
    sessions: AtomicU64,
    sent: Mutex<BTreeMap<ReplicaId, Sent>>,
}

#[derive(Debug, Clone)]
struct Sent {
    /// Index of the last entry in the snapshot.
    index: u64,
    /// The time until which log entries are kept for the receiver. `None` while the snapshot is being sent.
    until: Option<Instant>,
    started: Instant,
    /// Size of the keys and values that have been sent.
    bytes: u64,
    /// Why the last attempt to send a snapshot to this replica failed.
    error: Option<String>,
    is_installed: bool,
}

/// The progress of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    /// Size of the keys and values that have been sent. 0 after a failed attempt.
    pub bytes: u64,
    pub elapsed: Duration,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// Marks a snapshot as being sent until the guard is dropped.
struct SendGuard {
    state: Arc<State>,
    to: ReplicaId,
}

impl Outgoing {
    fn begin(&self, to: ReplicaId, index: u64) -> SendGuard {
        let mut sent = self.0.sent.lock();
        let error = sent.remove(&to).and_then(|earlier| match earlier.is_installed {
            true => Some(OUTDATED.to_string()),
            false => earlier.error,
        });
        let started = Instant::now();
        sent.insert(to, Sent { index, until: None, started, bytes: 0, error, is_installed: false });
        SendGuard { state: self.0.clone(), to }
    }

    /// Returns the progress of the snapshot that `to` is receiving, or the error if the last attempt has failed.
    pub(crate) fn transfer(&self, to: ReplicaId) -> Option<Transfer> {
        let sent = self.0.sent.lock();
        let Sent { until, started, bytes, error, .. } = sent.get(&to)?;
        let is_sending = until.is_none();
        let bytes = if is_sending { *bytes } else { 0 };
        let transfer = Transfer { bytes, elapsed: started.elapsed(), error: error.clone() };
        Some(transfer).filter(|transfer| is_sending || transfer.error.is_some())
    }

    /// Returns the index of the last entry in the snapshot that `to` is receiving or has recently received.
    pub(crate) fn index(&self, to: ReplicaId) -> Option<u64> {
        let now = Instant::now();
        let mut sent = self.0.sent.lock();
        sent.retain(|_, sent| sent.until.is_none_or(|until| now < until));
        sent.get(&to).map(|sent| sent.index)
    }
}

impl SendGuard {
    /// Counts data that has been sent.
    fn add(&self, bytes: u64) {
        if let Some(sent) = self.state.sent.lock().get_mut(&self.to) {
            sent.bytes += bytes;
        }
    }

    /// Records the result: whether the receiver has installed the snapshot, or why the attempt failed.
    fn finish(&self, result: Result<bool, String>) {
        if let Some(sent) = self.state.sent.lock().get_mut(&self.to) {
            sent.is_installed = result == Ok(true);
            sent.error = result.err();
        }
    }
}

impl Drop for SendGuard {
    fn drop(&mut self) {
        if let Some(sent) = self.state.sent.lock().get_mut(&self.to) {
            sent.until = Some(Instant::now() + sent.started.elapsed().max(CATCH_UP_TIMEOUT));
        }
    }
}

/// Sends a snapshot, and waits until the receiver has installed it, or has rejected it because of a newer vote.
/// Dropping the future aborts the transfer. The receiver notices this when the next transfer starts, or after a
/// timeout.
pub(crate) async fn send(
    peer: &Peer,
    vote: Vote,
    snapshot: RaftSnapshot,
) -> Result<SnapshotResponse<TypeConfig>, Error> {
    let pinned = match snapshot.snapshot {
        SnapshotData::Pinned(pinned) => pinned,
        SnapshotData::Received(_) => {
            // openraft retries with a new snapshot after its backoff delay.
            return Err(
                Unreachable::from_string("a received snapshot can't be sent to another replica").into()
            );
        }
    };
    let index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
    let guard = peer.outgoing.begin(peer.route.to, index);
    let session = peer.outgoing.0.sessions.fetch_add(1, Ordering::Relaxed);
    let mut chunks = ChunkSender { peer, guard: &guard, session, in_flight: VecDeque::new() };
    let result = chunks.send_all(vote, snapshot.meta, pinned).await;
    guard.finish(result.as_ref().map(|sent| *sent == vote).map_err(Error::to_string));
    let sent = result?;
    if sent == vote {
        peer.metrics.snapshots_sent.inc();
    }
    Ok(SnapshotResponse::new(sent))
}

struct ChunkSender<'a> {
    peer: &'a Peer,
    guard: &'a SendGuard,
    session: u64,
    in_flight: VecDeque<BoxFuture<'static, Result<Bytes, CarrierError>>>,
}

impl ChunkSender<'_> {
    /// Sends all parts of a snapshot. Returns the receiver's vote.
    async fn send_all(
        &mut self,
        vote: Vote,
        meta: crate::types::SnapshotMeta,
        mut pinned: Pinned,
    ) -> Result<Vote, Error> {
        let session = self.session;
        if let Some(higher) = self.ask(&SnapshotRequest::Begin { session, vote, meta }, CHUNK_TIMEOUT).await?
        {
            return Ok(higher);
        }
        let metrics = &self.peer.metrics;
        let mut sequence = 0;
        let mut all_bytes = 0;
        loop {
            let (rest, records) = read(pinned).await.map_err(read_error)?;
            pinned = rest;
            if records.is_empty() {
                break;
            }
            while self.in_flight.len() >= IN_FLIGHT_MAX {
                if let Some(higher) = self.answered(CHUNK_TIMEOUT).await? {
                    return Ok(higher);
                }
            }
            if let Some(room) = self.peer.carrier.wait_for_room(self.peer.route, Class::Snapshot)
                && timeout(CHUNK_TIMEOUT, room).await.is_err()
            {
                return Err(self.peer.timeout(RPCTypes::InstallSnapshot, CHUNK_TIMEOUT).into());
            }
            metrics.snapshot_records_sent.inc_by(records.len() as u64);
            let bytes: usize = records.iter().map(|(key, value)| key.len() + value.len()).sum();
            metrics.snapshot_bytes_sent.inc_by(bytes as u64);
            all_bytes += bytes as u64;
            self.guard.add(bytes as u64);
            self.send(&SnapshotRequest::Records { session, sequence, records });
            sequence += 1;
        }
        while !self.in_flight.is_empty() {
            if let Some(higher) = self.answered(CHUNK_TIMEOUT).await? {
                return Ok(higher);
            }
        }
        drop(pinned);
        let end = SnapshotRequest::End { session, messages: sequence };
        match self.ask(&end, install_timeout(all_bytes)).await? {
            Some(vote) => Ok(vote),
            None => {
                Err(Unreachable::from_string("the receiver did not report the result of the snapshot").into())
            }
        }
    }

    fn send(&mut self, request: &SnapshotRequest) {
        let message = encode_snapshot(request);
        self.in_flight.push_back(self.peer.carrier.send(self.peer.route, Class::Snapshot, message));
    }

    async fn ask(&mut self, request: &SnapshotRequest, within: Duration) -> Result<Option<Vote>, Error> {
        self.send(request);
        self.answered(within).await
    }

    /// Waits for the response to the oldest message in flight. Returns the receiver's vote if the transfer has ended.
    async fn answered(&mut self, within: Duration) -> Result<Option<Vote>, Error> {
        let Some(oldest) = self.in_flight.pop_front() else {
            return Ok(None);
        };
        let answer = match timeout(within, oldest).await {
            Ok(Ok(answer)) => decode_snapshot_answer(answer).map_err(CallError::from),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => return Err(self.peer.timeout(RPCTypes::InstallSnapshot, within).into()),
        };
        match answer {
            Ok(SnapshotAnswer::Accepted) => Ok(None),
            Ok(SnapshotAnswer::Ended(vote)) => Ok(Some(vote)),
            Err(error) => Err(unreachable(&error).into()),
        }
    }
}

fn install_timeout(bytes: u64) -> Duration {
    let more = Duration::from_secs(bytes / INSTALL_BYTES_PER_SECOND);
    (INSTALL_TIMEOUT + more).min(INSTALL_TIMEOUT_MAX)
}

async fn read(mut pinned: Pinned) -> storage::Result<(Pinned, Vec<Pair>)> {
    let reading = runtime::spawn_blocking(move || {
        let records = pinned.read(CHUNK_BYTES)?;
        Ok((pinned, records))
    });
    // The task is cancelled only when the runtime shuts down.
    reading.await.unwrap_or_else(|error| Err(storage::Error::Refused(error.to_string())))
}

/// Converts a read error. If the view has expired, openraft retries with a new snapshot. Most other errors stop this
/// group.
fn read_error(error: storage::Error) -> Error {
    match error {
        storage::Error::ViewExpired { .. } | storage::Error::Refused(_) => {
            Unreachable::from_string(error).into()
        }
        error => StorageError::read_snapshot(None, BoxedErrorSource::from_error(&error)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_last_error_is_known_until_an_attempt_succeeds() {
        let (outgoing, to) = (Outgoing::default(), ReplicaId(7));
        assert_eq!(outgoing.transfer(to), None);
        let guard = outgoing.begin(to, 3);
        guard.add(512);
        tokio::time::advance(Duration::from_secs(2)).await;
        let sending = Transfer { bytes: 512, elapsed: Duration::from_secs(2), error: None };
        assert_eq!(outgoing.transfer(to), Some(sending));
        let error = Some("the disk is full".to_string());
        guard.finish(Err("the disk is full".into()));
        drop(guard);
        assert_eq!(outgoing.transfer(to).map(|it| (it.bytes, it.error)), Some((0, error.clone())));
        let guard = outgoing.begin(to, 4);
        assert_eq!(outgoing.transfer(to).and_then(|it| it.error), error);
        tokio::time::advance(Duration::from_secs(300)).await;
        guard.finish(Ok(true));
        drop(guard);
        assert_eq!(outgoing.transfer(to), None);
        tokio::time::advance(Duration::from_secs(299)).await;
        assert_eq!(outgoing.index(to), Some(4), "the log entries after the snapshot are still kept");
        let _again = outgoing.begin(to, 5);
        assert_eq!(outgoing.transfer(to).and_then(|it| it.error).as_deref(), Some(OUTDATED));
    }
}
