//! The storage that all groups on a node share: the engine, which is divided into keyspaces, and the checkpoint file.
//!
//! The engine contains these keys (`docs/internals/formats/engine.md`):
//! - `s` group replica: the replica's keyspace, and the state with which the keyspace was created
//! - `a` group replica: the log id of the last applied entry
//! - `m` group replica: the last applied membership
//! - `x` group replica: why the replica is quarantined
//! - `q` group replica: why the replica is suspect
//! - `t` group replica: the replica was destroyed
//! - `u` keyspace: the keyspace is unused and may be corrupted
//! - `d` keyspace key: a record of the replica that owns the keyspace
//!
//! When entries are applied, their records and the `a` key are written in the same batch.
//!
//! A checkpoint makes the engine's contents durable. It then writes a file next to the engine, which records how far
//! each replica had applied its log. The log is purged only up to that point (invariant 6). Some engines do not recover
//! a prefix of their writes. With such an engine, the log is applied again from that point after an unclean stop
//! (invariant 3).

mod committed_file;
mod layout;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

pub(crate) use committed_file::CommitRecord;
use committed_file::CommittedFile;
use layout::{
    APPLIED, DAMAGE, DESTROYED, MEMBERSHIP, STATE, SUSPECT, applied_key, decode_applied, decode_checkpoint,
    decode_initial_state, decode_replica_key, encode_checkpoint, encode_initial_state, replica_key,
    state_key,
};
pub(super) use layout::{damage_key, membership_key};

use rushkv_base::codec::Malformed;
use rushkv_base::types::{LogId, LogKey};
use rushkv_base::{disk, runtime};
use rushkv_storage::wal;
use rushkv_storage::{self as storage, Batch, Engine};
use tokio::sync::Semaphore;

use super::gc;
use super::keyspace::{Keyspace, KeyspaceId, prefix};
use super::readers::Readers;
use super::state_machine::APPLYING_BYTES_MAX;
use crate::Doubts;
use crate::codec::{decode_stored_membership, encode_stored_membership, put_log_id};
use crate::requests::RequestMemory;
use crate::types::StoredMembership;

/// Default memory for remembered requests: see [`Store::limit_requests`].
const REQUEST_BYTES: usize = 8 * 1024 * 1024;

/// Why the store could not be opened, or why an operation on it failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Storage(#[from] storage::Error),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Log(#[from] wal::Failed),
    #[error("{path}: {source}", path = path.display())]
    File { path: PathBuf, source: std::io::Error },
}

/// A replica's keyspace, and the last entry and membership that were applied to it.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    pub keyspace: KeyspaceId,
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
}

/// The stored state of a replica.
#[derive(Debug)]
pub(crate) struct StoredReplica {
    pub keyspace: Keyspace,
    /// The last entry of the snapshot that the keyspace was created from, if there was one.
    pub base_snapshot: Option<LogId>,
    pub applied: Option<LogId>,
    /// The newest entry whose effects the engine may contain. During a replay, this can be later than `applied`.
    pub claimed: Option<LogId>,
    pub membership: StoredMembership,
    /// Whether the log will be applied again, to a state that may already contain the effects of later entries.
    pub replay: bool,
    /// Why the replica is quarantined, or `None` if it is not.
    pub damage: Option<String>,
}

/// The storage that all groups on a node share.
#[derive(Debug)]
pub struct Store {
    engine: Arc<dyn Engine>,
    files: Arc<dyn disk::Files>,
    checkpoint_path: PathBuf,
    clean: bool,
    /// Whether the engine may have lost the effects of some entries but kept those of later ones.
    replay: bool,
    committed_file: Arc<CommittedFile>,
    /// The progress of each replica at the last checkpoint before the node started. Contains only replicas that still
    /// exist.
    at_start: BTreeMap<LogKey, Progress>,
    inner: Mutex<Inner>,
    /// A lock that is held while a checkpoint is taken.
    checkpointing: Mutex<()>,
    /// A lock that is held while a replica's keyspace is replaced, removed or marked as suspect.
    replacing: Mutex<()>,
    /// A lock that is held while a replica applies a batch that is much larger than its commands.
    pub(super) amplified_batches: Mutex<()>,
    /// The bytes that further batches may have while they are applied on threads of their own.
    pub(super) applying: Semaphore,
    request_memory: Arc<RequestMemory>,
    doubts: Arc<Doubts>,
    /// For reading ahead. Gets have other threads, so that they can't delay an apply.
    pub(super) readers: Readers,
}

#[derive(Debug)]
struct Inner {
    next_keyspace: u32,
    /// The progress of the replicas that have been opened since the node started.
    progress: BTreeMap<LogKey, Progress>,
    /// The replicas that exist, but have not been opened since the node started.
    unopened: BTreeSet<LogKey>,
    /// Keyspaces that are no longer used. They are deleted once their last reader is done.
    retired: Vec<Keyspace>,
}

/// A replica's keyspace, and the state with which the keyspace was created.
pub(super) struct InitialState {
    pub keyspace: KeyspaceId,
    applied: Option<LogId>,
    pub membership: StoredMembership,
}

impl Store {
    /// Checks the checkpoint file in `dir`, and changes nothing. Only an engine that needs a replay uses that file.
    pub fn check_checkpoint_file(dir: &Path) -> Result<(), StoreError> {
        read_checkpoint(&disk::Disk, &dir.join("checkpoint")).map(drop)
    }

    /// Opens the store on `engine`, with its checkpoint file in `dir`. Set `clean` if the engine was closed properly
    /// the last time. Deletes keyspaces that do not belong to any replica.
    pub fn open(engine: Arc<dyn Engine>, dir: &Path, clean: bool) -> Result<Store, StoreError> {
        Store::open_on(Arc::new(disk::Disk), engine, dir, clean)
    }

    /// Like [`Store::open`], but accesses the files next to the engine through `files`.
    pub fn open_on(
        files: Arc<dyn disk::Files>,
        engine: Arc<dyn Engine>,
        dir: &Path,
        clean: bool,
    ) -> Result<Store, StoreError> {
        let checkpoint_path = dir.join("checkpoint");
        let replay = !clean && !engine.recovers_prefix();
        forget_destroyed(engine.as_ref())?;
        // An engine that never needs a replay must not be refused because of this file.
        let mut at_start = match engine.recovers_prefix() {
            true => BTreeMap::new(),
            false => read_checkpoint(files.as_ref(), &checkpoint_path)?,
        };
        let owned = initial_states(engine.as_ref())?;
        at_start.retain(|key, progress| {
            owned.get(key).is_some_and(|initial| initial.keyspace == progress.keyspace)
        });
        let used: BTreeSet<KeyspaceId> = owned.values().map(|initial| initial.keyspace).collect();
        let next_keyspace = gc::sweep(engine.as_ref(), &used)?;
        let unopened = owned.into_keys().collect();
        let path = dir.join("committed");
        let committed_file = files.open_in_place(&path).and_then(|file| CommittedFile::new(file, &unopened));
        let committed_file = committed_file.map_err(|source| StoreError::File { path, source })?;
        let inner = Inner { next_keyspace, progress: BTreeMap::new(), unopened, retired: Vec::new() };
        Ok(Store {
            engine,
            files,
            checkpoint_path,
            clean,
            replay,
            committed_file: Arc::new(committed_file),
            at_start,
            inner: Mutex::new(inner),
            checkpointing: Mutex::new(()),
            replacing: Mutex::new(()),
            readers: Readers::default(),
            amplified_batches: Mutex::new(()),
            applying: Semaphore::new(APPLYING_BYTES_MAX),
            request_memory: RequestMemory::new(REQUEST_BYTES),
            doubts: Arc::default(),
        })
    }

    /// Makes the replicas follow the doubts of their node. Offline tools leave this out, and so can open contradicted replicas.
    #[must_use]
    pub fn with_doubts(self, doubts: Arc<Doubts>) -> Store {
        Store { doubts, ..self }
    }

    pub fn doubts(&self) -> &Arc<Doubts> {
        &self.doubts
    }

    /// Limits the total memory that the replicas use to remember requests.
    pub fn limit_requests(&self, bytes: usize) {
        self.request_memory.resize(bytes);
    }

    pub(crate) fn request_memory(&self) -> Arc<RequestMemory> {
        self.request_memory.clone()
    }

    /// Returns whether the log is applied again after an unclean stop, to an engine that may already contain the
    /// effects of later entries.
    pub fn is_replay(&self) -> bool {
        self.replay
    }

    /// Returns whether the last process stopped properly. A copy of a running node's disk never looks like that.
    pub fn was_clean(&self) -> bool {
        self.clean
    }

    /// Returns the replicas that exist but have not been opened since the node started, in order.
    pub fn unopened(&self) -> Vec<LogKey> {
        self.inner.lock().unopened.iter().copied().collect()
    }

    /// Returns all replicas that exist, in order. Blocks on disk I/O.
    pub fn present(&self) -> Result<Vec<LogKey>, StoreError> {
        Ok(initial_states(self.engine.as_ref())?.into_keys().collect())
    }

    /// Returns the replicas that have been opened since the node started and still exist, in order.
    pub fn opened(&self) -> Vec<LogKey> {
        self.inner.lock().progress.keys().copied().collect()
    }

    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// Returns the stored state of a replica. If there is none, creates an empty replica.
    pub(crate) fn replica(&self, key: LogKey) -> Result<StoredReplica, StoreError> {
        let initial = match self.engine.get(&state_key(key))? {
            Some(bytes) => decode_initial_state(bytes)?,
            None => self.create(key)?,
        };
        let keyspace = Keyspace::new(self.engine.clone(), initial.keyspace);
        let claimed = match self.engine.get(&applied_key(key))? {
            Some(bytes) => decode_applied(bytes)?,
            None => initial.applied,
        };
        let (applied, membership) = if self.replay {
            match self.at_start.get(&key).filter(|progress| progress.keyspace == initial.keyspace) {
                Some(progress) => (progress.applied, progress.membership.clone()),
                None => (initial.applied, initial.membership),
            }
        } else {
            let membership = match self.engine.get(&membership_key(key))? {
                Some(bytes) => decode_stored_membership(bytes)?,
                None => initial.membership,
            };
            (claimed, membership)
        };
        let damage = self.engine.get(&damage_key(key))?;
        let damage = damage.map(|why| String::from_utf8_lossy(&why).into_owned());
        self.progressed(key, keyspace.id(), applied, membership.clone());
        Ok(StoredReplica {
            keyspace,
            base_snapshot: initial.applied,
            applied,
            claimed,
            membership,
            replay: self.replay,
            damage,
        })
    }

    /// Returns whether an open replica is the only voter of its group, according to the entries that it has applied.
    pub(crate) fn is_only_voter(&self, key: LogKey) -> bool {
        let is_only = |progress: &Progress| progress.membership.membership().voter_ids().eq([key.replica.0]);
        self.inner.lock().progress.get(&key).is_some_and(is_only)
    }

    /// Returns a replica's commit record, and the value that the record had at startup.
    pub(crate) fn commit_record(&self, key: LogKey) -> (CommitRecord, Option<LogId>) {
        self.committed_file.record(key)
    }

    /// Makes the commit records durable. Call this regularly to limit how much a power failure can erase. Blocks on
    /// disk I/O.
    pub fn sync_commit_records(&self) {
        self.committed_file.sync();
    }

    /// Quarantines a replica durably, so that its records are not used again (invariant 15).
    pub(crate) fn mark_damaged(&self, key: LogKey, why: &str) -> Result<(), StoreError> {
        let mut batch = Batch::default();
        batch.put(damage_key(key), Bytes::copy_from_slice(why.as_bytes()));
        self.engine.apply(batch)?;
        Ok(self.engine.checkpoint()?)
    }

    /// Durably marks the replica's records in `keyspace` as suspect: they are readable but failed verification. The mark
    /// is removed when these records are replaced. Returns `false` if the replica no longer uses this keyspace. Blocks on
    /// disk I/O.
    pub(crate) fn mark_suspect(
        &self,
        key: LogKey,
        keyspace: KeyspaceId,
        why: &str,
    ) -> Result<bool, StoreError> {
        let _guard = self.replacing.lock();
        let held = self.engine.get(&state_key(key))?.map(decode_initial_state).transpose()?;
        if held.is_none_or(|initial| initial.keyspace != keyspace) {
            return Ok(false);
        }
        let mut batch = Batch::default();
        batch.put(replica_key(SUSPECT, key), Bytes::copy_from_slice(why.as_bytes()));
        self.engine.apply(batch)?;
        self.engine.checkpoint()?;
        Ok(true)
    }

    /// Returns why a replica is suspect, as stored by [`Self::mark_suspect`].
    pub(crate) fn suspicion(&self, key: LogKey) -> Result<Option<String>, StoreError> {
        let why = self.engine.get(&replica_key(SUSPECT, key))?;
        Ok(why.map(|why| String::from_utf8_lossy(&why).into_owned()))
    }

    /// Returns whether any replica on this node is quarantined. Blocks on disk I/O.
    pub fn has_damage(&self) -> Result<bool, StoreError> {
        has_damage(self.engine.as_ref())
    }

    /// Returns the replicas that were destroyed on this node. Their ids must not be used again.
    pub fn destroyed_replicas(&self) -> Result<Vec<LogKey>, StoreError> {
        destroyed_replicas(self.engine.as_ref())
    }

    /// Durably deletes a stopped replica and leaves a deletion marker. Blocks on disk I/O.
    pub(crate) fn destroy(&self, key: LogKey, keyspace: Keyspace) -> Result<(), StoreError> {
        self.remove(key, keyspace, true)
    }

    /// Deletes a replica that is not open. Leaves a deletion marker unless `may_return` is set.
    pub(crate) fn forget(&self, key: LogKey, may_return: bool) -> Result<(), StoreError> {
        let Some(initial) = self.engine.get(&state_key(key))?.map(decode_initial_state).transpose()? else {
            return Ok(());
        };
        self.remove(key, Keyspace::new(self.engine.clone(), initial.keyspace), !may_return)?;
        self.sweep_retired()
    }

    fn remove(&self, key: LogKey, keyspace: Keyspace, leaves_marker: bool) -> Result<(), StoreError> {
        let _guard = self.replacing.lock();
        let mut batch = Batch::default();
        if self.engine.get(&damage_key(key))?.is_some() {
            gc::note(&mut batch, keyspace.id());
        }
        delete_state(&mut batch, key);
        if leaves_marker {
            batch.put(replica_key(DESTROYED, key), Bytes::new());
        }
        self.engine.apply(batch)?;
        self.engine.checkpoint()?;
        self.committed_file.forget(key);
        let mut inner = self.inner.lock();
        inner.progress.remove(&key);
        inner.unopened.remove(&key);
        // `sweep_retired` deletes the records once their last reader is done.
        inner.retired.push(keyspace);
        Ok(())
    }

    fn create(&self, key: LogKey) -> Result<InitialState, StoreError> {
        let initial = InitialState {
            keyspace: self.new_keyspace(),
            applied: None,
            membership: StoredMembership::default(),
        };
        // The engine may create files for the keyspace. The first apply must not wait for that.
        self.engine.load(&prefix(initial.keyspace), &[], true)?;
        let mut batch = Batch::default();
        batch.put(state_key(key), encode_initial_state(&initial));
        self.engine.apply(batch)?;
        // A salvage applies only the logs of the replicas that it finds in the engine's files.
        self.engine.checkpoint()?;
        Ok(initial)
    }

    pub(crate) fn new_keyspace(&self) -> KeyspaceId {
        let mut inner = self.inner.lock();
        let id = KeyspaceId(inner.next_keyspace);
        inner.next_keyspace += 1;
        id
    }

    /// Adds the log id of a replica's last applied entry to `batch`.
    pub(crate) fn record_applied(batch: &mut Batch, key: LogKey, applied: LogId) {
        let mut value = BytesMut::with_capacity(17);
        put_log_id(&mut value, Some(applied));
        batch.put(applied_key(key), value.freeze());
    }

    pub(crate) fn record_membership(batch: &mut Batch, key: LogKey, membership: &StoredMembership) {
        batch.put(membership_key(key), encode_stored_membership(membership));
    }

    /// Makes `new` the replica's current keyspace, in one durable batch. The records in `new` must already be durable.
    pub(crate) fn activate(
        &self,
        key: LogKey,
        old: &Keyspace,
        new: &Keyspace,
        applied: Option<LogId>,
        membership: &StoredMembership,
    ) -> Result<(), StoreError> {
        let initial = InitialState { keyspace: new.id(), applied, membership: membership.clone() };
        let mut batch = Batch::default();
        batch.put(state_key(key), encode_initial_state(&initial));
        match applied {
            Some(applied) => Store::record_applied(&mut batch, key, applied),
            None => batch.delete(applied_key(key)),
        }
        Store::record_membership(&mut batch, key, membership);
        let _guard = self.replacing.lock();
        // Remove the suspicion, because it applied to the old records.
        batch.delete(replica_key(SUSPECT, key));
        self.engine.apply(batch)?;
        self.engine.checkpoint()?;
        self.progressed(key, new.id(), applied, membership.clone());
        self.inner.lock().retired.push(old.clone());
        Ok(())
    }

    /// Deletes an unused keyspace in the background.
    pub(crate) fn discard(self: &Arc<Self>, keyspace: Keyspace) {
        self.inner.lock().retired.push(keyspace);
        // Outside of an async runtime, leave the deletion to the next sweep.
        if tokio::runtime::Handle::try_current().is_ok() {
            let store = self.clone();
            runtime::spawn_blocking(move || {
                if let Err(error) = store.sweep_retired() {
                    tracing::error!(%error, "can't delete an unused keyspace; the next sweep will retry");
                }
            });
        }
    }

    /// Records a replica's progress for the next checkpoint. Call this after the engine has applied the batch.
    pub(crate) fn progressed(
        &self,
        key: LogKey,
        keyspace: KeyspaceId,
        applied: Option<LogId>,
        membership: StoredMembership,
    ) {
        let mut inner = self.inner.lock();
        inner.unopened.remove(&key);
        inner.progress.insert(key, Progress { keyspace, applied, membership });
    }

    /// Makes the effects of all applied entries durable, and records how far each replica has applied its log. For each
    /// opened replica, returns the entry up to which its log can be purged. Blocks on disk I/O.
    pub fn checkpoint(&self) -> Result<BTreeMap<LogKey, Option<LogId>>, StoreError> {
        let _one_at_a_time = self.checkpointing.lock();
        // Copy the progress before the engine's checkpoint, so that the checkpoint covers at least this progress.
        //
        // Replicas that are not open yet keep their progress from the last checkpoint. Their logs may have been purged
        // up to that point, so a replay has to start there.
        let (progress, mut written) = {
            let inner = self.inner.lock();
            let unopened = inner.unopened.iter();
            let carried = unopened.filter_map(|key| Some((*key, self.at_start.get(key)?.clone())));
            (inner.progress.clone(), carried.collect::<BTreeMap<_, _>>())
        };
        written.extend(progress.iter().map(|(key, progress)| (*key, progress.clone())));
        self.engine.checkpoint()?;
        self.files
            .write_atomic(&self.checkpoint_path, &encode_checkpoint(&written))
            .map_err(|source| StoreError::File { path: self.checkpoint_path.clone(), source })?;
        Ok(progress.into_iter().map(|(key, progress)| (key, progress.applied)).collect())
    }

    /// Deletes the unused keyspaces that have no readers left. This can take a long time for large keyspaces, so don't call
    /// it while a client is waiting. Blocks on disk I/O.
    pub fn sweep_retired(&self) -> Result<(), StoreError> {
        let free: Vec<Keyspace> = {
            let mut inner = self.inner.lock();
            let (free, kept) = std::mem::take(&mut inner.retired).into_iter().partition(|s| !s.is_shared());
            inner.retired = kept;
            free
        };
        let mut free = free.into_iter();
        while let Some(keyspace) = free.next() {
            if let Err(error) = gc::delete(self.engine.as_ref(), keyspace.id()) {
                self.inner.lock().retired.extend([keyspace].into_iter().chain(free));
                return Err(error.into());
            }
        }
        Ok(())
    }
}

/// Returns whether any replica in the engine is quarantined. Blocks on disk I/O.
pub fn has_damage(engine: &dyn Engine) -> Result<bool, StoreError> {
    let view = engine.view()?;
    let first = view.scan(storage::prefix_range(&[DAMAGE]), storage::Order::Ascending).next();
    Ok(first.transpose()?.is_some())
}

fn destroyed_replicas(engine: &dyn Engine) -> Result<Vec<LogKey>, StoreError> {
    let view = engine.view()?;
    let range = storage::prefix_range(&Bytes::from_static(&[DESTROYED]));
    let mut found = Vec::new();
    for pair in view.scan(range, storage::Order::Ascending) {
        found.push(decode_replica_key(pair?.0)?);
    }
    Ok(found)
}

/// Deletes any remaining state of destroyed replicas. An apply that was still running may have written this state after
/// the replica was destroyed. The log has already been deleted, so the replica would look as if it had lost its log.
fn forget_destroyed(engine: &dyn Engine) -> Result<(), StoreError> {
    let mut batch = Batch::default();
    for key in destroyed_replicas(engine)? {
        if engine.get(&state_key(key))?.is_some() {
            tracing::warn!(%key, "deleting the remaining state of a destroyed replica");
            delete_state(&mut batch, key);
        }
    }
    if batch.is_empty() {
        return Ok(());
    }
    engine.apply(batch)?;
    Ok(engine.checkpoint()?)
}

fn delete_state(batch: &mut Batch, key: LogKey) {
    for kind in [STATE, APPLIED, MEMBERSHIP, DAMAGE, SUSPECT] {
        batch.delete(replica_key(kind, key));
    }
}

pub(super) fn initial_states(engine: &dyn Engine) -> Result<BTreeMap<LogKey, InitialState>, StoreError> {
    let view = engine.view()?;
    let range = storage::prefix_range(&Bytes::from_static(&[STATE]));
    let mut found = BTreeMap::new();
    for pair in view.scan(range, storage::Order::Ascending) {
        let (key, value) = pair?;
        found.insert(decode_replica_key(key)?, decode_initial_state(value)?);
    }
    Ok(found)
}

fn read_checkpoint(files: &dyn disk::Files, path: &Path) -> Result<BTreeMap<LogKey, Progress>, StoreError> {
    let content = match files.read(path) {
        Ok(content) => content,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(source) => return Err(StoreError::File { path: path.to_path_buf(), source }),
    };
    decode_checkpoint(&content).map_err(|malformed| {
        let problem = format!("{}: {}", path.display(), malformed.problem);
        StoreError::from(Malformed::new(malformed.what, problem))
    })
}

#[cfg(test)]
mod tests {
    use rushkv_base::types::{GroupId, ReplicaId};

    use super::*;

    #[test]
    fn checkpoints_round_trip_and_flipped_bits_are_detected() {
        let key = LogKey { group: GroupId(3), replica: ReplicaId(9) };
        let entry = Progress {
            keyspace: KeyspaceId(7),
            applied: Some(LogId { term: 2, index: 11 }),
            membership: StoredMembership::default(),
        };
        let bytes = encode_checkpoint(&[(key, entry)].into());
        let read = decode_checkpoint(&bytes).unwrap();
        assert_eq!(read[&key].applied, Some(LogId { term: 2, index: 11 }));
        assert_eq!(read[&key].keyspace, KeyspaceId(7));
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_checkpoint(&changed).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_checkpoint_file_of_a_newer_version_is_not_reported_as_corrupted() {
        let mut newer = encode_checkpoint(&BTreeMap::new()).to_vec();
        newer.truncate(newer.len() - 4);
        newer[layout::CHECKPOINT_MAGIC.len() - 1] += 1;
        newer.extend(crc32c::crc32c(&newer).to_le_bytes());
        let error = decode_checkpoint(&newer).unwrap_err().to_string();
        assert!(error.contains("start the newer version"), "{error}");
    }

    const FIRST: LogKey = LogKey { group: GroupId(1), replica: ReplicaId(1) };
    const SECOND: LogKey = LogKey { group: GroupId(2), replica: ReplicaId(1) };

    fn open(dir: &Path) -> Store {
        let engine = dir.join("engine");
        std::fs::create_dir_all(&engine).unwrap();
        let engine = storage::open(storage::Kind::Sled, &engine, &storage::Options::default()).unwrap();
        Store::open(engine, dir, false).unwrap()
    }

    fn applied(store: &Store, key: LogKey) -> Option<u64> {
        store.replica(key).unwrap().applied.map(|id| id.index)
    }

    fn progress(store: &Store, key: LogKey, index: u64) {
        let keyspace = store.replica(key).unwrap().keyspace.id();
        let at = Some(LogId { term: 1, index });
        store.progressed(key, keyspace, at, StoredMembership::default());
    }

    #[test]
    fn a_suspicion_applies_to_the_current_keyspace() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let id = store.replica(FIRST).unwrap().keyspace.id();
        assert!(store.mark_suspect(FIRST, id, "checksums differ").unwrap());
        drop(store);
        let store = open(dir.path());
        let old = store.replica(FIRST).unwrap().keyspace;
        let new = Keyspace::new(store.engine().clone(), store.new_keyspace());
        assert_eq!(store.suspicion(FIRST).unwrap().as_deref(), Some("checksums differ"));
        store.activate(FIRST, &old, &new, None, &StoredMembership::default()).unwrap();
        assert_eq!(store.suspicion(FIRST).unwrap(), None, "removed with the records");
        assert!(!store.mark_suspect(FIRST, old.id(), "found while it was replaced").unwrap());
        assert_eq!(store.suspicion(FIRST).unwrap(), None);
        assert!(store.mark_suspect(FIRST, new.id(), "again").unwrap());
        assert_eq!(store.suspicion(FIRST).unwrap().as_deref(), Some("again"));
        assert!(!store.mark_suspect(SECOND, new.id(), "never existed").unwrap());
    }

    /// Group 0 is opened first, and a checkpoint may be taken before the other replicas are open. The checkpoint must
    /// keep their progress, because their logs have already been purged up to that point.
    #[test]
    fn a_checkpoint_keeps_the_progress_of_unopened_replicas() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        progress(&store, FIRST, 5);
        progress(&store, SECOND, 7);
        store.checkpoint().unwrap();
        drop(store);

        let store = open(dir.path());
        assert_eq!(store.unopened(), [FIRST, SECOND]);
        assert_eq!(applied(&store, FIRST), Some(5));
        assert_eq!(store.unopened(), [SECOND]);
        progress(&store, FIRST, 6);
        let purgeable: Vec<LogKey> = store.checkpoint().unwrap().into_keys().collect();
        assert_eq!(purgeable, [FIRST], "the other replica is not open yet");
        drop(store);

        let store = open(dir.path());
        assert_eq!((applied(&store, FIRST), applied(&store, SECOND)), (Some(6), Some(7)));
        let keyspace = store.replica(SECOND).unwrap().keyspace;
        store.destroy(SECOND, keyspace).unwrap();
        store.checkpoint().unwrap();
        drop(store);
        let store = open(dir.path());
        assert_eq!(store.unopened(), [FIRST]);
    }
}
