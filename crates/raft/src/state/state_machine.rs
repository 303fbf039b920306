//! Implements openraft's state machine on top of a [`Machine`] and a keyspace in the engine.
//!
//! Invariants:
//! - An entry is applied only after it is durable in the log (invariant 2). Otherwise, a crash could leave the engine
//!   ahead of the log.
//! - The records that are changed by an apply, the log id of the last applied entry, and the membership are written in
//!   the same engine batch.
//! - Replies are sent only after that batch has been written to the engine.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock};

use futures_util::{Stream, TryStreamExt as _};
use openraft::EntryPayload;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use parking_lot::RwLock;
use rushkv_base::types::{LogId, LogKey};
use rushkv_storage::{self as storage, wal};

use rushkv_base::corruption::Corruption;
use tokio::sync::watch;

use super::keyspace::{Keyspace, KeyspaceView};
use super::machine::{AnyMachine, ApplyBatch, Machine, StateError};
use super::progress::Progress;
use super::replica_store::{CommitRecord, Store, StoreError, StoredReplica};
use super::snapshot::{Pinned, RaftSnapshot, Received, SnapshotBuilder, SnapshotData};
use crate::Metrics;
use crate::log::storage::LogStore;
use crate::requests::Requests;
use crate::types::{
    Command, Entry, RaftLogId, Reply, SnapshotMeta, StoredMembership, TypeConfig, log_id, raft_log_id,
};

/// Maximum number of entries in an engine batch. A higher limit would delay replies, because each reply has to wait for
/// its whole batch.
const BATCH_ENTRIES_MAX: usize = 1024;

/// Approximate maximum size of the commands in an engine batch.
const BATCH_BYTES_MAX: usize = 512 * 1024;

/// Once the writes of an engine batch reach this size, further entries go into the next batch. Writes can be much
/// larger than their commands: a command that changes one field of a record writes the whole record. The limit is
/// larger than any command, so it only affects batches with such writes.
const WRITTEN_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A batch that writes this much more than its commands contain waits for the other such batches of the node. Nothing else
/// limits their memory: a follower that catches up can apply touches of large values in all its partitions together.
const AMPLIFIED_BYTES_MIN: usize = 512 * 1024;

/// Batches up to this size are applied directly on the current thread, if the engine is ready. Otherwise, the thread's
/// other tasks are first moved to another thread, which slows them down. The limit covers the batch of a few hundred
/// clients with values of 1 KB.
const INLINE_BYTES_MAX: usize = 256 * 1024;

/// If a batch has read more records than this from the engine, the next one is not applied directly either. To move the tasks for each
/// read instead would start hundreds of threads: the read ends before the woken thread runs, so the next read finds no idle one.
const INLINE_MISSES_MAX: usize = 16;

/// Maximum total size of the batches that a node applies on threads of their own. Each needs a few times its size in memory.
pub(super) const APPLYING_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Such a batch counts with at least this size, which limits the threads to 32, however many partitions the node has.
const APPLYING_BYTES_MIN: usize = 256 * 1024;

/// Maximum number of records that are read ahead for a batch. More of them could leave the cache before they are needed.
const READ_AHEAD_KEYS_MAX: usize = 1024;

/// Size of the chunks in which an installed snapshot is written.
const INSTALL_BYTES: usize = 512 * 1024;

/// The keyspace that a group's reads use. It is replaced when a snapshot is installed.
#[derive(Debug, Clone)]
pub(crate) struct CurrentKeyspace(Arc<RwLock<Keyspace>>);

impl CurrentKeyspace {
    fn new(keyspace: Keyspace) -> CurrentKeyspace {
        CurrentKeyspace(Arc::new(RwLock::new(keyspace)))
    }

    pub(crate) fn get(&self) -> Keyspace {
        self.0.read().clone()
    }

    fn replace(&self, keyspace: Keyspace) {
        *self.0.write() = keyspace;
    }
}

/// Why a replica is quarantined. Unset if it is not.
pub(crate) type Damage = Arc<OnceLock<Corruption>>;

/// The error that ended openraft's state machine task, if any. It is stored here because openraft's core may report
/// only that the task has ended, but not why.
pub(crate) type Failure = Arc<OnceLock<String>>;

/// Quarantines a replica, both in memory and durably, so that only this replica stops (invariant 15).
#[derive(Debug, Clone)]
pub(crate) struct DamageMark {
    key: LogKey,
    store: Arc<Store>,
    damage: Damage,
}

impl DamageMark {
    pub(crate) fn set(&self, why: String) -> Result<(), StoreError> {
        self.store.mark_damaged(self.key, &why)?;
        self.damage.get_or_init(|| Corruption::decode(&why));
        Ok(())
    }

    /// Quarantines the replica if `error` was caused by corruption. After any other error, the process must exit.
    pub(crate) fn note(&self, error: &storage::Error) {
        if !matches!(error, storage::Error::Corrupt { .. }) {
            return;
        }
        if let Err(failed) = self.set(error.to_string()) {
            tracing::error!(key = %self.key, %error, %failed, "can't mark the replica as quarantined");
        }
    }
}

/// Maximum number of batches that each checkpoint may use to delete replay data. The limit is low because applies have to
/// wait for these batches.
const DROPS_PER_CHECKPOINT: usize = 8;

type Waiting = Vec<(Entry, Option<ApplyResponder<TypeConfig>>)>;

pub(crate) struct StateMachine {
    key: LogKey,
    store: Arc<Store>,
    machine: Box<dyn Machine>,
    /// [`Machine::is_refusal`]
    is_refusal: fn(&[u8]) -> bool,
    keyspace: Keyspace,
    current: CurrentKeyspace,
    log: LogStore,
    committed: CommitRecord,
    applied: Option<LogId>,
    progress: Progress,
    /// The last entry of the snapshot that the keyspace was created from, if there was one.
    base_snapshot: Option<LogId>,
    /// Index of the newest entry that was known to be committed at startup.
    known_committed: u64,
    /// Whether entries must be applied without gaps. Only openraft's storage suite leaves gaps.
    contiguous: bool,
    /// How many records the last batch has read from the engine.
    misses: usize,
    membership: StoredMembership,
    damage: DamageMark,
    failure: Failure,
    requests: Arc<Requests>,
    metrics: Metrics,
    lifetime: watch::Sender<()>,
}

/// Reports when the state machine has been dropped. openraft applies entries and installs snapshots in a separate task,
/// which may still be completing its work after the core has stopped.
#[derive(Debug, Clone)]
pub(crate) struct MachineLifetime(watch::Receiver<()>);

impl MachineLifetime {
    pub(crate) async fn ended(mut self) {
        // An error means that the sender was dropped.
        while self.0.changed().await.is_ok() {}
    }
}

impl StateMachine {
    pub(crate) fn open(
        key: LogKey,
        store: Arc<Store>,
        machine: AnyMachine,
        log: LogStore,
        metrics: Metrics,
    ) -> Result<StateMachine, ApplyOrStoreError> {
        let AnyMachine { mut machine, is_refusal, .. } = machine;
        let StoredReplica { keyspace, base_snapshot, applied, claimed, membership, replay, damage } =
            store.replica(key)?;
        let log_end = log.log().last().map_or(0, |last| last.index);
        let (committed, recorded) = store.commit_record(key);
        let mut known_committed = claimed.max(applied).map_or(0, |id| id.index);
        known_committed =
            known_committed.max(recorded.map_or(0, |recorded| committed_in(log.log(), recorded)));
        let found_before = damage;
        let damage = DamageMark { key, store: store.clone(), damage: Damage::default() };
        let loaded = match found_before {
            Some(why) => {
                // The last copy still serves stale reads, as far as its state can be loaded.
                if store.is_only_voter(key) {
                    drop(machine.load(&keyspace, replay));
                }
                Err(why)
            }
            None => match machine.load(&keyspace, replay) {
                Err(error) if error.is_damage() => Err(error.to_string()),
                Err(error) => return Err(error.into()),
                Ok(newest) => {
                    // Entries are applied only after they are durable in the log, so the end of the log is an upper
                    // bound.
                    known_committed = known_committed.max(newest.min(log_end));
                    Ok(())
                }
            },
        };
        if let Err(why) = loaded {
            damage.set(why)?;
        }
        let current = CurrentKeyspace::new(keyspace.clone());
        let requests = Arc::new(Requests::new(store.request_memory(), &metrics));
        Ok(StateMachine {
            key,
            store,
            machine,
            is_refusal,
            keyspace,
            current,
            log,
            committed,
            applied,
            progress: Progress::new(applied),
            base_snapshot,
            known_committed,
            contiguous: false,
            misses: 0,
            membership,
            damage,
            failure: Failure::default(),
            requests,
            metrics,
            lifetime: watch::Sender::new(()),
        })
    }

    pub(crate) fn lifetime(&self) -> MachineLifetime {
        MachineLifetime(self.lifetime.subscribe())
    }

    pub(crate) fn damage(&self) -> Damage {
        self.damage.damage.clone()
    }

    pub(crate) fn failure(&self) -> Failure {
        self.failure.clone()
    }

    pub(crate) fn progress(&self) -> Progress {
        self.progress.clone()
    }

    pub(crate) fn requests(&self) -> Arc<Requests> {
        self.requests.clone()
    }

    /// Forgets all requests and changes so far. Call this after a replay, because its replies and changes can be wrong.
    pub(crate) fn resume(&mut self) {
        let applied = self.applied.map_or(0, |applied| applied.index);
        self.requests.forget(applied);
        self.machine.resumed(applied);
    }

    /// Opens a view, and returns the index of the last entry in it.
    pub(crate) fn view(&self) -> storage::Result<(KeyspaceView, u64)> {
        let view = if self.store.engine().is_ready() {
            self.keyspace.view()
        } else {
            blocking(|| self.keyspace.view())
        };
        Ok((view?, self.applied.map_or(0, |applied| applied.index)))
    }

    /// Stores the first error, because this is the one that ends openraft's task.
    fn record_failure<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| {
            self.failure.get_or_init(|| error.to_string());
        })
    }

    /// Applies the entries of the log that `ids` names. They contain no commands: see `LogStore::entries_stream`.
    async fn apply_from_log<S>(&mut self, mut ids: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut range = None;
        let mut responders = VecDeque::new();
        while let Some((entry, responder)) = ids.try_next().await? {
            let index = entry.log_id.index;
            let first = range.map_or(index, |(first, _)| first);
            range = Some((first, index));
            responders.extend(responder.map(|responder| (index, responder)));
        }
        // Free openraft's list, which can be long after a restart.
        drop(ids);
        let Some((first, last)) = range else { return Ok(()) };
        let entries = self.log.committed_entries(first..last + 1).map_ok(|entry| {
            let responder = responders.pop_front_if(|(index, _)| *index == entry.log_id.index);
            (entry, responder.map(|(_, responder)| responder))
        });
        self.apply_all(pin!(entries)).await
    }

    pub(crate) async fn apply_all<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut waiting: Waiting = Vec::new();
        let mut bytes = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            if let EntryPayload::Normal(command) = &entry.payload {
                bytes += command.bytes.len();
            }
            waiting.push((entry, responder));
            if waiting.len() >= BATCH_ENTRIES_MAX || bytes >= BATCH_BYTES_MAX {
                self.apply_waiting(&mut waiting).await?;
                bytes = 0;
            }
        }
        self.apply_waiting(&mut waiting).await
    }

    /// Returns the last entry of the snapshot that this replica's keyspace was created from.
    pub(crate) fn base_snapshot(&self) -> Option<LogId> {
        self.base_snapshot
    }

    pub(crate) fn current_keyspace(&self) -> CurrentKeyspace {
        self.current.clone()
    }

    pub(crate) fn commit_record(&self) -> CommitRecord {
        self.committed.clone()
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.applied
    }

    pub(crate) fn known_committed(&self) -> u64 {
        self.known_committed
    }

    /// Requires that entries are applied without gaps from now on.
    pub(crate) fn expect_contiguous(&mut self) {
        self.contiguous = true;
    }

    /// Applies the entries that are known to be committed but whose effects the engine may have partly or completely
    /// lost. This does not require a leader. Afterwards, the records are consistent and can be read (invariant 3).
    pub(crate) async fn replay(&mut self) -> io::Result<()> {
        let next = self.applied.map_or(0, |applied| applied.index + 1);
        let is_new = self.log.log().last().is_none();
        if self.damage.damage.get().is_some() || is_new || next > self.known_committed {
            return Ok(());
        }
        let entries = self.log.committed_entries(next..self.known_committed + 1);
        self.apply_all(pin!(entries.map_ok(|entry| (entry, None)))).await
    }

    /// Applies the whole log. Call this only for a replica that has become the only voter of its group, because all
    /// entries in its log are then committed.
    pub(crate) async fn apply_whole_log(&mut self, last: u64) -> io::Result<()> {
        self.known_committed = self.known_committed.max(last);
        self.replay().await
    }

    /// Handles a checkpoint up to `index`. openraft calls this between two applies.
    pub(crate) fn checkpointed(&mut self, index: u64) -> io::Result<()> {
        self.machine.checkpointed(index);
        let dropped = blocking(|| self.drop_checkpointed()).map_err(|error| self.stop_error(error));
        self.record_failure(dropped)
    }

    fn drop_checkpointed(&mut self) -> Result<(), StateError> {
        for _ in 0..DROPS_PER_CHECKPOINT {
            let mut batch = ApplyBatch::new(&self.keyspace);
            self.machine.drop_checkpointed(&mut batch)?;
            let batch = batch.take_batch();
            if batch.is_empty() {
                break;
            }
            self.store.engine().apply(batch)?;
        }
        Ok(())
    }

    /// Applies entries, usually as one engine batch. Returns the reply to each entry.
    fn apply_entries(&mut self, entries: &[Entry]) -> Result<Vec<Reply>, StateError> {
        self.progress.begin(entries.last().map_or(0, |last| last.log_id.index));
        let mut replies = self.apply_batch(entries)?;
        while replies.len() < entries.len() {
            let more = self.apply_batch(&entries[replies.len()..])?;
            replies.extend(more);
        }
        self.progress.end(self.applied);
        Ok(replies)
    }

    /// Applies the first entries as one engine batch, up to [`WRITTEN_BYTES_MAX`]. Returns the reply to each of them.
    fn apply_batch(&mut self, entries: &[Entry]) -> Result<Vec<Reply>, StateError> {
        let Some(first) = entries.first() else {
            return Ok(Vec::new());
        };
        let mut last = first;
        let next = self.applied.map_or(0, |applied| applied.index + 1);
        if self.contiguous && first.log_id.index != next {
            let problem = format!("log: got entry {} instead of entry {next}", first.log_id.index);
            return Err(storage::Error::Refused(problem).into());
        }
        let _timer = self.metrics.apply_seconds.start_timer();
        let unamplified_bytes = entries.iter().map(payload_bytes).sum::<usize>() + AMPLIFIED_BYTES_MIN;
        let mut batch = ApplyBatch::new(&self.keyspace)
            .taking_turns_above(unamplified_bytes, &self.store.amplified_batches);
        let mut replies = Vec::with_capacity(entries.len());
        let mut membership = None;
        for entry in entries {
            if batch.written_bytes() >= WRITTEN_BYTES_MAX {
                break;
            }
            last = entry;
            replies.push(match &entry.payload {
                EntryPayload::Blank => {
                    self.machine.elected(entry.log_id.index);
                    Reply::default()
                }
                EntryPayload::Normal(Command { stamp, bytes, .. }) => {
                    batch.set_time(*stamp);
                    Reply(self.machine.apply(entry.log_id.index, bytes.clone(), &mut batch)?)
                }
                EntryPayload::Membership(new) => {
                    membership = Some(StoredMembership::new(Some(entry.log_id), new.clone()));
                    Reply::default()
                }
            });
        }
        self.machine.finish(&mut batch)?;
        let mut writes = batch.take_batch();
        let applied = log_id(&last.log_id);
        assert!(self.applied < Some(applied), "{}: can't apply {applied} after {:?}", self.key, self.applied);
        Store::record_applied(&mut writes, self.key, applied);
        if let Some(membership) = &membership {
            Store::record_membership(&mut writes, self.key, membership);
        }
        self.store.engine().apply(writes)?;
        self.misses = batch.misses();
        drop(batch);
        self.applied = Some(applied);
        if let Some(membership) = membership {
            self.membership = membership;
        }
        self.store.progressed(self.key, self.keyspace.id(), self.applied, self.membership.clone());
        self.machine.published(applied.index);
        let requests =
            entries.iter().zip(&replies).filter_map(|(Entry { log_id: id, payload }, Reply(reply))| {
                let EntryPayload::Normal(Command { request: Some(request), bytes, .. }) = payload else {
                    return None;
                };
                let had_effect = !(self.is_refusal)(reply);
                had_effect.then_some((id.index, *request, self.machine.checksum(bytes), reply))
            });
        self.requests.remember(applied.index, requests);
        Ok(replies)
    }

    /// Converts an error from the state machine into an error that makes openraft stop this replica. If the cause is
    /// corruption, also quarantines the replica durably, so that only this replica is affected. After any other error,
    /// the process must exit.
    fn stop_error(&self, error: StateError) -> io::Error {
        if error.is_damage()
            && let Err(error) = self.damage.set(error.to_string())
        {
            return io::Error::other(error);
        }
        io::Error::other(error)
    }

    async fn apply_waiting(&mut self, waiting: &mut Waiting) -> io::Result<()> {
        let Some((last, _)) = waiting.last() else {
            return Ok(());
        };
        let last = log_id(&last.log_id);
        self.committed.advance(last);
        if !self.store.engine().reads_are_fast() {
            let commands = waiting.iter().filter_map(|(entry, _)| match &entry.payload {
                EntryPayload::Normal(command) => Some(&command.bytes),
                EntryPayload::Blank | EntryPayload::Membership(_) => None,
            });
            let keys = commands.flat_map(|command| self.machine.keys_to_read(command));
            let keys = keys.take(READ_AHEAD_KEYS_MAX).collect();
            self.keyspace.read_ahead(keys, &self.store.readers).await;
        }
        self.log.durability().wait_durable(last.index).await?;
        let (entries, responders): (Vec<Entry>, Vec<_>) = std::mem::take(waiting).into_iter().unzip();
        let bytes = entries.iter().map(payload_bytes).sum::<usize>();
        let is_short = bytes <= INLINE_BYTES_MAX && self.misses <= INLINE_MISSES_MAX;
        let applied = if is_short && self.store.engine().is_ready() {
            self.apply_entries(&entries)
        } else {
            let store = self.store.clone();
            let turn =
                store.applying.acquire_many(bytes.clamp(APPLYING_BYTES_MIN, APPLYING_BYTES_MAX) as u32);
            let _turn = turn.await.map_err(io::Error::other)?;
            blocking(|| self.apply_entries(&entries))
        };
        let replies = applied.map_err(|error| self.stop_error(error))?;
        for (responder, reply) in responders.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied.map(raft_log_id), last_membership: self.membership.clone() }
    }

    /// Returns a snapshot of the current metadata and the records in `view`, which can be read while later entries are
    /// applied.
    fn snapshot(&self, view: KeyspaceView) -> RaftSnapshot {
        let snapshot = SnapshotData::Pinned(Pinned::new(view, self.damage.clone()));
        RaftSnapshot { meta: self.snapshot_meta(), snapshot }
    }

    /// Returns a keyspace that contains the snapshot's records.
    fn filled(&self, snapshot: SnapshotData) -> Result<Keyspace, ApplyOrStoreError> {
        let mut pinned = match snapshot {
            SnapshotData::Received(received) => return Ok(received.take()),
            SnapshotData::Pinned(pinned) => pinned,
        };
        let received = Received::new(self.store.clone());
        loop {
            let records = pinned.read(INSTALL_BYTES)?;
            let is_last = records.is_empty();
            received.write(records, is_last)?;
            if is_last {
                return Ok(received.take());
            }
        }
    }

    /// Writes a snapshot durably to a separate keyspace, and then makes that keyspace the current one.
    fn install(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), ApplyOrStoreError> {
        let keyspace = self.filled(snapshot)?;
        self.store.engine().checkpoint()?;
        let applied = meta.last_log_id.as_ref().map(log_id);
        self.store.activate(self.key, &self.keyspace, &keyspace, applied, &meta.last_membership)?;
        self.machine.load(&keyspace, false)?;
        self.known_committed = applied.map_or(0, |id| id.index);
        self.applied = applied;
        self.base_snapshot = applied;
        self.membership = meta.last_membership.clone();
        self.metrics.snapshots_installed.inc();
        self.current.replace(keyspace.clone());
        self.keyspace = keyspace;
        self.resume();
        self.progress.end(applied);
        tracing::info!(key = %self.key, applied = ?applied, "snapshot installed");
        Ok(())
    }
}

/// Returns the index of the last entry in `log` that is certain to be committed, given that the entry `known` is
/// committed. `known` may be missing from the log, because a power failure can remove the end of the log. In that case,
/// the last entry is committed if it has the same term as `known`, because a leader appends only entries of its own
/// term. Returns 0 if this can't be determined.
fn committed_in(log: &wal::Log, known: LogId) -> u64 {
    let last = log.last().map_or(0, |last| last.index.min(known.index));
    log.id_at(last).filter(|id| id.term == known.term).map_or(0, |id| id.index)
}

fn payload_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => command.bytes.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Runs a function that may block on the disk. In the meantime, the other tasks of the current thread continue on
/// another thread.
pub(crate) fn blocking<T>(work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Why a replica's state could not be opened or replaced.
#[derive(Debug, thiserror::Error)]
pub enum ApplyOrStoreError {
    #[error(transparent)]
    Apply(#[from] StateError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Storage(#[from] rushkv_storage::Error),
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, StoredMembership)> {
        Ok((self.applied.map(raft_log_id), self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let applied = self.apply_from_log(entries).await;
        self.record_failure(applied)
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<SnapshotBuilder> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // After a checkpoint, openraft only needs the metadata, and closes the view immediately. Before a transfer, it
        // calls `get_current_snapshot`.
        match self.keyspace.view() {
            Ok(view) => SnapshotBuilder::new(self.snapshot(view)),
            Err(error) => {
                tracing::error!(group = %self.key.group, %error, "can't create a view for a snapshot");
                SnapshotBuilder::default()
            }
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        // All earlier writes to this log must be durable before the engine contains later entries (invariant 2). After
        // the installation, openraft purges the log up to the snapshot.
        let settled = self.log.durability().wait_for_writes().await;
        self.record_failure(settled)?;
        let installed = blocking(|| self.install(meta, snapshot)).map_err(io::Error::other);
        self.record_failure(installed)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        if self.applied.is_none() {
            return Ok(None);
        }
        // Opening a view can block, because fjall locks its list of tables while it writes the list to disk.
        let view = blocking(|| self.keyspace.long_view()).map_err(io::Error::other);
        Ok(Some(self.snapshot(self.record_failure(view)?)))
    }
}

impl std::fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateMachine")
            .field("key", &self.key)
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rushkv_base::types::{GroupId, ReplicaId};
    use rushkv_storage::Kind;

    use super::*;
    use crate::tests::storage_suite::{BULK, Journal, OpenDisk, open};

    /// Returns an empty state machine that stores its records in memory.
    fn state_machine(dir: &Path) -> StateMachine {
        let OpenDisk { wal, store } = open(dir, Kind::Memory, true);
        let log = wal.log(LogKey { group: GroupId(1), replica: ReplicaId(1) });
        let metrics = Metrics::register(&prometheus::Registry::new()).unwrap();
        let machine = AnyMachine::new(Journal::default());
        StateMachine::open(log.key(), store, machine, LogStore::new(log), metrics).unwrap()
    }

    /// Short commands can write large records. If all of them were in one batch, the process could run out of memory.
    #[tokio::test]
    async fn an_engine_batch_gets_no_further_entries_once_its_writes_are_large() {
        const ENTRY_BYTES: usize = 1024 * 1024;
        let dir = tempfile::tempdir().unwrap();
        let mut machine = state_machine(dir.path());
        let entry = |index| {
            let bytes = [BULK, &vec![0; ENTRY_BYTES]].concat().into();
            let command = Command { stamp: None, request: None, bytes };
            let log_id = raft_log_id(LogId { term: 1, index });
            Entry { log_id, payload: EntryPayload::Normal(command) }
        };
        let entries: Vec<Entry> = (1..=10).map(entry).collect();
        let first = machine.apply_batch(&entries).unwrap().len();
        assert_eq!(first, WRITTEN_BYTES_MAX / ENTRY_BYTES);
        assert_eq!(machine.applied().map(|applied| applied.index), Some(first as u64));
        assert_eq!(machine.apply_entries(&entries[first..]).unwrap().len(), entries.len() - first);
        assert_eq!(machine.applied().map(|applied| applied.index), Some(10));
    }
}
